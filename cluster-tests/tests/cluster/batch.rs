//! Batch jobs process and count each workflow once, even if workflows close or continue as new, or the node crashes.
//! A job under which the node keeps crashing is quarantined.

#![allow(deprecated, reason = "current tools still send the deprecated fields")]

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::wait::{TIMEOUT, until, until_costly};
use bristlecone_proto::temporal::api::batch::v1::{BatchOperationReset, BatchOperationSignal};
use bristlecone_proto::temporal::api::command::v1::{Command, command::Attributes};
use bristlecone_proto::temporal::api::enums::v1::{BatchOperationState, CommandType, EventType, ResetType};
use bristlecone_proto::temporal::api::failure::v1::{ApplicationFailureInfo, Failure, failure::FailureInfo};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as Event;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeBatchOperationRequest, DescribeBatchOperationResponse, PollWorkflowTaskQueueRequest,
    RespondActivityTaskFailedByIdRequest, RespondWorkflowTaskCompletedRequest, StartBatchOperationRequest,
    StopBatchOperationRequest,
};
use bristlecone_tier::tier;
use futures::stream::{self, StreamExt};
use tonic::{Code, Status};

use super::assert_success;
use super::quarantine::expect_quarantined;

#[tier(long)]
async fn batch_processes_each_workflow_once() {
    // Start enough workflows that a job needs several pages to list them.
    let workflows = if is_full() { 2_500 } else { 130 };
    let mut cluster = Cluster::unstarted("batch", 1);
    cluster.node(1).flags = vec!["--set".into(), "worker.batcherRPS=1000".into()];
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses()).with_timeouts(Duration::from_secs(30), TIMEOUT);
    let workers: Vec<_> = (0..4).map(|_| tokio::spawn(work(api.clone()))).collect();
    reset_job_survives_crash(&mut cluster, &api, workflows).await;
    jobs_follow_continue_as_new(&api).await;
    workers.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tier(long)]
async fn job_is_quarantined_if_its_node_keeps_crashing() {
    const JOBS: [&str; 2] = ["one", "two"];
    let mut cluster = Cluster::unstarted("job-crashes", 1);
    cluster.node(1).flags = vec![
        "--set".into(),
        "frontend.MaxConcurrentBatchOperationPerNamespace=2".into(),
    ];
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses()).with_timeouts(Duration::from_secs(30), TIMEOUT);
    for job_id in JOBS {
        let executions = (0..1_000).map(|number| execution(&format!("absent-{number}"), ""));
        let request = StartBatchOperationRequest {
            executions: executions.collect(),
            ..job(job_id, "", Operation::TerminationOperation(Default::default()), 2.0)
        };
        start_job(&api, request).await;
    }

    for _ in 0..3 {
        for job_id in JOBS {
            wait_for_progress(&api, job_id).await;
        }
        crash(&mut cluster, &api, &JOBS).await;
    }

    // The next crash quarantines a job, so the jobs take turns. A graceful restart is not a crash.
    wait_for_turn(&api, JOBS).await;
    assert!(cluster.node(1).stop().await.success());
    cluster.node(1).start().expect("spawn the server");
    let [running, waiting] = wait_for_turn(&api, JOBS).await;
    crash(&mut cluster, &api, &JOBS).await;
    wait_for_progress(&api, waiting).await;
    expect_quarantined(&cluster, &[running]).await;
    let error = describe(&api, running).await.expect_err("the job is quarantined");
    assert_eq!(error.code(), Code::FailedPrecondition);
    for part in ["crashed 4 times", "temporal batch terminate", "quarantine release"] {
        assert!(error.message().contains(part), "{error}");
    }

    crash(&mut cluster, &api, &[waiting]).await;
    expect_quarantined(&cluster, &JOBS).await;
    let stop = StopBatchOperationRequest {
        namespace: NAMESPACE.into(),
        job_id: running.into(),
        reason: "a test".into(),
        ..Default::default()
    };
    api.call(stop, |mut client, stop| async move {
        client.stop_batch_operation(stop).await
    })
    .await
    .expect("stopped");
    let stopped = describe(&api, running).await.expect("described");
    assert_eq!(stopped.state(), BatchOperationState::Failed);

    assert_success(&cluster.command(1, "quarantine", &["release", "-w", waiting]));
    wait_for_progress(&api, waiting).await;
    expect_quarantined(&cluster, &[]).await;
}

