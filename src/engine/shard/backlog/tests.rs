//! Tests a backlog against a real store: the order of offers, and that no task is lost.

mod spill;

use std::collections::BTreeSet;

use bristlecone_machine::Row;
use bristlecone_machine::entity::row::TaskKind;
use bristlecone_proto::node::LevelBacklog;
use bristlecone_proto::temporal::api::deployment::v1::worker_deployment_version_info::VersionTaskQueueInfo;
use bristlecone_proto::temporal::api::deployment::v1::{RoutingConfig, WorkerDeploymentVersionInfo};
use bristlecone_proto::temporal::api::taskqueue::v1::{RateLimit, RateLimitConfig, TaskQueueConfig};
use bristlecone_storage::state::keys::{Id, Key, META_SLOT, Slot};
use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::level::{FLOWS_MAX, OFFERED_MAX, WAITING_MAX};
use super::*;
use crate::metadata::deployments::is_in_ramp;
use crate::put_row::PutRow;
use crate::shard::rows;

const SLOTS: Slot = 7;
/// More tasks than fit into the in-memory window.
const MANY: i64 = 3 * WAITING_MAX as i64;

/// A backlog with its store. A task is identified by a number `n`: its event id is `n` and its schedule time `n / 3`.
struct Shard {
    store: RocksStore,
    backlog: Backlog,
    /// Refills that have been read but not yet passed back.
    in_flight_refills: Vec<Refill>,
    reported: BTreeMap<u32, LevelBacklog>,
    bytes_max: usize,
}

fn key(priority: u8, number: i64) -> TaskKey {
    let kind = TaskKind::Workflow;
    let queue = "q".into();
    let run_id = "r".into();
    TaskKey {
        kind,
        queue,
        version: String::new(),
        priority,
        scheduled: number / 3,
        run_id,
        scheduled_event_id: number,
    }
}

impl Shard {
    fn new() -> Self {
        Self::within(usize::MAX / 2)
    }

    fn within(bytes_max: usize) -> Self {
        let backlog = Backlog {
            share: CacheShare::alone(bytes_max),
            ..Backlog::default()
        };
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        Self {
            store,
            backlog,
            in_flight_refills: Vec::new(),
            reported: BTreeMap::new(),
            bytes_max,
        }
    }

    fn write(&mut self, priority: u8, number: i64, fairness_key: Option<&str>) {
        let task = fairness_key.map(|name| record::Task {
            fairness_key: name.into(),
            ..record::Task::default()
        });
        self.write_in("n", key(priority, number), task);
    }

    fn write_in(&mut self, namespace: &str, key: TaskKey, task: Option<record::Task>) {
        let number = key.scheduled_event_id;
        let mut batch = BatchBuilder::new();
        self.backlog.on_row(namespace, &number.to_string(), &key, task.clone());
        let entity = EntityId {
            namespace_id: namespace.into(),
            ..EntityId::default()
        };
        rows::write(
            (number % i64::from(SLOTS)) as Slot,
            &entity,
            &Row::Task { key, task },
            &mut batch,
        );
        self.store.write(&[batch.finish().unwrap()]).unwrap();
    }

    fn fill(&mut self, priority: u8, numbers: impl IntoIterator<Item = i64>, fairness_key: &str) {
        numbers
            .into_iter()
            .for_each(|number| self.write(priority, number, Some(fairness_key)));
    }

    fn begin_epoch(&mut self) {
        self.in_flight_refills.clear();
        let meta = Arc::clone(&self.backlog.meta);
        self.backlog = Backlog::unread(0..SLOTS, CacheShare::alone(self.bytes_max));
        self.backlog.reroute(&meta);
    }

    fn read_page(&mut self) -> Option<TaskPage> {
        self.backlog.next_page().map(|page| page.read(&self.store).unwrap())
    }

    fn finish_recovery(&mut self) {
        while let Some(page) = self.read_page() {
            self.backlog.add_page(page);
            self.backlog.trim();
        }
    }

