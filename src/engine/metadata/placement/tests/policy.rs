//! Tests of failure domains, disks, rebuilds, splits and the operator's controls.

use bristlecone_proto::admin::rebalance_step;
use bristlecone_proto::backup::{self, BaseProgress, Progress};
use bristlecone_proto::node::ConfigurePlacement;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::metadata::placement::moves::WEIGHT_MAX;
use crate::metadata::placement::sizing::{BASE_IDLE_MAX, OVERSIZED_TIME, SETTLE_TIME, SPARE_NODE_TIME};

const GIB: u64 = 1 << 30;

impl Model {
    /// Returns a settled cluster with three shards, or more if it has split. `places` is as for [`Model::join`].
    fn in_places(places: &str, replication_factor: u32) -> Self {
        let mut model = Self::default();
        let next_group_id = SHARD + 3;
        let cluster = Cluster {
            replication_factor,
            next_node_id: 1,
            next_group_id,
            ..Cluster::default()
        };
        model.write(&Key::Cluster, &cluster);
        model.join(places);
        for (group, n) in (SHARD..).zip(0..3_u32) {
            let first_slot = 1_024 * n / 3;
            let end_slot = 1_024 * (n + 1) / 3;
            let shard = Shard {
                group_id: group,
                first_slot,
                end_slot,
                replicas: vec![1],
                ..Shard::default()
            };
            model.write(
                &Key::Shard { group },
                &Shard {
                    preferred_leader: 1,
                    ..shard
                },
            );
            model.observed.shards.insert(
                group,
                ObservedShard {
                    leader: 1,
                    voters: [1].into(),
                    ..Default::default()
                },
            );
        }
        model.observed.stable_for = Duration::MAX;
        model.settle();
        model
    }

    /// Adds a node for each word, which is a zone or `region/zone`.
    fn join(&mut self, places: &str) {
        for place in places.split(' ') {
            let (region, zone) = place.split_once('/').unwrap_or(("", place));
            let locality =
                [("region", region), ("zone", zone)].map(|(key, value)| (key.to_string(), value.to_string()));
            let node = self.view.cluster.next_node_id;
            self.write(
                &Key::Cluster,
                &Cluster {
                    next_node_id: node + 1,
                    ..self.view.cluster.clone()
                },
            );
            self.write(
                &Key::Member { node },
                &Member {
                    locality: locality.into(),
                    ..Member::default()
                },
            );
            self.set([node], Active);
        }
    }

    fn leave(&mut self, node: u64) {
        self.set([node], Leaving);
        self.settle();
        assert_eq!(self.share(node), (0, 0));
        self.set([node], Removed);
        self.observed.live.remove(&node);
    }

    fn silence(&mut self, nodes: &[u64], time: Duration) {
        self.observed.live.retain(|node| !nodes.contains(node));
        self.observed.silent.extend(nodes.iter().map(|node| (*node, time)));
    }

    fn revive(&mut self) {
        self.observed
            .live
            .extend(std::mem::take(&mut self.observed.silent).into_keys());
    }

    fn configure(&mut self, edit: impl FnOnce(&mut ConfigurePlacement)) -> Result<(), String> {
        let mut change = ConfigurePlacement::default();
        edit(&mut change);
        self.call(Kind::ConfigurePlacement(change))
            .map_err(|rejection| rejection.message)
    }

    fn set_cores(&mut self, cores: u32) {
        let node = ObservedNode {
            cores,
            ..ObservedNode::default()
        };
        self.observed.nodes = self.observed.live.iter().map(|id| (*id, node)).collect();
    }

    /// Gives each node a disk of 100 GiB with this much free, and each shard 5 GiB.
    fn set_disks(&mut self, free_gib: &[u64]) {
        let node = |free: &u64| ObservedNode {
            disk_bytes: 100 * GIB,
            free_bytes: free * GIB,
            ..Default::default()
        };
        self.observed.nodes = (1..).zip(free_gib.iter().map(node)).collect();
        for actual in self.observed.shards.values_mut() {
            actual.data_bytes = 5 * GIB;
        }
    }

