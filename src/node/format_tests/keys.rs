//! Computes the keys of a sample workflow's rows.
//!
//! Task, deadline and index rows are deleted by computing their keys again. If the computation changes, the rows that
//! an earlier version wrote stay behind forever.

use std::sync::Arc;

use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::shard::rows;
use bristlecone_machine::{Entity, Input, Limits, Namespace, Row, Step, StepContext, step, waiting_tasks};
use bristlecone_proto::entity::{EntityId, input};
use bristlecone_proto::temporal::api::common::v1::{Payload, Priority, SearchAttributes, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionRequest;
use bristlecone_proto::time::{RealTime, timestamp};
use bristlecone_proto::{EntityKind, record};
use bristlecone_query::NAMESPACE_DIVISION;
use bristlecone_storage::state::keys::slot_of;
use bristlecone_storage::state::{BatchBuilder, Op};

use super::Items;

const NAMESPACE_ID: &str = "00112233-4455-6677-8899-aabbccddeeff";
const RUN_ID: &str = "ffeeddcc-bbaa-9988-7766-554433221100";
const NOW: i64 = 1_700_000_000_123_456_789;

pub(super) fn items() -> Items {
    let id = EntityId::new(NAMESPACE_ID, "shop", EntityKind::Workflow, "order-1");
    let started = start(&id);
    let tasks = activity_tasks(started.next.expect("the workflow starts"));
    let closed = Row::Visibility {
        run_id: RUN_ID.into(),
        before: None,
        now: Some(closed_run()),
    };
    let mut items = Items::new();
    for (name, rows) in [
        ("start", started.rows),
        ("activity", tasks),
        ("closed run", vec![closed]),
    ] {
        for (number, key) in keys_of(&id, &rows).iter().enumerate() {
            items.insert(
                format!("sample {name} #{number:03}"),
                key.iter().map(|byte| format!("{byte:02x}")).collect(),
            );
        }
    }
    for kind in EntityKind::ALL {
        let encoded = kind.encode("id");
        items.insert(
            format!("sample id {kind:?}"),
            format!("{encoded} in slot {}", slot_of(NAMESPACE_ID, &encoded)),
        );
    }
    items
}

/// Returns the keys that `rows` write, in order.
fn keys_of(id: &EntityId, rows: &[Row]) -> Vec<Vec<u8>> {
    let mut batch = BatchBuilder::new();
    for row in rows {
        rows::write(slot_of(&id.namespace_id, &id.encoded_id), id, row, &mut batch);
    }
    let key_of = |op: Op<'_>| match op {
        Op::Put { key, .. } | Op::Add { key, .. } => Some(key.to_vec()),
        Op::Delete { .. } | Op::SingleDelete { .. } | Op::DeleteRange { .. } => None,
    };
    let mut keys: Vec<Vec<u8>> = batch.finish().expect("small").iter().filter_map(key_of).collect();
    keys.sort();
    keys
}

/// Starts a workflow at the lowest feature level.
fn start(id: &EntityId) -> Step {
    let request = StartWorkflowExecutionRequest {
        namespace: id.namespace.clone(),
        workflow_id: id.encoded_id.clone(),
        workflow_type: Some(WorkflowType { name: "Order".into() }),
        task_queue: Some(TaskQueue {
            name: "orders".into(),
            ..TaskQueue::default()
        }),
        workflow_run_timeout: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        request_id: "start".into(),
        ..StartWorkflowExecutionRequest::default()
    };
    let ctx = StepContext {
        now: RealTime(NOW),
        seed: 1,
        limits: &Limits::default(),
        namespace: &Namespace {
            id: id.namespace_id.clone(),
            name: id.namespace.clone(),
            ..Namespace::default()
        },
        namespaces: &MetaView::default(),
        caller_timeout_ms: 0,
        schedule_starts_max: 0,
        feature_level: bristlecone_proto::FEATURE_LEVEL_MIN,
        request_id_version: 0,
    };
    step(
        &Entity::new(id.clone()),
        &Input {
            kind: Some(input::Kind::Start(request.into())),
            origin: None,
        },
        &ctx,
    )
}

/// Returns the task rows of a run with activities of the default, a valid and an excessive priority.
fn activity_tasks(mut entity: Entity) -> Vec<Row> {
    let run = Arc::make_mut(entity.runs.values_mut().next().expect("a run"));
    for (scheduled_event_id, priority_key) in [(5, 0), (6, 1), (7, 99)] {
        let activity = record::Activity {
            scheduled_event_id,
            task_queue: "steps".into(),
            scheduled_time: Some(timestamp(NOW)),
            priority: Some(Priority {
                priority_key,
                ..Priority::default()
            }),
            offered: true,
            ..record::Activity::default()
        };
        run.activities.put(scheduled_event_id, activity);
    }
    waiting_tasks(&entity)
        .into_iter()
        .map(|(key, task)| Row::Task { key, task: Some(task) })
        .collect()
}

/// Returns the visibility record of a closed child workflow with a search attribute of each type.
fn closed_run() -> record::Visibility {
    let attribute = |(name, kind, json): (&str, &'static str, &'static str)| {
        let metadata = [("encoding", "json/plain"), ("type", kind)]
            .into_iter()
            .filter(|(_, value)| !value.is_empty());
        let metadata = metadata.map(|(key, value)| (key.to_string(), value.into())).collect();
        (
            name.to_string(),
            Payload {
                metadata,
                data: json.into(),
                ..Payload::default()
            },
        )
    };
    let attributes = [
        ("B", "Bool", "true"),
        ("D", "Double", "-1.5"),
        ("I", "Int", "-7"),
        ("K", "Keyword", r#""Grün\u0000""#),
        ("L", "KeywordList", r#"["a","b"]"#),
        ("T", "Text", r#""Two WORDS, don't Ärger 3.5""#),
        ("U", "", "12"),
        ("W", "Datetime", r#""2024-02-29T12:00:00.5+01:00""#),
        (NAMESPACE_DIVISION, "Keyword", r#""jobs""#),
    ];
    record::Visibility {
        workflow_id: "order-1".into(),
        workflow_type: "Order".into(),
        status: WorkflowExecutionStatus::Completed.into(),
        start_time: Some(timestamp(NOW)),
        close_time: Some(timestamp(NOW + 1)),
        parent_workflow_id: "parent".into(),
        root_workflow_id: "root".into(),
        search_attributes: Some(SearchAttributes {
            indexed_fields: attributes.into_iter().map(attribute).collect(),
        }),
        ..record::Visibility::default()
    }
}
