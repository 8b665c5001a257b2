//! The order in which calls are rejected when memory is short.

use bristlecone_proto::entity::{Input, input::Kind};

/// A call's priority, listed in rejection order. Calls that finish work are rejected last, because they free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Holds its memory until a worker acts: updates, queries, long polls of clients.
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
    /// Returns the priority of an input to an entity.
    pub fn of_input(input: &Input) -> Self {
        match &input.kind {
            _ if input.internal_origin().is_some() => Self::Completion,
            Some(Kind::Update(_) | Kind::UpdateWithStart(_) | Kind::PollUpdate(_) | Kind::Query(_)) => Self::Waiter,
            Some(
                Kind::Start(_)
                | Kind::SignalWithStart(_)
                | Kind::StartStandalone(_)
                | Kind::StartNexus(_)
                | Kind::CreateSchedule(_),
            ) => Self::Start,
            Some(
                Kind::CompleteWorkflowTask(_)
                | Kind::FailWorkflowTask(_)
                | Kind::CompleteActivity(_)
                | Kind::FailActivity(_)
                | Kind::CancelActivity(_)
                | Kind::HeartbeatActivity(_)
                | Kind::CallbackAttempted(_)
                | Kind::Terminate(_)
                | Kind::TerminateStandalone(_)
                | Kind::Delete(_)
                | Kind::DeleteStandalone(_)
                | Kind::NexusCallResult(_)
                | Kind::CompleteNexusOperation(_)
                | Kind::TerminateNexus(_)
                | Kind::DeleteNexus(_)
                | Kind::DeleteSchedule(_)
                | Kind::DropReceipt(_)
                | Kind::PurgeEntity(_),
            ) => Self::Completion,
            _ => Self::Normal,
        }
    }

    /// Returns the priority of a history read that waits for events after `wait_after_event_id`. An id of 0 means that
    /// the read does not wait.
    pub fn of_reader(wait_after_event_id: i64) -> Self {
        if wait_after_event_id > 0 { Self::Waiter } else { Self::Normal }
    }

    /// Returns two percentages: how full the account may become, and how much one tenant may hold of the memory that
    /// the other tenants leave free.
    pub(super) fn limits(self, is_large: bool) -> (usize, usize) {
        match (self, is_large) {
            (Self::Completion, false) => (100, 80),
            (Self::Normal, false) => (95, 70),
            (Self::Poll, false) => (90, 60),
            (Self::Start, false) => (95, 55),
            (Self::Completion, true) => (90, 65),
            (Self::Waiter, _) | (_, true) => (85, 50),
        }
    }
}
