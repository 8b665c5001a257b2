//! A simulated Temporal, for migrations: a cluster of one node that never fails, behind Temporal's interfaces.
//!
//! # Contract
//! The node serves the public API. Its task tokens are exchanged for unsigned ones in Temporal's form, and the admin
//! service is served from its rows. A call takes effect even if its caller dies before the response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::loader;
use bristlecone_machine::Run;
use bristlecone_migrate::source::wire;
use bristlecone_migrate::temporal::{Call, Dialer, Temporal};
use bristlecone_proto::entity::{ActivityTaskToken, EntityId, WorkflowTaskToken};
use bristlecone_proto::record::TemporalEndpoint;
use bristlecone_proto::temporal::api::common::v1::DataBlob;
use bristlecone_proto::temporal::api::enums::v1::EncodingType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeWorkflowExecutionRequest, GetSystemInfoResponse};
use bristlecone_proto::time::timestamp;
use bristlecone_proto::{EntityKind, Message, impl_message, record};
use bristlecone_storage::state::{Direction, Limit, Read, keys};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::body::Body;
use tonic::{Code, Status};

use super::clients::NAMESPACE;
use super::wire::{Service, Wire};

/// The bytes before the message in one of our tokens, and in a gRPC frame.
const TOKEN_HEADER_BYTES: usize = 18;
const FRAME_HEADER_BYTES: usize = 5;
/// Temporal's `state` of an open run.
const STATE_RUNNING: i32 = 2;
/// Temporal's id for an event that is written only when its activity closes.
const TRANSIENT_EVENT_ID: i64 = -124;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct SimTemporal {
    wire: Wire,
    /// The node's task tokens, by the ones that were handed out instead.
    tokens: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
}

/// The response to a poll, or a report on a task.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct WithToken {
    #[prost(bytes = "bytes", tag = "1")]
    task_token: Bytes,
}

/// Temporal's token for a task.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct TaskToken {
    #[prost(string, tag = "1")]
    namespace_id: String,
    #[prost(string, tag = "2")]
    workflow_id: String,
    #[prost(string, tag = "3")]
    run_id: String,
    #[prost(int64, tag = "4")]
    scheduled_event_id: i64,
    #[prost(int32, tag = "5")]
    attempt: i32,
    #[prost(string, tag = "6")]
    activity_id: String,
    #[prost(int64, tag = "10")]
    started_event_id: i64,
}

impl_message!(WithToken, TaskToken);

impl Dialer for SimTemporal {
    fn dial(&self, _: &TemporalEndpoint) -> Result<Arc<dyn Temporal>, Status> {
        Ok(Arc::new(self.clone()))
    }
}

impl Temporal for SimTemporal {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Bytes, Status>> {
        self.serve(call).boxed()
    }
}

impl SimTemporal {
    /// `wire` leads to a node that stores the starts of all tasks.
    pub fn new(wire: Wire) -> Self {
        Self {
            wire,
            tokens: Arc::default(),
        }
    }

    async fn serve(&self, mut call: Call) -> Result<Bytes, Status> {
        let path = call.path.clone();
        let response = match path.rsplit('/').next().unwrap_or_default() {
            "GetSystemInfo" => GetSystemInfoResponse {
                server_version: "1.31.0".into(),
                ..Default::default()
            }
            .encode_to_vec(),
            "DescribeCluster" | "GetClusterInfo" => Vec::new(),
            "DescribeMutableState" => self.describe(decode(&call.request)?).await?.encode_to_vec(),
            "GetWorkflowExecutionRawHistory" => self.history(decode(&call.request)?)?.encode_to_vec(),
            "PollWorkflowTaskQueue" => self.hand_out(&self.forward(call).await?, workflow_token)?,
            "PollActivityTaskQueue" => self.hand_out(&self.forward(call).await?, activity_token)?,
            method if method.starts_with("Respond") => {
                let WithToken { task_token } = decode(&call.request)?;
                let signed = self.tokens.lock().get(&task_token).cloned();
                call.request = with_token(&call.request, signed.unwrap_or_default()).into();
                return self.forward(call).await;
            }
            _ => return self.forward(call).await,
        };
        Ok(response.into())
    }

