//! Validates the requests to pause, unpause, reset and update an activity by id, with Temporal 1.32's messages. The
//! frontend runs these checks before it sends a request to a shard.

use alloc::format;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::activity::v1::ActivityOptions;
use bristlecone_proto::temporal::api::workflowservice::v1::UpdateActivityExecutionOptionsRequest;
use bristlecone_proto::{ErrorMessage, over_limit};
use prost_types::Duration;

use super::{
    NO_DEFAULT_NAME, NO_PARENT_QUEUE, blob_fits, duration, internal_queue_access, priority, retry_policy, task_queue,
};
use crate::activity::options::lower_camel;
use crate::activity::standalone::{check_ids, check_length};
use crate::budget::MASK_PATHS_MAX;
use crate::context::Limits;

/// The fields that the four requests share. A field is empty if the request does not have it. *Command* here means a
/// client's request to control an activity, not a command that a workflow task returns.
#[derive(Debug, Clone, Copy, Default)]
pub struct ActivityCommand<'a> {
    /// The activity's id.
    pub activity_id: &'a str,
    /// The run of the standalone activity or of the workflow. Empty for the current one.
    pub run_id: &'a str,
    /// Identifies retries of the request.
    pub request_id: &'a str,
    /// The caller's name for itself.
    pub identity: &'a str,
    /// Why the activity is paused.
    pub reason: &'a str,
    /// The longest random delay before the next attempt.
    pub jitter: Option<Duration>,
}

impl ActivityCommand<'_> {
    /// Validates the fields.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the activity id is missing, or a field is malformed or too long.
    pub fn check(&self, limits: &Limits) -> Result<(), Rejection> {
        check_length(self.request_id, "request ID", limits.id_bytes_max, "limit.maxIDLength")?;
        check_ids(self.activity_id, self.run_id, limits)?;
        check_length(self.identity, "identity", limits.id_bytes_max, "limit.maxIDLength")?;
        if !blob_fits(self.reason.len(), limits) {
            return Err(invalid_argument(over_limit(
                "limit.blobSize.error",
                "reason exceeds length limit",
            )));
        }
        duration(self.jitter.as_ref())
            .map(drop)
            .map_err(|error| invalid_argument(format!("invalid jitter: {error}")))
    }
}

/// Validates the mask and the options that it names. Caps their durations, and fills in a new retry policy's defaults.
///
/// # Errors
/// `INVALID_ARGUMENT` if the mask or the options are missing or invalid, or the mask names an unknown field.
pub fn check_options(request: &mut UpdateActivityExecutionOptionsRequest, limits: &Limits) -> Result<(), Rejection> {
    let paths = request.update_mask.as_ref().map(|mask| mask.paths.as_slice());
    let problem = match (request.activity_options.as_mut(), paths) {
        (_, Some([_, ..])) if request.restore_original => "Both UpdateMask and RestoreOriginal are provided",
        _ if request.restore_original => return Ok(()),
        (None, _) => "ActivityOptions are not provided",
        (_, None) => "UpdateMask is not provided",
        (_, Some([])) => "UpdateMask must specify at least one path",
        (_, Some(paths)) if paths.len() > MASK_PATHS_MAX => "UpdateMask has too many paths",
        (Some(options), Some(paths)) => {
            return paths
                .iter()
                .try_for_each(|path| check_option(options, path, limits))
                .map_err(invalid_argument);
        }
    };
    Err(invalid_argument(problem))
}

fn check_option(options: &mut ActivityOptions, path: &str, limits: &Limits) -> Result<(), ErrorMessage> {
    let cap = |value: &mut Option<Duration>, what: &str| -> Result<(), ErrorMessage> {
        *value = duration(value.as_ref()).map_err(|error| format!("invalid {what}: {error}"))?;
        Ok(())
    };
    match (lower_camel(path).as_str(), options.retry_policy.as_mut()) {
        ("taskQueue.name", _) => {
            let queue = task_queue(options.task_queue.as_ref(), NO_DEFAULT_NAME, limits)?;
            internal_queue_access(&queue.name, NO_PARENT_QUEUE)
        }
        ("scheduleToCloseTimeout", _) => cap(&mut options.schedule_to_close_timeout, "ScheduleToCloseTimeout"),
        ("scheduleToStartTimeout", _) => cap(&mut options.schedule_to_start_timeout, "ScheduleToStartTimeout"),
        ("startToCloseTimeout", _) => cap(&mut options.start_to_close_timeout, "StartToCloseTimeout"),
        ("heartbeatTimeout", _) => cap(&mut options.heartbeat_timeout, "HeartbeatTimeout"),
        ("startDelay", _) => cap(&mut options.start_delay, "StartDelay"),
        ("priority" | "priority.priorityKey" | "priority.fairnessKey" | "priority.fairnessWeight", _) => {
            priority(options.priority.as_ref()).map_err(ErrorMessage::from)
        }
        ("retryPolicy", given) => {
            let given = given.map_or_default(core::mem::take);
            options.retry_policy = Some(retry_policy::complete(&given, &limits.activity_retries)?);
            Ok(())
        }
        ("retryPolicy.initialInterval", Some(policy)) => {
            cap(&mut policy.initial_interval, "InitialInterval set on retry policy")
        }
        ("retryPolicy.maximumInterval", Some(policy)) => {
            cap(&mut policy.maximum_interval, "MaximumInterval set on retry policy")
        }
        ("retryPolicy.backoffCoefficient", Some(policy)) if policy.backoff_coefficient >= 1.0 => Ok(()),
        ("retryPolicy.backoffCoefficient", _) => {
            Err("BackoffCoefficient cannot be less than 1 on retry policy.".into())
        }
        ("retryPolicy.maximumAttempts", Some(policy)) if policy.maximum_attempts < 0 => {
            Err("MaximumAttempts cannot be negative on retry policy.".into())
        }
        // If the policy is missing, `activity/options.rs` reports that when it merges the options.
        ("retryPolicy.initialInterval" | "retryPolicy.maximumInterval" | "retryPolicy.maximumAttempts", _) => Ok(()),
        _ => Err(format!("unsupported update_mask path: {path:?}").into()),
    }
}
