//! Callers that wait for a workflow update to be accepted, rejected or completed.
//!
//! `actor/decide.rs` parks a caller after its update's step, and `actor/decide/step.rs` calls [`settle`] after each
//! step that changes an update.
//!
//! # Contract
//! Waiting callers exist only in memory, like updates that no worker has accepted yet. When the epoch ends, they are
//! redirected to the next leader. A caller that reaches the long poll timeout gets its update's current stage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_config::DynamicConfig;
use bristlecone_machine::{UpdateEvent, UpdateStateChange};
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{EntityId, Input, Rejection, Reply, UpdateStatus, UpdateWithStartStatus, input};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use bristlecone_proto::temporal::api::update::v1::WaitPolicy;
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionResponse;
use tokio::time::Instant;

use super::EntityKey;
use super::cache::{CachedEntity, EntityCache};
use super::mailbox::{Body, ReplyTo, Responder, ShardMessage};
use super::pending::{PendingBatch, PostCommit};
use super::ready::ReadyQueue;

/// Maximum number of waiting callers per entity.
const WAITING_MAX: usize = 10_000;

/// A caller that waits for its update to reach a stage.
#[derive(Debug)]
pub struct WaitingUpdate {
    wanted: Stage,
    status: UpdateStatus,
    /// The result of the start, for an update-with-start.
    start: Option<StartWorkflowExecutionResponse>,
    /// The original input, kept to retry an update-with-start if its run closes.
    input: Input,
    respond: Responder,
    /// When the wait ends: at the long poll timeout, or at `deadline` if that is earlier.
    reply_at: Instant,
    /// The deadline of the client's call.
    deadline: Option<Instant>,
}

/// The long poll timeouts of all waiting callers. The callers themselves are stored with their entities.
#[derive(Debug, Default)]
pub struct UpdateWaits {
    ends: BTreeSet<(Instant, EntityKey)>,
}

impl UpdateWaits {
    /// Returns whether no timeout is scheduled.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Parks the caller if its update has not reached the requested stage. Otherwise returns the responder, so that the
    /// reply can be sent with this batch. If the entity is not cached, or already has `WAITING_MAX` waiting callers,
    /// the responder is returned too, and the caller gets the current stage without waiting.
    pub fn wait(
        &mut self,
        entities: &mut EntityCache,
        config: &DynamicConfig,
        key: &EntityKey,
        (input, reply): (&Input, &Reply),
        respond: Responder,
        deadline: Option<Instant>,
    ) -> Option<Responder> {
        let (status, start) = match &reply.kind {
            Some(ReplyKind::Update(status)) => (status, None),
            Some(ReplyKind::UpdateWithStart(UpdateWithStartStatus {
                start,
                update: Some(status),
            })) => (status, start.clone()),
            _ => return Some(respond),
        };
        let wanted = wanted(input);
        if status.stage() >= wanted {
            return Some(respond);
        }
        let Some(cached) = entities.loaded(key).filter(|cached| cached.updates.len() < WAITING_MAX) else {
            return Some(respond);
        };
        // The long poll timeout, after which the caller gets the current stage.
        let wait_ms = config
            .for_namespace(&cached.entity.id.namespace)
            .frontend
            .history_wait_ms;
        let longest = Instant::now() + Duration::from_millis(wait_ms.unsigned_abs());
        let reply_at = deadline.map_or(longest, |deadline| deadline.min(longest));
        let input = input.clone();
        let status = status.clone();
        cached.updates.push(WaitingUpdate {
            wanted,
            status,
            start,
            input,
            respond,
            reply_at,
            deadline,
        });
        self.ends.insert((reply_at, key.clone()));
        None
    }

    /// Replies to the callers whose long poll has timed out.
    pub fn expire(&mut self, entities: &mut EntityCache, pending: &mut PendingBatch, now: Instant) {
        for key in self.take_due(now) {
            let Some(cached) = entities.loaded(&key) else { continue };
            let (timed_out, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut cached.updates)
                .into_iter()
                .partition(|waiting| waiting.reply_at <= now);
            cached.updates = waiting;
            for waiting in timed_out {
                let action = if waiting.deadline.is_some_and(|deadline| deadline <= now) {
                    waiting.failed(reply::plain(
                        reply::code::DEADLINE_EXCEEDED,
                        "context deadline exceeded",
                    ))
                } else {
                    let status = waiting.status.clone();
                    waiting.answered(status)
                };
                pending.defer(action);
            }
        }
    }

    fn take_due(&mut self, now: Instant) -> BTreeSet<EntityKey> {
        let mut due = BTreeSet::new();
        while let Some((at, _)) = self.ends.first()
            && *at <= now
            && let Some((_, key)) = self.ends.pop_first()
        {
            due.insert(key);
        }
        due
    }
}

impl WaitingUpdate {
    /// Returns the caller's reply channel.
    pub fn into_respond(self) -> Responder {
        self.respond
    }

    /// Returns whether the caller has stopped waiting.
    pub fn is_abandoned(&self) -> bool {
        self.respond.is_closed()
    }

