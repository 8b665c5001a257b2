//! A restored cluster does nothing by itself until it is resumed, and accepts nothing from after its point.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::cluster::{META_GROUP, connect, leader_of};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::scrape::{get, has_problem};
use bristlecone_cluster_tests::wait::{TIMEOUT, until, until_costly};
use bristlecone_cluster_tests::{Cluster, archival};
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::activity::v1::ActivityOptions;
use bristlecone_proto::temporal::api::command::v1::{Command, ScheduleActivityTaskCommandAttributes, command};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{ArchivalState, CommandType, EventType, TaskQueueKind};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::namespace::v1::NamespaceConfig;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::schedule::v1::{
    Schedule, ScheduleAction, SchedulePatch, ScheduleSpec, TriggerImmediatelyRequest, schedule_action,
};
use bristlecone_proto::temporal::api::taskqueue::v1::{StickyExecutionAttributes, TaskQueue};
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use bytes::Bytes;
use tonic::{Code, Status};

use super::{WORKFLOWS, back_up, backup_uri, join_restored, start_workflows};
use crate::{assert_success, json, stdout, wait_cli_error, wait_cli_success, wait_done};

const HOUR: prost_types::Duration = prost_types::Duration {
    seconds: 3_600,
    nanos: 0,
};
const SCHEDULED_RUNS: &str = "WorkflowType = 'Scheduled'";

/// Calls the RPC `$method` with a request of the default namespace.
macro_rules! call {
    ($api:expr, $method:ident, $request:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(clippy::needless_update, reason = "some requests have no other fields")]
        let request = $request { namespace: NAMESPACE.into(), $($field: $value,)* ..Default::default() };
        $api.call(request, |mut client, request| async move { client.$method(request).await }).await
    }};
}

/// Tokens that the source issued.
struct Tokens {
    activity_before_point: Bytes,
    activity_after_point: Bytes,
    workflow_task_after_point: Bytes,
    page: Bytes,
}

#[tier(long)]
async fn three_nodes_are_restored_to_one_that_is_held_resumed_and_grown() {
    let mut source = Cluster::start("restore-source", 3).await;
    let uri = backup_uri(&mut source);
    let tokens = fill_and_back_up(&source, &uri).await;
    let source_status = until("the status", || source.status()).await;
    assert!(stdout(&wait_cli_success(&source, 1, &["resume"]).await).contains("is not held"));
    source.kill_all();

    let mut cluster = Cluster::unstarted("restore-held", 1);
    let port = free_port();
    cluster.node(1).flags.push(format!("--metrics-port={port}"));
    let archive = archival::shared_directory(&mut cluster);
    archival::configure(&mut cluster, &archive);
    assert_success(&cluster.restore(1, &["--from", &uri]));
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let status = json(&wait_cli_success(&cluster, 1, &["status", "-o", "json"]).await, 0);
    let source_id = source_status.cluster.expect("a cluster").cluster_id;
    assert!(
        status["held"] == true && status["restored_from"]["cluster_id"] == source_id,
        "{status}"
    );
    assert!(
        status["cluster_id"] != source_id && status["nodes"][1].is_null(),
        "{status}"
    );
    let jobs = status["jobs"].as_array().expect("a list");
    assert!(
        jobs.iter()
            .any(|job| job["name"] == "namespace_deletion" && job["state"] == "held"),
        "{status}"
    );
    assert!(stdout(&wait_cli_success(&cluster, 1, &["health"]).await).contains("warning: held"));
    until("readiness and the metric", || async {
        get(port, "/readyz").await?;
        ensure!(has_problem(port, "held").await == Some(true));
        Ok(())
    })
    .await;
    assert_eq!(api.count("TaskQueue = 'backlog'").await.expect("counted"), WORKFLOWS);
    assert_eq!(
        api.describe("lost").await.expect_err("started after the point").code(),
        Code::NotFound
    );

    make_jobs_due(&cluster).await;
    check_held(&cluster, &tokens).await;
    check_jobs_held(&cluster).await;
    cluster.resume().await;
    assert!(stdout(&wait_cli_success(&cluster, 1, &["resume"]).await).contains("is not held"));
    check_resumed(&api, &tokens).await;
    archival::wait_purged(&api, "w-0", "").await;
    archival::wait_purged(&api, "w-1", "").await;

    // A node that was restored too must not bring its rows in: they lack everything since the resume.
    let late = join_restored(&mut cluster, &["--from", &uri, "--cluster-id", &source_id]);
    cluster.add();
    cluster.wait_healthy().await;
    assert!(
        cluster
            .node(late)
            .log()
            .contains("discarding this node's restored rows")
    );
    // The metadata group needs its new voters too.
    until_costly("three voters in the metadata group", || async {
        let status = cluster.status().await?;
        ensure!(
            leader_of(&status, META_GROUP)
                .is_some_and(|(_, group)| group.voters.len() == 3 && group.joint_configs.is_empty())
        );
        Ok(())
    })
    .await;
    cluster.node(1).kill();
    let api = Api::new(&[cluster.address(2), cluster.address(3)]);
    assert_eq!(
        api.count("TaskQueue = 'backlog'").await.expect("counted"),
        WORKFLOWS - 2
    );
    assert_eq!(api.count(SCHEDULED_RUNS).await.expect("counted"), 1);
}

