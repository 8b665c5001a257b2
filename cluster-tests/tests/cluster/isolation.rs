//! Namespaces are isolated even if their ids share a slot, and stale metadata never causes a non-retryable error.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, execution, payloads};
use bristlecone_cluster_tests::cluster::META_GROUP;
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::command::v1::{
    Command, ScheduleActivityTaskCommandAttributes, SignalExternalWorkflowExecutionCommandAttributes, command,
};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, SearchAttributes, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{
    CommandType, EventType, HistoryEventFilterType, IndexedValueType, UpdateWorkflowExecutionLifecycleStage,
};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::operatorservice::v1::{AddSearchAttributesRequest, DeleteNamespaceRequest};
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_proto::temporal::api::{activity, update, workflow};
use bristlecone_storage::state::keys::{Key, slot_of};
use bristlecone_storage::state::{BatchBuilder, Direction, KeyRange, Read, RocksOptions, RocksStore, StateStore};
use bristlecone_tier::tier;
use bytes::Bytes;
use prost_types::FieldMask;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

pub const ACTIVITY_PREFIX: &str = "temporal-sys-activity:";
const OWNER: &str = "owner";
const INTRUDER: &str = "intruder";
const QUEUE: &str = "queue";

/// Calls an RPC with a request whose other fields have their defaults.
macro_rules! call {
    ($api:expr, $rpc:ident, $request:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(clippy::needless_update, clippy::redundant_field_names, reason = "the macro serves all requests")]
        let request = $request { $($field: $value,)* ..Default::default() };
        Box::pin($api.call(request, |mut client, request| async move { client.$rpc(request).await })).await
    }};
}
pub(crate) use call;

/// Asserts that a call fails with this code.
macro_rules! fails {
    ($code:expr, $api:expr, $rpc:ident, $($request:tt)*) => {{
        let error = call!($api, $rpc, $($request)*).err();
        assert_eq!(error.as_ref().map(tonic::Status::code), Some($code), "{}: {error:?}", stringify!($rpc));
    }};
}
pub(crate) use fails;

/// The entities of the owning namespace. Each id has the same slot in both namespaces.
struct Owned {
    workflow_id: String,
    closed_run: String,
    open_run: String,
    activity_id: String,
    activity_run: String,
}

#[tier(ci)]
async fn a_run_cannot_be_reached_through_a_namespace_that_shares_its_slot() {
    let mut cluster = Cluster::unstarted("isolation", 1);
    cluster.node(1).flags = vec!["--set".into(), "frontend.WorkflowPauseEnabled=true".into()];
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let owner = register(&api, OWNER).await;
    let intruder = register(&api, INTRUDER).await;
    let colliding = |prefix: &str| {
        let slot = |namespace_id, id: &str| slot_of(namespace_id, &format!("{prefix}{id}"));
        (0_u32..)
            .map(|number| format!("id-{number}"))
            .find(|id| slot(&owner, id) == slot(&intruder, id))
            .expect("a matching id exists")
    };
    let owned = set_up(&api, colliding(""), colliding(ACTIVITY_PREFIX)).await;
    tokens_stay_in_their_namespace(&api, &owned).await;
    let before = owners_view(&api, &owned).await;

    intrude(&api, &owned).await;
    // Repeat while the intruder has its own workflow and activity with the same ids.
    start(&api, INTRUDER, &owned.workflow_id, QUEUE)
        .await
        .expect("the id is free in this namespace");
    start_activity(&api, INTRUDER, &owned.activity_id).await;
    intrude(&api, &owned).await;
    signal_from_a_workflow(&api, &owned).await;
    assert_eq!(owners_view(&api, &owned).await, before);
    super::assert_success(&cluster.command(1, "visibility", &["verify"]));
}

