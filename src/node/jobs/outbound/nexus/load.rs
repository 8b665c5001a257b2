//! Reads the request of a Nexus call from the store, without loading the rest of its run. `nexus.rs` calls it at the
//! start of each attempt.

use std::collections::BTreeMap;

use bristlecone_engine::loader::{self, LoadError, report_undecodable};
use bristlecone_engine::shard::history::find_event;
use bristlecone_machine::entity::calls::{CallKey, CallKind};
use bristlecone_machine::nexus::standalone;
use bristlecone_proto::Message;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::EventPage;
use bristlecone_proto::record::NexusOperation;
use bristlecone_proto::temporal::api::common::v1::Payload;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_storage::state::Read;
use bristlecone_storage::state::keys::{Key, RunRow, Slot};

/// Memory that an attempt needs in addition to its payloads, in bytes.
const ATTEMPT_BYTES: usize = 16 << 10;

/// An operation, with the parts of its request that are stored elsewhere.
#[derive(Debug)]
pub(super) struct Loaded {
    pub operation: NexusOperation,
    /// The number of the call's attempts that have an outcome.
    pub attempt: i32,
    pub input: Option<Payload>,
    pub header: BTreeMap<String, String>,
    /// How far the run's virtual time is ahead of real time, in nanoseconds.
    pub time_offset: i64,
    /// Whether the operation may come from an imported history.
    pub is_imported: bool,
}

/// Returns the operation of a call and the memory that an attempt needs, or `None` if its rows are missing.
pub(super) fn load(
    rows: &dyn Read,
    slot: Slot,
    _: &EntityId,
    key: &CallKey,
) -> Result<Option<(Loaded, usize)>, LoadError> {
    let row = rows.get(&Key::run(&key.run_id, RunRow::NexusOperation { event: key.number }).encode(slot))?;
    let (Some(row), Some(head)) = (row, loader::head(rows, slot, &key.run_id)?) else {
        return Ok(None);
    };
    let operation =
        NexusOperation::decode(row).map_err(|error| LoadError::Corrupt(report_undecodable("run", &error)))?;
    let Some(batch) = rows.get(&Key::history(&key.run_id, operation.scheduled_batch_id).encode(slot))? else {
        return Ok(None);
    };
    let is_imported = head.has_imported_events();
    let time_offset = head.time_offset();
    // Count the event batch twice: the decoded input keeps the whole batch in memory, and the request may hold a copy
    // of the input.
    let bytes = ATTEMPT_BYTES + 2 * batch.len();
    let event = find_event(
        EventPage {
            batches: vec![batch],
            ..EventPage::default()
        },
        key.number,
    );
    let (input, header) = match event.map_err(|error| LoadError::Corrupt(report_undecodable("history", &error)))? {
        Some(Attributes::NexusOperationScheduledEventAttributes(scheduled)) => {
            (scheduled.input, scheduled.nexus_header)
        }
        // A standalone operation stores its input in a started event.
        Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) => (
            standalone::input(&started),
            head.standalone.map_or_default(|stored| stored.nexus_header),
        ),
        _ => return Ok(None),
    };
    let state = if key.kind == CallKind::NexusCancel {
        operation
            .cancellation
            .as_ref()
            .and_then(|cancellation| cancellation.call.as_ref())
    } else {
        operation.start.as_ref()
    };
    let attempt = state.map_or(0, |state| state.attempt);
    Ok(Some((
        Loaded {
            operation,
            attempt,
            input,
            header,
            time_offset,
            is_imported,
        },
        bytes,
    )))
}
