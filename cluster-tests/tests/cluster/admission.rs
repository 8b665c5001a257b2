//! Rejected calls do not consume other namespaces' quota, and deleting a namespace ends its long polls.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, execution, message_and_setting};
use bristlecone_cluster_tests::wait::{until, within_limit};
use bristlecone_proto::temporal::api::enums::v1::HistoryEventFilterType;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use futures::future::{LocalBoxFuture, join_all};
use futures::{FutureExt, StreamExt, stream};
use tonic::{Code, Status};

use super::isolation::{
    accepted, call, operator, poll_workflow, queue, register, start, start_activity, update_request,
};

/// Well below the 55 s after which a long poll would expire anyway.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The rate limits under test. The node-wide limit allows a burst of 80 calls. That is enough for all the calls that
/// should be admitted, so the test does not depend on machine speed.
const RATE_LIMITS: &str = "
frontend.rps:
- value: 40
frontend.namespaceRPS:
- {value: 0.001, constraints: {namespace: noisy}}
frontend.namespaceBurstRatio:
- {value: 4000, constraints: {namespace: noisy}}
frontend.globalNamespaceRPS.visibility:
- {value: 0.001, constraints: {namespace: listing}}
frontend.namespaceCount:
- {value: 0.5, constraints: {namespace: crowded}}
";
/// The number of calls in each flood.
const FLOOD: usize = 250;

/// Makes a call and discards the response.
macro_rules! outcome {
    ($($call:tt)*) => {
        async move { call!($($call)*).map(drop) }.boxed_local()
    };
}

type Outcome<'a> = LocalBoxFuture<'a, Result<(), Status>>;

#[tier(long)]
async fn rejected_calls_do_not_use_up_the_nodes_rate_limit() {
    let mut cluster = Cluster::unstarted("admission", 1);
    let config = cluster.node(1).dir.with_file_name("dynamic.yaml");
    std::fs::write(&config, RATE_LIMITS).expect("the file is written");
    cluster.node(1).flags = vec!["--dynamic-config".into(), config.display().to_string()];
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = &without_retries(&cluster.address(1));
    for name in ["quiet", "noisy", "listing", "crowded", "deprecated", "deleted"] {
        register(api, name).await;
    }
    start(api, "noisy", "w", "q").await.expect("within its burst");
    let token = &poll_workflow(api, "noisy", "q").await.task_token;
    call!(
        api,
        deprecate_namespace,
        DeprecateNamespaceRequest {
            namespace: "deprecated".into()
        }
    )
    .expect("deprecated");
    let deleted = &delete(&cluster, "deleted").await;

    let count = |name: &'static str| {
        move || {
            outcome!(
                api,
                count_workflow_executions,
                CountWorkflowExecutionsRequest { namespace: name.into() }
            )
        }
    };
    let poll = |name: String| {
        outcome!(
            api,
            poll_activity_task_queue,
            PollActivityTaskQueueRequest {
                namespace: name,
                task_queue: queue("q")
            }
        )
    };
    let fail = |task_token| {
        outcome!(
            api,
            respond_workflow_task_failed,
            RespondWorkflowTaskFailedRequest { task_token: task_token }
        )
    };
    let start_in = |name: &'static str| move || start(api, name, "w", "q").map(|run| run.map(drop)).boxed_local();

    flood(
        api,
        ("namespace rate limit exceeded", "frontend.namespaceRPS"),
        start_in("noisy"),
    )
    .await;
    flood(api, ("namespace rate limit exceeded", "frontend.namespaceRPS"), || {
        fail(token.clone())
    })
    .await;
    flood(
        api,
        (
            "namespace rate limit exceeded",
            "frontend.globalNamespaceRPS.visibility",
        ),
        count("listing"),
    )
    .await;
    flood(
        api,
        ("namespace concurrent poller limit exceeded", "frontend.namespaceCount"),
        || poll("crowded".into()),
    )
    .await;
    flood(api, ("Namespace unknown is not found", ""), start_in("unknown")).await;
    flood(api, ("Namespace unknown is not found", ""), count("unknown")).await;
    flood(
        api,
        ("Namespace has invalid state: Deprecated", ""),
        start_in("deprecated"),
    )
    .await;
    flood(api, ("Namespace has invalid state: Deleted", ""), || {
        poll(deleted.clone())
    })
    .await;
    flood(api, ("Error deserializing task token", ""), || fail("garbage".into())).await;
}

/// Sends a flood of calls, which must fail with `message` once the rate limit's burst allowance is used up. Then checks
/// that another namespace is still served.
async fn flood<'a>(api: &Api, (message, setting): (&str, &str), send: impl Fn() -> Outcome<'a>) {
    let outcomes: Vec<_> = stream::repeat_with(send)
        .take(FLOOD)
        .buffer_unordered(50)
        .collect()
        .await;
    let is_expected = |status: &Status| {
        let found = message_and_setting(status);
        // The message for a limit is exact. Of the others, only the beginning is given.
        found == (message, setting) || (setting.is_empty() && found.0.starts_with(message))
    };
    let is_other = |outcome: &Result<(), Status>| !outcome.as_ref().is_err_and(is_expected);
    let others: Vec<_> = outcomes.into_iter().filter(is_other).collect();
    assert!(
        others.len() <= 4,
        "{} calls did not fail with {message:?}, such as {:?}",
        others.len(),
        others.last()
    );
    let id = format!("w-{}", rand::random::<u64>());
    start(api, "quiet", &id, &id)
        .await
        .expect("the quiet namespace is served");
}

