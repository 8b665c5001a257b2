//! Child workflows: the messages between a parent entity and a child entity.
//!
//! A start is *blocked* if a quota or a quarantine keeps it from being delivered (`entity/outbox.rs`). A *reset run* is
//! the new run that a reset creates.
//!
//! # Contract
//! ```text
//! parent                                   child
//! Initiated ── StartChild ───────────────► creates a run with no workflow task
//! Started or StartChild…Failed ◄── reply ───
//!             ── ParentRecorded ─────────► schedules the first workflow task
//! ChildWorkflow… ◄── ChildClosed ───────── its last run closes
//! any close   ── ParentClosed ───────────► is terminated or asked to cancel
//! reset of a closed run ── AwaitChild ───► if open: no change, ChildClosed follows later
//! ChildWorkflow… ◄── reply ─────────────── if closed: its outcome (`child/after_reset.rs`)
//! ```
//!
//! | Race | Result |
//! |---|---|
//! | The child closes before the parent records its start | The parent records the start, then the close |
//! | The parent closes in the step that initiates the child | `StartChild` is never sent |
//! | The parent closes while `StartChild` is in flight | The parent close policy applies; an abandoned child runs |
//! | The parent closes while `StartChild` is blocked | It is aborted, unless abandoned or inherited by a reset run |
//! | The parent is closed or deleted when the child closes | `ChildClosed` is ignored |

mod after_reset;

pub(crate) use after_reset::{await_child, await_children, on_await_reply};

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::Required;
use bristlecone_proto::entity::{
    ChildClosed, ChildStarted, EntityId, ParentClosed, ParentRecorded, Rejection, RunRef, StartChild, input,
    reply::Kind as ReplyKind,
};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::{Header, WorkflowExecution, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{
    EventType, ParentClosePolicy, StartChildWorkflowExecutionFailedCause as FailedCause, WorkflowIdConflictPolicy,
};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    ChildWorkflowExecutionCanceledEventAttributes, ChildWorkflowExecutionCompletedEventAttributes,
    ChildWorkflowExecutionFailedEventAttributes, ChildWorkflowExecutionStartedEventAttributes,
    ChildWorkflowExecutionTerminatedEventAttributes, ChildWorkflowExecutionTimedOutEventAttributes,
    StartChildWorkflowExecutionFailedEventAttributes, StartChildWorkflowExecutionInitiatedEventAttributes,
};
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionRequest;

use crate::Step;
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::entity::outbox;
use crate::workflow::cancel::{self, Cancel};
use crate::workflow::routing::inherit;
use crate::workflow::start::policy::{self, Decision};
use crate::workflow::{event, new_run, options, start, terminate, time_skipping};

// ---------------------------------------------------------------- child side

/// Handles `StartChild`: creates the child run, but leaves its first workflow task to [`parent_recorded`].
pub(crate) fn start_child(mut draft: Draft<'_>, input: &StartChild) -> Step {
    let (Some(parent), Some(child)) = (&input.parent, &input.attributes) else {
        return draft.reject(reply::invalid_argument("Request is nil."));
    };
    let request = match start::checked(&draft, &request(input, child), WorkflowIdConflictPolicy::Fail) {
        Ok(request) => request,
        Err(rejection) => return draft.reject(rejection),
    };
    let retried = draft.record().filter(|record| {
        let info = record.request_ids.get(&request.request_id);
        info.is_some_and(|info| info.event_type == EventType::WorkflowExecutionStarted as i32)
    });
    if let Some(record) = retried {
        let response = ChildStarted {
            run_id: record.current_run_id.clone(),
            first_run_id: record.first_run_id.clone(),
        };
        return draft.unchanged(reply::of(ReplyKind::ChildStarted(response)));
    }
    match policy::decide(
        &draft,
        request.workflow_id_reuse_policy(),
        request.workflow_id_conflict_policy(),
    ) {
        Ok(Decision::Create) => {}
        Ok(Decision::TerminateExisting(existing)) => {
            let run_id = draft.new_run_id();
            start::terminate_existing(&mut draft, &existing, &run_id);
            return create(draft, input, parent, request, run_id);
        }
        // A child never attaches to an existing run.
        Ok(Decision::UseExisting(existing)) => {
            let message = "Workflow execution is already running.";
            return draft.reject(reply::already_started(message, "", &existing, ""));
        }
        Err(rejection) => return draft.reject(rejection),
    }
    let run_id = draft.new_run_id();
    create(draft, input, parent, request, run_id)
}

