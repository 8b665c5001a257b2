//! Computes how a step changes its namespace's usage counters (stored bytes and open runs), on which quotas are based.
//!
//! # Contract
//! Each run and schedule records in its head what it has added to the counters, and its deletion subtracts that amount.

use core::ops::{Add, AddAssign, Sub};

use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::{Message, record};

use crate::Row;
use crate::entity::{Entity, Schedule};

/// The sizes of runs and schedules are rounded up to a multiple of this. The rounding allows for their index rows, and
/// lets most steps leave the counter unchanged.
const UNIT_BYTES: u64 = 4 << 10;
/// The most that is counted for each due callback, including its result.
const CALLBACK_BYTES_MAX: i64 = 4 << 20;

/// What a namespace, or a part of it, uses. The amounts may be negative if the value describes a change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of histories and state on one replica, before compression.
    pub stored_bytes: i64,
    /// Open workflows, standalone activities and standalone Nexus operations.
    pub open_runs: i64,
}

impl Usage {
    /// Returns what a run has added to the counters.
    pub fn of_run(head: &record::Head) -> Self {
        let is_open = head.counted_bytes != 0 && matches!(head.status(), Status::Running | Status::Paused);
        Self {
            stored_bytes: head.counted_bytes,
            open_runs: is_open.into(),
        }
    }

    /// Returns what a schedule has added to the counters.
    pub fn of_schedule(head: &record::ScheduleHead) -> Self {
        Self {
            stored_bytes: head.counted_bytes,
            open_runs: 0,
        }
    }

    /// Returns what an entity's due callbacks and its staged run have added to the counters.
    pub fn of_entity(record: &record::Entity) -> Self {
        let staged_bytes = record.staging.as_ref().map_or(0, |staging| staging.counted_bytes);
        Self {
            stored_bytes: record.counted_bytes + staged_bytes,
            open_runs: 0,
        }
    }

    /// Returns whether both amounts are zero.
    pub fn is_zero(self) -> bool {
        self == Self::default()
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            stored_bytes: self.stored_bytes.saturating_add(other.stored_bytes),
            open_runs: self.open_runs.saturating_add(other.open_runs),
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            stored_bytes: self.stored_bytes.saturating_sub(other.stored_bytes),
            open_runs: self.open_runs.saturating_sub(other.open_runs),
        }
    }
}

/// Returns the bytes to count for a run. The head of a standalone run holds its input and outcome.
pub(crate) fn run_bytes(head: &record::Head) -> i64 {
    rounded(head.history_size.unsigned_abs() + head.state_bytes.unsigned_abs() + head.encoded_len() as u64)
}

/// Returns the bytes to count for a schedule.
pub(crate) fn schedule_bytes(schedule: &Schedule) -> i64 {
    rounded((schedule.definition.encoded_len() + schedule.head.encoded_len() + schedule.result.encoded_len()) as u64)
}

/// Returns the bytes to count for an entity's due callbacks (those that wait for delivery, and may outlive their runs)
/// after storing `results`.
///
/// A stored result is never loaded, so its size cannot be subtracted when it is deleted. The count therefore only has
/// sizes added to it, and is capped at `CALLBACK_BYTES_MAX` for each remaining callback.
pub(crate) fn callback_bytes(entity: &Entity, results: &[Row]) -> i64 {
    let due = &entity.due_callbacks;
    let callbacks = due
        .changes()
        .filter(|(_, before, _)| before.is_none())
        .filter_map(|(_, _, added)| added.map(Message::encoded_len));
    let results = results.iter().map(|row| match row {
        Row::CallbackResult {
            result: Some(result), ..
        } => result.encoded_len(),
        _ => 0,
    });
    let added = callbacks.chain(results).sum::<usize>() as u64 / UNIT_BYTES * UNIT_BYTES;
    let counted = entity.record.as_ref().map_or(0, |record| record.counted_bytes);
    (counted + added.cast_signed()).min(due.len() as i64 * CALLBACK_BYTES_MAX)
}

fn rounded(bytes: u64) -> i64 {
    bytes.max(1).next_multiple_of(UNIT_BYTES).cast_signed()
}
