//! Runs with long histories: resets, replays, deduplication, archival and deletion.

mod payloads;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bristlecone_cluster_tests::api::{Api, NAMESPACE, check_history, execution, payloads};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::{sleep_for, until_limit};
use bristlecone_cluster_tests::{Cluster, archival, scrape};
use bristlecone_proto::Name;
use bristlecone_proto::temporal::api::command::v1::command::Attributes as CommandAttributes;
use bristlecone_proto::temporal::api::command::v1::{
    Command, ContinueAsNewWorkflowExecutionCommandAttributes, RecordMarkerCommandAttributes,
};
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads};
use bristlecone_proto::temporal::api::enums::v1::{CommandType, EventType, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::protocol::v1::Message;
use bristlecone_proto::temporal::api::update::v1 as update;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use bytes::Bytes;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::assert_success;
use super::isolation::{accepted, complete, patient, poll_activity, poll_workflow, schedule_activity, start};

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

const MEMORY_LIMIT_BYTES: u64 = 512 << 20;
/// Part of the error for a reset that outlasts its call.
const CONTINUES: &str = "continues by itself";

#[tier(ci)]
async fn a_run_terminated_for_its_size_is_reset() {
    let (_cluster, api) = cluster("large-suffix", 1, &[]).await;
    start(&api, NAMESPACE, "w", "q").await.expect("started");
    let mut task = poll_workflow(&api, NAMESPACE, "q").await.task_token;
    api.signal("w", "kept", &(), "kept").await.expect("signaled");
    while let Ok(next) = continue_task(&api, task, vec![marker(1_500_000), marker(1_500_000)]).await {
        task = next.task_token;
    }
    let info = api.describe("w").await.expect("described");
    assert!(
        info.status() == WorkflowExecutionStatus::Terminated && info.history_size_bytes > 50 << 20,
        "{info:?}"
    );

    let run_id = reset(&api, "w", "", 4, "early").await.expect("reset");
    assert_eq!(signal_names(&api.history("w", &run_id).await.expect("read")), ["kept"]);
}

/// In the full form, the run has a million events, and other workflows must not be delayed by 250 ms.
#[tier(ci, slow, needs(temporal_cli))]
async fn a_long_run_is_reset_archived_and_deleted_beside_other_workflows() {
    let (nodes, events, per_task) = if is_full() {
        (3, 1_000_000, 5_000)
    } else {
        (1, 6_000, 1_500)
    };
    let mut cluster = Cluster::unstarted("long-run", nodes);
    let metrics_port = free_port();
    let uri = archival::shared_directory(&mut cluster);
    archival::configure(&mut cluster, &uri);
    cluster.node(1).flags.push(format!("--metrics-port={metrics_port}"));
    let limits = "--set=limit.historyCount.error=1100000,limit.historySize.error=1000000000";
    let api = launch(
        &mut cluster,
        &[limits, &format!("--memory-limit={}MiB", MEMORY_LIMIT_BYTES >> 20)],
    )
    .await;
    let base = start(&api, NAMESPACE, "w", "q").await.expect("started");
    let mut task = poll_workflow(&api, NAMESPACE, "q").await;
    task = continue_task(&api, task.task_token, vec![schedule_activity("pending", "activities")])
        .await
        .expect("done");
    while task.started_event_id < events {
        task = continue_task(&api, task.task_token, vec![marker(60); per_task])
            .await
            .expect("completed");
    }
    let point = task.started_event_id + 1;
    complete(&api, NAMESPACE, task.task_token, Vec::new()).await;
    api.signal("w", "late", &(), "late").await.expect("signaled");

    let is_done = AtomicBool::new(false);
    let address = cluster.address(1);
    let work = async {
        // The CLI waits for ten seconds, which may be too short for a million events.
        let began = Instant::now();
        let arguments = format!("workflow reset -w w --event-id {point} --reason test");
        let cli = spawn_blocking(move || archival::temporal(&address, &arguments))
            .await
            .expect("run");
        assert!(
            cli.status.success() || String::from_utf8_lossy(&cli.stderr).contains(CONTINUES),
            "{cli:?}"
        );
        let run_id = next_run(&api, &base).await;
        println!("reset in {:?}", began.elapsed());
        assert_eq!(api.count("WorkflowId = 'w'").await.expect("counted"), 2);
        let activity = poll_activity(&api, NAMESPACE, "activities").await;
        assert_eq!(activity.workflow_execution, Some(execution("w", &run_id)));

        archival::enable(&api, &uri, archival::SHORT_RETENTION).await;
        until_limit("the purge of the base run", Duration::from_secs(600), || async {
            if archival::is_stored(&api, "w", &base).await {
                Err(())
            } else {
                Ok(())
            }
        })
        .await;
        is_done.store(true, Ordering::Relaxed);
        run_id
    };
    let others = async {
        let mut slowest = Duration::ZERO;
        let mut number = 0;
        while is_full() && !is_done.load(Ordering::Relaxed) {
            let began = Instant::now();
            start(&api, NAMESPACE, &format!("other-{number}"), "unpolled")
                .await
                .expect("started");
            slowest = slowest.max(began.elapsed());
            number += 1;
            sleep_for(Duration::from_millis(5)).await;
        }
        slowest
    };
    let (run_id, slowest) = tokio::join!(work, others);
    println!("slowest other start: {slowest:?}");

    // The worker's pages are filled by size, and hold a copy of what has been archived.
    let task = poll_workflow(&api, NAMESPACE, "q").await;
    let mut history = task.history.unwrap_or_default().events;
    let mut token = task.next_page_token;
    let mut pages = 0;
    while !token.is_empty() {
        let page = next_page(&api, &run_id, token, 0).await;
        history.extend(page.history.unwrap_or_default().events);
        token = page.next_page_token;
        pages += 1;
    }
    assert!(pages <= 1 + events / 5_000, "{pages} pages");
    check_history(&history).expect("a valid history");
    assert_eq!(signal_names(&history), ["late"]);
    let mut copies = history.iter().take_while(|event| event.event_id < point).peekable();
    let mut token = Bytes::new();
    while copies.peek().is_some() {
        let page = next_page(&api, &base, token, 0).await;
        let events = page.history.unwrap_or_default().events;
        assert!(page.archived && !events.is_empty() && events.iter().zip(&mut copies).all(|(a, b)| a == b));
        token = page.next_page_token;
    }

    let workflow_execution = Some(execution("w", &run_id));
    let deletion = DeleteWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution,
    };
    call!(api, delete_workflow_execution, deletion).expect("deleted");
    assert_eq!(api.count("WorkflowId = 'w'").await.expect("counted"), 0);
    if is_full() {
        assert!(
            slowest < Duration::from_millis(250),
            "another workflow was delayed by {slowest:?}"
        );
        assert!(
            cluster
                .running_nodes()
                .all(|node| node.peak_memory() < Some(MEMORY_LIMIT_BYTES))
        );
    } else {
        let staged = scrape::metric(metrics_port, "staged_events{namespace=\"default\"}").await;
        assert_eq!(staged, Some((point + 1) as f64), "no chunk is staged twice");
    }
}

