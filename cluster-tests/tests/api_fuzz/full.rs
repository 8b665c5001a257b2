//! Fills a namespace with data, task queues, limits and schedules, so that its reads are as large as they can be.

use bristlecone_proto::admin::SetConcurrencyLimitRequest;
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads, WorkflowType};
use bristlecone_proto::temporal::api::namespace::v1::UpdateNamespaceInfo;
use bristlecone_proto::temporal::api::schedule::v1::{Schedule, ScheduleAction, ScheduleState, schedule_action};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateScheduleRequest, StartWorkflowExecutionRequest, UpdateNamespaceRequest,
};
use futures::{StreamExt, stream};
use prost_reflect::{DynamicMessage, MessageDescriptor, Value};

use super::client::Client;

pub const QUEUES: usize = 1_000;
pub const LIMITS: usize = 100;
const KEYS: usize = 1_000;
const SCHEDULES: usize = 200;
/// The entries of the namespace's data, which take about 1 MB in memory.
const DATA_ENTRIES: usize = 9_000;
const CONCURRENCY: usize = 16;

/// Fills the namespace. The client needs its admin role.
pub async fn fill(client: &Client, namespace: &str) {
    let create = async |number: usize| {
        let id = name(number);
        let node = number % client.nodes().len();
        let workflow_type = Some(WorkflowType { name: id.clone() });
        let task_queue = Some(TaskQueue {
            name: id.clone(),
            ..Default::default()
        });
        let start = StartWorkflowExecutionRequest {
            namespace: namespace.into(),
            workflow_id: id.clone(),
            request_id: number.to_string(),
            workflow_type: workflow_type.clone(),
            task_queue: task_queue.clone(),
            ..Default::default()
        };
        client.call::<_, ()>(node, &start).await.expect("the workflow starts");
        if number < LIMITS {
            let limit = SetConcurrencyLimitRequest {
                namespace: namespace.into(),
                task_queue: id.clone(),
                key_max: (0..KEYS).map(|key| (format!("{key:020}"), 1)).collect(),
                ..Default::default()
            };
            client.call::<_, ()>(node, &limit).await.expect("the limit is set");
        }
        if number < SCHEDULES {
            let payload = Payload {
                data: vec![0; 20_000].into(),
                ..Default::default()
            };
            let input = (number == 0).then(|| Payloads {
                payloads: vec![payload],
            });
            let workflow = NewWorkflowExecutionInfo {
                workflow_id: "w".into(),
                workflow_type,
                task_queue,
                input,
                ..Default::default()
            };
            let schedule = Schedule {
                action: Some(ScheduleAction {
                    action: Some(schedule_action::Action::StartWorkflow(workflow)),
                }),
                state: Some(ScheduleState {
                    notes: id.clone(),
                    paused: true,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let create = CreateScheduleRequest {
                namespace: namespace.into(),
                schedule_id: schedule_id(number),
                request_id: number.to_string(),
                schedule: Some(schedule),
                ..Default::default()
            };
            client
                .call::<_, ()>(node, &create)
                .await
                .expect("the schedule is created");
        }
    };
    stream::iter(0..QUEUES).for_each_concurrent(CONCURRENCY, create).await;
    let data = (0..DATA_ENTRIES)
        .map(|key| (format!("{key:x}"), String::new()))
        .collect();
    let update_info = Some(UpdateNamespaceInfo {
        data,
        ..Default::default()
    });
    let update = UpdateNamespaceRequest {
        namespace: namespace.into(),
        update_info,
        ..Default::default()
    };
    client.call::<_, ()>(0, &update).await.expect("the data is set");
}

/// Returns the request that asks for as much of a full namespace as it can.
pub fn largest_read(input: &MessageDescriptor, namespace: &str) -> DynamicMessage {
    let mut request = DynamicMessage::new(input.clone());
    let values = [
        ("namespace", Value::String(namespace.into())),
        ("task_queue", Value::String(name(0))),
        ("schedule_id", Value::String(schedule_id(0))),
        ("page_size", Value::I32(1_000)),
        ("page_size", Value::U32(1_000)),
        ("maximum_page_size", Value::I32(1_000)),
    ];
    for (field, value) in values {
        // Most requests lack most of these fields.
        drop(request.try_set_field_by_name(field, value));
    }
    request
}

fn schedule_id(number: usize) -> String {
    format!("{number:0900}")
}

/// Returns a name of almost the greatest length.
fn name(number: usize) -> String {
    format!("{number:0990}")
}
