//! Runs two competing limiters against the permits of shards that split, over a network that loses and reorders
//! messages.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{CountPermits, Throttle};
use bristlecone_proto::record::Ballot;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::*;
use crate::matching::Limiter;

/// The shard map, which never shows a split.
const GROUPS: [u64; 3] = [0, 1, 2];
const KEYS: [&str; 3] = ["a", "b", "c"];
const QUEUE_MAX: usize = 4;
const KEY_MAX: usize = 2;

#[derive(Debug, Clone)]
enum Message {
    Count(usize, LimitOwner),
    Claim(usize, &'static str, Ticket),
    Report(u64, PermitReport),
}

struct Cluster {
    limit: Arc<ConcurrencyLimit>,
    queue: LimitedQueue,
    /// By node id.
    limiters: Vec<Limiter>,
    /// Both by group id.
    shards: Vec<Permits>,
    extents: Vec<Extent>,
    network: Vec<Message>,
    rng: StdRng,
    now: Instant,
    starts: i64,
    shards_max: usize,
}

fn entity() -> EntityKey {
    EntityKey::new("n", "w")
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let queue_max = Some(QUEUE_MAX as u32);
        let key_default_max = Some(KEY_MAX as u32);
        let limit = Arc::new(ConcurrencyLimit {
            queue_max,
            key_default_max,
            ..ConcurrencyLimit::default()
        });
        let now = Instant::now();
        let limiter = |node_id| Limiter::new(Arc::clone(&limit), Ballot { term: 1, node_id }, &GROUPS, now);
        let extent = |(group_id, (first_slot, end_slot))| Extent {
            group_id,
            generation: 1,
            first_slot,
            end_slot,
        };
        Self {
            limiters: vec![limiter(0), limiter(1)],
            limit,
            queue: LimitedQueue::new("n", "q"),
            shards: GROUPS.iter().map(|_| Permits::default()).collect(),
            extents: GROUPS
                .into_iter()
                .zip([(0, 341), (341, 682), (682, 1024)])
                .map(extent)
                .collect(),
            network: Vec::new(),
            rng: StdRng::seed_from_u64(seed),
            now,
            starts: 0,
            shards_max: GROUPS.len(),
        }
    }

    fn random_step(&mut self) {
        let node = self.rng.random_range(0..2);
        let group = self.rng.random_range(0..self.shards.len());
        if self.shards.len() < self.shards_max && self.rng.random_range(0..500) == 0 {
            self.split(group);
        }
        match self.rng.random_range(0..100) {
            0..10 => self.ask(node, Duration::from_millis(100)),
            10..30 => {
                let key = KEYS[self.rng.random_range(0..KEYS.len())];
                self.claim(node, group, key);
            }
            30..36 => self.end_one(group),
            36 => self.shards[group]
                .queues
                .values_mut()
                .for_each(|queue| queue.stream = None),
            37..40 => self.shards[group].announce(|_| node as u64),
            40 => self.limiters[node].recount(group as u64),
            _ if self.network.is_empty() => {}
            fate => {
                let message = self.network.swap_remove(self.rng.random_range(0..self.network.len()));
                if fate < 44 && !matches!(message, Message::Claim(..)) {
                    self.network.push(message.clone());
                }
                if fate < 97 {
                    self.deliver(message);
                }
            }
        }
        self.send_reports();
    }

    fn ask(&mut self, node: usize, after: Duration) {
        self.now += after;
        let Some(request) = self.limiters[node].take_request(&self.queue, self.now) else {
            return;
        };
        let asked = (0..self.shards.len()).filter(|group| is_asked_to_count(&request, *group as u64));
        self.network
            .extend(asked.map(|group| Message::Count(group, request.owner.unwrap())));
    }

    /// Gives the upper slots of a shard to a new one, with a copy of the owner and every other running attempt.
    fn split(&mut self, group: usize) {
        let parent = &mut self.shards[group];
        let mut child = Permits::default();
        for ((entity, run_id, event), permit) in parent.granted.clone().into_iter().step_by(2) {
            parent.on_row(&entity, &run_id, event, None);
            child.on_row(&entity, &run_id, event, Some(permit));
        }
        if let Some(queue) = parent.queues.get_mut(&self.queue) {
            queue.stream = None;
            child.queues.entry(self.queue.clone()).or_default().owner = queue.owner;
        }
        let whole = self.extents[group];
        let cut = whole.first_slot.midpoint(whole.end_slot);
        let generation = whole.generation + 1;
        self.extents[group] = Extent {
            end_slot: cut,
            generation,
            ..whole
        };
        self.extents.push(Extent {
            group_id: self.shards.len() as u64,
            first_slot: cut,
            generation,
            ..whole
        });
        self.shards.push(child);
    }

