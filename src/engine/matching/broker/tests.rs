//! Tests of match order, failed claims, rate limits, hints and capacity limits.

use bristlecone_proto::node::{VersionBacklog, VersionFilter};
use bristlecone_proto::temporal::api::enums::v1::RateLimitSource;
use bristlecone_proto::temporal::api::taskqueue::v1::RateLimit;
use bristlecone_proto::time::timestamp;

use super::*;

impl Brokers {
    pub(super) fn register(&mut self, register: PollRegister, now: Instant, wall: UnixNanos) -> Vec<Match> {
        if !self.has_room_for_poll(&register) {
            self.make_room_for_poll(&register, now);
        }
        self.add_poll(register, now, wall)
    }

    pub(super) fn offer(&mut self, node: u64, offer: Offer, now: Instant) -> (Vec<Match>, Vec<OfferedTask>) {
        if !self.has_room_for_offer(&offer) {
            self.make_room_for_offer(&offer, now);
        }
        self.add_offer(node, offer, now)
    }

    /// Takes the followups, and returns the last.
    pub(super) fn take_followup(&mut self) -> Option<Followup> {
        std::mem::take(&mut self.work.get_mut().followups).pop()
    }

    fn take_timers(&mut self) -> Vec<(QueueKey, Duration)> {
        std::mem::take(&mut self.work.get_mut().timers)
    }
}

pub(super) fn key() -> QueueKey {
    QueueKey {
        namespace_id: "ns".into(),
        name: "q".into(),
        kind: 1,
    }
}

pub(super) fn poll(id: u64, left_ms: u64) -> PollRegister {
    let poll = Poll {
        node_id: 7,
        poll_id: id,
        identity: format!("worker-{id}"),
        ..Poll::default()
    };
    PollRegister {
        queue: Some(key()),
        poll: Some(poll),
        left_ms,
    }
}

pub(super) fn task(run: &str, priority: u32, scheduled: i64) -> OfferedTask {
    OfferedTask {
        run_id: run.into(),
        priority,
        scheduled_time: Some(timestamp(scheduled)),
        ..OfferedTask::default()
    }
}

pub(super) fn offer(tasks: Vec<OfferedTask>) -> Offer {
    let mut backlog = BTreeMap::<u32, LevelBacklog>::new();
    for task in &tasks {
        let level = backlog.entry(task.priority).or_default();
        level.count += 1;
        level.added += 1;
    }
    Offer {
        queue: Some(key()),
        group_id: 2,
        backlog,
        tasks,
        ..Offer::default()
    }
}

/// Registers one poll, offers one task, and returns their match.
fn match_one(brokers: &mut Brokers, now: Instant) -> Match {
    brokers.register(poll(1, 60_000), now, 0);
    let (matches, _) = brokers.offer(1, offer(vec![task("a", 3, 1)]), now);
    let [matched] = <[Match; 1]>::try_from(matches).expect("one poll, one task");
    matched
}

#[test]
fn urgent_tasks_go_first_and_the_longest_waiting_poll_gets_them() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let tasks = vec![task("late", 3, 20), task("early", 3, 10), task("urgent", 1, 30)];
    assert!(brokers.offer(1, offer(tasks), now).0.is_empty());
    let mut served = Vec::new();
    for id in 1..=3 {
        for matched in brokers.register(poll(id, 1_000), now, 0) {
            served.push((matched.poll.poll_id, matched.task.run_id.clone()));
        }
    }
    assert_eq!(served, [(1, "urgent".into()), (2, "early".into()), (3, "late".into())]);
}

fn poll_by(id: u64, version: &str) -> PollRegister {
    let mut register = poll(id, 60_000);
    register.poll.as_mut().expect("a poll").worker_version = version.into();
    register
}

fn task_for(run: &str, version: &str) -> OfferedTask {
    OfferedTask {
        target_version: version.into(),
        ..task(run, 3, 1)
    }
}

