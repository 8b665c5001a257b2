//! Behavior that must match Temporal's and involves the frontend or several nodes. The cases share one cluster.

use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, execution, message_and_setting, payloads};
use bristlecone_cluster_tests::cluster::connect;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::Message;
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::command::v1::{
    self as command, Command, command::Attributes as CommandAttributes,
};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, RetryPolicy, SearchAttributes, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{
    CommandType, EncodingType, EventType, HistoryEventFilterType, IndexedValueType, ParentClosePolicy,
};
use bristlecone_proto::temporal::api::failure::v1::{Failure, failure::FailureInfo};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent, history_event::Attributes};
use bristlecone_proto::temporal::api::operatorservice::v1::AddSearchAttributesRequest;
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::schedule::v1::{Schedule, ScheduleAction, SchedulePatch, schedule_action};
use bristlecone_proto::temporal::api::workflow::v1::{NewWorkflowExecutionInfo, WorkflowExecutionInfo};
use bristlecone_proto::temporal::api::workflowservice::v1 as rpc;
use bristlecone_tier::tier;
use rustix::process::Signal;
use tonic::Code;

use super::assert_success;
use super::isolation::queue;

const TIMEOUT: Duration = Duration::from_secs(60);

const DYNAMIC_CONFIG: &str = "
system.enableCrossNamespaceCommands:
- value: true
limit.historyCount.error:
- {value: 20, constraints: {namespace: limited}}
frontend.sendRawWorkflowHistory:
- {value: true, constraints: {namespace: raw}}
matching.historyMaxPageSize:
- {value: 2, constraints: {namespace: paged}}
limit.historyMaxPageSize:
- {value: 3, constraints: {namespace: paged}}
";

/// Calls an RPC in the client's namespace; fields that are not given have their defaults.
macro_rules! call {
    ($client:expr, $method:ident, $request:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(clippy::needless_update, reason = "some requests have no other fields")]
        let request = rpc::$request { namespace: $client.namespace.into(), $($field: $value,)* ..Default::default() };
        $client.api.call(request, |mut client, request| async move { client.$method(request).await }).await
    }};
}

#[tier(ci)]
async fn workflows_behave_as_on_temporal() {
    let mut cluster = Cluster::unstarted("compatibility", 3);
    let config = cluster.node(1).dir.with_file_name("dynamic.yaml");
    std::fs::write(&config, DYNAMIC_CONFIG).expect("the file is written");
    for number in cluster.numbers() {
        cluster.node(number).flags = vec!["--dynamic-config".into(), config.display().to_string()];
    }
    cluster.start_all();
    cluster.wait_healthy().await;

    history_limit_applies_to_signals(&Client::register(&cluster, "limited").await).await;
    raw_history_comes_in_batches(&Client::register(&cluster, "raw").await).await;
    tasks_come_in_pages(&Client::register(&cluster, "paged").await).await;
    counts_are_grouped_in_status_order(&Client::register(&cluster, "counted").await).await;
    let typed = Client::register(&cluster, "typed").await;
    typed.add_text_attribute(&cluster).await;
    workflows_keep_the_type_that_was_sent(&typed).await;
    schedules_keep_the_type_that_was_sent(&typed).await;
    standalone_activities_are_described_as_sent(&typed).await;
    a_reset_parent_gets_the_result_of_a_child_in_another_namespace(
        &Client::register(&cluster, "parents").await,
        &typed,
    )
    .await;
    deep_failures_stay_readable(&cluster, Client::register(&cluster, "deep").await).await;
    assert_success(&cluster.command(1, "visibility", &["verify"]));
    graceful_stop_logs_no_errors(&mut cluster).await;
}

async fn history_limit_applies_to_signals(client: &Client) {
    client.start("w", None).await;
    for _ in 3..=21 {
        client.signal("w").await.expect("the history is within its limit");
    }
    let error = client.signal("w").await.expect_err("the history is over its limit");
    assert_eq!(
        (error.code(), message_and_setting(&error)),
        (
            Code::InvalidArgument,
            ("Workflow history count exceeds limit.", "limit.historyCount.error")
        )
    );
    let events = client.history("w").await;
    let last: Vec<_> = events
        .iter()
        .skip(20)
        .map(|event| (event.event_id, event.event_type()))
        .collect();
    assert_eq!(
        last,
        [
            (21, EventType::WorkflowExecutionSignaled),
            (22, EventType::WorkflowExecutionTerminated)
        ]
    );
}

