//! Standalone activities, which a client starts directly, without a workflow.
//!
//! # Contract
//! Each activity id is a separate entity. Each start creates a run with one pending activity and no workflow task. This
//! lets standalone activities reuse the workflow code for attempts, timeouts, heartbeats, cancellation, task rows,
//! deadlines, visibility and retention. The differences are:
//!
//! | Workflow activity | Standalone activity |
//! |---|---|
//! | scheduled by a command | `start` creates the run, whose first event stores the request |
//! | closed by an event | `record_outcome` closes the run and stores the outcome in the run's head |
//! | a workflow task delivers the outcome | clients long-poll until the run closes |
//!
//! The history contains only the first event. `Draft::add_event` passes all later events to `record_outcome`.

pub(crate) mod attach;
mod describe;
mod end;
mod operator;
mod outcome;

use alloc::format;
use alloc::string::{String, ToString};

use bristlecone_proto::entity::{EntityId, Poll, Rejection, Reply, reply::Kind as ReplyKind};
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::command::v1::ScheduleActivityTaskCommandAttributes;
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::enums::v1::{
    ActivityIdConflictPolicy as Conflict, ActivityIdReusePolicy as Reuse, WorkflowExecutionStatus as Status,
};
use bristlecone_proto::temporal::api::errordetails::v1::ActivityExecutionAlreadyStartedFailure;
use bristlecone_proto::temporal::api::history::v1::{
    ActivityTaskScheduledEventAttributes, WorkflowExecutionStartedEventAttributes,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    StartActivityExecutionRequest, StartActivityExecutionResponse,
};
use bristlecone_proto::time::{duration_nanos, timestamp};
use bristlecone_proto::{EntityKind, over_limit, record};

use super::start as attempt;
use crate::Step;
use crate::callback::{self, Subject};
use crate::context::Limits;
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::validate;
use crate::workflow::new_run::{self, NewRun};
use crate::workflow::start::policy::start_request_id;
use crate::workflow::{fold, routing};

pub(crate) use describe::describe;
pub use describe::status;
pub(crate) use end::{delete, request_cancel, terminate};
pub(crate) use operator::{apply_reset, is_paused, pause, reset, unpause, update_options};
pub(crate) use outcome::record_outcome;

/// The `TemporalNamespaceDivision` value of standalone activities in the visibility index.
pub const DIVISION: &str = "activity.activity";
/// The id of the run's only event, which also serves as the activity's scheduled event id.
const SCHEDULED_EVENT_ID: i64 = 1;

/// Returns the rejection for an unknown activity id or run, or for a response to an attempt that is no longer current.
pub(crate) fn not_found(entity: &EntityId) -> Rejection {
    let id = entity.business_id();
    reply::not_found(format!("activity not found for ID: {id}"))
}

/// Builds the attributes of the scheduled event that a workflow's activity would have.
pub(crate) fn scheduled(run: &Run, activity: &record::Activity) -> ActivityTaskScheduledEventAttributes {
    ActivityTaskScheduledEventAttributes {
        activity_id: activity.activity_id.clone(),
        activity_type: Some(activity_type(run)),
        task_queue: run.started.task_queue.clone(),
        header: run.started.header.clone(),
        input: run.started.input.clone(),
        schedule_to_close_timeout: activity.schedule_to_close_timeout,
        schedule_to_start_timeout: activity.schedule_to_start_timeout,
        start_to_close_timeout: activity.start_to_close_timeout,
        heartbeat_timeout: activity.heartbeat_timeout,
        retry_policy: activity.retry_policy.clone(),
        priority: activity.priority.clone(),
        ..ActivityTaskScheduledEventAttributes::default()
    }
}

/// Returns the run's activity, whether it is pending or closed.
pub(crate) fn latest(run: &Run) -> Option<&record::Activity> {
    let stored = run.head.standalone.as_deref()?;
    run.activities.get(&SCHEDULED_EVENT_ID).or(stored.closed.as_ref())
}

/// Records the worker that has started an attempt, if the run is a standalone activity. The transition must have begun.
pub(super) fn note_poll(draft: &mut Draft<'_>, run_id: &str, poll: &Poll) {
    if let Some(stored) = stored_mut(draft, run_id) {
        stored.last_worker = poll.worker.as_deref().cloned();
    }
}

/// Records the authenticated caller that reports on an attempt, if the run is a standalone activity. The transition
/// must have begun.
pub(super) fn note_report(draft: &mut Draft<'_>, run_id: &str) {
    if let Some((principal, stored)) = draft.principal().zip(stored_mut(draft, run_id)) {
        stored.last_worker.get_or_insert_default().principal = Some(principal.clone());
    }
}

