//! Makes parent and child workflows agree after a recovery in which either may have lost its latest writes. *Listed*
//! means that the workflow appears in the recovery's report.
//!
//! # Contract
//! | The parent | The child | Correction |
//! | --- | --- | --- |
//! | waits for the child | has closed, and reported it | `AwaitChild` fetches the outcome |
//! | has recorded the start | does not exist | the parent gets a failure; listed |
//! | has recorded the start | waits for that | `ParentRecorded` is sent again |
//! | has closed, and left the child running | does not exist | listed |
//! | has closed | missed the parent close policy | `ParentClosed` is sent again |
//! | does not know the child | has run | it continues; listed |
//! | does not know the child | has not run | it is terminated, so that the parent can start it again; listed |

use bristlecone_engine::loader::LoadError;
use bristlecone_engine::shard::rows;
use bristlecone_machine::entity::ReceiptKey;
use bristlecone_machine::workflow::time_skipping::inherited_offset;
use bristlecone_machine::{Entity, Limits, Row, Run, StepContext};
use bristlecone_proto::Message;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{
    AwaitChild, ChildClosed, EntityId, Input, ParentClosed, ParentRecorded, Reply, RunRef, reply,
};
use bristlecone_proto::record::Child;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{ParentClosePolicy, RetryState};
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{Failure, ServerFailureInfo};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowExecutionFailedEventAttributes};
use bristlecone_proto::temporal::api::workflowservice::v1::TerminateWorkflowExecutionRequest;
use bristlecone_proto::time::{RealTime, nanos};
use bristlecone_storage::state::BatchBuilder;

use super::{Reconciliation, Result, outbox, outbox_key, slot_of};
use crate::recovery::survivors::report::Problem;

const CHILD_LOST: &str = "the child workflow was lost when the cluster was recovered from surviving disks";
const PARENT_LOST: &str = "the parent's record of this child was lost when the cluster was recovered";