async fn raw_history_comes_in_batches(client: &Client) {
    client.start("w", None).await;
    client.work("w", vec![complete(1)]).await;
    for (filter, expected) in [
        (HistoryEventFilterType::AllEvent, vec![vec![1, 2], vec![3], vec![4, 5]]),
        (HistoryEventFilterType::CloseEvent, vec![vec![4, 5]]),
    ] {
        let page = call!(
            client,
            get_workflow_execution_history,
            GetWorkflowExecutionHistoryRequest {
                execution: Some(execution("w", "")),
                history_event_filter_type: filter.into(),
            }
        )
        .expect("the history is read");
        assert_eq!(page.history, Some(History::default()));
        assert!(
            page.raw_history
                .iter()
                .all(|blob| blob.encoding_type() == EncodingType::Proto3)
        );
        let batches = page
            .raw_history
            .into_iter()
            .map(|blob| ids(History::decode(blob.data).ok()));
        assert_eq!(batches.collect::<Vec<_>>(), expected);
    }
}

async fn tasks_come_in_pages(client: &Client) {
    client.start("w", None).await;
    client.work("w", Vec::new()).await;
    client.signal("w").await.expect("signaled");
    let task = client.poll("w").await;
    assert_eq!(ids(task.history.clone()), [1, 2, 3]);
    assert_eq!(client.rest(&task).await, [4, 5, 6, 7]);
    client.respond(task, Vec::new()).await;

    let query = async {
        let query = WorkflowQuery {
            query_type: "state".into(),
            ..Default::default()
        };
        call!(
            client,
            query_workflow,
            QueryWorkflowRequest {
                execution: Some(execution("w", "")),
                query: Some(query)
            }
        )
    };
    let worker = async {
        let task = client.poll("w").await;
        assert_eq!(ids(task.history.clone()), [1, 2]);
        assert_eq!(client.rest(&task).await, [3, 4, 5, 6, 7, 8]);
        let failed = call!(
            client,
            respond_workflow_task_failed,
            RespondWorkflowTaskFailedRequest {
                task_token: task.task_token.clone()
            }
        );
        assert_eq!(failed.expect_err("it is not a workflow task").code(), Code::NotFound);
        call!(
            client,
            respond_query_task_completed,
            RespondQueryTaskCompletedRequest {
                task_token: task.task_token,
                completed_type: 1
            }
        )
        .expect("the query is answered");
    };
    tokio::join!(query, worker).0.expect("the query succeeds");
}

async fn counts_are_grouped_in_status_order(client: &Client) {
    client.start("running", None).await;
    client.start("completed", None).await;
    client.work("completed", vec![complete(1)]).await;
    let counted = call!(
        client,
        count_workflow_executions,
        CountWorkflowExecutionsRequest {
            query: "GROUP BY ExecutionStatus".into()
        }
    );
    let values = counted
        .expect("counted")
        .groups
        .into_iter()
        .flat_map(|group| group.group_values);
    assert_eq!(
        values.map(|value| value.data).collect::<Vec<_>>(),
        ["\"Running\"", "\"Completed\""]
    );
}

