//! Key ranges for rows that are read, written or deleted together.
//!
//! The hexadecimal numbers are the tags of the tables and row kinds, which [`super::Key`] declares. A *pseudo-slot*
//! holds rows that belong to no shard, such as the metadata.

use std::cmp::Reverse;

use super::encoding::{Part, skip_id, skip_text, write_text_prefix};
use super::{Attribute, GROUP_SLOT, Id, IndexValue, OPEN, Slot, Text};
use crate::state::KeyRange;

/// Returns the range of all rows in slots `first..end`.
pub fn slot_range(first: Slot, end: Slot) -> KeyRange {
    KeyRange::new(first.to_be_bytes().to_vec(), end.to_be_bytes().to_vec())
}

/// Returns the range of all rows in one slot or pseudo-slot.
pub fn one_slot(slot: Slot) -> KeyRange {
    KeyRange::prefix(slot.to_be_bytes().to_vec())
}

/// Returns the range of a Raft group's own state, which is included in its snapshots.
pub fn group_rows(group: u64) -> KeyRange {
    Prefix::new(GROUP_SLOT, 0x70).with(&group).range()
}

/// Returns the range of the rows of all entities in a slot.
pub fn entities(slot: Slot) -> KeyRange {
    Prefix::new(slot, 0x01).range()
}

/// Returns the range of an entity's rows, such as its record and receipts.
pub fn entity_rows(slot: Slot, namespace_id: &str, workflow_id: &str) -> KeyRange {
    Prefix::new(slot, 0x01)
        .with(&Id::new(namespace_id))
        .with(&Text::from(workflow_id))
        .range()
}

/// Returns the key prefix that identifies the run or entity that owns the row, or `None` for tables without an owner.
/// Rows that are loaded together share this prefix.
///
/// The store calls this for every row that it writes or compacts, so it skips over fields without decoding them.
pub fn owner(key: &[u8]) -> Option<&[u8]> {
    let table = *key.get(2)?;
    let parts = key.get(3..)?;
    let rest = match table {
        // The tables `Run` and `History`: the run id.
        0x10 | 0x11 => skip_id(parts)?,
        // The tables `Entity` and `Outbox`: the namespace id and the workflow id.
        0x01 | 0x23 => skip_text(skip_id(parts)?)?,
        // The table `Visibility`: the namespace id and the run id.
        0x30 => skip_id(skip_id(parts)?)?,
        _ => return None,
    };
    key.get(..key.len() - rest.len())
}

/// Returns the range of a run's rows, excluding its history.
pub fn run_rows(slot: Slot, run_id: &str) -> KeyRange {
    Prefix::new(slot, 0x10).with(&Id::new(run_id)).range()
}

/// Returns the range of the rows that are loaded with a run, which excludes its *cold* rows. Those have tags from 0x80
/// on, and are read only on demand.
pub fn loaded_run_rows(slot: Slot, run_id: &str) -> KeyRange {
    let run = Prefix::new(slot, 0x10).with(&Id::new(run_id));
    KeyRange::new(run.0.clone(), run.with(&0x80_u8).0)
}

/// Returns the range of a run's event batches that start at or after `first_event`.
pub fn history_from(slot: Slot, run_id: &str, first_event: i64) -> KeyRange {
    let run = Prefix::new(slot, 0x11).with(&Id::new(run_id));
    run.clone().from(&run.with(&first_event))
}

/// Returns the range of all event batches of a run.
pub fn history_rows(slot: Slot, run_id: &str) -> KeyRange {
    history_from(slot, run_id, i64::MIN)
}

/// Returns the range of all backlog tasks in a slot.
pub fn tasks(slot: Slot) -> KeyRange {
    Prefix::new(slot, 0x20).range()
}

/// Returns the range of a namespace's tasks of one kind, starting at the first queue whose name is at least `queue`.
pub fn tasks_from_queue(slot: Slot, namespace_id: &str, kind: u8, queue: &str) -> KeyRange {
    let all = Prefix::new(slot, 0x20).with(&Id::new(namespace_id)).with(&kind);
    all.clone().from(&all.with(&Text::from(queue)))
}

/// Returns the range of a queue's tasks that have `version` in their keys, in dispatch order, starting at the given
/// priority and scheduled time.
pub fn tasks_from(
    slot: Slot,
    namespace_id: &str,
    kind: u8,
    (queue, version): (&str, &str),
    (priority, scheduled): (u8, i64),
) -> KeyRange {
    let of_queue = Prefix::new(slot, 0x20)
        .with(&Id::new(namespace_id))
        .with(&kind)
        .with(&Text::from(queue));
    let all = of_queue.with(&Text::from(version));
    all.clone().from(&all.with(&priority).with(&scheduled))
}

