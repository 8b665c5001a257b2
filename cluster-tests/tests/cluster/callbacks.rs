//! Completion callbacks reach a real HTTP server, across a failover and beside a destination that hangs.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution, payloads};
use bristlecone_cluster_tests::archival::terminate;
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::cluster::{connect, shard_of};
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::callback::v1 as api_callback;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, Callback, WorkflowType, callback};
use bristlecone_proto::temporal::api::enums::v1::CallbackState;
use bristlecone_proto::temporal::api::nexus::v1::{self as nexus, endpoint_target, start_operation_response};
use bristlecone_proto::temporal::api::operatorservice::v1::CreateNexusEndpointRequest;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::CallbackInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use bytes::Bytes;
use parking_lot::Mutex;
use rustls::pki_types::PrivateKeyDer;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tonic::Code;

use crate::{assert_error, assert_success, json, wait_cli_error, wait_cli_success};

const SECRET: &str = "secret-4711";
const SETTINGS: &str = "
component.callbacks.allowedAddresses: [{value: [{Pattern: '*', AllowInsecure: true}]}]
component.callbacks.retryPolicy.initialInterval: [{value: 50ms}]
component.callbacks.retryPolicy.maxInterval: [{value: 200ms}]
component.nexusoperations.callback.endpoint.template: [{value: 'http://unused.test/'}]
history.outboundQueue.circuitBreakerSettings: [{value: {Timeout: 200ms}}]
";

/// An HTTP server that records requests. It responds with 200 unless the path has another status.
#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Paths>>);

#[derive(Default)]
struct Paths {
    statuses: BTreeMap<String, StatusCode>,
    /// The last request to each path that got a 200.
    accepted: BTreeMap<String, (HeaderMap, Bytes)>,
}

#[tier(ci)]
async fn callbacks_arrive_or_fail_visibly() {
    let (receiver, port) = Receiver::start().await;
    let base = format!("http://127.0.0.1:{port}");
    // This listener accepts no connection, so its requests hang.
    let dead = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let dead_url = format!("http://{}", dead.local_addr().expect("bound"));
    let mut cluster = Cluster::unstarted("callbacks", 3);
    let ca_file = cluster.node(1).dir.with_file_name("ca.pem");
    let settings = ca_file.with_file_name("dynamic.yaml");
    std::fs::write(&settings, SETTINGS).expect("written");
    let tls_port = terminate_tls(port, &ca_file).await;
    for number in cluster.numbers() {
        let node = cluster.node(number);
        node.flags.push(format!("--dynamic-config={}", settings.display()));
        node.flags
            .push(format!("--set=bristlecone.outboundCaFile={}", ca_file.display()));
        node.environment
            .extend(["http_proxy", "https_proxy"].map(|name| (name.into(), dead_url.clone().into())));
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());

    for id in ["dead-1", "dead-2", "dead-3", "dead-4"] {
        close_workflow(&api, id, &vec![dead_url.clone(); 32]).await;
    }
    receiver.respond("/rejected", StatusCode::BAD_REQUEST);
    receiver.respond("/later", StatusCode::SERVICE_UNAVAILABLE);
    let urls = [
        format!("https://localhost:{tls_port}/tls"),
        format!("https://127.0.0.1:{tls_port}/wrong-name"),
        format!("{base}/rejected?{SECRET}"),
        format!("http://{}/", cluster.node(2).location.internal),
        "http://169.254.169.254/latest".into(),
        format!("http://user:{SECRET}@localhost:{port}/later"),
    ];
    close_workflow(&api, "w", &urls).await;
    let (headers, body) = receiver.wait_for("/tls").await;
    assert_eq!(
        [&headers["nexus-operation-state"], &headers["x-token"]],
        ["failed", SECRET]
    );
    assert!(
        String::from_utf8_lossy(&body).contains("operation terminated"),
        "{body:?}"
    );
    assert!(
        headers["nexus-link"]
            .to_str()
            .is_ok_and(|link| link.contains("/workflows/w/")),
        "{headers:?}"
    );
    let failures = [
        "certificate",
        "BAD_REQUEST",
        "port of this cluster",
        "outboundDeniedNetworks",
        "UNAVAILABLE",
    ];
    for (index, expected) in (1..).zip(failures) {
        let has_failed = |info: &CallbackInfo| {
            info.last_attempt_failure
                .as_ref()
                .is_some_and(|failure| failure.message.contains(expected))
        };
        let info = wait_for_callback(&api, index, has_failed).await;
        assert_eq!(
            info.state() == CallbackState::Failed,
            expected == "BAD_REQUEST",
            "{info:?}"
        );
    }
    an_activity_reports_its_result(&api, &receiver, &base).await;
    an_operation_reports_to_a_worker(&cluster, &api, &base).await;

    let status = until("the status", || cluster.status()).await;
    let leader = cluster
        .leader(shard_of(&status, &api.namespace_id().await.expect("described"), "w"))
        .await;
    cluster.node(leader).kill();
    receiver.respond("/later", StatusCode::OK);
    assert!(receiver.wait_for("/later").await.0.contains_key("authorization"));
    let delivered = wait_for_callback(&api, 5, |info| info.state() == CallbackState::Succeeded).await;
    assert!(
        delivered.attempt > 1 && delivered.last_attempt_failure.is_none(),
        "{delivered:?}"
    );

    let logs: String = cluster
        .numbers()
        .into_iter()
        .map(|number| cluster.node(number).log())
        .collect();
    assert!(!logs.contains(SECRET));
}

