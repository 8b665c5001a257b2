//! The HTTP port shares TLS, authorization, the audit log, time limits and shutdown with the API port.

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::node::StartMode;
use bristlecone_cluster_tests::secure::TlsClient;
use bristlecone_cluster_tests::wait::{until, within};
use bristlecone_tier::tier;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tower::ServiceExt;

const WORKFLOW: &str = "/api/v1/namespaces/default/workflows/w";
const START: &str = r#"{"workflowType":{"name":"t"},"taskQueue":{"name":"q"},"requestId":"r"}"#;

#[tier(ci, idle)]
async fn calls_are_encrypted_authorized_and_attributed() {
    let mut cluster = Cluster::secured("http-secured", 1);
    let audit = cluster.node(1).dir.join("audit.log");
    let flags = [
        format!("--audit-log={}", audit.display()),
        "--set=frontend.enablePrincipalPropagation=true".into(),
    ];
    cluster.node(1).flags.extend(flags);
    // The harness's HTTP/1.0 requests have no host.
    let settings = cluster.certs().path("dynamic.yaml");
    std::fs::write(
        &settings,
        "frontend.httpAllowedHosts:\n  - value: ['127.0.0.1:*', '']\n",
    )
    .expect("written");
    cluster.node(1).flags.push(format!("--dynamic-config={settings}"));
    cluster.start_all();
    cluster.wait_healthy().await;
    let address = cluster.http_address(1);
    let port = cluster.node(1).http_port;
    let admin = cluster.certs().client("admin");
    let anonymous = cluster.certs().anonymous();

    let (status, denied) = http2(&anonymous, &address, WORKFLOW, START).await;
    assert_eq!((status, &denied["message"]), (403, &json!("Request unauthorized.")));
    // A stall can exceed the time limit of a handshake.
    for (path, expected) in [("/swagger.json", 403), ("/api/v1/system-info", 200)] {
        assert_eq!(until(path, || anonymous.get(port, path)).await.0, expected, "{path}");
    }
    until("the hint for a plaintext client", || async {
        let response = exchange(&address, "GET /api/v1/system-info HTTP/1.0\r\n\r\n").await?;
        ensure!(response.contains("This port uses TLS"), "{response}");
        Ok(())
    })
    .await;

    assert_eq!(http2(&admin, &address, WORKFLOW, START).await.0, 200);
    let history = until("the history", || async {
        let (status, body) = admin.get(port, &format!("{WORKFLOW}/history")).await?;
        ensure!(status == 200, "{body}");
        Ok(serde_json::from_str::<Value>(&body)?)
    });
    let principal = history.await["history"]["events"][0]["principal"].take();
    assert_eq!(principal["type"], "certificate");
    assert!(
        principal["name"].as_str().is_some_and(|name| name.contains("admin")),
        "{principal}"
    );

    let (status, blocked) = http2(&admin, &format!("localhost:{port}"), WORKFLOW, START).await;
    assert_eq!((status, &blocked["message"]), (403, &json!("Host not allowed")));
    until("the denial in the audit log", || async {
        let log = std::fs::read_to_string(&audit)?;
        log.lines()
            .find(|line| line.contains("StartWorkflowExecution") && line.contains("denied"))
            .map(drop)
            .context("none")
    })
    .await;
}

#[tier(ci, idle)]
async fn the_port_follows_the_life_of_its_node() {
    let mut cluster = Cluster::unstarted("http-life", 1);
    let address = cluster.http_address(1);
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    let wait_for = async |request: String, expected: &str| {
        until(expected, || async {
            let response = exchange(&address, &request).await?;
            ensure!(response.contains(expected), "{response}");
            Ok(response)
        })
        .await
    };
    cluster.node(1).set_start_mode(StartMode::Unjoined);
    cluster.node(1).start().expect("it starts");
    assert!(
        wait_for(get(WORKFLOW), "belongs to no cluster yet")
            .await
            .starts_with("HTTP/1.1 503")
    );
    cluster.node(1).kill();
    cluster.node(1).set_start_mode(StartMode::Bootstrap);
    cluster.node(1).start().expect("it starts");

    let chunks = format!(
        "Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{START}\r\n0\r\n\r\n",
        START.len()
    );
    wait_for(
        format!("POST {WORKFLOW} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{chunks}"),
        "runId",
    )
    .await;

    // Neither a request that never ends nor a long poll keeps the node from stopping, and the poll gets its response.
    let mut stalled = TcpStream::connect(&address).await.expect("listening");
    stalled
        .write_all(b"GET / HTTP/1.1\r\nHost: loc")
        .await
        .expect("written");
    let mut poll = TcpStream::connect(&address).await.expect("listening");
    let request = get(&format!(
        "{WORKFLOW}/history?waitNewEvent=true&historyEventFilterType=2"
    ));
    // The interim response shows that the call has been admitted.
    let request = request.replace("Connection: close", "Expect: 100-continue\r\nContent-Length: 1");
    poll.write_all(request.as_bytes()).await.expect("written");
    within("the interim response", poll.read_u8()).await.expect("a byte");
    poll.write_all(b" ").await.expect("written");
    let mut response = String::new();
    let (status, read) = tokio::join!(cluster.node(1).stop(), poll.read_to_string(&mut response));
    assert!(status.success() && read.is_ok(), "{status} {read:?}");
    assert!(
        response.contains("HTTP/1.1 200") || response.contains("HTTP/1.1 503"),
        "{response}"
    );
}

/// Posts `body` over HTTP/2, until the node is available.
async fn http2(client: &TlsClient, address: &str, path: &str, body: &'static str) -> (u16, Value) {
    until(path, || async {
        let request = http::Request::post(path).body(Body::new(Full::new(Bytes::from_static(body.as_bytes()))))?;
        let (head, body) = client.channel(address).oneshot(request).await?.into_parts();
        ensure!(head.version == http::Version::HTTP_2 && head.status != 503, "{head:?}");
        Ok((
            head.status.as_u16(),
            serde_json::from_slice(&body.collect().await?.to_bytes())?,
        ))
    })
    .await
}

/// Sends a request in plaintext, and reads until the server closes the connection.
pub async fn exchange(address: &str, request: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