    fn settled_shards(&mut self) -> usize {
        self.settle();
        self.view.shards().count()
    }

    fn request(&mut self, source: u64, target: u64) -> Result<bool, String> {
        let shard = requested_move(&self.view, &self.observed, SHARD, Move { source, target });
        Ok(shard
            .map_err(|rejection| rejection.message)?
            .map(|shard| self.put(shard).unwrap())
            .is_some())
    }

    /// Checks a settled cluster whose members are all live and active.
    fn assert_optimal(&self) {
        let (plan, shards) = Plan::new(&self.view, &self.observed);
        if plan.factor() > 1 && waits_for_third_node(&self.view, &self.shard().replicas) {
            assert!(shards.iter().all(|shard| shard.replicas == self.shard().replicas));
            return;
        }
        let nodes = Vec::from_iter(self.observed.live.iter().copied());
        let best = plan
            .domains
            .choose(nodes.clone(), self.view.cluster.replication_factor as usize);
        let has_home = nodes.iter().any(|node| is_home(&self.view, *node));
        for shard in &shards {
            assert_eq!(shard.replicas.len(), best.len(), "{shard:?}");
            assert_eq!(
                plan.domains.crowding(shard.replicas.clone()),
                plan.domains.crowding(best.clone()),
                "{shard:?}"
            );
            assert_eq!(is_home(&self.view, shard.preferred_leader), has_home, "{shard:?}");
        }
        // Single copies do not move for the sake of balance.
        if plan.factor() == 1 {
            return;
        }
        let mut weights: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for node in &nodes {
            let held = shards
                .iter()
                .filter(|shard| shard.replicas.contains(node))
                .map(|shard| plan.weight(shard));
            weights.entry(plan.domains.place(*node)).or_default().push(held.sum());
        }
        for of_zone in weights.values() {
            assert!(
                of_zone.iter().max().unwrap() - of_zone.iter().min().unwrap() <= WEIGHT_MAX,
                "{weights:?}"
            );
        }
    }

    fn meta_voters(&self, voters: &[u64]) -> Vec<u64> {
        let voters = BTreeSet::from_iter(voters.iter().copied());
        let lost = lost(&self.view, &self.observed);
        meta_voters(&self.view, 1, &voters, &self.observed.live, &lost)
            .into_iter()
            .collect()
    }
}

#[test]
fn random_changes_converge_to_the_best_spread() {
    // Seeds 0 and 30 have 50 nodes, and are slow.
    let seeds = if std::env::var_os("BRISTLECONE_FULL").is_some() {
        0..60_u64
    } else {
        1..21
    };
    for seed in seeds {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let regions = rng.random_range(1..=4_u32);
        let zones = rng.random_range(1..=3_u32);
        let places = |rng: &mut StdRng, count: u32| {
            let place = |_| format!("r{}/z{}", rng.random_range(0..regions), rng.random_range(0..zones));
            (0..count).map(place).collect::<Vec<String>>().join(" ")
        };
        let first = if seed.is_multiple_of(30) {
            50
        } else {
            rng.random_range(1..=8)
        };
        let mut model = Model::in_places(&places(&mut rng, first), 3);
        let mut voters = vec![1];
        for _ in 0..8 {
            let nodes = Vec::from_iter(model.observed.live.iter().copied());
            let node = nodes[rng.random_range(0..nodes.len())];
            let factor = model.view.cluster.replication_factor;
            match rng.random_range(0..5_u32) {
                0 if nodes.len() > 1 => model.leave(node),
                1 if factor > 1 && nodes.len() > factor as usize => {
                    model.silence(&[node], REBUILD_AFTER_DEFAULT);
                    model.settle();
                    assert_eq!(model.share(node), (0, 0));
                    model.revive();
                }
                2 => drop(model.configure(|change| {
                    change.replication_factor = Some(rng.random_range(0..3_u32) * 2 + 1);
                    change.force = true;
                })),
                3 => {
                    let region = format!("r{}", rng.random_range(0..regions));
                    drop(model.configure(|change| change.preferred_region = Some(region)));
                }
                _ if nodes.len() < 47 => {
                    let count = rng.random_range(1..=3);
                    model.join(&places(&mut rng, count));
                }
                _ => {}
            }
            model.settle();
            model.assert_optimal();
            voters = model.meta_voters(&voters);
            assert_eq!(
                model.meta_voters(&voters),
                voters,
                "the meta group's voters keep changing"
            );
        }
    }
}

