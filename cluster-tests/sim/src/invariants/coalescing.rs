//! Coalescing writes in the write buffer stores the same rows as applying them one by one.
//!
//! The simulated store makes the comparison at every flush. Flushes happen at random moments, and at different ones on
//! each replica.

use crate::world::World;

/// Reports the nodes whose stores have found a difference.
pub fn check(world: &World) {
    for node in world.nodes() {
        if let Some(key) = node.store().miscoalesced_row() {
            world.report_violation(format!(
                "coalescing: coalescing changed row {:02x?} on node {}",
                &key[..],
                node.number
            ));
        }
    }
}
