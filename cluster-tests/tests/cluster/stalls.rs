//! Expensive requests neither stall other namespaces nor cause elections. A query times out in the same way on every
//! node.

#![allow(deprecated, reason = "clients still send exclusions as calendar strings")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::cluster::shard_of;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::scrape::metric;
use bristlecone_cluster_tests::wait::{TIMEOUT, until, within, within_limit};
use bristlecone_cluster_tests::{Cluster, wait};
use bristlecone_proto::grpc::WorkflowServiceClient;
use bristlecone_proto::temporal::api::command::v1::{Command, StartTimerCommandAttributes, command};
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::enums::v1::{CommandType, EventType, ScheduleOverlapPolicy};
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::schedule::v1::{
    BackfillRequest, CalendarSpec, IntervalSpec, Range, Schedule, ScheduleAction, SchedulePatch, ScheduleSpec,
    StructuredCalendarSpec, schedule_action,
};
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateScheduleRequest, PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse, QueryWorkflowRequest,
    RespondWorkflowTaskCompletedRequest, SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
};
use bristlecone_tier::tier;
use futures::future::join_all;
use prost_types::Timestamp;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::isolation::{poll_activity, poll_workflow, queue, register, schedule_activity, start};
use super::terms;

const BYSTANDER: &str = "bystander";
/// The cluster's limit on scheduled starts per second.
const RATE: f64 = 2.0;

#[tier(long, alone, in_memory, slow)]
async fn expensive_and_waiting_requests_do_not_stall_others() {
    let mut cluster = Cluster::unstarted("stalls", 3);
    for number in cluster.numbers() {
        cluster.node(number).flags.extend([
            "--set".into(),
            format!("worker.schedulerNamespaceStartWorkflowRPS={RATE}"),
        ]);
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses()).with_timeouts(Duration::from_secs(30), TIMEOUT);
    // The queries take 30 s to time out, so run everything else concurrently.
    let others = async {
        scheduled_starts_are_rate_limited(&api).await;
        others_are_served_during_expensive_requests(&cluster, &api).await;
    };
    tokio::join!(unanswered_queries(&cluster, &api), query_without_poller(&api), others);
    if is_full() {
        drop(cluster);
        queues_beyond_the_limit_are_served().await;
    }
}

/// Gives one namespace more task queues with a backlog than a node keeps in memory for it.
async fn queues_beyond_the_limit_are_served() {
    const WORKFLOWS: usize = 26;
    const ACTIVITIES: usize = 2_000;
    let (cluster, metrics_port) = Cluster::start_with_metrics("many-queues", 1, 1).await;
    let api = Api::new(&cluster.addresses()).with_timeouts(Duration::from_secs(30), TIMEOUT);
    for workflow in 0..WORKFLOWS {
        let names = (0..ACTIVITIES).map(|number| format!("{workflow}-{number}"));
        start_and_complete(
            &api,
            &format!("w{workflow}"),
            names.map(|name| schedule_activity(&name, &name)).collect(),
        )
        .await;
    }
    until("offers beyond the queue limit", || async {
        metric(metrics_port, "task_queue_offers_not_held")
            .await
            .filter(|count| *count > 0.0)
            .ok_or("none")
    })
    .await;
    // The node either did not load the last workflow's queues into memory, or evicted the first workflow's queues to
    // load them. Both workflows must still be served.
    for name in [0, WORKFLOWS - 1]
        .into_iter()
        .flat_map(|workflow| [0, ACTIVITIES - 1].map(|number| format!("{workflow}-{number}")))
    {
        assert_eq!(poll_activity(&api, NAMESPACE, &name).await.activity_id, name);
    }
    register(&api, BYSTANDER).await;
    for namespace in [NAMESPACE, BYSTANDER] {
        start(&api, namespace, "late", "late").await.expect("started");
        poll_workflow(&api, namespace, "late").await;
    }
}

async fn others_are_served_during_expensive_requests(cluster: &Cluster, api: &Api) {
    let bystanders = start_bystanders(cluster, api).await;
    let terms_before = terms(cluster).await;
    let done = Cell::new(false);
    let attack = async {
        backfills_in_excluded_time(api).await;
        huge_spec(api).await;
        timers_due_together(api).await;
        done.set(true);
    };
    let signals = bystanders.iter().map(async |workflow_id| {
        let api = Api::once(&cluster.address(1)).with_timeouts(TIMEOUT, Duration::ZERO);
        let mut slowest = Duration::ZERO;
        while !done.get() {
            let request = SignalWorkflowExecutionRequest {
                namespace: BYSTANDER.into(),
                workflow_execution: Some(execution(workflow_id, "")),
                signal_name: "s".into(),
                ..Default::default()
            };
            let begun = Instant::now();
            let signal = api.call(request, |mut c, r| async move { c.signal_workflow_execution(r).await });
            signal
                .await
                .expect("the other namespace is served at the first attempt");
            slowest = slowest.max(begun.elapsed());
            wait::sleep_for(Duration::from_millis(50)).await;
        }
        slowest
    });
    let ((), slowest) = tokio::join!(attack, join_all(signals));
    println!("slowest signal of another namespace, by shard: {slowest:?}");
    assert_eq!(terms(cluster).await, terms_before, "there was no election");
}

