//! Writes runs, schedules and dirty markers to their shards, for migrations and restores (`src/migrate`). The state
//! machine's side is `src/machine/import.rs`.
//!
//! # Contract
//! A run of any size is sent in chunks, and only one chunk is in memory at a time. An interrupted copy keeps what it
//! has sent, and [`Router::inspect_import`] tells the next copier where to continue. In this file, a *batch* is an
//! event batch, and a *chunk* is the batches that one input carries.
//!
//! A dirty marker has a counter that changes each time its entity is marked. `marker_counter` is the value that the
//! copier saw before it read the source, or 0 if it did not read the marker. It lets the entity detect that a copy may
//! already be out of date.

use std::time::Duration;

use bristlecone_proto::Message;
use bristlecone_proto::entity::import::Kind;
use bristlecone_proto::entity::{
    AddDirtyMarker, ClearDirtyMarker, EntityId, Import, ImportProgress, ImportRun, ImportSchedule, InspectImport,
    Rejection, RunState,
};
use bristlecone_proto::reply::{self, Cause, code};
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::Instant;

use crate::routing::{Result, Router};

/// A chunk is full at either size. A larger batch is a chunk of its own.
const CHUNK_BYTES: usize = 512 << 10;
const CHUNK_EVENTS: usize = 2_048;
/// How long one input is retried. This outlasts a failover. It also outlasts the time for which another sender's
/// abandoned staged run blocks the entity.
const INPUT_TIMEOUT: Duration = Duration::from_secs(30);
/// Retrying one input is much cheaper than reading the run from its source again.
const RETRY: RetryPolicy = RetryPolicy::constant("import", Duration::from_millis(100));

/// An import of one run, which takes its history batch by batch.
#[derive(Debug)]
pub struct RunImport {
    router: Router,
    entity: EntityId,
    marker_counter: u64,
    run_id: String,
    chunk: Vec<History>,
    chunk_bytes: usize,
    chunk_events: usize,
    last_event_id: Option<i64>,
    has_sent: bool,
}

impl Router {
    /// Adds a dirty marker to an entity. Returns `true` once it is committed, and `false` if the namespace accepts no
    /// marker from this sender in its current phase.
    ///
    /// # Errors
    /// As [`Router::call`]. The marker may then exist or not.
    pub async fn add_dirty_marker(&self, entity: &EntityId, marker: AddDirtyMarker, deadline: Instant) -> Result<bool> {
        self.call(entity, marker, deadline).await
    }

    /// Reports that an entity has been copied, with the counter that its dirty marker had before the copy. Returns
    /// whether the marker remains, because the entity was marked dirty again or its copy is unsettled.
    ///
    /// # Errors
    /// As [`Router::call`].
    pub async fn clear_dirty_marker(
        &self,
        entity: &EntityId,
        copied: ClearDirtyMarker,
        deadline: Instant,
    ) -> Result<bool> {
        self.call(entity, copied, deadline).await
    }

    /// Returns what an entity has of a run, or of its current run if `run_id` is empty.
    ///
    /// # Errors
    /// As [`Router::call`].
    pub async fn inspect_import(&self, entity: &EntityId, run_id: &str, deadline: Instant) -> Result<ImportProgress> {
        Ok(*self
            .call(entity, InspectImport { run_id: run_id.into() }, deadline)
            .await?)
    }

    /// Begins to copy a run. It needs only the events that [`Router::inspect_import`] reports as missing.
    pub fn begin_import(&self, entity: &EntityId, run_id: &str, marker_counter: u64) -> RunImport {
        RunImport {
            router: self.clone(),
            entity: entity.clone(),
            marker_counter,
            run_id: run_id.into(),
            chunk: Vec::new(),
            chunk_bytes: 0,
            chunk_events: 0,
            last_event_id: None,
            has_sent: false,
        }
    }

    /// Imports a schedule.
    ///
    /// # Errors
    /// As [`RunImport::finish`].
    pub async fn import_schedule(
        &self,
        entity: &EntityId,
        marker_counter: u64,
        schedule: ImportSchedule,
    ) -> Result<()> {
        self.send_import(entity, marker_counter, Kind::Schedule(schedule.into()))
            .await
            .map(drop)
    }

    /// Deletes the copy of a run, or of the entity's schedule, if there is one. Nobody is notified.
    ///
    /// # Errors
    /// As [`RunImport::finish`].
    pub async fn remove_copy(&self, entity: &EntityId, run_id: &str, marker_counter: u64) -> Result<()> {
        self.send_import(entity, marker_counter, Kind::Remove(run_id.into()))
            .await
            .map(drop)
    }