    fn started_its_run(&self) -> bool {
        self.start.as_ref().is_some_and(|start| start.started)
    }

    fn answered(self, status: UpdateStatus) -> PostCommit {
        let kind = match self.start {
            Some(start) => ReplyKind::UpdateWithStart(UpdateWithStartStatus {
                start: Some(start),
                update: Some(status),
            }),
            None => ReplyKind::Update(status),
        };
        PostCommit::Reply {
            respond: self.respond,
            reply: Box::new(reply::of(kind)),
        }
    }

    fn failed(self, rejection: Rejection) -> PostCommit {
        let rejection = match &self.start {
            Some(start) if start.started => reply::multi_operation([None, Some(rejection)]),
            Some(_) => reply::multi_operation([Some(reply::operation_aborted()), Some(rejection)]),
            None => rejection,
        };
        PostCommit::Reply {
            respond: self.respond,
            reply: Box::new(reply::rejected(rejection)),
        }
    }
}

/// Returns the stage that the caller waits for.
fn wanted(input: &Input) -> Stage {
    let or_completed = |stage| {
        if stage == Stage::Unspecified {
            Stage::Completed
        } else {
            stage
        }
    };
    match &input.kind {
        Some(input::Kind::Update(request)) => or_completed(
            request
                .wait_policy
                .as_ref()
                .map_or(Stage::Unspecified, WaitPolicy::lifecycle_stage),
        ),
        Some(input::Kind::UpdateWithStart(both)) => {
            let policy = both.update.as_ref().and_then(|request| request.wait_policy.as_ref());
            or_completed(policy.map_or(Stage::Unspecified, WaitPolicy::lifecycle_stage))
        }
        // Unlike an update, a poll that names no stage does not wait.
        Some(input::Kind::PollUpdate(request)) => request
            .wait_policy
            .as_ref()
            .map_or(Stage::Unspecified, WaitPolicy::lifecycle_stage),
        _ => Stage::Unspecified,
    }
}

/// Notifies waiting callers of a step's changes to their updates. Only the last change to each update counts.
pub fn settle(
    cached: &mut CachedEntity,
    pending: &mut PendingBatch,
    ready: &mut ReadyQueue,
    entity: &EntityId,
    changes: Vec<UpdateStateChange>,
) {
    if cached.updates.is_empty() {
        return;
    }
    let last: BTreeMap<(String, String), UpdateStateChange> = changes
        .into_iter()
        .map(|change| ((change.run_id.clone(), change.update_id.clone()), change))
        .collect();

    let change_for =
        |waiting: &WaitingUpdate| last.get(&(waiting.status.run_id.clone(), waiting.status.update_id.clone()));
    let affected: Vec<_> = cached
        .updates
        .extract_if(.., |waiting| change_for(waiting).is_some())
        .collect();
    for waiting in affected {
        if let Some(change) = change_for(&waiting) {
            settle_one(cached, pending, ready, entity, waiting, &change.event);
        }
    }
}

fn settle_one(
    cached: &mut CachedEntity,
    pending: &mut PendingBatch,
    ready: &mut ReadyQueue,
    entity: &EntityId,
    mut waiting: WaitingUpdate,
    event: &UpdateEvent,
) {
    // Only an update-with-start that found a running workflow is retried. If the request started the run itself, its
    // start has succeeded, and the caller is told that only the update failed.
    let may_retry = waiting.start.is_some() && !waiting.started_its_run();
    match event {
        UpdateEvent::Accepted => {
            waiting.status.set_stage(Stage::Accepted);
            if waiting.wanted > Stage::Accepted {
                cached.updates.push(waiting);
                return;
            }
            let status = waiting.status.clone();
            pending.defer(waiting.answered(status));
        }
        UpdateEvent::Completed(outcome) => {
            let stage = Stage::Completed.into();
            let status = UpdateStatus {
                stage,
                outcome: Some((**outcome).clone()),
                ..waiting.status.clone()
            };
            pending.defer(waiting.answered(status));
        }
        // The run closed before it accepted an update-with-start. Retry, which can now start a new run.
        UpdateEvent::Aborted(rejection) if may_retry && rejection.code == reply::code::NOT_FOUND => {
            retry(ready, entity, waiting);
        }
        UpdateEvent::Aborted(rejection) => pending.defer(waiting.failed(rejection.clone())),
        // Clients retry this error and then reach the next run.
        UpdateEvent::Continuing => {
            let closing = "workflow operation can not be applied because workflow is closing";
            pending.defer(waiting.failed(reply::busy_workflow(closing)));
        }
    }
}

fn retry(ready: &mut ReadyQueue, entity: &EntityId, waiting: WaitingUpdate) {
    let WaitingUpdate {
        input,
        respond,
        deadline,
        ..
    } = waiting;
    let body = Body::Input {
        input: Box::new(input),
        respond: ReplyTo::Caller(respond),
    };
    ready.push_back(ShardMessage {
        entity: entity.clone(),
        body,
        deadline,
    });
}