    fn fail_over(&mut self) {
        self.begin_epoch();
        self.finish_recovery();
    }

    /// Returns the tasks offered after one batch. The rows read now are passed back in the next step.
    fn step(&mut self) -> Vec<OfferedTask> {
        for refill in self.in_flight_refills.drain(..) {
            self.backlog.refilled(refill);
        }
        let (offers, refills) = self.backlog.take_work(1);
        self.in_flight_refills = refills;
        for refill in &mut self.in_flight_refills {
            refill.read(&self.store, 0..SLOTS).unwrap();
        }
        if let Some(offer) = offers.last() {
            self.reported = offer.backlog.clone();
        }
        offers.into_iter().flat_map(|offer| offer.tasks).collect()
    }

    /// Steps until no refill is in flight, and returns all offered tasks.
    fn offers(&mut self) -> Vec<OfferedTask> {
        let mut tasks = self.step();
        while !self.in_flight_refills.is_empty() {
            tasks.extend(self.step());
        }
        tasks
    }

    fn numbers(&mut self) -> Vec<i64> {
        self.offers().iter().map(|task| task.scheduled_event_id).collect()
    }

    /// Deletes offered tasks until none are left, and returns their numbers in order.
    fn drain(&mut self) -> Vec<i64> {
        let mut all = Vec::new();
        loop {
            let tasks = self.offers();
            if tasks.is_empty() {
                assert!(self.backlog.queues.is_empty(), "the backlog should be empty");
                return all;
            }
            for task in tasks {
                self.write(task.priority as u8, task.scheduled_event_id, None);
                all.push(task.scheduled_event_id);
            }
        }
    }

    fn held(&self) -> usize {
        self.backlog
            .queues
            .values()
            .flat_map(|queue| queue.levels.values())
            .map(|level| level.held())
            .sum()
    }
}

/// Returns metadata in which the queue's current version is `shop:1`, and `shop:2` ramps at `percentage`.
fn ramp(percentage: f32) -> Arc<MetaView> {
    let version = |build: &str| bristlecone_machine::versioning::of_parts(("shop", build));
    let routing = RoutingConfig {
        current_deployment_version: version("1"),
        current_version_changed_time: Some(timestamp(1)),
        ramping_deployment_version: version("2"),
        ramping_version_percentage: percentage,
        ramping_version_percentage_changed_time: Some(timestamp(1)),
        ..RoutingConfig::default()
    };
    let queue = |kind| VersionTaskQueueInfo {
        name: "q".into(),
        r#type: task_kind(kind).into(),
    };
    let task_queue_infos = [TaskKind::Workflow, TaskKind::Activity].map(queue).into();
    let info = Some(WorkerDeploymentVersionInfo {
        task_queue_infos,
        ..Default::default()
    });
    let mut batch = BatchBuilder::new();
    let deployment = record::Deployment {
        routing: Some(routing),
        ..Default::default()
    };
    batch.put_row(
        META_SLOT,
        &Key::Deployment {
            namespace: Id::new("n"),
            name: "shop".into(),
        },
        &deployment,
    );
    for build in ["1", "2"] {
        let key = Key::DeploymentVersion {
            namespace: Id::new("n"),
            name: "shop".into(),
            build: build.into(),
        };
        batch.put_row(
            META_SLOT,
            &key,
            &record::DeploymentVersion {
                info: info.clone(),
                ..Default::default()
            },
        );
    }
    Arc::new(MetaView::default().after(1, &batch.finish().unwrap()).unwrap())
}

