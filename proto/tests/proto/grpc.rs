//! Tests the classification of gRPC errors, and which calls the clients send again.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bristlecone_proto::admin::ResumeClusterRequest;
use bristlecone_proto::grpc::{AdminServiceClient, is_transient, is_unavailable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

const PREFACE_BYTES: usize = 24;
const HEADERS_FRAME: u8 = 1;
const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// The code with which [`respond`] ends a call.
const RESPONSE: Code = Code::AlreadyExists;

/// What a server does with a connection.
#[derive(Debug, Clone, Copy)]
enum Behavior {
    GoAwayAtOnce,
    RefuseRequest,
    AcceptRequestAndClose,
    Respond,
}

#[test]
fn a_broken_connection_and_a_rate_limit_are_transient_but_a_size_limit_is_not() {
    assert!(is_transient(&Status::from_error(std::io::Error::other("reset").into())));
    assert!(is_transient(&Status::resource_exhausted(
        "namespace rate limit exceeded"
    )));
    assert!(!is_transient(&Status::resource_exhausted(
        "grpc: received message larger than max (5 vs. 4)"
    )));
    assert!(!is_transient(&Status::internal("a bug")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_races_with_a_goaway_reaches_the_server() {
    // The client fails in different places, depending on when it reads the GOAWAY.
    for _ in 0..50 {
        let (status, _) = call(Behavior::GoAwayAtOnce, Behavior::Respond).await;
        assert_eq!(status.code(), RESPONSE, "{status:?}");
    }
}

#[tokio::test]
async fn a_refused_call_is_sent_again_but_not_forever() {
    let (status, connections) = call(Behavior::RefuseRequest, Behavior::Respond).await;
    assert_eq!((status.code(), connections), (RESPONSE, 2), "{status:?}");

    let (status, _) = call(Behavior::RefuseRequest, Behavior::RefuseRequest).await;
    assert!(is_unavailable(&status), "{status:?}");
}

#[tokio::test]
async fn a_call_that_may_have_taken_effect_is_not_sent_again() {
    let (status, connections) = call(Behavior::AcceptRequestAndClose, Behavior::Respond).await;
    assert!(is_unavailable(&status), "{status:?}");
    assert_eq!(connections, 1);
}

/// Makes one call to a server that treats its `first` connection differently from the `later` ones. Returns the call's
/// status and the number of connections.
async fn call(first: Behavior, later: Behavior) -> (Status, usize) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::new(format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let connections = Arc::new(AtomicUsize::new(0));
    let accepted = Arc::clone(&connections);
    let server = tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            let is_first = accepted.fetch_add(1, Ordering::SeqCst) == 0;
            tokio::spawn(serve(stream, if is_first { first } else { later }));
        }
    });

    let mut client = AdminServiceClient::new(endpoint.connect_lazy());
    let outcome = client.resume_cluster(ResumeClusterRequest::default()).await;
    server.abort();
    (outcome.unwrap_err(), connections.load(Ordering::SeqCst))
}

async fn serve(mut stream: TcpStream, behavior: Behavior) {
    let last_stream_id = match behavior {
        Behavior::Respond => return respond(stream).await,
        Behavior::GoAwayAtOnce => 0,
        Behavior::RefuseRequest => {
            read_until_request(&mut stream).await;
            0
        }
        Behavior::AcceptRequestAndClose => {
            read_until_request(&mut stream).await;
            1
        }
    };
    let goaway = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_stream_id, 0, 0, 0, 0];
    stream
        .write_all(&[&EMPTY_SETTINGS[..], &goaway].concat())
        .await
        .unwrap();
    stream.shutdown().await.unwrap();
    // Closing a socket with unread data would reset the connection.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok();
}

async fn read_until_request(stream: &mut TcpStream) {
    stream.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        if header[3] == HEADERS_FRAME {
            return;
        }
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
    }
}

async fn respond(stream: TcpStream) {
    let mut connection = h2::server::handshake(stream).await.unwrap();
    while let Some(Ok((_request, mut responder))) = connection.accept().await {
        responder
            .send_response(Status::new(RESPONSE, "").into_http(), true)
            .unwrap();
    }
}
