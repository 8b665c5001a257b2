//! *Fingerprints*: hashes that match an event or a poller in Temporal with the forwarded call that caused it.
//!
//! During a migration, each node's migration proxy forwards clients' calls to Temporal, and remembers their
//! fingerprints. The migration job computes the fingerprints of the events and pollers that it reads from Temporal. If
//! no node knows a fingerprint, the client has called Temporal directly.
//!
//! # Contract
//! A forwarded call shares a fingerprint with each event that it causes, so it is never reported as direct. Comparing
//! identities would not be enough: all clients and workers of a process share one identity, but may switch to this
//! cluster's address at different times.

use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::common::v1::Payloads;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::temporal::api::update::v1::Request;
use bristlecone_proto::temporal::api::workflowservice::v1::execute_multi_operation_request::operation::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ExecuteMultiOperationRequest, SignalWithStartWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
    UpdateWorkflowExecutionRequest,
};
use bristlecone_runtime::UnixNanos;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MINUTE_NANOS: i64 = 60_000_000_000;

/// A client that writes to a workflow.
#[derive(Debug, Clone, Copy)]
pub struct Writer<'a> {
    /// Our id of the namespace.
    pub namespace_id: &'a str,
    /// The workflow id.
    pub workflow_id: &'a str,
    /// The identity in the call or the event.
    pub identity: &'a str,
}

/// A worker that polls a task queue.
#[derive(Debug, Clone, Copy)]
pub struct Poller<'a> {
    /// Our id of the namespace.
    pub namespace_id: &'a str,
    /// The name of the queue.
    pub queue: &'a str,
    /// The type of the queue.
    pub kind: TaskQueueType,
    /// The identity in the poll.
    pub identity: &'a str,
}

#[derive(Debug, Clone, Copy)]
enum Write {
    Start,
    Signal,
    Update,
    Task,
    Heartbeat,
    Other,
}

impl Poller<'_> {
    /// Returns the fingerprint of a poll that begins at `time`. A worker's polls of one queue within the same minute
    /// share a fingerprint.
    pub fn of_call(self, time: UnixNanos) -> u64 {
        let minute = (time / MINUTE_NANOS).to_le_bytes();
        let kind = [self.kind as u8];
        let parts = [
            self.namespace_id.as_bytes(),
            self.queue.as_bytes(),
            &kind,
            self.identity.as_bytes(),
            &minute,
        ];
        parts.into_iter().fold(0, |hash, part| xxh3_64_with_seed(part, hash))
    }

    /// Returns a fingerprint of the queue's name, for the migration that began at the time `started`. It ignores the
    /// queue's type and the worker.
    pub fn of_queue(self, started: UnixNanos) -> u64 {
        let queue = Self {
            kind: TaskQueueType::Unspecified,
            identity: "",
            ..self
        };
        queue.of_call(0) ^ started.cast_unsigned()
    }

    /// Returns the fingerprints that a poll may have, if it began or ended at this time of Temporal's clock. They cover
    /// the two minutes before and the minute after, because the proxy hashed the poll's start by its own clock.
    pub(super) fn of_access(self, time: UnixNanos) -> [u64; 4] {
        [-2, -1, 0, 1].map(|minutes| self.of_call(time.saturating_add(minutes * MINUTE_NANOS)))
    }
}

