//! The batch that the actor is building, and everything that must wait until it commits.
//!
//! Each step adds its rows here, with its reply and its other effects. `actor/commit.rs` proposes all the rows as one
//! Raft entry, and performs the effects only if that succeeds.

use bristlecone_base::live_charts::RunCounts;
use bristlecone_machine::activity::commands;
use bristlecone_machine::{Entity, Row};
use bristlecone_proto::entity::{ActivityTaskToken, EntityId, Reply, input};
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::record::Visibility;
use bristlecone_storage::state::BatchBuilder;

use super::audit::Removal;
use super::delivery::Delivery;
use super::due_calls::NewCall;
use super::due_runs::DueChange;
use super::mailbox::{Claim, Responder, ShardMessage, reject};
use super::metrics::{BatchMetrics, Transition};
use super::retention::ClosedRuns;
use super::traced::RequestTrace;
use super::{CallError, EntityKey};

/// The batch that is being built.
#[derive(Debug, Default)]
pub struct PendingBatch {
    rows: BatchBuilder,
    /// The metadata log index that a fence commits (`freshness.rs`), or 0 if the batch has no fence.
    meta_index: u64,
    effects: Effects,
}

/// The work that the actor must do once a batch has committed.
#[derive(Debug, Default)]
pub struct Effects {
    /// The actions to perform, in the order in which they were decided.
    pub actions: Vec<PostCommit>,
    /// Entities that the batch changes. They stay cached until it is applied, because their stored rows are stale.
    pub touched: Vec<EntityKey>,
    /// Deleted outbox rows, as sender, sequence and receiver. The receivers can now delete the receipts by which they
    /// recognize duplicates of these messages.
    pub delivered: Vec<(EntityId, u64, EntityId)>,
    /// Changes to the rows that mark runs as due for archival.
    pub due_changes: Vec<DueChange>,
    /// The Nexus calls and callbacks that the batch schedules.
    pub calls: Vec<NewCall>,
    /// The closed runs whose visibility records the batch writes. The retention sweep needs their number and close
    /// times.
    pub closed: ClosedRuns,
    /// The metrics to publish.
    pub metrics: BatchMetrics,
    /// The runs that the batch starts and closes.
    pub runs: RunCounts,
    /// The terminations and deletions that must be in the audit log before the batch is proposed.
    pub audited: Vec<Removal>,
    /// The routine removals that the audit log only counts.
    pub counted: Vec<Removal>,
}

/// An action that must wait until its batch has committed.
#[derive(Debug)]
pub enum PostCommit {
    /// Send a reply to its caller.
    Reply { respond: Responder, reply: Box<Reply> },
    /// Deliver a started task, if any, and report the claim's outcome to the broker.
    Claim {
        claim: Box<Claim>,
        outcome: Outcome,
        delivery: Option<Delivery>,
    },
    /// Tell a worker to cancel these activity attempts, through the queue on which it polls for commands.
    CancelActivities {
        namespace_id: String,
        queue: String,
        attempts: Vec<ActivityTaskToken>,
    },
    /// Offer the query with this id to its broker, as a task of its own.
    OfferQuery(u64),
    /// Decide a message again, now that the store reflects the batch.
    Requeue(Box<ShardMessage>),
    /// Scan the quarantine index, which the batch changed.
    CountQuarantined,
}

impl PendingBatch {
    /// Returns the batch's writes. Check any additions with `BatchLimits`.
    pub fn rows(&mut self) -> &mut BatchBuilder {
        &mut self.rows
    }

    /// Returns the size of the batch's writes.
    pub fn bytes(&self) -> usize {
        self.rows.bytes_len()
    }

