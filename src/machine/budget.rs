//! Work budgets: how much one step may do, and how its work is counted.
//!
//! # Contract
//! A step counts its work and never times it, so that the same input always gives the same step. One unit is roughly a
//! microsecond of CPU in a release build. Work that can be split (due timers, schedule searches) stops at its budget
//! and arms the entity's deadline so that a later step continues it. Work that must be atomic (a completion, a reset)
//! is limited by counts and takes time linear in its input. `docs/limits.md` lists the limits for users.

/// Timers and activity timeouts that one wake handles.
pub const DUE_PER_STEP_MAX: usize = 1_000;
/// Commands in one workflow task completion: as many as a history holds by default.
pub const COMMANDS_MAX: usize = 51_200;
/// Update protocol messages in one completion: an acceptance and a response for each of a run's 2,000 updates.
pub const MESSAGES_MAX: usize = 4_000;

/// Post-reset operations in one reset.
pub const RESET_OPERATIONS_MAX: usize = 100;
/// Distinct paths in the update mask of activity options; each is applied to every matching activity.
pub const MASK_PATHS_MAX: usize = 100;

/// Work units for adding one event, and for writing one row.
pub(crate) const EVENT_WORK: usize = 3;
pub(crate) const ROW_WORK: usize = 2;
/// Schedule search looks (`schedule/spec.rs`) per work unit.
pub(crate) const LOOKS_PER_WORK: usize = 6;
