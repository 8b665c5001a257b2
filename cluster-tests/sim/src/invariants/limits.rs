//! An input near the store's size limits has one of three outcomes. It is accepted and can be read back, or it is
//! rejected, or it quarantines only its own workflow, which can then be deleted. The main workload checks that the
//! shard keeps working.

use std::time::Duration;

use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, DescribeWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest,
    StartWorkflowExecutionRequest,
};
use bristlecone_storage::state::batch::KEY_BYTES_MAX;
use tokio::time::sleep;
use tonic::Code;

use crate::script;
use crate::tenants::{Client, Tenant, call, execution};

const WORKFLOW_ID: &str = "extreme";
/// Seconds within which a healed cluster must fire a due timer.
const WAKE_SECONDS_MAX: u32 = 60;

/// Sends one input near the size limit for keys or log entries. Returns `None` if a violation ends the check early.
pub async fn send_boundary_input(client: &mut Client, tenant: &Tenant) -> Option<()> {
    let mut start = tenant.start(WORKFLOW_ID);
    let text = |bytes: u64| "x".repeat(usize::try_from(bytes).unwrap_or(0));
    let key_max = KEY_BYTES_MAX as u64;
    let entry_max = client.world.options.segment_kib * 640;
    match client.rng.below(3) {
        0 => {
            start.workflow_type = Some(WorkflowType {
                name: text(client.rng.between(key_max - 120..=key_max + 20)),
            });
        }
        1 => {
            start.input = Some(script::payload(&text(
                client.rng.between(entry_max / 2..=entry_max * 5 / 4),
            )));
        }
        _ => {
            // The start request is within the limits, but the task row that is written when the start delay expires is
            // not. At that point there is no caller to receive a rejection, so the workflow is quarantined.
            // The key of an index row adds 56 bytes to the queue's name, and that of a task row 57.
            start.task_queue = Some(TaskQueue {
                name: text(key_max - 56),
                ..TaskQueue::default()
            });
            start.workflow_start_delay = script::millis(500);
            return quarantined_by_its_timer(client, start).await;
        }
    }
    let started = call!(client, "limits", start_workflow_execution, start)?;
    let namespace = tenant.name.clone();
    let history = GetWorkflowExecutionHistoryRequest {
        namespace,
        execution: execution(WORKFLOW_ID, ""),
        ..Default::default()
    };
    let read = call!(client, "limits", get_workflow_execution_history, history)?;
    match (
        started.err().map(|status| status.code()),
        read.err().map(|status| status.code()),
    ) {
        (None, None) => client.world.counters.count("input at a limit accepted"),
        (Some(Code::InvalidArgument), Some(Code::NotFound)) => client.world.counters.count("input at a limit rejected"),
        errors => client
            .world
            .report_violation(format!("limits: a start at a limit and its read returned {errors:?}")),
    }
    Some(())
}

async fn quarantined_by_its_timer(client: &mut Client, start: StartWorkflowExecutionRequest) -> Option<()> {
    let namespace = start.namespace.clone();
    let run_id = match call!(client, "limits", start_workflow_execution, start) {
        // A retry may arrive after the timer has fired.
        Some(Err(status)) if status.code() == Code::FailedPrecondition => String::new(),
        outcome => client.succeeded("limits", "a delayed start", outcome)?.run_id,
    };
    let describe = DescribeWorkflowExecutionRequest {
        namespace: namespace.clone(),
        execution: execution(WORKFLOW_ID, &run_id),
    };
    let mut healed_seconds = 0;
    loop {
        match call!(client, "limits", describe_workflow_execution, describe.clone())? {
            Err(status) if status.code() == Code::FailedPrecondition => break,
            Ok(_) if healed_seconds < WAKE_SECONDS_MAX => sleep(Duration::from_secs(1)).await,
            outcome => {
                client.world.report_violation(format!(
                    "limits: a step over a limit is not quarantined: {:?}",
                    outcome.err()
                ));
                return None;
            }
        }
        healed_seconds += u32::from(client.world.call_faults.is_healed());
    }
    let delete = DeleteWorkflowExecutionRequest {
        namespace,
        workflow_execution: execution(WORKFLOW_ID, &run_id),
    };
    match call!(client, "limits", delete_workflow_execution, delete) {
        // An earlier attempt succeeded.
        Some(Err(status)) if status.code() == Code::NotFound => {}
        outcome => drop(client.succeeded("limits", "deleting a quarantined workflow", outcome)?),
    }
    client.world.counters.count("quarantined workflow deleted");
    Some(())
}