#[test]
fn a_version_without_workers_delays_no_other() {
    for fails_over in [false, true] {
        let mut shard = Shard::new();
        shard.backlog.reroute(&ramp(0.0));
        let task = |number: i64| {
            Some(record::Task {
                workflow_id: number.to_string(),
                ..record::Task::default()
            })
        };
        let pinned = |number| TaskKey {
            version: "shop:0".into(),
            ..key(1, number)
        };
        (0..600).for_each(|number| shard.write_in("n", pinned(number), task(number)));
        (600..MANY).for_each(|number| shard.write_in("n", key(3, number), task(number)));
        if fails_over {
            shard.fail_over();
        }
        // Only the ramping version has workers. The last change arrives while rows are being read.
        let mut served = BTreeSet::new();
        for percentage in [1.0, 60.0, 99.0] {
            shard.backlog.reroute(&ramp(percentage));
            loop {
                shard.backlog.reoffer_queue(&queue("n", "q"));
                let mut tasks = shard.step();
                tasks.retain(|task| task.target_version == "shop:2");
                for task in &tasks {
                    assert!(served.insert(task.scheduled_event_id));
                    shard.write(3, task.scheduled_event_id, None);
                }
                let is_reading = !shard.in_flight_refills.is_empty();
                if (percentage == 60.0 && is_reading) || (tasks.is_empty() && !is_reading) {
                    break;
                }
            }
            let in_ramp = (600..MANY).filter(|number| is_in_ramp(&number.to_string(), percentage));
            assert!(
                percentage == 60.0 || served.iter().copied().eq(in_ramp),
                "{percentage} %"
            );
        }
    }
}

#[test]
fn each_version_reports_its_own_tasks_also_of_those_that_are_not_in_memory() {
    let mut shard = Shard::new();
    shard.backlog.reroute(&ramp(0.0));
    let task = |number: i64| {
        Some(record::Task {
            workflow_id: number.to_string(),
            ..record::Task::default()
        })
    };
    (0..MANY).for_each(|number| shard.write_in("n", key(3, number), task(number)));
    let mut left = BTreeSet::from_iter(0..MANY);
    for percentage in [10.0, 50.0, 0.5, 100.0] {
        shard.backlog.reroute(&ramp(percentage));
        shard.offers();
        let is_ramped = |number: &i64| is_in_ramp(&number.to_string(), percentage);
        for number in Vec::from_iter(left.iter().rev().copied().filter(is_ramped).take(50)) {
            left.remove(&number);
            shard.write(3, number, None);
        }
        let offer = shard.backlog.take_work(1);
        let counts = offer.0[0]
            .version_backlogs
            .iter()
            .map(|version| version.backlog.unwrap().count as usize);
        let ramped = left.iter().filter(|number| is_ramped(number)).count();
        let expected = [left.len() - ramped, ramped].into_iter().filter(|count| *count > 0);
        assert_eq!(Vec::from_iter(counts), Vec::from_iter(expected), "{percentage} %");
        offer.1.into_iter().for_each(|refill| shard.backlog.refilled(refill));
    }
}

#[test]
fn only_tasks_that_vanish_without_a_dispatch_are_reported() {
    let mut shard = Shard::new();
    shard.fill(3, 0..3, "");
    shard.offers();
    for (number, is_dispatched, reported) in [(0, true, 3), (1, false, 1), (2, false, 0)] {
        shard.write(3, number, None);
        if is_dispatched {
            shard.backlog.on_dispatched(&queue("n", "q"));
        }
        shard.offers();
        assert_eq!(shard.reported[&3].count, reported);
    }
}

