//! Fills in the defaults of a retry policy and validates it.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use bristlecone_proto::temporal::api::common::v1::RetryPolicy;
use bristlecone_proto::time;

use super::duration;
use crate::context::RetryDefaults;

/// Prefix of the entries in `non_retryable_error_types` that name a timeout type.
pub(crate) const TIMEOUT_PREFIX: &str = "TemporalTimeout:";

/// Fills in the policy's unset fields from `defaults`, validates the result and returns it.
pub(crate) fn complete(policy: &RetryPolicy, defaults: &RetryDefaults) -> Result<RetryPolicy, String> {
    let policy = with_defaults(policy, defaults);
    if policy.maximum_attempts == 1 {
        // There are no retries, so the other fields do not matter.
        return Ok(policy);
    }
    let initial_interval = duration(policy.initial_interval.as_ref())
        .map_err(|error| format!("invalid InitialInterval set on retry policy: {error}"))?;
    if policy.backoff_coefficient.is_nan() || policy.backoff_coefficient < 1.0 {
        return Err("BackoffCoefficient cannot be less than 1 on retry policy.".to_owned());
    }
    let maximum_interval = duration(policy.maximum_interval.as_ref())
        .map_err(|error| format!("invalid MaximumInterval set on retry policy: {error}"))?;
    let policy = RetryPolicy {
        initial_interval,
        maximum_interval,
        ..policy
    };
    let maximum = time::duration_nanos(policy.maximum_interval.as_ref());
    if maximum > 0 && maximum < time::duration_nanos(policy.initial_interval.as_ref()) {
        return Err("MaximumInterval cannot be less than InitialInterval on retry policy.".to_owned());
    }
    if policy.maximum_attempts < 0 {
        return Err("MaximumAttempts cannot be negative on retry policy.".to_owned());
    }
    for name in policy
        .non_retryable_error_types
        .iter()
        .filter_map(|name| name.strip_prefix(TIMEOUT_PREFIX))
    {
        if !is_timeout(name) {
            return Err(format!("Invalid timeout type value: {name}."));
        }
    }
    Ok(policy)
}

fn with_defaults(policy: &RetryPolicy, defaults: &RetryDefaults) -> RetryPolicy {
    let mut policy = policy.clone();
    if policy.maximum_attempts == 0 {
        policy.maximum_attempts = defaults.attempts_max;
    }
    if time::duration_nanos(policy.initial_interval.as_ref()) == 0 {
        policy.initial_interval = Some(time::duration(
            defaults.initial_interval_ms.saturating_mul(time::NANOS_PER_MS),
        ));
    }
    if time::duration_nanos(policy.maximum_interval.as_ref()) == 0 {
        let initial = time::duration_nanos(policy.initial_interval.as_ref());
        policy.maximum_interval = Some(time::duration(initial.saturating_mul(defaults.intervals_max as i64)));
    }
    if policy.backoff_coefficient == 0.0 {
        policy.backoff_coefficient = defaults.backoff_coefficient;
    }
    policy
}

fn is_timeout(name: &str) -> bool {
    matches!(
        name,
        "StartToClose"
            | "ScheduleToStart"
            | "ScheduleToClose"
            | "Heartbeat"
            | "TIMEOUT_TYPE_START_TO_CLOSE"
            | "TIMEOUT_TYPE_SCHEDULE_TO_START"
            | "TIMEOUT_TYPE_SCHEDULE_TO_CLOSE"
            | "TIMEOUT_TYPE_HEARTBEAT"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;
    use alloc::vec;
    use prost_types::Duration;

    fn complete(policy: &RetryPolicy) -> Result<RetryPolicy, String> {
        super::complete(policy, &RetryDefaults::default())
    }

    const fn seconds(seconds: i64) -> Option<Duration> {
        Some(Duration { seconds, nanos: 0 })
    }

    #[test]
    fn empty_policy_gets_the_defaults() {
        let policy = complete(&RetryPolicy::default()).expect("the defaults are valid");
        assert_eq!(
            (policy.initial_interval, policy.maximum_interval),
            (seconds(1), seconds(100))
        );
        assert_eq!((policy.backoff_coefficient, policy.maximum_attempts), (2.0, 0));
        let policy = complete(&RetryPolicy {
            initial_interval: seconds(3),
            ..RetryPolicy::default()
        });
        assert_eq!(policy.expect("valid").maximum_interval, seconds(300));
    }

    #[test]
    fn uses_configured_defaults() {
        let defaults = RetryDefaults {
            initial_interval_ms: 500,
            intervals_max: 6.0,
            backoff_coefficient: 1.5,
            attempts_max: 4,
        };
        let policy = super::complete(&RetryPolicy::default(), &defaults).expect("the defaults are valid");
        assert_eq!(
            policy.initial_interval,
            Some(Duration {
                seconds: 0,
                nanos: 500_000_000
            })
        );
        assert_eq!((policy.maximum_interval, policy.maximum_attempts), (seconds(3), 4));
        let own = RetryPolicy {
            maximum_attempts: 2,
            backoff_coefficient: 3.0,
            ..RetryPolicy::default()
        };
        let own = super::complete(&own, &defaults).expect("valid");
        assert_eq!((own.maximum_attempts, own.backoff_coefficient), (2, 3.0));
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let error = |policy: RetryPolicy| complete(&policy).expect_err("the policy is wrong");
        let base = RetryPolicy::default();
        assert_eq!(
            error(RetryPolicy {
                backoff_coefficient: 0.5,
                ..base.clone()
            }),
            "BackoffCoefficient cannot be less than 1 on retry policy."
        );
        assert_eq!(
            error(RetryPolicy {
                backoff_coefficient: f64::NAN,
                ..base.clone()
            }),
            "BackoffCoefficient cannot be less than 1 on retry policy."
        );
        assert_eq!(
            error(RetryPolicy {
                initial_interval: seconds(-1),
                ..base.clone()
            }),
            "invalid InitialInterval set on retry policy: negative duration"
        );
        assert_eq!(
            error(RetryPolicy {
                initial_interval: seconds(5),
                maximum_interval: seconds(4),
                ..base.clone()
            }),
            "MaximumInterval cannot be less than InitialInterval on retry policy."
        );
        assert_eq!(
            error(RetryPolicy {
                maximum_attempts: -1,
                ..base.clone()
            }),
            "MaximumAttempts cannot be negative on retry policy."
        );
        let types = vec!["Mine".to_string(), "TemporalTimeout:Nap".to_string()];
        assert_eq!(
            error(RetryPolicy {
                non_retryable_error_types: types,
                ..base.clone()
            }),
            "Invalid timeout type value: Nap."
        );
        let once = RetryPolicy {
            maximum_attempts: 1,
            backoff_coefficient: 0.5,
            ..base
        };
        assert!(
            complete(&once).is_ok(),
            "other fields are not validated if there are no retries"
        );
    }
}
