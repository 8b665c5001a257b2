//! Retention periods that depend on a run's outcome. They are stored in the namespace's `data` map, so that any
//! Temporal tool can change them.
//!
//! # Contract
//! The key [`KEY_PREFIX`] followed by the name of an outcome has a duration such as `90d` as its value. It replaces the
//! namespace's retention for all runs that closed with that status, including standalone activities and Nexus
//! operations. Each run of a workflow is kept according to its own status, so a run that continued as new does not get
//! the retention of the last run.

use alloc::collections::BTreeMap;
use alloc::string::String;

use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::time::{Units, parse_duration};

/// The start of the keys in a namespace's data that set a retention.
pub const KEY_PREFIX: &str = "bristlecone.retention.";
/// Every status of a closed run, with its name in a key.
pub const OUTCOMES: [(Status, &str); 6] = [
    (Status::Completed, "completed"),
    (Status::Failed, "failed"),
    (Status::TimedOut, "timed-out"),
    (Status::Canceled, "canceled"),
    (Status::Terminated, "terminated"),
    (Status::ContinuedAsNew, "continued-as-new"),
];

/// Returns the retentions that a namespace's data sets, in nanoseconds. Skips invalid entries.
pub fn of_data(data: &BTreeMap<String, String>) -> BTreeMap<Status, i64> {
    data.iter()
        .filter_map(|(key, value)| Some((outcome_of(key)?, period_of(value)?)))
        .collect()
}

/// Returns the outcome that a key names, or `None` for any other key.
pub fn outcome_of(key: &str) -> Option<Status> {
    let name = key.strip_prefix(KEY_PREFIX)?;
    OUTCOMES
        .iter()
        .find(|(_, known)| *known == name)
        .map(|(status, _)| *status)
}

/// Parses a value into nanoseconds. Returns `None` unless it is a positive duration.
pub fn period_of(value: &str) -> Option<i64> {
    parse_duration(value, Units::GoAndDays).filter(|period| *period > 0)
}

/// Returns the name of an outcome, or `None` for the status of an open run.
pub fn name_of(status: Status) -> Option<&'static str> {
    OUTCOMES
        .iter()
        .find(|(known, _)| *known == status)
        .map(|(_, name)| *name)
}

/// Formats nanoseconds in the largest unit that divides them, such as `90d`. [`period_of`] parses the result.
pub fn format_period(nanos: i64) -> String {
    const SECOND: i64 = 1_000_000_000;
    let units = [
        (86_400 * SECOND, "d"),
        (3_600 * SECOND, "h"),
        (60 * SECOND, "m"),
        (SECOND, "s"),
        (1_000_000, "ms"),
    ];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| nanos % size == 0)
        .unwrap_or((1, "ns"));
    alloc::format!("{}{unit}", nanos / size)
}