#[test]
fn a_scan_lists_every_shared_queue_and_counts_a_long_one_in_part() {
    let mut shard = Shard::new();
    shard.fill(3, 0..MANY, "");
    for (number, name, sticky) in [
        (1, "a", false),
        (2, "b", true),
        (3, "r", false),
        (4, "r", false),
        (5, "s", false),
    ] {
        let task = record::Task {
            sticky,
            ..record::Task::default()
        };
        shard.write_in(
            "n",
            TaskKey {
                queue: name.into(),
                ..key(3, number)
            },
            Some(task),
        );
    }
    let selection = bristlecone_proto::node::QueueSelection {
        namespace_id: "n".into(),
        limit: 3,
        ..Default::default()
    };
    let held = shard
        .backlog
        .list(selection.clone(), 0..SLOTS, &crate::shard::permits::Permits::default())
        .page;
    for (known, count) in [(Default::default(), 256 * u64::from(SLOTS)), (held, MANY as u64)] {
        let page = scan_queues(&shard.store, 0..SLOTS, &MetaView::default(), &selection, known).unwrap();
        let listed = page.queues.iter().map(|queue| {
            (
                queue.name.as_str(),
                queue.versions[""].backlog_count,
                queue.is_lower_bound,
            )
        });
        assert_eq!(
            Vec::from_iter(listed),
            [("a", 1, false), ("q", count, true), ("r", 2, false)]
        );
        assert!(page.has_more);
    }
}

#[test]
fn offers_urgent_tasks_despite_a_full_window() {
    let mut shard = Shard::new();
    shard.fill(3, 0..600, "");
    assert_eq!(shard.numbers().len(), OFFERED_MAX);
    shard.fill(3, [600], "");
    assert!(shard.numbers().is_empty());
    shard.fill(2, 601..1_300, "");
    assert_eq!(shard.numbers().len(), OFFERED_MAX);
    shard.fill(1, [1_300], "");
    assert_eq!(shard.numbers(), [1_300]);
}

#[test]
fn orders_a_long_queue_by_priority_and_age_across_failover() {
    for fails_over in [false, true] {
        let mut shard = Shard::new();
        shard.fill(9, 0..MANY, "");
        shard.fill(2, MANY..2 * MANY, "");
        if fails_over {
            shard.fail_over();
        }
        assert!(shard.held() <= 2 * WAITING_MAX);
        assert_eq!(shard.drain(), Vec::from_iter((MANY..2 * MANY).chain(0..MANY)));
    }
}

#[test]
fn a_flood_on_one_fairness_key_does_not_block_another() {
    for fails_over in [false, true] {
        let mut shard = Shard::new();
        shard.fill(3, 0..MANY, "flood");
        shard.offers();
        shard.fill(3, MANY..2 * MANY, "late");
        if fails_over {
            shard.fail_over();
        }
        // No task of the flood is consumed, as if its key were rate limited.
        let mut gone = Vec::new();
        while gone.len() < MANY as usize {
            let late: Vec<i64> = shard.numbers().into_iter().filter(|number| *number >= MANY).collect();
            assert!(!late.is_empty(), "after {} tasks", gone.len());
            for number in &late {
                shard.write(3, *number, None);
            }
            gone.extend(late);
        }
        assert_eq!(gone, Vec::from_iter(MANY..2 * MANY));
    }
}

#[test]
fn counts_unoffered_tasks_by_priority() {
    let mut shard = Shard::new();
    shard.fill(1, 0..MANY, "");
    shard.offers();
    shard.fill(4, 3 * MANY..5 * MANY, "");
    assert!(shard.offers().is_empty());
    let urgent = LevelBacklog {
        count: MANY as u64,
        oldest: 0,
        added: 0,
    };
    let other = LevelBacklog {
        count: 2 * MANY as u64,
        oldest: MANY,
        added: 2 * MANY as u32,
    };
    assert_eq!(shard.reported, [(1, urgent), (4, other)].into());
}

#[test]
fn a_speculative_task_is_not_forgotten_in_a_long_queue() {
    let mut shard = Shard::new();
    shard.fill(3, 0..MANY, "");
    shard
        .backlog
        .on_speculative("n", "", &key(3, MANY), Some(record::Task::default()));
    assert!(shard.drain().contains(&MANY));
}