#[test]
fn a_task_goes_only_to_the_version_of_its_latest_offer() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.offer(1, offer(vec![task_for("a", "shop:1"), task_for("b", "shop:2")]), now);
    assert!(brokers.register(poll_by(1, ""), now, 0).is_empty());
    brokers.offer(1, offer(vec![task_for("a", "shop:3")]), now);
    assert!(brokers.register(poll_by(2, "shop:1"), now, 0).is_empty());
    let [matched] = <[Match; 1]>::try_from(brokers.register(poll_by(3, "shop:2"), now, 0)).expect("one match");
    // The shard's new offer overtakes its rejection of the claim.
    assert!(brokers.offer(1, offer(vec![task_for("b", "shop:1")]), now).0.is_empty());
    let [matched] = <[Match; 1]>::try_from(brokers.settle(matched, Outcome::Misrouted, now)).expect("one match");
    assert_eq!((matched.poll.poll_id, matched.task.run_id.as_str()), (2, "b"));
}

#[test]
fn the_workers_of_one_version_do_not_hide_the_last_poller_of_another() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll_by(0, "shop:1"), now, 0);
    for id in 1..=2 * POLLERS_MAX as u64 {
        brokers.register(poll_by(id, "shop:2"), now, 1);
    }
    let listed = |version: &str| {
        let filter = VersionFilter {
            version: version.into(),
            ..VersionFilter::default()
        };
        brokers.describe_version(&key(), Some(&filter), now, 1).pollers.len()
    };
    assert_eq!((listed("shop:1"), listed("shop:2")), (1, POLLERS_MAX - 1));
}

#[test]
fn the_backlog_of_another_version_adds_no_pollers() {
    const SECOND: i64 = 1_000_000_000;
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let stuck = (0..10).map(|number| task_for(&number.to_string(), "shop:1"));
    brokers.offer(1, offer(stuck.chain([task_for("a", "shop:2")]).collect()), now);
    let mut advice = |id, version| {
        let matches = brokers.register(poll_by(id, version), now, SECOND);
        matches
            .iter()
            .map(|matched| (matched.backlog_count, matched.poller_delta))
            .collect::<Vec<_>>()
    };
    assert_eq!(advice(1, "shop:2"), [(0, 0)]);
    assert_eq!(advice(2, "shop:1"), [(9, 1)]);
}

#[test]
fn a_version_has_its_pinned_tasks_and_its_share_of_the_others() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let backlog = Some(LevelBacklog {
        count: 4,
        oldest: 0,
        added: 4,
    });
    let version_backlogs = vec![VersionBacklog {
        key_version: "shop:1".into(),
        priority: 3,
        backlog,
    }];
    let unpinned = (0..10).map(|number| task_for(&number.to_string(), "shop:1")).collect();
    brokers.offer(
        1,
        Offer {
            version_backlogs,
            ..offer(unpinned)
        },
        now,
    );
    brokers.register(poll_by(1, "shop:2"), now, 0);
    let describe = |filter: Option<(&str, f32)>| {
        let filter = filter.map(|(version, unpinned_percentage)| VersionFilter {
            version: version.into(),
            unpinned_percentage,
        });
        let described = brokers.describe_version(&key(), filter.as_ref(), now, 0);
        (
            described.stats.expect("statistics").approximate_backlog_count,
            described.pollers.len(),
        )
    };
    let filters = [None, Some(("shop:1", 75.0)), Some(("shop:2", 25.0)), Some(("", 0.0))];
    assert_eq!(filters.map(describe), [(14, 1), (12, 0), (3, 1), (0, 0)]);
}

#[test]
fn holds_two_priorities_of_all_shards_and_then_drops_the_least_urgent_tasks() {
    let shards = crate::metadata::splits::SHARDS_MAX;
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let windows = (0..shards as u64).flat_map(|group_id| [(group_id, 3), (group_id, 5)]);
    for (group_id, priority) in windows.chain([(0, 1)]) {
        let tasks = (0..512)
            .map(|n| task(&format!("{group_id}-{n}"), priority, n))
            .collect();
        brokers.offer(
            1,
            Offer {
                group_id,
                ..offer(tasks)
            },
            now,
        );
    }
    let queue = brokers.queues[&key()].lock();
    let held = |priority: u32| {
        queue.pools[""]
            .tasks
            .values()
            .filter(|matched| matched.task.priority == priority)
            .count()
    };
    assert_eq!([1, 3, 5].map(held), [512, shards * 512, (shards - 1) * 512]);
}

