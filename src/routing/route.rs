//! From a chain to the node that decides for it, and back with the answer.
//!
//! # Contract
//! What was surely not carried out is sent again until the caller's time, or the time that a shard may
//! be without a leader, is over. What may have been carried out is repeated only when a repetition is
//! recognised: reads, and inputs with a request id, a task token or an outbox origin.
//!
//! An error has the same code and text whether the shard is led by this node or the call was forwarded.

use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::entity::{EntityId, Input, Rejection, Reply, input};
use bristlecone_proto::node::{AwaitHistory, EntityCall, StopPhase, request, response};
use bristlecone_proto::record;
use bristlecone_storage::planted::{self, Bug};
use bristlecone_storage::state::keys::slot_of;
use tokio::time::{Instant, timeout_at};

use super::{Cluster, Result};
use crate::shard::{CallError, Shard};
use crate::transport::PeerError;

/// How long a call waits for a shard that has no leader: longer than an election takes. Not every client repeats what
/// failed, and none does after ten seconds.
pub(super) const LEADERLESS_MAX: Duration = Duration::from_secs(2);
/// The same for a reader that waits for news anyway: longer than an election takes. SDKs do not repeat a call that has
/// lasted for more than ten seconds, so an error here would be its user's.
const LEADERLESS_READER_MAX: Duration = Duration::from_secs(5);
/// Hints that are followed at once.
const HOPS_MAX: u32 = 2;
/// Pause before the same question is asked again.
const PAUSE: Duration = Duration::from_millis(15);

/// What is asked of a chain.
#[derive(Debug, Clone)]
pub enum Ask {
    Input(Box<Input>),
    AwaitHistory(AwaitHistory),
}

impl Ask {
    /// How long it is worth trying while no leader answers.
    fn patience(&self) -> Duration {
        if self.waits_for_news() { LEADERLESS_READER_MAX } else { LEADERLESS_MAX }
    }

    fn waits_for_news(&self) -> bool {
        matches!(self, Self::AwaitHistory(head) if head.wait_after_event_id > 0)
    }

    /// Whether asking twice does no harm.
    fn is_repeatable(&self) -> bool {
        let Self::Input(input) = self else { return true };
        if input.origin.is_some() {
            return true;
        }
        match &input.kind {
            Some(kind) => is_repeatable(kind),
            None => false,
        }
    }
}

fn is_repeatable(kind: &input::Kind) -> bool {
    match kind {
        input::Kind::Start(start) => !start.request_id.is_empty(),
        input::Kind::SignalWithStart(start) => !start.request_id.is_empty(),
        input::Kind::Signal(signal) => !signal.request_id.is_empty(),
        input::Kind::RequestCancel(cancel) => !cancel.request_id.is_empty(),
        input::Kind::StartStandalone(start) => !start.request_id.is_empty(),
        input::Kind::CancelStandalone(cancel) => !cancel.request_id.is_empty(),
        input::Kind::TerminateStandalone(terminate) => !terminate.request_id.is_empty(),
        input::Kind::CreateSchedule(create) => !create.request_id.is_empty(),
        input::Kind::UpdateSchedule(update) => !update.request_id.is_empty(),
        input::Kind::PatchSchedule(patch) => !patch.request_id.is_empty(),
        input::Kind::DescribeSchedule(_) | input::Kind::ScheduleMatchingTimes(_) => true,
        input::Kind::DeleteSchedule(_)
        | input::Kind::ScheduledStart(_)
        | input::Kind::ScheduledWatch(_)
        | input::Kind::ScheduledClosed(_) => false,
        // An update is known by its id, a reset by its request id.
        input::Kind::Update(_) | input::Kind::PollUpdate(_) | input::Kind::Reset(_) => true,
        input::Kind::PauseWorkflow(pause) => !pause.request_id.is_empty(),
        // The same options once more are no change.
        input::Kind::UpdateWorkflowOptions(_) | input::Kind::Raze(_) => true,
        input::Kind::UnpauseWorkflow(_) => false,
        input::Kind::UpdateWithStart(both) => both.start.as_ref().is_some_and(|start| !start.request_id.is_empty()),
        input::Kind::Describe(_)
        | input::Kind::DescribeStandalone(_)
        | input::Kind::HistoryHead(_)
        | input::Kind::Query(_)
        | input::Kind::ResetSticky(_)
        | input::Kind::PauseActivity(_)
        | input::Kind::UnpauseActivity(_)
        | input::Kind::ResetActivity(_)
        | input::Kind::UpdateActivityOptions(_)
        | input::Kind::CompleteWorkflowTask(_)
        | input::Kind::FailWorkflowTask(_)
        | input::Kind::CompleteActivity(_)
        | input::Kind::FailActivity(_)
        | input::Kind::CancelActivity(_)
        | input::Kind::HeartbeatActivity(_)
        | input::Kind::Forget(_)
        | input::Kind::Purge(_)
        | input::Kind::Release(_)
        | input::Kind::Quarantine(_)
        | input::Kind::Fence(_)
        | input::Kind::Harden(_)
        | input::Kind::UndoWorkflowTaskStart(_)
        | input::Kind::UndoActivityStart(_)
        | input::Kind::Wake(_) => true,
        input::Kind::Terminate(_)
        | input::Kind::Delete(_)
        | input::Kind::DeleteStandalone(_)
        | input::Kind::StartWorkflowTask(_)
        | input::Kind::StartActivity(_)
        | input::Kind::StickyUnavailable(_)
        | input::Kind::StartChild(_)
        | input::Kind::ParentRecorded(_)
        | input::Kind::ChildClosed(_)
        | input::Kind::ParentClosed(_)
        | input::Kind::AwaitChild(_)
        | input::Kind::SignalExternal(_)
        | input::Kind::CancelExternal(_)
        | input::Kind::Answer(_) => false,
    }
}