#[test]
fn taken_tasks_do_not_occupy_the_offer_window() {
    let mut shard = Shard::new();
    shard.fill(3, 0..MANY, "");
    for first in (0..MANY).step_by(OFFERED_MAX) {
        let offered = shard.numbers();
        assert_eq!(offered, Vec::from_iter((first..).take(OFFERED_MAX)));
        for number in offered {
            shard.backlog.take("n", key(3, number), || None);
        }
    }
    shard.backlog.give_back("r", 7);
    assert_eq!(shard.numbers(), [7]);
}

#[test]
fn the_first_page_offers_the_oldest_tasks_of_every_queue_and_the_last_completes_the_count() {
    let mut shard = Shard::new();
    shard.fill(3, 0..MANY, "");
    shard.write_in("other", key(3, MANY + 3), Some(record::Task::default()));
    shard.begin_epoch();
    let page = shard.read_page().unwrap();
    shard.backlog.add_page(page);
    let first = shard.numbers();
    assert!(shard.backlog.is_recovering() && first.contains(&0) && first.contains(&(MANY + 3)));
    shard.write_in("other", key(3, MANY + 3), None);
    let page = shard.read_page().unwrap();
    shard.backlog.add_page(page);
    assert!(
        shard.step().is_empty() && shard.reported[&3].count > WAITING_MAX as u64,
        "each page raises the count"
    );
    shard.fill(3, MANY..MANY + 100, "");
    shard.finish_recovery();
    shard.offers();
    assert_eq!(shard.reported[&3].count, MANY as u64 + 100);
}

#[test]
fn a_late_page_offers_no_task_that_was_deleted_or_taken() {
    let mut shard = Shard::new();
    shard.fill(3, 0..4, "");
    shard.begin_epoch();
    let page = shard.read_page().unwrap();
    shard.write(3, 1, None);
    shard.backlog.take("n", key(3, 2), || Some(record::Task::default()));
    shard.backlog.add_page(page);
    assert_eq!(shard.numbers(), [0, 3]);
    shard.backlog.give_back("r", 2);
    assert_eq!(shard.numbers(), [2]);
}

#[tokio::test(start_paused = true)]
async fn many_recovered_queues_are_offered_at_the_rate_of_a_round_and_announced() {
    let mut shard = Shard::new();
    for number in 0..1_000 {
        shard.write_in(
            "n",
            TaskKey {
                queue: number.to_string(),
                ..key(3, number)
            },
            Some(record::Task::default()),
        );
    }
    shard.fail_over();
    assert_eq!(shard.numbers().len(), REOFFER_QUEUES);
    assert_eq!(shard.backlog.take_announcement(), ["n"]);
}

#[tokio::test(start_paused = true)]
async fn a_polled_queue_waits_neither_for_a_round_nor_for_the_end_of_a_long_scan() {
    let mut shard = Shard::new();
    for number in 0..1_000 {
        shard.write_in(
            "n",
            TaskKey {
                queue: number.to_string(),
                ..key(3, number)
            },
            Some(record::Task::default()),
        );
    }
    // Slot 2 is read once the backlog has too many queues to offer at once.
    shard.write_in("polled", key(3, 1_003), Some(record::Task::default()));
    shard.backlog = Backlog::unread_in_pages(0..SLOTS, CacheShare::alone(shard.bytes_max), 60);
    while !shard.backlog.take_announcement().iter().any(|id| id == "polled") {
        let page = shard.read_page().unwrap();
        shard.backlog.add_page(page);
        assert!(!shard.numbers().contains(&1_003), "the round does not advance");
    }
    assert!(shard.backlog.is_recovering());
    shard.backlog.reoffer_queue(&queue("polled", "q"));
    assert_eq!(shard.numbers(), [1_003]);
}

