//! Carries out a reset: reads the histories that it needs, and passes them to the entity.
//!
//! `workflows.rs` uses this for a client's reset, and `shard_sender.rs` for a reset that arrives as an outbox message.
//! A *chunk* is as many of the base run's events as one input can carry.
//!
//! # Contract
//! If the events fit into one chunk, the reset is a single input. Otherwise the new run is staged chunk by chunk
//! (`src/machine/entity/staging.rs`). The progress is stored in the entity, and is identified by the events that the
//! reset copies. So repeating the request continues an interrupted reset, on any node and even with another request id.
//!
//! Quotas apply to the whole run. Its size is checked before staging begins, and the staged run is discarded if there
//! is no room for a later chunk.
//!
//! Clients give up after about ten seconds. If a call is about to time out, its node finishes the reset in the
//! [`Background`]. If several requests work on the same staged run, they all return that run, whichever request
//! publishes it.

mod reader;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory;
use bristlecone_config::{QuotaSettings, Settings};
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{
    EntityId, HistoryHead, Input, Origin, Reapply, Rejection, Reply, Reset, Stage, StageProgress, StagedRun, input,
};
use bristlecone_proto::reply::{self, Cause, code};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetWorkflowExecutionRequest, ResetWorkflowExecutionResponse,
};
use bristlecone_proto::{Message, Required};
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{Tasks, compute};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use self::reader::{Chunk, ChunkSize, Reader};
use super::errors::{deadline_exceeded, unavailable};
use super::router::Ask;
use super::{HistoryClient, Result, Router};

/// Maximum number of attempts at a reset. An attempt fails if a history has gained events since it was read, or if the
/// staged run is gone.
const ATTEMPTS_MAX: u32 = 10;
/// Staging stops at most this long before the deadline, so that the caller learns what becomes of the reset.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// Maximum number of resets in a node's background. Further resets progress only while a call waits for them.
const BACKGROUND_RESETS_MAX: usize = 8;
/// A reset in the background gets this many rounds, each of which ends with a transient failure or its timeout.
const ROUNDS_MAX: u32 = 100;
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);
const ROUND_RETRY: RetryPolicy =
    RetryPolicy::constant("staged_reset", Duration::from_secs(1)).with_attempts(ROUNDS_MAX);

/// The resets that a node finishes after their calls have timed out. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Background {
    tasks: Tasks,
    /// The namespace id of each of these resets, by the id of its staged run.
    runs: Arc<Mutex<BTreeMap<String, String>>>,
}

/// The work on one reset.
pub(super) struct Resetter {
    pub router: Router,
    pub history: HistoryClient,
    pub entity: EntityId,
    /// The input, without histories.
    pub reset: Reset,
    /// The origin of the input that makes the reset take effect.
    pub origin: Option<Origin>,
    /// The settings of the entity's namespace.
    pub settings: Arc<Settings>,
    pub deadline: Instant,
    /// Names the staged run, once there is one.
    pub staged: Option<Stage>,
}

impl Background {
    pub fn new(tasks: Tasks) -> Self {
        Self {
            tasks,
            runs: Arc::default(),
        }
    }

    /// Like [`Resetter::run`], but takes over a staged reset that times out.
    pub async fn run(&self, mut resetter: Resetter) -> Result<Reply> {
        let outcome = resetter.run().await;
        let is_late = outcome
            .as_ref()
            .is_err_and(|rejection| rejection.code == code::DEADLINE_EXCEEDED);
        let run_id = match &resetter.staged {
            Some(staged) if is_late => staged.run_id.clone(),
            _ => return outcome,
        };

        let mut runs = self.runs.lock();
        let namespace_id = &resetter.entity.namespace_id;
        if has_room(&runs, namespace_id) && runs.insert(run_id.clone(), namespace_id.clone()).is_none() {
            let runs = Arc::clone(&self.runs);
            let run_id = run_id.clone();
            self.tasks.spawn(async move {
                resetter.finish().await;
                runs.lock().remove(&run_id);
            });
        }
        let message = if runs.contains_key(&run_id) {
            format!("the reset takes longer than this call, and continues by itself; its new run will be {run_id}")
        } else {
            "the reset takes longer than this call; repeat it, and it continues where it has stopped".into()
        };
        Err(reply::plain(code::DEADLINE_EXCEEDED, message))
    }
}

impl Resetter {
    /// Returns the entity's reply to the reset, or the error that kept it from replying.
    pub async fn run(&mut self) -> Result<Reply> {
        // Do not charge the reads to the call's memory. A call is charged for all that it has ever read, whereas the
        // reader itself charges only what it holds at each moment.
        memory::within(None, async {
            for _ in 0..ATTEMPTS_MAX {
                match self.attempt().await {
                    Err(rejection) if rejection.code == code::ABORTED => {}
                    outcome => return outcome,
                }
            }
            Err(unavailable(
                "the workflow's history changed during every attempt to reset it; retry",
            ))
        })
        .await
    }