#[test]
fn growth_splits_before_it_moves_and_every_node_leads_an_equal_share() {
    let mut model = Model::in_places("a b c", 3);
    assert_eq!(model.settled_shards(), 3);
    model.join("a b c");
    model.observed.stable_for = SETTLE_TIME / 2;
    assert!(!model.plan());
    model.observed.stable_for = SETTLE_TIME;
    while model.view.shards().count() < 6 {
        assert!(model.plan() && model.view.shards().all(|shard| shard.current_move.is_none()));
        model.finish_splits();
    }
    assert_eq!(model.settled_shards(), 6);
    assert!((1..=6).all(|node| model.share(node) == (3, 1)));

    model.join(&["a", "b", "c"].repeat(15)[..44].join(" "));
    assert_eq!(model.settled_shards(), 96);
    model.assert_optimal();
    assert!((1..=50).all(|node| model.share(node).1 <= 2));
}

#[test]
fn neither_a_replacement_nor_shrinking_splits_shards() {
    let mut model = Model::in_places("a b c", 3);
    model.join("a");
    model.observed.stable_for = SPARE_NODE_TIME / 2;
    assert_eq!(model.settled_shards(), 3);
    assert_ne!(model.share(4).0, 0, "the node is used meanwhile");
    model.observed.stable_for = SPARE_NODE_TIME;
    model.leave(1);
    assert_eq!(model.settled_shards(), 3);

    let mut model = Model::in_places("a b c a b c", 3);
    for node in [1, 2] {
        model.leave(node);
        assert_eq!(model.settled_shards(), 6);
    }
    assert_eq!(
        Model::in_places("a b c a", 3).settled_shards(),
        12,
        "a fourth node that stays"
    );
}

#[test]
fn large_machines_lead_up_to_four_shards_unless_they_run_alone() {
    for (places, cores, shards) in [
        ("a b c", 7, 3),
        ("a b c", 8, 6),
        ("a b c", 64, 12),
        ("a", 64, 3),
        ("a b", 64, 3),
    ] {
        let mut model = Model::in_places(places, 3);
        model.set_cores(cores);
        assert_eq!(model.settled_shards(), shards, "{places} with {cores} cores");
    }
}

#[test]
fn a_shard_splits_for_size_and_for_load_on_both_halves() {
    let cases = [
        (SHARD_BYTES_MAX + 1, 0.0, 0.0, 1, 4),
        (0, 0.6, 0.4, 4, 4),
        (0, 0.6, 0.1, 4, 3),
        (0, 0.2, 0.5, 4, 3),
        (0, 0.6, 0.4, 1, 3),
    ];
    for (data_bytes, load, quieter_half_share, cores, shards) in cases {
        let mut model = Model::in_places("a b c", 3);
        model.set_cores(cores);
        let actual = model.actual();
        actual.data_bytes = data_bytes;
        actual.load = load;
        actual.quieter_half_share = quieter_half_share;
        actual.oversized_for = OVERSIZED_TIME;
        assert_eq!(model.settled_shards(), shards);
    }
}

#[test]
fn a_size_that_has_not_lasted_splits_nothing() {
    let mut model = Model::in_places("a b c", 3);
    model.actual().data_bytes = SHARD_BYTES_MAX + 1;
    model.actual().oversized_for = OVERSIZED_TIME / 2;
    assert_eq!(model.settled_shards(), 3);
    assert!(forecast(&model.view, &model.observed).obstacle.contains("too large"));
}

