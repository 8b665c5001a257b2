//! Client certificates over the life of a connection, hostile handshakes, and shutdown.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::scrape;
use bristlecone_cluster_tests::secure::{Certs, SERVER_NAME, TlsClient, handshake};
use bristlecone_cluster_tests::wait::{until, within_limit};
use bristlecone_tier::tier;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rustls::{ClientConnection, HandshakeKind};
use time::OffsetDateTime;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{Server, issue, openssl, run, wait_until_served};
use crate::{assert_error, stdout};

/// The HTTP/2 client preface, followed by an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const EXPIRING: &str = "cluster_problem{kind=\"certificate\",severity=\"warning\"}";
/// Far less than the idle timeout, so that only the cause under test can close a connection in this time.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens an HTTP/2 connection that ignores GOAWAY, and waits until the server has accepted it.
async fn open(connector: &TlsConnector, address: &str) -> anyhow::Result<TlsStream<TcpStream>> {
    let mut stream = handshake(connector, address).await?;
    stream.write_all(PREFACE).await?;
    stream.read_u8().await?;
    Ok(stream)
}

async fn closed(what: &str, mut stream: impl AsyncRead + Unpin) {
    // A reset also closes the connection.
    drop(
        within_limit(
            what,
            CLOSE_TIMEOUT,
            tokio::io::copy(&mut stream, &mut tokio::io::sink()),
        )
        .await,
    );
}

#[tier(long, idle)]
async fn the_certificates_and_cas_of_clients_are_reported_before_they_expire() {
    const DAY: i64 = 86_400;
    let mut server = Server::start("tls-client-expiry", &[]).await;
    let certs = &server.certs.clone();
    let address = &server.address.clone();
    let health = || {
        stdout(&run(
            certs,
            &format!("cluster health --address {address} --tls-ca-path ca.crt"),
        ))
    };
    for (days_left, is_reported) in [(3, true), (300, false)] {
        let (cert, key) = issue(certs, "client-ca", ClientAuth, (-100 * DAY, days_left * DAY));
        server.install(&[("clients/worker.crt", &cert), ("clients/worker.key", &key)]);
        open(&certs.client("worker").connector().expect("valid files"), address)
            .await
            .expect("connected");
        server
            .wait_for_metric(EXPIRING, |value| value == f64::from(is_reported))
            .await;
        assert_eq!(
            health().contains("a client's certificate expires at"),
            is_reported,
            "{}",
            health()
        );
    }
    let mut params = rcgen::CertificateParams::default();
    params.not_after = OffsetDateTime::now_utc() + time::Duration::days(3);
    let ending = params
        .self_signed(&rcgen::KeyPair::generate().expect("a key"))
        .expect("signed")
        .pem();
    server.install(&[("client-ca.crt", &(certs.read("client-ca.crt") + &ending))]);
    server.wait_for_metric(EXPIRING, |value| value == 1.0).await;
    assert!(health().contains("a CA in --tls-client-ca expires at"), "{}", health());
}