/// Starts one workflow of another namespace in each shard.
async fn start_bystanders(cluster: &Cluster, api: &Api) -> Vec<String> {
    let namespace_id = register(api, BYSTANDER).await;
    let status = super::status_with_leaders(cluster).await;
    let by_shard: BTreeMap<u64, String> = (0..100)
        .map(|id| id.to_string())
        .map(|id| (shard_of(&status, &namespace_id, &id), id))
        .collect();
    for workflow_id in by_shard.values() {
        let request = StartWorkflowExecutionRequest {
            namespace: BYSTANDER.into(),
            workflow_id: workflow_id.clone(),
            workflow_type: Some(WorkflowType { name: "W".into() }),
            task_queue: queue("unpolled"),
            request_id: workflow_id.clone(),
            ..Default::default()
        };
        api.call(request, |mut c, r| async move { c.start_workflow_execution(r).await })
            .await
            .expect("started");
    }
    by_shard.into_values().collect()
}

async fn backfills_in_excluded_time(api: &Api) {
    // Every second of 2020 is excluded, but no exclusion covers a whole minute.
    let exclude = |second: &str| CalendarSpec {
        second: second.into(),
        minute: "*".into(),
        hour: "*".into(),
        year: "2020".into(),
        ..Default::default()
    };
    let spec = ScheduleSpec {
        exclude_calendar: vec![exclude("*/2"), exclude("1/2")],
        ..every_second_of_2020()
    };
    let mut backfills = vec![backfill(0, 60); 999];
    backfills.push(backfill(366 * 86_400 - 1, 366 * 86_400));
    create_schedule(api, "excluded", spec, backfills)
        .await
        .expect("created");
    until("the only start that is not excluded", || {
        api.describe("excluded-2021-01-01T00:00:00Z")
    })
    .await;
}

async fn huge_spec(api: &Api) {
    let year = vec![
        Range {
            start: 0,
            end: 2_100,
            step: 0
        };
        20_000
    ];
    let exclude_structured_calendar = vec![StructuredCalendarSpec {
        year,
        ..Default::default()
    }];
    let spec = ScheduleSpec {
        exclude_structured_calendar,
        ..every_second_of_2020()
    };
    let rejected = create_schedule(api, "huge", spec, Vec::new())
        .await
        .expect_err("too many ranges");
    assert_eq!(rejected.code(), Code::InvalidArgument, "{rejected:?}");
}

async fn timers_due_together(api: &Api) {
    let count = if is_full() { 24_000 } else { 3_500 };
    let timer = |number: usize| Command {
        command_type: CommandType::StartTimer.into(),
        attributes: Some(command::Attributes::StartTimerCommandAttributes(
            StartTimerCommandAttributes {
                timer_id: number.to_string(),
                start_to_fire_timeout: seconds(1),
            },
        )),
        ..Default::default()
    };
    start_and_complete(api, "timers", (0..count).map(timer).collect()).await;
    poll(api, "timers").await;
    let history = api.history("timers", "").await.expect("a history");
    let fired = history
        .iter()
        .filter(|event| event.event_type() == EventType::TimerFired)
        .count();
    assert_eq!(fired, count, "all timers fire before the next workflow task");
}

async fn scheduled_starts_are_rate_limited(api: &Api) {
    const STARTS: i64 = 12;
    let begun = Instant::now();
    for id in (0..STARTS).map(|number| format!("rate{number}")) {
        create_schedule(api, &id, every_second_of_2020(), vec![backfill(0, 0)])
            .await
            .expect("created");
    }
    until("all starts", || async {
        let started = api.count("WorkflowId STARTS_WITH 'rate'").await?;
        let allowed = RATE * (begun.elapsed().as_secs_f64() + 1.0) + 1.0;
        assert!(
            started as f64 <= allowed,
            "{started} starts after {:?}",
            begun.elapsed()
        );
        ensure!(started == STARTS, "{started} have started");
        Ok(())
    })
    .await;
}