#[tier(long)]
async fn lagging_node_does_not_reject_new_metadata() {
    let mut cluster = Cluster::start("stale-metadata", 3).await;
    let leader = cluster.leader(META_GROUP).await;
    let behind = leader % 3 + 1;
    let api = Api::new(&[cluster.address(leader)]);
    let stale = Api::once(&cluster.address(behind)).with_timeouts(Duration::from_secs(30), Duration::ZERO);
    register(&api, "old").await;
    register(&api, "reused").await;
    stale.namespace_id().await.expect("connected");

    cluster.node(behind).pause();
    register(&api, "new").await;
    let request = DeleteNamespaceRequest {
        namespace: "reused".into(),
        ..Default::default()
    };
    operator(&cluster.address(leader))
        .delete_namespace(request)
        .await
        .expect("deleted");
    register(&api, "reused").await;
    start(&api, "reused", "w", QUEUE).await.expect("started");
    let request = AddSearchAttributesRequest {
        namespace: "old".into(),
        search_attributes: [("Color".to_string(), IndexedValueType::Keyword.into())].into(),
    };
    operator(&cluster.address(leader))
        .add_search_attributes(request)
        .await
        .expect("added");
    let color = SearchAttributes {
        indexed_fields: [("Color".to_string(), payloads(&"red").payloads[0].clone())].into(),
    };
    let calls = async {
        let mut errors = Vec::new();
        // Enough ids to reach every shard, including one that the stale node believes it leads.
        let starts = (0..8).map(|number| {
            let stale = &stale;
            let color = color.clone();
            let id = format!("w-{number}");
            async move {
                let colored = async {
                    call!(
                        stale,
                        start_workflow_execution,
                        StartWorkflowExecutionRequest {
                            namespace: "old".into(),
                            workflow_id: id.clone(),
                            workflow_type: Some(WorkflowType { name: "W".into() }),
                            task_queue: queue(QUEUE),
                            search_attributes: Some(color),
                        }
                    )
                };
                let (plain, colored) = tokio::join!(start(stale, "new", &id, QUEUE), colored);
                [plain.err(), colored.err()]
            }
        });
        let count = async {
            call!(
                stale,
                count_workflow_executions,
                CountWorkflowExecutionsRequest {
                    namespace: "old".into(),
                    query: "Color = 'red'".into()
                }
            )
        };
        let reused = async {
            call!(
                stale,
                describe_workflow_execution,
                DescribeWorkflowExecutionRequest {
                    namespace: "reused".into(),
                    execution: Some(execution("w", ""))
                }
            )
        };
        let (starts, count, reused) = tokio::join!(futures::future::join_all(starts), count, reused);
        errors.extend(
            starts
                .into_iter()
                .flatten()
                .flatten()
                .chain(count.err())
                .chain(reused.err()),
        );
        errors
    };
    // The requests are already in the node's socket when it resumes, so they race with its replica catching up.
    let resume = async {
        bristlecone_cluster_tests::wait::sleep_for(Duration::from_millis(200)).await;
        cluster.node(behind).resume();
    };
    let (errors, ()) = tokio::join!(calls, resume);
    assert!(
        errors.iter().all(|error| error.code() == Code::Unavailable),
        "{errors:?}"
    );

    let patient = Api::new(&[cluster.address(behind)]);
    start(&patient, "new", "later", QUEUE)
        .await
        .expect("the node has caught up");
    let unknown = start(&patient, "never-registered", "w", QUEUE)
        .await
        .expect_err("no such namespace");
    assert_eq!(unknown.code(), Code::NotFound);
}

/// Creates a closed run, an open run and a standalone activity in the owner's namespace.
async fn set_up(api: &Api, workflow_id: String, activity_id: String) -> Owned {
    let closed_run = start(api, OWNER, &workflow_id, QUEUE).await.expect("started");
    call!(
        api,
        terminate_workflow_execution,
        TerminateWorkflowExecutionRequest {
            namespace: OWNER.into(),
            workflow_execution: Some(execution(&workflow_id, "")),
        }
    )
    .expect("terminated");
    let open_run = start(api, OWNER, &workflow_id, QUEUE).await.expect("started");
    let activity_run = start_activity(api, OWNER, &activity_id).await;
    Owned {
        workflow_id,
        closed_run,
        open_run,
        activity_id,
        activity_run,
    }
}