fn create(
    mut draft: Draft<'_>,
    input: &StartChild,
    parent: &RunRef,
    request: StartWorkflowExecutionRequest,
    run_id: String,
) -> Step {
    let parent_id = match parent.entity.clone().required("StartChild.parent.entity") {
        Ok(parent_id) => parent_id,
        Err(missing) => return draft.reject(missing.into()),
    };

    let initiated = input.attributes.as_ref();
    let inherited = initiated.and_then(|initiated| initiated.time_skipping_state_propagation);
    draft.set_time_offset(time_skipping::inherited_offset(inherited.as_ref()));
    let backoff = start::first_backoff(&draft, &request);
    let mut new = start::new_run(&draft, request, run_id.clone(), backoff, false);
    new.attributes.time_skipping_config = initiated.and_then(|initiated| initiated.time_skipping_config.clone());
    new.attributes.time_skipping_state_propagation = inherited;
    new.attributes.parent_workflow_namespace = parent_id.namespace;
    new.attributes.parent_workflow_namespace_id = parent_id.namespace_id;
    new.attributes.parent_workflow_execution = Some(WorkflowExecution {
        workflow_id: parent_id.encoded_id,
        run_id: parent.run_id.clone(),
    });
    new.attributes.parent_initiated_event_id = input.initiated_event_id;
    new.attributes.root_workflow_execution.clone_from(&input.root);
    if let Some(inherited) = input.inherited.as_deref() {
        inherit::apply(inherited.clone(), &mut new.attributes);
    }
    draft.create_run(new);
    let head = &mut draft.run_mut(&run_id).head;
    head.awaits_parent = true;
    head.depth = input.depth;
    let response = ChildStarted {
        run_id: run_id.clone(),
        first_run_id: run_id,
    };
    draft.finish(reply::of(ReplyKind::ChildStarted(response)))
}

fn request(
    input: &StartChild,
    child: &StartChildWorkflowExecutionInitiatedEventAttributes,
) -> StartWorkflowExecutionRequest {
    StartWorkflowExecutionRequest {
        namespace: child.namespace.clone(),
        workflow_id: child.workflow_id.clone(),
        workflow_type: child.workflow_type.clone(),
        task_queue: child.task_queue.clone(),
        input: child.input.clone(),
        workflow_execution_timeout: child.workflow_execution_timeout,
        workflow_run_timeout: child.workflow_run_timeout,
        workflow_task_timeout: child.workflow_task_timeout,
        request_id: input.request_id.clone(),
        workflow_id_reuse_policy: child.workflow_id_reuse_policy,
        retry_policy: child.retry_policy.clone(),
        cron_schedule: child.cron_schedule.clone(),
        memo: child.memo.clone(),
        search_attributes: child.search_attributes.clone(),
        header: child.header.clone(),
        user_metadata: input.user_metadata.clone(),
        versioning_override: child.versioning_override.clone(),
        priority: input.priority.clone(),
        ..StartWorkflowExecutionRequest::default()
    }
}

/// Handles `ParentRecorded`: the child's start is now in the parent's history, so the child may begin executing.
pub(crate) fn parent_recorded(mut draft: Draft<'_>, input: &ParentRecorded) -> Step {
    let run_id = &input.run_id;
    if !draft
        .get(run_id)
        .is_some_and(|run| run.is_running() && run.head.awaits_parent)
    {
        return draft.unchanged(reply::done());
    }
    draft.begin_transition(run_id);
    draft.run_mut(run_id).head.awaits_parent = false;
    new_run::first_task(&mut draft, run_id);
    draft.finish(reply::done())
}

