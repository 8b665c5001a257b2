//! Decides one message: loads missing runs, runs the state machine, and updates the components to match.

mod batch;
mod claim;
mod growth;
mod guard;
mod large;
mod query;
mod readers;
mod soft;
mod step;

use std::time::Duration;

use bristlecone_machine as machine;
use bristlecone_machine::input::{Class, Properties};
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{EntityId, Input, input};
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_runtime::planted;
use bristlecone_runtime::{Clock, UnixNanos};
use tokio::time::Instant;

use super::Actor;
use crate::metadata::NamespaceEntry;
use crate::shard::cache::Turn;
use crate::shard::delivery::PAGE_EVENTS;
use crate::shard::erase::Target;
use crate::shard::mailbox::{Body, QueryEvent, ReplyTo, ShardMessage, explicit_run, is_wake, reject};
use crate::shard::queries::{HistoryWaiter, WaitingQuery};
use crate::shard::traced::RequestTrace;
use crate::shard::{CallError, EntityKey};

/// Delay before retrying a failed wake.
const WAKE_RETRY_NANOS: i64 = 1_000_000_000;
/// The delay if it failed for lack of room, which affects all runs of a namespace at once.
const WAKE_RETRY_NANOS_NO_ROOM: i64 = 10_000_000_000;

impl Actor {
    /// Decides one ready message.
    pub(super) fn decide(&mut self, message: ShardMessage) {
        let key = EntityKey::of(&message.entity);
        let [lower, upper] = &mut self.meters.decisions;
        let half = if key.slot() < self.slots.start.midpoint(self.slots.end) {
            lower
        } else {
            upper
        };
        *half += 1;
        // The entity may have been evicted or blocked since the message became ready.
        let Some(cached) = self.entities.unblocked(&key) else {
            return self.admit(message);
        };
        self.passed_barrier = std::mem::replace(&mut cached.turn, Turn::Idle) == Turn::ReadyAfterBarrier;
        // A soft deadline has no row from which it could be read again.
        if is_wake(&message.body) && self.deadlines.is_frozen(&key) && machine::deadline(&cached.entity).soft.is_none()
        {
            return self.wakes.finished();
        }
        if let Some(deadline) = message.deadline
            && deadline <= Instant::now()
        {
            return reject(message, CallError::Busy);
        }
        if valid_until(&message.body).is_some_and(|until| until < self.ctx.clocks.wall()) {
            return reject(message, CallError::Busy);
        }
        if self.fetch_missing_runs(&key, &message) || self.needs_cold_rows(&key, &message) {
            return self.admit(message);
        }
        if matches!(&message.body, Body::Input { input, .. } if matches!(input.kind, Some(input::Kind::Fence(_)))) {
            return self.fence(&key, message);
        }
        let Some(message) = self.pass_hold(&key, message) else {
            return;
        };
        let Some(message) = self.pass_migration(&key, message) else {
            return;
        };
        self.passed_barrier |= planted!(StaleShardFinal);
        if !self.passed_barrier && !self.namespace_accepts(&message) {
            return self.await_barrier(&key, message);
        }
        let Some(ShardMessage { entity, body, deadline }) = self.screen(&key, message) else {
            return;
        };
        let trace = body.trace().cloned().inspect(RequestTrace::begin_step);
        match body {
            Body::Input { input, respond } => self.decide_input(&key, entity, *input, respond, deadline),
            Body::Query { request, respond } => {
                let query = WaitingQuery {
                    id: self.queries.new_id(),
                    run_id: String::new(),
                    request,
                    respond,
                    deadline: deadline.unwrap_or_else(Instant::now),
                    with_task: false,
                };
                self.route_query(&key, &entity, query);
            }
            Body::AnswerQuery {
                query_id,
                answer,
                respond,
            } => self.answer_query(query_id, *answer, respond),
            Body::QueryEvent { query_id, event } => match event {
                QueryEvent::Undelivered if self.queries.give_back(query_id) => self.offer_query(query_id),
                QueryEvent::StickyUnclaimed if self.queries.leave_sticky(query_id) => self.offer_off_sticky(query_id),
                QueryEvent::NotPolled => self.queries.not_polled(query_id, &self.ctx.meta.borrow()),
                QueryEvent::Undelivered | QueryEvent::StickyUnclaimed => {}
            },
            Body::AwaitHistory { head, respond } => {
                let waiter = HistoryWaiter {
                    head,
                    respond,
                    deadline: deadline.unwrap_or_else(Instant::now),
                };
                self.read_history_end(&key, &entity, waiter);
            }
            body @ Body::Reindex { .. } => self.admit(ShardMessage { entity, body, deadline }),
        }
        if let Some(trace) = trace {
            trace.end_step();
        }
    }

