//! Tests how a concurrency limit combines with priority, fairness, rate limits, versions and poller scaling.

use std::time::Duration;

use bristlecone_base::memory::CacheShare;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::{FlowKey, LevelBacklog, Offer, OfferedTask, PollRegister, SpillRequest, SpilledFlow};
use bristlecone_proto::record::{ConcurrencyLimit, LimitOwner};
use bristlecone_proto::time::timestamp;

use super::super::Followup;
use super::*;

const GROUPS: [u64; 2] = [2, 3];
/// Tasks are scheduled at time 0, so they are a minute old.
const WALL: UnixNanos = 60_000_000_000;

/// A broker with one limited queue, whose two shards have reported no running attempts.
struct Fixture {
    brokers: Brokers,
    owner: Option<LimitOwner>,
    now: Instant,
    ids: u64,
    sequence: u64,
}

fn queue() -> LimitedQueue {
    LimitedQueue::new("ns", "q")
}

fn task(fairness_key: &str, priority: u32) -> OfferedTask {
    OfferedTask {
        fairness_key: fairness_key.into(),
        priority,
        scheduled_time: Some(timestamp(0)),
        ..Default::default()
    }
}

fn keys(matches: &[Match]) -> Vec<&str> {
    matches
        .iter()
        .map(|matched| matched.task.fairness_key.as_str())
        .collect()
}

impl Fixture {
    fn new(queue_max: Option<u32>, key_default_max: Option<u32>) -> Self {
        let mut fixture = Self {
            brokers: Brokers::default(),
            owner: None,
            now: Instant::now(),
            ids: 0,
            sequence: 1,
        };
        let work = fixture.set(Some(ConcurrencyLimit {
            queue_max,
            key_default_max,
            ..ConcurrencyLimit::default()
        }));
        fixture.owner = work.requests[0].owner;
        for group_id in GROUPS {
            fixture.report(PermitReport {
                group_id,
                sequence: 1,
                ..PermitReport::default()
            });
        }
        fixture
    }

    fn set(&mut self, limit: Option<ConcurrencyLimit>) -> LimiterWork {
        let mut limits = ConcurrencyLimits::default();
        if let Some(limit) = limit {
            limits.put("ns".into(), "q".into(), limit);
        }
        self.brokers
            .maintain_limiters(&limits, vec![queue()], &GROUPS, Ballot::default(), self.now)
    }

    fn report(&mut self, report: PermitReport) -> Vec<Match> {
        self.brokers
            .on_permit_report(
                PermitReport {
                    queue: Some(queue().key()),
                    owner: self.owner,
                    ..report
                },
                self.now,
            )
            .0
    }

    /// Reports that an attempt on the first shard has started and ended.
    fn finish(&mut self, matched: Match) -> Vec<Match> {
        let tickets = matched.ticket.iter().map(|ticket| ticket.number).collect();
        let mut matches = self.brokers.settle(matched, Outcome::Started, self.now);
        self.sequence += 1;
        matches.extend(self.report(PermitReport {
            group_id: 2,
            sequence: self.sequence,
            tickets,
            ..Default::default()
        }));
        matches
    }

    fn offer(&mut self, group_id: u64, task: &OfferedTask, count: u64) -> Vec<Match> {
        let numbered = |id| OfferedTask {
            run_id: format!("{id:06}"),
            ..task.clone()
        };
        let tasks = (self.ids..self.ids + count).map(numbered).collect();
        self.ids += count;
        let backlog = [(
            task.priority,
            LevelBacklog {
                count,
                oldest: 0,
                added: count as u32,
            },
        )]
        .into();
        let offer = Offer {
            queue: Some(queue().key()),
            group_id,
            tasks,
            backlog,
            ..Offer::default()
        };
        self.brokers.offer(1, offer, self.now).0
    }

    fn poll_with(&mut self, poll: Poll) -> Vec<Match> {
        self.ids += 1;
        let poll = Some(Poll {
            poll_id: self.ids,
            ..poll
        });
        self.brokers.register(
            PollRegister {
                queue: Some(queue().key()),
                poll,
                left_ms: 60_000,
            },
            self.now,
            WALL,
        )
    }