/// Handles `ParentClosed`: applies the parent close policy to the current run of the child's chain of runs.
pub(crate) fn parent_closed(mut draft: Draft<'_>, input: &ParentClosed) -> Step {
    let Some(parent) = &input.parent else {
        return draft.unchanged(reply::done());
    };
    // The empty id finds the current run.
    let child = draft.find_run("").ok().filter(|run_id| {
        let run = draft.run(run_id);
        let of_parent = is_parent(run, parent) || is_parent_after_reset(run, input);
        run.is_running() && of_parent && draft.belongs_to_chain(run_id, &input.first_run_id)
    });
    let Some(run_id) = child else {
        return draft.unchanged(reply::done());
    };
    match input.policy() {
        ParentClosePolicy::Abandon => draft.unchanged(reply::done()),
        ParentClosePolicy::RequestCancel => {
            let head = &draft.run(&run_id).head;
            let requested = head.cancel_requested;
            let awaits_parent = head.awaits_parent;
            if requested && !awaits_parent {
                return draft.unchanged(reply::done());
            }
            if requested {
                draft.begin_transition(&run_id);
                draft.schedule_workflow_task(&run_id);
            } else {
                let workflow_id = parent
                    .entity
                    .as_ref()
                    .map_or_default(|entity| entity.encoded_id.clone());
                let sender = WorkflowExecution {
                    workflow_id,
                    run_id: parent.run_id.clone(),
                };
                // No event of the parent initiated this cancellation, so the initiated event id is 0.
                let sender = Some((&sender, 0));
                let cancel = Cancel {
                    reason: "",
                    identity: event::SERVER,
                    request_id: "",
                    links: &[],
                    sender,
                };
                cancel::deliver(&mut draft, &run_id, &cancel);
            }
            // `ParentRecorded` may never arrive now. Stop waiting for it, so that a paused child starts when unpaused.
            draft.run_mut(&run_id).head.awaits_parent = false;
            draft.finish(reply::done())
        }
        ParentClosePolicy::Unspecified | ParentClosePolicy::Terminate => {
            terminate::by_server(&mut draft, &run_id, "by parent close policy");
            draft.finish(reply::done())
        }
    }
}

/// Returns whether `sender` is the exact run that started `run`.
pub(crate) fn is_parent(run: &Run, sender: &RunRef) -> bool {
    let parent = run.started.parent_workflow_execution.as_ref();
    is_child_of(run, sender) && parent.is_some_and(|parent| parent.run_id == sender.run_id)
}

/// Returns whether the sender is a reset run that inherited `run` as a child. The sender identifies the child by its
/// first run id, or by the initiated event id if it has not recorded the child's start yet.
fn is_parent_after_reset(run: &Run, input: &ParentClosed) -> bool {
    let named = !input.first_run_id.is_empty() || run.started.parent_initiated_event_id == input.initiated_event_id;
    named && input.parent.as_ref().is_some_and(|sender| is_child_of(run, sender))
}

/// Returns whether any run of the sender's workflow started `run`.
fn is_child_of(run: &Run, sender: &RunRef) -> bool {
    sender.entity.as_ref().is_some_and(|entity| has_parent(run, entity))
}

/// Returns whether any run of `entity` started `run`.
pub(crate) fn has_parent(run: &Run, entity: &EntityId) -> bool {
    run.started.parent_workflow_execution.as_ref().is_some_and(|parent| {
        entity.encoded_id == parent.workflow_id && entity.namespace_id == run.started.parent_workflow_namespace_id
    })
}

// ---------------------------------------------------------------- parent side

