//! Reads the events that a reset needs, in chunks. First come the events before the reset point, from the *base run*,
//! which is the run being reset. Then come the later events that may be reapplied, from the base run and from each run
//! that followed it through continue-as-new.
//!
//! # Contract
//! The reader holds one page of history and one chunk in memory, and charges both to the namespace. A chunk ends
//! between two stored event batches, unless a single batch is larger than a chunk. `reset.rs` sends each chunk to the
//! entity as one input.

use std::collections::VecDeque;

use bristlecone_base::memory::{Charge, Tenant, next_field, weigh_encoded};
use bristlecone_machine::{abridge, not_at_boundary};
use bristlecone_proto::entity::{EntityId, HistoryEnd, HistoryHead, RunHistory};
use bristlecone_proto::record::HistoryPosition;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    History, HistoryEvent, WorkflowExecutionContinuedAsNewEventAttributes,
};
use bristlecone_proto::temporal::api::workflowservice::v1::ResetWorkflowExecutionRequest;
use bristlecone_proto::{Message, Priority};
use bristlecone_runtime::compute;
use bytes::Bytes;
use tokio::time::Instant;

use crate::routing::errors::corrupt_history;
use crate::routing::{EventOrder, HistoryClient, Result};

/// Maximum bytes of events in one message to the shard's leader.
const MESSAGE_BYTES_MAX: usize = 48 << 20;
/// Maximum number of events that each read asks for.
const PAGE_EVENTS_MAX: usize = 1_024;

/// The amounts at which a chunk ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChunkSize {
    events: usize,
    bytes: usize,
    /// Maximum number of history reads for one chunk. Events that are not reapplied do not fill a chunk, so this bounds
    /// the work that an interrupted reset loses while it finds nothing to reapply.
    reads: usize,
}

/// Consecutive events, as far as a reset needs them.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// Batches from before the reset point.
    pub copied: Vec<History>,
    /// Later events, by run id. If a run ends within the chunk, its last entry is a placeholder with only the id of the
    /// run's last event, and how the run closed.
    pub later: Vec<(String, Vec<HistoryEvent>)>,
    /// The size of all events, and of those in the last copied batch.
    total: Amount,
    last_batch: Amount,
}

#[derive(Debug, Default, Clone, Copy)]
struct Amount {
    events: usize,
    bytes: usize,
}

/// A position in the histories of a reset.
pub(super) struct Reader<'a> {
    history: &'a HistoryClient,
    entity: &'a EntityId,
    request: &'a ResetWorkflowExecutionRequest,
    size: ChunkSize,
    deadline: Instant,
    base_run_id: String,
    /// The run that is being read, as it was when its reading began.
    run: HistoryEnd,
    next_event_id: i64,
    is_at_end: bool,
    /// The encoded events from `next_event_id` on that have been fetched, each with whether it begins a batch.
    page: VecDeque<(Bytes, bool)>,
    page_charge: Charge,
    chunk_charge: Charge,
}

impl ChunkSize {
    /// Returns the size of chunks of `events` events, which allows 1 KiB for each.
    pub fn of(events: usize) -> Self {
        Self {
            events,
            bytes: events << 10,
            reads: 32,
        }
    }

    fn is_reached(self, amount: Amount) -> bool {
        amount.events >= self.events || amount.bytes >= self.bytes
    }
}

impl Chunk {
    /// Returns the encoded size of the events, in bytes.
    pub fn bytes(&self) -> usize {
        self.total.bytes
    }

    /// Converts the only chunk of a reset to the histories of its input.
    pub fn into_histories(self, base_run_id: &str) -> Vec<RunHistory> {
        let mut copied = Some(self.copied);
        let history = |(run_id, events): (String, Vec<HistoryEvent>)| {
            let before_reset_point = if run_id == base_run_id { copied.take() } else { None };
            let batches = before_reset_point.into_iter().flatten().chain([History { events }]);
            RunHistory {
                batches: batches.map(|batch| batch.encode_to_vec().into()).collect(),
                run_id,
            }
        };
        self.later.into_iter().map(history).collect()
    }

    /// For the last chunk, returns a history that only says where the last run has ended.
    pub fn end_of_last_run(&self) -> Option<RunHistory> {
        let (run_id, events) = self.later.last()?;
        let end = History {
            events: vec![events.last()?.clone()],
        };
        Some(RunHistory {
            run_id: run_id.clone(),
            batches: vec![end.encode_to_vec().into()],
        })
    }

    fn push_later(&mut self, run_id: &str, event: HistoryEvent) {
        match self.later.last_mut().filter(|(last, _)| last == run_id) {
            Some((_, events)) => events.push(event),
            None => self.later.push((run_id.to_string(), vec![event])),
        }
    }
}

impl Amount {
    fn add_event(&mut self, bytes: usize) {
        self.events += 1;
        self.bytes += bytes;
    }
}