#[test]
fn a_locked_queue_does_not_delay_another() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 60_000), now, 0);
    brokers.register(
        PollRegister {
            queue: Some(key_in("ns", 1)),
            ..poll(2, 60_000)
        },
        now,
        0,
    );
    let _locked = brokers.lock(&key_in("ns", 1));
    let offered = offer(vec![task("a", 3, 1)]);
    assert!(brokers.has_room_for_offer(&offered));
    let [matched] = <[Match; 1]>::try_from(brokers.add_offer(1, offered, now).0).expect("one match");
    assert!(brokers.settle(matched, Outcome::Started, now).is_empty());
}

#[test]
fn repeated_offers_and_registrations_change_nothing() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 60_000), now, 0);
    let matched = match_one(&mut brokers, now);
    // While the claim is in flight, neither is matched again.
    assert!(brokers.register(poll(1, 60_000), now, 0).is_empty());
    assert!(brokers.offer(1, offer(vec![task("a", 3, 1)]), now).0.is_empty());
    // A stale task is dropped; the poll still waits and takes the next one.
    assert!(brokers.settle(matched, Outcome::Stale, now).is_empty());
    assert_eq!(brokers.offer(1, offer(vec![task("b", 3, 2)]), now).0.len(), 1);
}

#[test]
fn keeps_a_task_that_is_reoffered_before_its_match_is_settled() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let matched = match_one(&mut brokers, now);
    brokers.cancel(&key(), 7, &[1]);
    // The poll ended before the delivery, so the shard has undone the start and offers the task again.
    assert!(brokers.offer(1, offer(vec![task("a", 3, 1)]), now).0.is_empty());
    assert!(brokers.settle(matched, Outcome::Started, now).is_empty());
    let matches = brokers.register(poll(2, 60_000), now, 0);
    assert_eq!(
        matches
            .iter()
            .map(|matched| matched.task.run_id.as_str())
            .collect::<Vec<_>>(),
        ["a"]
    );
}

#[test]
fn retries_an_undecided_claim_a_bounded_number_of_times() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 60_000), now, 0);
    let (mut matches, _) = brokers.offer(1, offer(vec![task("a", 3, 1)]), now);
    for claim in 1.. {
        let [matched] = <[Match; 1]>::try_from(matches).expect("one poll, one task");
        assert!(brokers.settle(matched, Outcome::Retry, now).is_empty());
        let Some(undecided) = brokers.take_work().undecided.pop() else {
            // The task is dropped until the shard offers it again.
            assert_eq!(claim, 3 + CLAIMS_MAX);
            assert_eq!(brokers.offer(2, offer(vec![task("a", 3, 1)]), now).0.len(), 1);
            return;
        };
        if claim == 3 {
            // Another node leads the shard now, and its offer ends the pause.
            matches = brokers.offer(2, offer(vec![task("a", 3, 1)]), now).0;
            assert!(brokers.retry(undecided, now).is_empty());
        } else {
            matches = brokers.retry(undecided, now);
        }
        let by_now = if claim < 3 { (1, claim) } else { (2, claim - 3) };
        assert_eq!(matches.iter().map(|m| (m.node, m.claims)).collect::<Vec<_>>(), [by_now]);
    }
}

#[test]
fn a_late_retry_leaves_a_newer_claim_in_flight() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let matched = match_one(&mut brokers, now);
    assert!(brokers.settle(matched, Outcome::Retry, now).is_empty());
    let undecided = brokers.take_work().undecided.pop().expect("the task is paused");
    assert_eq!(brokers.offer(1, offer(vec![task("a", 3, 1)]), now).0.len(), 1);
    assert!(brokers.register(poll(2, 60_000), now, 0).is_empty());
    assert!(brokers.offer(1, offer(vec![task("a", 3, 1)]), now).0.is_empty());
    assert!(brokers.retry(undecided, now).is_empty());
}

#[test]
fn does_not_requeue_a_poll_that_ends_during_its_claim() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let matched = match_one(&mut brokers, now);
    brokers.cancel(&key(), 7, &[1]);
    assert!(brokers.settle(matched, Outcome::Stale, now).is_empty());
    assert!(brokers.offer(1, offer(vec![task("b", 3, 2)]), now).0.is_empty());
    assert_eq!(brokers.register(poll(2, 60_000), now, 0).len(), 1);
}