/// Returns the range of a namespace's tasks, or of those of one queue, given as its kind and name.
pub fn namespace_tasks(slot: Slot, namespace_id: &str, queue: Option<(u8, &str)>) -> KeyRange {
    let all = Prefix::new(slot, 0x20).with(&Id::new(namespace_id));
    match queue {
        Some((kind, name)) => all.with(&kind).with(&Text::from(name)).range(),
        None => all.range(),
    }
}

/// Returns the range of all entity deadlines in a slot, earliest first.
pub fn deadlines(slot: Slot) -> KeyRange {
    Prefix::new(slot, 0x22).range()
}

/// Returns the range of all outbox messages in a slot.
pub fn outbox(slot: Slot) -> KeyRange {
    Prefix::new(slot, 0x23).range()
}

/// Returns the range of one entity's outbox messages, in sequence order.
pub fn outbox_of(slot: Slot, namespace_id: &str, workflow_id: &str) -> KeyRange {
    Prefix::new(slot, 0x23)
        .with(&Id::new(namespace_id))
        .with(&Text::from(workflow_id))
        .range()
}

/// Returns the range of a slot's running attempts that count towards concurrency limits.
pub fn permits(slot: Slot) -> KeyRange {
    table(slot, 0x28)
}

/// Returns the range of a namespace's dirty markers in a slot. Each marks an entity that a migration must copy from
/// Temporal again.
pub fn dirty_markers(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x29).with(&Id::new(namespace_id)).range()
}

/// Returns the range of the rows that name the broker which enforces each concurrency limit, given the first slot of a
/// shard.
pub fn limit_owners(slot: Slot) -> KeyRange {
    table(slot, 0x42)
}

/// Returns the range of a slot's quarantine index.
pub fn quarantined(slot: Slot) -> KeyRange {
    Prefix::new(slot, 0x24).range()
}

/// Returns the range of a namespace's rows in a slot's quarantine index.
pub fn quarantined_of(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x24).with(&Id::new(namespace_id)).range()
}

/// Returns the range of all runs in a slot that are due for archival.
pub fn archive_due(slot: Slot) -> KeyRange {
    table(slot, 0x25)
}

/// Returns the range of a namespace's runs that became due for archival at or after `due`, oldest first.
pub fn archive_due_from(slot: Slot, namespace_id: &str, due: i64) -> KeyRange {
    let namespace = Prefix::new(slot, 0x25).with(&Id::new(namespace_id));
    namespace.clone().from(&namespace.with(&due))
}

/// Returns the range of all pending outbound calls in a slot.
pub fn calls(slot: Slot) -> KeyRange {
    table(slot, 0x26)
}

/// Returns the range of a namespace's pending outbound calls.
pub fn calls_of_namespace(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x26).with(&Id::new(namespace_id)).range()
}

/// Returns the range of a namespace's calls to one destination that are due at or after `due`, earliest first.
pub fn calls_from(slot: Slot, namespace_id: &str, destination: &str, due: i64) -> KeyRange {
    let queue = Prefix::new(slot, 0x26)
        .with(&Id::new(namespace_id))
        .with(&Text::from(destination));
    queue.clone().from(&queue.with(&due))
}

/// Returns the range of the results of an entity's due callbacks.
pub fn callback_results(slot: Slot, namespace_id: &str, workflow_id: &str) -> KeyRange {
    Prefix::new(slot, 0x27)
        .with(&Id::new(namespace_id))
        .with(&Text::from(workflow_id))
        .range()
}

/// Returns the range of the entity rows of a namespace.
pub fn entities_of_namespace(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x01).with(&Id::new(namespace_id)).range()
}

/// Returns the range of the outbox messages of a namespace.
pub fn outbox_of_namespace(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x23).with(&Id::new(namespace_id)).range()
}

/// Returns the range of all runs in a slot, excluding their histories.
pub fn runs(slot: Slot) -> KeyRange {
    table(slot, 0x10)
}

/// Returns the range of a namespace's visibility records, which are ordered by run id.
pub fn visibility(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x30).with(&Id::new(namespace_id)).range()
}

/// Returns the range of a namespace's index entries for all attributes.
pub fn indexes(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x31).with(&Id::new(namespace_id)).range()
}

/// Returns the range of the index entries for one attribute.
pub fn index(slot: Slot, namespace_id: &str, attribute: &Attribute<'_>) -> KeyRange {
    index_prefix(slot, namespace_id, attribute).range()
}

