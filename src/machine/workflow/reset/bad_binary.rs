//! Automatically resets a run to the first workflow task that a bad binary completed.
//!
//! # Contract
//! Operators mark worker binaries as bad. If an open run has a resettable reset point for such a binary, the next step
//! that changes the run sends a reset request to its own entity. The request goes through the outbox because the
//! histories must be read outside the state machine. The reset is skipped if, when the request arrives, the run is no
//! longer current or has children.

use bristlecone_proto::entity::{Reset, input::Kind};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflow::v1::ResetPointInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::ResetWorkflowExecutionRequest;
use bristlecone_proto::time::nanos;

use crate::context::StepContext;
use crate::entity::Run;
use crate::entity::draft::Draft;

impl Draft<'_> {
    /// Sends a reset to this entity if a bad binary has processed the run and no such reset is in flight.
    pub(crate) fn reset_from_bad_binary(&mut self, run_id: &str) {
        // A run with pending children is not reset. The step that closes the last child checks again.
        if self.ctx().namespace.bad_binaries.is_empty()
            || !self.run(run_id).children.is_empty()
            || self.is_reset_in_flight(run_id)
        {
            return;
        }
        let Some((point, reason)) = bad_point(self.run(run_id), self.ctx()) else {
            return;
        };
        let execution = WorkflowExecution {
            workflow_id: self.id().encoded_id.clone(),
            run_id: point.run_id.clone(),
        };
        let request = ResetWorkflowExecutionRequest {
            namespace: self.id().namespace.clone(),
            workflow_execution: Some(execution),
            reason: reason.into(),
            workflow_task_finish_event_id: point.first_workflow_task_completed_id,
            request_id: self.new_id(),
            ..ResetWorkflowExecutionRequest::default()
        };
        let reset = Reset {
            request: Some(request),
            bad_run_id: run_id.into(),
            ..Reset::default()
        };
        let itself = self.id().clone();
        self.send(run_id, itself, Kind::Reset(reset));
    }

    fn is_reset_in_flight(&self, run_id: &str) -> bool {
        self.entity().sends.iter().any(|(_, send)| {
            let kind = send.input.as_ref().and_then(|input| input.kind.as_ref());
            matches!(kind, Some(Kind::Reset(reset)) if reset.bad_run_id == run_id)
        })
    }
}

/// Returns the first usable reset point of a bad binary, and the reason the binary was marked bad. Expired points are
/// skipped, because their history may have been deleted.
fn bad_point<'a>(run: &Run, ctx: &StepContext<'a>) -> Option<(ResetPointInfo, &'a str)> {
    let points = &run.head.auto_reset_points.as_ref()?.points;
    points.iter().find_map(|point| {
        let reason = ctx.namespace.bad_binaries.get(&point.binary_checksum)?;
        let expired = point
            .expire_time
            .as_ref()
            .is_some_and(|expiry| nanos(expiry) < ctx.now.0);
        (point.resettable && !expired).then(|| (point.clone(), reason.as_str()))
    })
}

/// Returns whether the run is still the current one and has no children.
pub(super) fn is_still_needed(draft: &Draft<'_>, run_id: &str) -> bool {
    let is_current = draft.record().is_some_and(|record| record.current_run_id == run_id);
    is_current && draft.get(run_id).is_none_or(|run| run.children.is_empty())
}
