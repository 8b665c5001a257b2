//! The test oracle's record of the responses that clients and workers received.
//!
//! # Contract
//! The ledger holds only what was observed from outside the server. The invariants compare it with later responses and
//! with the final state. Any mismatch is a violation, which ends the run.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::schedules::ScheduleRequests;

/// The observations and violations of one run.
#[derive(Debug, Default)]
pub struct Ledger {
    pub known: Mutex<Observed>,
    violations: Mutex<Vec<String>>,
}

/// Everything that clients and workers have sent and observed.
#[derive(Debug, Default)]
pub struct Observed {
    /// The run id of each acknowledged start, by workflow id and request id.
    pub starts: BTreeMap<(String, String), String>,
    /// Workflow ids of acknowledged starts.
    pub workflows: BTreeSet<String>,
    /// Workflow ids that are guaranteed to have only one run.
    pub single_run: BTreeSet<String>,
    /// Observed runs, by run id.
    pub runs: BTreeMap<String, Run>,
    /// Workflow id and run id of the most recently observed history.
    pub latest: Option<(String, String)>,
    /// Signals sent, by workflow id and name, and whether they were acknowledged.
    pub signals: BTreeMap<(String, String), bool>,
    /// Update outcomes, by workflow id and update id.
    pub updates: BTreeMap<(String, String), String>,
    /// Workflow ids for which a reset was requested.
    pub reset: BTreeSet<String>,
    /// The run id of each acknowledged reset, by workflow id and request id.
    pub reset_runs: BTreeMap<(String, String), String>,
    /// The requests made to each schedule, by schedule id.
    pub schedules: BTreeMap<String, ScheduleRequests>,
    /// The attempts whose completions were accepted, by run id and activity id.
    pub activities: BTreeMap<(String, String), Vec<i32>>,
    /// Accepted workflow task completions, by run id and started event id.
    pub tasks: BTreeMap<(String, i64), Accepted>,
    /// When each workflow task completion was first sent, by run id and started event id.
    pub sent: BTreeMap<(String, i64), Instant>,
    /// The later of two times: when the cluster was healed, and when a node was last found not to be ready.
    pub healed_since: Option<Instant>,
}

/// The observations of one workflow run.
#[derive(Debug, Default)]
pub struct Run {
    pub workflow_id: String,
    /// Hashes of the observed events, by event id.
    pub events: BTreeMap<i64, u64>,
    /// When each event was first observed.
    pub observed: BTreeMap<i64, Instant>,
    pub closed: bool,
}

/// The accepted completions of one workflow task.
#[derive(Debug, Default)]
pub struct Accepted {
    pub times: u64,
    /// Hash of the started event that the worker saw.
    pub started: u64,
}

impl Run {
    /// Returns the highest observed event id, or 0.
    pub fn last(&self) -> i64 {
        self.events.last_key_value().map_or(0, |(id, _)| *id)
    }
}

impl Ledger {
    pub fn report_violation(&self, what: String) {
        let mut violations = self.violations.lock();
        if violations.len() < 20 {
            violations.push(what);
        }
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    pub fn has_failed(&self) -> bool {
        !self.violations.lock().is_empty()
    }
}

pub fn hash(event: &HistoryEvent) -> u64 {
    xxh3_64(&event.encode_to_vec())
}

/// Returns the immutable prefix of a history. A pending workflow task at the end may still be discarded.
pub fn settled(events: &[HistoryEvent]) -> &[HistoryEvent] {
    let open = |event: &&HistoryEvent| {
        matches!(
            event.event_type(),
            EventType::WorkflowTaskScheduled | EventType::WorkflowTaskStarted
        )
    };
    let tail = events.iter().rev().take_while(open).count();
    events.get(..events.len() - tail).unwrap_or_default()
}
