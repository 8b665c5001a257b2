//! Tests of the task queues of a single node.

use bristlecone_proto::entity::Poll;
use bristlecone_runtime::SystemClock;
use bristlecone_transport::{Identity, Policy, TcpNetwork};

use super::*;

#[derive(Debug)]
struct Alone;

impl Policy for Alone {
    fn identity(&self) -> Identity {
        Identity {
            cluster_id: "c".into(),
            node_id: 1,
            incarnation: 1,
            boot: 1,
        }
    }

    fn is_removed(&self, _: u64) -> bool {
        false
    }

    fn expected_here(&self, _: u64, _: &str) {}
}

pub(super) fn queues() -> (Queues, QueueKey) {
    queues_with(Arc::default())
}

pub(super) fn queues_with(shards: Arc<local_shards::FakeShards>) -> (Queues, QueueKey) {
    let tasks = Tasks::single_threaded();
    let peers = Peers::new(Arc::new(TcpNetwork), Arc::new(Alone), tasks.clone());
    let key = QueueKey {
        namespace_id: "n".into(),
        name: "q".into(),
        kind: 1,
    };
    (
        Queues::new(1, peers, shards, tasks, Arc::new(SystemClock), CacheShare::default()),
        key,
    )
}

#[tokio::test]
async fn a_registration_that_arrives_after_its_workers_shutdown_does_not_list_the_worker() {
    let (queues, key) = queues();
    queues.worker_gone(&key, "gone");
    queues.forget_poller(&key, "gone");
    for (poll_id, name) in [(1, "gone"), (2, "alive")] {
        let poll = Poll {
            node_id: 2,
            poll_id,
            identity: name.into(),
            worker_instance_key: name.into(),
            ..Poll::default()
        };
        let register = PollRegister {
            queue: Some(key.clone()),
            poll: Some(poll),
            left_ms: 60_000,
        };
        queues.notice(2, notice::Kind::PollRegister(register));
    }
    let request = DescribeQueue {
        queue: Some(key),
        ..DescribeQueue::default()
    };
    let listed: Vec<String> = queues
        .describe(request)
        .unwrap()
        .pollers
        .into_iter()
        .map(|poller| poller.identity)
        .collect();
    assert_eq!(listed, ["alive"]);
}

#[tokio::test(start_paused = true)]
async fn a_delivery_without_a_task_ends_its_poll() {
    let (queues, key) = queues();
    let begun = Instant::now();
    let parked = queues.park(key, Poll::default(), begun + REFRESH_INTERVAL);
    let withdrawal = Deliver {
        poll_id: queues.polls().ids()[0],
        ..Deliver::default()
    };
    queues.notice(2, notice::Kind::Deliver(Box::new(withdrawal)));
    assert!(matches!(parked.wait().await, Ok(None)));
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_poll_that_arrives_after_the_withdrawal_is_not_registered_and_ends_after_a_pause() {
    let (queues, key) = queues();
    queues.withdraw().await;
    let began = Instant::now();
    let poll = Poll {
        identity: "late".into(),
        ..Poll::default()
    };
    let parked = queues.park(key.clone(), poll, began + REFRESH_INTERVAL);
    let request = DescribeQueue {
        queue: Some(key.clone()),
        ..DescribeQueue::default()
    };
    assert!(queues.describe(request).unwrap().pollers.is_empty());
    assert!(parked.wait().await.expect("not an error").is_none());
    assert!((Duration::from_millis(100)..Duration::from_secs(1)).contains(&began.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn a_check_undoes_only_the_deliveries_that_certainly_reached_no_poll() {
    let (queues, key) = queues();
    let mut undos = queues.undos();
    let [served, waiting] =
        [(); 2].map(|()| queues.park(key.clone(), Poll::default(), Instant::now() + REFRESH_INTERVAL));
    let ids = queues.polls().ids();
    let sent = |poll_id| Deliver {
        poll_id,
        query_id: poll_id,
        undo: Some(Default::default()),
        ..Deliver::default()
    };
    let task = Some(deliver::Task::Workflow(Box::default()));
    queues.notice(2, notice::Kind::Deliver(Box::new(Deliver { task, ..sent(ids[0]) })));
    let of_earlier_process = ids[0] - 1;
    queues.serve_delivery_check(2, [of_earlier_process, ids[0], ids[1]].map(sent).into());
    assert_eq!(undos.try_recv().expect("an undo").undelivered.query_id, ids[1]);
    assert!(undos.is_empty() && !waiting.waits());
    assert!(matches!(served.wait().await, Ok(Some(_))));
}

#[tokio::test(start_paused = true)]
async fn a_poll_that_the_broker_rejects_fails() {
    let (queues, key) = queues();
    let parked = queues.park(key.clone(), Poll::default(), Instant::now() + REFRESH_INTERVAL);
    queues.notice(
        2,
        notice::Kind::PollRejected(PollCancel {
            queue: Some(key),
            poll_ids: queues.polls().ids(),
        }),
    );
    assert!(parked.wait().await.is_err());
}
