//! Creates the OpenTelemetry spans of the frontend: the server span of a call, and the span of the task that a poll
//! returns. `admission.rs` reports each stage of a call here.
//!
//! # Contract
//! A call is sampled once its request is decoded, because the SDKs' interceptors put their context into the request
//! and not into its metadata. A call that fails earlier is sampled when it ends. Either way, the span starts at the
//! call's arrival.
//!
//! Waiting produces no spans: a task poll is exported only if it gets a task or is rejected, and a client's long poll
//! is traced only as a part of its caller's trace.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_base::traces::propagation::{self, TRACEPARENT, TRACESTATE};
use bristlecone_base::traces::{self, Span, SpanContext, SpanKind, Tracer, attribute};
use bristlecone_proto::temporal::api::common::v1::{Header, WorkflowExecution};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::execute_multi_operation_request::operation::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_proto::time::nanos;
use futures::FutureExt;
use http::HeaderMap;
use prost_types::Timestamp;
use tokio::time::Instant;
use tonic::Code;

use super::encoded::EncodedResponse;
use super::rpcs::{Action, LongPoll, Rpc};
use super::{Call, Frontend};

/// The tracing state of one call. Clones share it. The default belongs to a call that is never traced.
#[derive(Clone, Default)]
pub(super) struct CallTrace(Option<Arc<State>>);

struct State {
    tracer: Tracer,
    rpc: &'static Rpc,
    /// The context in the call's metadata.
    caller: Option<SpanContext>,
    /// Set once the sampling decision is made.
    span: OnceLock<Option<Span>>,
}

/// A task in the response to a poll.
#[derive(Default)]
struct Task<'a> {
    execution: Option<&'a WorkflowExecution>,
    activity_id: &'a str,
    attempt: i32,
    /// The context of the span that caused the task.
    cause: Option<SpanContext>,
    /// The time since the task was scheduled. `None` for a query.
    waited: Option<Duration>,
}

impl CallTrace {
    /// Begins the tracing state of a call that has this metadata.
    pub fn new(tracer: &Tracer, rpc: &'static Rpc, headers: Option<&HeaderMap>) -> Self {
        if !tracer.is_on() {
            return Self(None);
        }
        let caller = headers.and_then(propagation::from_headers);
        // An admin call never starts a trace, because the console and `cluster status --watch` make one every second.
        let is_traced = caller.is_some() || !rpc.is_admin();
        Self(is_traced.then(|| {
            Arc::new(State {
                tracer: tracer.clone(),
                rpc,
                caller,
                span: OnceLock::new(),
            })
        }))
    }

    /// Decides whether the call is traced, and starts its span if so.
    pub fn note_request(&self, call: &Call, request: &dyn Any, namespace: Option<&str>) {
        let Some(state) = &self.0 else { return };
        state.span.get_or_init(|| {
            let caller = state
                .caller
                .clone()
                .or_else(|| propagation::from_temporal_header(header_of(request)?));
            if caller.is_none() && is_client_long_poll(request) {
                return None;
            }
            let span = state.start(call, caller)?;
            span.set_text(attribute::NAMESPACE, namespace.unwrap_or_default());
            Some(span)
        });
    }

    /// Makes the call's span the current one while `response` is computed.
    pub fn scope(&self, response: EncodedResponse) -> EncodedResponse {
        match self.span() {
            Some(span) => traces::within(Some(span.clone()), response, |_, _| {}).boxed(),
            None => response,
        }
    }

    /// Records the run that the call has started, or the task that it has received.
    pub fn note_response(&self, frontend: &Frontend, response: &dyn Any) {
        let Some(state) = &self.0 else { return };
        if let Some(span) = self.span() {
            span.set_text(attribute::RUN_ID, started_run(response).unwrap_or_default());
        }
        if let Some(task) = Task::of(response, frontend) {
            task.record(&state.tracer, self.span());
        }
    }

