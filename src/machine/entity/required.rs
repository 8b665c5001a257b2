//! Checks the required fields of an entity's stored rows.
//!
//! The shard calls [`Row::check_required_fields`] on each row that it loads, and treats a missing field like a row that
//! cannot be decoded. The handlers of the state machine can therefore rely on these fields being set.
//!
//! # Contract
//! List a field here only if every writer sets it, including imports. Otherwise valid entities would be quarantined.
//! The state machine's tests apply this check to every row that a step writes.

use bristlecone_proto::{MissingField, Required, record};

use crate::entity::row::Row;

impl Row {
    /// Checks that the row has the fields that the state machine always writes and depends on.
    ///
    /// # Errors
    /// Returns the first missing field. The row is corrupt.
    pub fn check_required_fields(&self) -> Result<(), MissingField> {
        match self {
            Self::Head { head: Some(head), .. } => check_head(head)?,
            Self::Activity {
                activity: Some(activity),
                ..
            } => {
                activity
                    .first_scheduled_time
                    .required("Activity.first_scheduled_time")?;
                activity.scheduled_time.required("Activity.scheduled_time")?;
            }
            Self::Timer { timer: Some(timer), .. } => {
                timer.due.required("Timer.due")?;
            }
            Self::NexusOperation {
                operation: Some(operation),
                ..
            } => {
                operation.scheduled_time.required("NexusOperation.scheduled_time")?;
                operation.start.as_ref().required("NexusOperation.start")?;
            }
            Self::DueCallback {
                callback: Some(due), ..
            } => {
                due.callback.as_ref().required("Callback.callback")?;
                due.call.as_ref().required("Callback.call")?;
            }
            Self::Send { send: Some(send), .. } => {
                send.target.as_ref().required("Send.target")?;
                send.input.as_ref().required("Send.input")?;
            }
            Self::Schedule(Some(schedule)) => {
                schedule.spec.as_ref().required("Schedule.spec")?;
                schedule.action.as_ref().required("Schedule.action")?;
                schedule.policies.required("Schedule.policies")?;
            }
            Self::ScheduleHead(Some(head)) => {
                head.state.as_ref().required("ScheduleHead.state")?;
                head.processed.required("ScheduleHead.processed")?;
            }
            // The other rows are deletions, are never loaded, or have only optional fields.
            _ => {}
        }
        Ok(())
    }
}

fn check_head(head: &record::Head) -> Result<(), MissingField> {
    let Some(task) = &head.workflow_task else { return Ok(()) };
    task.scheduled_time.required("WorkflowTask.scheduled_time")?;
    if task.started_event_id != 0 {
        task.started_time.required("WorkflowTask.started_time")?;
    }
    // An imported event may name no queue. The import fills in the queue when it publishes the run.
    if !head.is_staged {
        task.queue.as_ref().required("WorkflowTask.queue")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::Send;
    use bristlecone_proto::time::timestamp;

    use super::*;

    #[test]
    fn the_error_names_the_missing_field() {
        let send = Row::Send {
            sequence: 1,
            send: Some(Send::default().into()),
        };
        assert_eq!(send.check_required_fields(), Err(MissingField("Send.target")));

        let schedule = Row::ScheduleHead(Some(record::ScheduleHead::default().into()));
        assert_eq!(
            schedule.check_required_fields(),
            Err(MissingField("ScheduleHead.state"))
        );
    }

    #[test]
    fn only_a_staged_run_may_have_a_workflow_task_without_a_queue() {
        let task = record::WorkflowTask {
            scheduled_time: Some(timestamp(1)),
            ..Default::default()
        };
        let mut head = record::Head {
            workflow_task: Some(task),
            ..Default::default()
        };
        assert_eq!(check_head(&head), Err(MissingField("WorkflowTask.queue")));

        head.is_staged = true;
        assert_eq!(check_head(&head), Ok(()));
    }
}
