//! Measures a run's mutable state (its rows other than the history) and its largest new event batch.
//!
//! # Contract
//! The state size is stored in the run's head and adjusted by each step's changes, so a step never has to visit all
//! rows. A run is terminated if its state, or an event batch that it writes, exceeds the limit. Only events count
//! towards the limit on an event batch. Changed state rows do not, because one step can change many of them, for
//! example when many heartbeat timeouts are due together.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::Message;

use super::Draft;
use crate::entity::Run;
use crate::entity::rows::Rows;

impl Draft<'_> {
    /// Updates the stored state size of each changed run. Call it after all other changes to the runs' rows.
    pub(super) fn update_state_sizes(&mut self) {
        let run_ids: Vec<String> = self.writing.keys().cloned().collect();
        for run_id in run_ids {
            let growth = self.growth(&run_id);
            let before = self.before.any_run(&run_id).map_or(0, |run| run.head.state_bytes);
            self.raw_run_mut(&run_id).head.state_bytes = before.saturating_add(growth).max(0);
        }
    }

    /// Returns the size in bytes of the run's largest new event batch. The caller must have ended the last one with
    /// [`Draft::end_batch`].
    pub(super) fn batch_bytes(&self, run_id: &str) -> i64 {
        let batches = self
            .writing
            .get(run_id)
            .into_iter()
            .flat_map(|writing| &writing.finished);
        batches
            .map(|batch| batch.iter().map(super::buffer::encoded_len).sum::<i64>())
            .max()
            .unwrap_or(0)
    }

    /// Returns the change in the run's state size in this step, in bytes.
    fn growth(&self, run_id: &str) -> i64 {
        let Some(run) = self.get(run_id) else { return 0 };
        let requests = run.signal_requests.changes().map(|(request_id, before, now)| {
            let size = |row: Option<&_>| if row.is_some() { bytes(request_id.len()) } else { 0 };
            size(now) - size(before)
        });
        let fields = match self.before.any_run(run_id) {
            Some(before) if Arc::ptr_eq(&before.fields, &run.fields) => 0,
            Some(before) => bytes(run.fields.encoded_len()) - bytes(before.fields.encoded_len()),
            None => bytes(run.fields.encoded_len()),
        };
        growth(&run.activities)
            + growth(&run.timers)
            + growth(&run.children)
            + growth(&run.external_signals)
            + growth(&run.external_cancels)
            + growth(&run.nexus_operations)
            + growth(&run.buffered)
            + growth(&run.updates)
            + growth(&run.callbacks)
            + requests.sum::<i64>()
            + fields
    }
}

fn growth<K: Ord + Clone, V: Clone + Message>(rows: &Rows<K, V>) -> i64 {
    let size = |row: Option<&V>| row.map_or(0, |row| bytes(row.encoded_len()));
    rows.changes().map(|(_, before, now)| size(now) - size(before)).sum()
}

/// Computes the run's state size in bytes from all its rows. The result must equal `head.state_bytes`.
pub(crate) fn state_size(run: &Run) -> i64 {
    fn rows<K: Ord + Clone, V: Clone + Message>(rows: &Rows<K, V>) -> i64 {
        rows.iter().map(|(_, row)| bytes(row.encoded_len())).sum()
    }
    let requests = run
        .signal_requests
        .iter()
        .map(|(request_id, _)| bytes(request_id.len()))
        .sum::<i64>();
    rows(&run.activities)
        + rows(&run.timers)
        + rows(&run.children)
        + rows(&run.external_signals)
        + rows(&run.external_cancels)
        + rows(&run.nexus_operations)
        + rows(&run.buffered)
        + rows(&run.updates)
        + rows(&run.callbacks)
        + requests
        + bytes(run.fields.encoded_len())
}

fn bytes(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}
