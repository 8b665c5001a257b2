//! Folds workflow task events: scheduled, started, and then completed, failed or timed out.

use alloc::format;
use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::{
    TaskQueueKind, TimeoutType, VersioningBehavior, WorkflowTaskFailedCause,
};
use bristlecone_proto::temporal::api::history::v1::{
    HistoryEvent, WorkflowTaskCompletedEventAttributes, WorkflowTaskFailedEventAttributes,
    WorkflowTaskScheduledEventAttributes, WorkflowTaskStartedEventAttributes, WorkflowTaskTimedOutEventAttributes,
};
use bristlecone_proto::temporal::api::workflow::v1::ResetPointInfo;
use bristlecone_proto::temporal::api::workflow::v1::versioning_override::Override;

use super::builds::Builds;
use super::fields::set_attribute;
use crate::context::Limits;
use crate::entity::Run;
use crate::payload;
use crate::workflow::command::cause_name;

/// Sets the run's pending workflow task.
pub fn scheduled(run: &mut Run, event: &HistoryEvent, a: &WorkflowTaskScheduledEventAttributes) {
    let sticky = a
        .task_queue
        .as_ref()
        .is_some_and(|queue| queue.kind() == TaskQueueKind::Sticky);
    run.head.first_task_backoff_until = None;
    run.head.awaits_parent = false;
    run.head.workflow_task = Some(record::WorkflowTask {
        scheduled_event_id: event.event_id,
        attempt: a.attempt,
        scheduled_time: event.event_time,
        original_scheduled_time: event.event_time,
        start_to_close_timeout: a.start_to_close_timeout,
        queue: a.task_queue.clone(),
        schedule_to_start_timeout: if sticky {
            run.head
                .sticky
                .as_ref()
                .and_then(|sticky| sticky.schedule_to_start_timeout)
        } else {
            None
        },
        priority: run.head.priority.clone(),
        ..record::WorkflowTask::default()
    });
}

/// Marks the pending workflow task as started.
pub fn started(run: &mut Run, event: &HistoryEvent, a: &WorkflowTaskStartedEventAttributes) {
    let Some(task) = &mut run.head.workflow_task else {
        return;
    };
    task.started_event_id = event.event_id;
    task.started_time = event.event_time;
    task.request_id.clone_from(&a.request_id);
    task.identity.clone_from(&a.identity);
    task.started_event = Some(event.clone());
}

/// Clears the pending workflow task and its failure counters, and records the worker's build.
pub fn completed(
    run: &mut Run,
    event: &HistoryEvent,
    a: &WorkflowTaskCompletedEventAttributes,
    limits: &Limits,
    builds: &mut Builds,
) {
    let head = &mut run.head;
    head.previous_started_time = head.workflow_task.take().and_then(|task| task.started_time);
    head.next_workflow_task_attempt = 1;
    head.workflow_task_problems = 0;
    head.last_problem.clear();
    head.close_attempted = false;
    head.previous_started_event_id = a.started_event_id;
    head.worker_version.clone_from(&a.worker_version);
    copy_versioning(head, a);
    set_attribute(run, REPORTED_PROBLEMS, None);
    let is_new_build = add_reset_point(run, event, a, limits);
    builds.record_build(run, a, limits);
    if is_new_build && !a.binary_checksum.is_empty() {
        builds.record_checksums(run);
    }
}

/// Copies the versioning behavior and deployment that the worker reported to the run. If the run was moving to that
/// version, the move (its *version transition*) ends. A one-time override that names the version is removed.
fn copy_versioning(head: &mut record::Head, a: &WorkflowTaskCompletedEventAttributes) {
    let has_behavior = a.versioning_behavior != VersioningBehavior::Unspecified as i32;
    if let Some(versioning) = &mut head.versioning {
        versioning
            .version_transition
            .take_if(|transition| match &transition.deployment_version {
                // The run is moving to unversioned workers. Such a worker may name a deployment, but its event never
                // has a behavior, so recognize it by that.
                None if !has_behavior => true,
                target => *target == a.deployment_version,
            });
        versioning.versioning_override.take_if(|current| {
            let Some(Override::OneTime(once)) = &current.r#override else {
                return false;
            };
            once.target_deployment_version == a.deployment_version
        });
    }
    if !has_behavior {
        if let Some(versioning) = &mut head.versioning {
            versioning.behavior = a.versioning_behavior;
            versioning.deployment_version = None;
            versioning.version.clear();
        }
        return;
    }
    let versioning = head.versioning.get_or_insert_default();
    versioning.behavior = a.versioning_behavior;
    versioning.deployment_version.clone_from(&a.deployment_version);
    // Older tools display this deprecated field.
    let version = a.deployment_version.as_ref();
    versioning.version = version.map_or_default(|v| format!("{}.{}", v.deployment_name, v.build_id));
}

/// Adds a reset point if this is the first completion by the worker's build. Returns whether it added one.
fn add_reset_point(
    run: &mut Run,
    event: &HistoryEvent,
    a: &WorkflowTaskCompletedEventAttributes,
    limits: &Limits,
) -> bool {
    let build_id = match (&a.deployment_version, &a.worker_version) {
        (Some(version), _) => &version.build_id,
        (None, Some(version)) => &version.build_id,
        (None, None) => "",
    };
    let resettable = run.children.is_empty() && run.external_cancels.is_empty() && run.external_signals.is_empty();
    let points = &mut run.head.auto_reset_points.get_or_insert_default().points;
    if points
        .iter()
        .any(|point| point.binary_checksum == a.binary_checksum && point.build_id == *build_id)
    {
        return false;
    }
    points.push(ResetPointInfo {
        build_id: build_id.into(),
        binary_checksum: a.binary_checksum.clone(),
        run_id: run.id.clone(),
        first_workflow_task_completed_id: event.event_id,
        create_time: event.event_time,
        expire_time: None,
        resettable,
    });
    let excess = points.len().saturating_sub(limits.reset_points_max);
    points.drain(..excess);
    true
}

