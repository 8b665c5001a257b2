//! Assigns queues to brokers by rendezvous hashing: each queue ranks all members, and the first live one is its broker.
//!
//! Every node computes this by itself, in `Queues::broker_of`. The *preferred region* is the one in which an operator
//! wants leaders and brokers to run.
//!
//! # Contract
//! A ranking depends only on the metadata, so a member that fails moves only its own queues. Members rank by:
//! 1. being in the preferred region;
//! 2. for an activity queue, being away from the top-ranked broker of the workflow queue with the same name: in
//!    another zone if possible, and otherwise on another node. This spreads a busy task queue over two nodes, and a
//!    failure interrupts only one of its two queues;
//! 3. the hash of the queue and the member.

use std::collections::BTreeMap;

use bristlecone_proto::node::{QueueKey, TaskKind};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::metadata::MetaView;
use crate::metadata::placement::Domains;

/// The locations of all members, live or not, by node id.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Topology(BTreeMap<u64, Location>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Location {
    is_preferred: bool,
    /// Identifies the member's zone, by the lowest node id in that zone.
    zone: u64,
}

/// Returns the one of the `live` members that ranks first for `queue`, or `None` if there are none.
pub fn first(queue: &QueueKey, live: &[u64], topology: &Topology) -> Option<u64> {
    let own = seed(queue, queue.kind);
    let avoided = if queue.kind() == TaskKind::Activity {
        topology.first_for_workflows(queue)
    } else {
        None
    };
    live.iter().copied().max_by_key(|member| {
        let location = topology.0.get(member).copied().unwrap_or_default();
        let distance = avoided.map(|(node, zone)| (location.zone != zone, *member != node));
        (location.is_preferred, distance, score(own, *member))
    })
}

impl Topology {
    /// Returns the topology in `view`.
    pub fn of(view: &MetaView) -> Self {
        Self::new(view.present_nodes(), &Domains::of(view))
    }

    fn new(members: impl Iterator<Item = u64>, domains: &Domains) -> Self {
        let location = |node| Location {
            is_preferred: domains.is_home(node),
            zone: domains.place(node).1,
        };
        Self(members.map(|node| (node, location(node))).collect())
    }

    /// Returns the node and the zone that rank first for the workflow queue with the name of `queue`.
    fn first_for_workflows(&self, queue: &QueueKey) -> Option<(u64, u64)> {
        let workflows = seed(queue, TaskKind::Workflow.into());
        let first = self
            .0
            .iter()
            .max_by_key(|(member, location)| (location.is_preferred, score(workflows, **member)));
        first.map(|(member, location)| (*member, location.zone))
    }
}

fn seed(queue: &QueueKey, kind: i32) -> u64 {
    let namespace = xxh3_64_with_seed(queue.namespace_id.as_bytes(), kind.unsigned_abs().into());
    xxh3_64_with_seed(queue.name.as_bytes(), namespace)
}

fn score(seed: u64, member: u64) -> (u64, u64) {
    (xxh3_64_with_seed(&member.to_be_bytes(), seed), member)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::record::Member;

    use super::*;
    use crate::metadata::locality;

    /// Returns the topology of nodes 1, 2 and so on, each given as its region and its zone.
    fn topology(locations: &[(&str, &str)], preferred_region: &str) -> Topology {
        let member = |(node_id, (region, zone)): (u64, &(&str, &str))| {
            let locality =
                [("region", *region), ("zone", *zone)].map(|(key, value)| (key.to_owned(), value.to_owned()));
            Member {
                node_id,
                locality: locality.into(),
                ..Member::default()
            }
        };
        let members: Vec<Member> = (1..).zip(locations).map(member).collect();
        let home = members
            .iter()
            .filter(|member| locality::region(member) == preferred_region);
        let domains = Domains::new(members.iter(), home.map(|member| member.node_id).collect());
        Topology::new(members.iter().map(|member| member.node_id), &domains)
    }

    /// Returns the brokers of the workflow queue and the activity queue of one name.
    fn brokers(name: u32, live: &[u64], topology: &Topology) -> [u64; 2] {
        [TaskKind::Workflow, TaskKind::Activity].map(|kind| {
            let queue = QueueKey {
                namespace_id: "ns".into(),
                name: format!("q{name}"),
                kind: kind.into(),
            };
            first(&queue, live, topology).expect("members")
        })
    }

    #[test]
    fn a_lost_member_moves_only_its_own_queues() {
        for topology in [Topology::default(), topology(&[("", ""); 3], "")] {
            let mut counts = [0u32; 4];
            for name in 0..3_000 {
                let without = brokers(name, &[1, 2], &topology);
                for (all, without) in brokers(name, &[1, 2, 3], &topology).into_iter().zip(without) {
                    counts[usize::try_from(all).expect("small")] += 1;
                    assert!(all == 3 || all == without);
                }
            }
            assert!(
                counts[1..].iter().all(|count| (1_800..2_200).contains(count)),
                "{counts:?}"
            );
        }
    }

    #[test]
    fn the_queues_of_one_name_get_different_nodes_and_zones() {
        let plain = topology(&[("", ""); 2], "");
        let zoned = topology(&[("", "a"), ("", "b")].repeat(2), "");
        for name in 0..100 {
            let [workflows, activities] = brokers(name, &[1, 2], &plain);
            assert_ne!(workflows, activities);
            let [workflows, activities] = brokers(name, &[1, 2, 3, 4], &zoned);
            assert_ne!(workflows % 2, activities % 2);
        }
    }

    #[test]
    fn brokers_run_in_the_preferred_region_while_it_has_a_live_member() {
        let regions = topology(&[("east", "a"), ("east", "a"), ("west", "a"), ("north", "a")], "east");
        for name in 0..100 {
            assert!(matches!(brokers(name, &[1, 2, 3, 4], &regions), [1, 2] | [2, 1]));
            assert_eq!(brokers(name, &[2, 3, 4], &regions), [2, 2]);
            assert_eq!(brokers(name, &[3], &regions), [3, 3]);
        }
    }
}
