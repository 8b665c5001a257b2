//! Marks a run as stuck if one of its outbox messages cannot be delivered, for example because a quota blocks the start
//! of a child.
//!
//! A *stuck* run has *reasons*: short texts that say why it makes no progress (`stuck.rs`).
//!
//! # Contract
//! The shard reports each undeliverable message repeatedly. The sending run records only one message for each reason,
//! so a thousand blocked children cause only one change to the run. When the recorded message leaves the outbox, its
//! record is removed, or moves to another start that is still blocked.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::Send;
use bristlecone_proto::entity::delivery_blocked::Obstacle;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::send::State;
use bristlecone_proto::record::BlockedMessage;

use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::entity::outbox;

/// Marks the run that sent a message. Returns `false` if that run is deleted, or has this reason already.
pub(crate) fn record(draft: &mut Draft<'_>, sequence: u64, obstacle: Obstacle) -> bool {
    let Some(send) = draft
        .entity()
        .sends
        .get(&sequence)
        .filter(|send| draft.get(&send.run_id).is_some())
    else {
        return false;
    };
    let run_id = send.run_id.clone();
    let reason = reason(send, obstacle);
    if recorded(draft, &run_id).iter().any(|known| known.reason == reason) {
        return false;
    }
    let messages = recorded_mut(draft, &run_id);
    messages.retain(|known| known.sequence != sequence);
    messages.push(BlockedMessage { sequence, reason });
    true
}

/// Removes the records of the messages that have left the outbox. Call it at the end of a step.
pub(crate) fn forget_removed(draft: &mut Draft<'_>) {
    let changes = draft.entity().sends.changes();
    let removed = changes
        .filter(|(_, _, now)| now.is_none())
        .filter_map(|(sequence, before, _)| Some((*sequence, before?)));
    let known = removed.filter(|(sequence, send)| {
        recorded(draft, &send.run_id)
            .iter()
            .any(|blocked| blocked.sequence == *sequence)
    });
    let known: Vec<(u64, String, State)> = known
        .map(|(at, send)| (at, send.run_id.clone(), send.state()))
        .collect();
    for (sequence, run_id, state) in known {
        // A message that is not `Pending` is a start that was blocked or aborted. Its reason therefore also fits any
        // other blocked start of the run, so move the record to such a start.
        let next = outbox::blocked(draft)
            .find(|(_, send)| send.run_id == run_id)
            .map(|(next, _)| next);
        let messages = recorded_mut(draft, &run_id);
        let next = next.filter(|next| state != State::Pending && messages.iter().all(|known| known.sequence != *next));
        match messages.iter_mut().find(|known| known.sequence == sequence).zip(next) {
            Some((known, next)) => known.sequence = next,
            None => messages.retain(|known| known.sequence != sequence),
        }
    }
}

pub(super) fn reasons(run: &Run) -> impl Iterator<Item = String> {
    run.head
        .stuck_state
        .iter()
        .flat_map(|state| &state.blocked_messages)
        .map(|blocked| blocked.reason.clone())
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
    state.map_or_default(|state| state.blocked_messages.as_slice())
}

/// Like [`recorded`], for a change. The run must be loaded.
fn recorded_mut<'a>(draft: &'a mut Draft<'_>, run_id: &str) -> &'a mut Vec<BlockedMessage> {
    draft.begin_note(run_id);
    &mut draft
        .run_mut(run_id)
        .head
        .stuck_state
        .get_or_insert_default()
        .blocked_messages
}
