//! Builds and parses the keys under which an archive's objects are stored.
//!
//! A `.listed` object stands in for a history that is not in this archive, so that a search can find the run by its
//! workflow id. A `.deleted` object marks a run that an operator has deleted. `<hh>` is the first byte of the hash.
//!
//! # Contract
//! ```text
//! <namespace id>/namespace/<version>.namespace
//! <namespace id>/workflows/<hh>/<SHA-256 of the workflow id>/<run id>/<close time>.history, .listed or .deleted
//! <namespace id>/workflows/<hh>/<SHA-256 of the workflow id>/<run id>/<close time>.part-<first id>-<end id>
//! <namespace id>/records/<YYYY-MM-DD>/<HH>/<newest>-<oldest>-<hash>.records
//! ```
//! Stores list keys only in ascending order, so the close times in the name of a records object count backward from the
//! end of its hour. A listing then starts with the newest records.

use bristlecone_proto::archive::Run;
use bristlecone_proto::time::{UnixNanos, parse_datetime};
use jiff::Timestamp;
use sha2::{Digest, Sha256};

use super::{Error, Result};

/// A records object never spans two minutes, so a search finds all objects that cover a time among those of one minute.
pub(super) const MINUTE: i64 = 60_000_000_000;
pub(super) const HOUR: i64 = 60 * MINUTE;
pub(super) const DAY: i64 = 24 * HOUR;

pub(super) const HISTORY: &str = "history";
pub(super) const LISTED: &str = "listed";
pub(super) const DELETED: &str = "deleted";
/// Begins the extension of a part of a history.
pub(super) const PART: &str = "part-";

/// The parsed key of a records object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecordsName {
    pub key: String,
    /// The close times of its oldest and its newest record.
    pub oldest: UnixNanos,
    pub newest: UnixNanos,
}

impl RecordsName {
    /// Returns `None` if `key` is not the key of a records object.
    pub fn parse(key: &str) -> Option<Self> {
        let mut parts = key.strip_suffix(".records")?.rsplit('/');
        let name = parts.next()?;
        let hour = parts.next()?;
        let day = parts.next()?;
        let last = parse_hour(parse_day(day)?, hour)? + HOUR - 1;
        let mut times = name
            .split('-')
            .map(|part| Some(last - parse_number(part, 13).filter(|left| *left < HOUR)?));
        let newest = times.next()??;
        let oldest = times.next()??;
        Some(Self {
            key: key.to_owned(),
            oldest,
            newest,
        })
    }
}

/// Returns whether an id can be part of a key. Namespace ids and run ids are UUIDs.
pub(super) fn is_safe(id: &str) -> bool {
    (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

pub(super) fn namespace_dir(namespace_id: &str) -> String {
    format!("{namespace_id}/namespace")
}

pub(super) fn namespace_key(namespace_id: &str, version: u64) -> String {
    format!("{}/{version:020}.namespace", namespace_dir(namespace_id))
}

/// Returns the directory of a workflow's runs. The workflow id is hashed because it may be long, and may contain
/// anything, such as `../`.
pub(super) fn workflow_dir(namespace_id: &str, workflow_id: &str) -> String {
    let hash = Sha256::digest(workflow_id.as_bytes());
    format!(
        "{namespace_id}/workflows/{}/{}",
        hex(hash.iter().take(1)),
        hex(hash.iter())
    )
}

/// Returns the key of a run's object. `extension` is [`HISTORY`], [`LISTED`] or [`DELETED`].
pub(super) fn run_key(namespace_id: &str, run: &Run, extension: &str) -> Result<String> {
    if !is_safe(&run.run_id) || run.close_time < 0 {
        return Err(Error::Invalid(format!(
            "run {:?} has an invalid id or close time",
            run.run_id
        )));
    }
    Ok(format!(
        "{}/{}/{:019}.{extension}",
        workflow_dir(namespace_id, &run.workflow_id),
        run.run_id,
        run.close_time
    ))
}

/// Returns the key of the part of a run's history that has the events `ids`.
pub(super) fn part_key(namespace_id: &str, run: &Run, ids: &std::ops::Range<i64>) -> Result<String> {
    run_key(namespace_id, run, &format!("{PART}{}-{}", ids.start, ids.end))
}

/// Returns the run that a key below a workflow's directory names, and the key's extension.
pub(super) fn parse_run_key<'a>(workflow_id: &str, key: &'a str) -> Option<(Run, &'a str)> {
    let mut parts = key.rsplit('/');
    let (close_time, extension) = parts.next()?.split_once('.')?;
    let run_id = parts.next().filter(|id| is_safe(id))?.to_owned();
    Some((
        Run {
            workflow_id: workflow_id.to_owned(),
            run_id,
            close_time: parse_number(close_time, 19)?,
        },
        extension,
    ))
}

pub(super) fn records_dir(namespace_id: &str) -> String {
    format!("{namespace_id}/records")
}

/// Returns the directory of the day that contains `time`.
pub(super) fn day_dir(namespace_id: &str, time: UnixNanos) -> String {
    let time = Timestamp::from_nanosecond(time.into()).unwrap_or_default();
    format!("{}/{}", records_dir(namespace_id), time.strftime("%Y-%m-%d"))
}

/// Returns the directory of the hour that contains `time`.
pub(super) fn hour_dir(namespace_id: &str, time: UnixNanos) -> String {
    format!("{}/{:02}", day_dir(namespace_id, time), time.rem_euclid(DAY) / HOUR)
}

/// Returns the start of the day that a directory is named after.
pub(super) fn parse_day(name: &str) -> Option<UnixNanos> {
    let start = i64::try_from(parse_datetime(&format!("{name}T00:00:00Z"))?).ok()?;
    (0..i64::MAX - DAY).contains(&start).then_some(start)
}

/// Returns the start of the hour that a directory within `day` is named after.
pub(super) fn parse_hour(day: UnixNanos, name: &str) -> Option<UnixNanos> {
    Some(day + parse_number(name, 2).filter(|hour| *hour < 24)? * HOUR)
}

/// Returns a prefix that sorts after the keys of all records objects in the same hour that have a record newer than
/// `time`, and before the others.
pub(super) fn records_prefix(namespace_id: &str, time: UnixNanos) -> String {
    format!("{}/{:013}", hour_dir(namespace_id, time), until_end_of_hour(time))
}

/// Returns the key of a records object. The key includes a hash of the contents, so writers never replace each other's
/// records.
pub(super) fn records_key(namespace_id: &str, oldest: UnixNanos, newest: UnixNanos, object: &[u8]) -> String {
    let hash = hex(Sha256::digest(object).iter().take(16));
    format!(
        "{}-{:013}-{hash}.records",
        records_prefix(namespace_id, newest),
        until_end_of_hour(oldest)
    )
}

/// Returns the nanoseconds from `time` to the end of its hour. Keys pad that number to 13 digits, which any hour fits
/// in.
fn until_end_of_hour(time: UnixNanos) -> i64 {
    HOUR - 1 - time.rem_euclid(HOUR)
}

fn parse_number(text: &str, digits: usize) -> Option<i64> {
    if text.len() != digits || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

fn hex<'a>(bytes: impl Iterator<Item = &'a u8>) -> String {
    bytes.map(|byte| format!("{byte:02x}")).collect()
}