    fn claim(&mut self, node: usize, group: usize, key: &'static str) {
        let limiter = &mut self.limiters[node];
        if limiter.queue_throttle() == Throttle::None && limiter.has_room_for(key) && limiter.trusts(group as u64) {
            self.network
                .push(Message::Claim(group, key, limiter.issue(group as u64, key)));
        }
    }

    fn end_one(&mut self, group: usize) {
        if let Some((_, _, event)) = self.shards[group].granted.keys().next().cloned() {
            self.shards[group].on_row(&entity(), "r", event, None);
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Count(group, owner) => {
                self.shards[group].accept(&self.queue, owner);
            }
            Message::Claim(group, key, ticket) if self.shards[group].permits(&self.queue, &self.limit, &ticket) => {
                self.starts += 1;
                let permit = Permit {
                    task_queue: "q".into(),
                    fairness_key: key.into(),
                    ..Permit::default()
                };
                self.shards[group].on_row(&entity(), "r", self.starts, Some(permit));
                self.shards[group].redeem(self.queue.clone(), &ticket);
            }
            Message::Claim(group, _, ticket) => self.limiters[rank(ticket.ballot).1 as usize].recount(group as u64),
            Message::Report(node, report) => self.limiters[node as usize].on_report(report, self.now),
        }
    }

    fn send_reports(&mut self) {
        for (shard, extent) in self.shards.iter_mut().zip(&self.extents) {
            self.network.extend(
                shard
                    .take_reports(*extent)
                    .into_iter()
                    .map(|(to, report)| Message::Report(to, report)),
            );
        }
    }

    fn deliver_all(&mut self) {
        self.send_reports();
        while !self.network.is_empty() {
            let message = self.network.remove(0);
            self.deliver(message);
            self.send_reports();
        }
    }

    fn running(&self, key: Option<&str>) -> usize {
        let permits = self.shards.iter().flat_map(|shard| shard.granted.values());
        permits
            .filter(|permit| key.is_none_or(|key| permit.fairness_key == key))
            .count()
    }
}

#[test]
fn no_start_exceeds_a_limit_and_no_permit_leaks() {
    let mut starts = 0;
    for seed in 0..200 {
        let mut cluster = Cluster::new(seed);
        cluster.shards_max += if seed < 100 { 0 } else { 4 };
        for _ in 0..3_000 {
            cluster.random_step();
            assert!(cluster.running(None) <= QUEUE_MAX, "seed {seed}");
            assert!(
                KEYS.iter().all(|key| cluster.running(Some(key)) <= KEY_MAX),
                "seed {seed}"
            );
        }
        starts += cluster.starts;
        // Node 0 remains as the broker. It has seen the claims that were lost time out.
        cluster.deliver_all();
        for group in 0..cluster.shards.len() {
            cluster.limiters[0].recount(group as u64);
            (0..QUEUE_MAX).for_each(|_| cluster.end_one(group));
        }
        for _ in 0..4 {
            cluster.shards.iter_mut().for_each(|shard| shard.announce(|_| 0));
            cluster.ask(0, Duration::from_secs(2));
            cluster.deliver_all();
        }
        KEYS.iter().chain(&KEYS).for_each(|key| cluster.claim(0, 1, key));
        cluster.deliver_all();
        assert_eq!(cluster.running(None), QUEUE_MAX, "seed {seed}");
    }
    assert!(starts > 1_000, "only {starts} attempts started");
}

#[test]
fn a_lost_report_is_noticed_and_frees_its_permit() {
    let mut cluster = Cluster::new(0);
    cluster.ask(0, Duration::ZERO);
    cluster.deliver_all();
    cluster.claim(0, 1, "a");
    cluster.deliver_all();
    cluster.end_one(1);
    drop(cluster.shards[1].take_reports(cluster.extents[1]));
    assert_eq!(cluster.limiters[0].used(), 1);
    cluster.shards[1].announce(|_| 0);
    cluster.deliver_all();
    cluster.ask(0, Duration::from_secs(1));
    cluster.deliver_all();
    assert_eq!(cluster.limiters[0].used(), 0);
}