#[tier(long)]
async fn a_staged_reset_outlasts_its_call_is_shared_by_requests_and_takes_over_a_permit() {
    let (cluster, api) = cluster("slow-reset", 1, &["--set=bristlecone.resetChunkEvents=1"]).await;
    assert_success(&cluster.command(
        1,
        "workflow",
        &["limit", "set", "-n", NAMESPACE, "--all-types", "--max", "1"],
    ));
    let base = start(&api, NAMESPACE, "w", "q").await.expect("started");
    let task = poll_workflow(&api, NAMESPACE, "q").await;
    let task = continue_task(&api, task.task_token, vec![marker(1); 1_500])
        .await
        .expect("completed");
    let point = task.started_event_id + 1;
    complete(&api, NAMESPACE, task.task_token, Vec::new()).await;
    api.signal("w", "late", &(), "late").await.expect("signaled");
    start(&api, NAMESPACE, "waiting", "q").await.expect("started");

    let mut timeout = Duration::from_millis(20);
    let error = loop {
        let hasty = api.clone().with_timeouts(timeout, Duration::ZERO);
        match reset(&hasty, "w", "", point, "first")
            .await
            .expect_err("the call is too short")
        {
            error if error.message().contains(CONTINUES) => break error,
            error => assert!(
                matches!(error.code(), Code::DeadlineExceeded | Code::Cancelled),
                "{error}"
            ),
        }
        timeout = timeout.mul_f32(1.2);
    };
    let first = next_run(&api, &base).await;
    assert!(
        error.code() == Code::DeadlineExceeded && error.message().ends_with(&first),
        "{error}"
    );
    assert_eq!(reset(&api, "w", "", point, "first").await.expect("repeated"), first);

    let (one, other) = tokio::join!(reset(&api, "w", "", point, "one"), reset(&api, "w", "", point, "other"));
    let second = one.expect("reset");
    assert_eq!(other.expect("reset"), second);
    assert_eq!(api.count("WorkflowId = 'w'").await.expect("counted"), 3);
    assert_eq!(signal_names(&api.history("w", &second).await.expect("read")), ["late"]);

    let task = poll_workflow(&api, NAMESPACE, "q").await;
    assert_eq!(task.workflow_execution, Some(execution("w", &second)));
    assert_eq!(
        api.count("TemporalWaitsForLimit = true AND WorkflowId = 'waiting'")
            .await
            .expect("counted"),
        1
    );
    let end = CommandAttributes::CompleteWorkflowExecutionCommandAttributes(Default::default());
    complete(
        &api,
        NAMESPACE,
        task.task_token,
        vec![command(CommandType::CompleteWorkflowExecution, end)],
    )
    .await;
    let dequeued = poll_workflow(&api, NAMESPACE, "q")
        .await
        .workflow_execution
        .unwrap_or_default();
    assert_eq!(dequeued.workflow_id, "waiting");
}