/// Checks the error for queries that a worker receives and never answers.
async fn unanswered_queries(cluster: &Cluster, api: &Api) {
    start_and_complete(api, "silent", Vec::new()).await;
    let queries = cluster.addresses().into_iter().map(async |address| {
        // Set no timeout, because the client's timer would fire before the server's.
        let channel = Endpoint::from_shared(format!("http://{address}"))
            .expect("an address")
            .connect_lazy();
        let mut client = WorkflowServiceClient::new(channel);
        client.query_workflow(query("silent")).await.expect_err("it times out")
    });
    let polls = join_all(cluster.numbers().into_iter().map(|_| poll(api, "silent")));
    let (errors, _) = within("the queries", async { tokio::join!(join_all(queries), polls) }).await;
    for error in errors {
        let expected = (
            Code::DeadlineExceeded,
            "query timed out before a worker could process it",
        );
        assert_eq!((error.code(), error.message()), expected);
    }
}

/// Checks that a query without a poller fails well before the caller's 125 s deadline.
async fn query_without_poller(api: &Api) {
    start_and_complete(api, "deserted", Vec::new()).await;
    let api = api.clone().with_timeouts(Duration::from_secs(125), Duration::ZERO);
    let asking = api.call(query("deserted"), |mut c, r| async move { c.query_workflow(r).await });
    let error = within_limit("the query", Duration::from_secs(100), asking)
        .await
        .expect_err("no worker polls");
    assert_eq!(error.code(), Code::FailedPrecondition, "{error:?}");
}

/// Starts a workflow on a queue of the same name, and completes its first task.
async fn start_and_complete(api: &Api, workflow_id: &str, commands: Vec<Command>) {
    api.start(workflow_id, "W", workflow_id, &(), workflow_id)
        .await
        .expect("started");
    let task_token = poll(api, workflow_id).await.task_token;
    let request = RespondWorkflowTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token,
        commands,
        ..Default::default()
    };
    api.call(
        request,
        |mut c, r| async move { c.respond_workflow_task_completed(r).await },
    )
    .await
    .expect("completed");
}

async fn poll(api: &Api, name: &str) -> PollWorkflowTaskQueueResponse {
    until("a task", || async {
        let request = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: queue(name),
            ..Default::default()
        };
        let task = api
            .call(request, |mut c, r| async move { c.poll_workflow_task_queue(r).await })
            .await?;
        ensure!(!task.task_token.is_empty(), "none yet");
        Ok(task)
    })
    .await
}

async fn create_schedule(
    api: &Api,
    id: &str,
    spec: ScheduleSpec,
    backfills: Vec<BackfillRequest>,
) -> Result<(), Status> {
    let workflow = NewWorkflowExecutionInfo {
        workflow_id: id.into(),
        workflow_type: Some(WorkflowType { name: "W".into() }),
        task_queue: queue("unpolled"),
        ..Default::default()
    };
    let action = Some(ScheduleAction {
        action: Some(schedule_action::Action::StartWorkflow(workflow)),
    });
    let request = CreateScheduleRequest {
        namespace: NAMESPACE.into(),
        schedule_id: id.into(),
        schedule: Some(Schedule {
            spec: Some(spec),
            action,
            ..Default::default()
        }),
        initial_patch: Some(SchedulePatch {
            backfill_request: backfills,
            ..Default::default()
        }),
        request_id: id.into(),
        ..Default::default()
    };
    api.call(request, |mut c, r| async move { c.create_schedule(r).await })
        .await
        .map(drop)
}

/// Returns a spec that matches every second up to and including the first second of 2021.
fn every_second_of_2020() -> ScheduleSpec {
    let interval = vec![IntervalSpec {
        interval: seconds(1),
        phase: None,
    }];
    ScheduleSpec {
        interval,
        end_time: in_2020(366 * 86_400),
        ..Default::default()
    }
}

fn backfill(start: i64, end: i64) -> BackfillRequest {
    let overlap_policy = ScheduleOverlapPolicy::AllowAll.into();
    BackfillRequest {
        start_time: in_2020(start),
        end_time: in_2020(end),
        overlap_policy,
    }
}

fn in_2020(seconds: i64) -> Option<Timestamp> {
    Some(Timestamp {
        seconds: 1_577_836_800 + seconds,
        nanos: 0,
    })
}

fn query(workflow_id: &str) -> QueryWorkflowRequest {
    QueryWorkflowRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution(workflow_id, "")),
        query: Some(WorkflowQuery {
            query_type: "q".into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}
