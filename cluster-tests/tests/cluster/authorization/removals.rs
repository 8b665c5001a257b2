//! Every termination and deletion is in the audit log, which a node with authorization keeps by default.

use std::path::{Path, PathBuf};
use std::time::Instant;

use bristlecone_cluster_tests::api::execution;
use bristlecone_cluster_tests::scrape;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::*;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, Payload};
use bristlecone_proto::temporal::api::enums::v1::*;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::schedule::v1::*;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::audit::{recorded, records, start_audited};
use super::namespaces::{complete, events, workflow_task};
use super::*;

#[tier(ci, idle)]
async fn every_cause_of_a_termination_or_deletion_is_recorded() {
    let flags = [
        "--set=history.enableSignalWithStartFromWorkflow=true",
        "--set=history.workflowIdReuseMinimalInterval=0s",
        "--set=limit.historyCount.error=20",
        "--set=system.namespaceMinRetentionLocal=1ms",
        "--set=history.retentionTimerJitterDuration=1s",
    ];
    let (mut secured, log) = started("audit-removals", &flags).await;
    let root = &secured.root();
    let worker = &secured.client(1, "worker", &["shop:tasks"]);
    commands(root, worker, &log).await;
    schedules(root, &log).await;
    batch_jobs(root, &log).await;
    activities(root, &log).await;

    root.send(&start(SHOP, "long")).await.expect("started");
    let signal = message!(SignalWorkflowExecutionRequest {
        namespace: SHOP,
        workflow_execution: execution("long", ""),
        signal_name: "s"
    });
    for _ in 0..20 {
        root.code(&signal).await;
    }
    removed(&log, "TerminateRun", json!({"workflow_id": "long", "cause": "limit"})).await;

    let workflow_execution_retention_period = Some(prost_types::Duration { seconds: 1, nanos: 0 });
    let brief = RegisterNamespaceRequest {
        workflow_execution_retention_period,
        ..register("brief")
    };
    root.send(&brief).await.expect("registered");
    for (namespace, id) in [("brief", "closed"), (BANK, "closed"), (BANK, "open")] {
        root.send(&start(namespace, id)).await.expect("started");
        root.code(&terminate(namespace, "closed")).await;
    }
    root.send(&message!(DeleteNamespaceRequest { namespace: BANK }))
        .await
        .expect("deleted");
    removed(
        &log,
        "DeleteRun",
        json!({"workflow_id": "open", "cause": "namespace_deletion"}),
    )
    .await;
    for (name, cause) in [(BANK, "namespace_deletion"), ("brief", "retention")] {
        recorded(
            &log,
            json!({"method": "PurgeRuns", "namespace": name, "ids": {"cause": cause, "runs": "1"}}),
        )
        .await;
    }
    secured.cluster.node(1).wait_for_log("parent_close_policy").await;
}

async fn commands(root: &Client, worker: &Client, log: &Path) {
    let request = message!(SignalWithStartWorkflowExecutionRequest {
        workflow_id: "signaled",
        workflow_type: message!(WorkflowType { name: "W" }),
        task_queue: queue("signaled"),
        signal_name: "s",
        workflow_id_conflict_policy: WorkflowIdConflictPolicy::TerminateExisting,
    });
    let encoding = ("encoding".to_owned(), Bytes::from("binary/protobuf"));
    let call = message!(ScheduleNexusOperationCommandAttributes {
        endpoint: "__temporal_system",
        service: "temporal.api.workflowservice.v1.WorkflowService",
        operation: "SignalWithStartWorkflowExecution",
        input: message!(Payload {
            metadata: [encoding],
            data: request.encode_to_vec()
        }),
    });
    let call = (
        CommandType::ScheduleNexusOperation,
        Attributes::ScheduleNexusOperationCommandAttributes(call),
    );
    for (own, victim, command) in [("parent", "child", child()), ("caller", "signaled", call)] {
        let first: StartWorkflowExecutionResponse = root.call(&start(SHOP, victim)).await.expect("started");
        root.send(&start(SHOP, own)).await.expect("started");
        complete(worker, workflow_task(worker, SHOP, own).await, own, SHOP, command).await;
        let ids = json!({"workflow_id": victim, "run_id": first.run_id, "cause": "id_policy", "initiator": own});
        removed(log, "TerminateRun", ids).await;
        let targets = json!([victim]).to_string();
        let is_command = |record: &Value| record["caller"] == "worker" && record["ids"]["targets"] == targets;
        assert!(records(log).iter().any(is_command));
    }
    root.send(&terminate(SHOP, "parent")).await.expect("terminated");
    removed(
        log,
        "TerminateRun",
        json!({"workflow_id": "parent", "cause": "request"}),
    )
    .await;
    removed(
        log,
        "TerminateRun",
        json!({"workflow_id": "child", "cause": "parent_close_policy", "initiator": "parent"}),
    )
    .await;
    let reset = message!(ResetWorkflowExecutionRequest {
        namespace: SHOP,
        workflow_execution: execution("caller", ""),
        workflow_task_finish_event_id: 4,
        request_id: "reset",
    });
    root.send(&reset).await.expect("reset");
    removed(log, "TerminateRun", json!({"workflow_id": "caller", "cause": "reset"})).await;
}

