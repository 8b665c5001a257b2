//! Planned stops and restarts are invisible to users, and Unix signals have no surprising effects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::cluster::leader_of;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::node::{Location, StartMode, free_port};
use bristlecone_cluster_tests::scrape::get;
use bristlecone_cluster_tests::wait::{sleep_for, until, within};
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_proto::Message;
use bristlecone_proto::grpc::{RawCodec, WorkflowServiceClient};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, RetryPolicy};
use bristlecone_proto::temporal::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNamespaceRequest, GetWorkflowExecutionHistoryRequest, PollActivityTaskQueueRequest,
    PollWorkflowExecutionUpdateRequest, StartActivityExecutionRequest, UpdateWorkflowExecutionRequest,
};
use bristlecone_proto::temporal::api::{enums, update};
use bristlecone_tier::tier;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use super::isolation::{queue, update_request};
use super::{assert_success, stdout};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Enough task queues that every node is the broker for some.
const QUEUES: usize = 6;
const POLLERS: usize = 60;
const BACKLOG: usize = 240;
/// Encoded responses of the gRPC health service.
const SERVING: &[u8] = &[8, 1];
const NOT_SERVING: &[u8] = &[8, 2];

/// Starts a cluster whose nodes have a metrics port and these flags; also returns the ports.
async fn start_with_probes(name: &str, count: usize, flags: &[&str]) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::unstarted(name, count);
    let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
    for (number, port) in (1..).zip(&ports) {
        cluster.node(number).flags = vec!["--metrics-port".into(), port.to_string()];
        cluster.node(number).flags.extend(flags.iter().map(ToString::to_string));
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    (cluster, ports)
}

/// Asserts that a node exits with 0, and has logged no warning or error since its stop was requested. The only
/// exception is the warning about a stall, which a busy machine can cause at any time.
async fn assert_clean_exit(node: &mut Node) {
    let status = node.wait_for_exit().await;
    let log = node.log();
    assert!(status.success(), "{status}: {log}");
    let (_, stop) = log.rsplit_once("stop requested").expect("the stop is logged");
    let has_warning = stop
        .lines()
        .any(|line| line.contains(" WARN ") && !line.contains("stalled"));
    assert!(!has_warning && !stop.contains(" ERROR "), "{stop}");
}

/// Asserts that no node has ever logged an error, or a warning other than those that a busy machine can cause.
fn assert_no_warnings(cluster: &mut Cluster) {
    const CAUSED_BY_THE_MACHINE: [&str; 7] = [
        "timeout",
        "timed out",
        "stalled",
        "wall clock",
        "memory pressure",
        "limit on open files",
        // The temporary directory may be in memory, or in a container's layer.
        "the data directory is ",
    ];
    let is_tolerated = |line: &str| CAUSED_BY_THE_MACHINE.iter().any(|text| line.contains(text));
    for number in cluster.numbers() {
        let log = cluster.node(number).log();
        let unexpected: Vec<&str> = log
            .lines()
            .filter(|line| line.contains(" ERROR ") || (line.contains(" WARN ") && !is_tolerated(line)))
            .collect();
        assert!(unexpected.is_empty(), "node {number} logged: {unexpected:#?}");
        assert!(log.contains("node started"), "{log}");
    }
}

/// Activities with a single attempt and a one-hour timeout, and workers that only record what they receive.
struct Backlog {
    addresses: Vec<String>,
    started: usize,
    received: Arc<Mutex<BTreeMap<String, u32>>>,
    pollers: JoinSet<()>,
}

