//! Enforces the cluster's hold on callers, whose frontends may have admitted them before they knew of it.
//!
//! # Contract
//! A hold that begins ends the epoch, and with it the shard's timers, offers, outbound calls and archival. The next
//! epoch starts held, like the first of a restored cluster. Only that epoch confirms a fence.

use bristlecone_machine::reply;
use bristlecone_proto::entity::Input;
use bristlecone_proto::entity::input::Kind;
use bristlecone_storage::planted::{self, Bug};

use super::Actor;
use crate::metadata::hold::HoldKind;
use crate::shard::EntityKey;
use crate::shard::mailbox::{Body, ReplyTo, ShardMessage};

impl Actor {
    /// Returns whether a hold has begun during this epoch, which must therefore end.
    pub(super) fn is_newly_held(&self) -> bool {
        !self.is_held && self.ctx.meta.borrow().is_held()
    }

    /// Returns the message, unless the hold rejects it or it has to wait for current metadata.
    pub(super) fn pass_hold(&mut self, key: &EntityKey, message: ShardMessage) -> Option<ShardMessage> {
        let Body::Input { input, respond: ReplyTo::Caller(_) } = &message.body else { return Some(message) };
        let hold = self.ctx.meta.borrow().hold().filter(|_| !planted::has(Bug::HeldShardAcceptsWrites));
        let Some(hold) = hold.filter(|hold| rejected_from(input).is_some_and(|mildest| *hold >= mildest)) else {
            return Some(message);
        };
        if !self.passed_barrier {
            self.await_barrier(key, message);
        } else if let Body::Input { respond: ReplyTo::Caller(respond), .. } = message.body {
            self.pending.reply(respond, reply::rejected(hold.rejection()));
        }
        None
    }
}

/// Returns the mildest hold that rejects `input`, if any does.
fn rejected_from(input: &Input) -> Option<HoldKind> {
    if let Some(origin) = input.internal_origin() {
        // An outbox message that was in flight is accepted, because its sender would take a rejection as final.
        return (origin.batch_job != 0).then_some(HoldKind::Operator);
    }
    match input.kind.as_ref()? {
        Kind::Start(_)
        | Kind::SignalWithStart(_)
        | Kind::Signal(_)
        | Kind::Update(_)
        | Kind::UpdateWithStart(_)
        | Kind::CreateSchedule(_)
        | Kind::StartStandalone(_)
        | Kind::StartNexus(_)
        | Kind::CompleteWorkflowTask(_)
        | Kind::FailWorkflowTask(_) => Some(HoldKind::Operator),
        Kind::CompleteActivity(_)
        | Kind::FailActivity(_)
        | Kind::CancelActivity(_)
        | Kind::HeartbeatActivity(_)
        | Kind::CompleteNexusOperation(_) => Some(HoldKind::Restored),
        Kind::RequestCancel(_)
        | Kind::Terminate(_)
        | Kind::Delete(_)
        | Kind::Reset(_)
        | Kind::Release(_)
        | Kind::PauseActivity(_)
        | Kind::UnpauseActivity(_)
        | Kind::ResetActivity(_)
        | Kind::UpdateActivityOptions(_)
        | Kind::UpdateSchedule(_)
        | Kind::PatchSchedule(_)
        | Kind::DeleteSchedule(_)
        | Kind::PauseWorkflow(_)
        | Kind::UnpauseWorkflow(_)
        | Kind::UpdateWorkflowOptions(_)
        | Kind::CancelStandalone(_)
        | Kind::TerminateStandalone(_)
        | Kind::DeleteStandalone(_)
        | Kind::CancelNexus(_)
        | Kind::TerminateNexus(_)
        | Kind::DeleteNexus(_) => Some(HoldKind::ReadOnly),
        // Reads, and the cluster's own inputs, which acknowledge nothing to a client.
        Kind::Describe(_)
        | Kind::ResetSticky(_)
        | Kind::HistoryHead(_)
        | Kind::Query(_)
        | Kind::ReadFastForward(_)
        | Kind::PollUpdate(_)
        | Kind::DescribeSchedule(_)
        | Kind::ScheduleMatchingTimes(_)
        | Kind::StartWorkflowTask(_)
        | Kind::StartActivity(_)
        | Kind::UndoWorkflowTaskStart(_)
        | Kind::UndoActivityStart(_)
        | Kind::StickyUnavailable(_)
        | Kind::StartChild(_)
        | Kind::ParentRecorded(_)
        | Kind::ChildClosed(_)
        | Kind::ParentClosed(_)
        | Kind::AwaitChild(_)
        | Kind::SignalExternal(_)
        | Kind::CancelExternal(_)
        | Kind::ScheduledStart(_)
        | Kind::ScheduledWatch(_)
        | Kind::ScheduledClosed(_)
        | Kind::OutboxReply(_)
        | Kind::DropReceipt(_)
        | Kind::Wake(_)
        | Kind::PersistTaskStart(_)
        | Kind::PurgeRun(_)
        | Kind::Quarantine(_)
        | Kind::Archived(_)
        | Kind::CallbackAttempted(_)
        | Kind::PurgeEntity(_)
        | Kind::Fence(_)
        | Kind::DescribeStandalone(_)
        | Kind::NexusCallResult(_)
        | Kind::DescribeNexus(_) => None,
    }
}