async fn tokens_stay_in_their_namespace(api: &Api, owned: &Owned) {
    let token = poll_workflow(api, OWNER, QUEUE).await.task_token;
    let cases = |token: Bytes| {
        [
            (INTRUDER, token.clone(), Code::InvalidArgument),
            ("unknown", token, Code::NotFound),
            ("unknown", Bytes::from_static(b"garbage"), Code::NotFound),
            (OWNER, Bytes::from_static(b"garbage"), Code::InvalidArgument),
        ]
    };
    for (namespace, token, code) in cases(token.clone()) {
        fails!(
            code,
            api,
            respond_workflow_task_completed,
            RespondWorkflowTaskCompletedRequest {
                namespace: namespace.into(),
                task_token: token.clone()
            }
        );
        fails!(
            code,
            api,
            respond_workflow_task_failed,
            RespondWorkflowTaskFailedRequest {
                namespace: namespace.into(),
                task_token: token.clone()
            }
        );
        // A valid token for another kind of task yields NOT_FOUND in any namespace.
        let code = if namespace == INTRUDER { Code::NotFound } else { code };
        fails!(
            code,
            api,
            respond_query_task_completed,
            RespondQueryTaskCompletedRequest {
                namespace: namespace.into(),
                task_token: token.clone()
            }
        );
    }
    complete(api, OWNER, token, vec![schedule_activity("a", QUEUE)]).await;

    let token = poll_activity(api, OWNER, QUEUE).await.task_token;
    for (namespace, token, code) in cases(token) {
        macro_rules! by_token {
            ($($rpc:ident: $request:ident),*) => {
                $(fails!(code, api, $rpc, $request { namespace: namespace.into(), task_token: token.clone() });)*
            };
        }
        by_token!(
            record_activity_task_heartbeat: RecordActivityTaskHeartbeatRequest,
            respond_activity_task_completed: RespondActivityTaskCompletedRequest,
            respond_activity_task_failed: RespondActivityTaskFailedRequest,
            respond_activity_task_canceled: RespondActivityTaskCanceledRequest
        );
    }

    macro_rules! by_page_token {
        ($($rpc:ident: $request:ident),*) => {
            $(fails!(Code::NotFound, api, $rpc, $request { namespace: "unknown".into(), next_page_token: "x".into() });)*
        };
    }
    by_page_token!(
        get_workflow_execution_history: GetWorkflowExecutionHistoryRequest,
        get_workflow_execution_history_reverse: GetWorkflowExecutionHistoryReverseRequest,
        list_workflow_executions: ListWorkflowExecutionsRequest,
        list_activity_executions: ListActivityExecutionsRequest,
        list_schedules: ListSchedulesRequest
    );

    let run = || Some(execution(&owned.workflow_id, &owned.open_run));
    let page = call!(
        api,
        get_workflow_execution_history,
        GetWorkflowExecutionHistoryRequest {
            namespace: OWNER.into(),
            execution: run(),
            maximum_page_size: 1
        }
    );
    let token = page.expect("read").next_page_token;
    assert!(!token.is_empty());
    fails!(
        Code::InvalidArgument,
        api,
        get_workflow_execution_history,
        GetWorkflowExecutionHistoryRequest {
            namespace: INTRUDER.into(),
            execution: run(),
            next_page_token: token.clone()
        }
    );
    fails!(
        Code::InvalidArgument,
        api,
        get_workflow_execution_history_reverse,
        GetWorkflowExecutionHistoryReverseRequest {
            namespace: INTRUDER.into(),
            execution: run(),
            next_page_token: token.clone()
        }
    );

    let page = call!(
        api,
        list_workflow_executions,
        ListWorkflowExecutionsRequest {
            namespace: OWNER.into(),
            page_size: 1
        }
    );
    let token = page.expect("listed").next_page_token;
    assert!(!token.is_empty());
    fails!(
        Code::InvalidArgument,
        api,
        list_workflow_executions,
        ListWorkflowExecutionsRequest {
            namespace: INTRUDER.into(),
            page_size: 1,
            next_page_token: token
        }
    );

    let described = call!(
        api,
        describe_activity_execution,
        DescribeActivityExecutionRequest {
            namespace: OWNER.into(),
            activity_id: owned.activity_id.clone()
        }
    );
    let foreign = call!(
        api,
        describe_activity_execution,
        DescribeActivityExecutionRequest {
            namespace: INTRUDER.into(),
            activity_id: owned.activity_id.clone(),
            run_id: owned.activity_run.clone(),
            long_poll_token: described.expect("described").long_poll_token,
        }
    );
    assert!(foreign.is_err_and(|error| matches!(error.code(), Code::InvalidArgument | Code::NotFound)));
}

