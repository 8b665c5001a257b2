//! Runs embedded servers on real sockets and disks.
//!
//! A test that binds a port again has a loopback address of its own, so that no other test can take the port meanwhile.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_api::auth::{AuthError, ClaimMapper, ClaimMapperWrapper, Claims, Credentials, Roles};
use bristlecone_base::in_flight::wait_until;
use bristlecone_base::tls::client::{ApiKey, ClientTls, Connector, Flags, Trust};
use bristlecone_base::tls::{ClientAuth, TlsOptions};
use bristlecone_base::traces::Protocol;
use bristlecone_proto::admin::LeaveNodeRequest;
use bristlecone_proto::grpc::{AdminServiceClient, WorkflowServiceClient};
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads, WorkflowType};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionRequest;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use super::{Error, Server, ServerBuilder, ServerInfo};
use crate::{NodeConfig, PeerTlsOptions, RequestedNamespace, Resources};

const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn restarts_on_the_same_ports_and_directory() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Server::builder()
        .data_dir(dir.path())
        .bootstrap()
        .shards(1)
        .namespace("shop");
    let server = builder.clone().listen("127.0.0.21:0").start().unwrap();
    let info = within(server.ready()).await.unwrap();
    let run = start_workflow(&info, &Connector::default(), 1).await.unwrap();

    let same_dir = builder.clone().listen("127.0.0.21:0").start().unwrap();
    assert!(matches!(within(same_dir.ready()).await, Err(Error::DataDirInUse(_))));
    let same_port = Server::builder().in_memory().listen(&info.api_address).start().unwrap();
    assert!(matches!(within(same_port.started()).await, Err(Error::AddressInUse(_))));

    assert_eq!(server.stop().await, Ok(()));
    assert_eq!(
        (server.stop().await, server.ready().await),
        (Ok(()), Err(Error::Stopped))
    );
    assert!(server.unready_reason().is_some());
    // The first handle still exists, and must hold nothing.
    let again = builder
        .listen(&info.api_address)
        .internal_listen(&info.internal_address)
        .start()
        .unwrap();
    assert_eq!(within(again.ready()).await.as_ref(), Ok(&info));
    assert_eq!(
        start_workflow(&info, &Connector::default(), 1).await,
        Ok(run),
        "the same request finds the same run"
    );
    assert_eq!(again.stop().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_traces_to_its_own_collector() {
    let collector = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", collector.local_addr().unwrap());
    let builder = Server::builder().in_memory().listen("127.0.0.1:0").namespace("shop");
    let server = builder
        .otlp_endpoint(endpoint)
        .otlp_protocol(Protocol::HttpProtobuf)
        .start()
        .unwrap();
    start_workflow(&within(server.ready()).await.unwrap(), &Connector::default(), 1)
        .await
        .unwrap();
    let (mut export, _) = within(collector.accept()).await.unwrap();
    let mut request_line = [0; 16];
    within(export.read_exact(&mut request_line)).await.unwrap();
    assert_eq!(&request_line, b"POST /v1/traces ");
    within(server.stop()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn repairs_its_store_and_keeps_its_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let node = |name| {
        Server::builder()
            .data_dir(dir.path().join(name))
            .listen("127.0.0.24:0")
            .namespace("shop")
    };
    let first = node("a").bootstrap().shards(1).replication_factor(2).start().unwrap();
    let seed = within(first.ready()).await.unwrap();
    let second = node("b").join([&seed.internal_address]).start().unwrap();
    let run = start_workflow(&within(second.ready()).await.unwrap(), &Connector::default(), 1)
        .await
        .unwrap();
    assert_eq!(second.stop().await, Ok(()));

    // Corrupt the rows of the shard, which come first in the newest table. Only the scrubber reads them.
    let files = std::fs::read_dir(dir.path().join("b/state"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let table = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .max()
        .unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[20] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    let second = node("b").start().unwrap();
    let info = within(second.started()).await.unwrap();
    within(wait_until(|| {
        second.progress.borrow().health.repair.status().recent_repairs == 1
    }))
    .await;
    assert_eq!(within(second.ready()).await.as_ref(), Ok(&info));
    assert_eq!(start_workflow(&info, &Connector::default(), 1).await, Ok(run));
    assert_eq!((second.stop().await, first.stop().await), (Ok(()), Ok(())));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_servers_form_a_cluster_and_one_learns_of_its_removal() {
    let dir = tempfile::tempdir().unwrap();
    let token = PeerTlsOptions::JoinToken(random_key());
    let node = |name| {
        Server::builder()
            .data_dir(dir.path().join(name))
            .listen("127.0.0.1:0")
            .peer_tls(token.clone())
    };
    let first = node("a").bootstrap().shards(1).start().unwrap();
    let seed = within(first.ready()).await.unwrap();
    let second = node("b").join([&seed.internal_address]).start().unwrap();
    let joined = within(second.ready()).await.unwrap();
    assert_eq!(joined.cluster_id, seed.cluster_id);

    let mut admin = AdminServiceClient::connect(format!("http://{}", seed.api_address))
        .await
        .unwrap();
    let leave = async {
        loop {
            // An election can fail the call.
            drop(
                admin
                    .leave_node(LeaveNodeRequest {
                        node_id: joined.node_id,
                        force: true,
                        ..Default::default()
                    })
                    .await,
            );
        }
    };
    tokio::select! {
        outcome = within(second.wait()) => assert_eq!(outcome, Err(Error::Removed)),
        () = leave => {}
    }
    assert_eq!(first.stop().await, Ok(()));
}

/// This also covers a runtime with a single thread.
#[tokio::test]
async fn a_server_that_waits_for_its_cluster_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Server::builder().data_dir(dir.path()).listen("127.0.0.1:0");
    let waiting = builder.clone().join(["127.0.0.1:1"]).start().unwrap();
    within(wait_until(|| dir.path().join("state").exists())).await;
    assert_eq!(
        (waiting.stop().await, waiting.started().await),
        (Ok(()), Err(Error::Stopped))
    );
    let again = builder.join(["127.0.0.1:1"]).start().unwrap();
    assert_eq!(again.stop().await, Ok(()), "the directory was unlocked");

    let in_memory = Server::builder()
        .in_memory()
        .listen("127.0.0.1:0")
        .namespace("shop")
        .start()
        .unwrap();
    start_workflow(&within(in_memory.ready()).await.unwrap(), &Connector::default(), 1)
        .await
        .unwrap();
    assert_eq!(in_memory.stop().await, Ok(()));
}

/// After a failure, the node is dropped without a graceful stop.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_ends_abruptly_is_released() {
    let dir = tempfile::tempdir().unwrap();
    let resources = Resources::default();
    let config = NodeConfig::development("127.0.0.22:0".parse().unwrap());
    let namespaces = vec![RequestedNamespace::named("shop")];
    let config = NodeConfig {
        data_dir: Some(dir.path().into()),
        namespaces,
        ..config
    };
    let address = crate::launch(config, &resources)
        .await
        .unwrap()
        .info()
        .api_address
        .clone();
    assert!(resources.release().await);
    let again = Server::builder()
        .data_dir(dir.path())
        .listen(address)
        .internal_listen("127.0.0.22:0")
        .start()
        .unwrap();
    within(again.ready()).await.unwrap();
    assert_eq!(again.stop().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn shares_the_process_with_the_applications_metrics_and_memory() {
    let recorder = PrometheusBuilder::new().install_recorder().unwrap();
    let ballast = std::hint::black_box(vec![1u8; 256 << 20]);
    let dir = tempfile::tempdir().unwrap();
    let builder = Server::builder()
        .data_dir(dir.path())
        .bootstrap()
        .shards(1)
        .namespace("shop");
    let server = builder
        .listen("127.0.0.1:0")
        .metrics_port(0)
        .ui_port(0)
        .memory_limit(256 << 20)
        .start()
        .unwrap();
    let info = within(server.ready()).await.unwrap();
    assert!(info.console_address.is_some_and(|address| address.port() != 0));
    within(wait_until(|| recorder.render().contains("cluster_failures_tolerated"))).await;
    assert!(get(&info, "/readyz").await.contains("200 OK"));
    assert!(get(&info, "/metrics").await.contains("its own metrics recorder"));
    start_workflow(&info, &Connector::default(), 1 << 20)
        .await
        .expect("there is no memory pressure");
    assert_eq!(server.stop().await, Ok(()));
    drop(ballast);
}

/// Accepts one token of its own, and passes all others on.
#[derive(Debug)]
struct Guest;

impl ClaimMapperWrapper for Guest {
    fn claims<'a>(
        &'a self,
        credentials: Credentials<'a>,
        inner: &'a dyn ClaimMapper,
    ) -> BoxFuture<'a, Result<Option<Arc<Claims>>, AuthError>> {
        if credentials.authorization != Some("Bearer guest") {
            return inner.claims(credentials);
        }
        let mut claims = Claims::new("session", "guest");
        claims.namespaces.insert("shop".to_string(), Roles::WRITE);
        Box::pin(async { Ok(Some(Arc::new(claims))) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_tls_with_a_wrapped_claim_mapper_and_a_configuration_file() {
    let dir = tempfile::tempdir().unwrap();
    let admin_key = random_key();
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_string()]).unwrap();
    for (name, text) in [
        ("server.crt", certified.cert.pem()),
        ("server.key", certified.signing_key.serialize_pem()),
        ("admin.key", admin_key.clone()),
        (
            "node.toml",
            "node-name = 'file'\nlisten = 'overridden'\nset = ['limit.blobSize.error=100']".to_string(),
        ),
    ] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let builder = Server::builder()
        .in_memory()
        .listen("127.0.0.1:0")
        .config_file(dir.path().join("node.toml"));
    let builder = builder
        .tls_dir(dir.path())
        .admin_key_file(dir.path().join("admin.key"))
        .wrap_claim_mapper(Guest);
    let server = builder
        .namespace("shop")
        .shutdown_delay(Duration::from_millis(1))
        .start()
        .unwrap();
    let info = within(server.ready()).await.unwrap();
    assert_eq!(info.node_name, "file");

    let start = async |key: &str, bytes| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certified.cert.der().clone()).unwrap();
        let tls = Some(ClientTls::new(Trust::Only(roots), None, None, Flags::Cluster).unwrap());
        start_workflow(
            &info,
            &Connector {
                tls,
                api_key: ApiKey::new(key, Flags::Cluster).unwrap(),
                flags: Flags::Cluster,
            },
            bytes,
        )
        .await
        .map(drop)
    };
    assert_eq!(start("guest", 1_000).await, Err(Code::InvalidArgument));
    assert_eq!(start("guest", 1).await, Ok(()));
    assert_eq!(start(&admin_key, 1).await, Ok(()));
    assert_eq!(start("intruder", 1).await, Err(Code::PermissionDenied));
    assert_eq!(server.stop().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn drops_its_authorization_only_in_a_successful_insecure_start() {
    let dir = tempfile::tempdir().unwrap();
    let open = Server::builder()
        .data_dir(dir.path())
        .bootstrap()
        .shards(1)
        .listen("127.0.0.1:0");
    let start_and_stop = async |builder: ServerBuilder| {
        let server = builder.start()?;
        let started = within(server.started()).await;
        drop(server.stop().await);
        started.map(drop)
    };
    let assert_refuses_to_open = async || {
        let message = start_and_stop(open.clone()).await.unwrap_err().to_string();
        assert!(message.contains("last started with authorization"), "{message}");
    };

    start_and_stop(open.clone()).await.unwrap();
    start_and_stop(open.clone().wrap_claim_mapper(Guest)).await.unwrap();
    assert_refuses_to_open().await;

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let failing = open.clone().internal_listen(taken.local_addr().unwrap().to_string());
    start_and_stop(failing.insecure()).await.unwrap_err();
    assert_refuses_to_open().await;

    start_and_stop(open.clone().insecure()).await.unwrap();
    start_and_stop(open.clone()).await.unwrap();
}

#[tokio::test]
async fn rejects_what_the_command_line_rejects() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, "log-level = 'debug'").unwrap();
    let memory = || Server::builder().in_memory();
    let exposed = || memory().listen("192.0.2.1:7233").internal_listen("127.0.0.1:0");
    let mut without_ca = TlsOptions::new("c", "k");
    without_ca.client_auth = ClientAuth::Required;
    let cases = [
        (memory().tls(without_ca), "needs CAs"),
        (Server::builder(), "either a data directory or in_memory"),
        (memory().data_dir(dir.path()), "not both"),
        (memory().join(["127.0.0.1:1"]), "give it a data directory"),
        (exposed(), "--insecure"),
        (exposed().wrap_claim_mapper(Guest), "--insecure"),
        (memory().internal_listen("192.0.2.1:7234"), "--insecure"),
        (memory().memory_limit(1 << 20), "at least 256 MiB"),
        (memory().set("limit.maxIDLength", "x"), "not a whole number"),
        (memory().backup_to("s3://bucket/backups"), "needs a data directory"),
        (
            Server::builder().data_dir(dir.path()).backup_to("backups"),
            "needs an absolute path",
        ),
        (memory().shards(0), "1 to 1024 shards"),
        (memory().config_file(file), "tracing subscriber"),
    ];
    for (builder, expected) in cases {
        let error = builder.start().expect_err(expected);
        assert!(
            matches!(&error, Error::Config(message) if message.contains(expected)),
            "{expected}: {error}"
        );
    }
    // A custom claim mapper counts as authorization. The start then fails only because the files are missing.
    let secured = exposed().wrap_claim_mapper(Guest).tls_dir(dir.path()).start().unwrap();
    assert!(matches!(secured.ready().await, Err(Error::Start(message)) if message.contains("server.crt")));
}

#[test]
fn needs_a_runtime() {
    assert!(matches!(Server::builder().in_memory().start(), Err(Error::Config(_))));
}

async fn within<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, work).await.expect("it finishes in time")
}

fn random_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Starts the same workflow every time, with an input of `bytes`, and returns its run id. Retries during elections.
async fn start_workflow(info: &ServerInfo, connector: &Connector, bytes: usize) -> Result<String, Code> {
    let mut client = WorkflowServiceClient::new(connector.channel(&info.api_address, None).unwrap());
    let input = Payload {
        data: vec![0; bytes].into(),
        ..Payload::default()
    };
    let request = StartWorkflowExecutionRequest {
        namespace: "shop".into(),
        workflow_id: "order".into(),
        request_id: "order".into(),
        workflow_type: Some(WorkflowType { name: "Order".into() }),
        task_queue: Some(TaskQueue {
            name: "orders".into(),
            ..TaskQueue::default()
        }),
        input: Some(Payloads { payloads: vec![input] }),
        ..StartWorkflowExecutionRequest::default()
    };
    within(async {
        loop {
            match client.start_workflow_execution(request.clone()).await {
                Err(status) if status.code() == Code::Unavailable => {}
                outcome => {
                    return outcome
                        .map(|started| started.into_inner().run_id)
                        .map_err(|status| status.code());
                }
            }
        }
    })
    .await
}

/// Returns the whole HTTP response from the metrics port.
async fn get(info: &ServerInfo, path: &str) -> String {
    let mut stream = TcpStream::connect(info.metrics_address.unwrap()).await.unwrap();
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .await
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}