impl Reconciliation<'_> {
    /// Makes sure that an open run learns the outcome of each of its children.
    pub(super) fn check_children(&mut self, parent: &Entity, run: &Run) -> Result {
        if !run.is_running() {
            return Ok(());
        }
        for (_, child) in run.children.iter() {
            let id = self.id(&child.namespace_id, &child.workflow_id);
            let entity = self.load_entity(&id)?;
            let current = self.load_current(&id)?;
            let first_run_id = match child.started_event_id {
                0 => already_started(parent, child, &entity, current.as_ref()),
                _ => Some(child.first_run_id.clone()),
            };
            let Some(first_run_id) = first_run_id else { continue };
            let current = current.filter(|current| current.started.first_execution_run_id == first_run_id);
            if current.as_ref().is_some_and(Run::is_running) || pending_close(&entity, &first_run_id).is_some() {
                continue;
            }
            let initiated_event_id = child.initiated_event_id;
            if current.is_some() || self.load_run(&id, &first_run_id)?.is_some() {
                let sender = Some(run_ref(&parent.id, run));
                let ask = AwaitChild {
                    parent: sender,
                    initiated_event_id,
                    first_run_id,
                    run_id: String::new(),
                };
                self.send(&parent.id, &run.id, &id, Kind::AwaitChild(ask))?;
            } else {
                // No child is left to send this, so the parent sends it to itself.
                self.send(
                    &parent.id,
                    &run.id,
                    &parent.id,
                    Kind::ChildClosed(lost(run, child, first_run_id)),
                )?;
                self.list(&parent.id, Problem::ChildLost, &child.workflow_id);
            }
        }
        Ok(())
    }

    /// Lists a closed run if a child that should have outlived it no longer exists. Nothing else would show that.
    pub(super) fn list_lost_children(&mut self, parent: &Entity, run: &Run) -> Result {
        let Some(closed) = run.head.close_time.map(|time| run.real_time(nanos(&time)).0) else {
            return Ok(());
        };
        let outlives = [ParentClosePolicy::Abandon, ParentClosePolicy::RequestCancel];
        for (_, child) in run
            .children
            .iter()
            .filter(|(_, child)| outlives.contains(&child.parent_close_policy()))
        {
            let id = self.id(&child.namespace_id, &child.workflow_id);
            if !self.may_have_missed(&id, closed) {
                continue;
            }
            let is_lost = if child.first_run_id.is_empty() {
                // The run closed before it got the reply to `StartChild`. The step that closed the run sent no
                // messages, so a child that was initiated in the last event batch was never started.
                let is_start = |kind: &Kind| match kind {
                    Kind::StartChild(start) => start.initiated_event_id == child.initiated_event_id,
                    _ => false,
                };
                child.initiated_event_id < run.head.last_batch_id
                    && !outbox(parent).any(|(_, kind)| is_start(kind))
                    && self.load_current(&id)?.is_none()
            } else {
                !self.has_chain(&id, &child.first_run_id)?
            };
            if is_lost {
                self.list(&parent.id, Problem::ChildLost, &child.workflow_id);
            }
        }
        Ok(())
    }

    /// Makes sure that a child has heard what its parent has told it, and lists it if the parent does not know it.
    pub(super) fn check_parent(&mut self, entity: Entity, run: &Run) -> Result {
        let Some(execution) = &run.started.parent_workflow_execution else {
            return Ok(());
        };
        let parent_id = self.id(&run.started.parent_workflow_namespace_id, &execution.workflow_id);
        let initiated_event_id = run.started.parent_initiated_event_id;
        let parent = self.load_run(&parent_id, &execution.run_id)?;
        let was_reset = parent
            .as_ref()
            .is_some_and(|parent| !parent.head.reset_run_id.is_empty());
        let parent = if was_reset {
            self.load_current(&parent_id)?
        } else {
            parent
        };
        let known = parent.as_ref().and_then(|parent| {
            let child = parent.children.get(&initiated_event_id)?;
            let is_same = child.first_run_id.is_empty() || child.first_run_id == run.started.first_execution_run_id;
            let has_its_id = child.namespace_id == entity.id.namespace_id && child.workflow_id == entity.id.encoded_id;
            (is_same && has_its_id).then_some((parent, child))
        });
        if let Some((parent, child)) = known {
            return self.resend_to_child(&parent_id, parent, child, &entity.id, run);
        }
        if run.is_running() && run.head.awaits_parent {
            // The messages of a parent outlive its run, so keep the child if the run is gone but a message to the child
            // is still in the outbox.
            let sends = self.load_entity(&parent_id)?.sends;
            let mut targets = sends.iter().filter_map(|(_, send)| send.target.as_ref());
            if parent.is_some() || !targets.any(|target| target.encoded_id == entity.id.encoded_id) {
                self.list(&entity.id, Problem::OrphanTerminated, &parent_id.encoded_id);
                return self.terminate(entity, run);
            }
            return Ok(());
        }
        // A parent also does not know its child after the parent was reset or deleted by retention. Such a child is not
        // listed, because nothing was lost.
        let is_orphan = match &parent {
            _ if was_reset => false,
            Some(parent) => run.is_running() || parent.head.next_event_id <= initiated_event_id,
            None => {
                let offset = inherited_offset(run.started.time_skipping_state_propagation.as_ref());
                self.may_have_missed(&parent_id, run.first_event_time - offset)
            }
        };
        if is_orphan {
            self.list(&entity.id, Problem::Orphaned, &parent_id.encoded_id);
            // The parent could mistake this outcome for that of the child that it starts next, so delete the
            // undelivered `ChildClosed`.
            if let Some(sequence) = pending_close(&entity, &run.started.first_execution_run_id) {
                self.rows
                    .set(&outbox_key(&entity.id, sequence).encode(slot_of(&entity.id)), None);
            }
        }
        Ok(())
    }

    /// Sends again what the `run` of a child should have received from its parent. Both messages are idempotent.
    fn resend_to_child(
        &mut self,
        parent_id: &EntityId,
        parent: &Run,
        child: &Child,
        id: &EntityId,
        run: &Run,
    ) -> Result {
        if !run.is_running() {
            return Ok(());
        }
        let sender = Some(run_ref(parent_id, parent));
        let initiated_event_id = child.initiated_event_id;
        let kind = if !parent.is_running() && child.parent_close_policy() != ParentClosePolicy::Abandon {
            let policy = child.parent_close_policy;
            let first_run_id = child.first_run_id.clone();
            Kind::ParentClosed(ParentClosed {
                parent: sender,
                policy,
                first_run_id,
                initiated_event_id,
            })
        } else if run.head.awaits_parent && (child.started_event_id != 0 || !parent.is_running()) {
            Kind::ParentRecorded(ParentRecorded {
                parent: sender,
                run_id: run.id.clone(),
                initiated_event_id,
            })
        } else {
            return Ok(());
        };
        self.send(parent_id, &parent.id, id, kind)
    }

    /// Terminates an open run without telling its parent, which could mistake that for the outcome of the child that it
    /// starts next.
    fn terminate(&mut self, mut entity: Entity, run: &Run) -> Result {
        let slot = slot_of(&entity.id);
        let (Some(namespace), Some(reach)) = (
            self.meta.namespace_by_id(&entity.id.namespace_id),
            self.reach.get(&slot),
        ) else {
            return Ok(());
        };
        let context = StepContext {
            now: RealTime(reach.last_write),
            seed: 0,
            limits: &Limits::default(),
            namespace: &namespace.for_machine,
            namespaces: &self.meta,
            caller_timeout_ms: 0,
            schedule_starts_max: 0,
            feature_level: self.meta.cluster.feature_level,
            request_id_version: 0,
        };
        let request = TerminateWorkflowExecutionRequest {
            workflow_execution: Some(WorkflowExecution {
                workflow_id: entity.id.encoded_id.clone(),
                run_id: run.id.clone(),
            }),
            reason: PARENT_LOST.into(),
            identity: "cluster recover".into(),
            ..Default::default()
        };
        entity.runs.insert(run.id.clone(), run.clone().into());
        let input = Input {
            kind: Some(Kind::Terminate(request)),
            origin: None,
        };
        let mut batch = BatchBuilder::new();
        for row in bristlecone_machine::step(&entity, &input, &context).rows {
            if !matches!(row, Row::Send { .. }) {
                rows::write(slot, &entity.id, &row, &mut batch);
            }
        }
        Ok(self
            .rows
            .apply(&batch.finish().map_err(|error| LoadError::Corrupt(error.to_string()))?)?)
    }
}

