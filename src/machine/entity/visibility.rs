//! Derives a run's visibility record from its state. List and count queries search and return these records. The end of
//! each step calls [`of`] for the runs that have changed (`entity/draft/diff.rs`).

use alloc::string::String;

use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::common::v1::SearchAttributes;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_proto::time::{duration_nanos, timestamp};
use bristlecone_proto::{EntityKind, record};

use crate::activity::standalone;
use crate::entity::Run;
use crate::validate::search_attributes::with_registered_types;
use crate::workflow::successor;
use crate::{nexus, payload, stuck};

/// Returns the visibility record of a run.
pub fn of(entity: &EntityId, run: &Run) -> record::Visibility {
    let started = &run.started;
    let backoff = successor::first_backoff(run);
    let closed = !run.is_running();
    let parent = started.parent_workflow_execution.as_ref();
    let root = started.root_workflow_execution.as_ref();
    let backoff = run
        .head
        .standalone
        .as_ref()
        .map_or(backoff, |known| duration_nanos(known.start_delay.as_ref()));
    record::Visibility {
        workflow_id: entity.encoded_id.clone(),
        run_id: run.id.clone(),
        workflow_type: started.workflow_type.as_ref().map_or_default(|t| t.name.clone()),
        task_queue: task_queue(run),
        status: if standalone::is_paused(run) {
            WorkflowExecutionStatus::Paused.into()
        } else {
            run.head.status
        },
        start_time: Some(timestamp(run.start_time)),
        execution_time: Some(timestamp(run.start_time.saturating_add(backoff))),
        close_time: run.head.close_time,
        close_time_offset: if closed { run.time_offset() } else { 0 },
        // These three are set only for closed runs. Otherwise every event would rewrite the record.
        history_length: if closed { run.head.next_event_id - 1 } else { 0 },
        history_size: if closed { run.head.history_size } else { 0 },
        transitions: if closed { run.head.transitions } else { 0 },
        memo: run.fields.memo.clone(),
        search_attributes: search_attributes(entity.kind(), run),
        parent_workflow_id: parent.map_or_default(|e| e.workflow_id.clone()),
        parent_run_id: parent.map_or_default(|e| e.run_id.clone()),
        root_workflow_id: root.map_or_else(|| entity.encoded_id.clone(), |e| e.workflow_id.clone()),
        root_run_id: root.map_or_else(|| run.id.clone(), |e| e.run_id.clone()),
        priority_key: run.head.listed_priority_key,
        fairness_key: run.head.listed_fairness_key.clone(),
    }
}

/// Returns the priority key and fairness key of a workflow or a standalone activity. Unset ones are 0 and empty.
pub(super) fn priority_keys(run: &Run) -> (i32, &str) {
    let priority = match run.head.standalone.as_deref() {
        Some(known) => {
            let pending = run.activities.iter().next().map(|(_, pending)| pending);
            pending
                .or(known.closed.as_ref())
                .and_then(|activity| activity.priority.as_ref())
        }
        None => run.head.priority.as_ref(),
    };
    priority.map_or((0, ""), |priority| {
        (priority.priority_key, priority.fairness_key.as_str())
    })
}

/// Returns the run's task queue. A standalone activity's queue may have changed since it was started.
fn task_queue(run: &Run) -> String {
    match standalone::latest(run) {
        Some(activity) => activity.task_queue.clone(),
        None => run
            .started
            .task_queue
            .as_ref()
            .map_or_default(|queue| queue.name.clone()),
    }
}

/// Returns the run's search attributes plus the system ones. Standalone activities and Nexus operations get a
/// namespace division, which hides them from workflow queries. Closed runs report the count and size of their
/// externally stored payloads.
fn search_attributes(kind: EntityKind, run: &Run) -> Option<SearchAttributes> {
    let own = with_registered_types(run.fields.search_attributes.as_ref(), &run.fields.registered_types);
    let count = run.head.external_payload_count;
    let bytes = run.head.external_payload_bytes;
    let is_external = count > 0 && !run.is_running();
    if run.head.standalone.is_none() && !is_external && run.head.stuck.is_empty() {
        return own;
    }
    let mut attributes = own.unwrap_or_default();
    stuck::add_attribute(&run.head.stuck, &mut attributes);
    let division = match kind {
        EntityKind::Workflow | EntityKind::Schedule => None,
        EntityKind::Activity => Some(standalone::DIVISION),
        EntityKind::NexusOperation => {
            nexus::standalone::add_search_attributes(run, &mut attributes.indexed_fields);
            Some(nexus::standalone::DIVISION)
        }
    };
    if let Some(division) = division {
        attributes
            .indexed_fields
            .insert("TemporalNamespaceDivision".into(), payload::keyword(division));
    }
    if is_external {
        attributes
            .indexed_fields
            .insert("TemporalExternalPayloadCount".into(), payload::int(count));
        attributes
            .indexed_fields
            .insert("TemporalExternalPayloadSizeBytes".into(), payload::int(bytes));
    }
    Some(attributes)
}