    /// Records the call's `google.rpc.Code`, which `failure` returns unless the call succeeded.
    pub fn finish(self, call: &Call, failure: impl FnOnce() -> Option<i32>) {
        let Some(state) = self.0 else { return };
        let Some(span) = state.span.get_or_init(|| state.start(call, state.caller.clone())) else {
            return;
        };
        let code = failure().map_or(Code::Ok, Code::from);
        span.set_grpc_status(code);
        if !matches!(code, Code::Ok | Code::Cancelled | Code::DeadlineExceeded) {
            span.set_kept(true);
        }
    }

    fn span(&self) -> Option<&Span> {
        self.0.as_ref()?.span.get()?.as_ref()
    }
}

impl State {
    fn start(&self, call: &Call, caller: Option<SpanContext>) -> Option<Span> {
        let span = self
            .tracer
            .sample(caller)?
            .serve_grpc(self.rpc.service, self.rpc.name, call.started);
        span.set_text(attribute::CLIENT_NAME, &call.client_name);
        span.set_kept(!matches!(&self.rpc.action, Action::Handle(policy, _) if policy.long_poll == LongPoll::Task));
        Some(span)
    }
}

impl<'a> Task<'a> {
    /// Returns the task in a response, unless it is empty or not that of a poll.
    fn of(response: &'a dyn Any, frontend: &Frontend) -> Option<Self> {
        if let Some(task) = response.downcast_ref::<PollWorkflowTaskQueueResponse>() {
            return (!task.task_token.is_empty()).then(|| Self {
                execution: task.workflow_execution.as_ref(),
                attempt: task.attempt,
                cause: start_header(task).and_then(propagation::from_temporal_header),
                waited: waited(task.scheduled_time, task.started_time, frontend),
                ..Self::default()
            });
        }
        if let Some(task) = response.downcast_ref::<PollActivityTaskQueueResponse>() {
            return (!task.task_token.is_empty()).then(|| Self {
                execution: task.workflow_execution.as_ref(),
                activity_id: &task.activity_id,
                attempt: task.attempt,
                cause: task.header.as_ref().and_then(propagation::from_temporal_header),
                waited: waited(task.current_attempt_scheduled_time, task.started_time, frontend),
            });
        }
        let request = response
            .downcast_ref::<PollNexusTaskQueueResponse>()?
            .request
            .as_ref()?;
        let header = |name: &str| request.header.get(name).map_or("", String::as_str);
        Some(Self {
            cause: propagation::parse(header(TRACEPARENT), header(TRACESTATE)),
            waited: waited(request.scheduled_time, None, frontend),
            ..Self::default()
        })
    }

    /// Completes the poll's span, and adds a span for the time that the task waited. The new span belongs to the trace
    /// that caused the task, where it explains the gap before the worker's span. If there is no such trace, it belongs
    /// to the poll's trace.
    fn record(self, tracer: &Tracer, poll: Option<&Span>) {
        if let Some(poll) = poll {
            poll.set_kept(true);
            self.describe(poll);
        }
        let Some(start) = self.waited.and_then(|waited| Instant::now().checked_sub(waited)) else {
            return;
        };
        let parent = match &self.cause {
            Some(cause) => tracer.sample(Some(cause.clone())),
            None => poll.map(|poll| poll.as_parent().clone()),
        };
        let Some(parent) = parent else { return };
        let span = parent.child("task dispatch", SpanKind::Internal, start);
        self.describe(&span);
        if self.cause.is_some()
            && let Some(poll) = poll
        {
            span.link_to(poll);
        }
    }

    fn describe(&self, span: &Span) {
        if let Some(execution) = self.execution {
            span.set_text(attribute::WORKFLOW_ID, &execution.workflow_id);
            span.set_text(attribute::RUN_ID, &execution.run_id);
        }
        span.set_text(attribute::ACTIVITY_ID, self.activity_id);
        span.set_number(attribute::ATTEMPT, self.attempt.max(1));
    }
}

