//! Creates a run from its WorkflowExecutionStarted event. New runs, rebuilt runs and the loader of stored runs all use
//! it.
//!
//! A run's *fields* row has its memo and search attributes.

use alloc::boxed::Box;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::{VersioningBehavior, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowExecutionStartedEventAttributes};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionVersioningInfo;
use bristlecone_proto::time::{duration_nanos, nanos, timestamp};

use super::builds::Builds;
use crate::context::Limits;
use crate::entity::Run;
use crate::entity::rows::{Rows, Shared};
use crate::entity::tasks;
use crate::workflow::event;

/// Returns the run that `event` starts, or `None` if it is not a WorkflowExecutionStarted event. The event is not
/// counted yet, so `next_event_id` is 1.
pub fn run(id: &str, event: &HistoryEvent, limits: &Limits) -> Option<Run> {
    let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = &event.attributes else {
        return None;
    };
    let start_time = event.event_time.as_ref().map_or(0, nanos);
    let backoff = duration_nanos(started.first_workflow_task_backoff.as_ref());
    let head = record::Head {
        status: WorkflowExecutionStatus::Running.into(),
        next_event_id: 1,
        last_batch_id: 1,
        priority_levels: tasks::workflow_levels(started.task_queue.as_ref().map_or("", |queue| &queue.name), limits),
        auto_reset_points: started.prev_auto_reset_points.clone(),
        first_task_backoff_until: (backoff > 0).then(|| timestamp(start_time.saturating_add(backoff))),
        priority: started.priority.clone(),
        versioning: versioning(started),
        routing: routing(started),
        worker_version: started.source_version_stamp.clone(),
        time_skipping: super::time_skipping::started(started, start_time),
        ..record::Head::default()
    };
    let fields = record::Fields {
        memo: started.memo.clone(),
        search_attributes: started.search_attributes.clone(),
        ..record::Fields::default()
    };
    let mut run = assemble(id, event, head.into(), Arc::new(fields))?;
    if run.head.versioning.is_some() {
        let mut builds = Builds::default();
        builds.record_override(&run, limits);
        builds.store(&mut run);
    }
    Some(run)
}

/// Builds a run with nothing pending from its first event and its head and fields rows. Returns `None` if `event` is
/// not a WorkflowExecutionStarted event.
pub fn assemble(
    id: &str,
    event: &HistoryEvent,
    head: Shared<record::Head>,
    fields: Arc<record::Fields>,
) -> Option<Run> {
    let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = &event.attributes else {
        return None;
    };
    Some(Run {
        id: id.to_string(),
        started: Arc::new(started.clone()),
        start_time: head
            .reset_start_time
            .as_ref()
            .or(event.event_time.as_ref())
            .map_or(0, nanos),
        first_event_time: event.event_time.as_ref().map_or(0, nanos),
        links: event.links.clone().into(),
        user_metadata: event.user_metadata.clone().map(Arc::new),
        head,
        fields,
        activities: Rows::default(),
        timers: Rows::default(),
        children: Rows::default(),
        external_signals: Rows::default(),
        external_cancels: Rows::default(),
        nexus_operations: Rows::default(),
        buffered: Rows::default(),
        signal_requests: Rows::default(),
        updates: Rows::default(),
        cold: Rows::default(),
        callbacks: Rows::default(),
        activity_ids: Rows::default(),
        timer_ids: Rows::default(),
        due: Rows::default(),
        soft_start: None,
        admitted: Vec::new(),
        speculative: None,
        completion_pages: None,
    })
}

/// Reconstructs the run's first event as it was written.
pub fn first_event(run: &Run) -> HistoryEvent {
    let attributes = Attributes::WorkflowExecutionStartedEventAttributes((*run.started).clone());
    HistoryEvent {
        event_id: 1,
        task_id: run.task_id(1),
        links: run.links.to_vec(),
        user_metadata: run.user_metadata.as_deref().cloned(),
        ..event::new(run.first_event_time, attributes)
    }
}

/// Returns the run's override and the version that it inherited, if it has either.
fn versioning(started: &WorkflowExecutionStartedEventAttributes) -> Option<WorkflowExecutionVersioningInfo> {
    let versioning_override = started.versioning_override.clone();
    let mut info = WorkflowExecutionVersioningInfo {
        versioning_override,
        ..Default::default()
    };
    if let Some(pinned) = &started.inherited_pinned_version {
        info.set_behavior(VersioningBehavior::Pinned);
        info.deployment_version = Some(pinned.clone());
    }
    if let Some(source) = &started.inherited_auto_upgrade_info {
        info.set_behavior(VersioningBehavior::AutoUpgrade);
        info.deployment_version.clone_from(&source.source_deployment_version);
        info.revision_number = source.source_deployment_revision_number;
        info.continue_as_new_initial_versioning_behavior = source.continue_as_new_initial_versioning_behavior;
    }
    (info != WorkflowExecutionVersioningInfo::default()).then_some(info)
}

/// Returns routing state with the upgrade to a newer deployment version that the previous run declined. It matters only
/// if this run stays pinned to the same version.
fn routing(started: &WorkflowExecutionStartedEventAttributes) -> Option<Box<record::RunRouting>> {
    let stays_on_version = started.inherited_pinned_version.is_some();
    if !stays_on_version {
        return None;
    }
    let declined = started.declined_target_version_upgrade.clone()?;
    Some(Box::new(record::RunRouting {
        declined_target: Some(declined),
        ..Default::default()
    }))
}