/// Handles the reply to `StartChild`: records that the child started or failed to start.
pub(crate) fn on_start_reply(
    draft: &mut Draft<'_>,
    run_id: &str,
    message: &StartChild,
    target: &EntityId,
    response: &Result<ReplyKind, Rejection>,
) {
    let id = message.initiated_event_id;
    let reset_run = run_awaiting_start(draft, run_id, id);
    let run_id = reset_run.as_deref().unwrap_or(run_id);
    // The run may have been closed or deleted in the meantime.
    let run = draft.get(run_id).filter(|run| run.is_running());
    let is_running = run.is_some();
    let child = run.and_then(|run| run.children.get(&id)).cloned();
    match (response, child) {
        (Ok(ReplyKind::ChildStarted(started)), Some(child)) if child.started_event_id == 0 => {
            draft.begin_transition(run_id);
            let header = message
                .attributes
                .as_ref()
                .and_then(|attributes| attributes.header.clone());
            add_started(draft, run_id, &child, &started.run_id, header);
            draft.schedule_workflow_task(run_id);
            send_parent_recorded(draft, run_id, target, id, &started.run_id);
        }
        (Ok(ReplyKind::ChildStarted(started)), None) if !is_running => {
            // The parent has closed. An abandoned child still needs `ParentRecorded`, or it would wait forever for its
            // first workflow task. With any other policy, `ParentClosed` ends the child's wait.
            let policy = message
                .attributes
                .as_ref()
                .map(StartChildWorkflowExecutionInitiatedEventAttributes::parent_close_policy);
            if policy == Some(ParentClosePolicy::Abandon) {
                send_parent_recorded(draft, run_id, target, id, &started.run_id);
            }
        }
        (Err(rejection), Some(child)) if child.started_event_id == 0 => {
            draft.begin_transition(run_id);
            add_failed(draft, run_id, &child, message, rejection);
            draft.schedule_workflow_task(run_id);
        }
        // Usually `ChildClosed` has overtaken this reply, so the start is already recorded.
        _ => {}
    }
}

/// Calls [`abort_if_orphaned`] for every blocked start.
pub(crate) fn abort_orphaned_starts(draft: &mut Draft<'_>) {
    for sequence in Vec::from_iter(outbox::blocked(draft).map(|(sequence, _)| sequence)) {
        abort_if_orphaned(draft, sequence);
    }
}

/// Aborts a blocked `StartChild` if no open run waits for it, and the parent close policy would end the child.
pub(crate) fn abort_if_orphaned(draft: &mut Draft<'_>, sequence: u64) {
    let Some(send) = draft.entity().sends.get(&sequence) else {
        return;
    };
    let Some(input::Kind::StartChild(start)) = send.input.as_ref().and_then(|input| input.kind.as_ref()) else {
        return;
    };
    let is_wanted = draft.get(&send.run_id).is_some_and(Run::is_running)
        || run_awaiting_start(draft, &send.run_id, start.initiated_event_id).is_some()
        || start
            .attributes
            .as_ref()
            .is_some_and(|child| child.parent_close_policy() == ParentClosePolicy::Abandon);
    if !is_wanted {
        outbox::abort(draft, sequence);
    }
}

fn send_parent_recorded(
    draft: &mut Draft<'_>,
    run_id: &str,
    target: &EntityId,
    initiated_event_id: i64,
    child_run_id: &str,
) {
    let parent = RunRef {
        entity: Some(draft.id().clone()),
        run_id: run_id.into(),
    };
    let message = ParentRecorded {
        parent: Some(parent),
        run_id: child_run_id.into(),
        initiated_event_id,
    };
    draft.send(run_id, target.clone(), input::Kind::ParentRecorded(message));
}

fn add_started(draft: &mut Draft<'_>, run_id: &str, child: &record::Child, child_run_id: &str, header: Option<Header>) {
    let attributes = ChildWorkflowExecutionStartedEventAttributes {
        namespace: child.namespace.clone(),
        namespace_id: child.namespace_id.clone(),
        initiated_event_id: child.initiated_event_id,
        workflow_execution: Some(WorkflowExecution {
            workflow_id: child.workflow_id.clone(),
            run_id: child_run_id.into(),
        }),
        workflow_type: workflow_type(child),
        header,
    };
    draft.add(
        run_id,
        Attributes::ChildWorkflowExecutionStartedEventAttributes(attributes),
    );
}