impl Backlog {
    /// Adds activities to the backlog and starts pollers that prefer the nodes in `first`. Returns while the pollers
    /// are still receiving the activities.
    async fn begin(&mut self, first: &[usize]) {
        let api = Api::new(&self.addresses);
        let start = |number: usize| {
            let request = StartActivityExecutionRequest {
                namespace: NAMESPACE.into(),
                activity_id: format!("a{number}"),
                request_id: format!("a{number}"),
                activity_type: Some(ActivityType { name: "A".into() }),
                task_queue: queue(&format!("q{}", number % QUEUES)),
                start_to_close_timeout: Some(prost_types::Duration {
                    seconds: 3_600,
                    nanos: 0,
                }),
                retry_policy: Some(RetryPolicy {
                    maximum_attempts: 1,
                    ..RetryPolicy::default()
                }),
                ..Default::default()
            };
            api.call(request, |mut client, request| async move {
                client.start_activity_execution(request).await
            })
        };
        let starts = stream::iter(self.started..self.started + BACKLOG)
            .map(start)
            .buffer_unordered(32);
        starts
            .for_each(|started| async { drop(started.expect("started")) })
            .await;
        let underway = self.started + BACKLOG / 10;
        self.started += BACKLOG;

        let apis = Api::per_node(&self.addresses);
        let reached = Arc::new(Semaphore::new(0));
        for poller in 0..POLLERS {
            let api = apis[first[poller / QUEUES % first.len()] - 1]
                .clone()
                .with_timeouts(TIMEOUT, TIMEOUT);
            let received = Arc::clone(&self.received);
            let reached = Arc::clone(&reached);
            self.pollers.spawn(async move {
                let task_queue = queue(&format!("q{}", poller % QUEUES));
                let poll = PollActivityTaskQueueRequest {
                    namespace: NAMESPACE.into(),
                    task_queue,
                    ..Default::default()
                };
                loop {
                    let polled = api.call(poll.clone(), |mut client, request| async move {
                        client.poll_activity_task_queue(request).await
                    });
                    let Some(task) = polled.await.ok().filter(|task| !task.task_token.is_empty()) else {
                        continue;
                    };
                    let mut received = received.lock();
                    *received.entry(task.activity_id).or_default() += 1;
                    reached.add_permits(usize::from(received.len() >= underway));
                }
            });
        }
        drop(within("the first tasks", reached.acquire()).await);
    }

    /// Waits until every activity was received exactly once, then ends the polls.
    async fn finish(&mut self, cluster: &Cluster) {
        until("every activity at a worker", || async {
            let received = self.received.lock().len();
            ensure!(
                received == self.started,
                "{} activities are stranded",
                self.started - received
            );
            Ok(())
        })
        .await;
        assert!(
            self.received.lock().values().all(|times| *times == 1),
            "an attempt was delivered twice"
        );
        self.pollers.shutdown().await;
        // Wait for the polls to end. Otherwise a task could be dispatched to a cancelled poll and be lost, and the test
        // would wrongly attribute that loss to the next shutdown.
        until("all polls to end", || async {
            let status = cluster.status().await?;
            ensure!(
                status
                    .nodes
                    .values()
                    .flat_map(|reply| &reply.node)
                    .all(|node| node.polls == 0)
            );
            Ok(())
        })
        .await;
    }
}