impl Writer<'_> {
    /// Returns the fingerprints of a call. `task` is the scheduled event's id in its task token, or 0 without one.
    pub fn of_call(self, method: &str, request: Bytes, task: i64) -> Vec<u64> {
        let start = self.hash(Write::Start, &[]);
        match method {
            "StartWorkflowExecution" => vec![start],
            "SignalWorkflowExecution" => {
                let signal = SignalWorkflowExecutionRequest::decode(request).unwrap_or_default();
                self.signal(&signal.request_id, &signal.signal_name, signal.input.as_ref())
                    .to_vec()
            }
            "SignalWithStartWorkflowExecution" => {
                let signal = SignalWithStartWorkflowExecutionRequest::decode(request).unwrap_or_default();
                let [by_id, by_content] =
                    self.signal(&signal.request_id, &signal.signal_name, signal.signal_input.as_ref());
                vec![start, by_id, by_content]
            }
            "UpdateWorkflowExecution" => {
                vec![
                    self.update(
                        UpdateWorkflowExecutionRequest::decode(request)
                            .unwrap_or_default()
                            .request
                            .as_ref(),
                    ),
                ]
            }
            "ExecuteMultiOperation" => {
                let operations = ExecuteMultiOperationRequest::decode(request)
                    .unwrap_or_default()
                    .operations;
                let of = |operation: Option<Operation>| match operation {
                    Some(Operation::UpdateWorkflow(update)) => self.update(update.request.as_ref()),
                    _ => start,
                };
                operations.into_iter().map(|entry| of(entry.operation)).collect()
            }
            "ResetWorkflowExecution" => vec![Self { identity: "", ..self }.hash(Write::Other, &[])],
            _ if method.starts_with("Respond") => vec![self.task(task)],
            _ if method.starts_with("RecordActivity") => vec![self.task(task), self.of_heartbeat()],
            _ => vec![self.hash(Write::Other, &[])],
        }
    }

    /// Returns the two fingerprints that the call behind an event may have. The second is for a call that had no update
    /// id, no task token or, for a termination, no identity. For other events the two are equal.
    pub(super) fn of_event(self, event: &HistoryEvent) -> [u64; 2] {
        let task = |scheduled_event_id| [self.task(scheduled_event_id), self.task(0)];
        match &event.attributes {
            Some(A::WorkflowExecutionStartedEventAttributes(_)) => [self.hash(Write::Start, &[]); 2],
            Some(A::WorkflowExecutionSignaledEventAttributes(signaled)) => {
                let [by_id, by_content] =
                    self.signal(&signaled.request_id, &signaled.signal_name, signaled.input.as_ref());
                // Temporal 1.31 leaves the request id out of the event, so the signal is then matched by its name and
                // input.
                [if signaled.request_id.is_empty() {
                    by_content
                } else {
                    by_id
                }; 2]
            }
            Some(A::WorkflowExecutionUpdateAcceptedEventAttributes(accepted)) => {
                [self.update(accepted.accepted_request.as_ref()), self.update(None)]
            }
            Some(A::WorkflowTaskCompletedEventAttributes(completed)) => task(completed.scheduled_event_id),
            Some(A::ActivityTaskCompletedEventAttributes(completed)) => task(completed.scheduled_event_id),
            Some(A::ActivityTaskFailedEventAttributes(failed)) => task(failed.scheduled_event_id),
            Some(A::ActivityTaskCanceledEventAttributes(canceled)) => task(canceled.scheduled_event_id),
            // Temporal fills in its own identity for a termination that has none, so also try the empty identity.
            Some(A::WorkflowExecutionTerminatedEventAttributes(_)) if self.identity == "frontend-service" => {
                [self, Self { identity: "", ..self }].map(|writer| writer.hash(Write::Other, &[]))
            }
            _ => [self.hash(Write::Other, &[]); 2],
        }
    }

    /// Returns the fingerprint of any heartbeat in the workflow. Temporal does not record who has sent a heartbeat, so
    /// the identity is left out.
    pub(super) fn of_heartbeat(self) -> u64 {
        Self { identity: "", ..self }.hash(Write::Heartbeat, &[])
    }

    fn signal(self, request_id: &str, name: &str, input: Option<&Payloads>) -> [u64; 2] {
        let mut content = vec![name.as_bytes()];
        content.extend(
            input
                .into_iter()
                .flat_map(|input| &input.payloads)
                .map(|payload| payload.data.as_ref()),
        );
        [
            self.hash(Write::Signal, &[request_id.as_bytes()]),
            self.hash(Write::Signal, &content),
        ]
    }

    fn update(self, request: Option<&Request>) -> u64 {
        let id = request
            .and_then(|request| request.meta.as_ref())
            .map_or("", |meta| &meta.update_id);
        // In an update-with-start, the update's identity may differ from the start's, so the identity is left out.
        Self { identity: "", ..self }.hash(Write::Update, &[id.as_bytes()])
    }

    fn task(self, scheduled_event_id: i64) -> u64 {
        self.hash(Write::Task, &[&scheduled_event_id.to_le_bytes()])
    }

    fn hash(self, write: Write, details: &[&[u8]]) -> u64 {
        let add = |hash: u64, part: &&[u8]| xxh3_64_with_seed(part, hash);
        let writer = [self.namespace_id, self.workflow_id, self.identity].map(str::as_bytes);
        details.iter().fold(writer.iter().fold(write as u64, add), add)
    }
}
