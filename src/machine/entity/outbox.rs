//! Exactly-once messaging between entities: each message takes effect once, and its reply is applied once.
//!
//! A step changes only one entity. To affect another, for example to start a child or to signal a workflow, it adds a
//! message to its own entity's *outbox*. The shard delivers the message, and this module handles both ends.
//!
//! # Contract
//! A message is stored as a row of the sender ([`crate::Row::Send`]) until its reply is applied. The shard retries
//! delivery, in order for each pair of entities, until it gets a reply, which it passes to the sender as an
//! [`OutboxReply`]. The receiver stores its reply as a receipt in the same step that applies the message. A redelivered
//! message gets the stored reply and has no effect.
//!
//! | crash after | stored state | recovery |
//! |---|---|---|
//! | the outbox row is written | outbox row | the message is delivered |
//! | the message is applied | outbox row, receipt | the message is redelivered and gets the stored reply |
//! | the reply is applied | receipt | the shard's sweep for leaked receipts sends [`DropReceipt`] |
//!
//! A retryable rejection creates no receipt and is not applied as a reply. The row stays and is delivered again.
//!
//! The shard reports a message that it cannot deliver with [`DeliveryBlocked`], and the sending run is then listed as
//! stuck. A quota or a quarantine can prevent the start of a child or a scheduled workflow for days. Such a start is
//! *blocked*, and its sender may [`abort`] it.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::delivery_blocked::Obstacle;
use bristlecone_proto::entity::send::State;
use bristlecone_proto::entity::{
    DeliveryBlocked, DropReceipt, EntityId, Origin, OutboxReply, Rejection, Reply, Send, StartChild, input,
    reply::Kind as ReplyKind,
};
use bristlecone_proto::reply;
use bristlecone_proto::{Message, Required, record};

use crate::entity::draft::Draft;
use crate::entity::row::Row;
use crate::entity::{Entity, ReceiptKey, Run};
use crate::workflow::{child, external, options};
use crate::{Step, schedule, stuck};

// ---------------------------------------------------------------- receiving

/// Returns the stored reply if the message has been delivered before.
pub(crate) fn stored_reply(entity: &Entity, origin: &Origin) -> Option<Reply> {
    let receipt = entity.receipts.get(&key(origin.sender.as_ref()?, origin.sequence))?;
    // The loader has already checked that the entity's receipts can be decoded, so this error is not expected.
    Some(Reply::decode(receipt.reply.clone()).unwrap_or_else(|error| {
        let message = format!("corrupt record: Receipt.reply cannot be decoded: {error}");
        reply::rejected(reply::plain(reply::code::INTERNAL, message))
    }))
}

/// Adds a receipt to the step that handled a message, unless the step rejected it with a retryable error.
pub(crate) fn with_receipt(entity: &Entity, origin: &Origin, step: Step) -> Step {
    let Some(sender) = &origin.sender else { return step };
    if rejection(&step.reply).is_some_and(is_retryable) {
        return step;
    }

    let Step {
        next,
        mut rows,
        reply,
        offers,
        update_changes,
        missed,
        exceeded_limits,
        work,
    } = step;
    let mut next = next.unwrap_or_else(|| entity.clone());
    let key = key(sender, origin.sequence);
    let receipt = record::Receipt {
        reply: reply.encode_to_vec().into(),
    };
    next.receipts.put(key.clone(), receipt.clone());
    rows.push(Row::Receipt {
        key,
        receipt: Some(receipt.into()),
    });

    Step {
        next: Some(next),
        rows,
        reply,
        offers,
        update_changes,
        missed,
        exceeded_limits,
        work,
    }
}

/// Removes a receipt. The sender has removed its outbox row, so the message will not be redelivered.
pub(crate) fn drop_receipt(mut draft: Draft<'_>, input: &DropReceipt) -> Step {
    let known = input
        .sender
        .as_ref()
        .is_some_and(|sender| draft.drop_receipt(&key(sender, input.sequence)));
    if known {
        draft.finish(reply::done())
    } else {
        draft.unchanged(reply::done())
    }
}

fn key(sender: &EntityId, sequence: u64) -> ReceiptKey {
    ReceiptKey {
        namespace_id: sender.namespace_id.clone(),
        workflow_id: sender.encoded_id.clone(),
        sequence,
    }
}

// ---------------------------------------------------------------- sending