/// Asserts that every RPC that takes a run id returns NOT_FOUND when it is called in the intruder's namespace with one
/// of the owner's run ids.
async fn intrude(api: &Api, owned: &Owned) {
    macro_rules! not_found {
        ($rpc:ident, $request:ident { $($fields:tt)* }) => {
            fails!(Code::NotFound, api, $rpc, $request { namespace: INTRUDER.into(), $($fields)* })
        };
    }
    for run_id in [&owned.open_run, &owned.closed_run] {
        let run = || Some(execution(&owned.workflow_id, run_id));
        let close_event = HistoryEventFilterType::CloseEvent.into();
        not_found!(
            get_workflow_execution_history,
            GetWorkflowExecutionHistoryRequest { execution: run() }
        );
        not_found!(
            get_workflow_execution_history,
            GetWorkflowExecutionHistoryRequest {
                execution: run(),
                wait_new_event: true,
                history_event_filter_type: close_event
            }
        );
        not_found!(
            get_workflow_execution_history_reverse,
            GetWorkflowExecutionHistoryReverseRequest { execution: run() }
        );
        not_found!(
            describe_workflow_execution,
            DescribeWorkflowExecutionRequest { execution: run() }
        );
        not_found!(
            query_workflow,
            QueryWorkflowRequest {
                execution: run(),
                query: Some(WorkflowQuery {
                    query_type: "q".into(),
                    ..Default::default()
                })
            }
        );
        not_found!(
            signal_workflow_execution,
            SignalWorkflowExecutionRequest {
                workflow_execution: run(),
                signal_name: "s".into()
            }
        );
        not_found!(
            request_cancel_workflow_execution,
            RequestCancelWorkflowExecutionRequest {
                workflow_execution: run()
            }
        );
        not_found!(
            reset_sticky_task_queue,
            ResetStickyTaskQueueRequest { execution: run() }
        );
        not_found!(
            reset_workflow_execution,
            ResetWorkflowExecutionRequest {
                workflow_execution: run(),
                workflow_task_finish_event_id: 4,
                request_id: "r".into()
            }
        );
        not_found!(
            update_workflow_execution,
            UpdateWorkflowExecutionRequest {
                workflow_execution: run(),
                request: Some(update_request()),
                wait_policy: accepted()
            }
        );
        not_found!(
            poll_workflow_execution_update,
            PollWorkflowExecutionUpdateRequest {
                update_ref: Some(update::v1::UpdateRef {
                    workflow_execution: run(),
                    update_id: "u".into()
                })
            }
        );
        not_found!(
            update_workflow_execution_options,
            UpdateWorkflowExecutionOptionsRequest {
                workflow_execution: run(),
                workflow_execution_options: Some(workflow::v1::WorkflowExecutionOptions::default()),
                update_mask: Some(FieldMask {
                    paths: vec!["priority".into()]
                }),
            }
        );
        not_found!(
            pause_workflow_execution,
            PauseWorkflowExecutionRequest {
                workflow_id: owned.workflow_id.clone(),
                run_id: run_id.clone()
            }
        );
        not_found!(
            unpause_workflow_execution,
            UnpauseWorkflowExecutionRequest {
                workflow_id: owned.workflow_id.clone(),
                run_id: run_id.clone()
            }
        );
        not_found!(
            pause_activity,
            PauseActivityRequest {
                execution: run(),
                activity: Some(pause_activity_request::Activity::Id("a".into()))
            }
        );
        not_found!(
            unpause_activity,
            UnpauseActivityRequest {
                execution: run(),
                activity: Some(unpause_activity_request::Activity::Id("a".into()))
            }
        );
        not_found!(
            reset_activity,
            ResetActivityRequest {
                execution: run(),
                activity: Some(reset_activity_request::Activity::Id("a".into()))
            }
        );
        not_found!(
            update_activity_options,
            UpdateActivityOptionsRequest {
                execution: run(),
                activity: Some(update_activity_options_request::Activity::Id("a".into())),
                restore_original: true,
            }
        );
        not_found!(
            terminate_workflow_execution,
            TerminateWorkflowExecutionRequest {
                workflow_execution: run()
            }
        );
        not_found!(
            delete_workflow_execution,
            DeleteWorkflowExecutionRequest {
                workflow_execution: run()
            }
        );
    }
    for (workflow_id, activity_id, run_id) in [
        (owned.workflow_id.as_str(), "a", &owned.open_run),
        ("", owned.activity_id.as_str(), &owned.activity_run),
    ] {
        macro_rules! by_id {
            ($($rpc:ident: $request:ident),*) => {$(
                not_found!($rpc, $request { workflow_id: workflow_id.into(), activity_id: activity_id.into(), run_id: run_id.clone() });
            )*};
        }
        by_id!(
            record_activity_task_heartbeat_by_id: RecordActivityTaskHeartbeatByIdRequest,
            respond_activity_task_completed_by_id: RespondActivityTaskCompletedByIdRequest,
            respond_activity_task_failed_by_id: RespondActivityTaskFailedByIdRequest,
            respond_activity_task_canceled_by_id: RespondActivityTaskCanceledByIdRequest,
            pause_activity_execution: PauseActivityExecutionRequest,
            unpause_activity_execution: UnpauseActivityExecutionRequest,
            reset_activity_execution: ResetActivityExecutionRequest
        );
        not_found!(
            update_activity_execution_options,
            UpdateActivityExecutionOptionsRequest {
                workflow_id: workflow_id.into(),
                activity_id: activity_id.into(),
                run_id: run_id.clone(),
                activity_options: Some(activity::v1::ActivityOptions {
                    heartbeat_timeout: hour(),
                    ..Default::default()
                }),
                update_mask: Some(FieldMask {
                    paths: vec!["heartbeat_timeout".into()]
                }),
            }
        );
    }
    macro_rules! standalone {
        ($($rpc:ident: $request:ident),*) => {$(
            not_found!($rpc, $request { activity_id: owned.activity_id.clone(), run_id: owned.activity_run.clone() });
        )*};
    }
    standalone!(
        describe_activity_execution: DescribeActivityExecutionRequest,
        poll_activity_execution: PollActivityExecutionRequest,
        request_cancel_activity_execution: RequestCancelActivityExecutionRequest,
        terminate_activity_execution: TerminateActivityExecutionRequest,
        delete_activity_execution: DeleteActivityExecutionRequest
    );
}