    /// Returns whether the message's namespace exists and accepts it, according to this node's metadata.
    fn namespace_accepts(&self, message: &ShardMessage) -> bool {
        let meta = self.ctx.meta.borrow();
        meta.namespace_by_id(&message.entity.namespace_id)
            .is_some_and(|namespace| match &message.body {
                Body::Input { input, .. } => accepts(namespace, &message.entity, input),
                _ => !is_renamed(namespace, &message.entity),
            })
    }

    /// Requests any runs that the message needs and that are not in memory. Returns whether the message must wait.
    fn fetch_missing_runs(&mut self, key: &EntityKey, message: &ShardMessage) -> bool {
        let Some(cached) = self.entities.loaded(key) else {
            return true;
        };
        let record = cached.entity.record.as_ref();
        let needed = match &message.body {
            Body::Input { input, .. } => machine::entity::load::runs_needed(input, record),
            body => Vec::from_iter(explicit_run(body)),
        };
        let missing: Vec<String> = needed
            .iter()
            .filter(|run| {
                !run.is_empty() && cached.entity.any_run(run).is_none() && !cached.unknown_runs.contains(*run)
            })
            .cloned()
            .collect();
        if missing.is_empty() {
            return false;
        }
        cached.forget_runs_except(&needed);
        self.fetcher.request_runs(key.clone(), message.entity.clone(), missing);
        self.entities.block(key);
        true
    }

    fn decide_input(
        &mut self,
        key: &EntityKey,
        entity: EntityId,
        mut input: Input,
        respond: ReplyTo,
        deadline: Option<Instant>,
    ) {
        if let ReplyTo::Claim(claim) = respond {
            return self.decide_claim(key, entity, *claim, input);
        }
        let woken_at = matches!(input.kind, Some(input::Kind::Wake(_))).then(Instant::now);
        if woken_at.is_some() {
            self.wakes.finished();
        }
        if planted!(DedupOff) {
            let fresh = format!("{:032x}", self.ctx.entropy.next());
            match &mut input.kind {
                Some(input::Kind::Start(start)) => start.request_id = fresh,
                Some(input::Kind::Signal(signal)) => signal.request_id = fresh,
                Some(input::Kind::PauseStandalone(pause)) => pause.request_id = fresh,
                _ => {}
            }
        }
        if let Some(input::Kind::Reset(reset)) = &mut input.kind {
            self.add_recent_events(key, reset);
        }
        let caller = deadline.map_or(0, |deadline| millis(deadline.saturating_duration_since(Instant::now())));
        let stepped = self.step(key, &entity, &input, caller);
        if let Some(woken_at) = woken_at {
            self.meters.wakes.record(woken_at.elapsed(), stepped.is_err());
        }
        let (mut reply, outcome) = match stepped {
            Ok(done) => done,
            Err(error) => {
                let message = ShardMessage {
                    entity,
                    body: Body::Input {
                        input: Box::new(input),
                        respond,
                    },
                    deadline,
                };
                return self.input_failed(key, message, error);
            }
        };
        if matches!(input.kind, Some(input::Kind::Import(_))) {
            self.forget_before_import(key);
        }
        self.settle_queries(key, &entity, &mut input, &reply, &outcome);
        if let Some(input::Kind::OutboxReply(answer)) = &input.kind {
            self.outbox.resend(key, answer.sequence);
        }
        if let Some(ReplyKind::WorkflowTaskCompleted(completed)) = &mut reply.kind
            && completed.next.is_some()
        {
            completed.next_queries = self.attach_queries(key, &completed.run_id);
            if let (Some(next), Some(cached)) = (&completed.next, self.entities.loaded(key)) {
                // The caller reads the events itself if they need more than one page.
                let page = cached
                    .recent
                    .page(&completed.run_id, next.first_event_id, next.next_event_id, PAGE_EVENTS);
                completed.next_batches = page.filter(|(_, rest)| *rest == 0).unwrap_or_default().0;
            }
        }
        if let Some(input::Kind::UndoWorkflowTaskStart(undo)) = &input.kind {
            // An undo can arrive twice, and the task may have been started for another poll in between.
            let run = self
                .entities
                .loaded(key)
                .and_then(|cached| cached.entity.runs.get(&undo.run_id));
            if run.is_none_or(|run| run.soft_start.is_none()) {
                self.backlog.give_back(&undo.run_id, undo.scheduled_event_id);
            }
        }
        let ReplyTo::Caller(respond) = respond else { return };
        let config = &self.ctx.dynamic;
        if let Some(respond) =
            self.update_waits
                .wait(&mut self.entities, config, key, (&input, &reply), respond, deadline)
        {
            self.pending.reply(respond, reply);
        }
    }

