//! Finds signals and cancellation requests that a workflow has delivered and that their target has lost, and sends
//! them again.
//!
//! This is a step of `cluster recover`. To *list* a workflow is to add it to the recovery's report, for the operator to
//! check.
//!
//! # Contract
//! A signal has no id in its target's history. Signals from one run arrive in order, so they are matched by name and
//! input, oldest first, and any sent signal without a match was lost. A signal that is sent again arrives after any
//! signals that were still in the outbox. Its reply is ignored, because the sender has already recorded one.
//!
//! Times are compared between runs, so all of them are converted to real time.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bristlecone_engine::loader::{self, LoadError};
use bristlecone_machine::{Entity, Run};
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{CancelExternal, EntityId, RunRef, SignalExternal};
use bristlecone_proto::temporal::api::common::v1::Payloads;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_proto::{Message, Source};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::{Direction, Read, keys};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{MARGIN_NANOS, Reconciliation, Result, slot_of};
use crate::recovery::survivors::report::Problem;

/// How many of a target's consecutive runs are searched for a signal, newest first.
const RUNS_MAX: usize = 8;
/// The cache of inboxes is emptied when it reaches this size.
const INBOXES_MAX: usize = 1_024;

/// Inboxes by namespace id and workflow id; `None` if the workflow is not open. Many senders may share one target.
pub(super) type Inboxes = BTreeMap<(String, String), Option<Inbox>>;

/// The messages that an open workflow has received from other workflows.
pub(super) struct Inbox {
    /// A message that was initiated before this time may have gone to a run that was not searched.
    since: UnixNanos,
    /// When the open run started, unless its cancellation has been requested.
    cancellable_since: Option<UnixNanos>,
    /// The number of unmatched signals, by the sender's run id and [`digest`].
    signals: BTreeMap<(String, u64), usize>,
}

/// A message that has left the sender's outbox.
struct Delivered {
    target: EntityId,
    message: Kind,
    initiated: UnixNanos,
    /// When the sender recorded the reply, or closed without one.
    confirmed: UnixNanos,
}

/// Events of a run, and the time at which it started or was created by a reset. All times are in real time.
pub(super) struct Timeline {
    pub events: Vec<HistoryEvent>,
    start_time: UnixNanos,
}

