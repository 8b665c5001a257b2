//! The row changes that a step produces and the shard writes.
//!
//! Rows share their contents with the entity, so producing them copies no payloads. This module defines which rows
//! exist. The shard defines their keys and encodings (`src/engine/shard/rows.rs`).
//!
//! The *entity record* is the row that names the entity's current run. A run's *head* is the row with its scalar state.
//! A *backlog row* is a stored task that waits for a worker.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::entity::Send;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::time::UnixNanos;

use crate::entity::ReceiptKey;
use crate::entity::calls::CallKey;
use crate::entity::cold::ColdId;

/// A change to one row. A value of `None` deletes the row.
#[derive(Debug, Clone, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "rows are created, encoded and dropped within one step"
)]
pub enum Row {
    /// The entity record.
    Entity(Option<record::Entity>),
    /// A copy of the entity record's *dirty marker*, which says that a migration must copy the entity from Temporal
    /// again. This row is in the table from which the markers are listed.
    DirtyMarker(Option<Box<record::DirtyMarker>>),
    /// A schedule's definition.
    Schedule(Option<Arc<record::Schedule>>),
    /// A schedule's progress.
    ScheduleHead(Option<Arc<record::ScheduleHead>>),
    /// The last completion result and failure of a schedule's workflows.
    ScheduleResult(Option<Arc<record::ScheduleResult>>),
    /// A run's scalar state.
    Head {
        /// The run that owns the row.
        run_id: String,
        /// The new value.
        head: Option<Arc<record::Head>>,
    },
    /// A run's memo and search attributes.
    Fields {
        /// The run that owns the row.
        run_id: String,
        /// The new value.
        fields: Option<Arc<record::Fields>>,
    },
    /// A pending activity.
    Activity {
        /// The run that owns the row.
        run_id: String,
        /// The event that scheduled the activity.
        scheduled_event_id: i64,
        /// The new value.
        activity: Option<Arc<record::Activity>>,
    },
    /// A pending timer.
    Timer {
        /// The run that owns the row.
        run_id: String,
        /// The event that started the timer.
        started_event_id: i64,
        /// The new value.
        timer: Option<Arc<record::Timer>>,
    },
    /// A pending child workflow.
    Child {
        /// The parent run.
        run_id: String,
        /// The event that initiated the child.
        initiated_event_id: i64,
        /// The new value.
        child: Option<Arc<record::Child>>,
    },
    /// A pending signal to another workflow.
    ExternalSignal {
        /// The sending run.
        run_id: String,
        /// The event that initiated the signal.
        initiated_event_id: i64,
        /// The new value.
        external: Option<Arc<record::External>>,
    },
    /// A pending cancellation request to another workflow.
    ExternalCancel {
        /// The requesting run.
        run_id: String,
        /// The event that initiated the request.
        initiated_event_id: i64,
        /// The new value.
        external: Option<Arc<record::External>>,
    },
    /// A pending Nexus operation.
    NexusOperation {
        /// The calling run.
        run_id: String,
        /// The event that scheduled the operation.
        scheduled_event_id: i64,
        /// The new value.
        operation: Option<Arc<record::NexusOperation>>,
    },
    /// A buffered event.
    Buffered {
        /// The run that owns the row.
        run_id: String,
        /// The event's arrival number, which orders the buffer.
        arrival: i64,
        /// The new value.
        event: Option<Arc<HistoryEvent>>,
    },
    /// The request id of an accepted signal, kept for deduplication.
    SignalRequest {
        /// The run that received the signal.
        run_id: String,
        /// The signal's request id.
        request_id: String,
        /// The new value.
        request: Option<record::SignalRequest>,
    },
    /// An update that is recorded in the history.
    Update {
        /// The run that owns the row.
        run_id: String,
        /// The update id.
        update_id: String,
        /// The new value.
        update: Option<Arc<record::Update>>,
    },
    /// A signal request id or a completed update that is read only on demand.
    Cold {
        /// The run that owns the row.
        run_id: String,
        /// The row's key.
        id: ColdId,
        /// The value, which is empty for a signal.
        update: record::Update,
    },
    /// A completion callback that waits for an update or has finished.
    Callback {
        /// The run that owns the row.
        run_id: String,
        /// Identifies the callback within the run.
        number: i64,
        /// The new value.
        callback: Option<Arc<record::Callback>>,
    },
    /// A completion callback that is ready for delivery. The row belongs to the entity, so it can outlive the run.
    DueCallback {
        /// The run that the callback was attached to.
        run_id: String,
        /// Identifies the callback within the run.
        number: i64,
        /// The new value.
        callback: Option<Arc<record::Callback>>,
    },
    /// The outcome that due callbacks deliver. It is not part of the in-memory state.
    CallbackResult {
        /// The run that the callbacks were attached to.
        run_id: String,
        /// The number by which the callbacks refer to this outcome, in their `result` field.
        number: i64,
        /// The new value.
        result: Option<Arc<record::CallbackResult>>,
    },
    /// A request that the server must send: a completion callback, or the start or cancellation of a Nexus operation.
    Call {
        /// The call's position in its queue.
        key: CallKey,
        /// Whether the row is written or deleted.
        is_due: bool,
    },
    /// An *event batch*: consecutive history events that are stored as one row. It is never rewritten.
    History {
        /// The run that owns the history.
        run_id: String,
        /// The id of the first event.
        first_event_id: i64,
        /// The events, with consecutive ids.
        events: Vec<HistoryEvent>,
    },
    /// A task in a task queue's backlog.
    Task {
        /// The task's position in the backlog.
        key: TaskKey,
        /// The new value.
        task: Option<record::Task>,
    },
    /// A running attempt or workflow that counts towards a concurrency limit.
    Permit {
        /// The run that owns the row.
        run_id: String,
        /// The event that scheduled the activity, or 0 for the run's own permit.
        scheduled_event_id: i64,
        /// The new value.
        permit: Option<record::Permit>,
    },
    /// The entity's wake-up time.
    Deadline {
        /// When the shard must wake the entity.
        due: UnixNanos,
        /// `false` deletes the row.
        armed: bool,
    },
    /// An outbox message.
    Send {
        /// The message's sequence number in this entity's outbox.
        sequence: u64,
        /// The new value.
        send: Option<Arc<Send>>,
    },
    /// The stored reply to a message from another entity.
    Receipt {
        /// Identifies the message.
        key: ReceiptKey,
        /// The new value.
        receipt: Option<Arc<record::Receipt>>,
    },
    /// The visibility record of a run or schedule.
    Visibility {
        /// The run that the record describes.
        run_id: String,
        /// The previous value, which the shard needs to remove stale index rows.
        before: Option<record::Visibility>,
        /// The new value.
        now: Option<record::Visibility>,
    },
    /// Marks a closed run as due for archival.
    ArchiveDue {
        /// The run to archive.
        run_id: String,
        /// When it became due, in Unix nanoseconds.
        due: i64,
        /// Whether the row is written or deleted.
        is_due: bool,
    },
    /// Adds to the usage counters of the entity's namespace. A step has at most one such row.
    Usage(crate::Usage),
    /// Deletes the usage counters of a deleted namespace in this entity's slot.
    DropUsage,
    /// Deletes the run counters of a deleted namespace. Affects only the counters in this entity's slot.
    DropRunCounts,
    /// Deletes all of a run's rows, including its history, after retention or an explicit delete.
    PurgeRun {
        /// The run to delete.
        run_id: String,
    },
}

/// A task's position in its queue's backlog. The run does not store this key, because it can be derived from the run's
/// state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskKey {
    /// The type of the task queue.
    pub kind: TaskKind,
    /// The name of the task queue.
    pub queue: String,
    /// The deployment version that the task is pinned to, or empty if it follows its queue's routing; see
    /// [`crate::versioning`] for the special values.
    pub version: String,
    /// The priority level. Level 1 is dispatched first.
    pub priority: u8,
    /// When the task was scheduled. Within a priority level, older tasks sort first.
    pub scheduled: UnixNanos,
    /// The run that owns the task.
    pub run_id: String,
    /// The event that scheduled the task.
    pub scheduled_event_id: i64,
}

/// The type of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskKind {
    /// A workflow task.
    Workflow,
    /// An activity task.
    Activity,
    /// The workflow task of a run that waits for a workflow limit.
    StartQueue,
}