#[test]
fn splits_wait_only_for_a_base_that_makes_progress() {
    for (rows, idle_for, shards) in [(1, BASE_IDLE_MAX / 2, 3), (1, BASE_IDLE_MAX, 6), (0, Duration::ZERO, 6)] {
        let mut model = Model::in_places("a b c", 3);
        let upload = Some(BaseProgress {
            rows,
            ..BaseProgress::default()
        });
        let progress = Some(Progress {
            upload,
            ..Progress::default()
        });
        model.write(
            &Key::Backup,
            &backup::State {
                progress,
                ..backup::State::default()
            },
        );
        model.observed.base_idle_for = idle_for;
        model.join("a b c");
        assert_eq!(model.settled_shards(), shards);
    }
}

#[test]
fn a_development_server_splits_nothing() {
    let mut model = Model::in_places("a", 1);
    model.actual().data_bytes = 2 * SHARD_BYTES_MAX;
    model.actual().oversized_for = OVERSIZED_TIME;
    model.observed.nodes.insert(
        1,
        ObservedNode {
            is_development: true,
            ..ObservedNode::default()
        },
    );
    assert!(!model.plan());
}

#[test]
fn a_split_that_cannot_finish_holds_up_only_its_own_shard() {
    let mut model = Model::in_places("a b c", 3);
    model.join("a b c");
    model.call(Kind::BeginSplit(model.shard())).unwrap();
    model.actual().cannot_split = true;
    model.settle();
    assert_eq!(model.shard().replicas, [1, 2, 3]);
    assert!((4..=6).all(|node| model.share(node).0 > 0));
}

/// Returns a shard on nodes 1 to 3 whose split has begun.
fn splitting(nodes: u64) -> Model {
    let mut model = Model::new(nodes, 1, 3);
    model.write(
        &Key::Cluster,
        &Cluster {
            next_group_id: SHARD + 1,
            ..model.view.cluster.clone()
        },
    );
    model
        .put(Shard {
            end_slot: 1_024,
            ..model.shard()
        })
        .unwrap();
    model.call(Kind::BeginSplit(model.shard())).unwrap();
    model
}

/// Returns a shard on nodes 1 to 3 that has begun to replace the lost node 3 with node 4, during a stuck split.
fn rebuilding_during_a_split() -> Model {
    let mut model = splitting(4);
    model.silence(&[3], REBUILD_AFTER_DEFAULT);
    assert_eq!(model.next_move(), None, "the split may be about to end");
    model.actual().cannot_split = true;
    assert_eq!(model.next_move(), Some((3, 4)));
    model
}

#[test]
fn a_stuck_split_does_not_hold_up_a_rebuild() {
    let mut model = rebuilding_during_a_split();
    model.settle();
    assert_eq!(
        (model.shard().replicas, model.shard().current_move),
        (vec![1, 2, 4], None)
    );
    assert!(model.shard().current_split.is_some());
}

#[test]
fn a_stuck_split_keeps_no_voter_that_is_leaving_full_or_stalled() {
    let voters_after = |nodes, fault: fn(&mut Model)| {
        let mut model = splitting(nodes);
        fault(&mut model);
        assert_eq!(model.next_move(), None, "the split may be about to end");
        model.actual().cannot_split = true;
        model.settle();
        model.shard().replicas
    };
    assert_eq!(voters_after(4, |model| model.set([3], Leaving)), [1, 2, 4]);
    assert_eq!(voters_after(3, |model| model.set([3], Leaving)), [1, 2]);
    assert_eq!(voters_after(4, |model| model.observed.full = [3].into()), [1, 2, 4]);
    assert_eq!(
        voters_after(4, |model| model.actual().stalled = [(3, REBUILD_AFTER_DEFAULT)].into()),
        [1, 2, 4]
    );
}

