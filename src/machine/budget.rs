//! Work budgets: how much one step may do, and how its work is counted.
//!
//! # Contract
//! A step counts its work and never times it, so that the same input always gives the same step. One unit is roughly a
//! microsecond of CPU in a release build. Work that can be split (due timers, schedule searches) stops at its budget
//! and arms the entity's deadline so that a later step continues it. Work that must be atomic (a completion, a reset)
//! is limited by counts and takes time linear in its input. `docs/limits.md` lists the limits for users.

/// Maximum number of timers and activity timeouts that one wake handles.
pub const DUE_PER_STEP_MAX: usize = 1_000;
/// Maximum number of commands in one workflow task completion. Equal to the default history event limit.
pub const COMMANDS_MAX: usize = 51_200;
/// Maximum number of update protocol messages in one completion: an acceptance and a response for each of a run's
/// 2,000 updates.
pub const MESSAGES_MAX: usize = 4_000;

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
