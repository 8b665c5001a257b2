//! Formats settings in the syntax of `--set`. Each function is the inverse of the parser of the same name in `parse`.

use bristlecone_machine::context::{CallbackAddress, RetryDefaults};
use bristlecone_machine::schedule::ScheduleLimits;
use serde_json::{Value, json};

pub(super) use self::{
    milliseconds as commit_window, milliseconds as gate_timeout, milliseconds as point_interval,
    number as chunk_events, number as payload_bytes,
};
pub(super) use super::outbound::display::{breaker, networks, path};

/// How a limit that is off is shown.
pub(super) const UNLIMITED: &str = "unlimited";

pub(super) fn number(value: &impl ToString) -> String {
    let text = value.to_string();
    if text == usize::MAX.to_string() {
        UNLIMITED.to_string()
    } else {
        text
    }
}

pub(super) fn flag(value: &bool) -> String {
    value.to_string()
}

pub(super) fn inverted_flag(value: &bool) -> String {
    (!value).to_string()
}

pub(super) fn rate(value: &f64) -> String {
    value.to_string()
}

pub(super) fn fraction(thousandths: &u32) -> String {
    (f64::from(*thousandths) / 1_000.0).to_string()
}

/// Formats a duration in the largest unit that divides it evenly.
pub(super) fn milliseconds(ms: &i64) -> String {
    if *ms == 0 {
        return "0s".to_string();
    }
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (length, unit) = units
        .into_iter()
        .find(|(length, _)| ms % length == 0)
        .unwrap_or((1, "ms"));
    format!("{}{unit}", ms / length)
}

pub(super) fn callback_template(template: &str) -> String {
    template.to_owned()
}

pub(super) fn names(names: &[String]) -> String {
    json!(names).to_string()
}

pub(super) fn addresses(allowed: &[CallbackAddress]) -> String {
    let entry = |address: &CallbackAddress| json!({ "Pattern": address.pattern, "AllowInsecure": address.insecure });
    allowed.iter().map(entry).collect::<Value>().to_string()
}

/// Writes the JSON by hand to get a fixed field order, and spaces at which the configuration reference can wrap it.
pub(super) fn retry_defaults(defaults: &RetryDefaults) -> String {
    format!(
        "{{\"InitialIntervalInSeconds\": {}, \"MaximumIntervalCoefficient\": {}, \"BackoffCoefficient\": {}, \
         \"MaximumAttempts\": {}}}",
        defaults.initial_interval_ms as f64 / 1_000.0,
        defaults.intervals_max,
        defaults.backoff_coefficient,
        defaults.attempts_max
    )
}

/// Has the same form as [`retry_defaults`].
pub(super) fn schedule_limits(limits: &ScheduleLimits) -> String {
    format!(
        r#"{{"IdleTime": "{}", "MaxBufferSize": {}, "DefaultCatchupWindow": "{}", "MinCatchupWindow": "{}"}}"#,
        milliseconds(&limits.idle_ms),
        limits.buffer_max,
        milliseconds(&limits.catchup_ms_default),
        milliseconds(&limits.catchup_ms_min)
    )
}
