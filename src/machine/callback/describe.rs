//! Reports the state of a run's completion callbacks, for the responses that describe a workflow, a standalone activity
//! or a standalone Nexus operation.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::callback::v1::CallbackInfo;
use bristlecone_proto::temporal::api::enums::v1::CallbackState;
use bristlecone_proto::temporal::api::workflow::v1 as workflow;
use bristlecone_proto::temporal::api::workflow::v1::callback_info::trigger::Variant;
use bristlecone_proto::temporal::api::workflow::v1::callback_info::{
    Trigger, UpdateWorkflowExecutionCompleted, WorkflowClosed,
};

use super::{FIRST_UPDATE_NUMBER, registered, request_id};
use crate::entity::calls;
use crate::entity::draft::Draft;

/// Returns the state of each of the run's callbacks, with the id of its update. The id is empty if the run's close
/// triggers the callback, and such callbacks come first.
pub(crate) fn describe(draft: &Draft<'_>, run_id: &str) -> Vec<(String, CallbackInfo)> {
    let run = draft.run(run_id);
    let of_updates = run
        .callbacks
        .iter()
        .filter(|(number, _)| **number >= FIRST_UPDATE_NUMBER);
    let all = registered(run).chain(of_updates.map(|(number, row)| (*number, row.clone())));
    all.map(|(number, standby)| {
        let due = draft.entity().due_callbacks.get(&(run.id.clone(), number));
        let row = due.or_else(|| run.callbacks.get(&number)).unwrap_or(&standby);
        (row.update_id.clone(), info(draft, row, request_id(run_id, number)))
    })
    .collect()
}

/// Like [`describe`], in the form of DescribeWorkflowExecution.
pub(crate) fn describe_workflow(draft: &Draft<'_>, run_id: &str) -> Vec<workflow::CallbackInfo> {
    let convert = |(update_id, info): (String, CallbackInfo)| {
        let variant = if update_id.is_empty() {
            Variant::WorkflowClosed(WorkflowClosed {})
        } else {
            Variant::UpdateWorkflowExecutionCompleted(UpdateWorkflowExecutionCompleted { update_id })
        };
        workflow::CallbackInfo {
            callback: info.callback,
            trigger: Some(Trigger { variant: Some(variant) }),
            registration_time: info.registration_time,
            state: info.state,
            attempt: info.attempt,
            last_attempt_complete_time: info.last_attempt_complete_time,
            last_attempt_failure: info.last_attempt_failure,
            next_attempt_schedule_time: info.next_attempt_schedule_time,
            blocked_reason: info.blocked_reason,
            request_id: info.request_id,
        }
    };
    describe(draft, run_id).into_iter().map(convert).collect()
}

fn info(draft: &Draft<'_>, row: &record::Callback, request_id: String) -> CallbackInfo {
    let call = row.call.clone().unwrap_or_default();
    let next_attempt_schedule_time = calls::backs_off_until(&call, draft.ctx().now.0);
    CallbackInfo {
        callback: row.callback.clone(),
        registration_time: row.registration_time,
        state: if next_attempt_schedule_time.is_some() {
            CallbackState::BackingOff.into()
        } else {
            row.state
        },
        attempt: call.attempt,
        last_attempt_complete_time: call.last_complete_time,
        last_attempt_failure: call.last_failure,
        next_attempt_schedule_time,
        blocked_reason: String::new(),
        request_id,
    }
}
