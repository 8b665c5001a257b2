//! A run on which a bad binary has worked begins anew, by itself, from where that began.
//!
//! # Contract
//! Operators say which binaries of workers are bad. The next transition of an open run that has a resettable
//! point of one sends the reset to the run's own chain, since the shell has to read histories for it. By then the
//! run may have been followed by another, which is left alone, as is one with children.

use bristlecone_proto::entity::{Input, Reset, input::Kind};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflow::v1::ResetPointInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::ResetWorkflowExecutionRequest;

use crate::context::StepContext;
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::time::nanos;

impl Draft<'_> {
    pub(crate) fn reset_from_bad_binary(&mut self, run_id: &str) {
        // Not while there are children: the transition that ends the last of them asks again.
        if self.ctx().namespace.bad_binaries.is_empty()
            || !self.run(run_id).children.is_empty()
            || self.is_reset_under_way(run_id)
        {
            return;
        }
        let Some((point, reason)) = bad_point(self.run(run_id), self.ctx()) else { return };
        let execution = WorkflowExecution { workflow_id: self.id().encoded_id.clone(), run_id: point.run_id.clone() };
        let request = ResetWorkflowExecutionRequest {
            namespace: self.id().namespace.clone(),
            workflow_execution: Some(execution),
            reason: reason.into(),
            workflow_task_finish_event_id: point.first_workflow_task_completed_id,
            request_id: self.new_id(),
            ..ResetWorkflowExecutionRequest::default()
        };
        let reset = Reset { request: Some(request), bad_run_id: run_id.into(), ..Reset::default() };
        let itself = self.id().clone();
        self.send(run_id, itself, Input { kind: Some(Kind::Reset(reset)), ..Input::default() });
    }

    fn is_reset_under_way(&self, run_id: &str) -> bool {
        self.entity().sends.iter().any(|(_, send)| {
            let kind = send.input.as_ref().and_then(|input| input.kind.as_ref());
            matches!(kind, Some(Kind::Reset(reset)) if reset.bad_run_id == run_id)
        })
    }
}

/// The first point of a bad binary, and why it is bad. The history behind one that has expired may be gone.
fn bad_point<'a>(run: &Run, ctx: &StepContext<'a>) -> Option<(ResetPointInfo, &'a str)> {
    let points = &run.head.auto_reset_points.as_ref()?.points;
    points.iter().find_map(|point| {
        let reason = ctx.namespace.bad_binaries.get(&point.binary_checksum)?;
        let expired = point.expire_time.as_ref().is_some_and(|expiry| nanos(expiry) < ctx.now);
        (point.resettable && !expired).then(|| (point.clone(), reason.as_str()))
    })
}

/// Whether the run is still the current one, and has no children.
pub(super) fn is_wanted(draft: &Draft<'_>, run_id: &str) -> bool {
    let is_current = draft.record().is_some_and(|record| record.current_run_id == run_id);
    is_current && draft.get(run_id).is_none_or(|run| run.children.is_empty())
}
