//! Measures how well a group's voters are spread over regions and zones.
//!
//! Placement uses it to choose voters, and matching to rank brokers. A *domain* is a region or a zone.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::record::Member;

use super::is_home;
use crate::metadata::{MetaView, locality};

/// Returns the voters of each of a new cluster's `shards`, with its preferred leader first.
pub fn first_replicas(members: &[Member], shards: usize, factor: usize) -> Vec<Vec<u64>> {
    let domains = Domains::new(members.iter(), BTreeSet::new());
    let mut nodes: Vec<u64> = members.iter().map(|member| member.node_id).collect();
    // Arrange the nodes in a ring that alternates between zones. Each shard takes its voters starting at the next
    // position, so its voters are well spread, and all nodes get equal shares.
    nodes.sort_by_key(|node| domains.place(*node));
    let mut ring = domains.choose(nodes, members.len());
    let next = |_| {
        let voters = domains.choose(ring.clone(), factor);
        ring.rotate_left(usize::from(!members.is_empty()));
        voters
    };
    (0..shards).map(next).collect()
}

/// How many of a group's voters share a region or a zone. Less is better, and the fields are in order of importance.
///
/// Each field is a convex function of the number of voters in a domain, and domains nest. So adding the best voter one
/// at a time finds the best group, and so does swapping one voter at a time while that is an improvement.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    /// The pairs of voters that share a region.
    pub region_pairs: usize,
    /// Whether no voter is in the preferred region.
    pub is_away_from_home: bool,
    /// The pairs of voters that share a zone.
    pub zone_pairs: usize,
}

/// A node's region and zone, each named by the id of its first member.
pub(super) type Place = (u64, u64);

/// The failure domains of the members.
#[derive(Debug)]
pub(crate) struct Domains {
    places: BTreeMap<u64, Place>,
    /// The members in the preferred region.
    home: BTreeSet<u64>,
}

impl Domains {
    pub fn of(view: &MetaView) -> Self {
        let home = view
            .members()
            .map(|member| member.node_id)
            .filter(|node| is_home(view, *node))
            .collect();
        Self::new(view.members().map(|member| &**member), home)
    }

    pub fn new<'a>(members: impl Iterator<Item = &'a Member>, home: BTreeSet<u64>) -> Self {
        let mut regions = BTreeMap::new();
        let mut zones = BTreeMap::new();
        let mut places = BTreeMap::new();
        for member in members {
            let region = *regions.entry(locality::region(member)).or_insert(member.node_id);
            let zone = *zones.entry(locality::zone(member)).or_insert(member.node_id);
            places.insert(member.node_id, (region, zone));
        }
        Self { places, home }
    }

    pub fn place(&self, node: u64) -> Place {
        self.places.get(&node).copied().unwrap_or_default()
    }

    pub fn is_home(&self, node: u64) -> bool {
        self.home.contains(&node)
    }

    pub(super) fn crowding(&self, voters: impl IntoIterator<Item = u64>) -> Crowding {
        let mut crowding = Crowding {
            is_away_from_home: true,
            ..Crowding::default()
        };
        let mut seen: Vec<Place> = Vec::new();
        for node in voters {
            let place = self.place(node);
            crowding.region_pairs += seen.iter().filter(|other| other.0 == place.0).count();
            crowding.zone_pairs += seen.iter().filter(|other| **other == place).count();
            crowding.is_away_from_home &= !self.is_home(node);
            seen.push(place);
        }
        crowding
    }

    /// Returns whether `voters` keep a quorum without any one region, and without any one zone.
    pub fn survival(&self, voters: &[u64]) -> (bool, bool) {
        let places: Vec<Place> = voters.iter().map(|node| self.place(*node)).collect();
        let is_minority = |count: usize| count * 2 < places.len();
        (
            places
                .iter()
                .all(|place| is_minority(places.iter().filter(|other| other.0 == place.0).count())),
            places
                .iter()
                .all(|place| is_minority(places.iter().filter(|other| *other == place).count())),
        )
    }

    /// Returns the `count` nodes of `candidates` that are best spread, in the order of choice. Of two equally good
    /// candidates, the earlier one wins.
    pub fn choose(&self, mut candidates: Vec<u64>, count: usize) -> Vec<u64> {
        let mut chosen: Vec<u64> = Vec::new();
        while chosen.len() < count {
            let with = |node: &u64| self.crowding(chosen.iter().copied().chain([*node]));
            let Some(best) = candidates.iter().copied().min_by_key(with) else {
                break;
            };
            candidates.retain(|node| *node != best);
            chosen.push(best);
        }
        chosen
    }
}
