//! Tests of placement, on a model in which each move ends when the test says so.

mod disks;
mod growth;
mod policy;

use State::{Active, Draining, Leaving, Removed};
use bristlecone_proto::node::meta_call::Kind;
use bristlecone_proto::record::{Cluster, Member};

use super::moves::MOVES_PER_NODE_MAX;
use super::spread::Domains;
use super::*;
use crate::metadata::decide::decide;
use crate::put_row::PutRow;

const SHARD: u64 = 2;

#[derive(Default)]
struct Model {
    view: MetaView,
    observed: Observed,
    leader_changes: usize,
}

impl Model {
    /// Returns a settled cluster that grew from one node.
    fn new(nodes: u64, shards: u64, replication_factor: u32) -> Self {
        let mut model = Self::default();
        model.write(
            &Key::Cluster,
            &Cluster {
                replication_factor,
                ..Cluster::default()
            },
        );
        model.set(1..=nodes, Active);
        for group in SHARD..SHARD + shards {
            let shard = Shard {
                group_id: group,
                replicas: vec![1],
                preferred_leader: 1,
                ..Shard::default()
            };
            model.write(&Key::Shard { group }, &shard);
            model.observed.shards.insert(
                group,
                ObservedShard {
                    leader: 1,
                    voters: [1].into(),
                    ..Default::default()
                },
            );
        }
        model.settle();
        Self {
            leader_changes: 0,
            ..model
        }
    }

    /// Returns one shard on nodes 1 to 3, which is moving from the leaving node 3 to node 4. Node 5 is empty.
    fn moving() -> Self {
        let mut model = Self::new(5, 1, 3);
        model.set([3], Leaving);
        assert_eq!(model.next_move(), Some((3, 4)));
        model
    }

    fn write(&mut self, key: &Key<'_>, row: &impl bristlecone_proto::Message) {
        let mut rows = BatchBuilder::new();
        rows.put_row(META_SLOT, key, row);
        self.view = self.view.after(1, &rows.finish().unwrap()).unwrap();
    }

    fn set(&mut self, nodes: impl IntoIterator<Item = u64>, state: State) {
        for node in nodes {
            let known = self.view.member(node).map_or_default(|known| Member::clone(known));
            self.write(
                &Key::Member { node },
                &Member {
                    node_id: node,
                    state: state.into(),
                    ..known
                },
            );
            self.observed.live.insert(node);
        }
    }

    fn put(&mut self, shard: Shard) -> Result<(), Rejection> {
        self.call(Kind::PutShard(shard))
    }

    fn call(&mut self, call: Kind) -> Result<(), Rejection> {
        let (rows, _) = decide(&self.view, call, 0)?;
        self.view = self.view.after(1, &rows.finish().unwrap()).unwrap();
        Ok(())
    }

    /// Plans one round, and returns whether anything changed.
    fn plan(&mut self) -> bool {
        let Changes {
            shards,
            splits,
            sized_for_nodes,
            ..
        } = changes(&self.view, &self.observed);
        let splits = splits.into_iter().map(|(shard, _)| Kind::BeginSplit(shard));
        let calls = shards
            .into_iter()
            .map(Kind::PutShard)
            .chain(splits)
            .chain(sized_for_nodes.map(Kind::SizedForNodes));
        calls.map(|call| self.call(call).unwrap()).fold(false, |_, ()| true)
    }

    fn finish_splits(&mut self) {
        let shards: Vec<Shard> = self.view.shards().map(|shard| Shard::clone(shard)).collect();
        let splitting = shards.iter().filter(|shard| shard.current_split.is_some());
        let advancing = splitting
            .filter(|shard| !self.observed.shards[&shard.group_id].cannot_split)
            .count();
        assert!(advancing <= sizing::SPLITS_MAX);
        for shard in shards {
            let actual = self.observed.shards.get_mut(&shard.group_id).unwrap();
            if actual.cannot_split {
                continue;
            }
            let Some(split) = shard.current_split else {
                continue;
            };
            actual.data_bytes /= 2;
            actual.load /= 2.0;
            let half = actual.clone();
            self.observed.shards.insert(split.child_group_id, half);
            self.call(Kind::FinishSplit(shard)).unwrap();
        }
    }

    fn shard(&self) -> Shard {
        Shard::clone(self.view.shard(SHARD).unwrap())
    }

    fn actual(&mut self) -> &mut ObservedShard {
        self.observed.shards.get_mut(&SHARD).unwrap()
    }

    fn next_move(&mut self) -> Option<(u64, u64)> {
        self.plan();
        self.shard()
            .current_move
            .map(|current| (current.source, current.target))
    }

