//! A run with rows is either published and listed, or staged and named by its entity. A staged run has no row that
//! would make it visible, and no rows belong to a run that is neither.

use std::collections::BTreeSet;

use anyhow::ensure;
use bristlecone_proto::{Message, record};
use bristlecone_raft::Group;
use bristlecone_storage::state::keys::{self, EntityRow, Key, RunRow, Slot};
use bristlecone_storage::state::{Direction, Limit, ModelStore, Read};

use crate::world::World;

/// Checks the rows of every group leader, and returns the progress of the runs that they are staging.
pub fn check(world: &World) -> Vec<record::Staging> {
    let mut all = Vec::new();
    for node in world.nodes() {
        let Some(up) = node.up() else { continue };
        for status in up
            .internals
            .groups
            .list()
            .iter()
            .map(Group::status)
            .filter(|status| status.role == "leader")
        {
            match compare(&node.store(), status.first_slot, status.end_slot) {
                Ok(stagings) => all.extend(stagings),
                Err(error) => world.report_violation(format!("staging: group {}: {error:#}", status.group_id)),
            }
        }
    }
    all
}

fn compare(store: &ModelStore, first_slot: u32, end_slot: u32) -> anyhow::Result<Vec<record::Staging>> {
    let range = keys::slot_range(Slot::try_from(first_slot)?, Slot::try_from(end_slot)?);
    // A read error means that the disk has failed and the node is about to exit.
    let Ok(page) = store.page(
        &range,
        Direction::Forward,
        Limit {
            rows: usize::MAX,
            bytes: usize::MAX,
        },
    ) else {
        return Ok(Vec::new());
    };
    let [mut stored, mut staged, mut visible] = [(); 3].map(|()| BTreeSet::<String>::new());
    let mut stagings: Vec<record::Staging> = Vec::new();
    for (key, value) in &page.rows {
        match Key::parse(key)?.1 {
            Key::Entity {
                row: EntityRow::Record, ..
            } => {
                let record = record::Entity::decode(&value[..])?;
                visible.insert(record.current_run_id);
                stagings.extend(record.staging.map(|staging| *staging));
            }
            Key::Run { run, row: RunRow::Head } if record::Head::decode(&value[..])?.is_staged => {
                staged.insert(run.to_string());
            }
            Key::Run { run, .. } | Key::History { run, .. } => stored.extend([run.to_string()]),
            Key::Visibility { run, .. } | Key::Task { run, .. } | Key::Call { run, .. } => {
                visible.insert(run.to_string());
            }
            _ => {}
        }
    }
    let named: BTreeSet<String> = stagings
        .iter()
        .filter(|staging| staging.chunks > 0)
        .map(|staging| staging.run_id.clone())
        .collect();
    ensure!(
        staged == named,
        "the runs {staged:?} are staged, but the entities name {named:?}"
    );
    ensure!(
        staged.is_disjoint(&visible),
        "one of the staged runs {staged:?} is visible"
    );
    let leaked: Vec<_> = stored
        .iter()
        .filter(|run| !staged.contains(*run) && !visible.contains(*run))
        .collect();
    ensure!(leaked.is_empty(), "rows of {leaked:?} have leaked");
    Ok(stagings)
}