impl<'a> Reader<'a> {
    /// Finds the base run, and starts at its first event.
    pub async fn open(
        history: &'a HistoryClient,
        entity: &'a EntityId,
        request: &'a ResetWorkflowExecutionRequest,
        size: ChunkSize,
        deadline: Instant,
    ) -> Result<Self> {
        let budget = history.memory();
        let tenant = Tenant::of(&entity.namespace_id);
        let mut reader = Self {
            history,
            entity,
            request,
            size,
            deadline,
            base_run_id: String::new(),
            run: HistoryEnd::default(),
            next_event_id: 1,
            is_at_end: false,
            page: VecDeque::new(),
            page_charge: budget.responses.charge(tenant, 0),
            chunk_charge: budget.requests.charge(tenant, 0),
        };
        reader
            .move_to(request.workflow_execution.clone().unwrap_or_default().run_id, 1)
            .await?;
        reader.base_run_id.clone_from(&reader.run.run_id);
        Ok(reader)
    }

    /// Returns the id of the run that is reset.
    pub fn base_run_id(&self) -> &str {
        &self.base_run_id
    }

    /// Returns where the next chunk begins.
    pub fn position(&self) -> HistoryPosition {
        HistoryPosition {
            run_id: self.run.run_id.clone(),
            event_id: self.next_event_id,
        }
    }

    /// Returns whether all events to copy have been read.
    pub fn is_past_reset_point(&self) -> bool {
        self.run.run_id != self.base_run_id || self.next_event_id >= self.request.workflow_task_finish_event_id
    }

    /// Returns whether the last chunk has been read.
    pub fn is_at_end(&self) -> bool {
        self.is_at_end
    }

    /// Continues at `position`, or at the beginning.
    pub async fn seek(&mut self, position: Option<&HistoryPosition>) -> Result<()> {
        let (run_id, event_id) = position.map_or((&self.base_run_id, 1), |at| (&at.run_id, at.event_id));
        self.move_to(run_id.clone(), event_id).await
    }

    /// Ends the charge for the last chunk. Call this before sending the chunk, because the shard charges an input
    /// itself.
    pub fn release(&mut self) {
        self.chunk_charge.resize(0);
    }

    /// Reads the next chunk.
    ///
    /// # Errors
    /// Fails as [`HistoryClient::read_events`] does, or with `INVALID_ARGUMENT` if the reset point is inside a batch.
    pub async fn read(&mut self) -> Result<Chunk> {
        self.release();
        let mut chunk = Chunk::default();
        for _ in 0..self.size.reads {
            if self.next_event_id >= self.run.next_event_id {
                self.end_run(&mut chunk).await?;
            } else {
                if self.page.is_empty() {
                    self.fetch(self.size.events.min(PAGE_EVENTS_MAX)).await?;
                }
                compute(|| self.take_events(&mut chunk))?;
            }
            if self.is_at_end || !self.page.is_empty() {
                break;
            }
        }
        Ok(chunk)
    }

    /// Reads events from before the reset point, by ascending id. No chunk can be read afterwards.
    pub async fn copied_events(&mut self, ids: &[i64]) -> Result<Vec<HistoryEvent>> {
        let mut events = Vec::new();
        let mut bytes = 0;
        if !ids.is_empty() {
            self.seek(None).await?;
        }
        for &id in ids {
            while self.next_event_id < id && self.page.pop_front().is_some() {
                self.next_event_id += 1;
            }
            if self.page.is_empty() {
                self.next_event_id = id;
                self.fetch(1).await?;
            }
            let encoded = self.page.front().map_or_default(|(encoded, _)| encoded.clone());
            bytes += encoded.len();
            if bytes > MESSAGE_BYTES_MAX {
                let message = "The requests to other workflows that are pending at the reset point are too large; \
                               choose another reset point.";
                return Err(reply::invalid_argument(message));
            }
            events.push(self.decode(&encoded)?);
        }
        Ok(events)
    }

    /// Only for a planted bug: skips the current run's remaining events as if they had been read.
    pub async fn skip_rest(&mut self, mut chunk: Chunk) -> Result<Chunk> {
        self.move_to(self.run.run_id.clone(), self.run.next_event_id).await?;
        self.end_run(&mut chunk).await?;
        Ok(chunk)
    }

    async fn move_to(&mut self, run_id: String, event_id: i64) -> Result<()> {
        let execution = WorkflowExecution {
            workflow_id: self.entity.encoded_id.clone(),
            run_id,
        };
        // The reset point may be a workflow task that has only just started, so have its soft start persisted first.
        let head = HistoryHead {
            execution: Some(execution),
            with_start: true,
            ..HistoryHead::default()
        };
        self.run = self.history.history_end(self.entity, head, None, self.deadline).await?;
        self.next_event_id = event_id;
        self.is_at_end = false;
        self.page.clear();
        Ok(())
    }