#[tier(long, idle)]
async fn a_clone_reaches_nothing_until_it_is_allowed_to_and_its_backups_say_what_it_is() {
    let (receiver, port) = Receiver::start().await;
    let base = format!("http://127.0.0.1:{port}");
    let mut source = Cluster::start("clone-source", 1).await;
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    create_endpoint(&source, &base).await;
    backups.run(&source, &[]).await;
    let settings = source.node(1).dir.with_file_name("dynamic.yaml");
    std::fs::write(&settings, SETTINGS).expect("written");
    let mut clone = Cluster::unstarted("clone-isolated", 1);
    clone
        .node(1)
        .flags
        .push(format!("--dynamic-config={}", settings.display()));
    assert_success(&clone.restore(1, &["--from", &backups.uri, "--clone"]));
    clone.start_all();
    clone.wait_healthy().await;
    wait_cli_success(&clone, 1, &["resume"]).await;

    let api = Api::new(&clone.addresses());
    close_workflow(&api, "w", &[format!("{base}/done")]).await;
    let start = external_operation();
    api.call(start, |mut client, request| async move {
        client.start_nexus_operation_execution(request).await
    })
    .await
    .expect("started");
    wait_for_callback(&api, 0, |info| format!("{info:?}").contains("--allow-outbound")).await;
    until("a refused Nexus call", || async {
        let request = DescribeNexusOperationExecutionRequest {
            namespace: NAMESPACE.into(),
            operation_id: "o".into(),
            ..Default::default()
        };
        let found = api.call(request, |mut client, request| async move {
            client.describe_nexus_operation_execution(request).await
        });
        ensure!(format!("{:?}", found.await?).contains("--allow-outbound"));
        Ok(())
    })
    .await;
    assert!(receiver.0.lock().accepted.is_empty());
    assert_error(
        &clone.command(1, "backup", &["run", "--to", &backups.uri]),
        "the original's backups",
    );

    wait_cli_error(&source, 1, &["resume", "--allow-outbound"], "--clone").await;
    wait_cli_success(&clone, 1, &["resume", "--allow-outbound"]).await;
    receiver.wait_for("/done").await;
    receiver.wait_for("/s/o").await;
    backups.run(&clone, &[]).await;
    let listed = json(&backups.offline(&["list", "-o", "json"]), 0);
    let find = |is_clone: bool| {
        listed["clusters"]
            .as_array()?
            .iter()
            .find(|listing| listing["clone"] == is_clone)
    };
    let (original, copy) = find(false).zip(find(true)).expect("both are listed");
    assert_eq!(copy["restored_from"], original["id"]);
    let dir = clone.node(1).dir.join("new").display().to_string();
    // The default is the owner, although the clone's backup is newer.
    let of_owner = assert_success(&backups.offline(&["restore", "--data-dir", &format!("{dir}-owner")]));
    assert!(of_owner.contains("cluster take-over"), "{of_owner}");
    let restore = [
        "restore",
        "--data-dir",
        &dir,
        "--cluster-id",
        copy["id"].as_str().expect("an id"),
    ];
    assert_error(&backups.offline(&restore), "the backup of a clone");
    assert_success(&backups.offline(&[&restore[..], &["--clone"]].concat()));
}