    /// Continues a staged reset after its call has ended.
    async fn finish(mut self) {
        let mut retries = ROUND_RETRY.begin();
        loop {
            self.deadline = Instant::now() + ROUND_TIMEOUT;
            let Err(rejection) = self.run().await else { return };
            if !reply::is_transient(&rejection) || self.staged.is_none() || !retries.has_next() {
                let namespace = self.entity.namespace.as_str();
                let workflow_id = self.entity.encoded_id.as_str();
                tracing::warn!(
                    namespace,
                    workflow_id,
                    reason = rejection.message,
                    "reset failed after its call ended"
                );
                return;
            }
            retries.pause().await;
        }
    }

    async fn attempt(&mut self) -> Result<Reply> {
        let history = self.history.clone();
        let entity = self.entity.clone();
        let request = self.reset.request.clone().required("Reset.request")?;
        let size = ChunkSize::of(self.settings.core.chunk_events_max);
        let mut reader = Reader::open(&history, &entity, &request, size, self.deadline).await?;
        if let Some(staged) = self.staged.clone() {
            return self.in_stages(&request, reader, staged).await;
        }
        let chunk = reader.read().await?;
        if reader.is_at_end() {
            let runs = compute(|| chunk.into_histories(reader.base_run_id()));
            reader.release();
            return self
                .send(Reset {
                    runs,
                    ..self.reset.clone()
                })
                .await;
        }
        let first_bytes = chunk.bytes();
        drop(chunk);
        // Before staging anything, send the reset without histories. The entity responds with `ABORTED` unless the
        // reset is invalid or has already been done, and in those cases its reply is final.
        match self.send(self.reset.clone()).await {
            Err(rejection) if rejection.code == code::ABORTED => {}
            outcome => return outcome,
        }
        let source_run_id = reader.base_run_id().to_string();
        // Name the base run explicitly, because another run may become the current one during the staging.
        if let Some(execution) = self
            .reset
            .request
            .as_mut()
            .and_then(|request| request.workflow_execution.as_mut())
        {
            execution.run_id.clone_from(&source_run_id);
        }
        let begin = Stage {
            source: source(&request, &source_run_id),
            source_run_id,
            ..Stage::default()
        };
        let expected_bytes = i64::try_from(first_bytes + self.measure_rest(&mut reader).await?).unwrap_or(i64::MAX);
        let begun = self
            .router
            .call(
                &entity,
                Stage {
                    expected_bytes,
                    ..begin.clone()
                },
                self.deadline,
            )
            .await?;
        let staged = Stage {
            run_id: begun.run_id,
            ..begin
        };
        self.staged = Some(staged.clone());
        self.in_stages(&request, reader, staged).await
    }

    /// Returns a lower bound for the bytes of the chunks that are still unread. It is exact if they fit into the
    /// namespace's storage quota, and can be read in a quarter of the remaining time. It is 0 if the namespace has no
    /// such quota.
    async fn measure_rest(&self, reader: &mut Reader<'_>) -> Result<usize> {
        let quota = self.settings.quotas.stored_bytes_max;
        let now = Instant::now();
        let mut bytes = 0;
        let has_quota = quota != QuotaSettings::default().stored_bytes_max;
        let until = now + self.deadline.saturating_duration_since(now) / 4;
        while has_quota && bytes <= quota && !reader.is_at_end() && Instant::now() < until {
            bytes += reader.read().await?.bytes();
        }
        Ok(bytes)
    }

    async fn in_stages(
        &mut self,
        request: &ResetWorkflowExecutionRequest,
        mut reader: Reader<'_>,
        staged: Stage,
    ) -> Result<Reply> {
        // No chunk has this number, so the input only asks for the progress.
        let progress = self
            .router
            .call(
                &self.entity,
                Stage {
                    chunk: u64::MAX,
                    ..staged.clone()
                },
                self.deadline,
            )
            .await;
        let progress = match progress {
            Err(rejection) if rejection.code == code::ABORTED => return self.outcome_of(staged.run_id).await,
            progress => progress?,
        };
        let until = self.deadline - RESPONSE_MARGIN.min(self.deadline.saturating_duration_since(Instant::now()) / 4);
        let outcome = timeout_at(until, self.stage_and_publish(request, &mut reader, &staged, progress)).await;
        match outcome.unwrap_or_else(|_| Err(deadline_exceeded())) {
            Err(rejection) if is_final(&rejection) => {
                self.staged = None;
                // If this fails too, the staged run expires.
                drop(
                    self.router
                        .call(
                            &self.entity,
                            Stage {
                                discard: true,
                                ..staged
                            },
                            self.deadline,
                        )
                        .await,
                );
                Err(rejection)
            }
            outcome => outcome,
        }
    }