async fn workflows_keep_the_type_that_was_sent(client: &Client) {
    for (id, sent, shown) in [
        ("keyword", Some("Keyword"), "Keyword"),
        ("wrong", Some("Int"), "Int"),
        ("none", None, "Text"),
    ] {
        let text = |word: &str| note(&format!("{word}{id} and more"), sent);
        let check = async |workflow_id: &str, word: &str| {
            assert_eq!(
                type_in(&client.describe(workflow_id).await.search_attributes),
                Some(shown)
            );
            let listed = client.list(&format!("Note = '{word}{id}'")).await;
            assert_eq!(
                listed
                    .iter()
                    .map(|info| type_in(&info.search_attributes))
                    .collect::<Vec<_>>(),
                [Some("Text")]
            );
        };
        client.start(id, text("started")).await;
        check(id, "started").await;

        let child_id = format!("{id}-child");
        let upsert = command::UpsertWorkflowSearchAttributesCommandAttributes {
            search_attributes: text("upserted"),
        };
        let upsert = to_command(
            CommandType::UpsertWorkflowSearchAttributes,
            CommandAttributes::UpsertWorkflowSearchAttributesCommandAttributes(upsert),
        );
        client
            .work(id, vec![upsert, start_child("", &child_id, text("child"))])
            .await;
        let task = client.poll(id).await;
        check(id, "upserted").await;
        check(&child_id, "child").await;
        assert!(client.list(&format!("Note = 'started{id}'")).await.is_empty());
        let events = task.history.clone().unwrap_or_default().events;
        assert_eq!(
            events.iter().filter_map(attributes_of).map(type_in).collect::<Vec<_>>(),
            [Some(shown); 3]
        );

        let next = command::ContinueAsNewWorkflowExecutionCommandAttributes {
            search_attributes: text("next"),
            ..Default::default()
        };
        let next = to_command(
            CommandType::ContinueAsNewWorkflowExecution,
            CommandAttributes::ContinueAsNewWorkflowExecutionCommandAttributes(next),
        );
        client.respond(task, vec![next]).await;
        check(id, "next").await;
    }
}

async fn schedules_keep_the_type_that_was_sent(client: &Client) {
    let workflow = NewWorkflowExecutionInfo {
        workflow_id: "scheduled".into(),
        workflow_type: Some(WorkflowType { name: "W".into() }),
        task_queue: queue("scheduled"),
        search_attributes: note("action and more", Some("Keyword")),
        ..Default::default()
    };
    let action = ScheduleAction {
        action: Some(schedule_action::Action::StartWorkflow(workflow)),
    };
    let patch = SchedulePatch {
        trigger_immediately: Some(Default::default()),
        ..Default::default()
    };
    call!(
        client,
        create_schedule,
        CreateScheduleRequest {
            schedule_id: "s".into(),
            request_id: "s".into(),
            schedule: Some(Schedule {
                action: Some(action),
                spec: Some(Default::default()),
                ..Default::default()
            }),
            initial_patch: Some(patch),
            search_attributes: note("schedule and more", Some("Keyword")),
        }
    )
    .expect("the schedule is created");
    let described = call!(
        client,
        describe_schedule,
        DescribeScheduleRequest {
            schedule_id: "s".into()
        }
    );
    assert_eq!(
        type_in(&described.expect("described").search_attributes),
        Some("Keyword")
    );
    let listed = call!(
        client,
        list_schedules,
        ListSchedulesRequest {
            query: "Note = 'schedule'".into()
        }
    );
    let listed = listed.expect("listed").schedules;
    assert_eq!(
        listed
            .iter()
            .map(|entry| type_in(&entry.search_attributes))
            .collect::<Vec<_>>(),
        [Some("Text")]
    );

    let started = client.poll("scheduled").await.workflow_execution.unwrap_or_default();
    assert_eq!(
        type_in(&client.describe(&started.workflow_id).await.search_attributes),
        Some("Keyword")
    );
    assert_eq!(client.list("Note = 'action'").await.len(), 1);
}

async fn standalone_activities_are_described_as_sent(client: &Client) {
    let sent = note("standalone and more", None);
    let started = call!(
        client,
        start_activity_execution,
        StartActivityExecutionRequest {
            activity_id: "a".into(),
            request_id: "a".into(),
            activity_type: Some(ActivityType { name: "A".into() }),
            task_queue: queue("a"),
            start_to_close_timeout: TIMEOUT.try_into().ok(),
            search_attributes: sent.clone(),
        }
    )
    .expect("the activity starts");
    let described = call!(
        client,
        describe_activity_execution,
        DescribeActivityExecutionRequest {
            activity_id: "a".into()
        }
    )
    .expect("described");
    assert_eq!(described.info.unwrap_or_default().search_attributes, sent);
    let listed = call!(
        client,
        list_activity_executions,
        ListActivityExecutionsRequest {
            query: "Note = 'standalone'".into()
        }
    );
    let listed = listed.expect("listed").executions;
    assert_eq!(
        listed
            .iter()
            .map(|entry| type_in(&entry.search_attributes))
            .collect::<Vec<_>>(),
        [Some("Text")]
    );

    let foreign_token = (described.long_poll_token, Code::NotFound);
    for (activity_id, (token, code)) in [
        ("missing", foreign_token),
        ("a", ("garbage".into(), Code::InvalidArgument)),
    ] {
        let error = call!(
            client,
            describe_activity_execution,
            DescribeActivityExecutionRequest {
                activity_id: activity_id.into(),
                run_id: started.run_id.clone(),
                long_poll_token: token,
            }
        );
        assert_eq!(error.expect_err("the token is invalid for this activity").code(), code);
    }
}