#[tier(long, in_memory)]
async fn stops_never_strand_an_activity() {
    let (mut cluster, _) = start_with_probes("strand", 3, &[]).await;
    let mut backlog = Backlog {
        addresses: cluster.addresses(),
        started: 0,
        received: Arc::default(),
        pollers: JoinSet::new(),
    };

    // Pause the other nodes briefly, so that the stopping node's claims for its polls are still in flight when it
    // stops. The node is drained first, so that these claims are its only reason to wait for its peers.
    assert_success(&cluster.cli(1, &["drain", "n1"]));
    backlog.begin(&[1]).await;
    cluster.node(2).pause();
    cluster.node(3).pause();
    cluster.node(1).signal(Signal::TERM);
    sleep_for(Duration::from_millis(300)).await;
    cluster.node(2).resume();
    cluster.node(3).resume();
    backlog.finish(&cluster).await;
    assert_clean_exit(cluster.node(1)).await;
    cluster.node(1).start().expect("spawn the server");
    assert_success(&cluster.cli(2, &["undrain", "n1"]));
    cluster.wait_healthy().await;

    // Stop a node that is a leader and a broker, and has parked polls.
    for round in 0..if is_full() { 12 } else { 1 } {
        let victim = round % 3 + 1;
        let other = (round + 1) % 3 + 1;
        let logged = cluster.node(other).log().len();
        backlog.begin(&[victim, victim, other]).await;
        cluster.node(victim).signal(Signal::TERM);
        backlog.finish(&cluster).await;
        assert_clean_exit(cluster.node(victim)).await;
        cluster.node(victim).start().expect("spawn the server");
        cluster.wait_healthy().await;
        let log = cluster.node(other).log().split_off(logged);
        assert!(
            !log.contains("ready=false"),
            "the readiness of another node flapped: {log}"
        );
    }

    // Stop all nodes simultaneously, and then sequentially so that the last one has no quorum.
    for simultaneous in [true, false] {
        backlog.begin(&[1, 2, 3]).await;
        for number in 1..=3 {
            cluster
                .node(number)
                .signal(if simultaneous { Signal::INT } else { Signal::TERM });
            if !simultaneous {
                assert!(cluster.node(number).wait_for_exit().await.success());
            }
        }
        if simultaneous {
            for number in 1..=3 {
                assert_clean_exit(cluster.node(number)).await;
            }
        }
        cluster.start_all();
        backlog.finish(&cluster).await;
        cluster.wait_healthy().await;
        // The logs cover the first start and every restart so far. Check them now, because in the next round the last
        // node stops without a quorum and may log a warning.
        if simultaneous {
            assert_no_warnings(&mut cluster);
        }
    }

    // Remove one node through a peer, and have another leave by itself.
    for (victim, through, command) in [
        (3, 1, &["remove", "n3", "--force"][..]),
        (2, 2, &["leave", "n2", "--force"]),
    ] {
        backlog.begin(&[victim]).await;
        assert_success(&tokio::task::block_in_place(|| cluster.cli(through, command)));
        assert!(cluster.node(victim).wait_for_exit().await.success());
        backlog.finish(&cluster).await;
        cluster.forget(victim);
        cluster.wait_healthy().await;
    }
}

/// Returns a client for raw messages that is ready to make a call.
async fn raw(channel: &Channel) -> Grpc<Channel> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("connected");
    grpc
}

