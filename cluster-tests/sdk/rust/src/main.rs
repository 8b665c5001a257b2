//! Rust SDK features on a three-node cluster, with the worker and the client connected to different nodes.
//!
//! All tests share the cluster whose API addresses are in `BRISTLECONE_NODES`, so each has its own task queue and
//! workflow ids.

mod wait;
mod work;
mod worker;

use std::time::Duration;

use anyhow::ensure;
use futures::TryStreamExt;
use temporalio_client::errors::WorkflowGetResultError;
use temporalio_client::{
    ActivityIdentifier, Client, UntypedWorkflow, WorkflowCancelOptions, WorkflowDescribeOptions,
    WorkflowExecutionStatus, WorkflowFetchHistoryOptions, WorkflowGetResultOptions, WorkflowHandle,
    WorkflowListOptions, WorkflowQueryOptions, WorkflowSignalOptions, WorkflowStartOptions, WorkflowTerminateOptions,
};
use temporalio_common::{HasWorkflowDefinition, RetryPolicy};

use crate::wait::{until, within};
use crate::work::{
    AwaitsAsyncCompletion, CancelsActivity, CancelsOther, CleansUp, CountsDown, Fails, FailsOnce, Greeting, Inbox,
    LeavesChildren, LocalActivities, Parent, Retries, Sleeper, Timeouts, Timers, WAITING, hang_outcome,
};
use crate::worker::{Worker, client};

/// The time limit for each workflow.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the API address of node 1, 2 or 3.
fn address(node: usize) -> String {
    let nodes = std::env::var("BRISTLECONE_NODES").expect("`scripts/test --long rust` provides the cluster");
    nodes
        .split(',')
        .nth(node - 1)
        .expect("the cluster has three nodes")
        .to_owned()
}

/// A task queue with a worker on node 3, and a client on node 2.
struct Harness {
    worker: Worker,
    client: Client,
    queue: &'static str,
}

impl Harness {
    async fn new(queue: &'static str) -> Self {
        let worker = Worker::start(&address(3), queue).await;
        Self {
            worker,
            client: client(&address(2)).await,
            queue,
        }
    }

    async fn finish(self) {
        self.worker.stop().await;
    }

    /// Returns the sorted workflow ids of the queue's runs that match a visibility query.
    async fn list(&self, query: &str) -> Vec<String> {
        let query = format!("TaskQueue = '{}' AND {query}", self.queue);
        let listed = self.client.list_workflows(query, WorkflowListOptions::default());
        let listed: Vec<_> = within("the visibility query", TIMEOUT, listed.try_collect())
            .await
            .expect("listed");
        let mut ids: Vec<String> = listed
            .iter()
            .map(temporalio_client::WorkflowExecution::id)
            .map(String::from)
            .collect();
        ids.sort_unstable();
        ids
    }

    async fn start<W>(&self, workflow: W, input: impl Into<W::Input>, id: &str) -> WorkflowHandle<Client, W>
    where
        W: HasWorkflowDefinition,
        W::Input: Send,
    {
        let options = WorkflowStartOptions::new(self.queue, id).build();
        self.client
            .start_workflow(workflow, input.into(), options)
            .await
            .expect("start succeeds")
    }

    async fn run<W>(
        &self,
        workflow: W,
        input: impl Into<W::Input>,
        id: &str,
    ) -> Result<W::Output, WorkflowGetResultError>
    where
        W: HasWorkflowDefinition,
        W::Input: Send,
    {
        result(&self.start(workflow, input, id).await).await
    }
}