    /// Alternates between planning all that is possible and carrying it out, and checks the limits on moves, and
    /// that none worsens the spread needlessly.
    fn settle(&mut self) {
        for _ in 0..500 {
            let rounds = (0..100).take_while(|_| self.plan()).count();
            assert!(rounds < 100, "the plan changes although no data has moved");
            let before = format!("{:?}", self.observed);
            let mut transfers = BTreeMap::new();
            self.finish_splits();
            let domains = Domains::of(&self.view);
            for shard in self.view.shards() {
                let actual = self.observed.shards.get_mut(&shard.group_id).unwrap();
                let planned = planned_voters(shard);
                assert!(
                    (&planned - &actual.voters).len() <= 1 && (&actual.voters - &planned).len() <= 1,
                    "{shard:?}"
                );
                let stays = |node: &u64| self.view.state_of(*node) == Active && self.observed.live.contains(node);
                if planned.len() == actual.voters.len() && actual.voters.iter().all(stays) {
                    assert!(
                        domains.crowding(planned.clone()) <= domains.crowding(actual.voters.clone()),
                        "{shard:?}"
                    );
                }
                for end in planned
                    .difference(&actual.voters)
                    .flat_map(|to| [("to", *to), ("from", actual.leader)])
                {
                    *transfers.entry(end).or_insert(0) += 1;
                }
                let leaders = [shard.preferred_leader, actual.leader, *planned.first().unwrap()];
                let leader = leaders.into_iter().find(|node| planned.contains(node)).unwrap();
                self.leader_changes += usize::from(leader != actual.leader);
                actual.leader = leader;
                actual.voters = planned;
            }
            assert!(
                transfers.values().all(|count| *count <= MOVES_PER_NODE_MAX),
                "{transfers:?}"
            );
            if before == format!("{:?}", self.observed) {
                return;
            }
        }
        panic!("placement does not converge");
    }

    /// Returns the number of replicas and of leaders on a node.
    fn share(&self, node: u64) -> (usize, usize) {
        let held = self
            .observed
            .shards
            .values()
            .filter(|shard| shard.voters.contains(&node));
        (held.clone().count(), held.filter(|shard| shard.leader == node).count())
    }
}

#[test]
fn any_number_of_joins_and_leaves_ends_balanced() {
    let sizes = [
        (3, 3, 0),
        (3, 3, 3),
        (3, 9, 1),
        (12, 0, 9),
        (5, 1, 5),
        (3, 0, 1),
        (1, 4, 0),
    ];
    for (nodes, joining, leaving) in sizes {
        for (shards, factor) in [(3, 3), (32, 3), (7, 5)] {
            let mut model = Model::new(nodes, shards, factor);
            model.set(nodes + 1..=nodes + joining, Active);
            model.set(1..=leaving, Leaving);
            model.settle();
            let (held, led): (Vec<_>, Vec<_>) = (leaving + 1..=nodes + joining).map(|node| model.share(node)).unzip();
            assert!((1..=leaving).all(|node| model.share(node) == (0, 0)));
            assert!(
                model
                    .view
                    .shards()
                    .all(|shard| shard.replicas.len() == held.len().min(factor as usize))
            );
            for counts in [held, led] {
                assert!(
                    counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1,
                    "{counts:?}"
                );
            }
        }
    }
}

#[test]
fn doubling_a_cluster_of_three_shards_changes_no_leader() {
    let mut model = Model::new(3, 3, 3);
    model.set(4..=6, Active);
    model.settle();
    assert_eq!(model.leader_changes, 0);
}

#[test]
fn a_record_that_differs_from_the_voters_is_cut_down_to_one_move() {
    let mut model = Model::new(6, 1, 3);
    model
        .put(Shard {
            replicas: vec![4, 5, 6],
            ..model.shard()
        })
        .unwrap();
    model.plan();
    assert_eq!(
        (model.shard().replicas, planned_voters(&model.shard())),
        ([1, 2, 3].into(), [2, 3, 4].into())
    );
}

#[test]
fn a_silent_member_keeps_its_replicas_and_leads_only_while_it_is_expected_back() {
    let mut model = Model::new(3, 3, 3);
    model.set([4], Active);
    model.observed.live = [1, 2, 4].into();
    model.observed.expected = [3].into();
    assert!(!model.plan(), "a shard that is missing a voter is not rebalanced");
    model.observed.expected.clear();
    model.settle();
    assert_eq!(model.share(3), (3, 0));
}

#[test]
fn a_move_is_abandoned_if_its_target_cannot_finish_it() {
    let faults: [fn(&mut Model); 5] = [
        |model| model.observed.live.retain(|node| *node != 4),
        |model| model.set([4], Leaving),
        |model| (model.actual().suspended, model.actual().holders) = ([4].into(), [4].into()),
        |model| (model.actual().is_stuck, model.observed.full) = (true, [4].into()),
        |model| (model.actual().is_stuck, model.actual().unreachable) = (true, [4].into()),
    ];
    for fault in faults {
        let mut model = Model::moving();
        fault(&mut model);
        assert_eq!(model.next_move(), Some((3, 5)));
    }
}

#[test]
fn a_move_outlasts_a_restart_of_its_target_and_an_election() {
    let mut model = Model::moving();
    model.observed.live = [1, 2, 3, 5].into();
    model.observed.expected = [4].into();
    assert!(!model.plan());
    model.observed = Observed {
        live: [5].into(),
        ..Observed::default()
    };
    assert!(!model.plan());
}