#[tier(long, idle)]
async fn a_clone_has_neither_the_tokens_nor_the_archive_of_the_original() {
    let mut source = Cluster::unstarted("restore-original", 1);
    let archive = archival::shared_directory(&mut source);
    archival::configure(&mut source, &archive);
    source.start_all();
    source.wait_healthy().await;
    archival::enable(&Api::new(&source.addresses()), "", Duration::from_secs(3_600)).await;
    let uri = backup_uri(&mut source);
    let tokens = fill_and_back_up(&source, &uri).await;
    let clone = Cluster::restored("restore-clone", 1, &["--from", &uri, "--clone"]).await;
    wait_cli_success(&clone, 1, &["resume"]).await;
    let api = Api::new(&clone.addresses());
    let completed = complete_activity(&api, &tokens.activity_before_point).await;
    assert_eq!(completed.expect_err("another key").code(), Code::InvalidArgument);
    let config = call!(api, describe_namespace, DescribeNamespaceRequest {})
        .expect("described")
        .config
        .expect("set");
    assert_eq!(
        (config.history_archival_state(), config.history_archival_uri.as_str()),
        (ArchivalState::Disabled, "")
    );
    let enabled = ArchivalState::Enabled.into();
    let config = NamespaceConfig {
        history_archival_state: enabled,
        history_archival_uri: archive,
        ..Default::default()
    };
    let rejection = archival::update(&api, config).await.expect_err("a clone");
    assert!(rejection.message().contains("--clone"), "{rejection}");

    let elsewhere = Backups {
        uri: format!("{uri}-of-clone"),
        key_file: None,
        environment: Vec::new(),
    };
    elsewhere.run(&clone, &[]).await;
    let second = Cluster::restored("restore-clone-2", 1, &["--from", &elsewhere.uri, "--clone"]).await;
    wait_cli_success(&second, 1, &["resume"]).await;
    crate::assert_error(
        &second.command(1, "backup", &["run", "--to", &uri]),
        "has the original's backups",
    );
}

