//! Reads runs from one shell in order to import them into another, as a migration or a restore does.

use bristlecone_proto::entity::{ImportRun, RunState};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};

use super::Shell;

impl Shell {
    /// Returns an empty shell with the same settings, which generates other ids.
    pub fn another_cluster(&self) -> Self {
        Self {
            now: self.now,
            limits: self.limits.clone(),
            inputs: self.inputs + (1 << 32),
            ..Self::default()
        }
    }

    /// Returns the stored state of a run, and its batches from the one that has the event `from`.
    pub fn export(&self, workflow_id: &str, run_id: &str, from: i64) -> ImportRun {
        let entity = self.with_all_runs(workflow_id).expect("a workflow of that id");
        let run = if run_id.is_empty() {
            entity.current().expect("a current run")
        } else {
            &*entity.runs[run_id]
        };
        let is_wanted = |events: &Vec<HistoryEvent>| events.last().is_some_and(|last| last.event_id >= from);
        let batches = self.entities[workflow_id]
            .store
            .batches(&run.id)
            .into_iter()
            .filter(is_wanted);
        let state = RunState {
            next_event_id: run.head.next_event_id,
            transitions: run.head.transitions,
            is_current: entity.current().is_some_and(|current| current.id == run.id),
            activities: run.activities.iter().map(|(_, activity)| activity.clone()).collect(),
            workflow_task: run.head.workflow_task.clone(),
            buffered_events: run.buffered.iter().map(|(_, event)| event.clone()).collect(),
            request_ids: run.head.request_ids.clone(),
            signal_request_ids: run.signal_requests.iter().map(|(id, _)| id.clone()).collect(),
            versioning: run.head.versioning.clone(),
            reset_run_id: run.head.reset_run_id.clone(),
            cancel_request_id: run.head.cancel_request_id.clone(),
            callbacks: run.callbacks.iter().map(|(_, callback)| callback.clone()).collect(),
            start_time: run.head.reset_start_time,
        };
        let batches = batches.map(|events| History { events }).collect();
        ImportRun {
            run_id: run.id.clone(),
            batches,
            state: Some(state),
            ..ImportRun::default()
        }
    }
}
