//! Tells `long_poll.rs`, for each RPC that may wait, which requests are long polls, and which response makes the caller
//! poll again (the *pending response*).

use std::time::Duration;

use bristlecone_proto::EntityKind;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{
    FastForwardPollingResult, UpdateWorkflowExecutionLifecycleStage as Stage, WorkflowExecutionStatus,
};
use bristlecone_proto::temporal::api::update::v1::UpdateRef;
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bristlecone_proto::temporal::api::workflowservice::v1::execute_multi_operation_request::operation::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::execute_multi_operation_response::{Response, response};

use super::{Found, LongPollRequest, Wait};
use crate::frontend::history::HistoryResponse;
use crate::frontend::updates::{start_and_update, update_ref};
use crate::frontend::{Call, Frontend};

impl LongPollRequest for api::GetWorkflowExecutionHistoryRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        self.wait_new_event
            .then(|| Wait::Change(call.wait_until(history_wait(frontend, &self.namespace))))
    }

    fn pin(&mut self, found: &Found) {
        self.execution.get_or_insert_default().run_id.clone_from(&found.run_id);
    }

    fn pending(self, frontend: &Frontend, found: Option<Found>) -> Option<HistoryResponse> {
        // Return the caller's token unchanged, unless an attempt has found the run. That happens only if the token
        // names no run yet, and the new token below then names the run.
        if found.is_none() && !self.next_page_token.is_empty() {
            return Some(HistoryResponse::empty(self.next_page_token));
        }
        Some(HistoryResponse::empty(
            frontend.first_page_token(&self.namespace, self.execution?),
        ))
    }
}

impl LongPollRequest for api::PollWorkflowExecutionTimeSkippingRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        Some(Wait::Change(call.wait_until(history_wait(frontend, &self.namespace))))
    }

    fn pending(self, _: &Frontend, _: Option<Found>) -> Option<Self::Response> {
        let fast_forward_polling_result = FastForwardPollingResult::PollTimeout.into();
        Some(Self::Response {
            fast_forward_polling_result,
            ..Default::default()
        })
    }
}

impl LongPollRequest for api::UpdateWorkflowExecutionRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        frontend.fill_id(&mut self.request.as_mut()?.meta.as_mut()?.update_id);
        Some(update_wait(frontend, call, &self.namespace))
    }

    fn pin(&mut self, found: &Found) {
        // Until a run accepts the update, it is meant for whichever run is current.
        if found.is_accepted {
            self.workflow_execution
                .get_or_insert_default()
                .run_id
                .clone_from(&found.run_id);
        }
    }

    /// After `ACCEPTED`, SDKs poll for the outcome. After any earlier stage, they send the update again.
    fn pending(self, _: &Frontend, found: Option<Found>) -> Option<Self::Response> {
        let mut reference = update_ref(&self);
        // Another call may have sent the same update, so its acceptance does not show that this call's callbacks are
        // attached. A call with callbacks must therefore be sent again.
        let has_callbacks = self
            .request
            .is_some_and(|request| !request.completion_callbacks.is_empty());
        let mut stage = Stage::Unspecified;
        if let Some(Found { run_id, .. }) = found.filter(|found| found.is_accepted && !has_callbacks) {
            let workflow_execution = Some(WorkflowExecution {
                run_id,
                ..self.workflow_execution?
            });
            reference = UpdateRef {
                workflow_execution,
                ..reference
            };
            stage = Stage::Accepted;
        }
        Some(Self::Response {
            update_ref: Some(reference),
            stage: stage.into(),
            ..Default::default()
        })
    }
}

impl LongPollRequest for api::PollWorkflowExecutionUpdateRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        (self.wait_policy?.lifecycle_stage() > Stage::Admitted).then(|| update_wait(frontend, call, &self.namespace))
    }

    fn pending(self, _: &Frontend, _: Option<Found>) -> Option<Self::Response> {
        Some(Self::Response {
            update_ref: self.update_ref,
            ..Default::default()
        })
    }
}