async fn a_reset_parent_gets_the_result_of_a_child_in_another_namespace(parents: &Client, children: &Client) {
    parents.start("parent", None).await;
    // The search attribute is registered only in the child's namespace.
    parents
        .work(
            "parent",
            vec![start_child(children.namespace, "foreign", note("foreign", None))],
        )
        .await;
    parents.work("parent", vec![complete(0)]).await;
    children.work("foreign", vec![complete(42)]).await;
    assert_eq!(
        type_in(&children.describe("foreign").await.search_attributes),
        Some("Text")
    );
    // Start a new run with the child's workflow id, so that the child's run is no longer the current one.
    children.start("foreign", None).await;

    call!(
        parents,
        reset_workflow_execution,
        ResetWorkflowExecutionRequest {
            workflow_execution: Some(execution("parent", "")),
            workflow_task_finish_event_id: 9,
            request_id: "reset".into(),
        }
    )
    .expect("the parent is reset");
    let completed = until("the child's outcome", || async {
        let events = parents.history("parent").await;
        let completed = events.iter().find_map(|event| match &event.attributes {
            Some(Attributes::ChildWorkflowExecutionCompletedEventAttributes(completed)) => Some(completed.clone()),
            _ => None,
        });
        completed.ok_or(events)
    })
    .await;
    assert_eq!(
        (completed.namespace.as_str(), completed.result),
        (children.namespace, Some(payloads(&42)))
    );
}

/// Sends failures whose causes are nested close to the decoder's limit of 100 levels. Each is sent through every node,
/// to cover both the leader and the followers.
async fn deep_failures_stay_readable(cluster: &Cluster, client: Client) {
    for (node, levels) in cluster
        .numbers()
        .into_iter()
        .flat_map(|node| [96, 98, 100, 150].map(|levels| (node, levels)))
    {
        let client = Client {
            api: Api::once(&cluster.address(node)).with_timeouts(TIMEOUT, TIMEOUT),
            ..client
        };
        let parent = format!("parent-{levels}-{node}");
        let child = format!("child-{levels}-{node}");
        let failure_info = Some(FailureInfo::ApplicationFailureInfo(Default::default()));
        let level = Failure {
            failure_info,
            ..Default::default()
        };
        let wrap = |cause: Failure, _| Failure {
            cause: Some(Box::new(cause)),
            ..level.clone()
        };
        let failure = Some((1..levels).fold(level.clone(), wrap));
        client.start(&parent, None).await;
        client.work(&parent, vec![start_child("", &child, None)]).await;
        client.work(&parent, Vec::new()).await;

        let activity = command::ScheduleActivityTaskCommandAttributes {
            activity_id: "a".into(),
            activity_type: Some(ActivityType { name: "A".into() }),
            task_queue: queue(&child),
            start_to_close_timeout: TIMEOUT.try_into().ok(),
            retry_policy: Some(RetryPolicy {
                maximum_attempts: 1,
                ..Default::default()
            }),
            ..Default::default()
        };
        let activity = to_command(
            CommandType::ScheduleActivityTask,
            CommandAttributes::ScheduleActivityTaskCommandAttributes(activity),
        );
        client.work(&child, vec![activity]).await;
        let task = call!(
            client,
            poll_activity_task_queue,
            PollActivityTaskQueueRequest {
                task_queue: queue(&child)
            }
        );
        call!(
            client,
            respond_activity_task_failed,
            RespondActivityTaskFailedRequest {
                task_token: task.expect("polled").task_token,
                failure: failure.clone()
            }
        )
        .expect("the failure is accepted");
        let fail = command::FailWorkflowExecutionCommandAttributes { failure };
        let fail = to_command(
            CommandType::FailWorkflowExecution,
            CommandAttributes::FailWorkflowExecutionCommandAttributes(fail),
        );
        client.work(&child, vec![fail]).await;

        let events = client.poll(&parent).await.history.unwrap_or_default().events;
        let reported = events.into_iter().find_map(|event| match event.attributes {
            Some(Attributes::ChildWorkflowExecutionFailedEventAttributes(failed)) => failed.failure,
            _ => None,
        });
        let causes = std::iter::successors(reported, |failure| failure.cause.as_deref().cloned());
        assert_eq!(causes.count(), 65, "the failure, 63 causes and a note");
    }
}

