//! Rebuilds a new leader's backlog from the stored task rows, while the shard already serves requests.
//!
//! # Contract
//! An epoch begins with an empty backlog, which learns of every row that the epoch writes or deletes. A [`TableScan`]
//! adds the other rows page by page. A page may be out of date when it arrives, so it never overrides the backlog: a
//! row is skipped if it has changed since the page was requested, or if its task is already in memory or taken by a
//! worker.
//!
//! The first pages hold the oldest tasks of every queue and priority, which are offered immediately. Until the scan
//! ends, the reported counts are too low, and a task that has been found can overtake one that has not, whatever their
//! priorities, fairness keys and ages. Waiting for the scan would not prevent that: the broker would dispatch the tasks
//! of the other shards meanwhile.
//!
//! If there are many queues, their offers are rate limited. A queue with waiting polls should not have to wait for its
//! turn, so every few pages the shard announces the namespaces that it has found. The brokers then request the queues
//! that have polls.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use bristlecone_base::memory::CacheShare;
use bristlecone_machine::entity::row::TaskKey;
use bristlecone_proto::node::QueueKey;
use bristlecone_proto::record::Task;
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Error, Read};
use bytes::Bytes;

use super::evict::is_never_evicted;
use super::level::added_bytes;
use super::read::decode;
use super::{Backlog, LevelKey, REOFFER_QUEUES, TaskPosition, locate};
use crate::shard::table_scan::TableScan;

/// Rows per page. The actor takes a few milliseconds to add them.
const PAGE_ROWS: usize = 4_096;
/// Pages between announcements.
const ANNOUNCE_PAGES: usize = 32;
/// Maximum number of changed rows that are remembered between pages. Changes from before the current page are needed
/// only to keep rows from being counted twice, so they can be forgotten.
const CHANGES_MAX: usize = 16_384;

/// The progress of a scan.
#[derive(Debug)]
pub(super) struct Recovery {
    /// `None` while a page is being read.
    scan: Option<TableScan>,
    /// The rows that this epoch has written or deleted.
    changed: HashMap<(QueueKey, LevelKey), HashSet<TaskPosition>>,
    changes: usize,
    /// The number of pages that have been added.
    pages: usize,
}

/// A request to read the next page of task rows. It also carries the results back.
#[derive(Debug)]
pub struct TaskPage {
    scan: TableScan,
    groups: Vec<Group>,
}

/// Adjacent rows of one level.
#[derive(Debug)]
struct Group {
    level: (QueueKey, LevelKey),
    tasks: Vec<(TaskPosition, Task)>,
}

impl Backlog {
    /// Creates the backlog of a new epoch, which has yet to read the task rows of `slots` and stays within `share`.
    pub fn unread(slots: Range<Slot>, share: CacheShare) -> Self {
        Self::unread_in_pages(slots, share, PAGE_ROWS)
    }

    /// Returns whether the store may have tasks that the backlog has not found yet.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Returns the next page to read, unless one is being read or none is left. It must be passed back to
    /// [`Backlog::add_page`]. Call this only when every row reported to the backlog has been applied.
    pub fn next_page(&mut self) -> Option<TaskPage> {
        let recovery = self.recovery.as_mut()?;
        let scan = recovery.scan.take()?;
        if recovery.changes > CHANGES_MAX {
            recovery.changed = HashMap::new();
            recovery.changes = 0;
        }
        Some(TaskPage {
            scan,
            groups: Vec::new(),
        })
    }

    /// Adds the rows of a page.
    pub fn add_page(&mut self, page: TaskPage) {
        let Some(mut recovery) = self.recovery.take() else {
            return;
        };
        let changed_before = self.changed.len();
        for Group { level, mut tasks } in page.groups {
            if let Some(changed) = recovery.changed.get(&level) {
                tasks.retain(|(position, _)| !changed.contains(position));
            }
            self.add_found(level, tasks);
        }
        let has_many_queues = self.queues.len() > REOFFER_QUEUES;
        recovery.pages += 1;
        if has_many_queues {
            self.leave_to_round(changed_before);
            self.announces_all |= page.scan.is_finished() || recovery.pages.is_multiple_of(ANNOUNCE_PAGES);
        }
        if page.scan.is_finished() {
            for queue in self.queues.values_mut() {
                queue.levels.values_mut().for_each(|level| level.keep_oldest());
                queue.weight = None;
            }
            // The offers so far were based on some of the rows only. Replace them, and report the full counts.
            self.reoffer();
        } else {
            recovery.scan = Some(page.scan);
            self.recovery = Some(recovery);
        }
    }