async fn schedules(root: &Client, log: &Path) {
    let workflow = message!(NewWorkflowExecutionInfo {
        workflow_id: "tick",
        workflow_type: message!(WorkflowType { name: "W" }),
        task_queue: queue("tick")
    });
    let interval = message!(IntervalSpec {
        interval: prost_types::Duration { seconds: 1, nanos: 0 }
    });
    let schedule = message!(Schedule {
        spec: message!(ScheduleSpec { interval: [interval] }),
        action: message!(ScheduleAction {
            action: schedule_action::Action::StartWorkflow(workflow)
        }),
        policies: message!(SchedulePolicies {
            overlap_policy: ScheduleOverlapPolicy::TerminateOther
        }),
    });
    let create = message!(CreateScheduleRequest {
        namespace: SHOP,
        schedule_id: "s",
        schedule: schedule,
        request_id: "s"
    });
    root.send(&create).await.expect("created");
    recorded(log, json!({"method": "CreateSchedule", "caller": "root"})).await;
    removed(
        log,
        "TerminateRun",
        json!({"cause": "overlap_policy", "initiator": "s"}),
    )
    .await;
    root.send(&message!(DeleteScheduleRequest {
        namespace: SHOP,
        schedule_id: "s"
    }))
    .await
    .expect("deleted");
    removed(log, "RemoveSchedule", json!({"schedule_id": "s", "cause": "request"})).await;
}

