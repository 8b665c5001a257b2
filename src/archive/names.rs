//! The keys of an archive's objects.
//!
//! # Contract
//! ```text
//! <namespace id>/namespace/<version>.namespace
//! <namespace id>/workflows/<hh>/<SHA-256 of the workflow id>/<run id>/<close time>.history, or .listed
//! <namespace id>/records/<YYYY-MM-DD>/<HH>/<newest>-<oldest>-<hash>.records
//! ```
//! Stores list keys only in ascending order, so the close times in the name of a records object count backward from the
//! end of its hour. A listing then starts with the newest records.

use bristlecone_machine::time::UnixNanos;
use bristlecone_proto::archive::Run;
use jiff::Timestamp;
use sha2::{Digest, Sha256};

use super::{Error, Result};

/// A records object never spans two minutes, so a search finds all objects that cover a time among those of one minute.
pub(super) const MINUTE: i64 = 60_000_000_000;
pub(super) const HOUR: i64 = 60 * MINUTE;

pub(super) const HISTORY: &str = "history";
pub(super) const LISTED: &str = "listed";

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

pub(super) fn workflows_dir(namespace_id: &str) -> String {
    format!("{namespace_id}/workflows")
}

/// A workflow id is hashed because it may be long, and may contain anything, such as `../`.
pub(super) fn workflow_dir(namespace_id: &str, workflow_id: &str) -> String {
    let hash = Sha256::digest(workflow_id.as_bytes());
    format!("{}/{}/{}", workflows_dir(namespace_id), hex(hash.iter().take(1)), hex(hash.iter()))
}

/// Returns the key of a run's object. `extension` is [`HISTORY`] or [`LISTED`].
pub(super) fn run_key(namespace_id: &str, run: &Run, extension: &str) -> Result<String> {
    if !is_safe(&run.run_id) || run.close_time < 0 {
        return Err(Error::Invalid(format!("run {:?} has an invalid id or close time", run.run_id)));
    }
    Ok(format!("{}/{}/{:019}.{extension}", workflow_dir(namespace_id, &run.workflow_id), run.run_id, run.close_time))
}

pub(super) fn records_dir(namespace_id: &str) -> String {
    format!("{namespace_id}/records")
}

/// Returns the directory of the hour that contains `time`.
pub(super) fn hour_dir(namespace_id: &str, time: UnixNanos) -> String {
    let time = Timestamp::from_nanosecond(time.into()).unwrap_or_default();
    format!("{}/{}", records_dir(namespace_id), time.strftime("%Y-%m-%d/%H"))
}

/// Returns a prefix that sorts after the keys of all records objects in the same hour that have a record newer than
/// `time`, and before the others.
pub(super) fn records_prefix(namespace_id: &str, time: UnixNanos) -> String {
    format!("{}/{:013}", hour_dir(namespace_id, time), until_end_of_hour(time))
}

/// Returns the key of a records object. It depends on the contents, so writers never replace each other's records.
pub(super) fn records_key(namespace_id: &str, oldest: UnixNanos, newest: UnixNanos, object: &[u8]) -> String {
    let hash = hex(Sha256::digest(object).iter().take(16));
    format!("{}-{:013}-{hash}.records", records_prefix(namespace_id, newest), until_end_of_hour(oldest))
}

fn until_end_of_hour(time: UnixNanos) -> i64 {
    HOUR - 1 - time.rem_euclid(HOUR)
}

fn hex<'a>(bytes: impl Iterator<Item = &'a u8>) -> String {
    bytes.map(|byte| format!("{byte:02x}")).collect()
}
