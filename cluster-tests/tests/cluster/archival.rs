//! Writing archives: which runs are archived, what retention may purge, and outages of the store.

mod maintenance;
mod settings;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::archival::{
    self, SHORT_RETENTION, close_run, is_stored, temporal, terminate, wait_archived, wait_purged, wait_status,
};
use bristlecone_cluster_tests::cluster::shard_of;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_cluster_tests::{Cluster, ObjectStore, scrape};
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::{
    Command, ContinueAsNewWorkflowExecutionCommandAttributes, FailWorkflowExecutionCommandAttributes,
};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, RetryPolicy, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_storage::state::keys::{Key, RunRow};
use bristlecone_tier::tier;
use futures::future::join_all;
use serde_json::Value;
use tonic::Code;

use super::isolation::{edit_rows, rewrite_rows};
use super::{status_with_leaders, stderr, stdout};

const DAY: Duration = Duration::from_secs(86_400);

/// Calls an RPC through an [`Api`].
macro_rules! call {
    ($api:expr, $rpc:ident, $request:expr) => {
        $api.call(
            $request,
            |mut client, request| async move { client.$rpc(request).await },
        )
        .await
    };
}
use call;

#[tier(ci)]
async fn every_way_of_closing_archives_the_run_before_its_retention_ends() {
    let mut cluster = Cluster::unstarted("archival-closing", 1);
    archival::configure(&mut cluster, "");
    cluster
        .node(1)
        .flags
        .extend(["--memory-limit", "512MiB"].map(String::from));
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let earlier = close_run(&api, "../closed before enabling", &()).await;
    archival::enable(&api, "", DAY).await;

    // Together, these need more memory than the archiver has.
    let input = "x".repeat(1_500_000);
    let mut closed = BTreeSet::from_iter(join_all(["a", "b", "c"].map(|id| close_run(&api, id, &input))).await);
    closed.insert(
        api.start_with_run_timeout("timed out", Duration::from_millis(1))
            .await
            .expect("start"),
    );
    closed.extend(close_a_chain(&api).await);
    let activity = close_standalone_activity(&api).await;
    let all_closed = || async {
        let listed = archived_run_ids(&api).await;
        if listed == closed { Ok(()) } else { Err(listed) }
    };
    until("exactly the runs that closed since enabling", all_closed).await;
    assert!(
        cluster.node(1).dir.join("bristlecone-archive").is_dir(),
        "the default is next to the data directory"
    );

    let events = api
        .history("../closed before enabling", &earlier)
        .await
        .expect("the history");
    archival::set_retention(&api, SHORT_RETENTION).await;
    wait_purged(&api, "../closed before enabling", &earlier).await;
    assert_eq!(
        archived_history(&api, "../closed before enabling", &earlier).await,
        events
    );
    until("the standalone activity to be purged", || async {
        let described = call!(api, describe_activity_execution, activity.clone());
        if described.is_err_and(|status| status.code() == Code::NotFound) {
            Ok(())
        } else {
            Err(())
        }
    })
    .await;
    closed.insert(earlier);
    assert_eq!(archived_run_ids(&api).await, closed);
}