#[tier(ci)]
async fn a_staged_reset_reapplies_a_chain_of_runs_and_remembers_cold_ids() {
    let settings = "--set=bristlecone.resetChunkEvents=2,bristlecone.residentRequestIds=1";
    let (mut cluster, api) = cluster("cold-ids", 1, &[settings]).await;
    let first = start(&api, NAMESPACE, "w", "q").await.expect("started");
    complete(
        &api,
        NAMESPACE,
        poll_workflow(&api, NAMESPACE, "q").await.task_token,
        Vec::new(),
    )
    .await;
    let mut point = 0;
    for id in ["a", "b", "c"] {
        let worker = async {
            let task = poll_workflow(&api, NAMESPACE, "q").await;
            point = task.started_event_id;
            answer_update(&api, task, id).await;
        };
        tokio::join!(send_update(&api, id), worker);
    }
    let names: Vec<String> = (0..9).map(|number| number.to_string()).collect();
    for of_run in names.chunks(3) {
        for name in of_run {
            api.signal("w", name, &(), name).await.expect("signaled");
        }
        let task = poll_workflow(&api, NAMESPACE, "q").await;
        complete(&api, NAMESPACE, task.task_token, vec![continue_as_new(blob(0))]).await;
    }
    let inside_a_batch = reset(&api, "w", &first, point + 2, "wrong")
        .await
        .expect_err("no reset point");
    assert!(inside_a_batch.message().contains("boundary"), "{inside_a_batch}");
    let reset_once = reset(&api, "w", &first, point + 1, "once").await.expect("reset");
    let run_id = reset(&api, "w", &reset_once, point + 1, "twice")
        .await
        .expect("reset again");

    cluster.node(1).stop().await;
    cluster.start_all();
    cluster.wait_healthy().await;
    for name in &names {
        api.signal("w", name, &(), name).await.expect("repeated");
    }
    for id in ["a", "b"] {
        assert_eq!(send_update(&api, id).await.outcome, Some(outcome(id)));
    }
    let history = api.history("w", &run_id).await.expect("read");
    check_history(&history).expect("a valid history");
    assert_eq!(signal_names(&history), names);
    let is_admitted = |event: &&HistoryEvent| event.event_type() == EventType::WorkflowExecutionUpdateAdmitted;
    assert_eq!(
        history.iter().filter(is_admitted).count(),
        1,
        "only the last update is after the reset point"
    );
}

#[tier(long, idle)]
async fn a_workflow_task_outlasts_its_timeout_while_its_worker_pages() {
    const TIMEOUT: Duration = Duration::from_secs(4);
    const PAGES: u32 = 25;
    let (_cluster, api) = cluster("paging", 1, &["--set=limit.historyMaxPageSize=1"]).await;
    let request = bristlecone_cluster_tests::api::start_request("w", "W", "q", &(), "w");
    let request = StartWorkflowExecutionRequest {
        workflow_task_timeout: TIMEOUT.try_into().ok(),
        ..request
    };
    api.start_with(request).await.expect("started");
    for number in 0..=PAGES {
        api.signal("w", "s", &(), &number.to_string()).await.expect("signaled");
    }
    let task = poll_workflow(&api, NAMESPACE, "q").await;
    let mut token = task.next_page_token;
    for _ in 0..PAGES {
        // This is the worker's replay.
        sleep_for(TIMEOUT * 5 / 4 / PAGES).await;
        token = next_page(&api, "", token, 1).await.next_page_token;
    }
    complete(&api, NAMESPACE, task.task_token, Vec::new()).await;
}

async fn cluster(name: &str, nodes: usize, flags: &[&str]) -> (Cluster, Api) {
    let mut cluster = Cluster::unstarted(name, nodes);
    let api = launch(&mut cluster, flags).await;
    (cluster, api)
}

async fn launch(cluster: &mut Cluster, flags: &[&str]) -> Api {
    for number in cluster.numbers() {
        cluster.node(number).flags.extend(flags.iter().map(ToString::to_string));
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    patient(&Api::new(&cluster.addresses()))
}

async fn reset(api: &Api, workflow_id: &str, run_id: &str, point: i64, request_id: &str) -> Result<String, Status> {
    let request = ResetWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution(workflow_id, run_id)),
        workflow_task_finish_event_id: point,
        request_id: request_id.into(),
        ..Default::default()
    };
    Ok(call!(api, reset_workflow_execution, request)?.run_id)
}