#[test]
fn a_silence_is_saved_in_ten_steps_and_dropped_when_it_ends() {
    let mut model = Model::new(4, 1, 3);
    let mut saved = Vec::new();
    for seconds in 0..2_000 {
        model.silence(&[3], Duration::from_secs(seconds));
        if let Some(save) = silences_to_save(&model.view, &model.observed) {
            model.call(Kind::SaveSilences(save)).unwrap();
            saved.push(model.view.cluster.silent_seconds[&3]);
        }
    }
    assert_eq!(saved, Vec::from_iter((60..=600).step_by(60)));
    model.revive();
    assert!(
        silences_to_save(&model.view, &model.observed)
            .unwrap()
            .silent_seconds
            .is_empty()
    );
}

#[test]
fn lowering_the_replication_factor_to_one_needs_force() {
    let mut model = Model::new(3, 1, 3);
    assert!(
        model
            .configure(|change| change.replication_factor = Some(1))
            .unwrap_err()
            .contains("--force")
    );
    model
        .configure(|change| {
            change.replication_factor = Some(1);
            change.force = true;
        })
        .unwrap();
    model
        .configure(|change| change.replication_factor = Some(1))
        .expect("nothing changes");
}

#[test]
fn both_halves_of_a_split_continue_a_rebuild() {
    let mut model = rebuilding_during_a_split();
    model.actual().cannot_split = false;
    model.finish_splits();
    assert_eq!(
        Vec::from_iter(model.view.shards().map(|shard| shard.current_move)),
        [model.shard().current_move; 2]
    );
    assert_eq!(model.next_move(), Some((3, 4)));
}

#[test]
fn the_child_keeps_a_rebuild_that_the_parent_completes_before_the_split_is_published() {
    let mut model = rebuilding_during_a_split();
    model.actual().generation = model.shard().generation + 1;
    model.actual().voters = [1, 2, 4].into();
    model.plan();
    model.call(Kind::FinishSplit(model.shard())).unwrap();
    let child = model.view.shard(SHARD + 1).unwrap();
    assert_eq!(
        (child.replicas.clone(), child.current_move),
        (vec![1, 2, 3], Some(Move { source: 3, target: 4 }))
    );
}

#[test]
fn a_rebuild_during_a_split_ends_if_the_voter_returns_and_can_begin_again() {
    let mut model = rebuilding_during_a_split();
    model.revive();
    assert_eq!(model.next_move(), None);
    model.actual().holders = (1..=4).collect();
    model.silence(&[3], REBUILD_AFTER_DEFAULT);
    assert_eq!(
        model.next_move(),
        Some((3, 4)),
        "node 4 keeps its replica until the split ends"
    );
}

#[test]
fn stuck_splits_leave_room_for_others() {
    let mut model = Model::in_places("a b c", 3);
    model.join("a b c");
    for group in [SHARD, SHARD + 1] {
        model
            .call(Kind::BeginSplit(Shard::clone(model.view.shard(group).unwrap())))
            .unwrap();
        model.observed.shards.get_mut(&group).unwrap().cannot_split = true;
    }
    assert_eq!(model.settled_shards(), 4);
}

#[test]
fn a_lost_node_is_rebuilt_in_its_zone_and_is_used_again_when_it_returns() {
    let mut model = Model::in_places("a b c a b c", 3);
    model.silence(&[1], REBUILD_AFTER_DEFAULT / 2);
    model.settle();
    assert_eq!(model.share(1), (3, 0));
    assert!(
        forecast(&model.view, &model.observed)
            .obstacle
            .contains("node 1 is down")
    );
    model.silence(&[1], REBUILD_AFTER_DEFAULT);
    model.settle();
    assert_eq!(
        (model.share(1).0, model.share(4).0, model.view.state_of(1)),
        (0, 6, Active)
    );
    assert_eq!(model.meta_voters(&[1, 2, 3, 5, 6]), [2, 3, 4, 5, 6]);
    model.revive();
    model.settle();
    assert_eq!(model.share(1), (3, 1));
}