#[test]
fn a_queue_that_is_evicted_and_reloaded_during_a_scan_offers_each_task_once() {
    let mut shard = Shard::new();
    shard.fill(1, 0..700, "a");
    shard.fill(2, 700..1_400, "b");
    shard.backlog = Backlog::unread_in_pages(0..SLOTS, CacheShare::alone(0), 20);
    let mut claimed = BTreeSet::new();
    loop {
        // The page is out of date by the time that it is added.
        let page = shard.read_page();
        shard.backlog.on_poll(&queue("n", "q"));
        let tasks = shard.offers();
        for task in &tasks {
            assert!(
                claimed.insert(task.scheduled_event_id),
                "{} is offered again",
                task.scheduled_event_id
            );
            shard.write(task.priority as u8, task.scheduled_event_id, None);
        }
        match page {
            Some(page) => shard.backlog.add_page(page),
            None if tasks.is_empty() => break,
            None => {}
        }
    }
    assert_eq!(claimed, BTreeSet::from_iter(0..1_400));
}

/// Writes, overwrites and deletes rows during refills and scans, with few fairness keys and with more keys than flows.
#[test]
fn offers_exactly_the_stored_rows() {
    for (seed, keys) in (0..).zip([1, 3, 100, 4 * FLOWS_MAX]) {
        let mut shard = Shard::new();
        let mut rng = StdRng::seed_from_u64(seed);
        let mut rows = BTreeSet::new();
        for round in 0..60 {
            let page = shard.read_page();
            for _ in 0..1_500 {
                let number = rng.random_range(0..(round + 1) * 1_000);
                let name = if rng.random_bool(0.5) {
                    0
                } else {
                    rng.random_range(0..keys)
                };
                if rng.random_bool(0.7) {
                    rows.insert(number);
                    shard.write(3, number, Some(&name.to_string()));
                } else if rows.remove(&number) {
                    shard.write(3, number, None);
                }
            }
            if let Some(page) = page {
                shard.backlog.add_page(page);
            }
            for number in shard.step().iter().map(|task| task.scheduled_event_id) {
                assert!(rows.contains(&number), "{number} is offered and has no row");
                match rng.random_range(0..50) {
                    0 => shard.backlog.on_stale_claim("n", &key(3, number), 0, 0),
                    1..20 => {
                        rows.remove(&number);
                        shard.write(3, number, None);
                    }
                    _ => {}
                }
            }
            if round == 40 {
                shard.begin_epoch();
            } else {
                shard.backlog.reoffer();
            }
        }
        assert!(!shard.backlog.is_recovering());
        let mut drained = shard.drain();
        drained.sort_unstable();
        assert!(drained.len() > WAITING_MAX);
        assert_eq!(drained, Vec::from_iter(rows), "{keys} keys");
    }
}

#[tokio::test(start_paused = true)]
async fn reoffers_are_rate_limited_and_fair_between_namespaces() {
    let mut backlog = Backlog::default();
    for (namespace, queues) in [("busy", 1_000), ("quiet", 3)] {
        for number in 0..queues {
            let key = TaskKey {
                queue: number.to_string(),
                ..key(3, number)
            };
            backlog.on_row(namespace, "", &key, Some(record::Task::default()));
        }
    }
    assert_eq!(backlog.take_work(1).0.len(), 1_003, "new tasks are offered immediately");
    backlog.reoffer();
    let first = backlog.take_work(1).0;
    let quiet = first
        .iter()
        .filter(|offer| offer.queue.as_ref().unwrap().namespace_id == "quiet");
    assert_eq!((first.len(), quiet.count()), (REOFFER_QUEUES, 3));
    assert!(backlog.take_work(1).0.is_empty(), "the next ones wait");
    let mut offered = vec![first.len()];
    while let Some(at) = backlog.next_reoffer() {
        tokio::time::sleep_until(at).await;
        offered.push(backlog.take_work(1).0.len());
    }
    assert_eq!(offered, [256, 256, 256, 235]);
}