#[test]
fn a_rate_limit_delays_tasks_and_sets_one_timer() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.offer(1, offer(vec![task("a", 3, 1), task("b", 3, 2), task("c", 3, 3)]), now);
    let slow = |id| {
        let mut register = poll(id, 60_000);
        register.poll.as_mut().expect("it has one").tasks_per_second_max = Some(1.0);
        register
    };
    assert_eq!(brokers.register(slow(1), now, 0).len(), 1);
    assert!(brokers.take_timers().is_empty());
    assert!(brokers.register(slow(2), now, 0).is_empty());
    assert!(brokers.register(slow(3), now, 0).is_empty());
    assert_eq!(brokers.take_timers(), [(key(), Duration::from_secs(1))]);
    let later = now + Duration::from_secs(1);
    let served = brokers.wake(&key(), later);
    assert_eq!(
        served
            .iter()
            .map(|m| (m.poll.poll_id, m.task.run_id.as_str()))
            .collect::<Vec<_>>(),
        [(2, "b")]
    );
    assert_eq!(brokers.take_timers().len(), 1, "the third waits for the next second");
}

#[test]
fn advises_more_pollers_when_there_is_a_backlog() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 60_000), now, 0);
    let later = now + Duration::from_secs(2);
    let (matches, _) = brokers.offer(1, offer(vec![task("a", 3, 1), task("b", 3, 2)]), later);
    assert_eq!(
        matches
            .iter()
            .map(|m| (m.poller_delta, m.backlog_count))
            .collect::<Vec<_>>(),
        [(1, 1)]
    );
    let matches = brokers.register(poll(2, 60_000), later, 10_000_000_000);
    assert_eq!(
        matches
            .iter()
            .map(|m| (m.poller_delta, m.backlog_count))
            .collect::<Vec<_>>(),
        [(0, 0)]
    );
    brokers.offer(1, offer(vec![task("c", 3, 1), task("d", 3, 2)]), later);
    let matches = brokers.register(poll(3, 60_000), later, 10_000_000_000);
    assert_eq!(matches.iter().map(|m| m.poller_delta).collect::<Vec<_>>(), [1]);
}

#[test]
fn advises_fewer_pollers_after_an_idle_poll_without_backlog() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 60_000), now, 0);
    assert_eq!(match_one(&mut brokers, now + Duration::from_secs(2)).poller_delta, -1);
}

#[test]
fn more_pollers_are_not_advised_against_a_rate_limit() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.offer(1, offer((0..9).map(|n| task(&n.to_string(), 3, n)).collect()), now);
    let mut deltas = Vec::new();
    for id in 1..=3 {
        let mut register = poll(id, 60_000);
        register.poll.as_mut().expect("set").tasks_per_second_max = Some(2.0);
        deltas.extend(
            brokers
                .register(register, now, 10_000_000_000)
                .iter()
                .map(|m| m.poller_delta),
        );
    }
    deltas.extend(
        brokers
            .wake(&key(), now + Duration::from_millis(500))
            .iter()
            .map(|m| m.poller_delta),
    );
    assert_eq!(deltas, [1, 1, 0]);
}

/// Registers eleven polls for three tasks of age `age_ms`, whose claims take `claim_time`. Returns the backlog hints.
fn drain(brokers: &mut Brokers, sticky: bool, age_ms: i64, now: Instant, claim_time: Duration) -> Vec<i64> {
    brokers.offer(
        1,
        offer(
            ["a", "b", "c"]
                .map(|run| OfferedTask {
                    sticky,
                    ..task(run, 3, 0)
                })
                .into(),
        ),
        now,
    );
    let matches: Vec<_> = (1..=11)
        .flat_map(|id| brokers.register(poll(id, 60_000), now, age_ms * 1_000_000))
        .collect();
    let hints = matches.iter().map(|matched| matched.backlog_count).collect();
    for matched in matches {
        brokers.settle(matched, Outcome::Started, now + claim_time);
    }
    hints
}

/// Fires all timers, replacing each withdrawn poll. Returns the time in milliseconds and the size of each withdrawal.
fn withdrawals(brokers: &mut Brokers, start: Instant) -> Vec<(u128, usize)> {
    let mut now = start;
    let mut ids = 100..;
    let mut withdrawals = Vec::new();
    while let Some((queue, pause)) = brokers.take_timers().pop() {
        now += pause;
        brokers.wake(&queue, now);
        let count = brokers.work.get_mut().withdrawn.drain(..).count();
        for id in ids.by_ref().take(count) {
            brokers.register(poll(id, 60_000), now, 0);
        }
        withdrawals.extend((count > 0).then(|| ((now - start).as_millis(), count)));
    }
    withdrawals
}