/// Applies the receiver's reply and removes the outbox row. A duplicate reply finds no row and has no effect.
pub(crate) fn apply_reply(mut draft: Draft<'_>, input: &OutboxReply) -> Step {
    let Some(send) = draft.entity().sends.get(&input.sequence).cloned() else {
        return draft.unchanged(reply::done());
    };
    if input.run_id != send.run_id {
        // Only the run named in the input is loaded, so the reply could not be applied to the run that is waiting.
        return draft.reject(reply::invalid_argument(
            "outbox reply names a different run than its outbox message",
        ));
    }

    let outcome = match input.reply.as_ref().and_then(|reply| reply.kind.clone()) {
        Some(ReplyKind::Rejected(rejection)) if is_retryable(&rejection) => return draft.unchanged(reply::done()),
        Some(ReplyKind::Rejected(rejection)) => Err(rejection),
        Some(kind) => Ok(kind),
        None => return draft.reject(reply::not_understood("reply")),
    };
    let state = send.state();
    let target = match send.target.required("Send.target") {
        Ok(target) => target,
        Err(missing) => return draft.reject(missing.into()),
    };

    draft.take_send(input.sequence);
    match send.input.and_then(|input| input.kind) {
        Some(input::Kind::StartChild(message)) => {
            child::on_start_reply(&mut draft, &send.run_id, &message, &target, &outcome);
        }
        Some(input::Kind::SignalExternal(message)) => {
            external::on_signal_reply(&mut draft, &send.run_id, &message, &outcome);
        }
        Some(input::Kind::CancelExternal(message)) => {
            external::on_cancel_reply(&mut draft, &send.run_id, &message, &outcome);
        }
        Some(input::Kind::AwaitChild(message)) => child::on_await_reply(&mut draft, &send.run_id, &message, &outcome),
        Some(input::Kind::ScheduledStart(_)) => schedule::started(&mut draft, input.sequence, state, &outcome),
        Some(input::Kind::ScheduledWatch(message)) => schedule::watched(&mut draft, &message, &target, &outcome),
        // Replies to the other messages need no action.
        _ => {}
    }
    draft.finish(reply::done())
}

/// Handles `DeliveryBlocked`. Ignores a message that has been delivered meanwhile.
pub(crate) fn apply_blocked(mut draft: Draft<'_>, report: &DeliveryBlocked) -> Step {
    let sequence = report.sequence;
    let obstacle = report.obstacle();
    let Some(send) = draft
        .entity()
        .sends
        .get(&sequence)
        .filter(|send| send.run_id == report.run_id)
    else {
        return draft.unchanged(reply::done());
    };

    let blocks = is_newly_blocked(send, obstacle);
    // A schedule has no runs, so its messages have no run id.
    let is_from_schedule = send.run_id.is_empty();
    let is_recorded = stuck::messages::record(&mut draft, sequence, obstacle);
    if blocks && let Some(send) = draft.send_mut(sequence) {
        send.set_state(State::Blocked);
        if is_from_schedule {
            schedule::blocked(&mut draft, sequence, &report.message);
        } else {
            child::abort_if_orphaned(&mut draft, sequence);
        }
    }

    if blocks || is_recorded {
        draft.finish(reply::done())
    } else {
        draft.unchanged(reply::done())
    }
}

/// Returns whether a report of this obstacle would turn a pending start into a blocked one.
pub fn is_newly_blocked(send: &Send, obstacle: Obstacle) -> bool {
    let kind = send.input.as_ref().and_then(|input| input.kind.as_ref());
    send.state() == State::Pending
        && matches!(kind, Some(input::Kind::ScheduledStart(_) | input::Kind::StartChild(_)))
        && needs_operator(obstacle)
}

/// Returns whether an obstacle usually lasts until an operator removes it.
pub fn needs_operator(obstacle: Obstacle) -> bool {
    matches!(obstacle, Obstacle::Quota | Obstacle::Quarantine)
}

/// Aborts the start of a child or a scheduled workflow, by replacing its message with one that has no request.
///
/// The row cannot just be deleted, because an earlier delivery may have succeeded, or may still be in flight. If it
/// succeeded, the receiver answers the empty start with its stored reply. Otherwise the receiver rejects the empty
/// start as invalid and stores that rejection as the receipt, so a late delivery of the original start is rejected too.
pub(crate) fn abort(draft: &mut Draft<'_>, sequence: u64) {
    let Some(send) = draft.send_mut(sequence) else { return };
    match send.input.as_mut().and_then(|input| input.kind.as_mut()) {
        Some(input::Kind::ScheduledStart(start)) => start.request = None,
        Some(input::Kind::StartChild(start)) => **start = StartChild::default(),
        _ => return,
    }
    send.set_state(State::Aborted);
}