#[tier(long, idle, in_memory)]
async fn a_stopping_node_is_unready_first_and_then_finishes_its_calls() {
    let (mut cluster, ports) = start_with_probes("finish", 1, &["--shutdown-delay", "10s"]).await;
    let address = cluster.address(1);
    let api = Api::once(&address).with_timeouts(TIMEOUT, Duration::ZERO);
    api.start("w", "W", "unpolled", &(), "w").await.expect("started");
    let channel = Endpoint::from_shared(format!("http://{address}"))
        .expect("an address")
        .connect_lazy();

    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Watch");
    let watch = raw(&channel)
        .await
        .server_streaming(Request::new(Bytes::new()), path, RawCodec)
        .await;
    let mut watch = watch.expect("a stream").into_inner();
    assert_eq!(watch.message().await.expect("a status").as_deref(), Some(SERVING));

    // Begin a call whose message arrives only after the port has closed.
    let (send_message, message) = oneshot::channel::<Bytes>();
    let mut grpc = raw(&channel).await;
    let slow = tokio::spawn(async move {
        let path = PathAndQuery::from_static("/temporal.api.workflowservice.v1.WorkflowService/DescribeNamespace");
        let message = stream::once(async { message.await.unwrap_or_default() });
        grpc.client_streaming(Request::new(message), path, RawCodec).await
    });

    let client = WorkflowServiceClient::new(channel);
    let mut poller = client.clone();
    let mut reader = client.clone();
    let mut updater = client;
    let mut poll = Request::new(PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue("empty"),
        ..Default::default()
    });
    poll.set_timeout(TIMEOUT);
    let poll = tokio::spawn(async move { poller.poll_activity_task_queue(poll).await });
    let read = GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution("w", "")),
        wait_new_event: true,
        history_event_filter_type: enums::v1::HistoryEventFilterType::CloseEvent.into(),
        ..Default::default()
    };
    let read = tokio::spawn(async move { reader.get_workflow_execution_history(read).await });
    let change = UpdateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution("w", "")),
        request: Some(update_request()),
        ..Default::default()
    };
    let change = tokio::spawn(async move { updater.update_workflow_execution(change).await });
    let update_ref = update::v1::UpdateRef {
        workflow_execution: Some(execution("w", "")),
        update_id: "u".into(),
    };
    let admitted = PollWorkflowExecutionUpdateRequest {
        namespace: NAMESPACE.into(),
        update_ref: Some(update_ref),
        ..Default::default()
    };
    until("the update's admission", || {
        api.call(admitted.clone(), |mut client, request| async move {
            client.poll_workflow_execution_update(request).await
        })
    })
    .await;

    let signalled = tokio::time::Instant::now();
    cluster.node(1).signal(Signal::TERM);
    assert_eq!(watch.message().await.expect("a status").as_deref(), Some(NOT_SERVING));
    let unready = get(ports[0], "/readyz").await.expect_err("unready").to_string();
    assert!(
        unready.contains("503") && unready.ends_with("the node is stopping"),
        "{unready}"
    );
    get(ports[0], "/healthz").await.expect("alive");
    Api::once(&address)
        .start("late", "W", "q", &(), "late")
        .await
        .expect("it serves new connections during the delay");
    // Supervisors may send the signal again.
    cluster.node(1).signal(Signal::TERM);

    until("a closed port", || async {
        TcpStream::connect(&address)
            .await
            .err()
            .ok_or("the target is still open")
    })
    .await;
    assert!(signalled.elapsed() >= Duration::from_secs(10));
    // Otherwise a load balancer would take the node for dead, and cut the calls that it is finishing.
    get(ports[0], "/healthz").await.expect("probes are still answered");
    assert!(
        poll.await
            .expect("no panic")
            .expect("an empty response")
            .get_ref()
            .task_token
            .is_empty()
    );
    assert!(
        !read
            .await
            .expect("no panic")
            .expect("an empty page")
            .get_ref()
            .next_page_token
            .is_empty()
    );
    let describe = DescribeNamespaceRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    send_message
        .send(describe.encode_to_vec().into())
        .expect("the call waits");
    slow.await.expect("no panic").expect("the call is finished");
    assert_eq!(
        change
            .await
            .expect("no panic")
            .expect("the stage so far")
            .get_ref()
            .stage(),
        Stage::Admitted
    );
    let ended = loop {
        match watch.message().await {
            Ok(status) => assert_eq!(status.as_deref(), Some(NOT_SERVING)),
            Err(ended) => break ended,
        }
    };
    assert_eq!(ended.code(), Code::Unavailable, "{ended}");
    assert_clean_exit(cluster.node(1)).await;
}