#[test]
fn a_sticky_burst_is_not_reported_and_no_poll_is_withdrawn() {
    let mut brokers = Brokers::default();
    let now = Instant::now();
    assert_eq!(drain(&mut brokers, true, 200, now, Duration::ZERO), [0, 0, 0]);
    assert_eq!(withdrawals(&mut brokers, now), []);
}

#[test]
fn polls_of_a_normal_queue_are_not_withdrawn() {
    let mut brokers = Brokers::default();
    let now = Instant::now();
    assert_eq!(drain(&mut brokers, false, 201, now, Duration::ZERO), [2, 1, 0]);
    assert_eq!(withdrawals(&mut brokers, now), []);
}

#[test]
fn after_a_sticky_hint_half_of_the_idle_polls_are_withdrawn_at_growing_intervals() {
    let mut brokers = Brokers::default();
    let now = Instant::now();
    assert_eq!(drain(&mut brokers, true, 201, now, Duration::ZERO), [2, 1, 0]);
    assert_eq!(
        withdrawals(&mut brokers, now),
        [250, 750, 1_750, 3_750, 7_750, 15_750].map(|at| (at, 4))
    );
    assert_eq!(brokers.queues[&key()].lock().pools[""].polls.len(), 8);
}

#[test]
fn withdrawals_count_from_the_end_of_a_slow_claim() {
    let mut brokers = Brokers::default();
    let now = Instant::now();
    drain(&mut brokers, true, 201, now, Duration::from_millis(200));
    assert_eq!(withdrawals(&mut brokers, now).first(), Some(&(450, 4)));
}

#[test]
fn the_backlog_hint_excludes_tasks_that_waiting_polls_will_take() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 60_000), now, 0);
    brokers.register(poll(2, 60_000), now, 0);
    let (matches, _) = brokers.offer(1, offer(vec![task("a", 3, 1), task("b", 3, 2), task("c", 3, 3)]), now);
    assert_eq!(matches.iter().map(|m| m.backlog_count).collect::<Vec<_>>(), [1, 1]);
}

#[test]
fn expired_and_canceled_polls_get_no_task() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 5), now, 0);
    brokers.register(poll(2, 5_000), now, 0);
    brokers.register(poll(3, 5_000), now, 0);
    brokers.cancel(&key(), 7, &[2]);
    let later = now + Duration::from_millis(10);
    let (matches, _) = brokers.offer(1, offer(vec![task("a", 3, 1)]), later);
    assert_eq!(matches.iter().map(|m| m.poll.poll_id).collect::<Vec<_>>(), [3]);
}

#[test]
fn returns_a_sticky_task_without_a_worker() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let sticky = || OfferedTask {
        sticky: true,
        ..task("a", 3, 1)
    };
    // A new broker gives workers time to register.
    assert!(brokers.offer(1, offer(vec![sticky()]), now).1.is_empty());
    assert_eq!(brokers.abandon(&key(), now).len(), 1);
    assert_eq!(brokers.offer(1, offer(vec![sticky()]), now).1.len(), 1);
    brokers.register(poll(1, 60_000), now, 0);
    let (matches, orphans) = brokers.offer(1, offer(vec![sticky()]), now);
    assert!(orphans.is_empty());
    // An unsettled match counts as a live worker, so settle it before the queue goes idle.
    for matched in matches {
        assert!(brokers.settle(matched, Outcome::Started, now).is_empty());
    }
    let later = now + STICKY_IDLE_TIMEOUT + Duration::from_secs(1);
    assert_eq!(brokers.offer(1, offer(vec![sticky()]), later).1.len(), 1);
}

#[test]
fn serves_a_worker_that_polls_after_announcing_its_shutdown() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let sticky = || OfferedTask {
        sticky: true,
        ..task("a", 3, 1)
    };
    brokers.register(poll(1, 60_000), now, 0);
    brokers.cancel(&key(), 7, &[1]);
    assert!(brokers.abandon(&key(), now).is_empty());
    brokers.register(poll(2, 60_000), now, 0);
    let (matches, orphans) = brokers.offer(1, offer(vec![sticky()]), now);
    assert_eq!((matches.len(), orphans.len()), (1, 0));
    for matched in matches {
        assert!(brokers.settle(matched, Outcome::Started, now).is_empty());
    }
    brokers.register(poll(3, 60_000), now, 0);
    brokers.cancel(&key(), 7, &[3]);
    assert_eq!(
        brokers.offer(1, offer(vec![sticky()]), now).1.len(),
        1,
        "the task is returned immediately"
    );
}

