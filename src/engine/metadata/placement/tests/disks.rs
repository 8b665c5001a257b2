//! Tests of placement on disks that fill and empty as replicas move, at the sizes of production.

use bristlecone_base::node_health::Room;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::metadata::placement::space::URGENT;

const GB: u64 = 1_000_000_000;
const WORKING_BYTES: u64 = 700_000_000;

impl Model {
    /// Returns a cluster with a node for each zone and disk size, and a shard of each size on three random nodes.
    fn on_disks(nodes: &[(u64, u64)], shards: &[u64], random: &mut StdRng) -> Self {
        let mut model = Self::default();
        model.write(
            &Key::Cluster,
            &Cluster {
                replication_factor: 3,
                sized_for_nodes: 99,
                ..Cluster::default()
            },
        );
        for (node, &(zone, disk_bytes)) in (1..).zip(nodes) {
            model.add_disk(node, zone, disk_bytes);
        }
        let mut ids: Vec<u64> = (1..=nodes.len() as u64).collect();
        for (group, &data_bytes) in (SHARD..).zip(shards) {
            ids.shuffle(random);
            let leader: u64 = ids[0];
            let voters: BTreeSet<u64> = ids[..3].iter().copied().collect();
            let replicas = voters.iter().copied().collect();
            let shard = Shard {
                group_id: group,
                replicas,
                preferred_leader: leader,
                ..Shard::default()
            };
            model.write(&Key::Shard { group }, &shard);
            for node in &voters {
                model.store(*node, data_bytes.cast_signed());
            }
            model.observed.shards.insert(
                group,
                ObservedShard {
                    leader,
                    voters,
                    data_bytes,
                    ..Default::default()
                },
            );
        }
        model
    }

    fn add_disk(&mut self, node: u64, zone: u64, disk_bytes: u64) {
        let locality = [("zone".to_string(), zone.to_string())].into();
        self.write(
            &Key::Member { node },
            &Member {
                locality,
                ..Member::default()
            },
        );
        self.set([node], Active);
        let disk = ObservedNode {
            disk_bytes,
            free_bytes: disk_bytes,
            working_bytes: WORKING_BYTES,
            ..Default::default()
        };
        self.observed.nodes.insert(node, disk);
    }

    /// Changes the used space of a disk. Its node then decides whether it is full.
    fn store(&mut self, node: u64, bytes: i64) {
        let disk = self.observed.nodes.get_mut(&node).unwrap();
        disk.free_bytes = disk.free_bytes.saturating_add_signed(-bytes);
        let level = if self.observed.full.remove(&node) {
            Room::FOR_RECOVERY
        } else {
            Room::FOR_NEW_WORK
        };
        self.observed
            .full
            .extend((disk.missing_bytes(0, 0, level) > 0).then_some(node));
    }

    /// Lets other files take all but `free` bytes of a disk.
    fn fill(&mut self, node: u64, free: u64) {
        self.store(
            node,
            self.observed.nodes[&node].free_bytes.saturating_sub(free).cast_signed(),
        );
    }

    /// Plans and moves data until nothing is left to do, and checks that no move fills a disk.
    fn settle_disks(&mut self) {
        for _ in 0..2_000 {
            if !self.plan() {
                return;
            }
            for shard in self.view.clone().shards() {
                let actual = self.observed.shards.get_mut(&shard.group_id).unwrap();
                let planned = planned_voters(shard);
                let bytes = actual.data_bytes.cast_signed();
                let before = std::mem::replace(&mut actual.voters, planned.clone());
                actual.leader = Some(shard.preferred_leader)
                    .filter(|leader| planned.contains(leader))
                    .unwrap_or(*planned.first().unwrap());
                for target in &planned - &before {
                    self.store(target, bytes);
                    assert!(!self.observed.full.contains(&target), "{shard:?} has filled its target");
                }
                (&before - &planned)
                    .into_iter()
                    .for_each(|source| self.store(source, -bytes));
            }
        }
        panic!("placement does not converge");
    }

    /// Returns a full node and a shard that another node could take from it.
    fn possible_relief(&self) -> Option<(u64, u64)> {
        self.observed.shards.iter().find_map(|(group, actual)| {
            let has_room = |(node, disk): (&u64, &ObservedNode)| {
                let is_free = !actual.voters.contains(node) && self.view.keeps_replicas(*node);
                is_free && disk.missing_bytes(0, actual.data_bytes, URGENT) == 0
            };
            let full = actual.voters.intersection(&self.observed.full).next()?;
            self.observed.nodes.iter().any(has_room).then_some((*full, *group))
        })
    }
}