/// Kills and restarts the node. Then fails the interrupted attempts, to save the wait for their heartbeat timeouts.
async fn crash(cluster: &mut Cluster, api: &Api, job_ids: &[&str]) {
    cluster.node(1).kill();
    cluster.node(1).start().expect("spawn the server");
    for job_id in job_ids {
        let retry_soon = ApplicationFailureInfo {
            next_retry_delay: Some(prost_types::Duration { seconds: 0, nanos: 1 }),
            ..Default::default()
        };
        let fail = RespondActivityTaskFailedByIdRequest {
            namespace: NAMESPACE.into(),
            workflow_id: (*job_id).into(),
            activity_id: "1".into(),
            failure: Some(Failure {
                failure_info: Some(FailureInfo::ApplicationFailureInfo(retry_soon)),
                ..Default::default()
            }),
            ..Default::default()
        };
        // After a slow restart, the attempt may have timed out already.
        drop(
            api.call(fail, |mut client, fail| async move {
                client.respond_activity_task_failed_by_id(fail).await
            })
            .await,
        );
    }
}

/// Waits until one of two jobs makes progress and the other waits for its turn, and returns them in that order.
async fn wait_for_turn<'a>(api: &Api, [one, two]: [&'a str; 2]) -> [&'a str; 2] {
    let order = tokio::select! {
        () = wait_for_progress(api, one) => [one, two],
        () = wait_for_progress(api, two) => [two, one],
    };
    let [_, waiting] = order;
    until("a job to wait for its turn", || async {
        let reason = describe(api, waiting).await.expect("described").reason;
        if reason.contains("take turns") {
            Ok(())
        } else {
            Err(reason)
        }
    })
    .await;
    order
}

async fn wait_for_progress(api: &Api, job_id: &str) {
    let count = async || describe(api, job_id).await.expect("described").complete_operation_count;
    let before = count().await;
    until("the job to make progress", || async {
        let now = count().await;
        if now > before { Ok(()) } else { Err(now) }
    })
    .await;
}

async fn describe(api: &Api, job_id: &str) -> Result<DescribeBatchOperationResponse, Status> {
    let request = DescribeBatchOperationRequest {
        namespace: NAMESPACE.into(),
        job_id: job_id.into(),
    };
    api.call(request, |mut client, request| async move {
        client.describe_batch_operation(request).await
    })
    .await
}