async fn an_activity_reports_its_result(api: &Api, receiver: &Receiver, base: &str) {
    let start = StartActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        activity_id: "a".into(),
        request_id: "a".into(),
        activity_type: Some(ActivityType { name: "A".into() }),
        task_queue: queue(),
        start_to_close_timeout: Some(prost_types::Duration { seconds: 10, nanos: 0 }),
        completion_callbacks: vec![to_url(&format!("{base}/activity"))],
        ..Default::default()
    };
    api.call(start, |mut client, request| async move {
        client.start_activity_execution(request).await
    })
    .await
    .expect("started");
    let poll = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(),
        ..Default::default()
    };
    let (headers, body) = until("the activity's callback", || async {
        if let Some(request) = receiver.accepted("/activity") {
            return Ok(request);
        }
        let task = api.call(poll.clone(), |mut client, request| async move {
            client.poll_activity_task_queue(request).await
        });
        let task_token = task.await?.task_token;
        let result = Some(payloads(&42));
        let done = RespondActivityTaskCompletedRequest {
            task_token,
            result,
            ..Default::default()
        };
        api.call(done, |mut client, request| async move {
            client.respond_activity_task_completed(request).await
        })
        .await?;
        anyhow::Ok(receiver.wait_for("/activity").await)
    })
    .await;
    assert_eq!(
        [&headers["nexus-operation-state"], &headers["content-type"]],
        ["succeeded", "application/json"]
    );
    assert_eq!(body, "42");
}

async fn create_endpoint(cluster: &Cluster, base: &str) {
    let variant = Some(endpoint_target::Variant::External(endpoint_target::External {
        url: base.into(),
    }));
    let spec = nexus::EndpointSpec {
        name: "external".into(),
        target: Some(nexus::EndpointTarget { variant }),
        ..Default::default()
    };
    until("the endpoint", || async {
        let mut operator = OperatorServiceClient::new(connect(&cluster.address(1)).await?);
        match operator
            .create_nexus_endpoint(CreateNexusEndpointRequest {
                spec: Some(spec.clone()),
            })
            .await
        {
            Err(status) if status.code() != Code::AlreadyExists => Err(status.into()),
            _ => anyhow::Ok(()),
        }
    })
    .await;
}

fn external_operation() -> StartNexusOperationExecutionRequest {
    StartNexusOperationExecutionRequest {
        namespace: NAMESPACE.into(),
        operation_id: "o".into(),
        request_id: "o".into(),
        endpoint: "external".into(),
        service: "s".into(),
        operation: "o".into(),
        ..Default::default()
    }
}

async fn an_operation_reports_to_a_worker(cluster: &Cluster, api: &Api, base: &str) {
    create_endpoint(cluster, base).await;
    let handler = callback::NexusHandler {
        task_queue_name: "q".into(),
        service: "notifications".into(),
        operation: "done".into(),
        source_context: payloads(&"my context").payloads.pop(),
    };
    let start = StartNexusOperationExecutionRequest {
        completion_callbacks: vec![Callback {
            variant: Some(callback::Variant::NexusHandler(handler)),
            links: Vec::new(),
        }],
        ..external_operation()
    };
    let send = || {
        api.call(start.clone(), |mut client, request| async move {
            client.start_nexus_operation_execution(request).await
        })
    };
    until("the operation", send).await;
    let received = Mutex::new(Vec::new());
    let work = async {
        loop {
            drop(handle_task(api, &received).await);
        }
    };
    let delivered = until("the worker's callback", || async {
        let info = operation_callback(api).await?;
        ensure!(info.state() == CallbackState::Succeeded, "{info:?}");
        Ok(info)
    });
    let info = tokio::select! {
        info = delivered => info,
        never = work => never,
    };
    let start = received.lock().pop().expect("a task");
    assert_eq!(
        [start.service, start.operation, start.request_id],
        ["notifications", "done", &info.request_id]
    );
    assert!(String::from_utf8_lossy(&start.payload.unwrap_or_default().data).contains("my context"));
}

async fn operation_callback(api: &Api) -> anyhow::Result<api_callback::CallbackInfo> {
    let describe = DescribeNexusOperationExecutionRequest {
        namespace: NAMESPACE.into(),
        operation_id: "o".into(),
        ..Default::default()
    };
    let described = api.call(describe, |mut client, request| async move {
        client.describe_nexus_operation_execution(request).await
    });
    described
        .await?
        .completion_callbacks
        .pop()
        .and_then(|callback| callback.info)
        .context("no callback")
}