impl Reconciliation<'_> {
    /// Sends the run's lost messages again, and lists it if it has received a signal that may be sent again.
    pub(super) fn check_signals(&mut self, entity: &Entity, run: &Run) -> Result {
        let last_batch = self.timeline(&entity.id, run, run.head.last_batch_id)?;
        if !last_batch.events.iter().any(|event| time(event) > self.horizon) {
            return Ok(());
        }
        let timeline = self.timeline(&entity.id, run, 1)?;
        self.list_forgotten_signals(&entity.id, &timeline.events);
        let mut delivered = self.delivered(entity, run, timeline);
        let at_risk = delivered
            .iter()
            .filter(|sent| self.may_have_missed(&sent.target, sent.confirmed));
        let at_risk: BTreeSet<String> = at_risk.map(|sent| sent.target.encoded_id.clone()).collect();
        delivered.retain(|sent| at_risk.contains(&sent.target.encoded_id));
        for sent in delivered {
            if matches!(sent.message, Kind::SignalExternal(_))
                && self.may_have_missed(&sent.target, sent.confirmed)
                && loader::record(&*self.rows, slot_of(&sent.target), &sent.target)?.is_none()
            {
                self.list(&entity.id, Problem::SignalLost, &sent.target.encoded_id);
            }
            let Some(problem) = self.match_with_inbox(&run.id, &sent)? else {
                continue;
            };
            if self.may_have_missed(&sent.target, sent.confirmed) {
                self.list(&sent.target, problem, &entity.id.encoded_id);
                self.send(&entity.id, &run.id, &sent.target, sent.message)?;
            }
        }
        // Evict only between senders, because matching consumes the sender's entries.
        if self.inboxes.len() >= INBOXES_MAX {
            self.inboxes.clear();
        }
        Ok(())
    }

    /// Lists a workflow that has a signal whose delivery the sender has forgotten. The signal is then later than
    /// the last write of the sender's shard, or so close to it that its receipt still exists.
    fn list_forgotten_signals(&mut self, id: &EntityId, events: &[HistoryEvent]) {
        for event in events {
            let Some(A::WorkflowExecutionSignaledEventAttributes(signal)) = &event.attributes else {
                continue;
            };
            let Some(sender) = &signal.external_workflow_execution else {
                continue;
            };
            let reach = self.reach.get(&keys::slot_of(&id.namespace_id, &sender.workflow_id));
            let is_later =
                reach.is_some_and(|reach| !reach.is_complete && time(event) > reach.last_write + MARGIN_NANOS);
            if is_later
                || self
                    .forgotten
                    .contains(&(id.encoded_id.clone(), sender.workflow_id.clone()))
            {
                self.list(id, Problem::SignalMayRepeat, &sender.workflow_id);
            }
        }
    }

    /// Returns the signals and cancellation requests that the run has delivered, oldest first.
    fn delivered(&self, entity: &Entity, run: &Run, timeline: Timeline) -> Vec<Delivered> {
        let mut delivered = BTreeMap::new();
        for event in timeline.events {
            match &event.attributes {
                Some(A::ExternalWorkflowExecutionSignaledEventAttributes(a)) => {
                    confirm(&mut delivered, a.initiated_event_id, &event);
                }
                Some(A::ExternalWorkflowExecutionCancelRequestedEventAttributes(a)) => {
                    confirm(&mut delivered, a.initiated_event_id, &event);
                }
                Some(A::SignalExternalWorkflowExecutionFailedEventAttributes(a)) => {
                    delivered.remove(&a.initiated_event_id);
                }
                Some(A::RequestCancelExternalWorkflowExecutionFailedEventAttributes(a)) => {
                    delivered.remove(&a.initiated_event_id);
                }
                // The closing step sends nothing, and the events that a reset has copied were sent by another run.
                _ if !run.is_running() && event.event_id >= run.head.last_batch_id => {}
                _ if time(&event) < timeline.start_time => {}
                _ => delivered.extend(self.initiated(&entity.id, run, event)),
            }
        }
        for (_, send) in entity.sends.iter().filter(|(_, send)| send.run_id == run.id) {
            match send.input.as_ref().and_then(|input| input.kind.as_ref()) {
                Some(Kind::SignalExternal(pending)) => delivered.remove(&pending.initiated_event_id),
                Some(Kind::CancelExternal(pending)) => delivered.remove(&pending.initiated_event_id),
                _ => None,
            };
        }
        delivered.into_values().collect()
    }

    /// Rebuilds the message that `event` initiated, if it initiated one. Also returns the event's id. An imported
    /// history sends nothing to another namespace (`src/machine/entity/isolation.rs`).
    fn initiated(&self, id: &EntityId, run: &Run, event: HistoryEvent) -> Option<(i64, Delivered)> {
        let initiated = time(&event);
        let initiated_event_id = event.event_id;
        let sender = || {
            Some(RunRef {
                entity: Some(id.clone()),
                run_id: run.id.clone(),
            })
        };
        let (target, message) = match event.attributes? {
            A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a) => {
                let execution = a.workflow_execution?;
                let message = SignalExternal {
                    sender: sender(),
                    initiated_event_id,
                    run_id: execution.run_id,
                    signal_name: a.signal_name,
                    input: a.input,
                    header: a.header,
                    child_workflow_only: a.child_workflow_only,
                    request_id: String::new(),
                };
                (
                    self.id(&a.namespace_id, &execution.workflow_id),
                    Kind::SignalExternal(message),
                )
            }
            A::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a) => {
                let execution = a.workflow_execution?;
                let message = CancelExternal {
                    sender: sender(),
                    initiated_event_id,
                    run_id: execution.run_id,
                    child_workflow_only: a.child_workflow_only,
                    reason: a.reason,
                    request_id: String::new(),
                };
                (
                    self.id(&a.namespace_id, &execution.workflow_id),
                    Kind::CancelExternal(message),
                )
            }
            _ => return None,
        };
        if run.head.has_imported_events() && target.namespace_id != id.namespace_id {
            return None;
        }
        let confirmed = run
            .head
            .close_time
            .as_ref()
            .map_or(initiated, |closed| run.real_time(nanos(closed)).0);
        Some((
            initiated_event_id,
            Delivered {
                target,
                message,
                initiated,
                confirmed,
            },
        ))
    }

    /// Looks for a message in its target's inbox, and consumes the matching entry. Returns the problem if the target is
    /// open and has lost the message.
    fn match_with_inbox(&mut self, sender_run_id: &str, sent: &Delivered) -> Result<Option<Problem>> {
        let key = (sent.target.namespace_id.clone(), sent.target.encoded_id.clone());
        if !self.inboxes.contains_key(&key) {
            let inbox = self.read_inbox(&sent.target)?;
            self.inboxes.insert(key.clone(), inbox);
        }
        let Some(Some(inbox)) = self.inboxes.get_mut(&key) else {
            return Ok(None);
        };
        let Kind::SignalExternal(signal) = &sent.message else {
            let is_lost = inbox.cancellable_since.is_some_and(|since| sent.initiated > since);
            return Ok(is_lost.then_some(Problem::CancellationResent));
        };
        let key = (
            sender_run_id.to_string(),
            digest(&signal.signal_name, signal.input.as_ref()),
        );
        Ok(match inbox.signals.entry(key) {
            _ if sent.initiated <= inbox.since => None,
            Entry::Occupied(mut unmatched) if *unmatched.get() > 0 => {
                *unmatched.get_mut() -= 1;
                None
            }
            _ => Some(Problem::SignalResent),
        })
    }

    fn read_inbox(&self, id: &EntityId) -> Result<Option<Inbox>> {
        let Some(mut run) = self.load_current(id)?.filter(Run::is_running) else {
            return Ok(None);
        };
        let mut timeline = self.timeline(id, &run, 1)?;
        let cancellable_since = (!run.head.cancel_requested).then(|| reachable_since(&run, timeline.start_time));
        let mut signals = BTreeMap::new();
        for searched in 1.. {
            for event in timeline.events.drain(..) {
                if let Some(A::WorkflowExecutionSignaledEventAttributes(signal)) = event.attributes
                    && let Some(sender) = signal.external_workflow_execution
                {
                    let digest = digest(&signal.signal_name, signal.input.as_ref());
                    *signals.entry((sender.run_id, digest)).or_default() += 1;
                }
            }
            // A reset drops the senders from the signals that it reapplies, so earlier signals cannot be matched.
            let is_last = searched == RUNS_MAX || run.head.reset_start_time.is_some();
            run = match self.load_run(id, &run.started.continued_execution_run_id)? {
                Some(previous) if !is_last => previous,
                _ => break,
            };
            timeline = self.timeline(id, &run, 1)?;
        }
        Ok(Some(Inbox {
            since: reachable_since(&run, timeline.start_time),
            cancellable_since,
            signals,
        }))
    }

    /// Returns a run's events from the event batch that starts with `first_event_id`, followed by the buffered ones.
    pub(super) fn timeline(&self, id: &EntityId, run: &Run, first_event_id: i64) -> Result<Timeline> {
        let mut history = History::default();
        let mut decoded = Ok(());
        self.rows.scan(
            &keys::history_from(slot_of(id), &run.id, first_event_id),
            Direction::Forward,
            &mut |_, batch| {
                decoded = history.merge_from(batch.reader());
                if decoded.is_ok() {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            },
        )?;
        decoded.map_err(|error| LoadError::Corrupt(error.to_string()))?;
        history
            .events
            .extend(run.buffered.iter().map(|(_, event)| event.clone()));
        Ok(Timeline::new(history.events, run.start_time, run.time_offset()))
    }
}

