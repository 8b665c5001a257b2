//! The progress of a batch job (one of Temporal's batch operations), as stored in its activity's heartbeats, its result
//! and its memo. `job/run.rs` writes it, and `DescribeBatchOperation` reads it.

use bristlecone_proto::EntityKind;
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads, WorkflowExecution};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum number of failures that a job keeps, and of characters in the reason of each. Every heartbeat has them all.
const FAILURES_MAX: usize = 20;
const REASON_CHARS_MAX: usize = 300;

/// The state of a running job. Field names match Temporal's, for tools that read heartbeats and memos.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Progress {
    /// Where the scan continues after the current page. `None` for a job with an explicit list of executions.
    pub cursor: Option<Cursor>,
    pub current_page: u64,
    /// Number of matching executions when the job started.
    pub total_estimate: i64,
    /// Counting took too long, so the total is estimated from the executions that the scan has found so far.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_extrapolated: bool,
    pub success_count: i64,
    pub error_count: i64,
    /// How many of the successes were [skipped](Effect::Skipped). Temporal's API has no count for them.
    pub skipped_count: i64,
    /// Executions of the current page that have not been processed yet.
    pub pending: Vec<Target>,
    /// Whether the current page is the last.
    pub is_last: bool,
    /// The first executions on which the operation failed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<FailedTarget>,
}

/// The outcome of an operation that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Applied,
    /// The execution was left alone. It had closed, was deleted, no longer matched, or had no activity to change.
    Skipped,
}

/// An execution on which the operation failed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FailedTarget {
    /// The id of the workflow or standalone activity.
    pub business_id: String,
    pub run_id: String,
    pub reason: String,
}

/// The position of a job's scan; see `Scan` and `ScanPosition` in `node.proto`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Cursor {
    pub slot: u32,
    pub workflow_id: String,
    pub sort_key: Vec<u8>,
    /// Workflows that started after this time (Unix nanoseconds) are excluded.
    pub started_until: i64,
    /// How many of the executions found so far count towards the `count_max` of the job's plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub planned_count: Option<i64>,
}

/// An execution to operate on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Target {
    pub workflow_id: String,
    pub run_id: String,
    /// Set if the scan found the run open: its start time, or the time of the scan if that is earlier, in Unix
    /// nanoseconds. A later run may have replaced it since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_since: Option<i64>,
}

impl Target {
    /// Returns the workflow id and run id.
    pub fn execution(&self) -> WorkflowExecution {
        WorkflowExecution {
            workflow_id: self.workflow_id.clone(),
            run_id: self.run_id.clone(),
        }
    }
}

/// The totals of a finished job, stored in its memo.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Stats {
    pub num_success: i64,
    pub num_failure: i64,
}

impl Progress {
    /// Records the outcome for an execution of the current page. Does nothing if it is no longer pending.
    pub fn done(&mut self, target: &Target, outcome: Result<Effect, String>) {
        let Some(place) = self.pending.iter().position(|pending| pending == target) else {
            return;
        };
        self.pending.swap_remove(place);
        self.skipped_count += i64::from(outcome == Ok(Effect::Skipped));
        let Err(reason) = outcome else {
            self.success_count += 1;
            return;
        };
        self.error_count += 1;
        if self.failures.len() < FAILURES_MAX {
            self.failures.push(FailedTarget {
                business_id: EntityKind::decode(&target.workflow_id).1.to_owned(),
                run_id: target.run_id.clone(),
                reason: reason.chars().take(REASON_CHARS_MAX).collect(),
            });
        }
    }
}

/// Encodes a value as a JSON payload, like the SDKs' default converters.
pub fn json<T: Serialize>(value: &T) -> Payload {
    let data = serde_json::to_vec(value).expect("strings and numbers serialize to JSON");
    let encoding = ("encoding".to_owned(), Bytes::from_static(b"json/plain"));
    Payload {
        metadata: [encoding].into_iter().collect(),
        data: data.into(),
        ..Payload::default()
    }
}

/// Wraps a single payload.
pub fn payloads(payload: Payload) -> Payloads {
    Payloads {
        payloads: vec![payload],
    }
}

/// Decodes the first payload as JSON. Returns `None` if it is missing or not a `T`.
pub fn read<T: DeserializeOwned>(payloads: Option<&Payloads>) -> Option<T> {
    read_one(payloads?.payloads.first())
}

/// Decodes a payload as JSON. Returns `None` if it is missing or not a `T`.
pub fn read_one<T: DeserializeOwned>(payload: Option<&Payload>) -> Option<T> {
    serde_json::from_slice(&payload?.data).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_round_trips_and_counts_each_execution_once() {
        let execution = |n: u8| Target {
            workflow_id: format!("w{n}"),
            run_id: "r".into(),
            open_since: None,
        };
        let pending = (1..=3).map(execution).collect();
        let cursor = Some(Cursor {
            sort_key: vec![0, 255],
            ..Cursor::default()
        });
        let mut progress = Progress {
            cursor,
            total_estimate: 3,
            pending,
            ..Progress::default()
        };
        progress.done(&execution(1), Ok(Effect::Applied));
        progress.done(&execution(1), Ok(Effect::Applied));
        progress.done(&execution(3), Err("rejected".into()));
        let read: Progress = read(Some(&payloads(json(&progress)))).expect("progress round-trips");
        assert_eq!(read, progress);
        assert_eq!((read.success_count, read.error_count), (1, 1));
        assert_eq!(read.pending, [execution(2)]);
        let stats: Stats = serde_json::from_str(r#"{"NumSuccess":2,"NumFailure":1}"#).expect("stats");
        assert_eq!(
            stats,
            Stats {
                num_success: 2,
                num_failure: 1
            }
        );
    }
}
