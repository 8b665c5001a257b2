//! The visibility records and indexes are consistent with the runs.

use std::collections::BTreeSet;

use bristlecone_engine::visibility::{Scope, audit};
use bristlecone_proto::node::VisibilityFaults;
use bristlecone_storage::state::ModelStore;
use bristlecone_storage::state::keys::Slot;

use super::replicas::statuses;
use crate::world::World;

/// Audits one replica of each group. A separate check ensures that replicas have identical rows.
pub fn check(world: &World) {
    let mut audited = BTreeSet::new();
    for node in world.nodes() {
        let Some(up) = node.up() else { continue };
        let namespaces: Vec<String> = up
            .internals
            .meta
            .view()
            .namespaces()
            .map(|entry| entry.record.id.clone())
            .collect();
        for status in statuses(&up) {
            if audited.insert(status.group_id) {
                let slots = status.first_slot..status.end_slot;
                slots.filter_map(|slot| Slot::try_from(slot).ok()).for_each(|slot| {
                    check_slot(world, &node.store(), slot, &namespaces);
                });
            }
        }
    }
}

fn check_slot(world: &World, store: &ModelStore, slot: Slot, namespaces: &[String]) {
    let scope = Scope {
        namespaces: namespaces.to_vec(),
        only: String::new(),
        index_version: u32::MAX,
        rows_max: usize::MAX,
    };
    match audit(store, slot, &bristlecone_storage::state::keys::one_slot(slot), &scope) {
        Ok(audit)
            if audit.faults
                == (VisibilityFaults {
                    checked: audit.faults.checked,
                    ..Default::default()
                }) =>
        {
            world
                .counters
                .add("visibility record checked at the end", audit.faults.checked);
        }
        Ok(audit) => {
            world.report_violation(format!(
                "consistency: slot {slot} has inconsistent visibility rows: {audit:?}"
            ));
        }
        Err(error) => world.report_violation(format!("consistency: slot {slot} cannot be read: {error}")),
    }
}
