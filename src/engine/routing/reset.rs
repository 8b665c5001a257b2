//! Carries out a reset: reads the histories that it needs, and passes them to the entity.
//!
//! # Contract
//! A reset that fits into one chunk is one input. For a larger one, the new run is staged chunk by chunk and then
//! published (`src/machine/entity/staging.rs`). All progress is stored in the entity, and is identified by what the
//! reset copies. So the same request continues an interrupted reset, on any node and even with another request id.
//! Nothing continues after the call has ended.

mod reader;

use bristlecone_base::memory;
use bristlecone_machine::Limits;
use bristlecone_machine::reply::{self, code};
use bristlecone_proto::Feature;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{
    EntityId, Input, Origin, Reapply, Reply, Reset, Stage, StageProgress, StagedRun, input,
};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::ResetWorkflowExecutionRequest;
use bristlecone_storage::planted;
use bristlecone_storage::runtime::compute;
use prost::Message;
use tokio::time::Instant;

use self::reader::{Chunk, ChunkSize, Reader};
use super::errors::unavailable;
use super::router::Ask;
use super::{HistoryClient, Result, Router};

/// Maximum number of attempts at a reset. One fails if a history has outrun it, or if its staged run is gone.
const ATTEMPTS_MAX: u32 = 10;

/// One call's work on a reset.
pub(super) struct Resetter<'a> {
    pub router: &'a Router,
    pub history: &'a HistoryClient,
    pub entity: &'a EntityId,
    /// The input, without histories.
    pub reset: Reset,
    /// The origin of the input that makes the reset take effect.
    pub origin: Option<Origin>,
    pub limits: &'a Limits,
    pub deadline: Instant,
}

impl Resetter<'_> {
    /// Returns the entity's reply to the reset, or the error that kept it from replying.
    pub async fn run(self) -> Result<Reply> {
        // The reader charges what it holds at each moment, whereas a call is charged for all that it has ever read.
        memory::within(None, async {
            for _ in 0..ATTEMPTS_MAX {
                match self.attempt().await {
                    Err(rejection) if rejection.code == code::ABORTED => {}
                    outcome => return outcome,
                }
            }
            Err(unavailable("the workflow's history changed during every attempt to reset it; retry"))
        })
        .await
    }

    async fn attempt(&self) -> Result<Reply> {
        let request = self.reset.request.clone().unwrap_or_default();
        let can_stage = self.router.meta().has_feature(Feature::LargeRuns);
        let size = if can_stage { ChunkSize::of(self.limits.chunk_events_max) } else { ChunkSize::WHOLE };
        let mut reader = Reader::open(self.history, self.entity, &request, size, self.deadline).await?;
        let chunk = reader.read().await?;
        if reader.is_at_end() {
            let runs = compute(|| chunk.into_histories(reader.base_run_id()));
            reader.release();
            return self.send(Reset { runs, ..self.reset.clone() }).await;
        }
        drop(chunk);
        // Without histories, the input is aborted unless the reset is invalid or has already been done.
        match self.send(self.reset.clone()).await {
            Err(rejection) if rejection.code == code::ABORTED => {}
            outcome => return outcome,
        }
        if !can_stage {
            return Err(reply::invalid_argument(
                "The events that the reset must copy and reapply are too large until the upgrade is finalized.",
            ));
        }
        self.in_stages(&request, reader).await
    }

    async fn in_stages(&self, request: &ResetWorkflowExecutionRequest, mut reader: Reader<'_>) -> Result<Reply> {
        let source_run_id = reader.base_run_id().to_string();
        let begin = Stage { source: source(request, &source_run_id), source_run_id, ..Stage::default() };
        let mut progress = self.router.call(self.entity, begin.clone(), self.deadline).await?;
        let staged = Stage { run_id: progress.run_id.clone(), ..begin };
        match self.stage_and_publish(request, &mut reader, &staged, &mut progress).await {
            Err(mut rejection) if reply::is_transient(&rejection) => {
                let at = progress.cursor.map_or(1, |cursor| cursor.event_id);
                rejection.message +=
                    &format!("; the reset has reached event {at}, and continues there if it is repeated");
                Err(rejection)
            }
            Err(rejection) if rejection.code != code::ABORTED => {
                // If this fails too, the staged run expires.
                drop(self.router.call(self.entity, Stage { discard: true, ..staged }, self.deadline).await);
                Err(rejection)
            }
            outcome => outcome,
        }
    }

    async fn stage_and_publish(
        &self,
        request: &ResetWorkflowExecutionRequest,
        reader: &mut Reader<'_>,
        staged: &Stage,
        progress: &mut StageProgress,
    ) -> Result<Reply> {
        // Another call may be staging the same run, so only the entity knows where to continue.
        reader.seek(progress.cursor.as_ref()).await?;
        let mut ends = Vec::new();
        while ends.is_empty() {
            let mut chunk = reader.read().await?;
            if planted!(ResetPublishedEarly) && reader.is_past_reset_point() {
                chunk = reader.skip_rest(chunk).await?;
            }
            let (cursor, end) = (Some(reader.position()), chunk.end_of_last_run().filter(|_| reader.is_at_end()));
            let Chunk { copied, later, .. } = chunk;
            let events = later.into_iter().flat_map(|(_, events)| events).collect();
            let reapply = reader.is_past_reset_point().then(|| Reapply { request: Some(request.clone()), events });
            let stage =
                Stage { chunk: progress.chunks, cursor: cursor.clone(), batches: copied, reapply, ..staged.clone() };
            reader.release();
            *progress = self.router.call(self.entity, stage, self.deadline).await?;
            if progress.cursor == cursor {
                ends.extend(end);
            } else {
                reader.seek(progress.cursor.as_ref()).await?;
            }
        }
        let events = reader.copied_events(&progress.pending_event_ids).await?;
        let staged = StagedRun { run_id: progress.run_id.clone(), chunks: progress.chunks, events };
        reader.release();
        self.send(Reset { runs: ends, staged: Some(staged.into()), ..self.reset.clone() }).await
    }

    async fn send(&self, reset: Reset) -> Result<Reply> {
        let input = Input { kind: Some(input::Kind::Reset(reset)), origin: self.origin.clone() };
        match self.router.ask(self.entity, Ask::Input(Box::new(input)), self.deadline).await? {
            Reply { kind: Some(ReplyKind::Rejected(rejection)) } => Err(rejection),
            reply => Ok(reply),
        }
    }
}

/// Hashes the parts of a request that determine the staged events.
fn source(request: &ResetWorkflowExecutionRequest, base_run_id: &str) -> u64 {
    let relevant = ResetWorkflowExecutionRequest {
        workflow_execution: Some(WorkflowExecution { workflow_id: String::new(), run_id: base_run_id.into() }),
        request_id: String::new(),
        identity: String::new(),
        post_reset_operations: Vec::new(),
        ..request.clone()
    };
    xxhash_rust::xxh3::xxh3_64(&relevant.encode_to_vec())
}