    async fn forward(&self, call: Call) -> Result<Bytes, Status> {
        let length = u32::try_from(call.request.len()).map_err(internal)?.to_be_bytes();
        let frame = Bytes::from([&[0], length.as_slice(), &call.request].concat());
        let request = http::Request::post(call.path)
            .version(http::Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("grpc-timeout", format!("{}m", call.timeout.as_millis()))
            .body(Body::new(Full::new(frame)))
            .map_err(internal)?;
        let (parts, body) = tower::Service::call(&mut self.wire.clone(), request)
            .await?
            .into_parts();
        let body = body.collect().await?;
        match Status::from_header_map(body.trailers().unwrap_or(&parts.headers)) {
            Some(status) if status.code() != Code::Ok => Err(status),
            _ => Ok(body.to_bytes().slice(FRAME_HEADER_BYTES..)),
        }
    }

    /// Returns the response to a poll with Temporal's form of its token.
    fn hand_out(&self, response: &[u8], convert: fn(&[u8]) -> Result<TaskToken, Status>) -> Result<Vec<u8>, Status> {
        let WithToken { task_token } = decode(response)?;
        let Some(message) = task_token.get(TOKEN_HEADER_BYTES..) else {
            return Ok(response.to_vec());
        };
        let unsigned = Bytes::from(convert(message)?.encode_to_vec());
        self.tokens.lock().insert(unsigned.clone(), task_token);
        Ok(with_token(response, unsigned))
    }

    async fn describe(
        &self,
        request: wire::DescribeMutableStateRequest,
    ) -> Result<wire::DescribeMutableStateResponse, Status> {
        let request = DescribeWorkflowExecutionRequest {
            namespace: request.namespace,
            execution: request.execution,
        };
        let described = Service::new(self.wire.clone())
            .describe_workflow_execution(request)
            .await?
            .into_inner();
        let info = described.workflow_execution_info.unwrap_or_default();
        let execution = info.execution.unwrap_or_default();
        let view = self
            .wire
            .node
            .up()
            .ok_or_else(|| internal("the node is down"))?
            .internals
            .meta
            .view();
        let namespace_id = view
            .namespace(NAMESPACE)
            .map_or_default(|entry| entry.record.id.clone());
        let id = EntityId::new(&namespace_id, "", EntityKind::Workflow, &execution.workflow_id);
        let slot = keys::slot_of(&namespace_id, &execution.workflow_id);
        // The store may be behind the node's responses.
        loop {
            let stored = loader::run(&*self.wire.node.store(), slot, &id, &execution.run_id).map_err(internal)?;
            if let Some((run, _)) = stored.filter(|(run, _)| run.head.transitions >= info.state_transition_count) {
                return Ok(wire::DescribeMutableStateResponse {
                    database_mutable_state: Some(mutable_state(&run)),
                });
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    fn history(
        &self,
        request: wire::GetWorkflowExecutionRawHistoryRequest,
    ) -> Result<wire::GetWorkflowExecutionRawHistoryResponse, Status> {
        let execution = request.execution.unwrap_or_default();
        let range = keys::history_rows(
            keys::slot_of(&request.namespace_id, &execution.workflow_id),
            &execution.run_id,
        );
        let all = Limit {
            rows: usize::MAX,
            bytes: usize::MAX,
        };
        let rows = self
            .wire
            .node
            .store()
            .page(&range, Direction::Forward, all)
            .map_err(internal)?
            .rows;
        let blob = |(_, data)| DataBlob {
            encoding_type: EncodingType::Proto3.into(),
            data,
        };
        let history_batches = rows.into_iter().map(blob).collect();
        Ok(wire::GetWorkflowExecutionRawHistoryResponse {
            next_page_token: Bytes::new(),
            history_batches,
        })
    }
}

fn workflow_token(message: &[u8]) -> Result<TaskToken, Status> {
    let WorkflowTaskToken {
        namespace_id,
        workflow_id,
        run_id,
        scheduled_event_id,
        attempt,
        started_event,
        ..
    } = decode(message)?;
    let activity_id = String::new();
    let started_event_id = started_event.map_or(0, |event| event.event_id);
    Ok(TaskToken {
        namespace_id,
        workflow_id,
        run_id,
        scheduled_event_id,
        attempt,
        activity_id,
        started_event_id,
    })
}

fn activity_token(message: &[u8]) -> Result<TaskToken, Status> {
    let ActivityTaskToken {
        namespace_id,
        workflow_id,
        run_id,
        scheduled_event_id,
        attempt,
        activity_id,
        ..
    } = decode(message)?;
    Ok(TaskToken {
        namespace_id,
        workflow_id,
        run_id,
        scheduled_event_id,
        attempt,
        activity_id,
        started_event_id: 0,
    })
}

/// The last occurrence of a field counts.
fn with_token(message: &[u8], task_token: Bytes) -> Vec<u8> {
    [message, &WithToken { task_token }.encode_to_vec()].concat()
}

fn mutable_state(run: &Run) -> wire::MutableState {
    let head = &run.head;
    let task = run.head.workflow_task.clone().unwrap_or_default();
    let parent = run.started.parent_workflow_execution.clone().unwrap_or_default();
    let info = wire::ExecutionInfo {
        namespace_id: head.namespace_id.clone(),
        parent_workflow_id: parent.workflow_id,
        parent_run_id: parent.run_id,
        workflow_task_scheduled_event_id: task.scheduled_event_id,
        workflow_task_started_event_id: task.started_event_id,
        workflow_task_timeout: task.start_to_close_timeout,
        workflow_task_attempt: task.attempt,
        workflow_task_started_time: task.started_time,
        workflow_task_scheduled_time: task.scheduled_time,
        workflow_task_request_id: task.request_id,
        first_execution_run_id: run.started.first_execution_run_id.clone(),
        execution_stats: Some(wire::ExecutionStats {
            history_size: head.history_size,
        }),
        state_transition_count: head.transitions,
        close_time: head.close_time,
        ..wire::ExecutionInfo::default()
    };
    let request_id = |(id, info): (&String, &record::RequestIdInfo)| {
        (
            id.clone(),
            wire::RequestIdInfo {
                event_type: info.event_type,
                event_id: info.event_id,
            },
        )
    };
    let state = wire::ExecutionState {
        run_id: run.id.clone(),
        state: if run.is_running() {
            STATE_RUNNING
        } else {
            wire::STATE_COMPLETED
        },
        status: head.status,
        start_time: Some(timestamp(run.start_time)),
        request_ids: head.request_ids.iter().map(request_id).collect(),
        ..wire::ExecutionState::default()
    };
    let child = |child: &record::Child| wire::ChildExecutionInfo {
        started_workflow_id: child.workflow_id.clone(),
        started_run_id: child.run_id.clone(),
        parent_close_policy: child.parent_close_policy,
        namespace_id: child.namespace_id.clone(),
    };
    let buffered = |event: &HistoryEvent| HistoryEvent {
        event_id: wire::BUFFERED_EVENT_ID,
        ..event.clone()
    };
    wire::MutableState {
        activity_infos: run
            .activities
            .iter()
            .map(|(id, activity)| (*id, activity_info(activity.clone())))
            .collect(),
        child_execution_infos: run.children.iter().map(|(id, pending)| (*id, child(pending))).collect(),
        signal_requested_ids: run.signal_requests.iter().map(|(id, _)| id.clone()).collect(),
        execution_info: Some(info),
        execution_state: Some(state),
        next_event_id: head.next_event_id,
        buffered_events: run
            .buffered
            .iter()
            .map(|(_, event)| buffered(event).encode_to_vec().into())
            .collect(),
        ..wire::MutableState::default()
    }
}

fn activity_info(activity: record::Activity) -> wire::ActivityInfo {
    wire::ActivityInfo {
        scheduled_time: activity.scheduled_time,
        started_event_id: if activity.started_time.is_some() {
            TRANSIENT_EVENT_ID
        } else {
            0
        },
        started_time: activity.started_time,
        activity_id: activity.activity_id,
        request_id: activity.request_id,
        attempt: activity.attempt,
        task_queue: activity.task_queue,
        started_identity: activity.identity.into(),
        retry_last_failure: activity.last_failure.map(|failure| failure.encode_to_vec().into()),
        first_scheduled_time: activity.first_scheduled_time,
        last_attempt_complete_time: activity.last_attempt_complete_time,
        ..wire::ActivityInfo::default()
    }
}

fn decode<M: Message + Default>(encoded: &[u8]) -> Result<M, Status> {
    M::decode(encoded).map_err(internal)
}

fn internal(error: impl std::fmt::Debug) -> Status {
    Status::internal(format!("{error:?}"))
}