#[test]
fn a_move_counts_towards_the_limit_of_its_target_during_an_election() {
    let mut model = Model::new(3, 6, 3);
    model.set([4], Active);
    model.set([1], Leaving);
    for _ in 0..2 {
        model.plan();
        let moving = model.view.shards().filter(|shard| shard.current_move.is_some());
        let groups: Vec<u64> = moving.map(|shard| shard.group_id).collect();
        assert_eq!(groups.len(), MOVES_PER_NODE_MAX);
        model.observed.shards.retain(|group, _| !groups.contains(group));
    }
}

#[test]
fn a_move_keeps_an_unreachable_target_until_it_is_stuck_and_has_another() {
    let mut model = Model::moving();
    model.actual().unreachable = [4].into();
    assert!(!model.plan());
    model.actual().is_stuck = true;
    model.actual().unreachable = [4, 5].into();
    assert!(!model.plan());
}

#[test]
fn a_move_in_progress_replaces_a_lost_voter_first() {
    let mut model = Model::moving();
    model.set([2], Removed);
    model.actual().voters.remove(&2);
    assert_eq!(model.next_move(), Some((0, 4)));
}

#[test]
fn a_leaving_voter_waits_for_a_member_that_is_down_or_is_deleting_its_replica() {
    let mut model = Model::new(4, 1, 3);
    model.set([3], Leaving);
    model.observed.live.remove(&4);
    assert_eq!(model.next_move(), None);
    model.observed.live.insert(4);
    model.actual().holders.insert(4);
    assert_eq!(model.next_move(), None);
    model.set([4], Removed);
    assert_eq!(model.next_move(), Some((3, 0)));
    model.set([3], Active);
    assert_eq!(model.next_move(), None, "the node stays after all");
}

#[test]
fn a_drained_node_gets_only_the_replicas_that_must_move_and_a_full_one_gets_none() {
    let mut model = Model::new(3, 6, 3);
    model.set([4], Draining);
    model.set([5], Active);
    model.observed.full.insert(5);
    assert!(!model.plan());
    model.set([3], Leaving);
    model.settle();
    assert_eq!((model.share(3), model.share(5)), ((0, 0), (0, 0)));
}

#[test]
fn a_shard_whose_voters_are_all_drained_gets_one_that_may_lead() {
    let mut model = Model::new(4, 1, 3);
    model.set(1..=3, Draining);
    model.settle();
    assert_eq!(model.share(4), (1, 1));
}

#[test]
fn rejects_a_stale_record_an_unknown_shard_and_a_move_to_a_leaving_node() {
    let mut model = Model::new(4, 1, 3);
    let stale = model.shard();
    model
        .put(Shard {
            preferred_leader: 2,
            ..stale.clone()
        })
        .unwrap();
    model.set([4], Leaving);
    let late = Shard {
        current_move: new_move(Some(3), Some(4)),
        ..model.shard()
    };
    for shard in [
        stale,
        Shard {
            group_id: 9,
            ..model.shard()
        },
        late,
    ] {
        model.put(shard).unwrap_err();
    }
}

#[test]
fn meta_voters_are_odd_in_number_and_are_replaced_only_by_ready_learners() {
    let check = |states: &[State], voters: &[u64], ready: &[u64], expected: &[u64]| {
        let mut model = Model::default();
        (1..).zip(states).for_each(|(node, state)| model.set([node], *state));
        let [voters, ready, expected] = [voters, ready, expected].map(|nodes| nodes.iter().copied().collect());
        assert_eq!(
            meta_voters(&model.view, 1, &voters, &ready, &BTreeSet::new()),
            expected,
            "{states:?}"
        );
    };
    let all = &[1, 2, 3, 4, 5, 6];
    check(&[Active; 2], &[1], all, &[1]);
    check(&[Active; 2], &[1, 2], all, &[1, 2]);
    check(&[Active; 3], &[1], &[1, 2], &[1]);
    check(&[Active; 3], &[1], all, &[1, 2, 3]);
    check(&[Leaving, Active], &[1], all, &[2]);
    check(&[Active; 4], &[1, 2, 4], all, &[1, 2, 4]);
    check(&[Active; 4], &[1, 2, 3, 4], &[1, 3, 4], &[1, 3, 4]);
    check(&[Active; 6], &[1, 2, 3], &[1, 2, 3, 4], &[1, 2, 3]);
    check(&[Active; 6], &[1, 2, 3], all, &[1, 2, 3, 4, 5]);
    check(
        &[Active, Removed, Active, Active, Active],
        &[1, 2, 3, 4, 5],
        all,
        &[1, 3, 4],
    );
    check(
        &[Leaving, Leaving, Leaving, Active, Active, Active],
        &[1, 2, 3],
        &[1, 2, 3, 4],
        &[1, 2, 4],
    );
    check(&[Draining, Draining, Draining, Active], &[1, 2, 3], all, &[1, 2, 4]);
}
