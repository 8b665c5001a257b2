//! Fuzzes row keys. An accepted key must re-encode to the same bytes.

use std::cmp::Reverse;

use bristlecone_storage::state::keys::{
    Attribute, Double, EntityRow, GROUP_SLOT, GroupRow, Id, IndexValue, Key, META_SLOT, NODE_SLOT, OPEN, RunRow, Slot,
    UsageRow,
};

use crate::target::{Target, Verdict};

const RUN: &str = "00010203-0405-0607-0809-0a0b0c0d0e0f";

fn corpus() -> Vec<(Slot, Key<'static>)> {
    let namespace = || Id::new("32049b68-7872-4094-8e63-d0dd59896a83");
    let run = || Id::new(RUN);
    let receipt = EntityRow::Receipt {
        namespace: Id::new("n"),
        workflow: "a\0b\u{1}".into(),
        sequence: 7,
    };
    let index = |attribute, value| Key::Index {
        namespace: namespace(),
        attribute,
        value,
        close: OPEN,
        start: Reverse(-9),
        run: run(),
    };
    let queue = || "queue".into();
    let of_workflows = [
        Key::Entity {
            namespace: namespace(),
            workflow: "w".into(),
            row: receipt,
        },
        Key::entity("namespace", "workflow", EntityRow::ScheduleHead),
        Key::run(RUN, RunRow::Activity { event: 5 }),
        Key::run(
            RUN,
            RunRow::Update {
                update: "update".into(),
            },
        ),
        Key::history(RUN, 1),
        Key::Task {
            namespace: namespace(),
            kind: 1,
            queue: queue(),
            version: "".into(),
            priority: 3,
            scheduled: 9,
            run: run(),
            event: 7,
        },
        Key::Deadline {
            due: i64::MAX,
            namespace: namespace(),
            workflow: "w".into(),
        },
        Key::Outbox {
            namespace: namespace(),
            workflow: "w".into(),
            sequence: 1,
        },
        Key::Visibility {
            namespace: namespace(),
            run: run(),
        },
        index(Attribute::All, IndexValue::Absent),
        index(
            Attribute::Named { name: "Amount".into() },
            IndexValue::Double { value: Double(-1.5) },
        ),
        index(Attribute::WorkflowType, IndexValue::Keyword { value: "Order".into() }),
        Key::RunCount {
            namespace: namespace(),
            division: Some("d".into()),
            status: 1,
            workflow_type: "t".into(),
        },
        Key::Usage {
            namespace: namespace(),
            row: UsageRow::StoredBytes,
        },
    ];
    let mut all: Vec<_> = of_workflows.into_iter().map(|key| (3, key)).collect();
    all.extend([
        (META_SLOT, Key::Cluster),
        (META_SLOT, Key::PeerCredentials),
        (META_SLOT, Key::Member { node: 1 }),
        (META_SLOT, Key::NamespaceName { name: "default".into() }),
        (META_SLOT, Key::NexusEndpoint { endpoint: run() }),
        (
            META_SLOT,
            Key::ApiKey {
                id: "0123456789abcdef".into(),
            },
        ),
        (
            META_SLOT,
            Key::QueueConfig {
                namespace: namespace(),
                kind: 1,
                queue: queue(),
            },
        ),
        (
            GROUP_SLOT,
            Key::Group {
                group: 258,
                row: GroupRow::Extent,
            },
        ),
        (NODE_SLOT, Key::Node { name: "name".into() }),
    ]);
    all
}

#[test]
fn keys() {
    let corpus = corpus().into_iter().map(|(slot, key)| key.encode(slot)).collect();
    let target = Target {
        name: "keys",
        corpus,
        dictionary: &[],
        inputs: 200_000,
        bytes: 4 << 10,
    };
    target.run(|input| match Key::parse(input) {
        Ok((slot, key)) => {
            assert_eq!(key.encode(slot), input, "{key:?}");
            let name = format!("{key:?}");
            Verdict::Accepted(name.split(' ').next().unwrap_or_default().to_string())
        }
        Err(error) => Verdict::Rejected(error.to_string()),
    });
}