#[test]
fn placement_settles_fills_no_disk_and_relieves_every_full_one_that_it_can() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(3..=8);
        let zones = random.random_range(1..=4);
        let mut draw_node = |_| {
            (
                random.random_range(0..zones),
                (100 * GB) << random.random_range(0..=6_u32),
            )
        };
        let nodes: Vec<(u64, u64)> = (0..count).map(&mut draw_node).collect();
        let shard_count = if seed % 20 == 0 {
            256
        } else {
            random.random_range(3..=24)
        };
        let bytes_max = (16 * GB).min(90 * GB / shard_count) >> random.random_range(0..=2_u32);
        let shards: Vec<u64> = (0..shard_count).map(|_| random.random_range(0..=bytes_max)).collect();
        let mut model = Model::on_disks(&nodes, &shards, &mut random);
        for (node, (_, disk_bytes)) in (1..).zip(&nodes) {
            let free = [0, GB, 5 * GB, disk_bytes / 8, disk_bytes / 5, *disk_bytes, *disk_bytes];
            model.fill(node, free[random.random_range(0..free.len())]);
        }
        model.settle_disks();
        assert_eq!(model.possible_relief(), None, "seed {seed}");

        // A leave that the check accepts finishes.
        if count > 3 && check_space(&model.view, &model.observed, Proposal::Without(1)).is_ok() {
            model.set([1], Leaving);
            model.settle_disks();
            assert_eq!(model.share(1).0, 0, "seed {seed}");
        }
        // Enough new nodes lead out of every full disk, whatever their zones.
        (count + 1..=count + 3).for_each(|node| model.add_disk(node, 0, 8_000 * GB));
        model.settle_disks();
        assert!(
            model.observed.full.iter().all(|node| model.share(*node).0 == 0),
            "seed {seed}"
        );
    }
}

#[test]
fn a_large_disk_that_runs_short_gives_up_shards_of_the_usual_size() {
    let mut model = Model::on_disks(&[(0, 8_000 * GB); 4], &[12 * GB; 100], &mut StdRng::seed_from_u64(1));
    model.settle_disks();
    model.fill(1, 1_100 * GB);
    model.settle_disks();
    assert!(model.observed.nodes[&1].free_bytes >= 1_200 * GB);
}

#[test]
fn a_leave_or_a_factor_that_does_not_fit_is_refused_with_the_missing_space() {
    let mut model = Model::on_disks(&[(0, 100 * GB); 5], &[10 * GB; 5], &mut StdRng::seed_from_u64(1));
    model.settle_disks();
    (1..=5).for_each(|node| model.fill(node, 20 * GB));
    for proposal in [Proposal::Without(5), Proposal::Factor(5)] {
        let refusal = check_space(&model.view, &model.observed, proposal).unwrap_err().message;
        assert!(refusal.contains("MiB of disk space are missing"), "{refusal}");
    }
    model.set([5], Leaving);
    model.settle_disks();
    assert!(
        forecast(&model.view, &model.observed)
            .obstacle
            .contains("enough disk space")
    );
    model.add_disk(6, 0, 100 * GB);
    model.settle_disks();
    assert_eq!(model.share(5), (0, 0));
}

#[test]
fn the_dry_run_names_a_full_disk_that_no_move_can_relieve() {
    let mut model = Model::on_disks(&[(0, 100 * GB); 3], &[GB; 3], &mut StdRng::seed_from_u64(1));
    model.fill(2, 0);
    model.settle_disks();
    assert_eq!(model.share(2), (3, 0), "a full node leads nothing");
    assert!(
        forecast(&model.view, &model.observed)
            .obstacle
            .contains("node 2 is nearly full")
    );
}

#[test]
fn a_replica_that_takes_no_entries_is_rebuilt_after_the_delay() {
    let mut model = Model::new(4, 1, 3);
    model.actual().stalled = [(3, REBUILD_AFTER_DEFAULT / 2)].into();
    assert_eq!(model.next_move(), None);
    model.actual().stalled = [(3, REBUILD_AFTER_DEFAULT)].into();
    assert_eq!(model.next_move(), Some((3, 4)));
}