    /// Records where and how the run ends, and moves to its successor if it has one.
    async fn end_run(&mut self, chunk: &mut Chunk) -> Result<()> {
        let event_id = self.run.next_event_id - 1;
        let mut last = HistoryEvent {
            event_id,
            ..HistoryEvent::default()
        };
        let mut successor = None;
        if !self.run.running {
            // A reset treats every way to close alike, except continue-as-new. So record a termination unless the run
            // has continued.
            last.set_event_type(EventType::WorkflowExecutionTerminated);
            if let Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(continued)) = self
                .history
                .read_event(self.entity, &self.run.run_id, event_id, self.deadline)
                .await?
            {
                let new_execution_run_id = continued.new_execution_run_id;
                successor = Some(new_execution_run_id.clone());
                let continued = WorkflowExecutionContinuedAsNewEventAttributes {
                    new_execution_run_id,
                    ..Default::default()
                };
                last.set_event_type(EventType::WorkflowExecutionContinuedAsNew);
                last.attributes = Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(continued));
            }
        }
        chunk.push_later(&self.run.run_id, last);
        self.is_at_end = true;
        let Some(run_id) = successor else { return Ok(()) };
        match self.move_to(run_id, 1).await {
            // A run can outlive its successors. As in Temporal, the chain then ends with it.
            Err(rejection) if rejection.code == reply::code::NOT_FOUND => Ok(()),
            moved => moved,
        }
    }

    /// Fills the empty page with at least one event.
    async fn fetch(&mut self, events: usize) -> Result<()> {
        let first = self.next_event_id;
        let end = self.run.next_event_id;
        let events = u32::try_from(events).unwrap_or(1);
        let read = self.history.read_events(
            self.entity,
            &self.run.run_id,
            first,
            end,
            events,
            EventOrder::OldestFirst,
            self.deadline,
        );
        let batches = read.await?.batches;
        self.page_charge
            .try_resize(batches.iter().map(Bytes::len).sum(), Priority::Normal)?;
        let mut next_id = None;
        for batch in &batches {
            let mut rest = &batch[..];
            let mut begins_batch = true;
            while let Some((_, Some(encoded))) = next_field(&mut rest) {
                let encoded = batch.slice_ref(encoded);
                let id = match next_id {
                    Some(id) => id,
                    None => {
                        HistoryEvent::decode(encoded.clone())
                            .map_err(|error| corrupt_history(&error))?
                            .event_id
                    }
                };
                if (first..end).contains(&id) {
                    self.page.push_back((encoded, begins_batch));
                }
                next_id = Some(id + 1);
                begins_batch = false;
            }
        }
        if self.page.is_empty() {
            Err(missing(first))
        } else {
            Ok(())
        }
    }

    /// Moves events from the page to the chunk, until the page is empty or the chunk is full.
    fn take_events(&mut self, chunk: &mut Chunk) -> Result<()> {
        let finish = self.request.workflow_task_finish_event_id;
        while let Some((encoded, begins_batch)) = self.page.front().cloned() {
            let in_base_run = self.run.run_id == self.base_run_id;
            let is_copied = !self.is_past_reset_point();
            if in_base_run && self.next_event_id == finish && !begins_batch {
                return Err(not_at_boundary(finish));
            }
            if self.size.is_reached(if is_copied && !begins_batch {
                chunk.last_batch
            } else {
                chunk.total
            }) {
                break;
            }
            let charged = self.chunk_charge.bytes();
            let event = self.decode(&encoded)?;
            if event.event_id != self.next_event_id {
                return Err(missing(self.next_event_id));
            }
            if is_copied {
                if begins_batch || chunk.copied.is_empty() {
                    chunk.copied.push(History::default());
                    chunk.last_batch = Amount::default();
                }
                if let Some(batch) = chunk.copied.last_mut() {
                    batch.events.push(event);
                }
                chunk.last_batch.add_event(encoded.len());
                chunk.total.add_event(encoded.len());
            } else if let Some(event) = abridge(event, self.request, in_base_run) {
                chunk.total.add_event(event.encoded_len());
                chunk.push_later(&self.run.run_id, event);
            } else {
                self.chunk_charge.resize(charged);
            }
            self.page.pop_front();
            self.next_event_id += 1;
        }
        Ok(())
    }

    /// Decodes an event and adds it to the chunk's charge. It is copied, so that it does not keep its page in memory.
    fn decode(&mut self, encoded: &[u8]) -> Result<HistoryEvent> {
        let bytes = self.chunk_charge.bytes() + weigh_encoded::<HistoryEvent>(encoded);
        self.chunk_charge.try_resize(bytes, Priority::Normal)?;
        HistoryEvent::decode(encoded).map_err(|error| corrupt_history(&error))
    }
}

fn missing(event_id: i64) -> bristlecone_proto::entity::Rejection {
    reply::plain(
        reply::code::DATA_LOSS,
        format!("event {event_id} is missing from the stored history, so the workflow cannot be reset"),
    )
}