/// Makes a workflow in the intruder's namespace signal the owner's run id. Such a signal is delivered through the
/// outbox instead of an RPC.
async fn signal_from_a_workflow(api: &Api, owned: &Owned) {
    start(api, INTRUDER, "sender", "senders").await.expect("started");
    let signal = SignalExternalWorkflowExecutionCommandAttributes {
        execution: Some(execution(&owned.workflow_id, &owned.open_run)),
        signal_name: "s".into(),
        ..Default::default()
    };
    let command = Command {
        command_type: CommandType::SignalExternalWorkflowExecution.into(),
        attributes: Some(command::Attributes::SignalExternalWorkflowExecutionCommandAttributes(
            signal,
        )),
        ..Default::default()
    };
    complete(
        api,
        INTRUDER,
        poll_workflow(api, INTRUDER, "senders").await.task_token,
        vec![command],
    )
    .await;
    let events = poll_workflow(api, INTRUDER, "senders")
        .await
        .history
        .unwrap_or_default()
        .events;
    assert!(
        events
            .iter()
            .any(|event| event.event_type() == EventType::SignalExternalWorkflowExecutionFailed)
    );
}

/// Returns the events of both runs and the standalone activity's state transition count.
async fn owners_view(api: &Api, owned: &Owned) -> (Vec<HistoryEvent>, i64) {
    let mut events = Vec::new();
    for run_id in [&owned.closed_run, &owned.open_run] {
        let page = call!(
            api,
            get_workflow_execution_history,
            GetWorkflowExecutionHistoryRequest {
                namespace: OWNER.into(),
                execution: Some(execution(&owned.workflow_id, run_id))
            }
        );
        events.extend(
            page.expect("the owner reads its run")
                .history
                .unwrap_or_default()
                .events,
        );
    }
    let described = call!(
        api,
        describe_activity_execution,
        DescribeActivityExecutionRequest {
            namespace: OWNER.into(),
            activity_id: owned.activity_id.clone(),
            run_id: owned.activity_run.clone()
        }
    );
    (
        events,
        described
            .expect("the owner reads its activity")
            .info
            .unwrap_or_default()
            .state_transition_count,
    )
}