    async fn send_import(&self, entity: &EntityId, marker_counter: u64, kind: Kind) -> Result<ImportProgress> {
        let import = copy(marker_counter, kind);
        let deadline = Instant::now() + INPUT_TIMEOUT;
        let send = || self.call(entity, import.clone(), deadline);
        // Do not retry when a quota or the disk is full. Only an operator can make room, so the migration's status must
        // show that error immediately.
        let is_retried = |rejection: &Rejection| reply::is_transient(rejection) && rejection.cause() != Cause::NoRoom;
        RETRY
            .begin()
            .until(deadline)
            .run(send, is_retried)
            .await
            .map(|progress| *progress)
    }
}

impl RunImport {
    /// Adds the next batch of events, and sends the earlier ones if they fill a chunk.
    ///
    /// # Errors
    /// As [`RunImport::finish`]. The import has then ended.
    pub async fn push(&mut self, batch: History) -> Result<()> {
        let (Some(first), Some(last)) = (batch.events.first(), batch.events.last()) else {
            return Ok(());
        };
        // The entity would ignore an event with an earlier id as a duplicate, so the order is checked here.
        if let Some(previous) = self.last_event_id.replace(last.event_id)
            && previous.checked_add(1) != Some(first.event_id)
        {
            self.discard().await;
            let id = first.event_id;
            return Err(reply::invalid_argument(format!(
                "the history has event {id} after event {previous}"
            )));
        }
        let bytes = batch.encoded_len();
        let events = batch.events.len();
        if !self.chunk.is_empty()
            && (self.chunk_bytes + bytes > CHUNK_BYTES || self.chunk_events + events > CHUNK_EVENTS)
        {
            self.send(None).await?;
        }
        self.chunk.push(batch);
        self.chunk_bytes += bytes;
        self.chunk_events += events;
        Ok(())
    }

    /// Sends the remaining events with the run's state, which makes the run visible.
    ///
    /// # Errors
    /// - `INVALID_ARGUMENT`: the history or the state is invalid.
    /// - `ALREADY_EXISTS`: another workflow or namespace has the run id.
    /// - `FAILED_PRECONDITION`: the namespace's phase or one of its limits does not allow the import.
    /// - `ABORTED`: the copy is outdated or out of order, so the source must be read again.
    /// - `RESOURCE_EXHAUSTED`: a quota or a full disk leaves no room.
    /// - Those of [`Router::call`], after 30 seconds of retries.
    pub async fn finish(mut self, mut state: RunState) -> Result<ImportProgress> {
        if planted!(BufferedSignalDropped) {
            state
                .buffered_events
                .retain(|event| event.event_type() != EventType::WorkflowExecutionSignaled);
        }
        self.send(Some(state)).await
    }

    async fn send(&mut self, state: Option<RunState>) -> Result<ImportProgress> {
        let batches = std::mem::take(&mut self.chunk);
        self.chunk_bytes = 0;
        self.chunk_events = 0;
        self.has_sent |= state.is_none();
        let part = ImportRun {
            run_id: self.run_id.clone(),
            batches,
            state,
            ..ImportRun::default()
        };
        let outcome = self
            .router
            .send_import(&self.entity, self.marker_counter, Kind::Run(part.into()))
            .await;
        if outcome
            .as_ref()
            .is_err_and(|rejection| rejection.code == code::INVALID_ARGUMENT)
        {
            self.discard().await;
        }
        outcome
    }

    async fn discard(&self) {
        if self.has_sent {
            let discard = copy(0, Kind::Discard(self.run_id.clone()));
            // If this fails too, the staged run expires.
            drop(
                self.router
                    .call(&self.entity, discard, Instant::now() + INPUT_TIMEOUT)
                    .await,
            );
        }
    }
}

/// Divides a history into event batches when its original ones are unknown. A reset point must be at the start of a
/// batch, so a batch ends after each scheduled or started event of a workflow task.
pub fn into_batches(events: Vec<HistoryEvent>) -> Vec<History> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for event in events {
        bytes += event.encoded_len();
        let is_task = matches!(
            event.event_type(),
            EventType::WorkflowTaskScheduled | EventType::WorkflowTaskStarted
        );
        batch.push(event);
        if is_task || bytes > CHUNK_BYTES {
            batches.push(History {
                events: std::mem::take(&mut batch),
            });
            bytes = 0;
        }
    }
    batches.extend((!batch.is_empty()).then_some(History { events: batch }));
    batches
}

fn copy(marker_counter: u64, kind: Kind) -> Import {
    // All copies share one import id, so that any copier can continue another's import.
    Import {
        id: 1,
        is_copy: true,
        marker_counter,
        kind: Some(kind),
    }
}
