//! Parses and checks the values of settings. The table in `keys.rs` names one of these functions for each key, and
//! `display.rs` has their inverses.

use std::ops::RangeInclusive;

use anyhow::{Context, anyhow};
use bristlecone_base::duration::parse_duration;
use bristlecone_machine::budget::CHUNK_EVENTS_MAX;
use bristlecone_machine::context::{CallbackAddress, PAYLOAD_BYTES_MAX, RetryDefaults};
use bristlecone_machine::nexus;
use bristlecone_machine::schedule::{BUFFER_MAX, ScheduleLimits};
use serde_json::Value;

use super::backup::{GATE_TIMEOUT_MS, POINT_INTERVAL_MS_MIN};
pub(super) use super::outbound::{breaker, networks, path};
use super::{COMMIT_WINDOW_MS_MAX, display};

pub(super) fn number<N: TryFrom<u64>>(limit: &mut N, value: &Value) -> anyhow::Result<()> {
    let given = value.as_u64().ok_or_else(|| anyhow!("{value} is not a whole number"))?;
    *limit = N::try_from(given).map_err(|_| anyhow!("{given} is too large"))?;
    Ok(())
}

pub(super) fn payload_bytes(limit: &mut usize, value: &Value) -> anyhow::Result<()> {
    let mut bytes: usize = 0;
    number(&mut bytes, value)?;
    anyhow::ensure!(
        bytes <= PAYLOAD_BYTES_MAX,
        "{bytes} is above the maximum of {PAYLOAD_BYTES_MAX} (16 MiB)"
    );
    *limit = bytes;
    Ok(())
}

pub(super) fn chunk_events(limit: &mut usize, value: &Value) -> anyhow::Result<()> {
    let mut events: usize = 0;
    number(&mut events, value)?;
    anyhow::ensure!(
        (1..=CHUNK_EVENTS_MAX).contains(&events),
        "{events} is not from 1 to {CHUNK_EVENTS_MAX}"
    );
    *limit = events;
    Ok(())
}

pub(super) fn commit_window(limit: &mut i64, value: &Value) -> anyhow::Result<()> {
    milliseconds_within(0..=COMMIT_WINDOW_MS_MAX, limit, value)
}

pub(super) fn point_interval(limit: &mut i64, value: &Value) -> anyhow::Result<()> {
    milliseconds_within(POINT_INTERVAL_MS_MIN..=i64::MAX, limit, value)
}

pub(super) fn gate_timeout(limit: &mut i64, value: &Value) -> anyhow::Result<()> {
    milliseconds_within(GATE_TIMEOUT_MS, limit, value)
}

fn milliseconds_within(range: RangeInclusive<i64>, limit: &mut i64, value: &Value) -> anyhow::Result<()> {
    let mut given_ms = 0;
    milliseconds(&mut given_ms, value)?;
    if given_ms < *range.start() {
        let problem = format!("is below the minimum of {}", display::milliseconds(range.start()));
        return Err(duration_error(value, &problem));
    }
    if given_ms > *range.end() {
        let problem = format!("is above the maximum of {}", display::milliseconds(range.end()));
        return Err(duration_error(value, &problem));
    }
    *limit = given_ms;
    Ok(())
}

/// Parses a boolean. Like Temporal, also accepts one written as a string.
pub(super) fn flag(limit: &mut bool, value: &Value) -> anyhow::Result<()> {
    let given = match value.as_str() {
        Some("true" | "True" | "TRUE" | "t" | "T" | "1") => Some(true),
        Some("false" | "False" | "FALSE" | "f" | "F" | "0") => Some(false),
        _ => value.as_bool(),
    };
    *limit = given.ok_or_else(|| anyhow!("{value} is neither true nor false"))?;
    Ok(())
}

pub(super) fn names(names: &mut Vec<String>, value: &Value) -> anyhow::Result<()> {
    let given = value
        .as_array()
        .and_then(|all| all.iter().map(|name| name.as_str().map(str::to_owned)).collect());
    *names = given.ok_or_else(|| anyhow!("{value} is not a list of names"))?;
    Ok(())
}

/// Parses a list of maps, each with a `Pattern` and an optional `AllowInsecure`. Skips entries without a pattern.
pub(super) fn addresses(allowed: &mut Vec<CallbackAddress>, value: &Value) -> anyhow::Result<()> {
    let address = |entry: &Value| {
        let mut address = CallbackAddress::default();
        for (name, value) in entry.as_object().into_iter().flatten() {
            match name.to_ascii_lowercase().as_str() {
                "pattern" => address.pattern = value.as_str().unwrap_or_default().to_owned(),
                "allowinsecure" => flag(&mut address.insecure, value)?,
                _ => {}
            }
        }
        anyhow::ensure!(entry.is_object(), "{entry} is not a map");
        Ok(address)
    };
    let entries = value.as_array().ok_or_else(|| anyhow!("{value} is not a list"))?;
    *allowed = entries.iter().map(address).collect::<anyhow::Result<_>>()?;
    allowed.retain(|address| !address.pattern.is_empty());
    Ok(())
}

