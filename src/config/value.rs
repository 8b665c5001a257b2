//! Validates configuration values leniently, and reports anything that is converted or ignored.

use bristlecone_machine::schedule::BUFFER_MAX;
use serde_json::Value;

use super::Settings;
use super::keys::{self, Key};
use super::problem::Severity;

/// Returns `value` in a form that `key` accepts, converting it to a number if necessary.
///
/// # Errors
/// The value has the wrong type or is out of range.
pub fn accept(key: &Key, value: &Value, report: &mut impl FnMut(Severity, String)) -> anyhow::Result<Value> {
    let check = |value: &Value| key.set(&mut Settings::default(), value);
    let Err(error) = check(value) else {
        report_unused(key, value, report);
        report_bound(key, value, report);
        return Ok(value.clone());
    };
    let number = as_number(value).filter(|number| check(number).is_ok()).ok_or(error)?;
    report(
        Severity::Warning,
        format!("{value} is read as {number}; write it that way, or Temporal would ignore it"),
    );
    report_bound(key, &number, report);
    Ok(number)
}

/// Reports a value of one of Temporal's keys that is beyond what this server does. It is accepted, because Temporal
/// accepts it, and the code that uses the setting applies the bound. Our own keys refuse such a value instead.
fn report_bound(key: &Key, value: &Value, report: &mut impl FnMut(Severity, String)) {
    let mut given = Settings::default();
    if key.set(&mut given, value).is_err() {
        return;
    }

    let frontend = &given.frontend;
    let used = match key.name {
        "matching.PollerHistoryTTL" if frontend.poller_history_ms > 300_000 => "5m".to_owned(),
        "limit.historyMaxPageSize" if frontend.workflow_task_page_max > 256 => "256".to_owned(),
        "matching.historyMaxPageSize" if frontend.query_task_page_max > 256 => "256".to_owned(),
        "frontend.visibilityMaxPageSize" if frontend.visibility_page_max > 1_000 => "1000".to_owned(),
        "frontend.keepAliveTime" if (1..1_000).contains(&frontend.connections.ping_after_ms) => "1s".to_owned(),
        "history.retentionTimerJitterDuration" if given.closed_runs.sweep_interval_ms < 250 => "250ms".to_owned(),
        "scheduler.tweakables" if exceeds_schedule_buffer(value) => BUFFER_MAX.to_string(),
        _ => return,
    };
    report(
        Severity::Note,
        format!("{value} is beyond what this server supports, so {used} is used instead"),
    );
}

/// Returns whether `MaxBufferSize` in a map of schedule settings is above our maximum. In Temporal, 0 means no limit.
fn exceeds_schedule_buffer(value: &Value) -> bool {
    let mut fields = value.as_object().into_iter().flatten();
    let size = fields.find(|(name, _)| name.eq_ignore_ascii_case("MaxBufferSize"));
    size.and_then(|(_, size)| size.as_u64())
        .is_some_and(|size| size == 0 || size > BUFFER_MAX as u64)
}

/// Converts a quoted number to a number, and a whole float to an integer. Helm writes large integers as floats.
fn as_number(value: &Value) -> Option<Value> {
    /// Every integer up to this magnitude is exactly representable as an `f64`.
    const EXACT_MAX: f64 = (1_u64 << 53) as f64;
    let number: f64 = value.as_f64().or_else(|| value.as_str()?.trim().parse().ok())?;
    let is_whole = number.fract() == 0.0 && number.abs() <= EXACT_MAX;
    Some(if is_whole {
        Value::from(number as i64)
    } else {
        Value::from(number)
    })
}

/// Reports map fields and callback addresses in `value` that are ignored.
fn report_unused(key: &Key, value: &Value, report: &mut impl FnMut(Severity, String)) {
    let Some(fields) = keys::fields(key) else { return };
    let maps = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    for map in maps.iter().filter_map(Value::as_object) {
        for name in map
            .keys()
            .filter(|name| !fields.iter().any(|field| field.eq_ignore_ascii_case(name)))
        {
            report(
                Severity::Note,
                format!("field {name} is ignored: the fields are {}", fields.join(", ")),
            );
        }
        let is_pattern = |(name, value): (&String, &Value)| {
            name.eq_ignore_ascii_case("Pattern") && value.as_str().is_some_and(|pattern| !pattern.is_empty())
        };
        if fields.contains(&"Pattern") && !map.iter().any(is_pattern) {
            report(Severity::Warning, "an address without a Pattern is ignored".into());
        }
    }
}
