//! Each pending deadline or task has exactly one row, and no such row is orphaned.
//!
//! A new leader rebuilds its in-memory state from these rows. `liveness.rs` checks that the deadlines then fire and
//! that the tasks are delivered.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use bristlecone_engine::loader;
use bristlecone_machine::Run;
use bristlecone_proto::entity::EntityId;
use bristlecone_raft::Group;
use bristlecone_storage::state::keys::{self, EntityRow, Key, Slot};
use bristlecone_storage::state::{Direction, Limit, ModelStore, Read};

use crate::world::World;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wake {
    Deadline { workflow_id: String, due: i64 },
    Task { run_id: String, event: i64 },
}

/// Checks the rows of every group leader.
pub fn check(world: &World) {
    for node in world.nodes() {
        let Some(up) = node.up() else { continue };
        let groups = up.internals.groups.list();
        for status in groups
            .iter()
            .map(Group::status)
            .filter(|status| status.role == "leader")
        {
            match compare(&node.store(), status.first_slot..status.end_slot) {
                Ok(wakes) => world.counters.add("deadline or task row checked", wakes as u64),
                Err(error) => world.report_violation(format!("liveness of rows: group {}: {error:#}", status.group_id)),
            }
        }
    }
}

/// Compares the stored deadline and task rows with the expected ones, and returns their number.
fn compare(store: &ModelStore, slots: Range<u32>) -> anyhow::Result<usize> {
    let range = keys::slot_range(Slot::try_from(slots.start)?, Slot::try_from(slots.end)?);
    // A read error means that the disk has failed and the node is about to exit.
    let Ok(page) = store.page(
        &range,
        Direction::Forward,
        Limit {
            rows: usize::MAX,
            bytes: usize::MAX,
        },
    ) else {
        return Ok(0);
    };
    let mut found = Vec::new();
    let mut wanted = Vec::new();
    for (key, _) in &page.rows {
        match Key::parse(key)? {
            (_, Key::Deadline { due, workflow, .. }) => {
                found.push(Wake::Deadline {
                    workflow_id: workflow.into(),
                    due,
                });
            }
            (_, Key::Task { run, event, .. }) => found.push(Wake::Task {
                run_id: run.to_string(),
                event,
            }),
            (
                slot,
                Key::Entity {
                    namespace,
                    workflow,
                    row: EntityRow::Record,
                },
            ) => {
                let id = EntityId {
                    namespace_id: namespace.to_string(),
                    encoded_id: workflow.into(),
                    ..EntityId::default()
                };
                wanted.extend(expected_rows(store, slot, &id).context(id.encoded_id)?);
            }
            _ => {}
        }
    }
    found.sort();
    wanted.sort();
    ensure!(found == wanted, "found {found:?}, expected {wanted:?}");
    Ok(found.len())
}

fn expected_rows(store: &ModelStore, slot: Slot, id: &EntityId) -> anyhow::Result<Vec<Wake>> {
    let mut entity = loader::entity(store, slot, id)?;
    let record = entity.record.clone().unwrap_or_default();
    let mut wakes = Vec::new();
    if let Some((run, _)) = loader::run(store, slot, id, &record.current_run_id)? {
        wakes.extend(waiting_tasks(&run).map(|event| Wake::Task {
            run_id: run.id.clone(),
            event,
        }));
        entity.runs.insert(run.id.clone(), Arc::new(run));
    }
    // This also checks that nothing is due before the deadline row, and that children and signals are in the outbox.
    bristlecone_machine::check(&entity).map_err(|violation| anyhow!(violation.0))?;
    if record.deadline_row != 0 {
        wakes.push(Wake::Deadline {
            workflow_id: id.encoded_id.clone(),
            due: record.deadline_row,
        });
    }
    Ok(wakes)
}

/// Returns the scheduled event ids of the tasks that are not recorded as started.
fn waiting_tasks(run: &Run) -> impl Iterator<Item = i64> {
    let workflow = run
        .head
        .workflow_task
        .iter()
        .filter(|task| run.is_running() && task.started_event_id == 0);
    let is_held = run.is_changing_version() || run.waits_for_limit();
    let activities = run
        .activities
        .iter()
        .filter(move |(_, activity)| activity.offered && !is_held);
    workflow
        .map(|task| task.scheduled_event_id)
        .chain(activities.map(|(event, _)| *event))
}