/// A planted bug: the repetition looks like another request.
fn forget_request_id(ask: &mut Ask) {
    let Ask::Input(input) = ask else { return };
    match &mut input.kind {
        Some(input::Kind::Start(start)) => start.request_id.push('+'),
        Some(input::Kind::Signal(signal)) => signal.request_id.push('+'),
        _ => {}
    }
}

/// What one attempt came to.
enum Attempt {
    Done(Box<Reply>),
    /// Not carried out; try again, there if a node is named.
    Elsewhere(Option<u64>),
    Unknown(Rejection),
    Failed(Rejection),
}

impl Cluster {
    /// Asks the chain, wherever it lives.
    ///
    /// # Errors
    /// A rejection of the cluster's own (UNAVAILABLE, RESOURCE_EXHAUSTED, …); one by the chain is a reply.
    pub(super) async fn ask(&self, entity: &EntityId, mut ask: Ask, deadline: Instant) -> Result<Reply> {
        let patience = ask.patience();
        let mut give_up = None;
        let mut hint = None;
        let mut hops = 0;
        loop {
            let view = self.meta();
            let slot = slot_of(&entity.namespace_id, &entity.workflow_id);
            let Some(shard) = view.shard_of(slot) else {
                return Err(unavailable("the cluster has no shard map yet"));
            };
            let node = hint.take().or_else(|| self.leader_of(shard));
            let asked = Instant::now();
            let attempt = match node {
                Some(node) => self.attempt(node, shard, entity, ask.clone(), deadline).await,
                None => Attempt::Elsewhere(None),
            };
            let now = Instant::now();
            // From the first attempt that failed, and anew after one that waited for news for long.
            let begun = give_up.filter(|_| now.duration_since(asked) < patience);
            let give_up = *give_up.insert(begun.unwrap_or_else(|| deadline.min(now + patience)));
            match attempt {
                Attempt::Done(reply) => return Ok(*reply),
                Attempt::Failed(rejection) => return Err(rejection),
                Attempt::Unknown(rejection) => {
                    if !ask.is_repeatable() || now + PAUSE >= give_up {
                        return Err(rejection);
                    }
                    if planted::has(Bug::RetriedAsNew) {
                        forget_request_id(&mut ask);
                    }
                }
                Attempt::Elsewhere(next) => {
                    if !ask.waits_for_news() && self.is_cut_off_from(shard) {
                        return Err(unavailable("this node does not reach most replicas of the workflow's shard"));
                    }
                    if now + PAUSE >= give_up {
                        return Err(unavailable("the shard of this workflow has no leader at the moment"));
                    }
                    // Two nodes may each believe that the other leads.
                    if next.is_some() && next != node && hops < HOPS_MAX {
                        hops += 1;
                        hint = next;
                        continue;
                    }
                    hops = 0;
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Whether no election is worth waiting for: the caller is better off with another node. One that has only just begun
    /// has heard nobody yet.
    fn is_cut_off_from(&self, shard: &record::Shard) -> bool {
        let is_heard = |node: &&u64| **node == self.inner.me || !self.inner.peers.is_silent(**node);
        let heard = shard.replicas.iter().filter(is_heard).count();
        2 * heard < shard.replicas.len() && self.node().started.elapsed() > LEADERLESS_MAX
    }

    /// Who leads a shard, as far as this node knows.
    pub(super) fn leader_of(&self, shard: &record::Shard) -> Option<u64> {
        let local = self.inner.shards.get(shard.group_id);
        let known = local.map(|local| local.group.leadership().borrow().leader);
        match known {
            Some(leader) => leader,
            // Without a replica of its own this node asks where the leader should be, or when that node is silent any
            // replica: it knows who leads.
            None => {
                let peers = &self.inner.peers;
                // A call to a node that exits meanwhile would have an unknown outcome.
                let answers =
                    |node: &u64| peers.heard_lately(*node) && peers.stop_phase(*node) < StopPhase::Withdrawing;
                let preferred = Some(shard.preferred_leader).filter(|node| *node != 0);
                let other = || shard.replicas.iter().copied().find(answers);
                preferred.filter(answers).or_else(other).or(preferred)
            }
        }
    }

    async fn attempt(
        &self,
        node: u64,
        shard: &record::Shard,
        entity: &EntityId,
        ask: Ask,
        deadline: Instant,
    ) -> Attempt {
        if node == self.inner.me {
            return match self.inner.shards.get(shard.group_id) {
                Some(local) => match ask_shard(&local, entity, ask, deadline).await {
                    Some(outcome) => local_outcome(outcome),
                    None => Attempt::Failed(deadline_exceeded()),
                },
                None => Attempt::Elsewhere(None),
            };
        }
        let question = match ask {
            Ask::Input(input) => {
                let call = EntityCall {
                    entity: Some(entity.clone()),
                    input: Some(*input),
                    group_id: shard.group_id,
                    generation: shard.generation,
                };
                request::Kind::Entity(call.into())
            }
            Ask::AwaitHistory(head) => request::Kind::AwaitHistory(AwaitHistory {
                group_id: shard.group_id,
                generation: shard.generation,
                ..head
            }),
        };
        match self.inner.peers.ask(node, question, deadline).await {
            Ok(Some(response::Kind::Reply(reply))) => Attempt::Done(Box::new(reply)),
            Ok(Some(response::Kind::NotLeader(not))) => Attempt::Elsewhere(Some(not.node_id).filter(|hint| *hint != 0)),
            Ok(Some(response::Kind::WrongShard(_))) => Attempt::Elsewhere(None),
            Ok(Some(response::Kind::Failed(rejection))) => {
                if rejection.code == reply::code::UNAVAILABLE {
                    Attempt::Unknown(rejection)
                } else {
                    Attempt::Failed(rejection)
                }
            }
            Ok(_) => Attempt::Failed(reply::plain(reply::code::INTERNAL, "a node gave an answer that makes no sense")),
            // Asked again at once it would only add to what waits.
            Err(error @ (PeerError::Busy(_) | PeerError::TimedOut { sent: true } | PeerError::TooLarge { .. })) => {
                Attempt::Failed(peer_failure(&error))
            }
            // The leader is there; this node was too busy to send the call in time.
            Err(error @ PeerError::TimedOut { sent: false }) if !self.inner.peers.is_silent(node) => {
                Attempt::Failed(overloaded(&error.to_string()))
            }
            Err(error) if error.outcome_unknown() => {
                tracing::debug!(node, %error, "forwarded call failed; its outcome is unknown");
                Attempt::Unknown(failure(&CallError::Unknown))
            }
            Err(_) => Attempt::Elsewhere(None),
        }
    }

    /// Answers what another node asked of a shard that it believes to be led from here.
    pub(super) async fn serve_entity(
        &self,
        group_id: u64,
        entity: &EntityId,
        ask: Ask,
        deadline: Instant,
    ) -> response::Kind {
        let Some(local) = self.inner.shards.get(group_id) else {
            return response::Kind::WrongShard(Default::default());
        };
        let Some(outcome) = ask_shard(&local, entity, ask, deadline).await else {
            return response::Kind::Failed(deadline_exceeded());
        };
        match outcome {
            Ok(reply) => response::Kind::Reply(reply),
            Err(CallError::NotLeader { hint }) => {
                response::Kind::NotLeader(bristlecone_proto::node::NotLeader { node_id: hint.unwrap_or(0) })
            }
            Err(CallError::WrongShard) => response::Kind::WrongShard(Default::default()),
            Err(error) => response::Kind::Failed(failure(&error)),
        }
    }
}

/// `None`: the deadline has passed. A forwarded call ends then whatever the shard does, so a local one does too.
async fn ask_shard(
    shard: &Shard,
    entity: &EntityId,
    ask: Ask,
    deadline: Instant,
) -> Option<std::result::Result<Reply, CallError>> {
    let asking = async {
        match ask {
            Ask::Input(input) => match *input {
                Input { kind: Some(input::Kind::Query(query)), .. } => {
                    shard.query(entity.clone(), query, deadline).await
                }
                input => shard.call(entity.clone(), input, Some(deadline)).await,
            },
            Ask::AwaitHistory(head) => shard.await_history(head, deadline).await,
        }
    };
    let outcome = timeout_at(deadline, asking).await.ok()?;
    // The actor sheds a message whose deadline has passed.
    let has_expired = matches!(outcome, Err(CallError::Busy)) && deadline <= Instant::now();
    (!has_expired).then_some(outcome)
}

fn local_outcome(outcome: std::result::Result<Reply, CallError>) -> Attempt {
    match outcome {
        Ok(reply) => Attempt::Done(Box::new(reply)),
        Err(CallError::NotLeader { hint }) => Attempt::Elsewhere(hint),
        Err(CallError::WrongShard) => Attempt::Elsewhere(None),
        Err(error @ CallError::Unknown) => Attempt::Unknown(failure(&error)),
        Err(
            error @ (CallError::Busy
            | CallError::OverBudget(_)
            | CallError::StateTooLarge { .. }
            | CallError::Quarantined(_)
            | CallError::StaleMetadata),
        ) => Attempt::Failed(failure(&error)),
    }
}

fn failure(error: &CallError) -> Rejection {
    match error {
        CallError::NotLeader { .. } | CallError::WrongShard | CallError::Unknown | CallError::StaleMetadata => {
            unavailable(&error.to_string())
        }
        CallError::Busy | CallError::StateTooLarge { .. } => overloaded(&error.to_string()),
        CallError::OverBudget(exhausted) => (*exhausted).into(),
        CallError::Quarantined(_) => reply::failed_precondition(format!("the workflow is quarantined: {error}")),
    }
}

pub(super) fn unavailable(message: &str) -> Rejection {
    reply::plain(reply::code::UNAVAILABLE, message)
}

/// `DEADLINE_EXCEEDED`, with the same text wherever the time ran out.
pub fn deadline_exceeded() -> Rejection {
    reply::plain(reply::code::DEADLINE_EXCEEDED, "context deadline exceeded")
}

/// The client's error for a call to another node that was given the client's own deadline and failed.
pub(super) fn peer_failure(error: &PeerError) -> Rejection {
    match error {
        PeerError::TimedOut { sent: true } => deadline_exceeded(),
        PeerError::Busy(_) => overloaded(&error.to_string()),
        PeerError::TooLarge { .. } => reply::invalid_argument(format!("the request is too large to forward: {error}")),
        PeerError::TimedOut { sent: false }
        | PeerError::Unreachable(_)
        | PeerError::NotSent(_)
        | PeerError::Lost(_)
        | PeerError::Refused(_)
        | PeerError::Failed(_) => unavailable(&error.to_string()),
    }
}

/// `RESOURCE_EXHAUSTED` with the cause `SYSTEM_OVERLOADED`, which SDKs retry.
pub fn overloaded(message: &str) -> Rejection {
    use bristlecone_proto::temporal::api::enums::v1::{ResourceExhaustedCause, ResourceExhaustedScope};
    let detail = bristlecone_proto::temporal::api::errordetails::v1::ResourceExhaustedFailure {
        cause: ResourceExhaustedCause::SystemOverloaded.into(),
        scope: ResourceExhaustedScope::System.into(),
    };
    reply::with_detail(reply::code::RESOURCE_EXHAUSTED, message, &detail)
}