impl Timeline {
    /// Converts the last events of a run, and its start time, from virtual time to real time. Virtual time includes the
    /// time that the run has skipped, and `offset` is the total that it has skipped so far.
    fn new(mut events: Vec<HistoryEvent>, virtual_start_time: UnixNanos, mut offset: i64) -> Self {
        let mut start_time = virtual_start_time - offset;
        for event in events.iter_mut().rev() {
            let at = time(event);
            if let Some(A::WorkflowExecutionTimeSkippingTransitionedEventAttributes(skip)) = &event.attributes {
                offset -= skip.target_time.as_ref().map_or(0, |target| nanos(target) - at);
            }
            if at >= virtual_start_time {
                start_time = virtual_start_time - offset;
            }
            event.event_time = Some(timestamp(at - offset));
        }
        Self { events, start_time }
    }
}

fn confirm(delivered: &mut BTreeMap<i64, Delivered>, initiated_event_id: i64, reply: &HistoryEvent) {
    if let Some(sent) = delivered.get_mut(&initiated_event_id) {
        sent.confirmed = time(reply);
    }
}

/// Returns the time after which a message to the workflow was for this run or a later one. For the first run of a
/// chain, the time is earlier by a margin for the skew of the sender's clock, because no earlier run could have taken
/// the message.
fn reachable_since(run: &Run, start_time: UnixNanos) -> UnixNanos {
    let is_first = run.started.continued_execution_run_id.is_empty() && run.head.reset_start_time.is_none();
    if is_first {
        start_time - MARGIN_NANOS
    } else {
        start_time
    }
}

fn digest(name: &str, input: Option<&Payloads>) -> u64 {
    xxh3_64_with_seed(&input.map_or_default(Message::encode_to_vec), xxh3_64(name.as_bytes()))
}

fn time(event: &HistoryEvent) -> UnixNanos {
    event.event_time.as_ref().map_or(0, nanos)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionTimeSkippingTransitionedEventAttributes as Skip;

    use super::*;

    #[test]
    fn skipped_time_is_taken_out_of_a_timeline() {
        let event = |at, target: Option<UnixNanos>| {
            let skip = target.map(|target| Skip {
                target_time: Some(timestamp(target)),
                ..Skip::default()
            });
            let attributes = skip.map(A::WorkflowExecutionTimeSkippingTransitionedEventAttributes);
            HistoryEvent {
                event_time: Some(timestamp(at)),
                attributes,
                ..HistoryEvent::default()
            }
        };
        // The run inherits 100, skips 200, is created by a reset at 305, and skips another 400.
        let events = vec![
            event(101, None),
            event(102, Some(302)),
            event(305, None),
            event(306, Some(706)),
        ];
        let timeline = Timeline::new(events, 305, 700);
        assert_eq!(timeline.events.iter().map(time).collect::<Vec<_>>(), [1, 2, 5, 6]);
        assert_eq!(timeline.start_time, 5);
    }
}
