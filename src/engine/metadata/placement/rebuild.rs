//! Decides when a silent member is *lost*, so that its replicas are rebuilt on other nodes.
//!
//! Each round of planning calls [`lost`]. A member is *silent* while it does not respond, and is lost after the rebuild
//! delay (`settings.rs`). The length of each silence is saved in the metadata, so that a new leader of the meta group
//! does not start the delay over.
//!
//! # Contract
//! A lost member remains a member. If it returns, it deletes the replicas that were rebuilt elsewhere, and is assigned
//! new replicas.
//!
//! No member is declared lost during a large outage, such as that of a whole zone. Such an outage is likely to end, and
//! the remaining nodes might not have room for all the data.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::node::SaveSilences;
use bristlecone_proto::record::Cluster;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::Observed;
use super::settings::rebuild_after;
use crate::metadata::{MetaView, locality};
use crate::put_row::PutRow;

/// A silence is saved about this many times during the rebuild delay. So a change of the meta group's leader loses less
/// than one such step.
const SAVED_STEPS: u64 = 10;

/// Returns the members whose replicas should be rebuilt.
pub fn lost(view: &MetaView, observed: &Observed) -> BTreeSet<u64> {
    if outage(view, observed).is_some() {
        return BTreeSet::new();
    }
    let delay = rebuild_after(&view.cluster);
    observed
        .silent
        .iter()
        .filter(|(_, silence)| **silence >= delay)
        .map(|(node, _)| *node)
        .collect()
}

/// Describes the outage that prevents rebuilds, if there is one: more than a third of the members are silent, or all
/// members of a zone that has several. Silent members without replicas do not count towards the third. Otherwise, the
/// nodes that died and were rebuilt over time would add up to an outage that never ends.
pub fn outage(view: &MetaView, observed: &Observed) -> Option<String> {
    let mut zones: BTreeMap<(&str, &str), (usize, usize)> = BTreeMap::new();
    for member in view.members().filter(|member| view.keeps_replicas(member.node_id)) {
        let (nodes, silent) = zones.entry(locality::zone(member)).or_default();
        *nodes += 1;
        *silent += usize::from(observed.silent.contains_key(&member.node_id));
    }
    if let Some(((region, zone), _)) = zones.iter().find(|(_, (nodes, silent))| *nodes > 1 && silent == nodes) {
        return Some(match (*region, *zone) {
            ("", "") => "all nodes without a zone are silent".to_string(),
            (region, "") => format!("all nodes of region {region} are silent"),
            (_, zone) => format!("all nodes of zone {zone} are silent"),
        });
    }
    let (nodes, silent) = zones
        .values()
        .fold((0, 0), |sum, zone| (sum.0 + zone.0, sum.1 + zone.1));
    let is_empty = |node: u64| view.shards().all(|shard| !shard.replicas.contains(&node));
    let rebuilt = observed
        .silent
        .keys()
        .filter(|node| view.keeps_replicas(**node) && is_empty(**node))
        .count();
    let nodes = nodes - rebuilt;
    let silent = silent - rebuilt;
    (silent * 3 > nodes).then(|| format!("{silent} of {nodes} nodes are silent, which is more than a third"))
}

/// Returns the change that saves the progress of the rebuild delays, or `None` if the metadata is recent enough.
pub fn silences_to_save(view: &MetaView, observed: &Observed) -> Option<SaveSilences> {
    let delay = rebuild_after(&view.cluster).as_secs();
    let step = (delay / SAVED_STEPS).max(1);
    let rounded = observed
        .silent
        .iter()
        .map(|(node, time)| (*node, (time.as_secs() / step * step).min(delay)));
    let silent_seconds: BTreeMap<u64, u64> = rounded.filter(|(_, seconds)| *seconds > 0).collect();
    (silent_seconds != view.cluster.silent_seconds).then_some(SaveSilences { silent_seconds })
}

/// Replaces the saved silences. This is idempotent.
pub(in crate::metadata) fn save_silences(view: &MetaView, rows: &mut BatchBuilder, save: SaveSilences) {
    rows.put_row(
        META_SLOT,
        &Key::Cluster,
        &Cluster {
            silent_seconds: save.silent_seconds,
            ..view.cluster.clone()
        },
    );
}
