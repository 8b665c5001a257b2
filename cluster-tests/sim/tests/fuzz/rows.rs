//! Fuzzes an entity's rows. Checksums catch disk corruption, but a bug or another version can still write a malformed
//! row. At worst, such a row may quarantine its entity.

use std::sync::Arc;

use bristlecone_engine::loader;
use bristlecone_engine::shard::rows::write;
use bristlecone_machine::entity::ReceiptKey;
use bristlecone_machine::{Row, deadline};
use bristlecone_proto::entity::{EntityId, Send};
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowExecutionStartedEventAttributes};
use bristlecone_proto::{Message, record, reply};
use bristlecone_storage::state::keys::Slot;
use bristlecone_storage::state::{Batch, BatchBuilder, ModelOptions, ModelStore, Op, StateStore};
use bristlecone_storage::vfs::ModelVfs;
use bytes::Bytes;
use prost_types::Timestamp;

use crate::target::{Target, Verdict};

const RUN: &str = "01a2ce8b-f245-7d1c-a1a2-96b94cd5b853";
const SLOT: Slot = 7;

fn id() -> EntityId {
    EntityId {
        namespace_id: "32049b68-7872-4094-8e63-d0dd59896a83".into(),
        encoded_id: "order-1".into(),
        namespace: String::new(),
    }
}

/// Returns the rows of an entity whose only run has pending work of every kind.
fn stored() -> Vec<Row> {
    let run_id = RUN.to_string();
    let at = Some(Timestamp {
        seconds: 1_767_225_600,
        nanos: 5,
    });
    let attributes = Attributes::WorkflowExecutionStartedEventAttributes(WorkflowExecutionStartedEventAttributes {
        workflow_id: "order-1".into(),
        workflow_type: Some(WorkflowType { name: "Order".into() }),
        original_execution_run_id: run_id.clone(),
        ..WorkflowExecutionStartedEventAttributes::default()
    });
    let started = HistoryEvent {
        event_id: 1,
        event_time: at,
        event_type: EventType::WorkflowExecutionStarted.into(),
        attributes: Some(attributes),
        ..HistoryEvent::default()
    };
    let entity = record::Entity {
        current_run_id: run_id.clone(),
        ..record::Entity::default()
    };
    let receipt = ReceiptKey {
        namespace_id: id().namespace_id,
        workflow_id: "other".into(),
        sequence: 3,
    };
    let activity = record::Activity {
        activity_id: "a".into(),
        first_scheduled_time: at,
        scheduled_time: at,
        ..record::Activity::default()
    };
    let timer = record::Timer {
        timer_id: "t".into(),
        due: at,
        ..record::Timer::default()
    };
    vec![
        Row::Entity(Some(entity)),
        Row::Receipt {
            key: receipt,
            receipt: Some(
                record::Receipt {
                    reply: reply::done().encode_to_vec().into(),
                }
                .into(),
            ),
        },
        Row::Send {
            sequence: 1,
            send: Some(
                Send {
                    run_id: run_id.clone(),
                    target: Some(id()),
                    input: Some(Default::default()),
                    ..Send::default()
                }
                .into(),
            ),
        },
        Row::History {
            run_id: run_id.clone(),
            first_event_id: 1,
            events: vec![started],
        },
        Row::Head {
            run_id: run_id.clone(),
            head: Some(
                record::Head {
                    namespace_id: id().namespace_id,
                    next_event_id: 9,
                    ..Default::default()
                }
                .into(),
            ),
        },
        Row::Fields {
            run_id: run_id.clone(),
            fields: Some(record::Fields::default().into()),
        },
        Row::Activity {
            run_id: run_id.clone(),
            scheduled_event_id: 5,
            activity: Some(activity.into()),
        },
        Row::Timer {
            run_id: run_id.clone(),
            started_event_id: 6,
            timer: Some(timer.into()),
        },
        Row::Child {
            run_id: run_id.clone(),
            initiated_event_id: 7,
            child: Some(record::Child::default().into()),
        },
        Row::Update {
            run_id,
            update_id: "u".into(),
            update: Some(record::Update::default().into()),
        },
        Row::Schedule(Some(
            record::Schedule {
                schedule_id: "s".into(),
                spec: Some(Default::default()),
                action: Some(Default::default()),
                policies: Some(Default::default()),
                ..Default::default()
            }
            .into(),
        )),
        Row::ScheduleHead(Some(
            record::ScheduleHead {
                wake: at,
                state: Some(Default::default()),
                processed: at,
                ..Default::default()
            }
            .into(),
        )),
    ]
}

#[test]
fn rows() {
    let mut batch = BatchBuilder::new();
    for row in stored() {
        write(SLOT, &id(), &row, &mut batch);
    }
    let corpus = vec![batch.finish().expect("small").bytes().to_vec()];
    let target = Target {
        name: "rows",
        corpus,
        dictionary: &[],
        inputs: 40_000,
        bytes: 1 << 20,
    };
    target.run(|input| {
        let batch = match Batch::decode(Bytes::copy_from_slice(input)) {
            Ok(batch) if batch.iter().all(|op| matches!(op, Op::Put { .. })) => batch,
            _ => return Verdict::Rejected("no rows".into()),
        };
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        store.write(&[batch]).expect("written");
        let loaded =
            loader::entity(&store, SLOT, &id()).and_then(|entity| Ok((entity, loader::run(&store, SLOT, &id(), RUN)?)));
        match loaded {
            Ok((mut entity, Some((run, _)))) => {
                entity.runs.insert(RUN.into(), run.into());
                let deadlines = deadline(&entity);
                Verdict::Accepted(format!("{} {}", deadlines.durable.is_some(), entity.schedule.is_some()))
            }
            Ok((_, None)) => Verdict::Rejected("no run".into()),
            Err(error) => Verdict::Rejected(error.to_string()),
        }
    });
}
