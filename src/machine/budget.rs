//! Work budgets: how much one step may do, and how its work is counted.
//!
//! # Contract
//! A step measures its work by counting units instead of reading a clock, so that the same input always gives the same
//! result. One unit is roughly a microsecond of CPU in a release build.
//!
//! Some work can be split across steps, such as firing due timers and searching a schedule. That work stops when it
//! reaches its budget, and sets the entity's deadline so that a later step continues it. Other work must be atomic,
//! such as a workflow task completion. For that work, the number of items in the input is limited, and the
//! time taken is linear in the input. `docs/reference/limits.md` lists the limits for users.

/// Maximum number of timers and activity timeouts that one step handles when the entity's deadline is due.
pub const DUE_PER_STEP_MAX: usize = 1_000;
/// Maximum number of commands in one workflow task completion. Equal to the default history event limit.
pub const COMMANDS_MAX: usize = 51_200;
/// Maximum number of update protocol messages in one completion: an acceptance and a response for each of a run's
/// 2,000 updates.
pub const MESSAGES_MAX: usize = 4_000;

/// Maximum number of events in one chunk of a staged run. A chunk may exceed this to avoid splitting an event batch.
pub const CHUNK_EVENTS_MAX: usize = 1_024;
/// Maximum number of post-reset operations in one reset.
pub const RESET_OPERATIONS_MAX: usize = 100;
/// Maximum number of distinct paths in an activity options update mask. Each is applied to every matching activity.
pub const MASK_PATHS_MAX: usize = 100;

/// Work units for adding one event.
pub(crate) const EVENT_WORK: usize = 3;
/// Work units for writing one row.
pub(crate) const ROW_WORK: usize = 2;
/// Number of schedule search probes (`schedule/spec.rs`) that cost one work unit.
pub(crate) const PROBES_PER_WORK: usize = 6;