/// Waits until another run than `run_id` is the current one, and returns its id.
async fn next_run(api: &Api, run_id: &str) -> String {
    until_limit("the reset", Duration::from_secs(600), || async {
        let current = api
            .describe("w")
            .await
            .expect("described")
            .execution
            .unwrap_or_default()
            .run_id;
        if current == run_id { Err(()) } else { Ok(current) }
    })
    .await
}

/// Completes a workflow task, and returns the next one.
async fn continue_task(
    api: &Api,
    task_token: Bytes,
    commands: Vec<Command>,
) -> Result<PollWorkflowTaskQueueResponse, Status> {
    let request = RespondWorkflowTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token,
        commands,
        force_create_new_workflow_task: true,
        return_new_workflow_task: true,
        ..Default::default()
    };
    Ok(call!(api, respond_workflow_task_completed, request)?
        .workflow_task
        .expect("the next task"))
}

async fn next_page(api: &Api, run_id: &str, token: Bytes, size: i32) -> GetWorkflowExecutionHistoryResponse {
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution("w", run_id)),
        next_page_token: token,
        maximum_page_size: size,
        ..Default::default()
    };
    call!(api, get_workflow_execution_history, request).expect("a page")
}

async fn send_update(api: &Api, id: &str) -> UpdateWorkflowExecutionResponse {
    let meta = Some(update::Meta {
        update_id: id.into(),
        ..Default::default()
    });
    let request = UpdateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution("w", "")),
        wait_policy: accepted(),
        request: Some(update::Request {
            meta,
            ..super::isolation::update_request()
        }),
        ..Default::default()
    };
    call!(api, update_workflow_execution, request).expect("updated")
}

/// Accepts and completes the update that a task carries.
async fn answer_update(api: &Api, task: PollWorkflowTaskQueueResponse, id: &str) {
    fn message<M: Name>(id: &str, body: &M) -> Message {
        let type_url = format!("type.googleapis.com/{}", M::full_name());
        let body = Some(prost_types::Any {
            type_url,
            value: body.encode_to_vec(),
        });
        Message {
            id: format!("{id}/{}", M::NAME),
            protocol_instance_id: id.into(),
            body,
            ..Default::default()
        }
    }
    let acceptance = update::Acceptance {
        accepted_request_message_id: task.messages[0].id.clone(),
        accepted_request_sequencing_event_id: 1,
        accepted_request: None,
    };
    let meta = Some(update::Meta {
        update_id: id.into(),
        ..Default::default()
    });
    let messages = vec![
        message(id, &acceptance),
        message(
            id,
            &update::Response {
                meta,
                outcome: Some(outcome(id)),
            },
        ),
    ];
    let namespace = NAMESPACE.into();
    let task_token = task.task_token;
    let request = RespondWorkflowTaskCompletedRequest {
        namespace,
        task_token,
        messages,
        ..Default::default()
    };
    call!(api, respond_workflow_task_completed, request).expect("completed");
}

fn outcome(id: &str) -> update::Outcome {
    update::Outcome {
        value: Some(update::outcome::Value::Success(payloads(&id))),
    }
}

fn marker(bytes: usize) -> Command {
    let details = [("data".to_string(), blob(bytes))].into();
    let marker = RecordMarkerCommandAttributes {
        marker_name: "m".into(),
        details,
        ..Default::default()
    };
    command(
        CommandType::RecordMarker,
        CommandAttributes::RecordMarkerCommandAttributes(marker),
    )
}

fn continue_as_new(input: Payloads) -> Command {
    let next = ContinueAsNewWorkflowExecutionCommandAttributes {
        input: Some(input),
        ..Default::default()
    };
    let attributes = CommandAttributes::ContinueAsNewWorkflowExecutionCommandAttributes(next);
    command(CommandType::ContinueAsNewWorkflowExecution, attributes)
}

fn command(command_type: CommandType, attributes: CommandAttributes) -> Command {
    Command {
        command_type: command_type.into(),
        attributes: Some(attributes),
        ..Default::default()
    }
}

fn blob(bytes: usize) -> Payloads {
    Payloads {
        payloads: vec![Payload {
            data: vec![7; bytes].into(),
            ..Default::default()
        }],
    }
}

fn signal_names(events: &[HistoryEvent]) -> Vec<String> {
    let name = |event: &HistoryEvent| match &event.attributes {
        Some(Attributes::WorkflowExecutionSignaledEventAttributes(signaled)) => Some(signaled.signal_name.clone()),
        _ => None,
    };
    events.iter().filter_map(name).collect()
}
