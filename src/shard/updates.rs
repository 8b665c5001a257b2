//! Callers of updates, who wait until a worker has accepted, rejected or answered them.
//!
//! # Contract
//! In memory only, as the updates that no worker has accepted: the end of an epoch sends the callers on
//! to the next leader. A caller waits for so long at most, and then hears how far its update has come.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_machine::{News, UpdateNews, reply};
use bristlecone_proto::entity::{
    EntityId, Input, Rejection, Reply, UpdateStatus, UpdateWithStartStatus, input, reply::Kind as ReplyKind,
};
use bristlecone_proto::temporal::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use bristlecone_proto::temporal::api::update::v1::WaitPolicy;
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionResponse;
use tokio::time::Instant;

use super::EntityKey;
use super::actor::Actor;
use super::commit::PostCommit;
use super::mailbox::{Body, ReplyTo, Responder, ShardMessage};

/// Callers that wait for updates of one chain.
const WAITING_MAX: usize = 10_000;

/// A caller who waits.
#[derive(Debug)]
pub struct WaitingUpdate {
    wanted: Stage,
    status: UpdateStatus,
    /// What the start that went with the update came to.
    start: Option<StartWorkflowExecutionResponse>,
    /// To be asked again, when another run follows.
    input: Input,
    respond: Responder,
    until: Instant,
    deadline: Option<Instant>,
}

/// When callers have waited for long enough.
#[derive(Debug, Default)]
pub struct UpdateWaits {
    ends: BTreeSet<(Instant, EntityKey)>,
}

impl UpdateWaits {
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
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
    pub fn into_respond(self) -> Responder {
        self.respond
    }

    /// Whether the caller has stopped waiting.
    pub fn is_abandoned(&self) -> bool {
        self.respond.is_closed()
    }

    fn started_its_run(&self) -> bool {
        self.start.as_ref().is_some_and(|start| start.started)
    }

    fn answered(self, status: UpdateStatus) -> PostCommit {
        let kind = match self.start {
            Some(start) => {
                ReplyKind::UpdateWithStart(UpdateWithStartStatus { start: Some(start), update: Some(status) })
            }
            None => ReplyKind::Update(status),
        };
        PostCommit::Reply { respond: self.respond, reply: Box::new(reply::of(kind)) }
    }

    fn failed(self, rejection: Rejection) -> PostCommit {
        let rejection = match &self.start {
            Some(start) if start.started => reply::multi_operation([None, Some(rejection)]),
            Some(_) => reply::multi_operation([Some(reply::operation_aborted()), Some(rejection)]),
            None => rejection,
        };
        PostCommit::Reply { respond: self.respond, reply: Box::new(reply::rejected(rejection)) }
    }
}

impl Actor {
    /// Lets the caller wait, if its update has not come as far as it wants; otherwise gives the way of
    /// the answer back.
    pub fn wait_for_update(
        &mut self,
        key: &EntityKey,
        input: &Input,
        reply: &Reply,
        respond: Responder,
        deadline: Option<Instant>,
    ) -> Option<Responder> {
        let (status, start) = match &reply.kind {
            Some(ReplyKind::Update(status)) => (status, None),
            Some(ReplyKind::UpdateWithStart(UpdateWithStartStatus { start, update: Some(status) })) => {
                (status, start.clone())
            }
            _ => return Some(respond),
        };
        let wanted = wanted(input);
        if status.stage() >= wanted {
            return Some(respond);
        }
        let Some(cached) = self.entities.loaded(key).filter(|cached| cached.updates.len() < WAITING_MAX) else {
            return Some(respond);
        };
        // After so long the caller hears how far its update has come.
        let wait_ms = self.ctx.dynamic.of(&cached.entity.id.namespace).frontend.history_wait_ms;
        let longest = Instant::now() + Duration::from_millis(wait_ms.unsigned_abs());
        let until = deadline.map_or(longest, |deadline| deadline.min(longest));
        let (input, status) = (input.clone(), status.clone());
        cached.updates.push(WaitingUpdate { wanted, status, start, input, respond, until, deadline });
        self.update_waits.ends.insert((until, key.clone()));
        None
    }