#[tier(long, in_memory)]
async fn a_restarted_node_is_not_ready_until_its_replicas_have_caught_up() {
    let (mut cluster, ports) = start_with_probes("catch-up", 3, &[]).await;
    let id = cluster.id_of(3).await;
    assert!(cluster.node(3).stop().await.success());
    // The planned stop is one warning, but the next node must not be stopped yet.
    until("the stop to be reported", || async {
        let problems = cluster.status_of(1).await?.problems;
        let unhealthy = problems.iter().filter(|problem| problem.makes_unhealthy);
        let found: Vec<_> = unhealthy
            .map(|problem| (problem.kind.as_str(), &problem.node_ids))
            .collect();
        ensure!(found == [("node-stopping", &vec![id])], "{problems:?}");
        Ok(())
    })
    .await;
    let api = Api::new(&cluster.addresses()[..2]);
    let input = "x".repeat(1 << 20);
    for number in 0..if is_full() { 450 } else { 120 } {
        let name = format!("missed-{number}");
        api.start(&name, "W", "unpolled", &input, &name).await.expect("started");
    }
    let before = super::status_with_leaders(&cluster).await;
    let applied = |group| leader_of(&before, group).expect("a leader").1.applied_index;

    cluster.node(3).start().expect("spawn the server");
    // Neither readiness nor cluster health may be reported early.
    until("readiness or health", || async {
        let is_ready = get(ports[2], "/readyz").await.is_ok();
        if is_ready || cluster.cli(1, &["health"]).status.success() {
            Ok(())
        } else {
            Err("neither")
        }
    })
    .await;
    let status = until("the node's status", || cluster.status_of(3)).await;
    for group in &status.nodes[&id].groups {
        assert!(
            group.applied_index >= applied(group.group_id),
            "{group:?} is behind {}",
            applied(group.group_id)
        );
    }

    // Without a quorum, the node reports why it is not ready and still stops cleanly.
    cluster.node(1).kill();
    cluster.node(2).kill();
    until("the reason for not being ready", || async {
        let answer = format!("{:?}", get(ports[2], "/readyz").await);
        if answer.contains("quorum lost") {
            Ok(())
        } else {
            Err(answer)
        }
    })
    .await;
    assert!(cluster.node(3).stop().await.success());
}

#[tier(long, idle, in_memory)]
async fn signals_neither_kill_nor_suspend_a_node() {
    const HARMLESS: [Signal; 14] = [
        Signal::HUP,
        Signal::USR1,
        Signal::USR2,
        Signal::PIPE,
        Signal::ALARM,
        Signal::VTALARM,
        Signal::PROF,
        Signal::IO,
        Signal::XCPU,
        Signal::XFSZ,
        Signal::TSTP,
        Signal::TTIN,
        Signal::TTOU,
        Signal::WINCH,
    ];
    let mut cluster = Cluster::unstarted("signals", 1);
    let file = cluster.node(1).dir.with_file_name("dynamic.yaml");
    std::fs::write(&file, "").expect("written");
    cluster.node(1).flags = vec!["--dynamic-config".into(), file.display().to_string()];
    let joining = cluster.create(
        Location::local(),
        StartMode::Join {
            seeds: vec![Location::local().internal],
        },
    );
    let unjoined = cluster.create(Location::local(), StartMode::Unjoined);
    cluster.start_all();

    // Signal two nodes during startup: one cannot reach its seed, and the other has not been given one.
    for number in [joining, unjoined] {
        let address = cluster.address(number);
        until("an open port", || TcpStream::connect(&address)).await;
        for signal in HARMLESS {
            cluster.node(number).signal(signal);
        }
        cluster
            .node(number)
            .signal(if number == joining { Signal::TERM } else { Signal::QUIT });
        assert!(cluster.node(number).wait_for_exit().await.success());
        cluster.forget(number);
    }

    cluster.wait_healthy().await;
    std::fs::write(&file, "frontend.shutdownFailHealthCheckDuration:\n- value: 1h\n").expect("written");
    for signal in HARMLESS {
        cluster.node(1).signal(signal);
    }
    cluster.node(1).wait_for_log("SIGHUP: reloading").await;
    cluster
        .node(1)
        .wait_for_log("the dynamic configuration has changed")
        .await;
    Api::new(&[cluster.address(1)])
        .start("w", "W", "q", &(), "w")
        .await
        .expect("the node serves requests");

    // The stop would take an hour. Ctrl-C forces an immediate exit.
    cluster.node(1).signal(Signal::QUIT);
    cluster.node(1).wait_for_log("delay=3600s").await;
    until("a stopping node", || async {
        let health = stdout(&cluster.cli(1, &["health"]));
        if health.contains("node 1 (n1) is stopping") {
            Ok(())
        } else {
            Err(health)
        }
    })
    .await;
    cluster.node(1).signal(Signal::INT);
    assert_eq!(cluster.node(1).wait_for_exit().await.code(), Some(130));
}