#[test]
fn a_shutdown_is_remembered_for_a_sticky_queue_that_was_never_polled() {
    let mut brokers = Brokers::default();
    let now = Instant::now();
    brokers.abandon(&key(), now);
    assert_eq!(
        brokers
            .offer(
                1,
                offer(vec![OfferedTask {
                    sticky: true,
                    ..task("a", 3, 1)
                }]),
                now
            )
            .1
            .len(),
        1
    );
}

#[test]
fn an_unknown_sticky_queue_has_no_worker_once_its_poll_is_overdue() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let sticky = || OfferedTask {
        sticky: true,
        is_poll_overdue: true,
        ..task("a", 3, 1)
    };
    assert_eq!(
        brokers.offer(1, offer(vec![sticky()]), now).1.len(),
        1,
        "it was never polled"
    );
    brokers.register(poll(1, 1_000), now, 0);
    let later = now + IDLE_RETENTION + Duration::from_secs(1);
    brokers.expire(later);
    assert_eq!(
        brokers.offer(1, offer(vec![sticky()]), later).1.len(),
        1,
        "the task is returned immediately"
    );
    // After queues move between nodes, workers get time to register.
    brokers.expire(later + IDLE_RETENTION);
    brokers.note_reassignment(later + IDLE_RETENTION);
    assert!(
        brokers
            .offer(1, offer(vec![sticky()]), later + IDLE_RETENTION)
            .1
            .is_empty()
    );
}

fn configs(queue_rate: Option<f32>, key_rate: Option<f32>) -> QueueConfigs {
    let limit = |rate: f32| RateLimitConfig {
        rate_limit: Some(RateLimit {
            requests_per_second: rate,
        }),
        ..RateLimitConfig::default()
    };
    let config = TaskQueueConfig {
        queue_rate_limit: queue_rate.map(limit),
        fairness_keys_rate_limit_default: key_rate.map(limit),
        fairness_weight_overrides: [("heavy".to_owned(), 3.0)].into(),
        ..TaskQueueConfig::default()
    };
    let key = key();
    Arc::new([((key.namespace_id, key.kind, key.name), Arc::new(config))].into())
}

#[test]
fn the_configured_rate_overrides_the_workers_rate() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    let mut register = poll(1, 1_000);
    register.poll.as_mut().expect("a poll").tasks_per_second_max = Some(5.0);
    assert!(brokers.register(register, now, 0).is_empty());
    let described = brokers.describe(&key(), now, 0);
    assert_eq!(
        (described.rate, described.rate_source),
        (Some(5.0), RateLimitSource::Worker as i32)
    );
    assert!(brokers.configure(&configs(Some(0.0), None), now).is_empty());
    assert!(
        brokers.offer(1, offer(vec![task("a", 3, 10)]), now).0.is_empty(),
        "a rate of zero blocks dispatch"
    );
    let described = brokers.describe(&key(), now, 0);
    assert_eq!(
        (described.rate, described.rate_source),
        (Some(0.0), RateLimitSource::Api as i32)
    );
    assert!(described.stats.expect("known").rate_limiting_active);
    assert_eq!(
        brokers.configure(&configs(None, None), now).len(),
        1,
        "the worker's limit applies again"
    );
    assert_eq!(brokers.describe(&key(), now, 0).rate, Some(5.0));
}

#[test]
fn a_fairness_key_has_its_weight_and_its_own_rate() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.configure(&configs(None, Some(1.0)), now);
    let of = |key: &str, n: i64| OfferedTask {
        fairness_key: key.into(),
        ..task(&format!("{key}{n}"), 3, n)
    };
    let weighty = |n| OfferedTask {
        fairness_weight: 2.0,
        ..of("weighty", n)
    };
    let tasks = (0..6)
        .flat_map(|n| [of("heavy", n), of("light", n), weighty(n)])
        .collect();
    brokers.offer(1, offer(tasks), now);
    let mut served = Vec::new();
    for id in 1..=18 {
        let matches = brokers.register(poll(id, 1_000), now, 0);
        served.extend(matches.into_iter().map(|matched| matched.task.fairness_key));
    }
    let count = |key: &str| served.iter().filter(|served| *served == key).count();
    let counts = (count("heavy"), count("light"), count("weighty"));
    assert_eq!(counts, (3, 1, 2), "a second's worth of each: {served:?}");
}

