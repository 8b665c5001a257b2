//! The priority of a call when memory is short. The tables of RPCs and of inputs assign it, and the memory budget
//! enforces it. It is unrelated to Temporal's task priority.

/// Decides how early a call is rejected as a node runs out of memory. The first variant is rejected first. Calls that
/// finish work are rejected last, because they free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Keeps its memory until a worker acts: updates, queries, long polls of clients.
    Waiter,
    /// Begins new work.
    Start,
    /// A worker asks for a task.
    Poll,
    /// Any other call.
    Normal,
    /// Reports on a task, ends a run, or delivers an outbox message.
    Completion,
}

impl Priority {
    /// Returns the priority of a history read that waits for events after `wait_after_event_id`. An id of 0 means that
    /// the read does not wait.
    pub fn of_reader(wait_after_event_id: i64) -> Self {
        if wait_after_event_id > 0 {
            Self::Waiter
        } else {
            Self::Normal
        }
    }
}
