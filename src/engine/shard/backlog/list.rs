//! Lists the queues for which a shard has waiting tasks. `routing/task_queues.rs` combines the lists of all shards.
//!
//! # Contract
//! The backlog in memory has exact counts, but is missing some queues while a new leader recovers and after an
//! eviction. The task rows name every queue, but counting them takes time, and they include workflow tasks that have a
//! soft start. So the rows are read only if the backlog is incomplete, and only a limited number of them is counted.

use std::ops::{ControlFlow, Range};

use bristlecone_machine::versioning::Route;
use bristlecone_proto::node::{QueueKey, QueuePage, QueueSelection, TaskKind};
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Cursor, Direction, Error, KeyRange, Read};

use super::Backlog;
use super::read::decode;
use crate::matching::{Listing, sum_of_loads};
use crate::metadata::MetaView;
use crate::shard::permits::Permits;

/// A scan counts at most this many rows of a *group*: the tasks in one slot that have the same queue and the same
/// deployment version in their keys.
const GROUP_ROWS_MAX: usize = 256;
/// After this many rows, a scan counts only the first of each group.
const ROWS_MAX: usize = 100_000;

/// A page of the queues that a shard holds in memory.
#[derive(Debug)]
pub struct WaitingQueues {
    /// The queues.
    pub page: QueuePage,
    /// The queues that have a *silent attempt*: a long activity attempt on a worker that sends no worker heartbeats.
    /// Such an attempt is the only sign that a worker which does not poll may be busy.
    pub silent_attempts: QueuePage,
    /// The shard's slots.
    pub slots: Range<Slot>,
    /// Whether the namespace has no other task rows in these slots.
    pub is_complete: bool,
}

/// A scan in progress.
struct Scan<'a> {
    meta: &'a MetaView,
    selection: &'a QueueSelection,
    listing: Listing,
    rows_left: usize,
}

impl Backlog {
    /// Lists the queues in memory that have waiting tasks. `slots` and `permits` belong to this shard.
    pub fn list(&mut self, selection: QueueSelection, slots: Range<Slot>, permits: &Permits) -> WaitingQueues {
        let silent_attempts = permits.list_silent_attempts(selection.clone());
        let is_complete = !self.is_recovering() && !self.evicted.has_namespace(&selection.namespace_id);
        let mut listing = Listing::new(selection);
        self.walk(|backlog| {
            for (key, queue) in &backlog.queues {
                if !listing.admits(key) {
                    continue;
                }
                let levels = queue.levels.values().filter(|level| !level.is_sticky());
                for (version, waiting) in levels
                    .flat_map(|level| level.backlogs())
                    .filter(|(_, waiting)| waiting.count > 0)
                {
                    listing.add_tasks(key, version, waiting.count, waiting.oldest);
                }
            }
        });
        WaitingQueues {
            page: listing.into_page(),
            silent_attempts,
            slots,
            is_complete,
        }
    }
}

/// Lists the queues that have task rows in `slots`. Where it cannot count all rows of a queue, it uses the count in
/// `known` if that is higher. Blocks on disk.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn scan_queues(
    rows: &dyn Read,
    slots: Range<Slot>,
    meta: &MetaView,
    selection: &QueueSelection,
    known: QueuePage,
) -> Result<QueuePage, Error> {
    let mut cursor = rows.cursor(&keys::slot_range(slots.start, slots.end))?;
    let mut scan = Scan {
        meta,
        selection,
        listing: Listing::new(selection.clone()),
        rows_left: ROWS_MAX,
    };
    let first = selection.after_name.as_str().max(&selection.name_prefix);
    for (slot, kind) in slots.flat_map(|slot| [(slot, TaskKind::Workflow), (slot, TaskKind::Activity)]) {
        let mut rest = Some(keys::tasks_from_queue(slot, &selection.namespace_id, kind as u8, first));
        while let Some(range) = rest.filter(|range| !range.is_empty()) {
            rest = scan.read(&mut *cursor, &range, kind)?;
        }
    }
    let mut page = scan.listing.into_page();
    for held in known.queues {
        let found = page
            .queues
            .binary_search_by(|queue| (&queue.name, queue.kind).cmp(&(&held.name, held.kind)));
        if let Some(queue) = found
            .ok()
            .and_then(|at| page.queues.get_mut(at))
            .filter(|queue| queue.is_lower_bound)
            && sum_of_loads(queue.versions.values()).backlog_count < sum_of_loads(held.versions.values()).backlog_count
        {
            queue.versions = held.versions;
        }
    }
    Ok(page)
}

impl Scan<'_> {
    /// Counts the rows in `range` until it has to skip the rest of a group. Returns the range that follows that group.
    fn read(&mut self, cursor: &mut dyn Cursor, range: &KeyRange, kind: TaskKind) -> Result<Option<KeyRange>, Error> {
        let namespace_id = self.selection.namespace_id.as_str();
        let mut queue_key = QueueKey {
            namespace_id: namespace_id.to_owned(),
            name: String::new(),
            kind: kind.into(),
        };
        let mut key_version = String::new();
        let mut route = Route::default();
        let mut counted = 0;
        let mut rest = None;
        cursor.scan(range, Direction::Forward, &mut |key, value| {
            let Ok((
                slot,
                Key::Task {
                    queue,
                    version,
                    scheduled,
                    ..
                },
            )) = Key::parse(key)
            else {
                return ControlFlow::Continue(());
            };
            let name = &*queue;
            let version = &*version;
            if !name.starts_with(&self.selection.name_prefix) || self.listing.ends_before(name, kind.into()) {
                return ControlFlow::Break(());
            }
            if (name, version) != (queue_key.name.as_str(), key_version.as_str()) {
                queue_key.name = name.to_owned();
                key_version = version.to_owned();
                counted = 0;
                route = Route::of_tasks(self.meta, namespace_id, kind, name, version);
            }
            let Some(task) = decode(value) else {
                return ControlFlow::Continue(());
            };
            if !task.sticky && self.listing.admits(&queue_key) {
                if counted == 0 || (counted < GROUP_ROWS_MAX && self.rows_left > 0) {
                    counted += 1;
                    self.rows_left = self.rows_left.saturating_sub(1);
                    let target = route.clone().target(self.meta, &task.workflow_id);
                    self.listing.add_tasks(&queue_key, &target.version, 1, scheduled);
                    return ControlFlow::Continue(());
                }
                if let Some(listed) = self.listing.entry(&queue_key) {
                    listed.is_lower_bound = true;
                }
            }
            let group = keys::tasks_from(slot, namespace_id, kind as u8, (name, version), (0, 0));
            rest = Some(KeyRange::new(group.end, range.end.clone()));
            ControlFlow::Break(())
        })?;
        Ok(rest)
    }
}