    fn polls(&mut self, count: usize) -> Vec<Match> {
        (0..count).flat_map(|_| self.poll_with(Poll::default())).collect()
    }
}

#[test]
fn a_freed_permit_goes_to_the_most_urgent_task_at_once() {
    let mut fixture = Fixture::new(Some(1), None);
    fixture.offer(2, &task("first", 3), 2);
    let mut started = fixture.polls(3);
    assert_eq!(keys(&started), ["first"]);
    assert!(fixture.offer(3, &task("urgent", 1), 1).is_empty());
    assert_eq!(keys(&fixture.finish(started.remove(0))), ["urgent"]);
}

#[test]
fn a_key_at_its_limit_blocks_no_other_and_is_described() {
    let mut fixture = Fixture::new(None, Some(2));
    fixture.offer(2, &task("busy", 1), 500);
    fixture.offer(3, &task("quiet", 5), 1);
    assert_eq!(keys(&fixture.polls(5)), ["busy", "busy", "quiet"]);
    let status = fixture
        .brokers
        .describe_limit(&queue().key(), &["new".into()], 1, fixture.now, WALL);
    assert_eq!(
        (status.running, status.keys_at_limit, status.throttle()),
        (3, 1, Throttle::None)
    );
    let listed = status
        .keys
        .iter()
        .map(|key| (key.fairness_key.as_str(), key.running, key.waiting, key.throttle()));
    assert_eq!(
        listed.collect::<Vec<_>>(),
        [("new", 0, 0, Throttle::None), ("busy", 2, 498, Throttle::Key)]
    );
}

#[test]
fn permits_are_shared_by_weight() {
    let mut fixture = Fixture::new(Some(1), None);
    fixture.offer(
        2,
        &OfferedTask {
            fairness_weight: 2.0,
            ..task("heavy", 3)
        },
        100,
    );
    fixture.offer(2, &task("light", 3), 100);
    let mut running = fixture.polls(61);
    let mut heavy = 0;
    for _ in 0..60 {
        heavy += usize::from(keys(&running) == ["heavy"]);
        running = fixture.finish(running.remove(0));
    }
    assert!((39..=41).contains(&heavy), "{heavy}");
}

#[test]
fn versions_share_the_limit_and_take_turns() {
    let mut fixture = Fixture::new(Some(1), None);
    let mut started = Vec::new();
    for version in ["d:1", "d:2", "d:1"] {
        fixture.now += Duration::from_millis(1);
        fixture.offer(
            2,
            &OfferedTask {
                target_version: version.into(),
                ..task(version, 3)
            },
            5,
        );
        started.extend(fixture.poll_with(Poll {
            worker_version: version.into(),
            ..Poll::default()
        }));
    }
    assert_eq!(keys(&started), ["d:1"]);
    let next = fixture.finish(started.remove(0));
    assert_eq!(
        (keys(&next), next[0].poll.worker_version.as_str()),
        (vec!["d:2"], "d:2")
    );
}

#[test]
fn a_rate_limit_still_applies_and_takes_no_permit() {
    let mut fixture = Fixture::new(Some(10), None);
    fixture.offer(2, &task("", 3), 10);
    let slow = Poll {
        tasks_per_second_max: Some(1.0),
        ..Poll::default()
    };
    let started: usize = (0..10).map(|_| fixture.poll_with(slow.clone()).len()).sum();
    assert!((1..10).contains(&started), "{started}");
    assert_eq!(
        fixture
            .brokers
            .describe_limit(&queue().key(), &[], 0, fixture.now, WALL)
            .running,
        started as u64
    );
}

#[test]
fn only_tasks_that_could_start_ask_for_more_pollers() {
    for (queue_max, key_max) in [(Some(2), None), (None, Some(2))] {
        let mut fixture = Fixture::new(queue_max, key_max);
        fixture.offer(2, &task("busy", 3), 100);
        let advice: Vec<i32> = fixture.polls(2).iter().map(|matched| matched.poller_delta).collect();
        assert_eq!(advice, [1, 0]);
    }
}

