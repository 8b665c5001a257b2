//! Nothing above the cluster's feature level is written or applied, and rollback works until finalizing.
//!
//! Every member locks its data directory before the cluster's level rises. So a node's metadata and replicas are never
//! above its lock, the lock is never above its binary, and no lock rises unless an operator asks to finalize.

use crate::upgrade::{OLD, was_finalize_requested};
use crate::world::World;

/// Checks the levels of every running node.
pub fn sample(world: &World) {
    for node in world.nodes() {
        let Some(up) = node.up() else { continue };
        let levels = &up.internals.control.node().levels;
        let number = node.number;
        let locked = levels.locked();
        let replicas = up
            .internals
            .groups
            .list()
            .into_iter()
            .map(|group| group.cursor().feature_level);
        let applied = replicas.fold(up.internals.meta.view().cluster.feature_level, u32::max);
        if applied > locked || !levels.supported().contains(locked) {
            world.report_violation(format!(
                "feature-levels: node {number} has applied level {applied}, is locked to {locked}, and supports {}",
                levels.supported()
            ));
        }
        if world.options.upgrade && locked > OLD && !was_finalize_requested(world) {
            world.report_violation(format!(
                "feature-levels: node {number} cannot be rolled back, although nothing was finalized"
            ));
        }
    }
}

/// Checks that a node may exit with `why`, a message about feature levels. Only a start may fail that way, and only
/// once finalizing has begun. A running node never meets an entry, snapshot or peer above its level.
pub fn check_exit(world: &World, number: u64, why: &str) {
    let is_refused_start = why.starts_with("the data directory") || why.contains("the joining node supports");
    if !is_refused_start || !was_finalize_requested(world) {
        world.report_violation(format!("feature-levels: node {number} exited: {why}"));
    }
}