#[tier(long, idle)]
async fn waiting_calls_end_on_every_node_when_their_namespace_is_deleted() {
    const NAME: &str = "recreated";
    let mut cluster = Cluster::unstarted("deleted-waits", 3);
    for number in cluster.numbers() {
        let waits = ["history.longPollExpirationInterval=55s", "activity.longPollTimeout=55s"];
        cluster.node(number).flags = waits.map(|setting| format!("--set={setting}")).into();
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let any = &Api::new(&cluster.addresses());
    register(any, NAME).await;
    // Use one workflow per node, because a workflow buffers only one query.
    let ids = ["w", "x", "y"];
    for id in ids {
        start(any, NAME, id, "unpolled").await.expect("started");
    }
    start_activity(any, NAME, "a").await;
    let nodes: Vec<Api> = cluster
        .addresses()
        .iter()
        .map(|address| without_retries(address))
        .collect();

    let readers = join_all(nodes.iter().zip(ids).flat_map(|(api, id)| waiting_calls(api, NAME, id)));
    let polls = join_all(nodes.iter().flat_map(|api| polls(api, NAME)));
    let deletion = async {
        until("three parked polls on each node", || async {
            let nodes = cluster.status().await?.nodes.into_values();
            let parked: Vec<_> = nodes.filter_map(|status| status.node).map(|node| node.polls).collect();
            ensure!(parked == [3; 3], "{parked:?}");
            Ok(())
        })
        .await;
        delete(&cluster, NAME).await
    };
    let (readers, polls, _) = within_limit("waiting", TIMEOUT, async { tokio::join!(readers, polls, deletion) }).await;
    assert!(
        polls.iter().all(Result::is_ok),
        "polls end with an empty response: {polls:?}"
    );
    // A call that arrives late finds the namespace deleted but not yet renamed, or being renamed.
    let is_gone = |error: &Status| {
        matches!(
            error.code(),
            Code::NotFound | Code::FailedPrecondition | Code::Unavailable
        )
    };
    assert!(
        readers.iter().all(|reader| reader.as_ref().is_err_and(is_gone)),
        "{readers:?}"
    );

    register(any, NAME).await;
    start(any, NAME, "w", "q")
        .await
        .expect("the id is free in the new namespace");
    poll_workflow(any, NAME, "q").await;
}

fn polls<'a>(api: &'a Api, name: &'static str) -> [Outcome<'a>; 3] {
    macro_rules! polls {
        ($($rpc:ident: $request:ident),*) => {
            [$(outcome!(api, $rpc, $request { namespace: name.into(), task_queue: queue("q") })),*]
        };
    }
    polls!(
        poll_workflow_task_queue: PollWorkflowTaskQueueRequest,
        poll_activity_task_queue: PollActivityTaskQueueRequest,
        poll_nexus_task_queue: PollNexusTaskQueueRequest
    )
}

fn waiting_calls<'a>(api: &'a Api, name: &'static str, workflow_id: &'static str) -> [Outcome<'a>; 4] {
    let run = move || Some(execution(workflow_id, ""));
    let query = Some(WorkflowQuery {
        query_type: "q".into(),
        ..Default::default()
    });
    [
        outcome!(
            api,
            get_workflow_execution_history,
            GetWorkflowExecutionHistoryRequest {
                namespace: name.into(),
                execution: run(),
                wait_new_event: true,
                history_event_filter_type: HistoryEventFilterType::CloseEvent.into(),
            }
        ),
        outcome!(
            api,
            query_workflow,
            QueryWorkflowRequest {
                namespace: name.into(),
                execution: run(),
                query: query
            }
        ),
        outcome!(
            api,
            update_workflow_execution,
            UpdateWorkflowExecutionRequest {
                namespace: name.into(),
                workflow_execution: run(),
                wait_policy: accepted(),
                request: Some(update_request()),
            }
        ),
        outcome!(
            api,
            poll_activity_execution,
            PollActivityExecutionRequest {
                namespace: name.into(),
                activity_id: "a".into()
            }
        ),
    ]
}

/// Deletes a namespace with a delay, so that its data stays for now. Returns its new name.
async fn delete(cluster: &Cluster, name: &str) -> String {
    let namespace_delete_delay = Duration::from_secs(3_600).try_into().ok();
    let request = DeleteNamespaceRequest {
        namespace: name.into(),
        namespace_delete_delay,
        ..Default::default()
    };
    operator(&cluster.address(1))
        .delete_namespace(request)
        .await
        .expect("deleted")
        .into_inner()
        .deleted_namespace
}

fn without_retries(address: &str) -> Api {
    Api::once(address).with_timeouts(Duration::from_secs(70), Duration::ZERO)
}