/// Returns a standalone activity's state for a change, or `None` for a workflow.
fn stored_mut<'d>(draft: &'d mut Draft<'_>, run_id: &str) -> Option<&'d mut record::Standalone> {
    if !draft.id().kind().is_standalone_activity() {
        return None;
    }
    draft.run_mut(run_id).head.standalone.as_deref_mut()
}

fn activity_type(run: &Run) -> bristlecone_proto::temporal::api::common::v1::ActivityType {
    let name = run.started.workflow_type.as_ref().map_or_default(|t| t.name.clone());
    bristlecone_proto::temporal::api::common::v1::ActivityType { name }
}

/// Handles `StartActivityExecution`.
///
/// | Current run | Outcome |
/// |---|---|
/// | started by this request id, or has it attached | returns that run |
/// | none | starts a new run |
/// | open | attaches to that run if the conflict policy is `USE_EXISTING`, otherwise `ALREADY_EXISTS` |
/// | closed | starts a new run if the reuse policy allows it, otherwise `ALREADY_EXISTS` |
pub(crate) fn start(mut draft: Draft<'_>, request: &StartActivityExecutionRequest) -> Step {
    let request = &mut request.clone();
    let command = match validate_request(&draft, request) {
        Ok(command) => command,
        Err(rejection) => return draft.reject(rejection),
    };
    let request_id = if request.request_id.is_empty() {
        draft.new_id()
    } else {
        request.request_id.clone()
    };
    if let Some(record) = draft.record().filter(|record| !record.current_run_id.is_empty()) {
        let current = record.current_run_id.clone();
        if record.request_ids.contains_key(&request_id) {
            if request.request_eager_execution
                && let Some(reply) = eager_task(&draft, &current, &request_id)
            {
                return draft.unchanged(reply);
            }
            return draft.unchanged(started(current, false));
        }
        match decide(record, request) {
            Ok(false) => {
                let attachment = attach::Attachment {
                    options: request.on_conflict_options.unwrap_or_default(),
                    request_id: &request_id,
                    links: &request.links,
                    callbacks: &request.completion_callbacks,
                    subject: Subject::Activity,
                };
                return attach::attach(draft, &current, attachment, started(current.clone(), false));
            }
            Ok(true) => {}
            Err(rejection) => return draft.reject(rejection),
        }
    }
    let run_id = draft.new_run_id();
    request.request_eager_execution &= may_start_eagerly(&draft, request, &command);
    draft.create_run(new_run(request, &command, &run_id, request_id.clone()));
    schedule(&mut draft, request, &command, &run_id);
    let principal = draft.principal();
    if let Some(stored) = stored_mut(&mut draft, &run_id) {
        stored.started_by = principal.cloned();
    }
    if request.request_eager_execution {
        let poll = Poll {
            request_id: request_id.clone(),
            identity: request.identity.clone(),
            ..Poll::default()
        };
        attempt::mark_started(&mut draft, &run_id, SCHEDULED_EVENT_ID, &poll);
        super::silent::after_start(&mut draft, &run_id, SCHEDULED_EVENT_ID);
        note_report(&mut draft, &run_id);
    }
    let reply = eager_task(&draft, &run_id, &request_id).unwrap_or_else(|| started(run_id, true));
    draft.finish(reply)
}

/// Returns whether the caller may run the first attempt. An eager start must not bypass a start delay, a limit on the
/// task queue, or the queue's routing to a deployment version.
fn may_start_eagerly(
    draft: &Draft<'_>,
    request: &StartActivityExecutionRequest,
    command: &ScheduleActivityTaskCommandAttributes,
) -> bool {
    let ctx = draft.ctx();
    let queue = command.task_queue.as_ref().map_or("", |queue| &queue.name);
    ctx.limits.eager_activities
        && duration_nanos(request.start_delay.as_ref()) == 0
        && !ctx.namespaces.has_dispatch_limit(&draft.id().namespace_id, queue)
        && routing::target(draft, TaskKind::Activity, queue, "").version.is_empty()
}

/// Returns the attempt that this request started eagerly, unless the attempt has ended or a heartbeat shows that the
/// caller has received it.
fn eager_task(draft: &Draft<'_>, run_id: &str, request_id: &str) -> Option<Reply> {
    let activity = draft.get(run_id)?.activities.get(&SCHEDULED_EVENT_ID)?;
    if activity.request_id != request_id || activity.last_heartbeat_time.is_some() {
        return None;
    }
    let task = attempt::started(draft, run_id, SCHEDULED_EVENT_ID, None)?;
    Some(reply::of(ReplyKind::ActivityStarted(task.into())))
}