#[test]
fn a_silent_shard_keeps_its_permit_but_gets_no_more() {
    let mut fixture = Fixture::new(Some(3), None);
    fixture.offer(3, &task("silent", 1), 10);
    let lost = fixture.polls(1).remove(0);
    assert!(fixture.brokers.settle_ticket(&lost, Outcome::Unspecified));
    fixture.offer(2, &task("healthy", 3), 10);
    assert_eq!(keys(&fixture.polls(5)), ["healthy", "healthy"]);
}

#[test]
fn the_counts_of_running_attempts_are_weighed() {
    let mut fixture = Fixture::new(None, Some(1));
    let empty = fixture.brokers.bytes();
    for (sequence, count) in [(2, 1), (3, 0)] {
        let running = (0..100).map(|key| (key.to_string(), count)).collect();
        fixture.report(PermitReport {
            group_id: 2,
            sequence,
            running,
            ..PermitReport::default()
        });
        assert_eq!(fixture.brokers.bytes() - empty, 200 * COUNT_BYTES * count as usize);
    }
}

#[test]
fn a_stale_task_returns_its_permit() {
    let mut fixture = Fixture::new(Some(1), None);
    fixture.offer(2, &task("", 3), 2);
    let stale = fixture.polls(1).remove(0);
    assert!(!fixture.brokers.settle_ticket(&stale, Outcome::Stale));
    assert_eq!(fixture.brokers.settle(stale, Outcome::Stale, fixture.now).len(), 1);
}

#[test]
fn raising_or_removing_a_limit_dispatches_waiting_tasks() {
    let mut fixture = Fixture::new(Some(0), None);
    fixture.offer(2, &task("", 3), 5);
    assert!(fixture.polls(5).is_empty());
    let raised = fixture.set(Some(ConcurrencyLimit {
        queue_max: Some(2),
        version: 1,
        ..ConcurrencyLimit::default()
    }));
    assert_eq!((raised.matches.len(), raised.requests.len()), (2, 0));
    let removed = fixture.set(None);
    assert_eq!(
        removed.matches.iter().map(|matched| matched.ticket).collect::<Vec<_>>(),
        [None; 3]
    );
}

#[test]
fn a_key_waits_for_its_recall_but_not_for_a_silent_shard() {
    let mut fixture = Fixture::new(None, Some(1));
    fixture.offer(2, &task("acme", 3), 2);
    let first = fixture.polls(2).remove(0);
    let flow = FlowKey {
        fairness_key: "acme".into(),
        priority: 3,
        ..FlowKey::default()
    };
    let spilled = vec![SpilledFlow {
        flow: Some(flow.clone()),
        tasks: Some(4),
    }];
    fixture.report(PermitReport {
        group_id: 3,
        sequence: 2,
        spilled,
        ..PermitReport::default()
    });
    assert_eq!(fixture.brokers.take_followup(), None);
    let status = fixture
        .brokers
        .describe_limit(&queue().key(), &["acme".into()], 0, fixture.now, WALL);
    assert_eq!((status.keys[0].waiting, status.keys[0].throttle()), (5, Throttle::Key));

    assert!(fixture.finish(first).is_empty());
    let recall = SpillRequest {
        queue: Some(queue().key()),
        group_id: 3,
        spill: Vec::new(),
        recall: vec![flow],
    };
    assert_eq!(fixture.brokers.take_followup(), Some(Followup::Spill(recall)));
    fixture.now += Duration::from_secs(5);
    let work = fixture.set(Some(ConcurrencyLimit {
        key_default_max: Some(1),
        ..ConcurrencyLimit::default()
    }));
    assert_eq!(
        (keys(&work.matches), work.requests[0].group_ids.as_slice()),
        (vec!["acme"], &[3][..])
    );
}

#[test]
fn a_limiter_that_exceeds_the_memory_account_does_not_evict_its_queue() {
    let mut fixture = Fixture::new(None, Some(1));
    fixture.brokers.share = Mutex::new(CacheShare::alone(1 << 20));
    let running = (0..10_000).map(|key| (key.to_string(), 1)).collect();
    fixture.report(PermitReport {
        group_id: 2,
        sequence: 2,
        running,
        ..PermitReport::default()
    });
    fixture.offer(2, &task("new", 3), 1);
    fixture.brokers.trim(fixture.now);
    assert_eq!(keys(&fixture.polls(1)), ["new"]);
}
