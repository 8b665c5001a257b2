//! A copied disk never harms the cluster.
//!
//! A copy and an original exchange nothing but handshakes, no original adopts a copy's address, and each copy exits
//! with an error that names both addresses. The other invariants check that the originals keep serving and lose no
//! writes.

use std::sync::Arc;

use bristlecone_transport::frame::Kind;

use crate::copies::{COPY_OFFSET, DiskCopy};
use crate::nemesis::MACHINES_MAX;
use crate::node::host;
use crate::wiretap::Wiretap;
use crate::world::World;

/// Returns whether the process exited because it is a copy. If so, checks that `why` names both addresses.
pub fn check_exit(world: &World, copy: &DiskCopy, why: &str) -> bool {
    if !why.contains("cannot run as node") {
        return false;
    }
    world.counters.count("copy exited");
    if ![&copy.machine, &copy.original]
        .iter()
        .all(|machine| why.contains(&format!("{}:7234", machine.host)))
    {
        world.report_violation(format!("copies: a copy exited without naming both addresses: {why}"));
    }
    true
}

/// Checks that no original dials a copy or has a copy's address in its metadata.
pub fn check_addresses(world: &World) {
    for up in world.nodes().iter().filter_map(|node| node.up()) {
        for member in up.internals.meta.view().present_members() {
            let dialled = up.internals.peers.address(member.node_id);
            if is_copy(&member.internal_address) || dialled.is_some_and(|address| is_copy(&address)) {
                world.report_violation(format!(
                    "copies: an original uses a copy's address for node {}",
                    member.node_id
                ));
            }
        }
    }
}

fn is_copy(address: &str) -> bool {
    (1..=MACHINES_MAX).any(|number| address.starts_with(&format!("{}:", host(number + COPY_OFFSET))))
}

/// Returns a wiretap that checks the frames which a copy exchanges with the originals.
pub fn wiretap(world: &Arc<World>) -> Wiretap {
    let world = Arc::downgrade(world);
    Wiretap::new(move |other_end, kind| {
        if is_copy(other_end) {
            return;
        }
        let Some(world) = world.upgrade() else {
            return;
        };
        match kind {
            Kind::Hello => world.counters.count("handshake frame between a copy and an original"),
            kind => world.report_violation(format!("copies: a copy and an original exchanged a {kind:?} frame")),
        }
    })
}