pub(super) fn callback_template(template: &mut String, value: &Value) -> anyhow::Result<()> {
    let given = value.as_str().ok_or_else(|| anyhow!("{value} is not a string"))?;
    if let Some(url) = nexus::callback_url(given, "name", "id") {
        let is_valid = !url.contains("{{") && url::Url::parse(&url).is_ok();
        anyhow::ensure!(
            is_valid,
            "{value} is not a URL whose only variables are .NamespaceName and .NamespaceID"
        );
    }
    given.clone_into(template);
    Ok(())
}

pub(super) fn inverted_flag(limit: &mut bool, value: &Value) -> anyhow::Result<()> {
    flag(limit, value)?;
    *limit = !*limit;
    Ok(())
}

pub(super) fn rate(limit: &mut f64, value: &Value) -> anyhow::Result<()> {
    let given = value.as_f64().filter(|rate| *rate >= 0.0);
    *limit = given.ok_or_else(|| anyhow!("{value} is not a non-negative number"))?;
    Ok(())
}

/// Parses a fraction from 0 to 1 into thousandths.
pub(super) fn fraction(limit: &mut u32, value: &Value) -> anyhow::Result<()> {
    let given = value.as_f64().filter(|fraction| (0.0..=1.0).contains(fraction));
    let given = given.ok_or_else(|| anyhow!("{value} is not a number from 0 to 1"))?;
    *limit = (given * 1_000.0) as u32;
    Ok(())
}

/// Parses a duration such as `500ms` or `1h30m` into milliseconds. A plain number, quoted or not, means seconds.
/// Rounds up, because zero often means "disabled".
pub(super) fn milliseconds(limit: &mut i64, value: &Value) -> anyhow::Result<()> {
    let bad = || duration_error(value, "is not a duration such as \"30s\"");
    let seconds = match value {
        Value::String(text) => match text.parse() {
            Ok(seconds) => Some(seconds),
            Err(_) => {
                let nanos = parse_duration(text)
                    .and_then(|nanos| u64::try_from(nanos).ok())
                    .ok_or_else(bad)?;
                *limit = nanos.div_ceil(1_000_000).cast_signed();
                return Ok(());
            }
        },
        value => value.as_f64(),
    };
    let milliseconds = seconds.map(|seconds| ((seconds * 1e9).round() / 1e6).ceil());
    *limit = milliseconds
        .filter(|ms| (0.0..=i64::MAX as f64 / 2.0).contains(ms))
        .ok_or_else(bad)? as i64;
    Ok(())
}

/// Returns the error for a duration with this `problem`. For a plain number, the error says how it was read.
fn duration_error(value: &Value, problem: &str) -> anyhow::Error {
    let is_plain_number = value.is_number() || value.as_str().is_some_and(|text| text.parse::<f64>().is_ok());
    if is_plain_number {
        anyhow!("{value} {problem} (a number without a unit means seconds; add a unit such as ms)")
    } else {
        anyhow!("{value} {problem}")
    }
}

/// Parses a map of retry policy defaults. Missing fields get their built-in defaults.
pub(super) fn retry_defaults(defaults: &mut RetryDefaults, value: &Value) -> anyhow::Result<()> {
    let fields = value.as_object().ok_or_else(|| anyhow!("{value} is not a map"))?;
    let mut given = RetryDefaults::default();
    for (name, value) in fields {
        let set = match name.to_ascii_lowercase().as_str() {
            "initialintervalinseconds" => milliseconds(&mut given.initial_interval_ms, value),
            "maximumintervalcoefficient" => rate(&mut given.intervals_max, value),
            "backoffcoefficient" => rate(&mut given.backoff_coefficient, value),
            "maximumattempts" => number(&mut given.attempts_max, value),
            _ => Ok(()),
        };
        set.with_context(|| name.clone())?;
    }
    *defaults = given;
    Ok(())
}

/// Parses a map of schedule settings. Missing fields get their built-in defaults.
pub(super) fn schedule_limits(limits: &mut ScheduleLimits, value: &Value) -> anyhow::Result<()> {
    let fields = value.as_object().ok_or_else(|| anyhow!("{value} is not a map"))?;
    let mut given = ScheduleLimits::default();
    for (name, value) in fields {
        let set = match name.to_ascii_lowercase().as_str() {
            "idletime" => milliseconds(&mut given.idle_ms, value),
            "maxbuffersize" => number(&mut given.buffer_max, value),
            "defaultcatchupwindow" => milliseconds(&mut given.catchup_ms_default, value),
            "mincatchupwindow" => milliseconds(&mut given.catchup_ms_min, value),
            _ => Ok(()),
        };
        set.with_context(|| name.clone())?;
    }
    // In Temporal, 0 means no limit. Here, 0 and any larger value than our maximum become that maximum.
    if !(1..=BUFFER_MAX).contains(&given.buffer_max) {
        given.buffer_max = BUFFER_MAX;
    }
    *limits = given;
    Ok(())
}