#[test]
fn a_new_sticky_queue_waits_for_its_first_poll_on_an_old_broker() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.note_reassignment(now);
    let later = now + IDLE_RETENTION;
    let sticky = || OfferedTask {
        sticky: true,
        ..task("a", 3, 1)
    };
    assert!(brokers.offer(1, offer(vec![sticky()]), later).1.is_empty());
    assert_eq!(brokers.register(poll(1, 60_000), later, 0).len(), 1);
}

/// Returns brokers limited to 30 queues in total and 20 per namespace, with a reserve of 2 per namespace.
fn small_broker() -> Brokers {
    let mut brokers = Brokers::default();
    brokers.capacity.node_max = 30;
    brokers.capacity.namespace_max = 20;
    brokers.capacity.namespace_reserve = 2;
    brokers
}

fn key_in(namespace: &str, number: u64) -> QueueKey {
    QueueKey {
        namespace_id: namespace.into(),
        name: number.to_string(),
        kind: 1,
    }
}

#[test]
fn evicts_unpolled_queues_and_requests_their_tasks_again() {
    let now = Instant::now();
    let mut brokers = small_broker();
    let offer_to = |queue| Offer {
        queue: Some(queue),
        ..offer(vec![task("a", 3, 1)])
    };
    for (namespace, queues) in [("junk", 100), ("more junk", 100), ("honest", 3)] {
        for number in 0..queues {
            brokers.offer(1, offer_to(key_in(namespace, number)), now);
        }
    }
    assert_eq!(brokers.queues.len(), 20 + 10 + 2);
    for (poll_id, queue) in [
        (1, key_in("honest", 2)),
        (2, key_in("junk", 0)),
        (3, key_in("junk", 99)),
    ] {
        assert!(
            brokers
                .register(
                    PollRegister {
                        queue: Some(queue.clone()),
                        ..poll(poll_id, 1_000)
                    },
                    now,
                    0
                )
                .is_empty()
        );
        assert_eq!(brokers.take_followup(), Some(Followup::RequestOffers(queue.clone())));
        assert_eq!(brokers.offer(1, offer_to(queue), now).0.len(), 1);
    }
    assert!(
        brokers.queues.contains_key(&key_in("honest", 0)),
        "only the largest namespace loses queues"
    );
}

#[test]
fn polls_beyond_the_limits_are_rejected_and_every_namespace_keeps_its_reserve() {
    let now = Instant::now();
    let mut brokers = small_broker();
    let accepted = |brokers: &mut Brokers, namespace, now| {
        let is_accepted = |number: &u64| {
            brokers.register(
                PollRegister {
                    queue: Some(key_in(namespace, *number)),
                    ..poll(*number, 1_000)
                },
                now,
                0,
            );
            !matches!(brokers.take_followup(), Some(Followup::Reject { node: 7, poll_id, .. }) if poll_id == *number)
        };
        (0..50).filter(is_accepted).count()
    };
    assert_eq!(
        ["a", "b", "c"].map(|namespace| accepted(&mut brokers, namespace, now)),
        [20, 10, 2]
    );
    brokers.expire(now + IDLE_RETENTION);
    assert_eq!(accepted(&mut brokers, "c", now + IDLE_RETENTION), 20);
}

