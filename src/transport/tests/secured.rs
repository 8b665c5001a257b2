//! Connections with TLS: who is accepted, what a token allows, and that the transport's limits still hold.

use std::collections::BTreeMap;

use bristlecone_base::tls::unix_now;
use bristlecone_proto::record::{Authority, JoinToken};
use bristlecone_runtime::SystemClock;

use super::*;
use crate::send_queue::{Item, Payload};
use crate::stream::{ConnectionError, split_stream};
use crate::tls::{self, Credentials, PeerTls, TlsError, Trust, authority, token};

type Secured = Result<Box<dyn ByteStream>, TlsError>;

/// Returns the credentials of a node of the cluster "blue".
fn member(ca: &Authority, node_id: u64, tokens: &[JoinToken]) -> Credentials {
    let key = authority::generate_key().expect("a key");
    Credentials {
        certificate: authority::issue(ca, "blue", node_id, &key, unix_now()).expect("issued"),
        trusted: vec![Trust {
            certificate: ca.certificate.to_vec().into(),
            is_limited_to_members: false,
        }],
        required_name: None,
        member_keys: BTreeMap::new(),
        tokens: tokens.to_vec(),
        token_secret: Bytes::new(),
    }
}

async fn start(net: &Net, node_id: u64, credentials: Credentials) -> (Node, Arc<PeerTls>) {
    let node = Node::start(net, node_id).await;
    let tls = Arc::new(PeerTls::new(credentials, Arc::new(SystemClock)).expect("a key"));
    node.peers.set_tls(Arc::clone(&tls));
    (node, tls)
}

/// Performs a TLS handshake over a pipe of 4 KiB, and returns the dialler's and the acceptor's stream.
async fn secure(dialler: &Node, acceptor: &Node) -> (Secured, Secured) {
    let (near, far) = tokio::io::duplex(4 << 10);
    let (dialled, accepted) = tokio::join!(
        tls::connect(&dialler.peers.context, Box::new(near), "pipe"),
        tls::accept(&acceptor.peers.context, Box::new(far))
    );
    (dialled.map(|(stream, _)| stream), accepted.map(|(stream, _)| stream))
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, PeerError>, expected: &str) {
    assert!(
        matches!(&result, Err(PeerError::Refused(message)) if message.contains(expected)),
        "{result:?}"
    );
}

over_both!(
    members_exchange_large_messages_until_the_ca_is_dropped,
    async |net: Net| {
        let ca = authority::create().expect("a CA");
        let (one, _) = start(&net, 1, member(&ca, 1, &[])).await;
        let (two, tls) = start(&net, 2, member(&ca, 2, &[])).await;
        let response = one
            .add_peer(&two)
            .peers
            .call(2, read("large", 3 << 20), TIMEOUT)
            .await
            .expect("served");
        assert_eq!(echoed(response).1, 3 << 20);

        let held = one.peers.call(2, read("hold", 0), TIMEOUT);
        two.handler
            .begun
            .subscribe()
            .wait_for(|begun| begun.len() == 2)
            .await
            .expect("the handler lives");
        tls.update(member(&authority::create().expect("a CA"), 2, &[]));
        assert!(matches!(held.await, Err(PeerError::Lost(_))));
    }
);

#[tokio::test(start_paused = true)]
async fn dropping_a_ca_loses_no_notice_that_was_written() {
    let net = Net::Model(Model::new(7));
    let ca = authority::create().expect("a CA");
    let (one, _) = start(&net, 1, member(&ca, 1, &[])).await;
    let (two, tls) = start(&net, 2, member(&ca, 2, &[])).await;
    one.add_peer(&two).ask(2, "connect").await.expect("served");
    tls.update(member(&authority::create().expect("a CA"), 2, &[]));
    one.peers.notify(2, hint(1)).expect("queued");
    let mut notices = two.handler.notices.subscribe();
    timeout(TIMEOUT, notices.wait_for(|notices| *notices == [1]))
        .await
        .expect("delivered")
        .expect("the handler lives");
}

over_both!(
    the_certificate_must_be_for_the_node_that_was_dialled,
    async |net: Net| {
        let ca = authority::create().expect("a CA");
        let (one, _) = start(&net, 1, member(&ca, 1, &[])).await;
        let (impostor, _) = start(&net, 2, member(&ca, 3, &[])).await;
        assert_refused(
            one.add_peer(&impostor).ask(2, "secret").await,
            "a certificate for node 3 was used by node 2",
        );
        assert_refused(
            impostor.add_peer(&one).ask(1, "secret").await,
            "a certificate for node 3 was used by node 2",
        );
        assert_eq!(one.peers.probe(&impostor.address, TIMEOUT).await, ProbeResult::Nothing);
        assert!(one.handler.begun.borrow().is_empty() && impostor.handler.begun.borrow().is_empty());
    }
);