fn add_failed(draft: &mut Draft<'_>, run_id: &str, child: &record::Child, message: &StartChild, rejection: &Rejection) {
    let cause = if outbox::is_namespace_not_found(rejection) {
        FailedCause::NamespaceNotFound
    } else if options::is_version_not_in_queue(rejection) {
        FailedCause::InvalidVersioningOverride
    } else {
        FailedCause::WorkflowAlreadyExists
    };
    let control = message.attributes.as_ref().map(|attributes| attributes.control.clone());
    let attributes = StartChildWorkflowExecutionFailedEventAttributes {
        namespace: child.namespace.clone(),
        namespace_id: child.namespace_id.clone(),
        workflow_id: child.workflow_id.clone(),
        workflow_type: workflow_type(child),
        cause: cause.into(),
        control: control.unwrap_or_default(),
        initiated_event_id: child.initiated_event_id,
        workflow_task_completed_event_id: 0,
    };
    draft.add(
        run_id,
        Attributes::StartChildWorkflowExecutionFailedEventAttributes(attributes),
    );
}

/// Handles `ChildClosed`. If the reply to `StartChild` is still in flight, records the child's start first.
pub(crate) fn child_closed(mut draft: Draft<'_>, input: &ChildClosed) -> Step {
    let id = input.initiated_event_id;
    let run_id = &current_parent(&draft, input);
    let child = draft
        .get(run_id)
        .filter(|run| run.is_running())
        .and_then(|run| run.children.get(&id))
        .cloned();
    let (Some(child), Some(closed)) = (child, &input.child) else {
        return draft.unchanged(reply::done());
    };
    let expected = child.first_run_id.is_empty() || child.first_run_id == input.first_run_id;
    let Some(end) = input.close_event.as_ref().and_then(|event| event.attributes.as_ref()) else {
        return draft.unchanged(reply::done());
    };
    if child.workflow_id != closed.workflow_id || !expected {
        return draft.unchanged(reply::done());
    }
    draft.begin_transition(run_id);
    if child.started_event_id == 0 {
        let header = outbox::start_child_of(&draft, run_id, id).and_then(|message| message.attributes);
        let header = header.and_then(|attributes| attributes.header);
        add_started(&mut draft, run_id, &child, &input.first_run_id, header);
    }
    // A started event that is still buffered has a negative placeholder as its id. Use 0 in that case.
    let started_event_id = draft
        .run(run_id)
        .children
        .get(&id)
        .map_or(0, |child| child.started_event_id.max(0));
    let closed_child = ClosedChild {
        child: &child,
        execution: closed,
        started_event_id,
    };
    let Some(event) = closed_child.event(end) else {
        return draft.unchanged(reply::done());
    };
    draft.add(run_id, event);
    draft.schedule_workflow_task(run_id);
    draft.finish(reply::done())
}

/// Returns the namespace id of the pending child whose close `input` reports, if there is such a child.
pub(crate) fn pending_namespace_id<'a>(draft: &'a Draft<'_>, input: &ChildClosed) -> Option<&'a str> {
    let id = &draft
        .get(&current_parent(draft, input))?
        .children
        .get(&input.initiated_event_id)?
        .namespace_id;
    // Old Temporal servers wrote only the namespace's name, so an imported child may have no id. Assume this namespace.
    Some(if id.is_empty() { &draft.id().namespace_id } else { id })
}

/// Returns the run that is waiting for the child: the run that started it, or the run that replaced it in a reset.
fn current_parent(draft: &Draft<'_>, input: &ChildClosed) -> String {
    let run_id = &input.parent_run_id;
    let id = input.initiated_event_id;
    let starting = || {
        if let Some(successor) = run_awaiting_start(draft, run_id, id)
            && outbox::start_child_of(draft, run_id, id).is_some()
        {
            Some(successor)
        } else {
            None
        }
    };
    run_with_started_child(draft, id, &input.first_run_id)
        .or_else(starting)
        .unwrap_or_else(|| run_id.clone())
}

/// Returns the current run if it has recorded the start of this child. A first run id identifies exactly one child.
fn run_with_started_child(draft: &Draft<'_>, initiated_event_id: i64, first_run_id: &str) -> Option<String> {
    if first_run_id.is_empty() {
        return None;
    }

    let knows = |run: &&Run| {
        run.children
            .get(&initiated_event_id)
            .is_some_and(|child| child.first_run_id == first_run_id)
    };
    draft.entity().current().filter(knows).map(|run| run.id.clone())
}