/// Folds a WorkflowTaskFailed event.
pub fn failed_event(run: &mut Run, a: &WorkflowTaskFailedEventAttributes, limits: &Limits) {
    record_cause(run, a.cause());
    failed(run, a.cause(), limits);
}

/// Applies the failure of an attempt after the first, which has no event.
pub fn retry_failed(run: &mut Run, cause: WorkflowTaskFailedCause, limits: &Limits) {
    if is_missing_cause(run) {
        record_cause(run, cause);
    }
    failed(run, cause, limits);
}

/// Applies the timeout of an attempt after the first, which has no event.
pub fn retry_timed_out(run: &mut Run, limits: &Limits) {
    if is_missing_cause(run) {
        run.head.last_problem = TIMED_OUT.into();
    }
    not_completed(run, true, limits);
}

/// Returns whether the server itself failed the first attempt. The recorded cause then says nothing about why the
/// retries fail, so the caller replaces it.
fn is_missing_cause(run: &Run) -> bool {
    run.head.last_problem.ends_with("ForceCloseCommand")
}

fn record_cause(run: &mut Run, cause: WorkflowTaskFailedCause) {
    if is_problem(cause) {
        run.head.last_problem = format!(
            "category=WorkflowTaskFailed,cause=WorkflowTaskFailedCause{}",
            cause_name(cause)
        );
    }
}

/// Applies a workflow task failure, whether or not an event was written for it.
pub fn failed(run: &mut Run, cause: WorkflowTaskFailedCause, limits: &Limits) {
    not_completed(run, is_problem(cause), limits);
    match cause {
        WorkflowTaskFailedCause::ResetWorkflow | WorkflowTaskFailedCause::FailoverCloseCommand => {
            run.head.next_workflow_task_attempt = 1;
        }
        WorkflowTaskFailedCause::UnhandledCommand => run.head.close_attempted = true,
        _ => {}
    }
}

/// Returns whether a failure counts against the workflow. A pause only cancels a task that no worker has seen.
fn is_problem(cause: WorkflowTaskFailedCause) -> bool {
    cause != WorkflowTaskFailedCause::WorkflowPauseRequestedBeforeTaskStarted
}

/// Folds a WorkflowTaskTimedOut event.
pub fn timed_out_event(run: &mut Run, a: &WorkflowTaskTimedOutEventAttributes, limits: &Limits) {
    if a.timeout_type() == TimeoutType::StartToClose {
        run.head.last_problem = TIMED_OUT.into();
    }
    not_completed(run, a.timeout_type() != TimeoutType::ScheduleToStart, limits);
}

/// Clears a workflow task that failed or timed out, and sets the attempt number of the next one.
///
/// If the run was sticky or `count_attempt` is false, the next task is attempt 1 on the normal queue. Otherwise the
/// attempt number increases, and that attempt's events are not written until it completes.
pub fn not_completed(run: &mut Run, count_attempt: bool, limits: &Limits) {
    let head = &mut run.head;
    let Some(task) = head.workflow_task.take() else { return };
    if task.started_event_id != 0 {
        head.close_attempted = false;
    }
    let was_sticky = head.sticky.take().is_some();
    if count_attempt && !was_sticky {
        head.next_workflow_task_attempt = task.attempt.max(1).saturating_add(1);
        head.workflow_task_problems = head.workflow_task_problems.saturating_add(1);
        head.workflow_task_stamp = head.workflow_task_stamp.wrapping_add(1);
    } else {
        head.next_workflow_task_attempt = 1;
    }
    report_problems(run, limits);
}

const TIMED_OUT: &str = "category=WorkflowTaskTimedOut,cause=WorkflowTaskTimedOutCauseStartToClose";
const REPORTED_PROBLEMS: &str = "TemporalReportedProblems";

/// Sets the search attribute that shows why the run's workflow task last failed or timed out, once that has happened
/// `problems_reported_from` times in a row.
pub fn report_problems(run: &mut Run, limits: &Limits) {
    let threshold = limits.problems_reported_from;
    if threshold > 0 && run.head.workflow_task_problems >= threshold {
        let words: Vec<&str> = run.head.last_problem.split(',').collect();
        let problems = payload::keyword_list(&words);
        set_attribute(run, REPORTED_PROBLEMS, Some(problems));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::versioning::parse;
    use bristlecone_proto::temporal::api::workflow::v1::DeploymentVersionTransition;

    #[test]
    fn an_unversioned_worker_that_names_a_deployment_ends_the_transition_to_unversioned_workers() {
        let ends = |target: &str, behavior: VersioningBehavior| {
            let mut head = record::Head::default();
            let transition = DeploymentVersionTransition {
                deployment_version: parse(target),
                ..Default::default()
            };
            head.versioning.get_or_insert_default().version_transition = Some(transition);
            let completed = WorkflowTaskCompletedEventAttributes {
                deployment_version: parse("shop:1"),
                versioning_behavior: behavior.into(),
                ..Default::default()
            };
            copy_versioning(&mut head, &completed);
            head.versioning
                .is_some_and(|versioning| versioning.version_transition.is_none())
        };
        assert!(ends("", VersioningBehavior::Unspecified));
        assert!(!ends("", VersioningBehavior::AutoUpgrade));
        assert!(!ends("shop:2", VersioningBehavior::Unspecified));
        assert!(ends("shop:1", VersioningBehavior::AutoUpgrade));
    }
}