over_both!(a_token_never_makes_its_holder_a_member, async |net: Net| {
    let tokens = [token::parse(&token::generate_initial()).expect("valid")];
    let (one, _) = start(&net, 1, member(&authority::create().expect("a CA"), 1, &tokens)).await;
    let (two, _) = start(&net, 2, member(&authority::create().expect("a CA"), 2, &tokens)).await;
    two.peers
        .call_address(&one.address, status(), TIMEOUT)
        .await
        .expect("a status request is allowed");
    assert_refused(
        two.peers.call_address(&one.address, read("x", 0), TIMEOUT).await,
        "only between members",
    );
    assert_refused(
        two.add_peer(&one).ask(1, "x").await,
        "do not have certificates from the same CA",
    );
    assert_eq!(two.peers.probe(&one.address, TIMEOUT).await, ProbeResult::Nothing);
    assert_eq!(one.peers.last_heard(2), None);
});

#[tokio::test(start_paused = true)]
async fn a_flood_of_handshakes_is_limited_and_does_not_keep_members_out() {
    let net = Net::Model(Model::new(7));
    let ca = authority::create().expect("a CA");
    let (one, _) = start(&net, 1, member(&ca, 1, &[])).await;
    let (two, _) = start(&net, 2, member(&ca, 2, &[])).await;
    let (outsider, _) = start(&net, 3, member(&authority::create().expect("a CA"), 3, &[])).await;
    // No time passes, so the limit never recovers.
    let mut attempts = 0;
    while !secure(&outsider, &two)
        .await
        .1
        .expect_err("an outsider")
        .to_string()
        .contains("too many")
    {
        attempts += 1;
        assert!(attempts <= 500, "handshakes are not limited");
    }
    secure(&one, &two).await.1.expect("a member");
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_never_responds_is_hung() {
    let net = Net::Model(Model::new(7));
    let (one, _) = start(&net, 1, member(&authority::create().expect("a CA"), 1, &[])).await;
    let paused = net.listen("paused", None).await;
    assert_eq!(
        one.peers.probe(&paused.local_address(), TIMEOUT).await,
        ProbeResult::Hung
    );
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_stops_reading_stalls_the_flush() {
    let net = Net::Model(Model::new(7));
    let ca = authority::create().expect("a CA");
    let (one, _) = start(&net, 1, member(&ca, 1, &[])).await;
    let (two, _) = start(&net, 2, member(&ca, 2, &[])).await;
    let (dialled, _unread) = secure(&one, &two).await;
    let (_, mut writer) = split_stream(dialled.expect("secured"));
    // The frame fits into the TLS buffer, but not into the socket's.
    writer.put(Item::new(frame::Kind::RaftCall, Payload::Raw(vec![0; 32 << 10].into())).expect("small"));
    assert_eq!(writer.flush().await, Err(ConnectionError::Stalled));
}

#[tokio::test(start_paused = true)]
async fn a_certificate_from_the_ca_does_not_replace_a_join_token() {
    let net = Net::Model(Model::new(7));
    let ca = authority::create().expect("a CA");
    let (one, _) = start(&net, 1, member(&ca, 1, &[])).await;
    let (forger, forger_tls) = start(&net, 2, member(&ca, 2, &[])).await;
    for (cluster_id, node_id, is_accepted) in [("blue", 2, true), ("", 2, false), ("blue", 0, false)] {
        let key = authority::generate_key().expect("a key");
        let certificate = authority::issue(&ca, cluster_id, node_id, &key, unix_now()).expect("issued");
        forger_tls.update(Credentials {
            certificate,
            ..member(&ca, 2, &[])
        });
        let (near, far) = tokio::io::duplex(4 << 10);
        let (_dialled, accepted) = tokio::join!(
            tls::connect(&forger.peers.context, Box::new(near), "pipe"),
            tls::accept(&one.peers.context, Box::new(far))
        );
        let hello = bristlecone_proto::node::Hello {
            cluster_id: cluster_id.into(),
            node_id,
            ..Default::default()
        };
        let checked = accepted
            .expect("the certificate is from the CA")
            .1
            .check(&hello, tls::Side::Dialler);
        assert_eq!(checked.is_ok(), is_accepted, "{cluster_id:?}, node {node_id}");
    }
}