#[tier(ci, idle, needs(temporal_cli))]
async fn an_outage_keeps_the_runs_and_delays_only_their_namespace() {
    let mut cluster = Cluster::unstarted("archival-outage", 1);
    let root = archival::shared_directory(&mut cluster);
    let port = free_port();
    archival::configure(&mut cluster, &root);
    cluster
        .node(1)
        .flags
        .extend(["--metrics-port".into(), port.to_string()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let address = cluster.address(1);
    let store = Directory::new(format!("{root}/failing"));
    archival::enable(&api, &store.uri, SHORT_RETENTION).await;
    let create = "operator namespace create -n other --retention 1s --history-archival-state enabled";
    wait_temporal_done(&address, create, "already exists").await;

    store.stop();
    let kept = close_run(&api, "kept", &()).await;
    let deleted = close_run(&api, "deleted", &()).await;
    wait_status(&cluster, 1, "the failure", |status| {
        status["backlog"] == 2 && is_failing(status)
    })
    .await;
    // A later run of another namespace is archived and purged, so sweeps have passed the two runs.
    wait_temporal_success(
        &address,
        "workflow start -n other -w kept --type W --task-queue q --run-timeout 1ms",
    )
    .await;
    until_costly("the other namespace's run to be purged", || async {
        let listed = stdout(&temporal(&address, "workflow count -n other"));
        if listed.trim() == "Total: 0" {
            Ok(())
        } else {
            Err(listed)
        }
    })
    .await;
    // A repeated start may have created a second run.
    assert!(count_histories(&Directory::new(root).path) >= 1);
    assert!(is_stored(&api, "kept", &kept).await);

    until_costly("the remedy in the status table", || async {
        let table = cluster.command(1, "archive", &["status"]);
        let has_remedy = stdout(&table).contains("mount the same shared storage");
        if table.status.code() == Some(2) && has_remedy {
            Ok(())
        } else {
            Err(table)
        }
    })
    .await;
    wait_for_warning(&cluster, "archival of namespace default is failing (backlog: 2").await;
    until_costly("the metrics", || async {
        let metric = async |name| scrape::metric(port, &format!("{name}{{namespace=\"default\"}}")).await;
        ensure!(metric("archival_backlog_runs").await == Some(2.0));
        ensure!(metric("archival_oldest_age_seconds").await > Some(0.0));
        ensure!(metric("archival_failures").await > Some(0.0));
        Ok(())
    })
    .await;

    // None of these needs the store.
    let update = "operator namespace update -n default --history-archival-state";
    wait_temporal_success(&address, &format!("{update} enabled --description unchanged")).await;
    delete(&api, "deleted", &deleted).await;
    wait_purged(&api, "deleted", &deleted).await;
    wait_status(&cluster, 1, "one run less", |status| status["backlog"] == 1).await;
    wait_temporal_success(
        &address,
        &format!("{update} disabled --visibility-archival-state disabled"),
    )
    .await;
    wait_purged(&api, "kept", &kept).await;
    wait_status(&cluster, 1, "no failure", |status| {
        status["backlog"] == 0 && !is_failing(status)
    })
    .await;

    // Deleting a namespace neither waits for its backlog nor changes its archive.
    store.start();
    archival::enable(&api, "", SHORT_RETENTION).await;
    close_run(&api, "archived", &()).await;
    wait_archived(&cluster, 1).await;
    store.stop();
    close_run(&api, "not archived", &()).await;
    wait_temporal_done(&address, "operator namespace delete -n default --yes", "not found").await;
    until_costly("the namespace and its backlog to be gone", || async {
        let status: Value = serde_json::from_slice(&cluster.cli(1, &["health", "-o", "json"]).stdout)?;
        let listed = stdout(&cluster.command(1, "archive", &["status"]));
        ensure!(status["archival_warnings"] == Value::Array(Vec::new()), "{status}");
        ensure!(listed.contains("other") && !listed.contains("/failing"), "{listed}");
        Ok(())
    })
    .await;
    store.start();
    assert_eq!(count_histories(&store.path), 1);
}

#[tier(ci, idle)]
async fn a_corrupt_run_is_kept_and_does_not_hold_up_the_others() {
    let mut cluster = Cluster::unstarted("archival-corrupt", 1);
    let store = Directory::new(archival::shared_directory(&mut cluster));
    archival::configure(&mut cluster, &store.uri);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    archival::enable(&api, "", SHORT_RETENTION).await;
    store.stop();
    let bad_head = close_run(&api, "bad head", &()).await;
    let bad_end = close_run(&api, "bad end", &()).await;
    let no_end = close_run(&api, "bad length", &()).await;
    // A corrupt run that is not the current one does not quarantine its workflow, so retention reaches it.
    let earlier = close_run(&api, "bad first run", &()).await;
    api.start("bad first run", "W", "unpolled", &(), "second")
        .await
        .expect("start a second run");
    let good = close_run(&api, "good", &()).await;
    assert!(cluster.node(1).stop().await.success());
    let corrupted = rewrite_rows(&mut cluster, |key, _| match key {
        Key::Run { run, row: RunRow::Head } if [&bad_head, &earlier].contains(&&run.to_string()) => Some(vec![0xFF]),
        Key::History { run, first_event: 3 } if run.to_string() == bad_end => Some(vec![0xFF]),
        _ => None,
    });
    assert_eq!(corrupted, 3);
    // What is left of this history has no gap, and decodes.
    let removed = edit_rows(&mut cluster, |batch, key, _| {
        if matches!(Key::parse(key), Ok((_, Key::History { run, first_event: 3 })) if run.to_string() == no_end) {
            batch.delete(key);
        }
    });
    assert_eq!(removed, 1);
    store.start();
    cluster.start_all();

    wait_purged(&api, "good", &good).await;
    let names_a_run = |status: &Value| status["errors"].to_string().contains("of workflow bad ");
    wait_status(&cluster, 1, "the blocked runs", |status| {
        status["backlog"] == 4 && names_a_run(status)
    })
    .await;
    assert_eq!(count_histories(&store.path), 1);
    delete(&api, "bad head", &bad_head).await;
    delete(&api, "bad end", &bad_end).await;
    delete(&api, "bad length", &no_end).await;
    delete(&api, "bad first run", &earlier).await;
    wait_status(&cluster, 1, "no failure", |status| {
        status["backlog"] == 0 && !is_failing(status)
    })
    .await;
}

#[tier(long, slow, needs(azurite, minio, seaweedfs, temporal_cli))]
async fn no_run_is_lost_when_the_store_stops_and_a_leader_is_killed_in_mid_upload() {
    fail_over(&ObjectStore::s3().await).await;
    if is_full() {
        fail_over(&ObjectStore::azure().await).await;
        fail_over(&ObjectStore::gcs().await).await;
    }
}

/// Archives histories to `store`, and visibility records to a shared directory.
async fn fail_over(store: &ObjectStore) {
    let mut cluster = Cluster::unstarted("archival-failover", 3);
    let histories = store.uri("histories");
    let records = Directory::new(archival::shared_directory(&mut cluster));
    // As on separate machines, the default URI names a different directory on each node.
    archival::configure(&mut cluster, "file:///proc/self/cwd/local");
    for number in cluster.numbers() {
        let node = cluster.node(number);
        store.configure(node);
        node.flags
            .extend(["--archival-allow".into(), format!("{histories},{}", records.uri)]);
        let mut command = node.command();
        command.current_dir(&node.dir);
        node.start_command(command, |_| {}).expect("start the node");
    }
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let address = cluster.address(1);

    let update = "operator namespace update -n default --retention 1s --history-archival-state enabled";
    wait_temporal_error(&address, update, "needs shared storage").await;
    let uris = format!("--history-uri {histories} --visibility-uri {}", records.uri);
    wait_temporal_success(
        &address,
        &format!("{update} --visibility-archival-state enabled {uris}"),
    )
    .await;

    store.stop();
    // All runs are in one shard, so its leader is the only node that uploads. Their inputs do not compress well.
    let status = status_with_leaders(&cluster).await;
    let namespace_id = api.namespace_id().await.expect("its id");
    let shard = shard_of(&status, &namespace_id, "w0");
    let ids = (0..)
        .map(|number| format!("w{number}"))
        .filter(|id| shard_of(&status, &namespace_id, id) == shard);
    let close = async |id: String| {
        let input: Vec<u64> = (0..1_000).map(|_| rand::random()).collect();
        let run_id = close_run(&api, &id, &input).await;
        let events = api.history(&id, &run_id).await.expect("the history");
        (id, run_id, events)
    };
    let runs: Vec<_> = join_all(ids.take(40).map(close)).await;
    wait_status(&cluster, 2, "the backlog", |status| {
        status["backlog"] == runs.len() && is_failing(status)
    })
    .await;

    store.pause_after(100_000);
    until("an upload", || async { store.is_paused().then_some(()).ok_or("none") }).await;
    let victim = cluster.leader(shard).await;
    cluster.node(victim).kill();
    let survivor = victim % 3 + 1;
    wait_status(&cluster, survivor, "the remaining backlog", |status| {
        status["backlog"] != 0
    })
    .await;

    store.start();
    wait_archived(&cluster, survivor).await;
    for (id, run_id, events) in &runs {
        wait_purged(&api, id, run_id).await;
        assert_eq!(&archived_history(&api, id, run_id).await, events);
    }
    assert_eq!(
        archived_run_ids(&api).await,
        runs.iter().map(|(_, run_id, _)| run_id.clone()).collect()
    );
    let show = format!("workflow show -w w0 -r {}", runs[0].1);
    let shown = wait_temporal_success(&cluster.address(survivor), &show).await;
    assert!(shown.contains("WorkflowExecutionTerminated"), "{shown}");
}

/// An archive in a directory, which can be taken away like a mount.
struct Directory {
    uri: String,
    path: PathBuf,
}

impl Directory {
    fn new(uri: String) -> Self {
        Self {
            path: uri.trim_start_matches("file://").into(),
            uri,
        }
    }

    /// Call this only while nothing is uploaded, because an upload would create the directory again.
    fn stop(&self) {
        std::fs::rename(&self.path, self.path.with_extension("stopped")).expect("move the directory away");
    }

    fn start(&self) {
        std::fs::rename(self.path.with_extension("stopped"), &self.path).expect("move the directory back");
    }
}

fn count_histories(directory: &Path) -> usize {
    let paths = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let is_history = |path: &Path| path.extension().is_some_and(|extension| extension == "history");
    paths
        .map(|path| usize::from(is_history(&path)) + count_histories(&path))
        .sum()
}

fn is_failing(status: &Value) -> bool {
    status["errors"].as_array().is_some_and(|errors| !errors.is_empty())
}

/// Waits until `cluster health` calls the cluster healthy, with a warning that contains `text`.
async fn wait_for_warning(cluster: &Cluster, text: &str) {
    until_costly(text, || async {
        let output = cluster.cli(1, &["health"]);
        if output.status.success() && stdout(&output).contains(text) {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
}

/// Retries an idempotent `temporal` command until it succeeds, and returns its standard output.
async fn wait_temporal_success(address: &str, arguments: &str) -> String {
    until(arguments, || async {
        let output = temporal(address, arguments);
        if output.status.success() {
            Ok(stdout(&output))
        } else {
            Err(output)
        }
    })
    .await
}

/// Retries a `temporal` command until it has taken effect. An attempt that times out may still take effect, after which
/// the next one fails with `repeated`.
async fn wait_temporal_done(address: &str, arguments: &str, repeated: &str) {
    until(arguments, || async {
        let output = temporal(address, arguments);
        if output.status.success() || stderr(&output).contains(repeated) {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
}

/// Retries a `temporal` command until it fails with `message`, and returns its standard error. A stall can cause other
/// errors. The command must never succeed.
async fn wait_temporal_error(address: &str, arguments: &str, message: &str) -> String {
    until(message, || async {
        let output = temporal(address, arguments);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        if stderr(&output).contains(message) {
            Ok(stderr(&output))
        } else {
            Err(output)
        }
    })
    .await
}

async fn delete(api: &Api, workflow_id: &str, run_id: &str) {
    let workflow_execution = Some(execution(workflow_id, run_id));
    let request = DeleteWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution,
    };
    // A retry finds the run deleted.
    if let Err(status) = call!(api, delete_workflow_execution, request) {
        assert_eq!(status.code(), Code::NotFound, "{status}");
    }
}

async fn archived_run_ids(api: &Api) -> BTreeSet<String> {
    let mut request = ListArchivedWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    let mut run_ids = BTreeSet::new();
    loop {
        let page = call!(api, list_archived_workflow_executions, request.clone()).expect("list the archive");
        for info in page.executions {
            assert!(
                run_ids.insert(info.execution.unwrap_or_default().run_id),
                "a run is listed twice"
            );
        }
        if page.next_page_token.is_empty() {
            return run_ids;
        }
        request.next_page_token = page.next_page_token;
    }
}

async fn archived_history(api: &Api, workflow_id: &str, run_id: &str) -> Vec<HistoryEvent> {
    let execution = Some(execution(workflow_id, run_id));
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution,
        ..Default::default()
    };
    let response = call!(api, get_workflow_execution_history, request).expect("the archived history");
    assert!(response.archived);
    response.history.unwrap_or_default().events
}

/// Closes the runs of one workflow by continue-as-new, by a failure that is retried, by a reset and by termination.
/// Returns their ids.
async fn close_a_chain(api: &Api) -> Vec<String> {
    let queue = Some(TaskQueue {
        name: "chain".into(),
        ..Default::default()
    });
    let retry_policy = RetryPolicy {
        initial_interval: Duration::from_millis(1).try_into().ok(),
        ..Default::default()
    };
    let start = StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: "chain".into(),
        workflow_type: Some(WorkflowType { name: "W".into() }),
        task_queue: queue.clone(),
        request_id: "chain".into(),
        ..Default::default()
    };
    call!(api, start_workflow_execution, start).expect("start");
    let continued = ContinueAsNewWorkflowExecutionCommandAttributes {
        retry_policy: Some(retry_policy),
        ..Default::default()
    };
    let continued = Attributes::ContinueAsNewWorkflowExecutionCommandAttributes(continued);
    let failure = Some(Default::default());
    let failed = Attributes::FailWorkflowExecutionCommandAttributes(FailWorkflowExecutionCommandAttributes { failure });
    let mut run_ids = Vec::new();
    for (kind, attributes) in [
        (CommandType::ContinueAsNewWorkflowExecution, continued),
        (CommandType::FailWorkflowExecution, failed),
    ] {
        let poll = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: queue.clone(),
            ..Default::default()
        };
        let task = until("a workflow task", || async {
            let task = call!(api, poll_workflow_task_queue, poll.clone())?;
            ensure!(!task.task_token.is_empty(), "no task");
            Ok(task)
        })
        .await;
        run_ids.push(task.workflow_execution.unwrap_or_default().run_id);
        let commands = vec![Command {
            command_type: kind.into(),
            attributes: Some(attributes),
            ..Default::default()
        }];
        let respond = RespondWorkflowTaskCompletedRequest {
            task_token: task.task_token,
            commands,
            ..Default::default()
        };
        // A retry finds the task completed.
        drop(call!(api, respond_workflow_task_completed, respond));
    }
    run_ids.push(
        api.describe("chain")
            .await
            .expect("the retry")
            .execution
            .unwrap_or_default()
            .run_id,
    );
    let reset = ResetWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution("chain", &run_ids[0])),
        workflow_task_finish_event_id: 4,
        request_id: "reset".into(),
        ..Default::default()
    };
    run_ids.push(call!(api, reset_workflow_execution, reset).expect("reset").run_id);
    terminate(api, "chain", &run_ids[3]).await;
    assert_eq!(run_ids.iter().collect::<BTreeSet<_>>().len(), 4);
    run_ids
}

/// Starts a standalone activity that times out at once, and returns the request that describes it.
async fn close_standalone_activity(api: &Api) -> DescribeActivityExecutionRequest {
    let start = StartActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        activity_id: "standalone".into(),
        activity_type: Some(ActivityType { name: "A".into() }),
        task_queue: Some(TaskQueue {
            name: "unpolled".into(),
            ..Default::default()
        }),
        schedule_to_close_timeout: Duration::from_millis(1).try_into().ok(),
        request_id: "standalone".into(),
        ..Default::default()
    };
    call!(api, start_activity_execution, start.clone()).expect("start an activity");
    DescribeActivityExecutionRequest {
        namespace: start.namespace,
        activity_id: start.activity_id,
        ..Default::default()
    }
}