#[test]
fn queues_and_fairness_keys_stay_within_the_memory_share_at_the_cost_of_their_own_namespace() {
    const BYTES_MAX: usize = 1 << 20;
    let now = Instant::now();
    let mut brokers = Brokers::new(CacheShare::alone(BYTES_MAX));
    let keyed = |number: i64| OfferedTask {
        fairness_key: number.to_string(),
        ..task(&number.to_string(), 3, number)
    };
    let offer_to = |queue, tasks| Offer {
        queue: Some(queue),
        ..offer((0..tasks).map(keyed).collect())
    };
    brokers.offer(1, offer_to(key(), 1), now);
    for number in 0..2_000 {
        let later = now + Duration::from_millis(number);
        brokers.offer(
            1,
            offer_to(key_in("junk", number), if number % 10 == 0 { 50 } else { 1 }),
            later,
        );
        assert!(brokers.bytes() <= BYTES_MAX / 4 * 5, "{} bytes", brokers.bytes());
    }
    assert_eq!(brokers.register(poll(1, 1_000), now, 0).len(), 1);
    assert!(
        brokers
            .register(
                PollRegister {
                    queue: Some(key_in("junk", 0)),
                    ..poll(2, 1_000)
                },
                now,
                0
            )
            .is_empty()
    );
    assert_eq!(
        brokers.take_followup(),
        Some(Followup::RequestOffers(key_in("junk", 0)))
    );

    assert_eq!(brokers.offer(1, offer_to(key_in("junk", 0), 2_000), now).0.len(), 1);
    brokers.expire(now);
    assert!(brokers.bytes() <= BYTES_MAX);
    assert_eq!(
        brokers
            .register(
                PollRegister {
                    queue: Some(key_in("junk", 0)),
                    ..poll(3, 1_000)
                },
                now,
                0
            )
            .len(),
        1
    );
    assert_eq!(
        brokers.take_followup(),
        Some(Followup::RequestOffers(key_in("junk", 0)))
    );
}

#[test]
fn repeated_offers_of_queues_that_do_not_fit_evict_nothing() {
    let now = Instant::now();
    let mut brokers = Brokers::new(CacheShare::alone(2 << 20));
    let offer_to = |brokers: &mut Brokers, queue, added| {
        let backlog = [(
            3,
            LevelBacklog {
                count: 1,
                oldest: 1,
                added,
            },
        )]
        .into();
        brokers.offer(
            1,
            Offer {
                queue: Some(queue),
                backlog,
                ..offer(vec![task("a", 3, 1)])
            },
            now,
        );
    };
    let held = |brokers: &Brokers| brokers.queues.keys().cloned().collect::<HashSet<_>>();
    for number in 0..2_000 {
        offer_to(&mut brokers, key_in("many", number), 1);
    }
    brokers.expire(now);
    let before = held(&brokers);
    for number in 0..2_000 {
        offer_to(&mut brokers, key_in("many", number), 0);
    }
    assert!(before.len() < 2_000 && held(&brokers) == before);

    offer_to(&mut brokers, key_in("many", 2_000), 1);
    offer_to(&mut brokers, key_in("few", 0), 0);
    assert!(held(&brokers).is_superset(&[key_in("many", 2_000), key_in("few", 0)].into()));
    let sticky = vec![OfferedTask {
        sticky: true,
        ..task("a", 3, 1)
    }];
    let backlog = [(3, LevelBacklog::default())].into();
    brokers.offer(
        1,
        Offer {
            queue: Some(key_in("many", 2_001)),
            backlog,
            ..offer(sticky)
        },
        now,
    );
    assert!(held(&brokers).contains(&key_in("many", 2_001)));
    let dropped = (0..)
        .map(|number| key_in("many", number))
        .find(|key| !before.contains(key));
    brokers.register(
        PollRegister {
            queue: dropped.clone(),
            ..poll(1, 1_000)
        },
        now,
        0,
    );
    assert_eq!(brokers.take_followup(), dropped.map(Followup::RequestOffers));
}

#[test]
fn expiry_visits_every_queue_in_batches_while_others_are_removed() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    for number in 0..3 * EXPIRE_BATCH as u64 {
        brokers.register(
            PollRegister {
                queue: Some(key_in("ns", number)),
                ..poll(number, 1_000)
            },
            now,
            0,
        );
    }
    let mut left = usize::MAX;
    let mut calls = 0;
    while left > 0 {
        left = brokers.expire_some(left, now + IDLE_RETENTION);
        brokers.remove(&key_in("ns", calls));
        calls += 1;
    }
    assert_eq!((calls, brokers.queues.len()), (3, 0));
}

#[test]
fn queues_that_a_shard_has_evicted_are_requested_when_they_are_polled() {
    let now = Instant::now();
    let mut brokers = Brokers::default();
    brokers.register(poll(1, 60_000), now, 0);
    assert_eq!(brokers.note_evicted(&["other".to_owned()], now), []);
    assert_eq!(brokers.note_evicted(&["ns".to_owned()], now), [key()]);
    brokers.register(
        PollRegister {
            queue: Some(key_in("ns", 1)),
            ..poll(2, 1_000)
        },
        now,
        0,
    );
    assert_eq!(brokers.take_followup(), Some(Followup::RequestOffers(key_in("ns", 1))));
}