#[test]
fn no_ticket_is_issued_until_both_halves_of_a_split_are_counted() {
    let mut cluster = Cluster::new(0);
    cluster.ask(0, Duration::ZERO);
    cluster.deliver_all();
    for key in ["a", "b"] {
        cluster.claim(0, 1, key);
    }
    cluster.deliver_all();
    cluster.split(1);
    let state = |cluster: &Cluster| (cluster.limiters[0].queue_throttle(), cluster.limiters[0].used());
    assert_eq!(state(&cluster), (Throttle::None, 2));

    cluster.shards[1].announce(|_| 0);
    cluster.deliver_all();
    cluster.ask(0, Duration::from_secs(1));
    cluster.deliver_all();
    assert_eq!(state(&cluster), (Throttle::Counting, 1));

    // The limiter finds the new shard although that has not reported, and is not in the map.
    cluster.ask(0, Duration::from_secs(1));
    cluster.deliver_all();
    assert_eq!(state(&cluster), (Throttle::None, 2));
    assert_eq!(cluster.limiters[0].next_request(), None);
}

#[test]
fn a_permit_that_is_freed_during_the_read_is_not_counted() {
    let mut permits = Permits::unread();
    let mut read = Permits::default();
    for event in [5, 6] {
        read.on_row(
            &entity(),
            "r",
            event,
            Some(Permit {
                task_queue: "q".into(),
                fairness_key: "a".into(),
                ..Permit::default()
            }),
        );
    }
    permits.on_row(&entity(), "r", 5, None);
    assert!(permits.postpone_if_unread(vec![CountPermits::default()]).is_empty());
    assert_eq!(permits.finish_read(read).len(), 1);
    assert_eq!(permits.queues[&LimitedQueue::new("n", "q")].running["a"], 1);
}

#[test]
fn freeing_a_permit_twice_frees_no_other() {
    let mut permits = Permits::default();
    let permit = Permit {
        task_queue: "q".into(),
        fairness_key: "a".into(),
        ..Permit::default()
    };
    let other = EntityKey::new("n", "x");
    permits.on_row(&entity(), "r", 5, Some(permit.clone()));
    permits.on_row(&other, "s", 5, Some(permit));
    assert_eq!(
        permits.deletions(&entity()),
        [Row::Permit {
            run_id: "r".into(),
            scheduled_event_id: 5,
            permit: None
        }]
    );
    permits.on_row(&entity(), "r", 5, None);
    permits.on_row(&entity(), "r", 5, None);
    assert_eq!(permits.queues[&LimitedQueue::new("n", "q")].running["a"], 1);
    assert!((QUEUE_BYTES + PERMIT_BYTES..QUEUE_BYTES + 2 * PERMIT_BYTES).contains(&permits.bytes()));
    permits.on_row(&other, "s", 5, None);
    assert_eq!((permits.queues.len(), permits.bytes()), (0, 0));
}

#[test]
fn silent_attempts_are_bounded_for_each_worker_and_each_version() {
    let mut permits = Permits::default();
    let queue = LimitedQueue::new("n", "q");
    let mut granted = Vec::new();
    for worker in (0..=SILENT_WORKERS_MAX).map(|number| number.to_string()) {
        for event in 0..=i64::from(SILENT_ATTEMPTS_MAX) {
            if permits.wants_silent_attempt(&queue, "v1", &worker) {
                let busy_version = Some("v1".into());
                let busy_worker = worker.clone();
                let permit = Permit {
                    task_queue: "q".into(),
                    busy_version,
                    busy_worker,
                    ..Permit::default()
                };
                permits.on_row(&entity(), &worker, event, Some(permit));
                granted.push((worker.clone(), event));
            }
        }
    }
    assert_eq!(granted.len(), SILENT_WORKERS_MAX * SILENT_ATTEMPTS_MAX as usize);
    assert!(permits.wants_silent_attempt(&queue, "v2", "new"));

    for (worker, event) in granted.iter().filter(|(worker, _)| worker == "0") {
        assert!(!permits.wants_silent_attempt(&queue, "v1", "new"));
        permits.on_row(&entity(), worker, *event, None);
    }
    assert!(
        permits.wants_silent_attempt(&queue, "v1", "new"),
        "a worker's attempts have all ended"
    );
}