impl LongPollRequest for api::ExecuteMultiOperationRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        for operation in self
            .operations
            .iter_mut()
            .take(2)
            .filter_map(|operation| operation.operation.as_mut())
        {
            match operation {
                Operation::StartWorkflow(start) => frontend.fill_id(&mut start.request_id),
                Operation::UpdateWorkflow(update) => _ = update.begin(frontend, call),
            }
        }
        Some(update_wait(frontend, call, &self.namespace))
    }

    /// Any response tells the application that the workflow has started, so there is none until its run is known.
    fn pending(self, frontend: &Frontend, found: Option<Found>) -> Option<Self::Response> {
        let (start, update) = start_and_update(self.operations)?;
        let found = found.or_else(|| frontend.started_runs().get(&self.namespace, &start))?;
        let run_id = found.run_id.clone();
        let status = WorkflowExecutionStatus::Running.into();
        let start = api::StartWorkflowExecutionResponse {
            run_id,
            status,
            ..Default::default()
        };
        let update = update.pending(frontend, Some(found))?;
        let both = [
            response::Response::StartWorkflow(start),
            response::Response::UpdateWorkflow(update),
        ];
        Some(Self::Response {
            responses: both.map(|one| Response { response: Some(one) }).into(),
        })
    }
}

impl LongPollRequest for api::PollActivityExecutionRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        Some(Wait::Change(frontend.standalone_wait_until(
            &self.namespace,
            EntityKind::Activity,
            call,
        )))
    }

    fn pin(&mut self, found: &Found) {
        self.run_id.clone_from(&found.run_id);
    }
}

impl LongPollRequest for api::PollNexusOperationExecutionRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        Some(Wait::Change(frontend.standalone_wait_until(
            &self.namespace,
            EntityKind::NexusOperation,
            call,
        )))
    }

    fn pin(&mut self, found: &Found) {
        self.run_id.clone_from(&found.run_id);
    }
}

impl LongPollRequest for api::DescribeActivityExecutionRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        let until = frontend.standalone_wait_until(&self.namespace, EntityKind::Activity, call);
        (!self.long_poll_token.is_empty()).then_some(Wait::Change(until))
    }
}

impl LongPollRequest for api::DescribeNexusOperationExecutionRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        let until = frontend.standalone_wait_until(&self.namespace, EntityKind::NexusOperation, call);
        (!self.long_poll_token.is_empty()).then_some(Wait::Change(until))
    }
}

impl LongPollRequest for api::PollWorkflowTaskQueueRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        task_wait(frontend, call, &self.namespace)
    }
}

impl LongPollRequest for api::PollActivityTaskQueueRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        task_wait(frontend, call, &self.namespace)
    }
}

impl LongPollRequest for api::PollNexusTaskQueueRequest {
    fn begin(&mut self, frontend: &Frontend, call: &Call) -> Option<Wait> {
        task_wait(frontend, call, &self.namespace)
    }
}

/// A query waits for a worker, but has no response that makes its caller ask again.
impl LongPollRequest for api::QueryWorkflowRequest {
    fn begin(&mut self, _: &Frontend, _: &Call) -> Option<Wait> {
        None
    }
}

fn history_wait(frontend: &Frontend, namespace: &str) -> Duration {
    Duration::from_millis(frontend.settings_of(namespace).frontend.history_wait_ms.unsigned_abs())
}

/// Returns the wait for an update. It leaves no margin before the caller's deadline, because applications set a short
/// deadline to limit how long they wait for an update.
fn update_wait(frontend: &Frontend, call: &Call, namespace: &str) -> Wait {
    Wait::Change(
        call.hard_deadline()
            .min(call.started + history_wait(frontend, namespace)),
    )
}

fn task_wait(frontend: &Frontend, call: &Call, namespace: &str) -> Option<Wait> {
    let longest = Duration::from_millis(frontend.settings_of(namespace).frontend.poll_ms.unsigned_abs());
    Some(Wait::Task(call.poll_until().ok()?.min(call.started + longest)))
}