    /// Finds out whether a run that is no longer staged has been published.
    async fn outcome_of(&mut self, run_id: String) -> Result<Reply> {
        let execution = WorkflowExecution {
            workflow_id: self.entity.encoded_id.clone(),
            run_id: run_id.clone(),
        };
        let head = HistoryHead {
            execution: Some(execution),
            ..HistoryHead::default()
        };
        match self.history.history_end(&self.entity, head, None, self.deadline).await {
            Ok(_) => Ok(Reply {
                kind: Some(ReplyKind::Reset(ResetWorkflowExecutionResponse { run_id })),
            }),
            Err(rejection) if rejection.code == code::NOT_FOUND => {
                self.staged = None;
                Err(unavailable(
                    "the reset was discarded because it had stopped making progress; retry",
                ))
            }
            Err(rejection) => Err(rejection),
        }
    }

    async fn stage_and_publish(
        &self,
        request: &ResetWorkflowExecutionRequest,
        reader: &mut Reader<'_>,
        staged: &Stage,
        mut progress: StageProgress,
    ) -> Result<Reply> {
        // Another call may be staging the same run, so only the entity knows where to continue.
        reader.seek(progress.cursor.as_ref()).await?;
        let mut ends = Vec::new();
        while ends.is_empty() {
            let mut chunk = reader.read().await?;
            if planted!(ResetPublishedEarly) && reader.is_past_reset_point() {
                chunk = reader.skip_rest(chunk).await?;
            }
            let cursor = Some(reader.position());
            let end = if reader.is_at_end() {
                chunk.end_of_last_run()
            } else {
                None
            };
            let Chunk { copied, later, .. } = chunk;
            let events = later.into_iter().flat_map(|(_, events)| events).collect();
            let reapply = reader.is_past_reset_point().then(|| Reapply {
                request: Some(request.clone()),
                events,
            });
            let stage = Stage {
                chunk: progress.chunks,
                cursor: cursor.clone(),
                batches: copied,
                reapply,
                ..staged.clone()
            };
            reader.release();
            progress = self.router.call(&self.entity, stage, self.deadline).await?;
            if progress.cursor == cursor {
                ends.extend(end);
            } else {
                reader.seek(progress.cursor.as_ref()).await?;
            }
        }
        let events = reader.copied_events(&progress.pending_event_ids).await?;
        let staged = StagedRun {
            run_id: progress.run_id.clone(),
            chunks: progress.chunks,
            events,
        };
        reader.release();
        self.send(Reset {
            runs: ends,
            staged: Some(staged.into()),
            ..self.reset.clone()
        })
        .await
    }

    async fn send(&self, reset: Reset) -> Result<Reply> {
        let input = Input {
            kind: Some(input::Kind::Reset(reset)),
            origin: self.origin.clone(),
        };
        match self
            .router
            .ask(&self.entity, Ask::Input(Box::new(input)), self.deadline)
            .await?
        {
            Reply {
                kind: Some(ReplyKind::Rejected(rejection)),
            } => Err(rejection),
            reply => Ok(reply),
        }
    }
}

/// Returns whether a namespace may add a reset to the background's `runs`. A namespace may use half of the places that
/// the other namespaces leave free.
fn has_room(runs: &BTreeMap<String, String>, namespace_id: &str) -> bool {
    runs.values().filter(|id| *id == namespace_id).count() + runs.len() < BACKGROUND_RESETS_MAX
}

/// Returns whether a staged reset is given up after this rejection. That includes a full quota or disk: if the reset
/// waited for space, the space that it has already staged would be unavailable to all other work.
fn is_final(rejection: &Rejection) -> bool {
    rejection.cause() == Cause::NoRoom || !(reply::is_transient(rejection) || rejection.code == code::ABORTED)
}

/// Hashes the parts of a request that determine the new run.
fn source(request: &ResetWorkflowExecutionRequest, base_run_id: &str) -> u64 {
    let relevant = ResetWorkflowExecutionRequest {
        workflow_execution: Some(WorkflowExecution {
            workflow_id: String::new(),
            run_id: base_run_id.into(),
        }),
        request_id: String::new(),
        identity: String::new(),
        ..request.clone()
    };
    xxhash_rust::xxh3::xxh3_64(&relevant.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_gets_half_of_the_background_that_others_leave() {
        let mut runs = BTreeMap::new();
        let taken = ["a", "b", "c", "d", "e"].map(|namespace_id| {
            let before = runs.len();
            while has_room(&runs, namespace_id) {
                runs.insert(runs.len().to_string(), namespace_id.to_owned());
            }
            runs.len() - before
        });
        assert_eq!(taken, [4, 2, 1, 1, 0]);
    }
}