/// Returns the range of the index entries for `value`, in the order in which visibility queries return runs.
pub fn index_of(slot: Slot, namespace_id: &str, attribute: &Attribute<'_>, value: &IndexValue<'_>) -> KeyRange {
    index_prefix(slot, namespace_id, attribute).with(value).range()
}

/// Returns the range of the index entries for `value` with a close time in `from..=to`. Open runs have the close time
/// [`super::OPEN`].
pub fn index_closed(
    slot: Slot,
    namespace_id: &str,
    attribute: &Attribute<'_>,
    value: &IndexValue<'_>,
    from: i64,
    to: i64,
) -> KeyRange {
    between_times(&index_prefix(slot, namespace_id, attribute).with(value), from, to)
}

/// Returns the range of the index entries for `value` with the close time [`super::OPEN`] and a start time in
/// `from..=to`, newest first.
pub fn index_started(
    slot: Slot,
    namespace_id: &str,
    attribute: &Attribute<'_>,
    value: &IndexValue<'_>,
    from: i64,
    to: i64,
) -> KeyRange {
    between_times(
        &index_prefix(slot, namespace_id, attribute).with(value).with(&OPEN),
        from,
        to,
    )
}

/// Returns the range of the index entries for `value`, starting at the position given by `close` and `start`.
pub fn index_from(
    slot: Slot,
    namespace_id: &str,
    attribute: &Attribute<'_>,
    value: &IndexValue<'_>,
    close: i64,
    start: i64,
) -> KeyRange {
    let value = index_prefix(slot, namespace_id, attribute).with(value);
    let first = value.clone().with(&Reverse(close)).with(&Reverse(start)).range().start;
    KeyRange::new(first, value.range().end)
}

/// Returns the range of the index entries with values in `first..=last`. Both values must have the same type.
pub fn index_between(
    slot: Slot,
    namespace_id: &str,
    attribute: &Attribute<'_>,
    first: &IndexValue<'_>,
    last: &IndexValue<'_>,
) -> KeyRange {
    let start = index_of(slot, namespace_id, attribute, first).start;
    KeyRange::new(start, index_of(slot, namespace_id, attribute, last).end)
}

/// Returns the range of the index entries whose keyword has the prefix `start`.
pub fn index_starting(slot: Slot, namespace_id: &str, attribute: &Attribute<'_>, start: &str) -> KeyRange {
    let mut prefix = index_prefix(slot, namespace_id, attribute).0;
    IndexValue::Keyword {
        value: Text::Borrowed(""),
    }
    .write(&mut prefix);
    // An empty keyword encodes as its tag and the terminator. Remove the terminator.
    prefix.pop();
    write_text_prefix(start, &mut prefix);
    KeyRange::prefix(prefix)
}

/// Returns the range of a namespace's run counters.
pub fn run_counts(slot: Slot, namespace_id: &str) -> KeyRange {
    Prefix::new(slot, 0x32).with(&Id::new(namespace_id)).range()
}

/// Returns the range of the visibility records of all namespaces in a slot.
pub fn visibility_records(slot: Slot) -> KeyRange {
    table(slot, 0x30)
}

/// Returns the range of all usage counters in a slot.
pub fn usage(slot: Slot) -> KeyRange {
    table(slot, 0x33)
}

/// Returns the range of one table in a slot. `table` is the tag of a [`super::Key`] variant.
pub fn table(slot: Slot, table: u8) -> KeyRange {
    Prefix::new(slot, table).range()
}

fn index_prefix(slot: Slot, namespace_id: &str, attribute: &Attribute<'_>) -> Prefix {
    Prefix::new(slot, 0x31).with(&Id::new(namespace_id)).with(attribute)
}

/// Returns the range of keys in which `prefix` is followed by a time in `from..=to`, newest first.
fn between_times(prefix: &Prefix, from: i64, to: i64) -> KeyRange {
    let first = prefix.clone().with(&Reverse(to)).range().start;
    // If `from > to`, clamp the end to the start to get an empty range.
    let end = prefix.clone().with(&Reverse(from)).range().end.max(first.clone());
    KeyRange::new(first, end)
}

/// A key prefix under construction.
#[derive(Clone)]
struct Prefix(Vec<u8>);

impl Prefix {
    fn new(slot: Slot, table: u8) -> Self {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend_from_slice(&slot.to_be_bytes());
        bytes.push(table);
        Self(bytes)
    }

    fn with<'a>(mut self, part: &impl Part<'a>) -> Self {
        part.write(&mut self.0);
        self
    }

    fn range(self) -> KeyRange {
        KeyRange::prefix(self.0)
    }

    /// Returns the range of keys with this prefix that sort at or after `start`.
    fn from(self, start: &Self) -> KeyRange {
        KeyRange::new(start.0.clone(), self.range().end)
    }
}