    pub(super) fn unread_in_pages(slots: Range<Slot>, share: CacheShare, page_rows: usize) -> Self {
        let scan = Some(TableScan::new(slots.map(keys::tasks), level_end, page_rows));
        let recovery = Recovery {
            scan,
            changed: HashMap::new(),
            changes: 0,
            pages: 0,
        };
        Self {
            share,
            recovery: Some(recovery),
            ..Self::default()
        }
    }

    fn add_found(&mut self, (key, level): (QueueKey, LevelKey), tasks: Vec<(TaskPosition, Task)>) {
        // Skip a level (the tasks of one priority and version) that was evicted, because its reload will find these
        // rows.
        let is_evicted = self.queues.get(&key).is_none_or(|queue| queue.is_partial)
            && !is_never_evicted(&key)
            && self.evicted.levels(&key).any(|evicted| *evicted == level);
        if is_evicted || tasks.is_empty() {
            return;
        }
        self.share.grow(tasks.iter().map(|(_, task)| added_bytes(task)).sum());
        let level = self.level(key, level);
        for (position, task) in tasks {
            level.admit_unless_held(position, task);
        }
    }

    /// Offers the queues in `changed`, from position `first` on, through a rate-limited round of offers (`backlog.rs`)
    /// instead of at once.
    fn leave_to_round(&mut self, first: usize) {
        for key in self.changed.split_off(first) {
            if let Some(queue) = self.queues.get_mut(&key) {
                queue.is_changed = false;
            }
        }
        self.reoffer();
    }
}

impl Recovery {
    /// Records that a task row was written or deleted.
    pub fn on_row(&mut self, namespace_id: &str, key: &TaskKey) {
        let changed = self.changed.entry(locate(namespace_id, key)).or_default();
        self.changes += usize::from(changed.insert(TaskPosition::of(key)));
    }
}

impl TaskPage {
    /// Reads the page. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn read(mut self, rows: &(impl Read + ?Sized)) -> Result<Self, Error> {
        let groups = &mut self.groups;
        let mut last_namespace = None;
        self.scan.read_page(rows, |key, value| {
            let Ok((
                _,
                Key::Task {
                    namespace,
                    kind,
                    queue,
                    version,
                    priority,
                    scheduled,
                    run,
                    event,
                },
            )) = Key::parse(key)
            else {
                return;
            };
            let Some(task) = decode(value) else { return };
            let found = (
                TaskPosition {
                    scheduled,
                    run_id: run.to_string().into(),
                    event,
                },
                task,
            );
            let namespace = namespace.into_owned();
            let kind = i32::from(kind);
            if let Some(Group {
                level: (last, level),
                tasks,
            }) = groups.last_mut()
                && last_namespace.as_ref() == Some(&namespace)
                && (last.kind, last.name.as_str()) == (kind, &*queue)
                && (level.priority, level.version.as_str()) == (priority, &*version)
            {
                return tasks.push(found);
            }
            let key = QueueKey {
                namespace_id: namespace.to_string(),
                name: queue.into_owned(),
                kind,
            };
            groups.push(Group {
                level: (
                    key,
                    LevelKey {
                        version: version.into_owned(),
                        priority,
                    },
                ),
                tasks: vec![found],
            });
            last_namespace = Some(namespace);
        })?;
        Ok(self)
    }
}

/// Returns the first key after the rows that have the same slot and level as `key`.
fn level_end(key: &[u8]) -> Option<Bytes> {
    let Ok((
        slot,
        Key::Task {
            namespace,
            kind,
            queue,
            version,
            priority,
            ..
        },
    )) = Key::parse(key)
    else {
        return None;
    };
    let next = (priority.saturating_add(1), i64::MIN);
    let later = keys::tasks_from(slot, &namespace.to_string(), kind, (&*queue, &*version), next);
    Some(if priority == u8::MAX { later.end } else { later.start })
}
