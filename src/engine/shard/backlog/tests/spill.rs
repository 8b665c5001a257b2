//! Tests spilled flows, with the test in the role of the broker.

use bristlecone_proto::node::{FlowKey, SpillRequest};
use bristlecone_storage::state::keys::slot_of;

use super::*;

/// A shard with one limited activity queue.
struct Limited {
    shard: Shard,
    /// Workflow ids in the slot that the shard uses for the tasks with this index, modulo their number.
    ids: Vec<String>,
    /// The tasks on offer, by number.
    offered: BTreeMap<i64, OfferedTask>,
    /// The flows that are reported as spilled, as their key and their side of the ramp.
    spilled: BTreeSet<(String, bool)>,
}

fn activities() -> QueueKey {
    QueueKey {
        kind: task_kind(TaskKind::Activity).into(),
        ..queue("n", "q")
    }
}

impl Limited {
    fn within(bytes_max: usize) -> Self {
        let mut candidates = (0..).map(|number: u32| number.to_string());
        let ids = (0..3 * SLOTS)
            .filter_map(|index| candidates.find(|id| slot_of("n", id) == index % SLOTS))
            .collect();
        let mut shard = Shard::within(bytes_max);
        let mut limits = ConcurrencyLimits::default();
        limits.put("n".into(), "q".into(), record::ConcurrencyLimit::default());
        shard.backlog.set_limits(&limits);
        Self {
            shard,
            ids,
            offered: BTreeMap::new(),
            spilled: BTreeSet::new(),
        }
    }

    fn write(&mut self, number: i64, fairness_key: Option<String>) {
        let workflow_id = self.ids[number as usize % self.ids.len()].clone();
        let task = fairness_key.map(|fairness_key| record::Task {
            workflow_id,
            fairness_key,
            ..Default::default()
        });
        self.offered.remove(&number);
        self.shard.write_in(
            "n",
            TaskKey {
                kind: TaskKind::Activity,
                scheduled: 100 * number,
                ..key(3, number)
            },
            task,
        );
    }

    /// Asks for one step in which the keys that `is_at_limit` accepts are spilled, and all others recalled. Returns
    /// whether the shard did anything.
    fn step(&mut self, is_at_limit: impl Fn(&str) -> bool, recalls: bool) -> bool {
        let flow = |name: &str, is_ramped| FlowKey {
            fairness_key: name.into(),
            priority: 3,
            is_ramped,
            ..FlowKey::default()
        };
        let blocked = self.offered.values().filter(|task| is_at_limit(&task.fairness_key));
        let spill = blocked.map(|task| flow(&task.fairness_key, task.is_ramped)).collect();
        let freed = self
            .spilled
            .iter()
            .take_while(|_| recalls)
            .filter(|(name, _)| !is_at_limit(name));
        let recall = freed.map(|(name, is_ramped)| flow(name, *is_ramped)).collect();
        self.shard.backlog.on_spill_request(SpillRequest {
            queue: Some(activities()),
            group_id: 1,
            spill,
            recall,
        });

        let tasks = self.shard.step();
        let changes = self.shard.backlog.take_spill_changes();
        let is_busy = !(tasks.is_empty() && changes.is_empty() && self.shard.in_flight_refills.is_empty());
        self.offered
            .extend(tasks.into_iter().map(|task| (task.scheduled_event_id, task)));
        for change in changes.into_iter().flat_map(|(_, flows)| flows) {
            let flow = change.flow.map(|flow| (flow.fairness_key, flow.is_ramped)).unwrap();
            if change.tasks.is_some() {
                self.offered
                    .retain(|_, task| task.is_ramped != flow.1 || task.fairness_key != flow.0);
                self.spilled.insert(flow);
            } else {
                self.spilled.remove(&flow);
            }
        }
        is_busy
    }

    /// Steps until the shard is idle, and returns the numbers of the tasks on offer whose keys have room.
    fn settle(&mut self, is_at_limit: impl Fn(&str) -> bool) -> Vec<i64> {
        self.step(&is_at_limit, true);
        let mut busy_steps = 0;
        while self.step(&is_at_limit, false) {
            busy_steps += 1;
            assert!(busy_steps < 10_000, "the shard never becomes idle");
        }
        self.offered
            .iter()
            .filter(|(_, task)| !is_at_limit(&task.fairness_key))
            .map(|(number, _)| *number)
            .collect()
    }