/// Stops all nodes simultaneously under write load, so that calls race with the shutdown of the Raft groups.
async fn graceful_stop_logs_no_errors(cluster: &mut Cluster) {
    let mut writers = tokio::task::JoinSet::new();
    for (number, api) in Api::per_node(&cluster.addresses()).into_iter().enumerate() {
        writers.spawn(async move {
            for round in 0..=u64::MAX {
                let id = format!("busy-{number}-{round}");
                drop(api.start(&id, "Busy", "unpolled", &(), &id).await);
            }
        });
    }
    let api = Api::new(&cluster.addresses());
    until("some writes", || async {
        api.count("WorkflowType = 'Busy'")
            .await
            .ok()
            .filter(|count| *count >= 10)
            .ok_or("too few")
    })
    .await;
    for number in cluster.numbers() {
        cluster.node(number).signal(Signal::TERM);
    }
    for number in cluster.numbers() {
        assert!(cluster.node(number).wait_for_exit().await.success());
        let log = cluster.node(number).log();
        assert!(log.contains("stopped"), "{log}");
        assert_eq!(
            log.lines().filter(|line| line.contains(" ERROR ")).collect::<Vec<_>>(),
            Vec::<&str>::new()
        );
    }
}

/// A client and worker for one namespace. Each workflow has a task queue named after it.
struct Client {
    api: Api,
    namespace: &'static str,
}

impl Client {
    async fn register(cluster: &Cluster, namespace: &'static str) -> Self {
        let client = Self {
            api: Api::new(&cluster.addresses()).with_timeouts(TIMEOUT / 3, TIMEOUT),
            namespace,
        };
        call!(
            client,
            register_namespace,
            RegisterNamespaceRequest {
                workflow_execution_retention_period: Duration::from_secs(86_400).try_into().ok(),
            }
        )
        .expect("the namespace is registered");
        client
    }

    async fn add_text_attribute(&self, cluster: &Cluster) {
        let search_attributes = [("Note".to_owned(), IndexedValueType::Text.into())].into();
        let request = AddSearchAttributesRequest {
            namespace: self.namespace.into(),
            search_attributes,
        };
        until("the search attribute", || async {
            let mut operator = OperatorServiceClient::new(connect(&cluster.address(1)).await?);
            anyhow::Ok(operator.add_search_attributes(request.clone()).await?)
        })
        .await;
    }

    async fn start(&self, id: &str, attributes: Option<SearchAttributes>) {
        call!(
            self,
            start_workflow_execution,
            StartWorkflowExecutionRequest {
                workflow_id: id.into(),
                request_id: uuid::Uuid::from_u128(rand::random()).to_string(),
                workflow_type: Some(WorkflowType { name: "W".into() }),
                task_queue: queue(id),
                workflow_task_timeout: TIMEOUT.try_into().ok(),
                search_attributes: attributes,
            }
        )
        .expect("the workflow starts");
    }

    async fn signal(&self, id: &str) -> Result<rpc::SignalWorkflowExecutionResponse, tonic::Status> {
        call!(
            self,
            signal_workflow_execution,
            SignalWorkflowExecutionRequest {
                workflow_execution: Some(execution(id, "")),
                signal_name: "poke".into(),
                request_id: uuid::Uuid::from_u128(rand::random()).to_string(),
            }
        )
    }

    async fn poll(&self, id: &str) -> rpc::PollWorkflowTaskQueueResponse {
        until("a workflow task", || async {
            let task = call!(
                self,
                poll_workflow_task_queue,
                PollWorkflowTaskQueueRequest { task_queue: queue(id) }
            )?;
            anyhow::ensure!(!task.task_token.is_empty(), "no task for {id}");
            Ok(task)
        })
        .await
    }

