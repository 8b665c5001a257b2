//! Clients that keep checking lists and a concurrency limit, which depend on all shards at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::cluster::connect;
use bristlecone_cluster_tests::wait::{TIMEOUT, sleep_for, until};
use bristlecone_proto::admin::SetConcurrencyLimitRequest;
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_proto::temporal::api::common::v1::ActivityType;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, RespondActivityTaskCompletedRequest, StartActivityExecutionRequest,
};
use tokio::task::JoinHandle;
use tonic::Code;

use crate::data;

const QUEUE: &str = "limited";
const LIMIT: u32 = 4;
/// More than the limit, so that a task which exceeds it finds a worker. As many activities are open.
const WORKERS: u32 = 2 * LIMIT;
const WORK_TIME: Duration = Duration::from_millis(500);
/// An attempt whose delivery is lost with a node holds its permit for this long.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
const LIST_PAUSE: Duration = Duration::from_millis(200);

pub struct Watchers {
    counts: Arc<Counts>,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Counts {
    is_stopped: AtomicBool,
    lists: AtomicU32,
    started: AtomicU32,
    running: AtomicU32,
    running_max: AtomicU32,
}

impl Watchers {
    pub async fn start(address: &str, megabytes: u64) -> Self {
        let namespace = NAMESPACE.into();
        let task_queue = QUEUE.into();
        let limit = SetConcurrencyLimitRequest {
            namespace,
            task_queue,
            queue_max: Some(LIMIT),
            ..Default::default()
        };
        until("the limit", || async {
            anyhow::Ok(
                AdminServiceClient::new(connect(address).await?)
                    .set_concurrency_limit(limit.clone())
                    .await?,
            )
        })
        .await;
        let api = Api::new(&[address.to_owned()]).with_timeouts(Duration::from_secs(10), TIMEOUT);
        let counts = Arc::new(Counts::default());
        let mut tasks = vec![tokio::spawn(list(api.clone(), megabytes, Arc::clone(&counts)))];
        for _ in 0..WORKERS {
            start_activity(&api, &counts).await;
            tasks.push(tokio::spawn(work(api.clone(), Arc::clone(&counts))));
        }
        Self { counts, tasks }
    }

    /// Waits for another list and more activities. Panics if a check has failed.
    pub async fn wait_for_progress(&self) {
        let read = || {
            (
                self.counts.lists.load(Ordering::SeqCst),
                self.counts.started.load(Ordering::SeqCst),
            )
        };
        let (lists, started) = read();
        until("lists and limited activities", || async {
            assert!(self.tasks.iter().all(|task| !task.is_finished()), "a check has failed");
            let now = read();
            ensure!(now.0 > lists + 1 && now.1 > started + WORKERS, "{now:?}");
            Ok(())
        })
        .await;
    }

    pub async fn finish(self) {
        self.counts.is_stopped.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await.expect("the check passes");
        }
        let Counts {
            lists,
            started,
            running_max,
            ..
        } = &*self.counts;
        assert_eq!(
            running_max.load(Ordering::SeqCst),
            LIMIT,
            "the most attempts that ran at once"
        );
        println!("{lists:?} complete lists and counts; {started:?} activities within their limit");
    }
}

async fn list(api: Api, megabytes: u64, counts: Arc<Counts>) {
    while !counts.is_stopped.load(Ordering::SeqCst) {
        data::verify_lists(&api, megabytes).await;
        counts.lists.fetch_add(1, Ordering::SeqCst);
        sleep_for(LIST_PAUSE).await;
    }
}

/// Runs activities, and starts another for each one.
async fn work(api: Api, counts: Arc<Counts>) {
    let poll = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(),
        ..Default::default()
    };
    while !counts.is_stopped.load(Ordering::SeqCst) {
        let task = api.call(poll.clone(), |mut client, poll| async move {
            client.poll_activity_task_queue(poll).await
        });
        let task_token = task.await.expect("a poll succeeds").task_token;
        if task_token.is_empty() {
            continue;
        }
        let running = counts.running.fetch_add(1, Ordering::SeqCst) + 1;
        counts.running_max.fetch_max(running, Ordering::SeqCst);
        assert!(running <= LIMIT, "{running} attempts run under a limit of {LIMIT}");
        sleep_for(WORK_TIME).await;
        counts.running.fetch_sub(1, Ordering::SeqCst);
        let done = RespondActivityTaskCompletedRequest {
            namespace: NAMESPACE.into(),
            task_token,
            ..Default::default()
        };
        let done = api.call(done, |mut client, done| async move {
            client.respond_activity_task_completed(done).await
        });
        if let Err(status) = done.await {
            // An earlier attempt of the call has succeeded.
            assert_eq!(status.code(), Code::NotFound, "{status}");
        }
        start_activity(&api, &counts).await;
    }
}

async fn start_activity(api: &Api, counts: &Counts) {
    let id = format!("limited-{}", counts.started.fetch_add(1, Ordering::SeqCst));
    let start = StartActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        request_id: id.clone(),
        activity_id: id,
        activity_type: Some(ActivityType { name: "Limited".into() }),
        task_queue: queue(),
        start_to_close_timeout: ATTEMPT_TIMEOUT.try_into().ok(),
        ..Default::default()
    };
    let started = api.call(start, |mut client, start| async move {
        client.start_activity_execution(start).await
    });
    started.await.expect("the activity starts");
}

fn queue() -> Option<TaskQueue> {
    Some(TaskQueue {
        name: QUEUE.into(),
        ..Default::default()
    })
}