// ---------------------------------------------------------------- shared with quarantine.rs

/// Replaces each row for which `change` returns a value, in the store of the stopped node 1. Returns how many changed.
pub fn rewrite_rows(cluster: &mut Cluster, mut change: impl FnMut(Key<'_>, &[u8]) -> Option<Vec<u8>>) -> usize {
    edit_rows(cluster, |batch, key, value| {
        if let Some(changed) = change(Key::parse(key).expect("a known key").1, value) {
            batch.put(key, &changed);
        }
    })
}

/// Shows `edit` each key and value in the store of the stopped node 1. Writes the batch, and returns its length.
pub fn edit_rows(cluster: &mut Cluster, mut edit: impl FnMut(&mut BatchBuilder, &[u8], &[u8])) -> usize {
    let store = RocksStore::open(&cluster.node(1).data_dir().join("state"), RocksOptions::small()).expect("stopped");
    let mut batch = BatchBuilder::new();
    let scanned = store.scan(&KeyRange::all(), Direction::Forward, &mut |key, value| {
        edit(&mut batch, key, value);
        ControlFlow::Continue(())
    });
    let changed = batch.len();
    scanned
        .and_then(|()| store.write(&[batch.finish().expect("small")]))
        .and_then(|()| store.flush())
        .expect("written");
    changed
}

/// Registers a namespace and returns its id.
pub async fn register(api: &Api, name: &str) -> String {
    let retention = prost_types::Duration {
        seconds: 3 * 86_400,
        nanos: 0,
    };
    let registered = call!(
        api,
        register_namespace,
        RegisterNamespaceRequest {
            namespace: name.into(),
            workflow_execution_retention_period: Some(retention)
        }
    );
    // A retry returns ALREADY_EXISTS if the first attempt succeeded.
    assert!(
        registered
            .as_ref()
            .err()
            .is_none_or(|error| error.code() == Code::AlreadyExists),
        "{registered:?}"
    );
    let described = call!(
        api,
        describe_namespace,
        DescribeNamespaceRequest { namespace: name.into() }
    );
    described.expect("registered").namespace_info.unwrap_or_default().id
}

pub async fn start(api: &Api, namespace: &str, workflow_id: &str, task_queue: &str) -> Result<String, Status> {
    let started = call!(
        api,
        start_workflow_execution,
        StartWorkflowExecutionRequest {
            namespace: namespace.into(),
            workflow_id: workflow_id.into(),
            workflow_type: Some(WorkflowType { name: "W".into() }),
            task_queue: queue(task_queue),
            workflow_task_timeout: Some(prost_types::Duration { seconds: 120, nanos: 0 }),
            request_id: request_id(),
        }
    );
    Ok(started?.run_id)
}

pub async fn start_activity(api: &Api, namespace: &str, activity_id: &str) -> String {
    let started = call!(
        api,
        start_activity_execution,
        StartActivityExecutionRequest {
            namespace: namespace.into(),
            activity_id: activity_id.into(),
            activity_type: Some(ActivityType { name: "A".into() }),
            task_queue: queue("standalone"),
            start_to_close_timeout: hour(),
            request_id: request_id(),
        }
    );
    started.expect("started").run_id
}

pub async fn poll_workflow(api: &Api, namespace: &str, task_queue: &str) -> PollWorkflowTaskQueueResponse {
    let api = patient(api);
    let task = call!(
        api,
        poll_workflow_task_queue,
        PollWorkflowTaskQueueRequest {
            namespace: namespace.into(),
            task_queue: queue(task_queue)
        }
    );
    Some(task.expect("polled"))
        .filter(|task| !task.task_token.is_empty())
        .expect("a workflow task")
}

pub async fn poll_activity(api: &Api, namespace: &str, task_queue: &str) -> PollActivityTaskQueueResponse {
    let api = patient(api);
    let task = call!(
        api,
        poll_activity_task_queue,
        PollActivityTaskQueueRequest {
            namespace: namespace.into(),
            task_queue: queue(task_queue)
        }
    );
    Some(task.expect("polled"))
        .filter(|task| !task.task_token.is_empty())
        .expect("an activity task")
}

pub async fn complete(api: &Api, namespace: &str, task_token: Bytes, commands: Vec<Command>) {
    call!(
        api,
        respond_workflow_task_completed,
        RespondWorkflowTaskCompletedRequest {
            namespace: namespace.into(),
            task_token: task_token,
            commands: commands
        }
    )
    .expect("completed");
}

pub fn schedule_activity(activity_id: &str, task_queue: &str) -> Command {
    let attributes = ScheduleActivityTaskCommandAttributes {
        activity_id: activity_id.into(),
        activity_type: Some(ActivityType { name: "A".into() }),
        task_queue: queue(task_queue),
        start_to_close_timeout: hour(),
        ..Default::default()
    };
    Command {
        command_type: CommandType::ScheduleActivityTask.into(),
        attributes: Some(command::Attributes::ScheduleActivityTaskCommandAttributes(attributes)),
        ..Default::default()
    }
}

pub fn update_request() -> update::v1::Request {
    update::v1::Request {
        meta: Some(update::v1::Meta {
            update_id: "u".into(),
            ..Default::default()
        }),
        input: Some(update::v1::Input {
            name: "update".into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub fn operator(address: &str) -> OperatorServiceClient<Channel> {
    OperatorServiceClient::new(
        Endpoint::from_shared(format!("http://{address}"))
            .expect("an address")
            .connect_lazy(),
    )
}

pub fn queue(name: &str) -> Option<TaskQueue> {
    Some(TaskQueue {
        name: name.into(),
        ..Default::default()
    })
}

pub fn patient(api: &Api) -> Api {
    api.clone()
        .with_timeouts(Duration::from_secs(60), Duration::from_secs(60))
}

fn request_id() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    format!("request-{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

pub fn accepted() -> Option<update::v1::WaitPolicy> {
    Some(update::v1::WaitPolicy {
        lifecycle_stage: UpdateWorkflowExecutionLifecycleStage::Accepted.into(),
    })
}

pub fn hour() -> Option<prost_types::Duration> {
    Some(prost_types::Duration {
        seconds: 3_600,
        nanos: 0,
    })
}