#[tier(long, idle)]
async fn an_operators_hold_accepts_results_and_repairs_until_it_is_final() {
    let mut cluster = Cluster::start("hold", 1).await;
    let uri = backup_uri(&mut cluster);
    let api = Api::new(&cluster.addresses());
    let tokens = fill_and_back_up(&cluster, &uri).await;
    let operation = start_batch_operation_request::Operation::TerminationOperation(Default::default());
    call!(
        api,
        start_batch_operation,
        StartBatchOperationRequest {
            job_id: "mistake".into(),
            reason: "a mistake".into(),
            visibility_query: "TaskQueue = 'backlog'".into(),
            max_operations_per_second: 5.0,
            operation: Some(operation),
        }
    )
    .expect("started");
    let terminated = || api.count("TaskQueue = 'backlog' AND ExecutionStatus = 'Terminated'");
    let wait_terminated = async |count: i64| {
        until_costly("terminations", || async {
            ensure!(terminated().await? >= count);
            Ok(())
        })
        .await;
    };
    wait_terminated(1).await;
    wait_cli_success(&cluster, 1, &["hold"]).await;
    let before = terminated().await.expect("counted");
    assert!(stdout(&wait_cli_success(&cluster, 1, &["health"]).await).contains("an operator stopped"));
    let once = Api::once(&cluster.address(1)).with_timeouts(Duration::from_secs(3), Duration::ZERO);
    let (task, activity) = tokio::join!(poll_workflow_task(&once, "lost"), async {
        call!(
            once,
            poll_activity_task_queue,
            PollActivityTaskQueueRequest {
                task_queue: Some(queue("overdue"))
            }
        )
    });
    assert!(
        task.is_err() && activity.unwrap_or_default().task_token.is_empty(),
        "a task was dispatched"
    );
    assert_eq!(terminated().await.expect("counted"), before, "the batch job continued");
    once.start("new", "W", "q", &(), "new").await.expect_err("held");
    complete_activity(&api, &tokens.activity_before_point)
        .await
        .expect("it was running");
    archival::terminate(&api, "waiting", "").await;

    wait_cli_success(&cluster, 1, &["hold", "--final"]).await;
    wait_cli_success(&cluster, 1, &["hold"]).await;
    complete_activity(&once, &tokens.activity_after_point)
        .await
        .expect_err("stopped");
    let lost = Some(execution("lost", ""));
    call!(
        once,
        terminate_workflow_execution,
        TerminateWorkflowExecutionRequest {
            workflow_execution: lost
        }
    )
    .expect_err("stopped");
    let config = NamespaceConfig {
        workflow_execution_retention_ttl: Some(HOUR),
        ..Default::default()
    };
    assert!(
        archival::update(&api, config)
            .await
            .expect_err("stopped")
            .message()
            .contains("stopped for a takeover")
    );
    wait_cli_error(&cluster, 1, &["take-over"], "call the takeover off").await;
    assert!(stdout(&wait_cli_success(&cluster, 1, &["resume"]).await).contains("called off"));
    until("the withheld task", || poll_workflow_task(&api, "lost")).await;
    wait_terminated(WORKFLOWS).await;
}

/// Creates a backlog, a schedule, and a workflow with a sticky queue and three activities, and takes a backup.
async fn fill_and_back_up(source: &Cluster, uri: &str) -> Tokens {
    let api = Api::new(&source.addresses());
    start_workflows(&api).await;
    create_schedule(&api).await;
    api.start("waiting", "W", "waiting", &(), "waiting")
        .await
        .expect("started");
    api.start("busy", "W", "busy", &(), "busy").await.expect("started");
    until("three scheduled activities", || async {
        // An attempt whose response was lost may have succeeded.
        if !has_event(&api, "busy", EventType::ActivityTaskScheduled).await {
            let sticky = TaskQueue {
                kind: TaskQueueKind::Sticky.into(),
                ..queue("sticky")
            };
            let sticky = StickyExecutionAttributes {
                worker_task_queue: Some(sticky),
                schedule_to_start_timeout: Some(HOUR),
            };
            let request = RespondWorkflowTaskCompletedRequest {
                task_token: poll_workflow_task(&api, "busy").await?,
                commands: ["before", "after", "overdue"].map(schedule_activity).into(),
                sticky_attributes: Some(sticky),
                ..Default::default()
            };
            api.call(request, |mut client, request| async move {
                client.respond_workflow_task_completed(request).await
            })
            .await?;
        }
        anyhow::Ok(())
    })
    .await;
    let activity_before_point = until("an activity", || poll_activity(&api, "before")).await;
    back_up(source, uri).await;

    api.start("lost", "W", "lost", &(), "lost").await.expect("started");
    let page = call!(
        api,
        list_workflow_executions,
        ListWorkflowExecutionsRequest { page_size: 1 }
    );
    Tokens {
        activity_before_point,
        activity_after_point: until("an activity", || poll_activity(&api, "after")).await,
        workflow_task_after_point: until("a task", || poll_workflow_task(&api, "waiting")).await,
        page: page.expect("listed").next_page_token,
    }
}