/// Responds to one Nexus task, after adding its request to `received`.
async fn handle_task(api: &Api, received: &Mutex<Vec<nexus::StartOperationRequest>>) -> anyhow::Result<()> {
    let poll = PollNexusTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(),
        ..Default::default()
    };
    let task = api
        .call(poll, |mut client, request| async move {
            client.poll_nexus_task_queue(request).await
        })
        .await?;
    let Some(nexus::request::Variant::StartOperation(start)) = task.request.and_then(|request| request.variant) else {
        anyhow::bail!("no task");
    };
    received.lock().push(start);
    let variant = Some(start_operation_response::Variant::SyncSuccess(Default::default()));
    let variant = Some(nexus::response::Variant::StartOperation(
        nexus::StartOperationResponse { variant },
    ));
    let done = RespondNexusTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token: task.task_token,
        response: Some(nexus::Response { variant }),
        ..Default::default()
    };
    api.call(done, |mut client, request| async move {
        client.respond_nexus_task_completed(request).await
    })
    .await?;
    Ok(())
}

impl Receiver {
    async fn start() -> (Self, u16) {
        let receiver = Self::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("bound").port();
        let router = axum::Router::new().fallback(Self::receive).with_state(receiver.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        (receiver, port)
    }

    async fn receive(State(receiver): State<Self>, request: Request) -> StatusCode {
        let (head, body) = request.into_parts();
        let Ok(body) = axum::body::to_bytes(body, usize::MAX).await else {
            return StatusCode::INTERNAL_SERVER_ERROR;
        };
        let mut paths = receiver.0.lock();
        let status = paths.statuses.get(head.uri.path()).copied().unwrap_or(StatusCode::OK);
        if status == StatusCode::OK {
            paths.accepted.insert(head.uri.path().into(), (head.headers, body));
        }
        status
    }

    fn respond(&self, path: &str, status: StatusCode) {
        self.0.lock().statuses.insert(path.into(), status);
    }

    fn accepted(&self, path: &str) -> Option<(HeaderMap, Bytes)> {
        self.0.lock().accepted.get(path).cloned()
    }

    async fn wait_for(&self, path: &str) -> (HeaderMap, Bytes) {
        until(path, || async { self.accepted(path).context("no request") }).await
    }
}

/// Serves TLS for `localhost` in front of `port`, and writes the certificate to `ca_file`. Returns the new port.
async fn terminate_tls(port: u16, ca_file: &Path) -> u16 {
    let generated = rcgen::generate_simple_self_signed(["localhost".into()]).expect("a certificate");
    std::fs::write(ca_file, generated.cert.pem()).expect("written");
    let key = PrivateKeyDer::Pkcs8(generated.signing_key.serialize_der().into());
    let config = rustls::ServerConfig::builder_with_provider(bristlecone_cluster_tests::secure::tls_provider());
    let config = config
        .with_safe_default_protocol_versions()
        .expect("supported")
        .with_no_client_auth();
    let config = config
        .with_single_cert(vec![generated.cert.der().clone()], key)
        .expect("a valid key");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let tls_port = listener.local_addr().expect("bound").port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handshake = acceptor.accept(stream);
            tokio::spawn(async move {
                let mut outer = handshake.await?;
                let mut inner = TcpStream::connect(("127.0.0.1", port)).await?;
                tokio::io::copy_bidirectional(&mut outer, &mut inner).await
            });
        }
    });
    tls_port
}

/// Starts a workflow with a callback to each URL, and terminates it.
async fn close_workflow(api: &Api, id: &str, urls: &[String]) {
    let start = StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: id.into(),
        request_id: id.into(),
        workflow_type: Some(WorkflowType { name: "W".into() }),
        task_queue: queue(),
        completion_callbacks: urls.iter().map(String::as_str).map(to_url).collect(),
        ..Default::default()
    };
    api.call(start, |mut client, request| async move {
        client.start_workflow_execution(request).await
    })
    .await
    .expect("started");
    terminate(api, id, "").await;
}

async fn wait_for_callback(api: &Api, index: usize, holds: impl Fn(&CallbackInfo) -> bool) -> CallbackInfo {
    let request = DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution("w", "")),
    };
    until(&format!("callback {index}"), || async {
        let described = api.call(request.clone(), |mut client, request| async move {
            client.describe_workflow_execution(request).await
        });
        let info = described.await?.callbacks.swap_remove(index);
        ensure!(holds(&info), "{info:?}");
        Ok(info)
    })
    .await
}

fn to_url(url: &str) -> Callback {
    let nexus = callback::Nexus {
        url: url.into(),
        header: [("X-Token".into(), SECRET.into())].into(),
    };
    Callback {
        variant: Some(callback::Variant::Nexus(nexus)),
        links: Vec::new(),
    }
}

fn queue() -> Option<TaskQueue> {
    Some(TaskQueue {
        name: "q".into(),
        ..TaskQueue::default()
    })
}
