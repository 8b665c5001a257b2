//! The layout of visibility rows: one record per run, index rows, and counters. The shard calls [`write()`] for each
//! step that changes a run's record.
//!
//! # Contract
//! Queries return the record. Index rows only locate records; their value is empty except for a [`mark`].
//!
//! - Every run is in the "all", workflow type and workflow id indexes.
//! - A closed run is also indexed by status and by start time. (Open runs already sort by start time.)
//! - The other system attributes have a row if they are set. The execution time has one only if it is not the start
//!   time, the root's ids only if they are not the run's own, and the status of an open run only if it is Paused.
//! - Each search attribute value has an index row. A text value has one per token, and one for [`ANY_TEXT`].
//!
//! A new kind of index row needs a new [`INDEX_VERSION`], so that searches do not rely on it until it has been built
//! for the existing runs.
//!
//! A counter holds the number of runs in a slot with a given namespace division, status and workflow type. The
//! *division* is the search attribute `TemporalNamespaceDivision`, which marks internal executions such as schedules.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bristlecone_proto::EntityKind;
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::common::v1::Payload;
use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};
use bristlecone_proto::time::nanos;
use bristlecone_query::{
    ANY_TEXT, INDEX_VERSION, NAMESPACE_DIVISION, STUCK, Value, declared_type, decode_payload, index_value,
    index_version_of, system_values, tokens, type_of,
};
use bristlecone_runtime::planted;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Attribute, Id, IndexValue, Key, OPEN, Slot, Text};

use crate::put_row::PutRow;

/// Appends the writes that change a run's visibility rows from `before` to `now`. `None` means no record.
pub fn write(
    slot: Slot,
    namespace_id: &str,
    run_id: &str,
    before: Option<&Visibility>,
    now: Option<&Visibility>,
    batch: &mut BatchBuilder,
) {
    let record = Key::Visibility {
        namespace: Id::new(namespace_id),
        run: Id::new(run_id),
    };
    match now {
        Some(now) => batch.put_row(slot, &record, now),
        None => batch.delete_row(slot, &record),
    }
    let old = before.map_or_default(|run| index_rows(namespace_id, run_id, run));
    let new = now.map_or_default(|run| index_rows(namespace_id, run_id, run));
    // Each index row is put once and deleted once, which allows RocksDB's `SingleDelete`. A plain delete would leave a
    // tombstone among the open runs for every run that closes, and queries would have to skip all of those tombstones.
    for row in old.difference(&new) {
        if planted!(StuckIndexKept)
            && matches!(row, Key::Index { attribute: Attribute::Named { name }, .. } if &**name == STUCK)
        {
            continue;
        }
        batch.single_delete(&row.encode(slot));
    }
    for row in new.difference(&old) {
        batch.put(&row.encode(slot), now.map_or(&b""[..], mark));
    }
    let old = before.map(|run| counter(namespace_id, run));
    let new = now.map(|run| counter(namespace_id, run));
    if old != new {
        old.inspect(|row| batch.add_to_row(slot, row, -1));
        new.inspect(|row| batch.add_to_row(slot, row, 1));
    }
}

/// Returns the value of a run's index rows. Entities other than workflows are marked, so that workflow queries
/// can skip them without reading their records.
pub fn mark(run: &Visibility) -> &'static [u8] {
    match EntityKind::of(&run.workflow_id) {
        EntityKind::Workflow => b"",
        EntityKind::Activity | EntityKind::Schedule | EntityKind::NexusOperation => b"\x01",
    }
}

/// Returns a run's position in the default order: open runs first, then by latest close time, then latest start time.
pub fn order_of(run: &Visibility) -> (Reverse<i64>, Reverse<i64>) {
    let close = run.close_time.as_ref().map_or(OPEN, |time| Reverse(nanos(time)));
    (close, Reverse(run.start_time.as_ref().map_or(0, nanos)))
}

/// Returns the index of a search attribute.
pub fn attribute(name: &str) -> Attribute<'_> {
    match name {
        "WorkflowId" => Attribute::WorkflowId,
        "WorkflowType" => Attribute::WorkflowType,
        "TaskQueue" => Attribute::TaskQueue,
        "ExecutionStatus" => Attribute::ExecutionStatus,
        "StartTime" => Attribute::StartTime,
        "ExecutionTime" => Attribute::ExecutionTime,
        "HistoryLength" => Attribute::HistoryLength,
        "HistorySizeBytes" => Attribute::HistorySizeBytes,
        "StateTransitionCount" => Attribute::StateTransitionCount,
        "ExecutionDuration" => Attribute::ExecutionDuration,
        "ParentWorkflowId" => Attribute::ParentWorkflowId,
        "ParentRunId" => Attribute::ParentRunId,
        "RootWorkflowId" => Attribute::RootWorkflowId,
        "RootRunId" => Attribute::RootRunId,
        "TemporalPriorityKey" => Attribute::PriorityKey,
        name => Attribute::Named { name: Text::from(name) },
    }
}

/// Returns the keys of all index rows of a run.
pub fn index_rows<'a>(namespace_id: &'a str, run_id: &'a str, run: &'a Visibility) -> BTreeSet<Key<'a>> {
    index_rows_up_to(INDEX_VERSION, namespace_id, run_id, run)
}

