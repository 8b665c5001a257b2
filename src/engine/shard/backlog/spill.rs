//! Handles a broker's requests to *spill* a fairness key (drop its waiting tasks from memory) or to *recall* it (read
//! them back). The broker asks for this while a key is at its concurrency limit. Each request names flows. This file
//! passes it to the levels that hold those flows (`level/spill.rs`), and collects the results for the broker.

use bristlecone_proto::Required;
use bristlecone_proto::node::{FlowKey, QueueKey, SpillRequest, SpilledFlow};

use super::level::FlowId;
use super::{Backlog, LevelKey, Queue};

impl Backlog {
    /// Handles a broker's request. It takes effect in a later [`Backlog::take_work`].
    pub fn on_spill_request(&mut self, request: SpillRequest) {
        let key = match request.queue.required("SpillRequest.queue") {
            Ok(key) => key,
            Err(error) => return tracing::error!(%error, "ignoring an invalid spill request from a broker"),
        };
        self.on_poll(&key);
        for (level, id) in request.spill.into_iter().map(locate) {
            self.level(key.clone(), level).request_spill(&key.namespace_id, id);
        }
        for (level, id) in request.recall.into_iter().map(locate) {
            self.level(key.clone(), level).request_recall(&key.namespace_id, id);
        }
    }

    /// Reports all spilled flows of a queue again, because its broker has begun to count the queue's running attempts
    /// anew, and no longer knows these flows.
    pub fn report_all_spilled(&mut self, key: &QueueKey) {
        if self.queues.contains_key(key) {
            self.queue(key.clone())
                .levels
                .values_mut()
                .for_each(|level| level.report_all_spilled());
        }
    }

    /// Returns the flows that were spilled or recalled. The broker must get them after the offers of the same
    /// [`Backlog::take_work`].
    pub fn take_spill_changes(&mut self) -> Vec<(QueueKey, Vec<SpilledFlow>)> {
        std::mem::take(&mut self.spill_changes)
    }

    /// Returns the estimated memory use of the spilled flows, in bytes. They cannot be evicted.
    pub fn spilled_bytes(&self) -> usize {
        self.spilled_bytes
    }
}

impl Queue {
    pub(super) fn has_spilled_flows(&self) -> bool {
        self.levels.values().any(|level| level.spilled() > 0)
    }

    /// Appends the flows that were spilled or recalled to `changes`.
    pub(super) fn take_spill_changes(&mut self, changes: &mut Vec<SpilledFlow>) {
        for (level_key, level) in &mut self.levels {
            changes.extend(level.take_spill_changes().into_iter().map(|(id, tasks)| {
                let flow = FlowKey {
                    fairness_key: id.key.as_deref().unwrap_or_default().to_owned(),
                    key_version: level_key.version.clone(),
                    priority: level_key.priority.into(),
                    is_ramped: id.is_ramped,
                };
                SpilledFlow {
                    flow: Some(flow),
                    tasks,
                }
            }));
        }
    }
}

fn locate(flow: FlowKey) -> (LevelKey, FlowId) {
    let level = LevelKey {
        version: flow.key_version,
        priority: u8::try_from(flow.priority).unwrap_or(u8::MAX),
    };
    (
        level,
        FlowId {
            is_ramped: flow.is_ramped,
            key: Some(flow.fairness_key.into()),
        },
    )
}