    async fn respond(&self, task: rpc::PollWorkflowTaskQueueResponse, all: Vec<Command>) {
        call!(
            self,
            respond_workflow_task_completed,
            RespondWorkflowTaskCompletedRequest {
                task_token: task.task_token,
                commands: all
            }
        )
        .expect("the task is completed");
    }

    async fn work(&self, id: &str, commands: Vec<Command>) {
        self.respond(self.poll(id).await, commands).await;
    }

    /// Returns the ids of the events on a task's second history page.
    async fn rest(&self, task: &rpc::PollWorkflowTaskQueueResponse) -> Vec<i64> {
        let page = call!(
            self,
            get_workflow_execution_history,
            GetWorkflowExecutionHistoryRequest {
                execution: task.workflow_execution.clone(),
                next_page_token: task.next_page_token.clone(),
            }
        );
        ids(page.expect("the page is read").history)
    }

    async fn history(&self, id: &str) -> Vec<HistoryEvent> {
        let page = call!(
            self,
            get_workflow_execution_history,
            GetWorkflowExecutionHistoryRequest {
                execution: Some(execution(id, ""))
            }
        );
        page.expect("the history is read").history.unwrap_or_default().events
    }

    async fn describe(&self, id: &str) -> WorkflowExecutionInfo {
        let described = call!(
            self,
            describe_workflow_execution,
            DescribeWorkflowExecutionRequest {
                execution: Some(execution(id, ""))
            }
        );
        described
            .expect("described")
            .workflow_execution_info
            .unwrap_or_default()
    }

    async fn list(&self, filter: &str) -> Vec<WorkflowExecutionInfo> {
        let listed = call!(
            self,
            list_workflow_executions,
            ListWorkflowExecutionsRequest { query: filter.into() }
        );
        listed.expect("listed").executions
    }
}

fn ids(history: Option<History>) -> Vec<i64> {
    history
        .unwrap_or_default()
        .events
        .iter()
        .map(|event| event.event_id)
        .collect()
}

/// Builds the search attribute `Note`, with or without `type` metadata.
fn note(text: &str, kind: Option<&'static str>) -> Option<SearchAttributes> {
    let mut payload = payloads(&text).payloads.pop()?;
    payload
        .metadata
        .extend(kind.map(|kind| ("type".to_owned(), kind.into())));
    Some(SearchAttributes {
        indexed_fields: [("Note".to_owned(), payload)].into(),
    })
}

/// Returns the `type` metadata of `Note`.
fn type_in(attributes: &Option<SearchAttributes>) -> Option<&str> {
    std::str::from_utf8(attributes.as_ref()?.indexed_fields.get("Note")?.metadata.get("type")?).ok()
}

fn attributes_of(event: &HistoryEvent) -> Option<&Option<SearchAttributes>> {
    match event.attributes.as_ref()? {
        Attributes::WorkflowExecutionStartedEventAttributes(a) => Some(&a.search_attributes),
        Attributes::UpsertWorkflowSearchAttributesEventAttributes(a) => Some(&a.search_attributes),
        Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a) => Some(&a.search_attributes),
        _ => None,
    }
}

fn to_command(kind: CommandType, attributes: CommandAttributes) -> Command {
    Command {
        command_type: kind.into(),
        attributes: Some(attributes),
        ..Default::default()
    }
}

fn complete(result: i32) -> Command {
    let attributes = command::CompleteWorkflowExecutionCommandAttributes {
        result: Some(payloads(&result)),
    };
    to_command(
        CommandType::CompleteWorkflowExecution,
        CommandAttributes::CompleteWorkflowExecutionCommandAttributes(attributes),
    )
}

fn start_child(namespace: &str, id: &str, search_attributes: Option<SearchAttributes>) -> Command {
    #[allow(deprecated, reason = "it is the only way to name another namespace")]
    let attributes = command::StartChildWorkflowExecutionCommandAttributes {
        namespace: namespace.into(),
        workflow_id: id.into(),
        workflow_type: Some(WorkflowType { name: "W".into() }),
        task_queue: queue(id),
        parent_close_policy: ParentClosePolicy::Abandon.into(),
        search_attributes,
        ..Default::default()
    };
    to_command(
        CommandType::StartChildWorkflowExecution,
        CommandAttributes::StartChildWorkflowExecutionCommandAttributes(attributes),
    )
}