#[test]
fn nodes_that_die_and_are_replaced_one_after_another_are_all_rebuilt() {
    let mut model = Model::in_places("a b c", 3);
    for (node, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "a")] {
        model.silence(&[node], Duration::MAX);
        model.join(zone);
        model.settle();
        assert_eq!(model.share(node), (0, 0), "node {node}");
    }
}

#[test]
fn nothing_is_rebuilt_during_a_large_outage_or_onto_a_full_disk() {
    let cases: [(&str, &[u64], &str); 3] = [
        ("a b c a b c", &[1, 4], "zone a"),
        ("a b c a b c", &[1, 2, 3], "more than a third"),
        ("a b c a", &[1], "enough disk space"),
    ];
    for (places, silent, obstacle) in cases {
        let mut model = Model::in_places(places, 3);
        let held = model.share(1).0;
        if silent.len() == 1 {
            model.set_disks(&[11; 4]);
        }
        model.silence(silent, Duration::MAX);
        model.settle();
        assert_eq!(model.share(1).0, held);
        assert!(
            forecast(&model.view, &model.observed).obstacle.contains(obstacle),
            "{obstacle}"
        );
    }
}

#[test]
fn a_rebuild_that_would_crowd_a_zone_is_abandoned_if_the_node_returns() {
    let mut model = Model::in_places("a b c a", 3);
    model.silence(&[3], Duration::MAX);
    assert!(model.plan());
    assert!(model.view.shards().any(|shard| shard.current_move.is_some()));
    model.revive();
    assert!(
        changes(&model.view, &model.observed)
            .abandoned
            .values()
            .any(|reason| *reason == "obsolete")
    );
    model.settle();
    model.assert_optimal();
}

#[test]
fn a_disk_that_runs_short_gives_up_one_replica_at_a_time_and_gets_none_back() {
    let mut model = Model::in_places("a a a a a a", 3);
    model.set_disks(&[10, 80, 80, 80, 80, 80]);
    let started = changes(&model.view, &model.observed).started;
    assert_eq!(started.values().filter(|reason| **reason == "disk").count(), 1);
    model.settle();
    model.set_disks(&[25, 80, 80, 80, 80, 80]);
    model.settle();
    assert_eq!(model.share(1).0, 0);
}

#[test]
fn leaders_and_a_voter_stay_in_the_preferred_region() {
    let mut model = Model::in_places("w/a x/a y/a z/a w/b x/b", 3);
    assert!(
        model
            .configure(|change| change.preferred_region = Some("v".into()))
            .unwrap_err()
            .contains("no member")
    );
    model
        .configure(|change| change.preferred_region = Some("z".into()))
        .unwrap();
    model.settle();
    assert_eq!(model.share(4), (6, 6));
    assert!(model.request(4, 1).is_err());
    assert_eq!(meta_leader(&model.view, 1, 2..=5), Some(4));
    assert_eq!(meta_leader(&model.view, 4, 1..=3), None);
    // The only node that has the backups' directory leads, wherever it is.
    let mut view = MetaView::clone(&model.view);
    let backup = std::sync::Arc::make_mut(&mut view.backup);
    backup.progress.get_or_insert_default().directory_holders = vec![1];
    assert_eq!(meta_leader(&view, 1, 2..=5), None);
    assert_eq!(meta_leader(&view, 4, 1..=3), Some(1));
    model.silence(&[4], Duration::from_secs(60));
    model.settle();
    assert_eq!(model.share(4), (6, 0));
}

#[test]
fn meta_voters_are_spread_and_are_three_if_five_would_give_a_zone_the_majority() {
    assert_eq!(
        Model::in_places("a a a b b c", 3).meta_voters(&[1, 2, 3, 4, 5]),
        [1, 2, 4, 5, 6]
    );
    assert_eq!(
        Model::in_places("a a a b c", 3).meta_voters(&[1, 2, 3, 4, 5]),
        [1, 4, 5]
    );
    assert_eq!(
        Model::in_places("a a a b c", 5).meta_voters(&[1, 4, 5]),
        [1, 2, 3, 4, 5]
    );
}