/// Returns the blocked starts, each with its sequence number.
pub(crate) fn blocked<'a>(draft: &'a Draft<'_>) -> impl Iterator<Item = (u64, &'a Send)> {
    let sends = draft.entity().sends.iter();
    sends
        .filter(|(_, send)| send.state() == State::Blocked)
        .map(|(sequence, send)| (*sequence, send))
}

/// Deletes the child starts, signals and cancellations that a closing run sent in this same step, because the run can
/// no longer receive their replies. Returns the initiated event ids of the children that will not be started.
pub(crate) fn take_back(draft: &mut Draft<'_>, run_id: &str) -> BTreeSet<i64> {
    let mut children = BTreeSet::new();
    let new: Vec<u64> = draft.new_sends(run_id).collect();
    for sequence in new {
        match draft
            .entity()
            .sends
            .get(&sequence)
            .and_then(|send| send.input.as_ref()?.kind.as_ref())
        {
            Some(input::Kind::StartChild(message)) => children.extend([message.initiated_event_id]),
            Some(input::Kind::SignalExternal(_) | input::Kind::CancelExternal(_)) => {}
            _ => continue,
        }
        draft.take_send(sequence);
    }
    children
}

/// Returns the outbox message that starts the given child, if it is still waiting for a reply.
pub(crate) fn start_child_of(draft: &Draft<'_>, run_id: &str, initiated_event_id: i64) -> Option<Box<StartChild>> {
    draft
        .entity()
        .sends
        .iter()
        .filter(|(_, send)| send.run_id == run_id)
        .find_map(|(_, send)| match send.input.as_ref()?.kind.as_ref()? {
            input::Kind::StartChild(message) if message.initiated_event_id == initiated_event_id => {
                Some(message.clone())
            }
            _ => None,
        })
}

/// Checks that each of the run's unstarted children and pending external signals and cancellations has an outbox row.
pub(crate) fn check(entity: &Entity, run: &Run) -> Result<(), String> {
    let mut waiting = BTreeSet::new();
    // After a reset, replies to messages of the previous run may apply to the new run, so those messages count too.
    let was_reset = run.head.reset_start_time.is_some();
    for (_, send) in entity
        .sends
        .iter()
        .filter(|(_, send)| was_reset || send.run_id == run.id)
    {
        waiting.extend(
            send.input
                .as_ref()
                .and_then(|input| input.kind.as_ref())
                .and_then(initiated_event_id),
        );
    }

    let not_started = run
        .children
        .iter()
        .filter(|(_, child)| child.started_event_id == 0)
        .map(|(id, _)| id);
    let signals = run.external_signals.iter().map(|(id, _)| id);
    let cancels = run.external_cancels.iter().map(|(id, _)| id);
    match not_started
        .chain(signals)
        .chain(cancels)
        .find(|id| !waiting.contains(id))
    {
        Some(id) => Err(format!("initiated event {id} has no outbox message")),
        None => Ok(()),
    }
}

/// Returns the id of the event that initiated the message.
fn initiated_event_id(message: &input::Kind) -> Option<i64> {
    match message {
        input::Kind::StartChild(message) => Some(message.initiated_event_id),
        input::Kind::SignalExternal(message) => Some(message.initiated_event_id),
        input::Kind::CancelExternal(message) => Some(message.initiated_event_id),
        _ => None,
    }
}

/// Returns whether a rejection reports that the namespace does not exist.
pub(crate) fn is_namespace_not_found(rejection: &Rejection) -> bool {
    rejection
        .detail
        .as_ref()
        .is_some_and(|detail| detail.type_url.ends_with("errordetails.v1.NamespaceNotFoundFailure"))
}

fn rejection(reply: &Reply) -> Option<&Rejection> {
    match &reply.kind {
        Some(ReplyKind::Rejected(rejection)) => Some(rejection),
        _ => None,
    }
}

/// Returns whether a message that got this reply must be delivered again.
pub fn needs_redelivery(reply: &Reply) -> bool {
    rejection(reply).is_some_and(is_retryable)
}

/// Returns whether the same message could succeed on a later attempt.
fn is_retryable(rejection: &Rejection) -> bool {
    use reply::code;
    !matches!(
        rejection.code,
        code::NOT_FOUND | code::ALREADY_EXISTS | code::INVALID_ARGUMENT | code::PERMISSION_DENIED
    ) && !options::is_version_not_in_queue(rejection)
}