    /// Returns whether there is nothing to commit and nothing waits for a commit.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.effects.actions.is_empty() && self.meta_index == 0
    }

    /// Queues an action for after the commit.
    pub fn defer(&mut self, action: PostCommit) {
        self.effects.actions.push(action);
    }

    /// Queues a reply for after the commit. If it exceeds the memory budget, fails the call immediately instead.
    pub fn reply(&mut self, mut respond: Responder, reply: Reply) {
        if let Err(exhausted) = respond.charge_reply(&reply) {
            return drop(respond.send(Err(CallError::OverBudget(exhausted))));
        }
        self.defer(PostCommit::Reply {
            respond,
            reply: Box::new(reply),
        });
    }

    /// Queues the commands for the workers whose activities a step has canceled.
    pub fn cancel_activities(&mut self, before: &Entity, after: &Entity) {
        for (queue, attempts) in commands::canceled(before, after) {
            self.defer(PostCommit::CancelActivities {
                namespace_id: before.id.namespace_id.clone(),
                queue,
                attempts,
            });
        }
    }

    /// Makes the batch commit `meta_index` as the shard's *fence*: no node with older metadata may serve the shard
    /// afterwards.
    pub fn fence(&mut self, meta_index: u64) {
        self.meta_index = meta_index;
    }

    /// Records that the batch changes an entity.
    pub fn touch(&mut self, key: &EntityKey) {
        self.effects.touched.push(key.clone());
    }

    /// Records that the batch deletes an outbox row.
    pub fn delivered(&mut self, sender: EntityId, sequence: u64, receiver: EntityId) {
        self.effects.delivered.push((sender, sequence, receiver));
    }

    /// Records that the batch writes or deletes a row that marks a run as due for archival.
    pub fn due_changed(&mut self, change: DueChange) {
        self.effects.due_changes.push(change);
    }

    /// Records that the batch schedules a Nexus call or a callback.
    pub fn call_added(&mut self, call: NewCall) {
        self.effects.calls.push(call);
    }

    /// Records that the batch writes a visibility record.
    pub fn record_written(&mut self, run: &Visibility) {
        self.effects.closed.add(run);
    }

    /// Records that the batch terminates or deletes runs or schedules.
    pub fn record_removals(&mut self, removals: Vec<Removal>) {
        for removal in removals {
            let list = if removal.is_only_counted() {
                &mut self.effects.counted
            } else {
                &mut self.effects.audited
            };
            list.push(removal);
        }
    }

    /// Adds a step's metrics.
    pub fn record_metrics(&mut self, transition: &Transition<'_>) {
        // An imported run did not start or close in this cluster, so it is not counted.
        if matches!(transition.input.kind, Some(input::Kind::Import(_))) {
            return;
        }
        self.effects.metrics.record(transition);
        for row in &transition.step.rows {
            if let Row::History { events, .. } = row {
                self.effects.runs.add(events);
            }
        }
    }

    /// Takes the writes, the fence's meta index and the effects, and leaves an empty batch.
    pub fn take(&mut self) -> (BatchBuilder, u64, Effects) {
        let Self {
            rows,
            meta_index,
            effects,
        } = std::mem::take(self);
        (rows, meta_index, effects)
    }
}

impl Effects {
    /// Returns an item for each request that waits for the batch: the request's trace, if it has one.
    pub fn requests(&self) -> impl Iterator<Item = Option<&RequestTrace>> {
        self.actions.iter().filter_map(|action| match action {
            PostCommit::Reply { respond, .. } => Some(respond.trace()),
            PostCommit::Claim { claim, .. } => Some(claim.trace.as_ref()),
            PostCommit::CancelActivities { .. }
            | PostCommit::OfferQuery(_)
            | PostCommit::Requeue(_)
            | PostCommit::CountQuarantined => None,
        })
    }

    /// Fails everything that waits for a batch whose commit failed or was never attempted.
    pub fn fail(self, error: &CallError) {
        for action in self.actions {
            fail(action, error);
        }
    }
}

fn fail(action: PostCommit, error: &CallError) {
    match action {
        PostCommit::Reply { respond, .. } => drop(respond.send(Err(error.clone()))),
        // The outcome is unknown: the task may have started.
        PostCommit::Claim { claim, .. } => drop(claim.done.send(Outcome::Unspecified)),
        PostCommit::Requeue(message) => reject(*message, CallError::NotLeader { hint: None }),
        PostCommit::CancelActivities { .. } | PostCommit::OfferQuery(_) | PostCommit::CountQuarantined => {}
    }
}
