//! Builds the responses to StartWorkflowExecution.

use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use bristlecone_proto::Message;
use bristlecone_proto::entity::{Reply, reply};
use bristlecone_proto::temporal::api::common::v1::link::workflow_event::{
    EventReference, Reference, RequestIdReference,
};
use bristlecone_proto::temporal::api::common::v1::{Link, WorkflowExecution, link};
use bristlecone_proto::temporal::api::enums::v1::{EventType, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueResponse, StartWorkflowExecutionRequest, StartWorkflowExecutionResponse,
};

use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::workflow::fold;
use crate::workflow::workflow_task::response as task_response;

/// Returns the reply for a newly started run. For an eager start, `eager` holds the history of the first workflow task.
/// That task's token is an encoded `entity.v1.WorkflowTaskToken`, which the frontend must sign.
pub fn started(draft: &Draft<'_>, run_id: &str, eager: Option<Vec<HistoryEvent>>) -> Reply {
    let run = draft.run(run_id);
    to_reply(StartWorkflowExecutionResponse {
        run_id: run_id.to_string(),
        first_execution_run_id: run.started.first_execution_run_id.clone(),
        started: true,
        status: WorkflowExecutionStatus::Running.into(),
        eager_workflow_task: eager.and_then(|events| eager_task(draft, run, events)),
        link: Some(link_to_first_event(draft, run_id)),
    })
}

/// Returns the reply for a retry of the request that started the current run. For an eager start, it includes the first
/// workflow task again if that task is still in progress.
pub fn already_started(draft: &Draft<'_>, request: &StartWorkflowExecutionRequest) -> Reply {
    let (run_id, first_run_id, status) = current(draft);
    let eager = if request.request_eager_execution {
        draft
            .get(&run_id)
            .and_then(|run| eager_task(draft, run, first_events(run)?))
    } else {
        None
    };
    to_reply(StartWorkflowExecutionResponse {
        link: Some(link_to_first_event(draft, &run_id)),
        first_execution_run_id: first_run_id,
        run_id,
        started: true,
        status,
        eager_workflow_task: eager,
    })
}

/// Returns the reply for a request that was attached to the current run, in this step or earlier.
pub fn attached(draft: &Draft<'_>, request: &StartWorkflowExecutionRequest) -> Reply {
    let (run_id, first_run_id, status) = current(draft);
    to_reply(StartWorkflowExecutionResponse {
        link: Some(link_to_request(
            draft,
            &run_id,
            &request.request_id,
            EventType::WorkflowExecutionOptionsUpdated,
        )),
        first_execution_run_id: first_run_id,
        run_id,
        started: false,
        status,
        eager_workflow_task: None,
    })
}

/// Returns the response that refers the caller to an existing open run.
pub fn existing(draft: &Draft<'_>, run_id: &str) -> StartWorkflowExecutionResponse {
    StartWorkflowExecutionResponse {
        run_id: run_id.to_string(),
        first_execution_run_id: draft.run(run_id).started.first_execution_run_id.clone(),
        started: false,
        status: WorkflowExecutionStatus::Running.into(),
        eager_workflow_task: None,
        link: Some(link_to_first_event(draft, run_id)),
    }
}

/// Returns the response for a newly started run without an eager workflow task.
pub fn newly_started(draft: &Draft<'_>, run_id: &str) -> StartWorkflowExecutionResponse {
    StartWorkflowExecutionResponse {
        started: true,
        ..existing(draft, run_id)
    }
}

/// Wraps the response in a reply.
pub fn to_reply(response: StartWorkflowExecutionResponse) -> Reply {
    bristlecone_proto::reply::of(reply::Kind::Start(response.into()))
}

/// Returns a link to the event that a request caused, which may still be buffered and so have no id.
pub fn link_to_request(draft: &Draft<'_>, run_id: &str, request_id: &str, event_type: EventType) -> Link {
    let reference = RequestIdReference {
        request_id: request_id.into(),
        event_type: event_type.into(),
    };
    link_to_event(draft, run_id, Reference::RequestIdRef(reference))
}

/// Returns the run id, first run id and status of the current run.
fn current(draft: &Draft<'_>) -> (String, String, i32) {
    draft.record().map_or_default(|record| {
        (
            record.current_run_id.clone(),
            record.first_run_id.clone(),
            record.current_status,
        )
    })
}

fn link_to_first_event(draft: &Draft<'_>, run_id: &str) -> Link {
    let event_type = EventType::WorkflowExecutionStarted.into();
    link_to_event(
        draft,
        run_id,
        Reference::EventRef(EventReference {
            event_id: 1,
            event_type,
        }),
    )
}

fn link_to_event(draft: &Draft<'_>, run_id: &str, reference: Reference) -> Link {
    let event = link::WorkflowEvent {
        namespace: draft.ctx().namespace.name.clone(),
        workflow_id: draft.id().encoded_id.clone(),
        run_id: run_id.to_string(),
        reference: Some(reference),
    };
    Link {
        variant: Some(link::Variant::WorkflowEvent(event)),
    }
}

/// Returns the three events of an eager start, if the first attempt of its workflow task is still in progress.
fn first_events(run: &Run) -> Option<Vec<HistoryEvent>> {
    // The id of the task's started event, which follows the run's started event and the task's scheduled event.
    const STARTED: i64 = 3;
    let task = run.head.workflow_task.as_ref()?;
    if task.started_event_id != STARTED || task.attempt > 1 {
        return None;
    }
    let started = task.started_event.clone()?;
    Some(vec![
        fold::start::first_event(run),
        task_response::scheduled_event(run, task),
        started,
    ])
}

fn eager_task(draft: &Draft<'_>, run: &Run, events: Vec<HistoryEvent>) -> Option<PollWorkflowTaskQueueResponse> {
    let started = task_response::for_durable_start(draft.id(), run)?;
    let queue = run.head.workflow_task.as_ref()?.queue.clone();
    let id = draft.id();
    Some(PollWorkflowTaskQueueResponse {
        task_token: started.token?.encode_to_vec().into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: id.encoded_id.clone(),
            run_id: run.id.clone(),
        }),
        workflow_type: run.started.workflow_type.clone(),
        started_event_id: started.started_event_id,
        attempt: started.attempt,
        history: Some(History { events }),
        workflow_execution_task_queue: queue,
        scheduled_time: started.scheduled_time,
        started_time: started.started_time,
        ..PollWorkflowTaskQueueResponse::default()
    })
}