/// Gives retention, archival and namespace deletion something to do within a second.
async fn make_jobs_due(cluster: &Cluster) {
    let api = Api::new(&cluster.addresses());
    archival::terminate(&api, "w-0", "").await;
    archival::enable(&api, "", archival::SHORT_RETENTION).await;
    archival::terminate(&api, "w-1", "").await;
    let retention = Some(HOUR);
    let request = RegisterNamespaceRequest {
        namespace: "doomed".into(),
        workflow_execution_retention_period: retention,
        ..Default::default()
    };
    let registered = api.call(request, |mut client, request| async move {
        client.register_namespace(request).await
    });
    assert!(
        registered
            .await
            .err()
            .is_none_or(|status| status.code() == Code::AlreadyExists)
    );
    until("a deleted namespace", || async {
        let delay = Some(prost_types::Duration {
            seconds: 0,
            nanos: 1_000_000,
        });
        let request = DeleteNamespaceRequest {
            namespace: "doomed".into(),
            namespace_delete_delay: delay,
            ..Default::default()
        };
        match OperatorServiceClient::new(connect(&cluster.address(1)).await?)
            .delete_namespace(request)
            .await
        {
            Err(status) if status.code() != Code::NotFound => Err(status.into()),
            Ok(_) | Err(_) => anyhow::Ok(()),
        }
    })
    .await;
}

async fn check_jobs_held(cluster: &Cluster) {
    assert!(
        archival::is_stored(&Api::new(&cluster.addresses()), "w-0", "").await,
        "retention ran"
    );
    archival::wait_status(cluster, 1, "a run that waits for archival", |status| {
        status["backlog"].as_u64() >= Some(1)
    })
    .await;
    wait_done(
        || cluster.command(1, "namespace", &["undelete", "-n", "doomed"]),
        "there is no namespace",
    )
    .await;
    let request = DescribeNamespaceRequest {
        namespace: "doomed".into(),
        ..Default::default()
    };
    let api = Api::new(&cluster.addresses());
    let described = api.call(request, |mut client, request| async move {
        client.describe_namespace(request).await
    });
    described.await.expect("the deletion was not made final");
}

/// Makes a timer and a scheduled start due with an operator's calls, and checks that nothing happens.
async fn check_held(cluster: &Cluster, tokens: &Tokens) {
    let api = Api::new(&cluster.addresses());
    let instant = Some(prost_types::Duration {
        seconds: 0,
        nanos: 1_000_000,
    });
    call!(
        api,
        update_activity_options,
        UpdateActivityOptionsRequest {
            execution: Some(execution("busy", "")),
            activity: Some(update_activity_options_request::Activity::Id("overdue".into())),
            activity_options: Some(ActivityOptions {
                schedule_to_start_timeout: instant,
                ..Default::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["schedule_to_start_timeout".into()]
            }),
        }
    )
    .expect("operators may change options");
    let patch = SchedulePatch {
        trigger_immediately: Some(TriggerImmediatelyRequest::default()),
        ..Default::default()
    };
    call!(
        api,
        patch_schedule,
        PatchScheduleRequest {
            schedule_id: "s".into(),
            patch: Some(patch),
            request_id: "p".into()
        }
    )
    .expect("operators may patch schedules");

    let once = Api::once(&cluster.address(1)).with_timeouts(Duration::from_secs(2), Duration::ZERO);
    let is_held = |status: Status| {
        let is_held = status.code() == Code::Unavailable && status.message().contains("cluster resume");
        if is_held { Ok(()) } else { Err(status) }
    };
    let start = until("a rejected start", || async {
        is_held(once.start("new", "W", "q", &(), "new").await.expect_err("held"))
    });
    let completion = until("a rejected result", || async {
        is_held(
            complete_activity(&once, &tokens.activity_before_point)
                .await
                .expect_err("held"),
        )
    });
    let poller = once.clone().with_timeouts(Duration::from_secs(3), Duration::ZERO);
    let ((), (), polled) = tokio::join!(start, completion, poll_workflow_task(&poller, "backlog"));
    assert!(polled.is_err(), "a task was dispatched");
    assert!(!has_event(&api, "busy", EventType::ActivityTaskTimedOut).await);
    assert_eq!(api.count(SCHEDULED_RUNS).await.expect("counted"), 0);
}

