//! Script commands for time skipping.
//!
//! The settings are `skip=on` or `skip=off`, with `skips=2` for the limit, `forward=1h` and `forward-id=f` for a
//! fast-forward, `forward-all` to propagate that, and `alone` to disable propagation. `fast-forward` reads the state of
//! the fast-forward. `clock` prints the current run's virtual time, the times of its latest events, and the real times
//! at which its tasks were queued.

use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::temporal::api::common::v1::{FastForwardConfig, TimeSkippingConfig, WorkflowExecution};
use bristlecone_proto::temporal::api::workflowservice::v1::PollWorkflowExecutionTimeSkippingRequest;
use bristlecone_proto::time::{RealTime, nanos};

use super::{Commands, Line, duration, entity_of};
use crate::shell::print::time;

impl Commands {
    pub fn clock(&self, line: &Line) -> String {
        let id = entity_of(line);
        let entity = self.shell.with_all_runs(&id).expect("a workflow of that id");
        let run = entity.current().expect("a current run");
        let batch = self
            .shell
            .store(&id)
            .and_then(|store| store.batches(&run.id).pop())
            .unwrap_or_default();
        let events = batch
            .iter()
            .flat_map(|event| &event.event_time)
            .map(|at| time(nanos(at)));
        let events = events.collect::<Vec<_>>().join(" ");
        let now = time(run.virtual_time(RealTime(self.shell.now)));
        let offered = self.shell.offered(&id);
        let tasks: String = offered
            .keys()
            .map(|key| format!(", task queued at {}", time(key.scheduled)))
            .collect();
        format!("virtual time {now}, last batch at {events}{tasks}\n")
    }
}

pub fn config(line: &Line) -> Option<TimeSkippingConfig> {
    let fast_forward = |nanos| FastForwardConfig {
        id: line.or("forward-id", "f"),
        duration: duration(Some(nanos)),
        enable_fast_forward_propagation: line.has("forward-all"),
    };
    Some(TimeSkippingConfig {
        enabled: line.value("skip")? == "on",
        fast_forward_config: line.nanos("forward").map(fast_forward),
        disable_propagation: line.has("alone"),
        max_session_skip_count: line.number("skips").unwrap_or(0) as i32,
    })
}

pub fn read_fast_forward(workflow_execution: Option<WorkflowExecution>) -> Kind {
    Kind::ReadFastForward(PollWorkflowExecutionTimeSkippingRequest {
        workflow_execution,
        ..Default::default()
    })
}
