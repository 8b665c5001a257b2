//! Marks a run whose outbox message cannot be delivered, such as the start of a child over a quota.
//!
//! # Contract
//! The shard reports each such message repeatedly. A sender records one message for each reason, so a blocked fan-out
//! costs one write. The step that removes the message from the outbox also removes its record.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::delivery_blocked::Obstacle;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{DeliveryBlocked, Send};
use bristlecone_proto::record::BlockedMessage;

use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::{Step, reply};

/// Handles `DeliveryBlocked`. Ignores a message that has been delivered meanwhile, or whose run is deleted.
pub(crate) fn blocked(mut draft: Draft<'_>, input: &DeliveryBlocked) -> Step {
    let (run_id, sequence) = (&input.run_id, input.sequence);
    let send = draft.entity().sends.get(&sequence).filter(|send| send.run_id == *run_id && draft.get(run_id).is_some());
    let is_new = |reason: &String| recorded(&draft, run_id).iter().all(|known| known.reason != *reason);
    let Some(reason) = send.map(|send| reason(send, input.obstacle())).filter(is_new) else {
        return draft.unchanged(reply::done());
    };
    let messages = recorded_mut(&mut draft, run_id);
    messages.retain(|known| known.sequence != sequence);
    messages.push(BlockedMessage { sequence, reason });
    draft.finish(reply::done())
}

/// Removes the records of the messages that have left the outbox. Call it at the end of a step.
pub(crate) fn forget_removed(draft: &mut Draft<'_>) {
    let changes = draft.entity().sends.changes();
    let removed = changes.filter_map(|(sequence, before, now)| Some((*sequence, before.filter(|_| now.is_none())?)));
    let known =
        removed.filter(|(sequence, send)| recorded(draft, &send.run_id).iter().any(|it| it.sequence == *sequence));
    let known: Vec<(u64, String)> = known.map(|(sequence, send)| (sequence, send.run_id.clone())).collect();
    for (sequence, run_id) in known {
        recorded_mut(draft, &run_id).retain(|known| known.sequence != sequence);
    }
}

pub(super) fn reasons(run: &Run) -> impl Iterator<Item = String> {
    run.head.stuck_state.iter().flat_map(|state| &state.blocked_messages).map(|blocked| blocked.reason.clone())
}

fn reason(send: &Send, obstacle: Obstacle) -> String {
    let cause = match send.input.as_ref().and_then(|input| input.kind.as_ref()) {
        Some(Kind::StartChild(_) | Kind::ParentRecorded(_)) => "ChildStartBlocked",
        Some(Kind::SignalExternal(_)) => "SignalBlocked",
        Some(Kind::CancelExternal(_)) => "CancellationBlocked",
        _ => "NotificationBlocked",
    };
    let subject = match obstacle {
        Obstacle::Unavailable => "Unavailable",
        Obstacle::Quota => "Quota",
        Obstacle::Quarantine => "Quarantine",
        Obstacle::Rejected => "Rejected",
    };
    format!("{cause}:{subject}")
}

fn recorded<'a>(draft: &'a Draft<'_>, run_id: &str) -> &'a [BlockedMessage] {
    let state = draft.get(run_id).and_then(|run| run.head.stuck_state.as_ref());
    state.map(|state| state.blocked_messages.as_slice()).unwrap_or_default()
}

/// Like [`recorded`], for a change. The run must be loaded.
fn recorded_mut<'a>(draft: &'a mut Draft<'_>, run_id: &str) -> &'a mut Vec<BlockedMessage> {
    draft.begin_note(run_id);
    &mut draft.run_mut(run_id).head.stuck_state.get_or_insert_default().blocked_messages
}