/// Checks that a reset job resets each workflow once, even if the node crashes. The run that a reset creates and that
/// run's successor both close during the job, so the job's visibility query would return the same workflow again.
async fn reset_job_survives_crash(cluster: &mut Cluster, api: &Api, workflows: i64) {
    start(api, "Reset", workflows).await;
    for number in 0..workflows {
        until("the first workflow task", || async {
            let events = api
                .describe(&format!("Reset-{number}"))
                .await
                .expect("described")
                .history_length;
            if events >= 4 { Ok(()) } else { Err(events) }
        })
        .await;
    }
    let reset = BatchOperationReset {
        reset_type: ResetType::FirstWorkflowTask.into(),
        ..Default::default()
    };
    start_job(
        api,
        job(
            "reset",
            "WorkflowType = 'Reset' ORDER BY StartTime",
            Operation::ResetOperation(reset),
            30.0,
        ),
    )
    .await;
    // Crash the node when the job has reset more workflows than it has recorded. After the restart, the job retries
    // workflows that it has already reset and that have since continued as new.
    until("some resets", || async {
        let closed = api
            .count("WorkflowType = 'Reset' AND ExecutionStatus = 'Completed'")
            .await
            .expect("counted");
        if closed >= 10 { Ok(()) } else { Err(closed) }
    })
    .await;
    cluster.node(1).kill();
    cluster.node(1).start().expect("spawn the server");
    api.start("Reset-late", "Reset", "unpolled", &(), "late")
        .await
        .expect("started");
    assert_eq!(wait_for_counts(api, "reset").await, (workflows, 0));
    until_costly("the new runs to close", || async {
        let open = api
            .count("TaskQueue = 'batch' AND ExecutionStatus = 'Running'")
            .await
            .expect("counted");
        if open == 0 { Ok(()) } else { Err(open) }
    })
    .await;
    let mut runs = runs_by_workflow(api, "Reset").await;
    assert_eq!(
        runs.remove("Reset-late").map(|runs| runs.len()),
        Some(1),
        "a workflow started after the job must not be reset"
    );
    let wrong: Vec<_> = runs.iter().filter(|(_, runs)| runs.len() != 3).collect();
    assert!(
        wrong.is_empty(),
        "expected three runs (original, reset, continued): {wrong:?}"
    );

    start_job(
        api,
        job(
            "delete",
            "WorkflowType = 'Reset'",
            Operation::DeletionOperation(Default::default()),
            0.0,
        ),
    )
    .await;
    assert_eq!(wait_for_counts(api, "delete").await, (3 * workflows + 1, 0));
    assert_eq!(api.count("WorkflowType = 'Reset'").await.expect("counted"), 0);
}

/// Checks that jobs reach workflows that keep continuing as new. The jobs are rate-limited, so most of the runs that a
/// job lists have closed before it operates on them.
async fn jobs_follow_continue_as_new(api: &Api) {
    const WORKFLOWS: i64 = 12;
    const QUERY: &str = "WorkflowType = 'Loop' AND ExecutionStatus = 'Running'";
    start(api, "Loop", WORKFLOWS).await;
    let signal = Operation::SignalOperation(BatchOperationSignal {
        signal: "hello".into(),
        ..Default::default()
    });
    start_job(api, job("signal", QUERY, signal, 3.0)).await;
    assert_eq!(wait_for_counts(api, "signal").await, (WORKFLOWS, 0));
    start_job(
        api,
        job(
            "cancel",
            QUERY,
            Operation::CancellationOperation(Default::default()),
            3.0,
        ),
    )
    .await;
    assert_eq!(wait_for_counts(api, "cancel").await, (WORKFLOWS, 0));
    let executions = ["Loop-0", "Loop-0"].map(|id| execution(id, "")).into();
    let terminate = Operation::TerminationOperation(Default::default());
    start_job(
        api,
        StartBatchOperationRequest {
            executions,
            ..job("named", "", terminate.clone(), 0.0)
        },
    )
    .await;
    assert_eq!(wait_for_counts(api, "named").await, (1, 0));
    start_job(api, job("terminate", QUERY, terminate, 3.0)).await;
    assert_eq!(wait_for_counts(api, "terminate").await, (WORKFLOWS - 1, 0));
    for (workflow_id, runs) in runs_by_workflow(api, "Loop").await {
        let mut events = Vec::new();
        for run_id in runs {
            events.extend(api.history(&workflow_id, &run_id).await.expect("a history"));
        }
        let count = |kind| events.iter().filter(|event| event.event_type() == kind).count();
        let touches = [
            EventType::WorkflowExecutionSignaled,
            EventType::WorkflowExecutionCancelRequested,
            EventType::WorkflowExecutionTerminated,
        ];
        assert_eq!(touches.map(count), [1, 1, 1], "{workflow_id}");
    }

    start(api, "Loop", WORKFLOWS).await;
    start_job(
        api,
        job(
            "delete-open",
            QUERY,
            Operation::DeletionOperation(Default::default()),
            3.0,
        ),
    )
    .await;
    assert_eq!(wait_for_counts(api, "delete-open").await, (WORKFLOWS, 0));
    assert_eq!(api.count(QUERY).await.expect("counted"), 0);
}