async fn check_resumed(api: &Api, tokens: &Tokens) {
    let token = tokens.workflow_task_after_point.clone();
    let completed = call!(
        api,
        respond_workflow_task_completed,
        RespondWorkflowTaskCompletedRequest { task_token: token }
    );
    assert_eq!(completed.expect_err("another timeline").code(), Code::NotFound);
    let page = call!(
        api,
        list_workflow_executions,
        ListWorkflowExecutionsRequest {
            next_page_token: tokens.page.clone()
        }
    );
    assert_eq!(page.expect_err("another timeline").code(), Code::InvalidArgument);
    until("the activity to run again", || poll_activity(api, "after")).await;
    let completed = complete_activity(api, &tokens.activity_after_point).await;
    assert_eq!(completed.expect_err("another attempt").code(), Code::NotFound);
    // A retry finds the activity completed, so the history decides.
    drop(complete_activity(api, &tokens.activity_before_point).await);

    until("a task from the backlog", || poll_workflow_task(api, "backlog")).await;
    until_costly("the result, the timeout and the scheduled start", || async {
        ensure!(
            has_event(api, "busy", EventType::ActivityTaskCompleted).await,
            "no result"
        );
        ensure!(
            has_event(api, "busy", EventType::ActivityTaskTimedOut).await,
            "no timeout"
        );
        ensure!(api.count(SCHEDULED_RUNS).await? == 1, "no scheduled start");
        Ok(())
    })
    .await;
    for event in api.history("busy", "").await.expect("a history") {
        if let Some(Attributes::WorkflowTaskScheduledEventAttributes(scheduled)) = event.attributes {
            assert_eq!(
                scheduled.task_queue.expect("a queue").name,
                "busy",
                "the sticky queue was kept"
            );
        }
    }
}

async fn create_schedule(api: &Api) {
    let start = NewWorkflowExecutionInfo {
        workflow_id: "scheduled".into(),
        workflow_type: Some(WorkflowType {
            name: "Scheduled".into(),
        }),
        task_queue: Some(queue("scheduled")),
        ..Default::default()
    };
    let action = Some(ScheduleAction {
        action: Some(schedule_action::Action::StartWorkflow(start)),
    });
    let schedule = Schedule {
        spec: Some(ScheduleSpec::default()),
        action,
        ..Default::default()
    };
    call!(
        api,
        create_schedule,
        CreateScheduleRequest {
            schedule_id: "s".into(),
            schedule: Some(schedule),
            request_id: "s".into()
        }
    )
    .expect("created");
}

/// Schedules an activity whose id and task queue are `name`.
fn schedule_activity(name: &str) -> Command {
    let attributes = ScheduleActivityTaskCommandAttributes {
        activity_id: name.into(),
        activity_type: Some(ActivityType { name: "A".into() }),
        task_queue: Some(queue(name)),
        start_to_close_timeout: Some(HOUR),
        ..Default::default()
    };
    Command {
        command_type: CommandType::ScheduleActivityTask.into(),
        attributes: Some(command::Attributes::ScheduleActivityTaskCommandAttributes(attributes)),
        ..Default::default()
    }
}

async fn poll_workflow_task(api: &Api, name: &str) -> anyhow::Result<Bytes> {
    let task = call!(
        api,
        poll_workflow_task_queue,
        PollWorkflowTaskQueueRequest {
            task_queue: Some(queue(name))
        }
    )?;
    Some(task.task_token)
        .filter(|token| !token.is_empty())
        .context("no task")
}

async fn poll_activity(api: &Api, name: &str) -> anyhow::Result<Bytes> {
    // A client that gave up on a poll could lose a task that takes an hour to time out.
    let api = api.clone().with_timeouts(Duration::from_secs(30), TIMEOUT);
    let task = call!(
        api,
        poll_activity_task_queue,
        PollActivityTaskQueueRequest {
            task_queue: Some(queue(name))
        }
    )?;
    Some(task.task_token)
        .filter(|token| !token.is_empty())
        .context("no task")
}

async fn complete_activity(api: &Api, token: &Bytes) -> Result<(), Status> {
    call!(
        api,
        respond_activity_task_completed,
        RespondActivityTaskCompletedRequest {
            task_token: token.clone()
        }
    )
    .map(drop)
}

async fn has_event(api: &Api, workflow_id: &str, wanted: EventType) -> bool {
    api.history(workflow_id, "")
        .await
        .expect("a history")
        .iter()
        .any(|event| event.event_type() == wanted)
}

fn queue(name: &str) -> TaskQueue {
    TaskQueue {
        name: name.into(),
        ..Default::default()
    }
}
