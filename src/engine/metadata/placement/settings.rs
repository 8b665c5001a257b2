//! The replication factor and the placement settings, which an operator can change at any time.
//!
//! The meta group's leader calls `configure` (`decide.rs`), and planning reads the result. The *preferred region*, or
//! *home*, is where leaders and brokers run if possible. *Freezing* placement stops all optional splits, moves and
//! changes of leader. A member is *silent* while it does not respond.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::ConfigurePlacement;
use bristlecone_proto::record::{Cluster, Placement};
use bristlecone_proto::reply;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use crate::metadata::{MetaView, locality};
use crate::put_row::PutRow;

/// How long a member may be silent before its replicas are rebuilt, unless an operator has set another time.
pub const REBUILD_AFTER_DEFAULT: Duration = Duration::from_secs(600);
/// The shortest delay before a rebuild that an operator may set. A node that merely pauses can look silent for a few
/// seconds.
pub const REBUILD_AFTER_MIN: Duration = Duration::from_secs(5);
const REBUILD_AFTER_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Returns a cluster's placement settings, with the defaults filled in.
pub fn settings(cluster: &Cluster) -> Placement {
    Placement {
        rebuild_after: rebuild_after(cluster).try_into().ok(),
        ..cluster.placement.clone().unwrap_or_default()
    }
}

/// Returns whether the cluster has a preferred region, and `node` is in it.
pub fn is_home(view: &MetaView, node: u64) -> bool {
    let preferred = view
        .cluster
        .placement
        .as_ref()
        .map_or("", |placement| placement.preferred_region.as_str());
    !preferred.is_empty()
        && view
            .member(node)
            .is_some_and(|member| locality::region(member) == preferred)
}

pub(super) fn is_frozen(view: &MetaView) -> bool {
    view.cluster
        .placement
        .as_ref()
        .is_some_and(|placement| placement.is_frozen)
}

/// Returns for how long a replica may be down or stalled before it is rebuilt.
pub fn rebuild_after(cluster: &Cluster) -> Duration {
    let configured = cluster.placement.as_ref().and_then(|placement| placement.rebuild_after);
    configured
        .and_then(|time| Duration::try_from(time).ok())
        .unwrap_or(REBUILD_AFTER_DEFAULT)
}

/// Applies the settings that `change` has, and returns the cluster record. This is idempotent.
pub(in crate::metadata) fn configure(
    view: &MetaView,
    rows: &mut BatchBuilder,
    change: ConfigurePlacement,
) -> Result<Cluster, Rejection> {
    let mut cluster = view.cluster.clone();
    let staying = || view.members().filter(|member| view.keeps_replicas(member.node_id));
    if let Some(factor) = change
        .replication_factor
        .filter(|factor| *factor != view.cluster.replication_factor)
    {
        if ![1, 3, 5].contains(&factor) {
            return Err(reply::invalid_argument(format!(
                "the replication factor must be 1, 3 or 5, not {factor}"
            )));
        }
        let deletes_replicas = view
            .shards()
            .any(|shard| shard.replicas.len() > 1 || shard.current_move.is_some());
        if factor == 1 && deletes_replicas && !change.force {
            return Err(reply::failed_precondition(
                "a replication factor of 1 deletes all replicas of each shard but one, so the loss of one disk loses \
                 workflows. Nothing was changed; pass --force if this is intended",
            ));
        }
        let nodes = staying().count();
        if factor > cluster.replication_factor && nodes < factor as usize {
            return Err(reply::failed_precondition(format!(
                "replication factor {factor} needs {factor} nodes, but the cluster has {nodes}; join more nodes first"
            )));
        }
        cluster.replication_factor = factor;
    }
    if let Some(is_frozen) = change.is_frozen {
        cluster.placement.get_or_insert_default().is_frozen = is_frozen;
    }
    if let Some(region) = change.preferred_region {
        let mut regions: BTreeSet<&str> = staying().map(|member| locality::region(member)).collect();
        // A member without a region has the empty name.
        regions.remove("");
        if !region.is_empty() && !regions.contains(region.as_str()) {
            let known = if regions.is_empty() {
                "none".to_string()
            } else {
                Vec::from_iter(regions).join(", ")
            };
            return Err(reply::failed_precondition(format!(
                "no member is in the region {region} (existing regions: {known}); a node gets its region from \
                 --locality region=NAME"
            )));
        }
        cluster.placement.get_or_insert_default().preferred_region = region;
    }
    if let Some(time) = change.rebuild_after {
        if !Duration::try_from(time).is_ok_and(|time| (REBUILD_AFTER_MIN..=REBUILD_AFTER_MAX).contains(&time)) {
            return Err(reply::invalid_argument(format!(
                "the delay before a rebuild must be from {} seconds to a year",
                REBUILD_AFTER_MIN.as_secs()
            )));
        }
        cluster.placement.get_or_insert_default().rebuild_after = Some(time);
    }
    if cluster != view.cluster {
        rows.put_row(META_SLOT, &Key::Cluster, &cluster);
    }
    Ok(cluster)
}