/// Runs a worker for two workflow types. `Loop` always continues as new. `Reset` waits until it is reset, continues as
/// new, and then completes.
async fn work(api: Api) {
    loop {
        let task_queue = Some(TaskQueue {
            name: "batch".into(),
            ..Default::default()
        });
        let poll = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue,
            ..Default::default()
        };
        let polled = api
            .call(poll, |mut client, poll| async move {
                client.poll_workflow_task_queue(poll).await
            })
            .await;
        let Some(task) = polled.ok().filter(|task| !task.task_token.is_empty()) else {
            continue;
        };
        let events = task.history.unwrap_or_default().events;
        let was_reset = events
            .iter()
            .any(|event| event.event_type() == EventType::WorkflowTaskFailed);
        let continues_another = events.iter().any(|event| {
            matches!(&event.attributes, Some(Event::WorkflowExecutionStartedEventAttributes(started)) if !started.continued_execution_run_id.is_empty())
        });
        let command = if was_reset || task.workflow_type.is_some_and(|kind| kind.name == "Loop") {
            let attributes = Attributes::ContinueAsNewWorkflowExecutionCommandAttributes(Default::default());
            Some((CommandType::ContinueAsNewWorkflowExecution, attributes))
        } else {
            let attributes = Attributes::CompleteWorkflowExecutionCommandAttributes(Default::default());
            continues_another.then_some((CommandType::CompleteWorkflowExecution, attributes))
        };
        let command = command.map(|(kind, attributes)| Command {
            command_type: kind.into(),
            attributes: Some(attributes),
            ..Default::default()
        });
        let complete = RespondWorkflowTaskCompletedRequest {
            namespace: NAMESPACE.into(),
            task_token: task.task_token,
            commands: command.into_iter().collect(),
            ..Default::default()
        };
        // A job may have closed the run.
        drop(
            api.call(complete, |mut client, request| async move {
                client.respond_workflow_task_completed(request).await
            })
            .await,
        );
    }
}

async fn start(api: &Api, workflow_type: &str, count: i64) {
    let start = |number| async move {
        let id = format!("{workflow_type}-{number}");
        let request_id = rand::random::<u64>().to_string();
        api.start(&id, workflow_type, "batch", &(), &request_id)
            .await
            .expect("started");
    };
    stream::iter(0..count).for_each_concurrent(16, start).await;
}

async fn runs_by_workflow(api: &Api, workflow_type: &str) -> BTreeMap<String, Vec<String>> {
    let mut runs: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for info in api
        .list(&format!("WorkflowType = '{workflow_type}'"))
        .await
        .expect("listed")
    {
        let execution = info.execution.expect("an execution");
        runs.entry(execution.workflow_id).or_default().push(execution.run_id);
    }
    runs
}

fn job(job_id: &str, query: &str, operation: Operation, per_second: f32) -> StartBatchOperationRequest {
    StartBatchOperationRequest {
        namespace: NAMESPACE.into(),
        job_id: job_id.into(),
        reason: "a test".into(),
        visibility_query: query.into(),
        operation: Some(operation),
        max_operations_per_second: per_second,
        ..Default::default()
    }
}

async fn start_job(api: &Api, job: StartBatchOperationRequest) {
    api.call(
        job,
        |mut client, job| async move { client.start_batch_operation(job).await },
    )
    .await
    .expect("start the batch job");
}

/// Waits for a job to complete and returns the numbers of successful and failed operations.
async fn wait_for_counts(api: &Api, job_id: &str) -> (i64, i64) {
    let job: DescribeBatchOperationResponse = until("the job to finish", || async {
        let job = describe(api, job_id).await.expect("described");
        if job.state() == BatchOperationState::Running {
            Err(job)
        } else {
            Ok(job)
        }
    })
    .await;
    assert_eq!(job.state(), BatchOperationState::Completed, "{job:?}");
    (job.complete_operation_count, job.failure_operation_count)
}