async fn result<W: HasWorkflowDefinition>(
    handle: &WorkflowHandle<Client, W>,
) -> Result<W::Output, WorkflowGetResultError> {
    within(
        "a workflow",
        TIMEOUT,
        handle.get_result(WorkflowGetResultOptions::default()),
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn activities() {
    let harness = Harness::new("activities").await;
    assert_eq!(
        harness
            .run(Greeting::run, "World".to_string(), "greeting")
            .await
            .expect("done"),
        "Hello, World!"
    );

    let (third, resumed, failures) = harness.run(Retries::run, (), "retries").await.expect("done");
    assert_eq!((third, resumed), (3, 6));
    assert_eq!(failures, ["not yet", "broken"]);

    let timeouts = harness.run(Timeouts::run, (), "timeouts").await.expect("done");
    assert_eq!(
        timeouts,
        ["StartToClose", "ScheduleToClose", "ScheduleToStart", "Heartbeat"]
    );

    for waits in [false, true] {
        let id = format!("cancels-{waits}");
        assert_eq!(
            harness.run(CancelsActivity::run, waits, &id).await.expect("done"),
            "cancelled"
        );
        until("the activity to end", TIMEOUT, || async {
            hang_outcome(&id).ok_or("the activity has not seen the cancellation")
        })
        .await;
    }

    let handle = harness
        .start(AwaitsAsyncCompletion::run, "outside".to_string(), "awaits")
        .await;
    until("the activity to start", TIMEOUT, || async {
        WAITING
            .lock()
            .expect("unpoisoned")
            .iter()
            .any(|id| id == "outside")
            .then_some(())
            .ok_or("not started")
    })
    .await;
    let outside = ActivityIdentifier::by_id_workflow("awaits", "", "outside");
    let outside = harness.client.get_async_activity_handle(outside);
    outside
        .heartbeat(Some("alive".to_string()), Default::default())
        .await
        .expect("the activity exists");
    outside
        .complete(Some("by id".to_string()), Default::default())
        .await
        .expect("the activity exists");
    assert_eq!(result(&handle).await.expect("done"), "by id");

    let local = harness.run(LocalActivities::run, (), "local").await.expect("done");
    assert_eq!(local, ("Hello, local!".to_string(), 3, true, true));
    harness.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timers_signals_and_queries() {
    let mut harness = Harness::new("signals").await;
    let took = harness.run(Timers::run, (), "timers").await.expect("done");
    assert!((600..10_000).contains(&took), "{took}");

    let handle = harness.start(Inbox::run, (), "inbox").await;
    put(&handle, "a").await;
    put(&handle, "b").await;
    // A query reflects what was acknowledged before it.
    assert_eq!(seen(&handle).await, ["a", "b"]);

    // A worker on another node, without the workflow in its cache, gives the same result.
    harness.worker.stop().await;
    harness.worker = Worker::with(&address(1), harness.queue, 0).await;
    assert_eq!(seen(&handle).await, ["a", "b"]);
    put(&handle, "done").await;
    assert_eq!(result(&handle).await.expect("done"), ["a", "b", "done"]);
    assert_eq!(seen(&handle).await, ["a", "b", "done"]);

    for item in ["first", "done"] {
        let options = WorkflowStartOptions::new(harness.queue, "signalled").build();
        let client = &harness.client;
        let handle = client.signal_with_start_workflow(Inbox::run, (), Inbox::put, item.to_string(), options);
        let handle = handle.await.expect("started or signalled");
        if item == "done" {
            assert_eq!(result(&handle).await.expect("done"), ["first", "done"]);
        }
    }
    harness.finish().await;
}

async fn put(handle: &WorkflowHandle<Client, <Inbox as HasWorkflowDefinition>::Run>, item: &str) {
    handle
        .signal(Inbox::put, item.to_string(), WorkflowSignalOptions::default())
        .await
        .expect("the target is still open");
}

async fn seen(handle: &WorkflowHandle<Client, <Inbox as HasWorkflowDefinition>::Run>) -> Vec<String> {
    let query = handle.query(Inbox::seen, (), WorkflowQueryOptions::default());
    within("a query", TIMEOUT, query).await.expect("a response arrives")
}

#[tokio::test(flavor = "multi_thread")]
async fn children_and_other_workflows() {
    let harness = Harness::new("children").await;
    let outcomes = harness.run(Parent::run, "p".to_string(), "p").await.expect("done");
    assert_eq!(
        outcomes,
        ["Hello, child!", "one done", "cancelled", "child fails", "not found"]
    );

    harness
        .run(LeavesChildren::run, "l".to_string(), "l")
        .await
        .expect("done");
    for (child, expected) in [
        ("l-terminate", WorkflowExecutionStatus::Terminated),
        ("l-cancel", WorkflowExecutionStatus::Canceled),
        ("l-abandon", WorkflowExecutionStatus::Running),
    ] {
        wait_status(&harness.client, child, expected).await;
    }

    let other = harness.start(Sleeper::run, (), "other").await;
    assert_eq!(
        harness
            .run(CancelsOther::run, "other".to_string(), "cancels")
            .await
            .expect("done"),
        "asked"
    );
    assert!(matches!(
        result(&other).await,
        Err(WorkflowGetResultError::Cancelled { .. })
    ));

    assert_eq!(
        harness.run(CountsDown::run, 3u32, "counts").await.expect("done"),
        "landed"
    );
    assert_eq!(harness.list("WorkflowId = 'counts'").await.len(), 4);
    harness.finish().await;
}

async fn wait_status(client: &Client, workflow_id: &str, expected: WorkflowExecutionStatus) {
    let handle = client.get_workflow_handle::<UntypedWorkflow>(workflow_id);
    until(&format!("{workflow_id} to be {expected:?}"), TIMEOUT, || async {
        let status = handle.describe(WorkflowDescribeOptions::default()).await?.status();
        ensure!(status == expected, "it is {status:?}");
        anyhow::Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workflows_close_in_every_way() {
    let harness = Harness::new("ends").await;
    let cleans_up = harness.start(CleansUp::run, (), "cleans-up").await;
    cleans_up
        .cancel(WorkflowCancelOptions::default())
        .await
        .expect("the target is still open");
    assert_eq!(result(&cleans_up).await.expect("done"), "Hello, cleanup!");

    let sleeper = harness.start(Sleeper::run, (), "cancelled").await;
    sleeper
        .cancel(WorkflowCancelOptions::default())
        .await
        .expect("the target is still open");
    assert!(matches!(
        result(&sleeper).await,
        Err(WorkflowGetResultError::Cancelled { .. })
    ));

    let sleeper = harness.start(Sleeper::run, (), "terminated").await;
    sleeper
        .terminate(WorkflowTerminateOptions::default())
        .await
        .expect("the target is still open");
    assert!(matches!(
        result(&sleeper).await,
        Err(WorkflowGetResultError::Terminated { .. })
    ));
    sleeper
        .terminate(WorkflowTerminateOptions::default())
        .await
        .expect_err("it is closed");

    let failed = harness.run(Fails::run, "it".to_string(), "fails").await;
    assert!(failed.expect_err("it fails").to_string().contains("it fails"));

    let late = WorkflowStartOptions::new(harness.queue, "late")
        .run_timeout(Duration::from_secs(1))
        .build();
    let late = harness
        .client
        .start_workflow(Sleeper::run, (), late)
        .await
        .expect("start succeeds");
    assert!(matches!(result(&late).await, Err(WorkflowGetResultError::TimedOut)));

    let retry = RetryPolicy::builder()
        .initial_interval(Duration::from_millis(100))
        .build();
    let retried = WorkflowStartOptions::new(harness.queue, "retried")
        .retry_policy(retry)
        .build();
    let retried = harness
        .client
        .start_workflow(FailsOnce::run, (), retried)
        .await
        .expect("start succeeds");
    assert_eq!(result(&retried).await.expect("its second run succeeds"), 2);

    harness.start(Sleeper::run, (), "taken").await;
    let again = WorkflowStartOptions::new(harness.queue, "taken").build();
    let taken = harness.client.start_workflow(Sleeper::run, (), again).await;
    assert!(
        taken
            .err()
            .expect("the workflow id is in use")
            .to_string()
            .to_lowercase()
            .contains("already")
    );
    harness.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn describe_list_and_history() {
    let harness = Harness::new("listing").await;
    for number in 0..3 {
        harness
            .run(Greeting::run, number.to_string(), &format!("greeting-{number}"))
            .await
            .expect("done");
    }
    let open = harness.start(Sleeper::run, (), "open").await;
    let described = open
        .describe(WorkflowDescribeOptions::default())
        .await
        .expect("it exists");
    assert_eq!(
        (described.workflow_type(), described.task_queue()),
        ("Sleeper", harness.queue)
    );

    // Visibility queries reflect every write that was acknowledged before them.
    for (query, expected) in [
        (
            "WorkflowType = 'Greeting'",
            vec!["greeting-0", "greeting-1", "greeting-2"],
        ),
        ("ExecutionStatus = 'Running'", vec!["open"]),
        ("WorkflowId = 'greeting-1'", vec!["greeting-1"]),
        ("WorkflowType = 'Greeting' AND ExecutionStatus = 'Running'", vec![]),
    ] {
        assert_eq!(harness.list(query).await, expected, "{query}");
    }

    // Every node returns the same history.
    let mut histories = Vec::new();
    for node in 1..=3 {
        let handle = client(&address(node))
            .await
            .get_workflow_handle::<UntypedWorkflow>("greeting-2");
        let history = handle.fetch_history(WorkflowFetchHistoryOptions::default());
        let events: Vec<_> = within("the history", TIMEOUT, history.try_collect())
            .await
            .expect("it exists");
        assert!(!events.is_empty() && events.iter().zip(1_i64..).all(|(event, id)| event.event_id == id));
        histories.push(events);
    }
    assert!(histories.windows(2).all(|pair| pair[0] == pair[1]));
    harness.finish().await;
}
