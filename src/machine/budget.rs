//! Work budgets: how much one step may do, and how its work is counted.
//!
//! # Contract
//! Work is counted, never timed, so that the same input always gives the same step. One unit is roughly a
//! microsecond of CPU in a release build. Work that can be split (due timers, schedule searches) stops at its budget
//! and arms the entity's deadline so that a later step continues it. Work that must be atomic (a completion, a reset)
//! is limited by counts and takes time linear in its input. `docs/limits.md` lists the limits for users.

use bristlecone_proto::chain::input::Kind;
use prost::Message;

use crate::{Chain, Input};

/// Timers and activity timeouts that one wake handles.
pub const DUE_PER_STEP_MAX: usize = 1_000;
/// Commands in one workflow task completion: as many as a history holds by default.
pub const COMMANDS_MAX: usize = 51_200;
/// Update protocol messages in one completion: an acceptance and a response for each of a run's 2,000 updates.
pub const MESSAGES_MAX: usize = 4_000;

/// Work units for adding one event, and for writing one row.
pub(crate) const EVENT_WORK: usize = 3;
pub(crate) const ROW_WORK: usize = 2;
/// Schedule search looks (`schedule/spec.rs`) per work unit.
pub(crate) const LOOKS_PER_WORK: usize = 6;

/// Encoded bytes of an input, and of a run's state, up to which a step is short.
const SHORT_BYTES: usize = 64 << 10;
/// Outbox rows and receipts up to which a step is short.
const SHORT_MESSAGES: usize = 1_024;

/// Whether a step with this input is certain to take no more than a few milliseconds.
///
/// The cost of a step follows from the sizes of its input and its entity. Schedules are the exception: a small spec
/// can need a long search.
pub fn is_short(chain: &Chain, input: &Input) -> bool {
    let is_small = |bytes: i64| usize::try_from(bytes).is_ok_and(|bytes| bytes <= SHORT_BYTES);
    chain.schedule.is_none()
        && !matches!(input.kind, Some(Kind::CreateSchedule(_)))
        && chain.sends.len() + chain.receipts.len() <= SHORT_MESSAGES
        && chain.runs.values().all(|run| is_small(run.head.state_bytes))
        && input.encoded_len() <= SHORT_BYTES
}