    /// Starts tasks until no key with room has any, and returns their numbers in order.
    fn drain(&mut self, is_at_limit: impl Fn(&str) -> bool) -> Vec<i64> {
        let mut all = Vec::new();
        while let numbers @ [_, ..] = self.settle(&is_at_limit).as_slice() {
            for number in numbers {
                self.write(*number, None);
            }
            all.extend(numbers);
        }
        all
    }
}

#[test]
fn a_key_with_room_is_offered_behind_a_hundred_thousand_at_their_limit() {
    const KEYS: i64 = 100_000;
    let mut limited = Limited::within(2 << 20);
    (0..=KEYS).for_each(|number| limited.write(number, Some(number.to_string())));
    assert_eq!(limited.settle(|name| name != "100000"), [KEYS]);
    assert!(limited.shard.held() < FLOWS_MAX && limited.shard.backlog.spilled_bytes() < 256 * KEYS as usize);

    limited.write(KEYS + 1, Some("70000".into()));
    limited.step(|name| name != "70000", true);
    let [refill] = limited.shard.in_flight_refills.as_slice() else {
        panic!("a recall needs one read")
    };
    assert!(refill.flows.is_empty(), "a recall needs no scan");
    assert_eq!(limited.drain(|name| name != "70000"), [70_000, KEYS + 1]);
}

#[test]
fn a_flood_of_one_key_leaves_the_overflow_flow_and_keeps_its_order() {
    let mut limited = Limited::within(usize::MAX / 2);
    let flows = FLOWS_MAX as i64;
    (0..flows).for_each(|number| limited.write(number, Some(number.to_string())));
    (flows..MANY).for_each(|number| limited.write(number, Some("flood".into())));
    limited.write(MANY, Some("late".into()));
    let less_urgent = TaskKey {
        kind: TaskKind::Activity,
        ..key(4, MANY + 1)
    };
    limited.shard.write_in(
        "n",
        less_urgent,
        Some(record::Task {
            fairness_key: "late".into(),
            ..Default::default()
        }),
    );
    assert_eq!(limited.settle(|name| name != "late"), [MANY, MANY + 1]);
    assert_eq!(limited.shard.reported[&3].count, MANY as u64 + 1);
    assert_eq!(limited.drain(|name| name != "flood"), Vec::from_iter(flows..MANY));
}

#[test]
fn no_task_is_lost_while_limits_tasks_and_the_ramp_change() {
    for (seed, bytes_max) in [(1, usize::MAX / 2), (2, usize::MAX / 2), (3, 1 << 20)] {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut limited = Limited::within(bytes_max);
        let mut stored = BTreeSet::new();
        let mut numbers = 0..;
        for round in 0..40 {
            for number in numbers.by_ref().take(250) {
                let keys = if rng.random_bool(0.2) { 5 } else { 3_000 };
                limited.write(number, Some(rng.random_range(0..keys).to_string()));
                stored.insert(number);
            }
            for number in stored.extract_if(.., |_| rng.random_bool(0.01)) {
                limited.write(number, None);
            }
            if round % 9 == 8 {
                limited.shard.backlog.reroute(&ramp(rng.random_range(1.0..99.0)));
                limited.shard.backlog.reoffer_queue(&activities());
            }
            let digit = rng.random_range('0'..='9');
            limited.step(|name| !name.ends_with(digit), true);
        }
        assert!(limited.spilled.len() > 2 * FLOWS_MAX);
        if seed == 2 {
            // No broker recalls the flows of a queue without a limit.
            limited.shard.backlog.set_limits(&ConcurrencyLimits::default());
            limited.shard.backlog.reoffer_queue(&activities());
            limited.spilled.clear();
        }
        assert_eq!(BTreeSet::from_iter(limited.drain(|_| false)), stored);
        assert_eq!((limited.shard.held(), limited.shard.backlog.spilled_bytes()), (0, 0));
    }
}