    /// Tells those who wait what became of their updates. The last word of each counts.
    pub fn settle_updates(&mut self, key: &EntityKey, entity: &EntityId, news: Vec<UpdateNews>) {
        if self.entities.loaded(key).is_none_or(|cached| cached.updates.is_empty()) {
            return;
        }
        let last: BTreeMap<(String, String), UpdateNews> =
            news.into_iter().map(|news| ((news.run_id.clone(), news.update_id.clone()), news)).collect();
        let Some(cached) = self.entities.loaded(key) else { return };
        let news_of =
            |waiting: &WaitingUpdate| last.get(&(waiting.status.run_id.clone(), waiting.status.update_id.clone()));
        let concerned: Vec<_> = cached.updates.extract_if(.., |waiting| news_of(waiting).is_some()).collect();
        for waiting in concerned {
            if let Some(news) = news_of(&waiting) {
                self.settle_update(key, entity, waiting, &news.news);
            }
        }
    }

    fn settle_update(&mut self, key: &EntityKey, entity: &EntityId, mut waiting: WaitingUpdate, news: &News) {
        let asks_again = waiting.start.is_some() && !waiting.started_its_run();
        match news {
            News::Accepted => {
                waiting.status.set_stage(Stage::Accepted);
                if waiting.wanted > Stage::Accepted {
                    if let Some(cached) = self.entities.loaded(key) {
                        cached.updates.push(waiting);
                    }
                    return;
                }
                let status = waiting.status.clone();
                self.pending.defer(waiting.answered(status));
            }
            News::Completed(outcome) => {
                let stage = Stage::Completed.into();
                let status = UpdateStatus { stage, outcome: Some((**outcome).clone()), ..waiting.status.clone() };
                self.pending.defer(waiting.answered(status));
            }
            // The workflow closed under an update that was to start it otherwise: now it may.
            News::Aborted(rejection) if asks_again && rejection.code == reply::code::NOT_FOUND => {
                self.ask_again(entity, waiting);
            }
            News::Aborted(rejection) => self.pending.defer(waiting.failed(rejection.clone())),
            // Clients ask again by themselves, and find the run that follows.
            News::Continuing => {
                let closing = "workflow operation can not be applied because workflow is closing";
                self.pending.defer(waiting.failed(reply::busy_workflow(closing)));
            }
        }
    }

    fn ask_again(&mut self, entity: &EntityId, waiting: WaitingUpdate) {
        let WaitingUpdate { input, respond, deadline, .. } = waiting;
        let body = Body::Input { input: Box::new(input), respond: ReplyTo::Caller(respond) };
        self.ready.push_back(ShardMessage { entity: entity.clone(), body, deadline });
    }

    /// Answers those who have waited for long enough.
    pub fn expire_updates(&mut self, now: Instant) {
        for key in self.update_waits.take_due(now) {
            let Some(cached) = self.entities.loaded(&key) else { continue };
            let (over, waiting): (Vec<_>, Vec<_>) =
                std::mem::take(&mut cached.updates).into_iter().partition(|waiting| waiting.until <= now);
            cached.updates = waiting;
            for waiting in over {
                let release = if waiting.deadline.is_some_and(|deadline| deadline <= now) {
                    waiting.failed(reply::plain(reply::code::DEADLINE_EXCEEDED, "context deadline exceeded"))
                } else {
                    let status = waiting.status.clone();
                    waiting.answered(status)
                };
                self.pending.defer(release);
            }
        }
    }
}

/// The stage that the caller waits for.
fn wanted(input: &Input) -> Stage {
    let or_completed = |stage| if stage == Stage::Unspecified { Stage::Completed } else { stage };
    match &input.kind {
        Some(input::Kind::Update(request)) => {
            or_completed(request.wait_policy.as_ref().map_or(Stage::Unspecified, WaitPolicy::lifecycle_stage))
        }
        Some(input::Kind::UpdateWithStart(both)) => {
            let policy = both.update.as_ref().and_then(|request| request.wait_policy.as_ref());
            or_completed(policy.map_or(Stage::Unspecified, WaitPolicy::lifecycle_stage))
        }
        Some(input::Kind::PollUpdate(request)) => {
            request.wait_policy.as_ref().map_or(Stage::Unspecified, WaitPolicy::lifecycle_stage)
        }
        _ => Stage::Unspecified,
    }
}
