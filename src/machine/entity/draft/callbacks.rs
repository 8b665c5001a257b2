//! The draft's methods for callbacks that are due for delivery: changing them, and computing the rows to write for
//! them. `callback.rs` describes a callback's states.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::record;

use super::Draft;
use crate::callback;
use crate::entity::calls;
use crate::entity::row::Row;
use crate::entity::rows::Rows;

impl Draft<'_> {
    /// Returns the due callbacks for modification.
    pub fn due_callbacks_mut(&mut self) -> &mut Rows<(String, i64), record::Callback> {
        &mut self.entity.due_callbacks
    }

    /// Removes the due callbacks of the runs whose ids `is_dropped` selects.
    pub fn drop_due_callbacks(&mut self, is_dropped: impl Fn(&str) -> bool) {
        let keys = self
            .entity
            .due_callbacks
            .iter()
            .map(|(key, _)| key)
            .filter(|(run_id, _)| is_dropped(run_id));
        for key in keys.cloned().collect::<Vec<_>>() {
            self.entity.due_callbacks.remove(&key);
        }
    }

    /// Stores the outcome that some of the run's callbacks will deliver. It is deleted with the last due callback that
    /// refers to it.
    pub fn add_callback_result(&mut self, run_id: &str, number: i64, result: record::CallbackResult) {
        let result = Some(result.into());
        self.callback_results.push(Row::CallbackResult {
            run_id: run_id.to_string(),
            number,
            result,
        });
    }

    /// Appends the changes to the due callbacks, to the rows that schedule their delivery attempts (`entity/calls.rs`),
    /// and to their results.
    pub(super) fn callback_rows(&mut self, rows: &mut Vec<Row>) {
        let due = &self.entity.due_callbacks;
        if !due.is_changed() {
            return;
        }
        rows.append(&mut self.callback_results);
        for ((run_id, number), callback) in due.writes() {
            rows.push(Row::DueCallback {
                run_id: run_id.clone(),
                number: *number,
                callback,
            });
        }
        // Collect the results of the removed callbacks, and delete those that no remaining callback refers to.
        let mut released = BTreeSet::new();
        for ((run_id, number), before, now) in due.changes() {
            let call = |row: &record::Callback| callback::pending_call(run_id, *number, row);
            calls::change(before.and_then(call), now.and_then(call), rows);
            if now.is_none()
                && let Some(removed) = before
            {
                released.insert((run_id, removed.result));
            }
        }
        for ((run_id, _), row) in due.iter() {
            if released.is_empty() {
                break;
            }
            released.remove(&(run_id, row.result));
        }
        for (run_id, number) in released {
            rows.push(Row::CallbackResult {
                run_id: run_id.clone(),
                number,
                result: None,
            });
        }
    }
}
