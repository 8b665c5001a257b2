//! Merges and validates an update of activity options according to its field mask. The operator commands for a
//! workflow's activities and for standalone activities both use it.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::string::String;

use bristlecone_proto::temporal::api::activity::v1::ActivityOptions;
use bristlecone_proto::temporal::api::command::v1::ScheduleActivityTaskCommandAttributes;
use bristlecone_proto::temporal::api::common::v1::ActivityType;
use bristlecone_proto::{ErrorMessage, record};
use prost_types::FieldMask;

use crate::context::Limits;
use crate::validate;

/// Returns the mask's paths, normalized to `lowerCamelCase`.
pub(crate) fn paths(mask: Option<&FieldMask>) -> BTreeSet<String> {
    mask.map_or_default(|mask| mask.paths.iter().map(|path| lower_camel(path)).collect())
}

/// Copies the fields in `paths` from `given` to `into`. Fails if a path needs a message that is not set in `given`.
pub(super) fn merge(
    mut into: ActivityOptions,
    given: &ActivityOptions,
    paths: &BTreeSet<String>,
) -> Result<ActivityOptions, String> {
    for path in paths {
        let queue = || {
            given
                .task_queue
                .clone()
                .ok_or_else(|| "TaskQueue is not provided".to_owned())
        };
        let policy = || {
            given
                .retry_policy
                .clone()
                .ok_or_else(|| "RetryPolicy is not provided".to_owned())
        };
        let priority = || {
            given
                .priority
                .clone()
                .ok_or_else(|| "Priority is not provided".to_owned())
        };
        match path.as_str() {
            "taskQueue" | "taskQueue.name" => into.task_queue.get_or_insert_default().name = queue()?.name,
            "scheduleToCloseTimeout" => into.schedule_to_close_timeout = given.schedule_to_close_timeout,
            "scheduleToStartTimeout" => into.schedule_to_start_timeout = given.schedule_to_start_timeout,
            "startToCloseTimeout" => into.start_to_close_timeout = given.start_to_close_timeout,
            "heartbeatTimeout" => into.heartbeat_timeout = given.heartbeat_timeout,
            "priority" => into.priority.clone_from(&given.priority),
            "priority.priorityKey" => {
                into.priority.get_or_insert_default().priority_key = priority()?.priority_key;
            }
            "priority.fairnessKey" => {
                into.priority.get_or_insert_default().fairness_key = priority()?.fairness_key;
            }
            "priority.fairnessWeight" => {
                into.priority.get_or_insert_default().fairness_weight = priority()?.fairness_weight;
            }
            "retryPolicy" => into.retry_policy = Some(policy()?),
            "retryPolicy.initialInterval" => {
                into.retry_policy.get_or_insert_default().initial_interval = policy()?.initial_interval;
            }
            "retryPolicy.backoffCoefficient" => {
                into.retry_policy.get_or_insert_default().backoff_coefficient = policy()?.backoff_coefficient;
            }
            "retryPolicy.maximumInterval" => {
                into.retry_policy.get_or_insert_default().maximum_interval = policy()?.maximum_interval;
            }
            "retryPolicy.maximumAttempts" => {
                into.retry_policy.get_or_insert_default().maximum_attempts = policy()?.maximum_attempts;
            }
            // Unknown paths are ignored, as in Temporal.
            _ => {}
        }
    }
    Ok(into)
}

/// Validates the options and fills in defaults, as for a new activity. The retry policy is passed through unchecked.
pub(super) fn normalize(
    activity: &record::Activity,
    options: ActivityOptions,
    workflow_queue: &str,
    limits: &Limits,
) -> Result<ActivityOptions, ErrorMessage> {
    let command = ScheduleActivityTaskCommandAttributes {
        activity_id: activity.activity_id.clone(),
        activity_type: Some(ActivityType {
            name: activity.activity_type.clone(),
        }),
        task_queue: options.task_queue.clone(),
        schedule_to_close_timeout: options.schedule_to_close_timeout,
        schedule_to_start_timeout: options.schedule_to_start_timeout,
        start_to_close_timeout: options.start_to_close_timeout,
        heartbeat_timeout: options.heartbeat_timeout,
        ..ScheduleActivityTaskCommandAttributes::default()
    };
    // The run timeout is passed as 0, so it does not cap the new timeouts.
    let completed = validate::activity::complete(&command, 0, workflow_queue, limits)?;
    Ok(ActivityOptions {
        task_queue: completed.task_queue,
        schedule_to_close_timeout: completed.schedule_to_close_timeout,
        schedule_to_start_timeout: completed.schedule_to_start_timeout,
        start_to_close_timeout: completed.start_to_close_timeout,
        heartbeat_timeout: completed.heartbeat_timeout,
        ..options
    })
}

/// Converts a path of a field mask to `lowerCamelCase`.
pub(crate) fn lower_camel(path: &str) -> String {
    let mut camel = String::with_capacity(path.len());
    let mut upper = false;
    for c in path.chars() {
        match c {
            '_' => upper = true,
            c if upper => {
                camel.push(c.to_ascii_uppercase());
                upper = false;
            }
            c => camel.push(c),
        }
    }
    camel
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;
    use bristlecone_proto::temporal::api::common::v1::{Priority, RetryPolicy};
    use bristlecone_proto::time::duration;

    fn mask_paths(names: &[&str]) -> BTreeSet<String> {
        let mask = FieldMask {
            paths: names.iter().map(ToString::to_string).collect(),
        };
        paths(Some(&mask))
    }

    #[test]
    fn accepts_snake_case_and_camel_case_paths() {
        let both = mask_paths(&["retry_policy.maximum_attempts", "retryPolicy.maximumAttempts"]);
        assert_eq!(
            both.into_iter().collect::<alloc::vec::Vec<_>>(),
            ["retryPolicy.maximumAttempts"]
        );
    }

    #[test]
    fn merges_only_masked_fields() {
        let given = ActivityOptions {
            heartbeat_timeout: Some(duration(7)),
            start_to_close_timeout: Some(duration(8)),
            retry_policy: Some(RetryPolicy {
                maximum_attempts: 9,
                backoff_coefficient: 3.0,
                ..RetryPolicy::default()
            }),
            priority: Some(Priority {
                priority_key: 2,
                fairness_weight: 5.0,
                ..Priority::default()
            }),
            ..ActivityOptions::default()
        };
        let names = [
            "heartbeat_timeout",
            "retry_policy.maximum_attempts",
            "priority.priority_key",
            "unknown",
        ];
        let merged = merge(ActivityOptions::default(), &given, &mask_paths(&names)).expect("everything is given");
        assert_eq!(merged.heartbeat_timeout, given.heartbeat_timeout);
        assert_eq!(merged.start_to_close_timeout, None);
        assert_eq!(
            merged.retry_policy,
            Some(RetryPolicy {
                maximum_attempts: 9,
                ..RetryPolicy::default()
            })
        );
        assert_eq!(
            merged.priority,
            Some(Priority {
                priority_key: 2,
                ..Priority::default()
            })
        );
    }

    #[test]
    fn rejects_masked_field_without_value() {
        for (name, text) in [
            ("task_queue.name", "TaskQueue is not provided"),
            ("retry_policy", "RetryPolicy is not provided"),
            ("priority.fairness_key", "Priority is not provided"),
        ] {
            let nothing = ActivityOptions::default();
            assert_eq!(
                merge(nothing.clone(), &nothing, &mask_paths(&[name])),
                Err(text.to_string())
            );
        }
    }
}