/// Returns the keys of a run's rows in the indexes up to `version`.
pub fn index_rows_up_to<'a>(
    version: u32,
    namespace_id: &'a str,
    run_id: &'a str,
    run: &'a Visibility,
) -> BTreeSet<Key<'a>> {
    let (close, start) = order_of(run);
    let row = |attribute, value| Key::Index {
        namespace: Id::new(namespace_id),
        attribute,
        value,
        close,
        start,
        run: Id::new(run_id),
    };
    let keyword = |value: &'a str| IndexValue::Keyword {
        value: Text::from(value),
    };

    let mut rows = BTreeSet::from([
        row(Attribute::All, IndexValue::Absent),
        row(Attribute::WorkflowType, keyword(&run.workflow_type)),
        row(Attribute::WorkflowId, keyword(&run.workflow_id)),
    ]);
    if run.close_time.is_some() {
        let status = index_value(Value::Status(run.status()));
        rows.insert(row(Attribute::ExecutionStatus, status));
        rows.insert(row(Attribute::StartTime, IndexValue::Datetime { value: start.0 }));
    }
    if run.close_time_offset > 0 {
        rows.insert(Key::Index {
            namespace: Id::new(namespace_id),
            attribute: Attribute::RealCloseTime,
            value: IndexValue::Absent,
            close: Reverse(close.0.saturating_sub(run.close_time_offset)),
            start,
            run: Id::new(run_id),
        });
    }
    if !run.parent_workflow_id.is_empty() {
        rows.insert(row(Attribute::ParentWorkflowId, keyword(&run.parent_workflow_id)));
    }

    for (name, payload) in run
        .search_attributes
        .iter()
        .flat_map(|attributes| &attributes.indexed_fields)
    {
        let (values, has_several) = index_values(name, payload);
        let values = values.into_iter().chain(has_several.then_some(IndexValue::Absent));
        rows.extend(values.map(|value| row(Attribute::Named { name: Text::from(name) }, value)));
    }

    let names = [
        ("TaskQueue", true),
        ("ParentRunId", true),
        ("TemporalPriorityKey", true),
        ("TemporalFairnessKey", true),
        ("ExecutionDuration", true),
        ("HistoryLength", true),
        ("HistorySizeBytes", true),
        ("StateTransitionCount", true),
        (
            "ExecutionTime",
            run.execution_time.is_some_and(|time| Some(time) != run.start_time),
        ),
        (
            "RootWorkflowId",
            !run.root_workflow_id.is_empty() && run.root_workflow_id != run.workflow_id,
        ),
        (
            "RootRunId",
            !run.root_run_id.is_empty() && run.root_run_id != run.run_id,
        ),
        ("ExecutionStatus", run.status() == Status::Paused),
    ];
    for (name, is_indexed) in names {
        if !is_indexed || index_version_of(name) > version {
            continue;
        }
        rows.extend(
            system_values(name, run)
                .into_iter()
                .map(|value| row(attribute(name), index_value(value))),
        );
    }
    rows
}

/// Returns the index values of a search attribute, and whether it has several although its type may not be a list.
/// A custom list can be removed and added again as a Keyword. An untyped payload is indexed under every type that it
/// decodes as.
fn index_values(name: &str, payload: &Payload) -> (Vec<IndexValue<'static>>, bool) {
    let named = declared_type(payload);
    let kinds = named.as_ref().map_or(&KINDS[..], std::slice::from_ref);
    let mut has_several = false;
    let of = |kind: &Kind| -> Vec<IndexValue<'static>> {
        let values = decode_payload(payload, *kind);
        has_several |= values.len() > 1 && *kind != Kind::Text && type_of(name) != Some(Kind::KeywordList);
        if *kind != Kind::Text {
            return values.into_iter().map(index_value).collect();
        }
        let texts = values.into_iter().filter_map(|value| match value {
            Value::Text(text) => Some(tokens(&text).into_iter().chain([ANY_TEXT.to_owned()])),
            _ => None,
        });
        texts
            .flatten()
            .map(|token| IndexValue::Word { value: token.into() })
            .collect()
    };
    let values = kinds.iter().flat_map(of).collect();
    (values, has_several)
}

/// The types tried for an untyped payload. A keyword list is indexed as its individual keywords.
const KINDS: [Kind; 6] = [
    Kind::Text,
    Kind::Keyword,
    Kind::Int,
    Kind::Double,
    Kind::Bool,
    Kind::Datetime,
];

/// Returns the key of the counter that includes this run.
pub fn counter<'a>(namespace_id: &'a str, run: &'a Visibility) -> Key<'a> {
    let fields = run
        .search_attributes
        .as_ref()
        .map(|attributes| &attributes.indexed_fields);
    let division = fields
        .and_then(|fields| fields.get(NAMESPACE_DIVISION))
        .and_then(
            |payload| match decode_payload(payload, Kind::Keyword).into_iter().next() {
                Some(Value::Text(text)) => Some(Text::from(text)),
                _ => None,
            },
        );
    Key::RunCount {
        namespace: Id::new(namespace_id),
        division,
        status: u8::try_from(run.status).unwrap_or(0),
        workflow_type: Text::from(&run.workflow_type),
    }
}