/// If `run_id` was reset, returns the open run that inherited its pending `StartChild`. Returns `None` if the open
/// run sent a `StartChild` itself, because it then waits for the reply to that message.
fn run_awaiting_start(draft: &Draft<'_>, run_id: &str, initiated_event_id: i64) -> Option<String> {
    let waits = |run: &&Run| {
        run.children
            .get(&initiated_event_id)
            .is_some_and(|child| child.started_event_id == 0)
    };
    let run = draft
        .entity()
        .current()
        .filter(|run| run.is_running() && was_reset(draft, run_id))
        .filter(waits)?;
    outbox::start_child_of(draft, &run.id, initiated_event_id)
        .is_none()
        .then(|| run.id.clone())
}

/// Returns the initiated event ids of in-flight `StartChild` messages whose sender has since been reset, possibly more
/// than once. Their replies are redirected to the current run.
pub(crate) fn starts_of_reset_runs(draft: &Draft<'_>) -> BTreeSet<i64> {
    let starts = draft
        .entity()
        .sends
        .iter()
        .filter_map(|(_, send)| match send.input.as_ref()?.kind.as_ref()? {
            input::Kind::StartChild(start) if was_reset(draft, &send.run_id) => Some(start.initiated_event_id),
            _ => None,
        });
    starts.collect()
}

/// Returns whether the run was reset. Also returns `true` if the run no longer exists, because it may have been reset.
fn was_reset(draft: &Draft<'_>, run_id: &str) -> bool {
    draft
        .get(run_id)
        .is_none_or(|run| !run.is_running() && !run.head.reset_run_id.is_empty())
}

fn workflow_type(child: &record::Child) -> Option<WorkflowType> {
    Some(WorkflowType {
        name: child.workflow_type.clone(),
    })
}

/// The fields shared by all events that record a child's close in the parent.
struct ClosedChild<'a> {
    child: &'a record::Child,
    execution: &'a WorkflowExecution,
    /// 0 while the started event is buffered. Flushing the buffer fills it in.
    started_event_id: i64,
}

impl ClosedChild<'_> {
    /// Converts the child's close event into the parent's event. Returns `None` if `end` does not end the workflow.
    fn event(&self, end: &Attributes) -> Option<Attributes> {
        use Attributes as A;
        let namespace = self.child.namespace.clone();
        let namespace_id = self.child.namespace_id.clone();
        let workflow_execution = Some(self.execution.clone());
        let workflow_type = workflow_type(self.child);
        let initiated_event_id = self.child.initiated_event_id;
        let started_event_id = self.started_event_id;
        Some(match end {
            A::WorkflowExecutionCompletedEventAttributes(end) => {
                A::ChildWorkflowExecutionCompletedEventAttributes(ChildWorkflowExecutionCompletedEventAttributes {
                    result: end.result.clone(),
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                })
            }
            A::WorkflowExecutionFailedEventAttributes(end) => {
                A::ChildWorkflowExecutionFailedEventAttributes(ChildWorkflowExecutionFailedEventAttributes {
                    failure: end.failure.clone(),
                    retry_state: end.retry_state,
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                })
            }
            A::WorkflowExecutionCanceledEventAttributes(end) => {
                A::ChildWorkflowExecutionCanceledEventAttributes(ChildWorkflowExecutionCanceledEventAttributes {
                    details: end.details.clone(),
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                })
            }
            A::WorkflowExecutionTimedOutEventAttributes(end) => {
                A::ChildWorkflowExecutionTimedOutEventAttributes(ChildWorkflowExecutionTimedOutEventAttributes {
                    retry_state: end.retry_state,
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                })
            }
            A::WorkflowExecutionTerminatedEventAttributes(_) => {
                A::ChildWorkflowExecutionTerminatedEventAttributes(ChildWorkflowExecutionTerminatedEventAttributes {
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                })
            }
            _ => return None,
        })
    }
}