#[test]
fn a_lower_replication_factor_drops_the_voters_that_are_down_first() {
    for state in [Active, Leaving] {
        let mut model = Model::new(5, 1, 5);
        model.view.cluster.replication_factor = 3;
        model.set([3], state);
        model.silence(&[4, 5], Duration::ZERO);
        assert_eq!(model.next_move(), Some((5, 0)));
    }
}

#[test]
fn a_voter_is_not_dropped_after_all_if_the_quorum_has_come_to_need_it() {
    let mut model = Model::new(3, 1, 3);
    model.view.cluster.replication_factor = 1;
    assert_eq!(model.next_move(), Some((3, 0)));
    model.silence(&[2], Duration::ZERO);
    assert_eq!(model.next_move(), Some((2, 0)));
}

bristlecone_runtime::must_detect!(
    a_voter_is_not_dropped_after_all_if_the_quorum_has_come_to_need_it,
    NeededVoterDropped
);

#[test]
fn settings_are_validated() {
    let mut model = Model::in_places("a b c", 3);
    assert!(
        model
            .configure(|change| change.replication_factor = Some(2))
            .unwrap_err()
            .contains("1, 3 or 5")
    );
    assert!(
        model
            .configure(|change| change.replication_factor = Some(5))
            .unwrap_err()
            .contains("needs 5 nodes")
    );
    for seconds in [-1, 0, 4, i64::MAX] {
        model
            .configure(|change| change.rebuild_after = Some(prost_types::Duration { seconds, nanos: 0 }))
            .unwrap_err();
    }
    assert_eq!(settings(&model.view.cluster).rebuild_after.unwrap().seconds, 600);
}

#[test]
fn a_freeze_stops_all_but_needed_moves_and_the_forecast_shows_the_rest() {
    let mut model = Model::in_places("a b c", 3);
    assert_eq!(forecast(&model.view, &model.observed), Default::default());
    model.configure(|change| change.is_frozen = Some(true)).unwrap();
    model.join("a b c");
    assert!(!model.plan());
    let forecast = forecast(&model.view, &model.observed);
    let splits = forecast
        .steps
        .iter()
        .filter(|step| matches!(step.kind, Some(rebalance_step::Kind::Split(_))));
    let moves = forecast
        .steps
        .iter()
        .filter(|step| matches!(step.kind, Some(rebalance_step::Kind::MoveReplica(_))));
    assert_eq!(
        (splits.count(), moves.count(), forecast.obstacle.as_str()),
        (3, 9, "placement is frozen")
    );
    model.leave(1);
    assert_eq!((model.settled_shards(), model.share(4).0, model.share(5).0), (3, 3, 0));
}

#[test]
fn an_unsafe_request_to_move_is_refused_with_the_reason() {
    type Prepare = fn(&mut Model);
    let cases: [(Prepare, u64, &str); 8] = [
        (
            |model| model.actual().holders = [4].into(),
            4,
            "deleting an old replica",
        ),
        (|_| (), 5, "share a zone"),
        (|_| (), 2, "already has"),
        (|_| (), 9, "not an active member"),
        (|model| model.silence(&[4], Duration::ZERO), 4, "is down"),
        (|model| model.set_disks(&[50, 50, 50, 11]), 4, "disk space"),
        (|model| model.silence(&[2, 3], Duration::ZERO), 4, "quorum"),
        (
            |model| model.call(Kind::BeginSplit(model.shard())).unwrap(),
            4,
            "splitting",
        ),
    ];
    for (prepare, target, reason) in cases {
        let mut model = Model::in_places("a b c", 3);
        model.join("a b");
        prepare(&mut model);
        assert!(model.request(1, target).unwrap_err().contains(reason), "{reason}");
    }
}

