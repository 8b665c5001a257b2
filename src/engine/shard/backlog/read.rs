//! Reads more task rows from the store when the tasks that a backlog has in memory run low.
//!
//! Everything here may block on disk, so the actor runs it on background tasks. `level.rs` defines the terms level,
//! flow, frontier and recall.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bristlecone_proto::Message;
use bristlecone_proto::node::QueueKey;
use bristlecone_proto::record::Task;
use bristlecone_proto::time::UnixNanos;
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Direction, Error, KeyRange, Read};

use super::level::{FlowId, FlowRead, LOCATIONS_MAX, Recall};
use super::{LevelKey, TaskPosition};
use crate::loader::report_undecodable;

/// A request to read more rows for one level of a queue. It also carries the results back.
#[derive(Debug)]
pub struct Refill {
    pub(super) queue: QueueKey,
    pub(super) level: LevelKey,
    pub(super) ramp_percentage: f32,
    pub(super) flows: BTreeMap<FlowId, FlowRead>,
    pub(super) recalls: Vec<Recall>,
}

impl Refill {
    /// Reads the oldest unread rows of each flow, across all slots.
    ///
    /// # Errors
    /// Fails if the store cannot be read. The frontiers are then unchanged.
    pub fn read(&mut self, rows: &(impl Read + ?Sized), slots: Range<Slot>) -> Result<(), Error> {
        self.read_recalls(rows)?;
        let Some(first) = self.active_reads().filter_map(|wanted| wanted.from.as_ref()).min() else {
            return Ok(());
        };
        // Seek to the earliest frontier, because deleted rows before it leave tombstones until compaction.
        let from = (self.level.priority, first.scheduled);
        let kind = u8::try_from(self.queue.kind).unwrap_or_default();
        for slot in slots {
            let queue = (self.queue.name.as_str(), self.level.version.as_str());
            let range = keys::tasks_from(slot, &self.queue.namespace_id, kind, queue, from);
            let mut until = UnixNanos::MAX;
            let mut seen = 0usize;
            rows.scan(&range, Direction::Forward, &mut |key, value| {
                // `until` takes time linear in the number of flows, so with N flows call it only once every N rows.
                if seen.is_multiple_of(self.flows.len()) {
                    until = self.until();
                }
                seen += 1;
                match Key::parse(key) {
                    Ok((
                        _,
                        Key::Task {
                            priority,
                            scheduled,
                            run,
                            event,
                            ..
                        },
                    )) if priority == self.level.priority && scheduled <= until => {
                        if let Some(task) = decode(value) {
                            self.consider(
                                TaskPosition {
                                    scheduled,
                                    run_id: run.to_string().into(),
                                    event,
                                },
                                task,
                            );
                        }
                        ControlFlow::Continue(())
                    }
                    _ => ControlFlow::Break(()),
                }
            })?;
        }
        for wanted in self.flows.values_mut().filter(|wanted| wanted.rows > 0) {
            let next = if wanted.found.len() > wanted.rows {
                wanted.found.pop_last()
            } else {
                None
            };
            wanted.from = next.map(|(position, _)| position);
        }
        Ok(())
    }

    /// Reads the rows at the locations of the recalled flows.
    fn read_recalls(&mut self, rows: &(impl Read + ?Sized)) -> Result<(), Error> {
        let kind = u8::try_from(self.queue.kind).unwrap_or_default();
        let queue = (self.queue.name.as_str(), self.level.version.as_str());
        for recall in &mut self.recalls {
            let mut found = BTreeMap::new();
            for location in &recall.locations {
                let from = |scheduled| {
                    let first = (self.level.priority, scheduled);
                    keys::tasks_from(location.slot(), &self.queue.namespace_id, kind, queue, first).start
                };
                let range = KeyRange::new(from(location.start()), from(location.end()));
                rows.scan(&range, Direction::Forward, &mut |key, value| {
                    if let Ok((
                        _,
                        Key::Task {
                            scheduled, run, event, ..
                        },
                    )) = Key::parse(key)
                        && let Some(task) = decode(value)
                        && FlowId::of(&task, self.ramp_percentage) == recall.id
                    {
                        found.insert(
                            TaskPosition {
                                scheduled,
                                run_id: run.to_string().into(),
                                event,
                            },
                            task,
                        );
                    }
                    if found.len() > LOCATIONS_MAX + 1 {
                        found.pop_last();
                    }
                    ControlFlow::Continue(())
                })?;
            }
            recall.found = Some(found);
        }
        Ok(())
    }

    fn active_reads(&self) -> impl Iterator<Item = &FlowRead> {
        self.flows.values().filter(|wanted| wanted.rows > 0)
    }

    /// Returns the schedule time after which the scan can stop, because every flow has found enough older rows.
    fn until(&self) -> UnixNanos {
        let of_flow = |wanted: &FlowRead| match wanted.found.last_key_value() {
            Some((last, _)) if wanted.found.len() > wanted.rows => last.scheduled,
            _ => UnixNanos::MAX,
        };
        self.active_reads().map(of_flow).max().unwrap_or(UnixNanos::MIN)
    }

    /// Assigns a row to its flow. A flow keeps one extra row, which becomes its next frontier.
    fn consider(&mut self, position: TaskPosition, task: Task) {
        let own = FlowId::of(&task, self.ramp_percentage);
        let overflow = own.overflow();
        for id in [own, overflow] {
            let is_unread = |wanted: &&mut FlowRead| wanted.from.as_ref().is_some_and(|from| *from <= position);
            let Some(wanted) = self.flows.get_mut(&id).filter(is_unread) else {
                continue;
            };
            if wanted.rows > 0 {
                wanted.found.insert(position, task);
            }
            if wanted.found.len() > wanted.rows + 1 {
                wanted.found.pop_last();
            }
            return;
        }
    }
}

/// Decodes a task row, and reports it if it is corrupt.
pub(super) fn decode(value: &[u8]) -> Option<Task> {
    Task::decode(value)
        .map_err(|error| report_undecodable("task", &error))
        .ok()
}