/// Returns the Temporal header of a request that SDKs pass through their tracing interceptors.
fn header_of(request: &dyn Any) -> Option<&Header> {
    fn of<Q: Any>(request: &dyn Any, header: fn(&Q) -> Option<&Header>) -> Option<&Header> {
        header(request.downcast_ref()?)
    }
    fn of_operation(operation: &execute_multi_operation_request::Operation) -> Option<&Header> {
        match operation.operation.as_ref()? {
            Operation::StartWorkflow(start) => start.header.as_ref(),
            Operation::UpdateWorkflow(update) => of_update(update),
        }
    }
    fn of_update(update: &UpdateWorkflowExecutionRequest) -> Option<&Header> {
        update.request.as_ref()?.input.as_ref()?.header.as_ref()
    }
    of::<StartWorkflowExecutionRequest>(request, |start| start.header.as_ref())
        .or_else(|| of::<SignalWorkflowExecutionRequest>(request, |signal| signal.header.as_ref()))
        .or_else(|| of::<SignalWithStartWorkflowExecutionRequest>(request, |both| both.header.as_ref()))
        .or_else(|| of::<QueryWorkflowRequest>(request, |query| query.query.as_ref()?.header.as_ref()))
        .or_else(|| of(request, of_update))
        .or_else(|| of::<ExecuteMultiOperationRequest>(request, |all| all.operations.iter().find_map(of_operation)))
        .or_else(|| of::<StartActivityExecutionRequest>(request, |start| start.header.as_ref()))
}

/// Returns whether the request only waits for a change. Clients repeat those for as long as a workflow runs.
fn is_client_long_poll(request: &dyn Any) -> bool {
    fn waits<Q: Any>(request: &dyn Any, is_waiting: fn(&Q) -> bool) -> bool {
        request.downcast_ref().is_some_and(is_waiting)
    }
    waits::<GetWorkflowExecutionHistoryRequest>(request, |history| history.wait_new_event)
        || waits::<DescribeActivityExecutionRequest>(request, |describe| !describe.long_poll_token.is_empty())
        || waits::<DescribeNexusOperationExecutionRequest>(request, |describe| !describe.long_poll_token.is_empty())
        || request.is::<PollActivityExecutionRequest>()
        || request.is::<PollNexusOperationExecutionRequest>()
        || request.is::<PollWorkflowExecutionUpdateRequest>()
        || request.is::<PollWorkflowExecutionTimeSkippingRequest>()
}

fn started_run(response: &dyn Any) -> Option<&str> {
    fn of<A: Any>(response: &dyn Any, run_id: fn(&A) -> &str) -> Option<&str> {
        response.downcast_ref().map(run_id)
    }
    of::<StartWorkflowExecutionResponse>(response, |started| &started.run_id)
        .or_else(|| of::<SignalWithStartWorkflowExecutionResponse>(response, |started| &started.run_id))
        .or_else(|| of::<StartActivityExecutionResponse>(response, |started| &started.run_id))
}

/// Returns the header with which a run was started, if this is its first workflow task.
fn start_header(task: &PollWorkflowTaskQueueResponse) -> Option<&Header> {
    if task.previous_started_event_id != 0 {
        return None;
    }
    let first = task.history.as_ref()?.events.first()?;
    match first.attributes.as_ref()? {
        Attributes::WorkflowExecutionStartedEventAttributes(started) => started.header.as_ref(),
        _ => None,
    }
}

/// Returns the time since a task was scheduled. The shard's time may be ahead of this node's, as with time skipping, so
/// the task's start time is used as the present if it is later.
fn waited(scheduled: Option<Timestamp>, started: Option<Timestamp>, frontend: &Frontend) -> Option<Duration> {
    let now = frontend.wall().max(started.as_ref().map_or(0, nanos));
    Some(Duration::from_nanos(
        u64::try_from(now.saturating_sub(nanos(&scheduled?))).unwrap_or(0),
    ))
}