#[test]
fn a_requested_move_is_idempotent_and_lasts_until_another_node_joins() {
    let mut model = Model::in_places("a b c", 3);
    model.join("a b");
    assert_eq!((model.request(1, 4), model.request(1, 4)), (Ok(true), Ok(false)));
    assert!(model.request(2, 5).unwrap_err().contains("already moving"));
    model.observed.stable_for = Duration::ZERO;
    model.settle();
    assert_eq!(model.request(1, 4), Ok(false));

    model.observed.stable_for = Duration::MAX;
    model.settle();
    let pinned = || model.view.shards().filter(|shard| shard.pinned_until_node != 0);
    assert!(
        pinned().map(|shard| shard.group_id).eq([SHARD]),
        "the children of a split are not pinned"
    );
    assert!(model.shard().replicas.contains(&4) && !model.shard().replicas.contains(&1));
    model.join("c");
    model.settle();
    model.assert_optimal();
}

#[test]
fn only_the_same_request_counts_as_a_repetition() {
    let mut model = Model::in_places("a b c", 3);
    model.join("a b");
    assert_eq!(model.request(1, 4), Ok(true));
    model.observed.stable_for = Duration::ZERO;
    model.settle();
    for target in [3, 4] {
        assert!(model.request(5, target).unwrap_err().contains("node 5 has no replica"));
    }
}

#[test]
fn a_pin_ends_when_its_move_is_abandoned() {
    let mut model = Model::in_places("a b c", 3);
    model.join("a b");
    assert_eq!(model.request(1, 4), Ok(true));
    model.silence(&[4], Duration::ZERO);
    model.plan();
    assert_eq!(
        (model.shard().pinned_moves, model.shard().pinned_until_node),
        (Vec::new(), 0)
    );
}

#[test]
fn a_node_that_returns_after_a_rebuild_gets_its_share_despite_earlier_requests() {
    let mut model = Model::in_places("a b c a b c", 3);
    let shards = Vec::from_iter(
        model
            .view
            .shards()
            .filter(|shard| shard.replicas.contains(&4))
            .map(|shard| shard.group_id),
    );
    model.configure(|change| change.is_frozen = Some(true)).unwrap();
    for group in shards {
        let shard = requested_move(&model.view, &model.observed, group, Move { source: 4, target: 1 });
        model.put(shard.unwrap().unwrap()).unwrap();
        model.settle();
    }
    model.silence(&[1], Duration::MAX);
    model.settle();
    model.revive();
    model.configure(|change| change.is_frozen = Some(false)).unwrap();
    model.settle();
    assert_eq!((model.share(1).0, model.share(4).0), (3, 3));
}

#[test]
fn messages_name_nodes_regions_and_times_as_an_operator_does() {
    let mut model = Model::in_places("east/a west/b west/c", 3);
    let named = Member {
        name: "n6".to_string(),
        ..Member::clone(model.view.member(2).unwrap())
    };
    model.write(&Key::Member { node: 2 }, &named);
    assert!(
        model
            .request(1, 2)
            .unwrap_err()
            .contains("to node 2 (n6): node 2 (n6) already has")
    );
    assert!(
        model
            .configure(|change| change.preferred_region = Some("v".into()))
            .unwrap_err()
            .contains("east, west)")
    );
    model.silence(&[2], Duration::ZERO);
    let obstacle = forecast(&model.view, &model.observed).obstacle;
    assert!(
        obstacle.starts_with("node 2 (n6) is down") && obstacle.ends_with("for 10m"),
        "{obstacle}"
    );
}

#[test]
fn the_forecast_puts_a_missing_leader_first_and_transfers_nothing_to_a_silent_node() {
    let mut model = Model::in_places("a b c a b c", 3);
    model.silence(&[1, 4], Duration::ZERO);
    for actual in model.observed.shards.values_mut() {
        actual.leader = *actual.voters.iter().find(|node| ![1, 4].contains(*node)).unwrap();
    }
    model.observed.shards.remove(&SHARD);
    let plan = forecast(&model.view, &model.observed);
    assert!(plan.obstacle.starts_with("shard 2 has no leader"), "{plan:?}");
    assert!(
        !plan
            .steps
            .iter()
            .any(|step| matches!(step.kind, Some(rebalance_step::Kind::TransferLeader(1 | 4))))
    );
}