/// Returns the first run id with which `entity` will reply to the parent's pending `StartChild`, if it has already
/// applied that message.
fn already_started(parent: &Entity, child: &Child, entity: &Entity, current: Option<&Run>) -> Option<String> {
    let (sequence, start) = outbox(parent).find_map(|(sequence, kind)| match kind {
        Kind::StartChild(start) if start.initiated_event_id == child.initiated_event_id => Some((sequence, start)),
        _ => None,
    })?;
    let namespace_id = parent.id.namespace_id.clone();
    let workflow_id = parent.id.encoded_id.clone();
    match entity.receipts.get(&ReceiptKey {
        namespace_id,
        workflow_id,
        sequence,
    }) {
        Some(receipt) => match Reply::decode(receipt.reply.clone()).ok()?.kind? {
            reply::Kind::ChildStarted(started) => Some(started.first_run_id),
            _ => None,
        },
        None => current
            .filter(|run| run.head.request_ids.contains_key(&start.request_id))
            .map(|run| run.started.first_execution_run_id.clone()),
    }
}

/// Returns the sequence number of the undelivered `ChildClosed` for a chain of runs.
fn pending_close(child: &Entity, first_run_id: &str) -> Option<u64> {
    let is_close = |kind: &Kind| matches!(kind, Kind::ChildClosed(closed) if closed.first_run_id == first_run_id);
    outbox(child)
        .find(|(_, kind)| is_close(kind))
        .map(|(sequence, _)| sequence)
}

/// Returns the message that makes `parent` record a failure of a child that no longer exists.
fn lost(parent: &Run, child: &Child, first_run_id: String) -> ChildClosed {
    let failure_info = Some(FailureInfo::ServerFailureInfo(ServerFailureInfo {
        non_retryable: true,
    }));
    let failed = WorkflowExecutionFailedEventAttributes {
        failure: Some(Failure {
            message: CHILD_LOST.into(),
            failure_info,
            ..Failure::default()
        }),
        retry_state: RetryState::NonRetryableFailure.into(),
        ..Default::default()
    };
    let attributes = Some(Attributes::WorkflowExecutionFailedEventAttributes(failed));
    ChildClosed {
        parent_run_id: parent.id.clone(),
        initiated_event_id: child.initiated_event_id,
        child: Some(WorkflowExecution {
            workflow_id: child.workflow_id.clone(),
            run_id: first_run_id.clone(),
        }),
        first_run_id,
        workflow_type: child.workflow_type.clone(),
        close_event: Some(
            HistoryEvent {
                attributes,
                ..HistoryEvent::default()
            }
            .into(),
        ),
    }
}

fn run_ref(id: &EntityId, run: &Run) -> RunRef {
    RunRef {
        entity: Some(id.clone()),
        run_id: run.id.clone(),
    }
}