    /// Handles an input whose step was discarded.
    fn input_failed(&mut self, key: &EntityKey, message: ShardMessage, error: CallError) {
        match error {
            CallError::StaleMetadata => {
                // The wake was counted as finished, but it is queued again.
                if is_wake(&message.body) {
                    self.wakes.queued();
                }
                self.await_barrier(key, message);
            }
            // A deletion must succeed even if the state machine cannot perform it.
            CallError::Quarantined(_) if Target::of_deletion(&message.body).is_some() => self.erase(key, message),
            CallError::Quarantined(_) => reject(message, error),
            _ => self.retry_later(key, message, error),
        }
    }

    /// Rejects a message with a transient error. Schedules a retry for wakes and outbox replies, which have no caller.
    pub(super) fn retry_later(&mut self, key: &EntityKey, message: ShardMessage, error: CallError) {
        if let Body::Input { input, .. } = &message.body {
            match &input.kind {
                Some(input::Kind::Wake(_)) => {
                    let is_full = matches!(error, CallError::NoRoom(_));
                    let retry_at = self.now()
                        + if is_full {
                            WAKE_RETRY_NANOS_NO_ROOM
                        } else {
                            WAKE_RETRY_NANOS
                        };
                    self.deadlines.retry_at(key, retry_at);
                }
                Some(input::Kind::OutboxReply(answer)) => self.outbox.resend(key, answer.sequence),
                _ => {}
            }
        }
        reject(message, error);
    }
}

/// Returns when a message from another entity expires. After that, its receipt may have been deleted, so it could be
/// applied twice. The calls of clients and batch jobs do not expire.
fn valid_until(body: &Body) -> Option<UnixNanos> {
    let Body::Input { input, .. } = body else { return None };
    input
        .origin
        .as_ref()
        .map(|origin| origin.valid_until)
        .filter(|until| *until != 0)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns whether the namespace accepts the input.
///
/// A permanently deleted namespace starts no new runs. A namespace that is deprecated, or deleted but still restorable,
/// rejects starts by schedules but still starts child workflows. Starts by clients in such a namespace are not checked
/// here, because the frontend rejects them.
fn accepts(namespace: &NamespaceEntry, id: &EntityId, input: &Input) -> bool {
    // Reject an outdated namespace name. A frontend with stale metadata may have resolved the name to the namespace
    // that used to have it. Internal messages are exempt, because they keep the name under which they were written.
    let is_internal = || {
        input.internal_origin().is_some()
            || matches!(
                input.kind,
                Some(input::Kind::DropReceipt(_) | input::Kind::PersistTaskStart(_))
            )
    };
    if is_renamed(namespace, id) && !is_internal() {
        return false;
    }
    match namespace.record.state() {
        NamespaceState::Deleted if namespace.record.former.is_none() => Properties::of(input).class != Class::StartsRun,
        NamespaceState::Deleted | NamespaceState::Deprecated => {
            !matches!(input.kind, Some(input::Kind::ScheduledStart(_)))
        }
        _ => true,
    }
}

/// Returns whether a message uses a name that its namespace has lost or is about to lose, through deletion or
/// undeletion. A deletion fences the shard first and renames the namespace afterwards, so the leader may know of the
/// deletion but not yet of the rename. A soft-deleted namespace keeps its name, but accepts nothing under it.
fn is_renamed(namespace: &NamespaceEntry, id: &EntityId) -> bool {
    !id.namespace.is_empty()
        && (id.namespace != namespace.record.name || namespace.awaits_rename() || namespace.is_soft_deleted())
}
