//! Tests of when spares are added, in which order they are adopted, and how they are given back.

use bristlecone_proto::entity::{EntityId, Input, UndoWorkflowTaskStart, WorkflowTaskStarted, WorkflowTaskToken};
use bristlecone_proto::node::{WorkflowDelivery, notice};
use tokio::sync::mpsc::Receiver;
use tokio::time::sleep;

use super::lines::{POLL_BYTES_MAX, WARM_UP_POLLS};
use super::*;
use crate::matching::Undo;
use crate::matching::tests::queues_with;

const SHARD_NODE: u64 = 2;

struct Fixture {
    queues: Queues,
    key: QueueKey,
    undos: Receiver<Undo>,
}

impl Fixture {
    async fn new(memory_bytes: usize) -> Self {
        let (queues, key) = queues_with(Account::alone(memory_bytes));
        let undos = queues.undos();
        tokio::spawn(queues.clone().run_prefetch());
        tokio::task::yield_now().await;
        Self { queues, key, undos }
    }

    fn grant(&self, is_revoked: bool) {
        let grant = PrefetchGrant { queue: Some(self.key.clone()), is_revoked };
        self.queues.notice(SHARD_NODE, notice::Kind::PrefetchGrant(grant));
    }

    fn poll(&self, version: &str) -> Parked {
        let poll = Poll { identity: "worker".into(), worker_version: version.into(), ..Poll::default() };
        self.queues.park_ahead(self.key.clone(), poll, Instant::now() + Duration::from_secs(60), String::new)
    }

    /// Polls `count` times without a pause, and returns the ids of the spares, oldest first.
    fn warm_up(&self, count: usize) -> Vec<u64> {
        self.grant(false);
        (0..count).for_each(|_| drop(self.poll("shop:1")));
        self.queues.polls().ids()
    }

    fn deliver(&self, poll_id: u64) {
        let run_id = poll_id.to_string();
        let token = Some(WorkflowTaskToken { run_id: run_id.clone(), ..WorkflowTaskToken::default() });
        let started = WorkflowTaskStarted { token, task_queue: "normal".into(), ..WorkflowTaskStarted::default() };
        let workflow = WorkflowDelivery { started: Some(started.into()), ..WorkflowDelivery::default() };
        let undo = UndoWorkflowTaskStart { run_id, scheduled_event_id: 2, request_id: "request".into() };
        let delivery = Deliver {
            poll_id,
            task: Some(deliver::Task::Workflow(workflow.into())),
            entity: Some(EntityId::default()),
            undo: Some(Input { kind: Some(input::Kind::UndoWorkflowTaskStart(undo)), origin: None }),
            ..Deliver::default()
        };
        self.queues.notice(SHARD_NODE, notice::Kind::Deliver(delivery.into()));
    }

    /// Returns, for each undo so far, the offer that would pass its start on.
    fn undone(&mut self) -> Vec<Option<Box<Offer>>> {
        std::iter::from_fn(|| self.undos.try_recv().ok()).map(|undo| undo.pass_on).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_quick_worker_with_a_grant_gets_spares() {
    let fixture = Fixture::new(1 << 30).await;
    (0..100).for_each(|_| drop(fixture.poll("shop:1")));
    assert_eq!(fixture.queues.polls().len(), 0, "without a grant");
    fixture.grant(false);
    (0..100).for_each(|_| drop(fixture.poll(&"x".repeat(POLL_BYTES_MAX))));
    assert_eq!(fixture.queues.polls().len(), 0, "a large poll");
    for _ in 0..100 {
        sleep(RATE_WINDOW).await;
        assert!(fixture.warm_up(1).is_empty(), "a slow worker");
    }
    sleep(2 * HOLD_TIME).await;
    assert!(fixture.warm_up(WARM_UP_POLLS - 1).is_empty(), "a short burst");
    assert!((DEPTH_MAX * 3 / 4..=DEPTH_MAX).contains(&fixture.warm_up(100).len()));
}

#[tokio::test(start_paused = true)]
async fn polls_get_tasks_in_the_order_of_their_matches_and_only_for_their_version() {
    let mut fixture = Fixture::new(1 << 30).await;
    let spares = fixture.warm_up(100);
    spares.iter().rev().for_each(|id| fixture.deliver(*id));
    assert!(fixture.poll("shop:2").waits());
    let began = Instant::now();
    for id in spares {
        let parked = fixture.poll("shop:1");
        assert_eq!(parked.id(), id);
        assert!(matches!(parked.wait().await, Ok(Some(_))));
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert!(fixture.undone().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_unseen_start_is_given_back_and_passed_on_only_once() {
    let mut fixture = Fixture::new(1 << 30).await;
    let spares = fixture.warm_up(100);
    let (adopted, early, late) = (spares[0], spares[1], spares[2]);
    drop(fixture.poll("shop:1"));
    fixture.deliver(early);
    sleep(HOLD_TIME + 2 * SWEEP_INTERVAL).await;
    assert_eq!(fixture.queues.polls().len(), 0);
    for id in [late, early, late, adopted] {
        fixture.deliver(id);
    }
    let undone = fixture.undone();
    assert_eq!(undone.iter().map(Option::is_some).collect::<Vec<_>>(), [true, true, false, false, false]);
    let offer = undone[0].as_ref().expect("an offer");
    assert_eq!((offer.node_id, offer.queue.as_ref().map(|queue| queue.name.as_str())), (SHARD_NODE, Some("normal")));
    let task = &offer.tasks[0];
    assert_eq!((task.target_version.as_str(), task.started_request_id.as_str()), ("shop:1", "request"));
}

#[tokio::test(start_paused = true)]
async fn spares_are_retired_at_once_by_a_revocation_or_a_shutdown() {
    let endings: [fn(&Fixture); 3] = [
        |fixture| fixture.grant(true),
        |fixture| fixture.queues.end_polls(|_, poll| poll.identity == "worker"),
        |fixture| fixture.queues.close_prefetch(),
    ];
    for end in endings {
        let mut fixture = Fixture::new(1 << 30).await;
        fixture.deliver(fixture.warm_up(100)[0]);
        end(&fixture);
        assert_eq!((fixture.undone().len(), fixture.queues.polls().len()), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_exceeds_the_memory_budget_is_given_back() {
    let mut fixture = Fixture::new(TASK_EXTRA_BYTES / 2).await;
    fixture.deliver(fixture.warm_up(100)[0]);
    assert_eq!((fixture.undone().len(), fixture.queues.polls().len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn only_a_spare_that_no_poll_has_adopted_is_recalled() {
    let mut fixture = Fixture::new(1 << 30).await;
    let spares = fixture.warm_up(100);
    for id in &spares {
        fixture.deliver(*id);
    }
    let adopted = fixture.poll("shop:1");
    assert!(!fixture.queues.recall_spare(adopted.id()) && !fixture.queues.recall_spare(u64::MAX));
    assert!(fixture.queues.recall_spare(spares[1]) && fixture.queues.recall_spare(spares[1]));
    assert_eq!(fixture.undone().len(), 1);
    assert_eq!(fixture.poll("shop:1").id(), spares[2]);
}