async fn batch_jobs(root: &Client, log: &Path) {
    let query = format!("WorkflowId = 'nothing'{}\nOR WorkflowId = 'matched'", " ".repeat(9_000));
    let by_query = message!(StartBatchOperationRequest {
        visibility_query: &query
    });
    let by_id = message!(StartBatchOperationRequest {
        executions: [execution("listed", "")]
    });
    for (id, request, field, whole) in [
        ("matched", by_query, "visibility_query", query.as_str()),
        ("listed", by_id, "executions", r#"[{"workflow_id":"listed"}]"#),
    ] {
        root.send(&start(SHOP, id)).await.expect("started");
        root.send(&deletion(field, request)).await.expect("started");
        removed(
            log,
            "DeleteRun",
            json!({"workflow_id": id, "cause": "batch_job", "initiator": field}),
        )
        .await;
        let all = records(log);
        let call = &all
            .iter()
            .rfind(|record| record["ids"]["job_id"] == field)
            .expect("the job's record")["call"];
        let parts = all
            .iter()
            .filter(|record| record["call"] == *call && record["outcome"] != "ok");
        assert_eq!(
            parts
                .filter_map(|record| record["ids"][field].as_str())
                .collect::<String>(),
            whole
        );
    }
}

async fn activities(root: &Client, log: &Path) {
    let activity = message!(StartActivityExecutionRequest {
        namespace: SHOP,
        activity_id: "a",
        request_id: "a",
        activity_type: message!(ActivityType { name: "A" }),
        task_queue: queue("a"),
        start_to_close_timeout: prost_types::Duration { seconds: 600, nanos: 0 },
    });
    root.send(&activity).await.expect("started");
    root.send(&message!(TerminateActivityExecutionRequest {
        namespace: SHOP,
        activity_id: "a"
    }))
    .await
    .expect("ended");
    root.send(&message!(DeleteActivityExecutionRequest {
        namespace: SHOP,
        activity_id: "a"
    }))
    .await
    .expect("deleted");
    for method in ["TerminateRun", "DeleteRun"] {
        removed(log, method, json!({"activity_id": "a", "cause": "request"})).await;
    }
}

#[tier(ci, idle)]
async fn a_termination_waits_for_a_broken_log_while_other_work_continues() {
    let (mut secured, log) = started("audit-broken", &[]).await;
    let root = &secured.root();
    let node = secured.cluster.node(1);
    root.send(&start(SHOP, "parent")).await.expect("started");
    complete(root, workflow_task(root, SHOP, "parent").await, "parent", SHOP, child()).await;
    let token = workflow_task(root, SHOP, "parent").await;
    recorded(&log, json!({"method": "RespondWorkflowTaskCompleted", "outcome": "ok"})).await;
    // The node continues in the new file when it next writes.
    std::fs::remove_file(&log)
        .and_then(|()| std::os::unix::fs::symlink("/dev/full", &log))
        .expect("replaced");
    let done = Attributes::CompleteWorkflowExecutionCommandAttributes(Default::default());
    complete(
        root,
        token,
        "parent",
        SHOP,
        (CommandType::CompleteWorkflowExecution, done),
    )
    .await;
    node.wait_for_log("cannot terminate or delete runs").await;
    for number in 0..10 {
        root.send(&start(BANK, &number.to_string())).await.expect("started");
    }
    assert!(
        !events(root, SHOP, "child")
            .await
            .contains(&EventType::WorkflowExecutionTerminated)
    );

    std::fs::remove_file(&log).expect("removed");
    node.signal(Signal::HUP);
    removed(
        &log,
        "TerminateRun",
        json!({"workflow_id": "child", "cause": "parent_close_policy"}),
    )
    .await;
    assert!(
        events(root, SHOP, "child")
            .await
            .contains(&EventType::WorkflowExecutionTerminated)
    );
    assert_eq!(
        node.log().matches("audit log write failed").count(),
        1,
        "only one epoch ends"
    );
}

#[tier(long)]
async fn terminations_wait_for_their_tenants_share_and_those_of_others_do_not() {
    // Their records take about 0.8 MB, which is four seconds of a share.
    const CHILDREN: usize = 100;
    let (secured, log, port) = start_audited("audit-share", &[]).await;
    let root = &secured.root();
    let refusals = || scrape::metric(port, "audit_calls_refused{reason=\"rate_limited\"}");
    let quoted = |suffix: usize| format!("{}{suffix}", "\"".repeat(960));
    let parent = quoted(CHILDREN);
    let start_parent = StartWorkflowExecutionRequest {
        workflow_id: parent.clone(),
        ..start(SHOP, "parent")
    };
    root.send(&start_parent).await.expect("started");
    let start_child = |number| {
        let child = message!(StartChildWorkflowExecutionCommandAttributes {
            workflow_id: quoted(number),
            workflow_type: message!(WorkflowType { name: "W" }),
            task_queue: queue("child"),
        });
        message!(Command {
            command_type: CommandType::StartChildWorkflowExecution,
            attributes: Attributes::StartChildWorkflowExecutionCommandAttributes(child),
        })
    };
    let worker = &secured.client(1, "worker", &["shop:tasks"]);
    let completion = message!(RespondWorkflowTaskCompletedRequest {
        task_token: workflow_task(worker, SHOP, "parent").await,
        commands: (0..CHILDREN).map(start_child).collect::<Vec<_>>(),
    });
    worker.send(&completion).await.expect("completed");
    wait_for_running(root, CHILDREN + 1).await;

    // A call with a long query uses up the burst, so that the test does not depend on the speed of the terminations.
    let shop = &secured.client(1, "shop", &["shop:write"]);
    let long = |bytes: usize| {
        message!(StartBatchOperationRequest {
            namespace: SHOP,
            visibility_query: "\u{1}".repeat(bytes / 6)
        })
    };
    let began = Instant::now();
    assert_eq!(shop.code(&long(2 << 20)).await, Code::InvalidArgument);
    shop.send(&terminate(SHOP, &parent)).await.expect("terminated");
    wait_for_running(root, 0).await;
    let bytes = std::fs::metadata(&log).expect("it exists").len();
    let share = (2 << 20) + (200 << 10) * (began.elapsed().as_secs() + 2);
    assert!(bytes < share, "{bytes} bytes of {share}");
    let is_begun = |record: &&Value| record["ids"]["cause"] == "parent_close_policy" && record["outcome"] == "started";
    assert_eq!(records(&log).iter().filter(is_begun).count(), CHILDREN);

    // The tenant is now in debt for ten seconds, which must concern neither the admin nor another tenant.
    assert_eq!(shop.code(&long(2 << 20)).await, Code::InvalidArgument);
    let refused_before = refusals().await;
    for (namespace, id) in [(SHOP, "direct"), (SHOP, "by-job"), (BANK, "other")] {
        root.send(&start(namespace, id)).await.expect("started");
    }
    root.send(&terminate(SHOP, "direct")).await.expect("terminated");
    let job = message!(StartBatchOperationRequest {
        executions: [execution("by-job", "")]
    });
    root.send(&deletion("job", job)).await.expect("started");
    let bank = secured.client(1, "bank", &["bank:write"]);
    bank.send(&terminate(BANK, "other")).await.expect("terminated");
    wait_for_running(root, 0).await;
    assert_eq!(refusals().await, refused_before);
}

/// Waits until [`SHOP`] has this many running workflows.
async fn wait_for_running(client: &Client, expected: usize) {
    let request = message!(CountWorkflowExecutionsRequest {
        namespace: SHOP,
        query: "ExecutionStatus = 'Running'"
    });
    until("the running workflows", || async {
        let response: CountWorkflowExecutionsResponse = client.call(&request).await?;
        ensure!(response.count == expected as i64, "{} are running", response.count);
        Ok(())
    })
    .await;
}

#[tier(ci)]
async fn the_log_is_rotated_by_size_and_needs_no_authorization() {
    let mut cluster = Cluster::unstarted("audit-size", 1);
    // A container without authorization needs this flag.
    cluster.node(1).flags = vec!["--insecure".to_owned()];
    cluster.start_all();
    let client = Client::new(&cluster.address(1));
    client.code(&register(SHOP)).await;
    cluster.kill_all();
    recorded(
        &cluster.node(1).data_dir().join("audit.log"),
        json!({"method": "RegisterNamespace"}),
    )
    .await;

    cluster.node(1).flags = vec!["--audit-log-size=1MiB".to_owned()];
    cluster.start_all();
    client.send(&start(SHOP, "ready")).await.expect("started");
    for number in 0..20 {
        let job_id = number.to_string();
        let query = "x".repeat(70_000);
        let invalid = message!(StartBatchOperationRequest {
            namespace: SHOP,
            job_id: job_id,
            visibility_query: query
        });
        assert_eq!(client.code(&invalid).await, Code::InvalidArgument);
    }
    // This small record is written after the last rotation.
    client.code(&register(SHOP)).await;
    let node = cluster.node(1);
    node.wait_for_log("raise --audit-log-size").await;
    node.kill();
    let file = |suffix: &str| records(&node.data_dir().join(format!("audit.log{suffix}")));
    let kept = [".8", ".7", ".6", ".5", ".4", ".3", ".2", ".1", ""].map(file).concat();
    let begun = kept.iter().filter(|record| record["outcome"] == "started");
    let jobs: Vec<u32> = begun
        .filter_map(|record| record["ids"]["job_id"].as_str()?.parse().ok())
        .collect();
    assert_eq!(
        jobs,
        Vec::from_iter(6..20),
        "each of the seven rotated files has two jobs"
    );
}

/// Starts one node, and returns the path of its default audit log.
async fn started(name: &str, flags: &[&str]) -> (Secured, PathBuf) {
    let mut secured = Secured::unstarted(name, 1, flags);
    secured.start().await;
    let log = secured.cluster.node(1).data_dir().join("audit.log");
    (secured, log)
}

/// Waits for both records of a removal that has these ids, among others.
async fn removed(log: &Path, method: &str, ids: Value) {
    let has_ids = |record: &Value| {
        ids.as_object()
            .into_iter()
            .flatten()
            .all(|(name, id)| record["ids"][name] == *id)
    };
    until(&format!("{method} {ids}"), || async {
        let found: Vec<Value> = records(log)
            .into_iter()
            .filter(|record| record["method"] == method)
            .collect();
        let has = |outcome: &str| {
            found
                .iter()
                .any(|record| record["outcome"] == outcome && has_ids(record))
        };
        if has("started") && has("ok") {
            Ok(())
        } else {
            Err(found)
        }
    })
    .await;
}

/// Returns a command that starts the workflow `child`, and replaces any running one.
fn child() -> (CommandType, Attributes) {
    let child = message!(StartChildWorkflowExecutionCommandAttributes {
        workflow_id: "child",
        workflow_type: message!(WorkflowType { name: "W" }),
        task_queue: queue("child"),
        workflow_id_reuse_policy: WorkflowIdReusePolicy::TerminateIfRunning,
    });
    (
        CommandType::StartChildWorkflowExecution,
        Attributes::StartChildWorkflowExecutionCommandAttributes(child),
    )
}

fn terminate(namespace: &str, id: &str) -> TerminateWorkflowExecutionRequest {
    message!(TerminateWorkflowExecutionRequest {
        namespace: namespace,
        workflow_execution: execution(id, "")
    })
}

fn deletion(job_id: &str, targets: StartBatchOperationRequest) -> StartBatchOperationRequest {
    let job_id = job_id.to_owned();
    let operation = Some(Operation::DeletionOperation(Default::default()));
    StartBatchOperationRequest {
        namespace: SHOP.into(),
        job_id,
        reason: "cleanup".into(),
        operation,
        ..targets
    }
}