#[tokio::test(start_paused = true)]
async fn a_digest_replaces_the_offers_unless_they_are_sticky_or_a_full_round_is_due() {
    for (sticky, is_full, offered_again) in [(false, false, 0), (true, false, 1), (false, true, 1)] {
        let mut backlog = Backlog::default();
        backlog.on_row(
            "n",
            "",
            &key(2, 9),
            Some(record::Task {
                sticky,
                attempt: 4,
                stamp: 5,
                ..record::Task::default()
            }),
        );
        backlog.take_work(1);
        if is_full {
            backlog.reoffer();
        }
        backlog.send_digests();
        let offer = backlog.take_work(1).0.pop().unwrap();
        let identity = TaskIdentity {
            run_id: "r",
            event: 9,
            scheduled: 3,
            priority: 2,
            attempt: 4,
            stamp: 5,
        };
        assert_eq!(offer.digest, vec![identity.fingerprint(""); 1 - offered_again]);
        assert_eq!((offer.tasks.len(), offer.backlog[&2].count), (offered_again, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drained_backlog_is_idle_once_a_round_has_released_its_memory() {
    let mut backlog = Backlog::default();
    for task in [Some(record::Task::default()), None] {
        backlog.on_row("n", "", &key(3, 1), task);
        backlog.take_work(1);
        assert!(!backlog.is_idle());
    }
    backlog.send_digests();
    assert!(backlog.take_work(1).0.is_empty());
    assert!(backlog.is_idle() && backlog.next_reoffer().is_none());
}

#[test]
fn a_task_that_is_offered_early_is_not_offered_again_unless_its_claim_is_released() {
    let mut backlog = Backlog::default();
    let meta = Arc::<MetaView>::default();
    backlog.reroute(&meta);
    for (number, is_released) in [(1, false), (2, true)] {
        backlog.on_row("n", "", &key(3, number), Some(record::Task::default()));
        assert_eq!(
            backlog.take_early_offers(1, &meta).pop().map(|offer| offer.tasks.len()),
            Some(1)
        );
        if is_released {
            backlog.on_misrouted_claim("n", &key(3, number));
        }
        assert_eq!(backlog.take_work(1).0.len(), usize::from(is_released));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_during_a_walk_of_many_queues() {
    let mut backlog = Backlog::default();
    for number in 0..=SHORT_WALK_QUEUES {
        backlog.queue(queue("n", &number.to_string()));
    }
    let walk = tokio::spawn(async move {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        backlog.walk(|_| receiver.recv_timeout(Duration::from_secs(60)))
    });
    walk.await.unwrap().expect("the walk blocked the only runtime thread");
}

fn queue(namespace: &str, name: &str) -> QueueKey {
    QueueKey {
        namespace_id: namespace.into(),
        name: name.into(),
        kind: task_kind(TaskKind::Workflow).into(),
    }
}

#[tokio::test(start_paused = true)]
async fn many_queues_stay_within_the_share_and_each_is_offered_when_it_is_polled() {
    const BYTES_MAX: usize = 200_000;
    let name = |number: i64| format!("{number:0500}");
    for fails_over in [false, true] {
        let mut shard = Shard::within(BYTES_MAX);
        shard.write_in("quiet", key(3, 0), Some(record::Task::default()));
        for number in 1..600 {
            let key = TaskKey {
                queue: name(number),
                ..key(1 + (number % 5) as u8, number)
            };
            shard.write_in("n", key, Some(record::Task::default()));
            assert!(shard.numbers().contains(&number), "a new task is always offered");
            assert!(shard.backlog.bytes() <= BYTES_MAX / 8 * 9);
        }
        if fails_over {
            shard.fail_over();
        } else {
            shard.backlog.reoffer();
        }
        assert!(shard.backlog.bytes() <= BYTES_MAX / 8 * 9);
        assert!(shard.numbers().contains(&0), "the other namespace keeps its queue");
        assert_eq!(
            shard.backlog.take_announcement(),
            if fails_over { vec!["n", "quiet"] } else { vec!["n"] }
        );
        for number in 1..600 {
            shard.backlog.reoffer_queue(&queue("n", &name(number)));
            shard.backlog.on_poll(&queue("n", &name(number)));
            assert_eq!(shard.numbers(), [number]);
        }
    }
}

#[test]
fn a_long_queue_is_narrowed_and_keeps_its_order() {
    const BYTES_MAX: usize = 600_000;
    for fails_over in [false, true] {
        let mut shard = Shard::within(BYTES_MAX);
        shard.fill(3, 0..5_000, "");
        if fails_over {
            shard.fail_over();
            assert!(shard.backlog.bytes() <= BYTES_MAX);
        }
        assert_eq!(shard.drain(), Vec::from_iter(0..5_000));
        assert!(!shard.backlog.evicted.has_namespace("n"));
    }
}

#[test]
fn a_queue_that_never_fits_is_drained_by_its_claims() {
    let mut shard = Shard::within(0);
    for number in 0..1_500 {
        shard.write(1 + (number % 2) as u8, number, Some(&(number % 700).to_string()));
    }
    shard
        .backlog
        .on_speculative("n", "", &key(3, 1_500), Some(record::Task::default()));
    let mut claimed = BTreeSet::new();
    loop {
        let tasks = shard.offers();
        if tasks.is_empty() {
            break;
        }
        for task in tasks {
            let priority = task.priority as u8;
            let number = task.scheduled_event_id;
            assert!(claimed.insert(number), "{number} is offered again after its start");
            shard.backlog.on_poll(&queue("n", "q"));
            if number % 10 == 0 {
                shard
                    .backlog
                    .take("n", key(priority, number), || Some(record::Task::default()));
            } else {
                shard.write(priority, number, None);
            }
        }
    }
    assert_eq!(claimed, BTreeSet::from_iter(0..=1_500));
}

#[test]
fn a_key_at_its_rate_limit_blocks_neither_lower_priorities_nor_the_overflow_flow() {
    let mut shard = Shard::new();
    let limit = RateLimitConfig {
        rate_limit: Some(RateLimit {
            requests_per_second: 1.0,
        }),
        ..Default::default()
    };
    let config = TaskQueueConfig {
        fairness_keys_rate_limit_default: Some(limit),
        ..Default::default()
    };
    let mut batch = BatchBuilder::new();
    let kind = task_kind(TaskKind::Activity) as u8;
    batch.put_row(
        META_SLOT,
        &Key::QueueConfig {
            namespace: Id::new("n"),
            kind,
            queue: "q".into(),
        },
        &config,
    );
    shard.backlog.reroute(&Arc::new(
        MetaView::default().after(1, &batch.finish().unwrap()).unwrap(),
    ));
    let write = |shard: &mut Shard, priority, number, name: Option<String>| {
        let task = name.map(|fairness_key| record::Task {
            fairness_key,
            ..record::Task::default()
        });
        shard.write_in(
            "n",
            TaskKey {
                kind: TaskKind::Activity,
                ..key(priority, number)
            },
            task,
        );
    };
    let flows = FLOWS_MAX as i64;
    (0..flows).for_each(|number| write(&mut shard, 1, number, Some(format!("key-{number}"))));
    (flows..MANY).for_each(|number| write(&mut shard, 1, number, Some("saturated".into())));
    write(&mut shard, 1, MANY, Some("late".into()));
    write(&mut shard, 2, MANY + 1, Some("less urgent".into()));

    let mut offered = shard.offers();
    assert!(
        [MANY, MANY + 1]
            .iter()
            .all(|number| offered.iter().any(|task| task.scheduled_event_id == *number))
    );
    assert!(shard.held() < WAITING_MAX);
    let mut left: BTreeSet<i64> = (0..MANY + 2).collect();
    while !offered.is_empty() {
        for task in offered.iter().filter(|task| left.remove(&task.scheduled_event_id)) {
            write(&mut shard, task.priority as u8, task.scheduled_event_id, None);
        }
        offered = shard.offers();
    }
    assert!(left.is_empty(), "{} tasks were never offered", left.len());
}