#[tier(long, idle, needs(openssl))]
async fn a_client_outlives_neither_its_certificate_nor_its_ca() {
    let mut server = Server::start(
        "tls-client-auth",
        &["--tls-client-auth=required", "--tls-min-version=1.2"],
    )
    .await;
    let certs = &server.certs.clone();
    let address = &server.address.clone();
    let anonymous = run(
        certs,
        &format!("cluster members --address {address} --tls-ca-path ca.crt"),
    );
    assert_error(&anonymous, "the server requires a client certificate");
    assert_eq!(
        certs
            .anonymous()
            .get(server.metrics_port, "/healthz")
            .await
            .expect("probes need none")
            .0,
        200
    );
    let old = format!("s_client -connect {address} -tls1_2 -reconnect -cert clients/admin.crt -key clients/admin.key");
    let old = stdout(&openssl(certs, &old));
    assert!(old.contains("New, TLSv1.2") && !old.contains("Reused"), "{old}");

    let (brief, stream, expiry) = until("a connection before the expiry", || async {
        let expiry = OffsetDateTime::now_utc().unix_timestamp() + 3;
        let (cert, key) = issue(certs, "client-ca", ClientAuth, (-60, 3));
        fs::write(certs.path("clients/brief.crt"), cert)?;
        fs::write(certs.path("clients/brief.key"), key)?;
        let connector = certs.client("brief").connector()?;
        anyhow::Ok((connector.clone(), open(&connector, address).await?, expiry))
    })
    .await;
    closed("the connection of an expired certificate", stream).await;
    assert!(OffsetDateTime::now_utc().unix_timestamp() >= expiry);
    until("the expired certificate to be rejected", || async {
        open(&brief, address)
            .await
            .err()
            .filter(|error| error.to_string().contains("Expired"))
            .ok_or("accepted")
    })
    .await;

    let next = Certs::init(certs.dir.join("next"));
    let newcomer = TlsClient {
        ca: certs.dir.join("ca.crt"),
        ..next.client("admin")
    }
    .connector()
    .expect("valid files");
    let admin = certs.client("admin").connector().expect("valid files");
    open(&newcomer, address).await.expect_err("an unknown CA");
    open(&admin, address).await.expect("a first session");
    let removed = open(&admin, address).await.expect("a second session");
    assert_eq!(removed.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
    server.install(&[(
        "client-ca.crt",
        &(certs.read("client-ca.crt") + &next.read("client-ca.crt")),
    )]);
    let _kept = until("the new CA", || open(&newcomer, address)).await;

    // A broken server certificate does not hold up the removal of a CA.
    server.install(&[("server.crt", ""), ("client-ca.crt", &next.read("client-ca.crt"))]);
    closed("the connection of a removed CA", removed).await;
    open(&admin, address).await.expect_err("the CA was removed");
    let closures = "listener_connections_closed{port=\"api\",reason=\"client_certificate\"}";
    server.wait_for_metric(closures, |count| count >= 2.0).await;
    server
        .wait_for_metric("file_reload_failing{files=\"tls_certificate\"}", |failing| {
            failing == 1.0
        })
        .await;
    open(&newcomer, address).await.expect("the other CA is still trusted");
}

#[tier(long, idle)]
async fn hostile_handshakes_neither_lock_clients_out_nor_block_shutdown() {
    let mut server = Server::unstarted("tls-hostile");
    // This leaves about 70 connections for the API, and 18 for the metrics.
    server.node().open_files = Some(300);
    server.cluster.start_all();
    server.cluster.wait_healthy().await;
    let client = server.certs.anonymous();
    let address = server.address.clone();
    let metrics = format!("127.0.0.1:{}", server.metrics_port);
    let config = Arc::clone(client.connector().expect("valid files").config());
    let mut hello = Vec::new();
    let connection = ClientConnection::new(config, SERVER_NAME.try_into().expect("a name"));
    connection.expect("a client").write_tls(&mut hello).expect("a hello");
    let attack = async |address: &str, bytes: &[u8]| {
        let mut stream = TcpStream::connect(address).await.expect("the port is open");
        // The connection may have been evicted already.
        drop(stream.write_all(bytes).await);
        stream
    };

    for _ in 0..5 {
        closed("a plaintext connection", attack(&address, PREFACE).await).await;
    }
    let error = scrape::get(server.metrics_port, "/healthz")
        .await
        .expect_err("plaintext");
    assert!(error.to_string().contains("Use https://"), "{error}");
    server
        .wait_for_metric("tls_handshake_failures{port=\"api\",reason=\"plaintext\"}", |count| {
            count == 5.0
        })
        .await;
    server
        .node()
        .wait_for_log("the client sent plaintext to a TLS port")
        .await;
    assert!(
        server.node().log().matches("sent plaintext").count() < 6,
        "the warning is rate-limited"
    );

    let mut stalled = Vec::new();
    for bytes in [&hello[..0], &hello[..20], &hello].into_iter().cycle().take(150) {
        stalled.push(attack(&address, bytes).await);
        stalled.push(attack(&metrics, bytes).await);
    }
    Api::new(std::slice::from_ref(&address))
        .namespace_id()
        .await
        .expect("an honest client is served");
    server
        .wait_for_metric(
            "listener_connections_closed{port=\"api\",reason=\"evicted\"}",
            |count| count > 0.0,
        )
        .await;
    for stream in stalled {
        closed("a stalled handshake", stream).await;
    }
    assert!(
        !server.node().log().contains("reason=\"other\""),
        "abandoned connections are not logged"
    );

    let (cert, key) = issue(&server.certs, "ca", ServerAuth, (-100_000, 1_000));
    server.install(&[("server.crt", &cert), ("server.key", &key)]);
    wait_until_served(&client, &metrics, &cert).await;
    server.node().wait_for_log("server.crt expires at").await;
    server.wait_for_metric(EXPIRING, |value| value == 1.0).await;
    let soon = (OffsetDateTime::now_utc().unix_timestamp() + 1_000) as f64;
    server
        .wait_for_metric(
            "tls_certificate_expiry_timestamp_seconds{certificate=\"server\"}",
            |at| at <= soon,
        )
        .await;

    let _open = (
        attack(&address, &hello).await,
        open(&client.connector().expect("valid files"), &address).await,
    );
    assert!(server.node().stop().await.success());
}
