//! How far a job has come, as its heartbeats, its result and its memo tell it.

use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads, WorkflowExecution};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Names as the original server has them, for tools that read heartbeats and memos.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Progress {
    /// Where the scan continues after the current page. `None` for a job that names its executions, and in heartbeats of
    /// earlier versions, which paged through a listing.
    pub cursor: Option<Cursor>,
    pub current_page: u64,
    /// Executions that there were at the beginning.
    pub total_estimate: i64,
    pub success_count: i64,
    pub error_count: i64,
    /// Of the current page: what is not done yet.
    pub pending: Vec<Target>,
    /// There is no page after the current one.
    pub is_last: bool,
}

/// The position of a job's scan; see `Scan` and `ScanPosition` in `node.proto`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Cursor {
    pub slot: u32,
    pub workflow_id: String,
    pub sort_key: Vec<u8>,
    /// Unix nanoseconds: workflows that started later are not the job's.
    pub started_until: i64,
}

/// An execution to operate on. Earlier versions wrote the first two fields as a JSON array, which reads the same.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Target {
    pub workflow_id: String,
    pub run_id: String,
    /// Its start in Unix nanoseconds, if a scan found it open: another run may have taken its place since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_since: Option<i64>,
}

impl Target {
    pub fn execution(&self) -> WorkflowExecution {
        WorkflowExecution { workflow_id: self.workflow_id.clone(), run_id: self.run_id.clone() }
    }
}

/// What became of a finished job, in its memo.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Stats {
    pub num_success: i64,
    pub num_failure: i64,
}

impl Progress {
    /// Notes that an execution of the current page is done with.
    pub fn done(&mut self, target: &Target, succeeded: bool) {
        let Some(place) = self.pending.iter().position(|pending| pending == target) else { return };
        self.pending.swap_remove(place);
        if succeeded {
            self.success_count += 1;
        } else {
            self.error_count += 1;
        }
    }
}

/// A value in JSON, as the default converters of SDKs encode it.
pub fn json<T: Serialize>(value: &T) -> Payload {
    let data = serde_json::to_vec(value).expect("texts and numbers can be written as JSON");
    let encoding = ("encoding".to_owned(), Bytes::from_static(b"json/plain"));
    Payload { metadata: [encoding].into_iter().collect(), data: data.into(), ..Payload::default() }
}

pub fn payloads(payload: Payload) -> Payloads {
    Payloads { payloads: vec![payload] }
}

/// The value of the first payload, if it is one of these.
pub fn read<T: DeserializeOwned>(payloads: Option<&Payloads>) -> Option<T> {
    read_one(payloads?.payloads.first())
}

pub fn read_one<T: DeserializeOwned>(payload: Option<&Payload>) -> Option<T> {
    serde_json::from_slice(&payload?.data).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_written_and_read_and_each_execution_counts_once() {
        let execution = |n: u8| Target { workflow_id: format!("w{n}"), run_id: "r".into(), open_since: None };
        let pending = (1..=3).map(execution).collect();
        let cursor = Some(Cursor { sort_key: vec![0, 255], ..Cursor::default() });
        let mut progress = Progress { cursor, total_estimate: 3, pending, ..Progress::default() };
        progress.done(&execution(1), true);
        progress.done(&execution(1), true);
        progress.done(&execution(3), false);
        let read: Progress = read(Some(&payloads(json(&progress)))).expect("it was written so");
        assert_eq!(read, progress);
        assert_eq!((read.success_count, read.error_count), (1, 1));
        assert_eq!(read.pending, [execution(2)]);
        let earlier = r#"{"PageToken":[1],"CurrentPage":1,"Pending":[["w2","r"]],"IsLast":false}"#;
        let earlier: Progress = serde_json::from_str(earlier).expect("the form of earlier versions");
        assert_eq!((earlier.pending, earlier.cursor), (vec![execution(2)], None));
        let stats: Stats = serde_json::from_str(r#"{"NumSuccess":2,"NumFailure":1}"#).expect("stats");
        assert_eq!(stats, Stats { num_success: 2, num_failure: 1 });
    }
}