fn started(run_id: String, started: bool) -> Reply {
    let response = StartActivityExecutionResponse {
        run_id,
        started,
        ..StartActivityExecutionResponse::default()
    };
    reply::of(ReplyKind::StartStandalone(response.into()))
}

/// Applies the id conflict and reuse policies. Returns `true` to start a new run, and `false` to use the open one.
fn decide(record: &record::Entity, request: &StartActivityExecutionRequest) -> Result<bool, Rejection> {
    let allowed = match record.current_status() {
        Status::Running | Status::Paused => match request.id_conflict_policy() {
            Conflict::UseExisting => return Ok(false),
            Conflict::Fail | Conflict::Unspecified => false,
        },
        status => match request.id_reuse_policy() {
            Reuse::Unspecified | Reuse::AllowDuplicate => true,
            Reuse::AllowDuplicateFailedOnly => {
                matches!(
                    status,
                    Status::Failed | Status::Canceled | Status::Terminated | Status::TimedOut
                )
            }
            Reuse::RejectDuplicate => false,
        },
    };
    if allowed {
        return Ok(true);
    }
    let detail = ActivityExecutionAlreadyStartedFailure {
        start_request_id: start_request_id(record),
        run_id: record.current_run_id.clone(),
    };
    Err(reply::with_detail(
        reply::code::ALREADY_EXISTS,
        "activity execution already started",
        &detail,
    ))
}

fn new_run(
    request: &StartActivityExecutionRequest,
    command: &ScheduleActivityTaskCommandAttributes,
    run_id: &str,
    request_id: String,
) -> NewRun {
    let name = request.activity_type.as_ref().map_or_default(|t| t.name.clone());
    let attributes = WorkflowExecutionStartedEventAttributes {
        workflow_type: Some(WorkflowType { name }),
        task_queue: command.task_queue.clone(),
        input: request.input.clone(),
        header: request.header.clone(),
        identity: request.identity.clone(),
        original_execution_run_id: run_id.to_string(),
        first_execution_run_id: run_id.to_string(),
        attempt: 1,
        search_attributes: new_run::search_attributes(request.search_attributes.clone()),
        priority: request.priority.clone(),
        completion_callbacks: request.completion_callbacks.clone(),
        workflow_id: EntityKind::Activity.encode(&request.activity_id),
        eager_execution_accepted: request.request_eager_execution,
        propagated_nexus_serialization_context: request.propagated_nexus_serialization_context.clone(),
        ..WorkflowExecutionStartedEventAttributes::default()
    };
    NewRun {
        run_id: run_id.to_string(),
        request_id,
        attributes,
        user_metadata: request.user_metadata.clone(),
        links: request.links.clone(),
    }
}

/// Schedules the activity of a new run. It is offered immediately, or after the start delay.
fn schedule(
    draft: &mut Draft<'_>,
    request: &StartActivityExecutionRequest,
    command: &ScheduleActivityTaskCommandAttributes,
    run_id: &str,
) {
    let now = draft.now();
    let delay = duration_nanos(request.start_delay.as_ref());
    let limits = draft.ctx().limits;
    let run = draft.run_mut(run_id);
    let head = record::Standalone {
        start_delay: if delay > 0 { request.start_delay } else { None },
        ..record::Standalone::default()
    };
    run.head.standalone = Some(head.into());
    // Store the priority only on the activity. If the run had a priority too, the activity would inherit it after an
    // operator cleared the activity's own priority.
    run.head.priority = None;
    let attributes = ActivityTaskScheduledEventAttributes {
        activity_id: command.activity_id.clone(),
        activity_type: command.activity_type.clone(),
        task_queue: command.task_queue.clone(),
        schedule_to_close_timeout: command.schedule_to_close_timeout,
        schedule_to_start_timeout: command.schedule_to_start_timeout,
        start_to_close_timeout: command.start_to_close_timeout,
        heartbeat_timeout: command.heartbeat_timeout,
        retry_policy: command.retry_policy.clone(),
        priority: command.priority.clone(),
        ..ActivityTaskScheduledEventAttributes::default()
    };
    let event = fold::start::first_event(run);
    fold::activity::scheduled(run, &event, &attributes, SCHEDULED_EVENT_ID, limits);
    if delay > 0
        && let Some(activity) = run.activities.get_mut(&SCHEDULED_EVENT_ID)
    {
        activity.offered = false;
        activity.first_scheduled_time = Some(timestamp(now.saturating_add(delay)));
        activity.scheduled_time = activity.first_scheduled_time;
    }
}

/// Validates the request and converts it to a command, with default timeouts and retry policy filled in.
fn validate_request(
    draft: &Draft<'_>,
    request: &mut StartActivityExecutionRequest,
) -> Result<ScheduleActivityTaskCommandAttributes, Rejection> {
    let ctx = draft.ctx();
    let command = ScheduleActivityTaskCommandAttributes {
        activity_id: request.activity_id.clone(),
        activity_type: request.activity_type.clone(),
        task_queue: request.task_queue.clone(),
        schedule_to_close_timeout: request.schedule_to_close_timeout,
        schedule_to_start_timeout: request.schedule_to_start_timeout,
        start_to_close_timeout: request.start_to_close_timeout,
        heartbeat_timeout: request.heartbeat_timeout,
        retry_policy: request.retry_policy.clone(),
        priority: request.priority.clone(),
        ..ScheduleActivityTaskCommandAttributes::default()
    };
    // There is no workflow, so there is no run timeout (0) and no workflow task queue.
    let command = validate::activity::complete(&command, 0, validate::NO_PARENT_QUEUE, ctx.limits)
        .map_err(reply::invalid_argument)?;
    request.start_delay = validate::duration(request.start_delay.as_ref())
        .map_err(|error| reply::invalid_argument(format!("invalid StartDelay: {error}")))?;
    check_length(
        &request.request_id,
        "request ID",
        ctx.limits.id_bytes_max,
        "limit.maxIDLength",
    )?;
    check_length(
        &request.identity,
        "identity",
        ctx.limits.id_bytes_max,
        "limit.maxIDLength",
    )?;
    if !validate::payloads_fit(request.input.as_ref(), ctx.limits) {
        return Err(reply::invalid_argument(over_limit(
            "limit.blobSize.error",
            "input exceeds length limit",
        )));
    }
    validate::search_attributes::check(request.search_attributes.as_ref(), ctx).map_err(reply::invalid_argument)?;
    validate::search_attributes::check_size(request.search_attributes.as_ref(), ctx.limits)
        .map_err(reply::invalid_argument)?;
    validate::user_metadata(request.user_metadata.as_ref(), ctx.limits).map_err(reply::invalid_argument)?;
    validate::serialization_context(request.propagated_nexus_serialization_context.as_ref(), ctx.limits)
        .map_err(reply::invalid_argument)?;
    callback::check(
        &mut request.completion_callbacks,
        &mut request.links,
        Subject::Activity,
        ctx,
    )?;
    attach::check_link_count(0, &request.links, Subject::Activity, ctx.limits)?;
    if request.id_reuse_policy != request.id_reuse_policy() as i32 {
        return Err(reply::invalid_argument(format!(
            "unsupported ID reuse policy: {}",
            request.id_reuse_policy
        )));
    }
    if request.id_conflict_policy != request.id_conflict_policy() as i32 {
        let policy = request.id_conflict_policy;
        return Err(reply::invalid_argument(format!(
            "unsupported ID conflict policy: {policy}"
        )));
    }
    let options = request.on_conflict_options.as_ref();
    if options.is_some_and(|options| options.attach_completion_callbacks && !options.attach_request_id) {
        return Err(reply::invalid_argument(
            "on_conflict_options: attach_completion_callbacks requires attach_request_id to be set",
        ));
    }
    let has_nothing = request.completion_callbacks.is_empty() && request.links.is_empty();
    if options.is_some_and(|options| options.attach_request_id && has_nothing) {
        return Err(reply::invalid_argument(
            "on_conflict_options: attach_request_id requires at least one completion callback or link",
        ));
    }
    Ok(command)
}

/// Rejects a value that is longer than `limit` bytes.
pub(crate) fn check_length(value: &str, what: &str, limit: usize, setting: &str) -> Result<(), Rejection> {
    if value.len() <= limit {
        return Ok(());
    }
    Err(reply::invalid_argument(over_limit(
        setting,
        format!("{what} exceeds length limit. Length={} Limit={limit}", value.len()),
    )))
}

/// Validates the ids in a request and returns the id of the run that they refer to.
fn find(draft: &Draft<'_>, activity_id: &str, run_id: &str) -> Result<String, Rejection> {
    check_ids(activity_id, run_id, draft.ctx().limits)?;
    draft.find_run(run_id)
}

/// Validates the ids in a request for an existing activity.
pub(crate) fn check_ids(activity_id: &str, run_id: &str, limits: &Limits) -> Result<(), Rejection> {
    if activity_id.is_empty() {
        return Err(reply::invalid_argument("activity ID is required"));
    }
    check_length(activity_id, "activity ID", limits.id_bytes_max, "limit.maxIDLength")?;
    if !run_id.is_empty() && !crate::entity::ids::is_uuid(run_id) {
        return Err(reply::invalid_argument("invalid run id: must be a valid UUID"));
    }
    Ok(())
}
