//! The steps of a cutover that record the *handover* in Temporal and lock the namespace there, so that neither Temporal
//! nor a second cluster runs it afterwards. Also implements `--without-temporal`, for when Temporal is permanently
//! lost. The migration's `Session` calls these steps.
//!
//! The *record* is an entry in the namespace's data in Temporal that names the cluster which takes the namespace over.
//! The *lock* deprecates the namespace, and sets the rate limit of its activity queues to zero.
//!
//! # Contract
//! The migration's credentials may not be allowed to write the record or the lock. In that case the operator gets a
//! note, and the cutover continues.

use std::time::Duration;

use bristlecone_proto::EntityKind;
use bristlecone_proto::Required;
use bristlecone_proto::entity::ClearDirtyMarker;
use bristlecone_proto::migration::{Cutover, Phase};
use tokio::time::{Instant, timeout_at};

use super::copier::subject;
use super::session::Session;
use super::{Error, RETRY, Result, call_deadline};
use crate::source::{self, Ability, Handover, Source};

/// The lock is retried for as long as the job watches Temporal for late writes after the cutover, and at least for this
/// long.
const LOCK_TIME_MIN: Duration = Duration::from_secs(30);
const PAGE_SIZE: u32 = 500;
const RECORD: &str = "the record of the handover";
const LOCK: &str = "the lock of the namespace in Temporal";

impl Session<'_> {
    /// Records in Temporal that this cluster has begun a cutover. Fails if another cluster's cutover is recorded there.
    pub async fn begin_handover(&self) -> Result<()> {
        let source = self.retry_forever(|| self.refresh()).await;
        self.check_handover(&source)?;
        let begun = source.handover().claimed_by(self.cluster_id());
        self.retry_forever(|| async { self.note_if_denied(source.record_handover(&begun).await) })
            .await;
        Ok(())
    }

    /// Fails if Temporal's record says that the namespace has moved, or is moving to another cluster.
    pub fn check_handover(&self, source: &Source) -> Result<()> {
        source
            .check_handover(&self.cluster_id())
            .map_or(Ok(()), |found| Err(source::Error::Refused(found).into()))
    }

    /// Removes the record of a cutover that was rolled back.
    pub async fn cancel_handover(&self, source: &Source) -> Result<()> {
        if !matches!(source.handover(), Handover::Begun(_)) {
            return Ok(());
        }
        self.note_if_denied(source.record_handover(&Handover::None).await)
    }

    /// Records the commit, and locks the namespace. Gives up at `end`, or after `LOCK_TIME_MIN` if that is later, and
    /// then leaves a note for the operator. Idempotent.
    pub async fn finish_handover(&self, cutover: &Cutover, end: Instant) {
        let queues = self.names.recent_queues();
        let committed = Handover::Committed(self.cluster_id());
        let finish = async {
            let committed = &committed;
            let source = RETRY.begin().run(|| self.source(), Error::is_transient).await?;
            self.change_source(|source| async move { source.record_handover(committed).await })
                .await?;
            if cutover.skips_lock {
                return Ok(());
            }
            self.change_source(|source| async move { source.lock_namespace().await })
                .await?;
            if source.has(Ability::QueueConfig) {
                for name in &(&queues | &self.names.recent_queues()) {
                    self.change_source(|source| async move { source.lock_queue(&self.ctx.tasks, name).await })
                        .await?;
                }
            }
            Ok(())
        };
        let outcome = timeout_at(end.max(Instant::now() + LOCK_TIME_MIN), finish).await;
        if let Err(error) =
            outcome.unwrap_or_else(|_| Err(Error::Transient("Temporal did not accept it in time".into())))
        {
            self.add_note(
                LOCK,
                &format!("it is incomplete ({error}); block Temporal's address for all applications"),
            );
        }
    }

    /// Commits a cutover that copies nothing more, and adds a note for each entity that still has a dirty marker,
    /// because its copy is known to be outdated.
    pub async fn commit_without_temporal(&self, attempt: u64) -> Result<()> {
        self.ctx.data.fence_shards(&self.id, call_deadline()).await?;
        let mut after = String::new();
        let mut count = 0;
        loop {
            let page = self
                .ctx
                .scanner
                .dirty_markers(&self.id, &after, PAGE_SIZE, 0, call_deadline())
                .await?;
            let Some(last) = page.items.last() else { break };
            after.clone_from(&last.encoded_id);
            for item in page.items {
                let (kind, business_id) = EntityKind::decode(&item.encoded_id);
                let entity = self.entity(kind, business_id);
                let counter = item.dirty_marker.required("DirtyMarkerPage.Item.dirty_marker")?.counter;
                self.add_note(
                    &subject(&entity),
                    "its last changes were not copied; check it, and reset it if it is stuck",
                );
                let clear = ClearDirtyMarker {
                    counter,
                    ..ClearDirtyMarker::default()
                };
                self.ctx
                    .router
                    .clear_dirty_marker(&entity, clear, call_deadline())
                    .await?;
                count += 1;
            }
        }
        let message = format!(
            "it was made without Temporal, so every change that had not been copied is lost. {count} workflows and \
             schedules were known to be outdated, and the node's log lists them"
        );
        self.add_note("the cutover", &message);
        self.report().await?;
        self.advance(attempt, Phase::Sealed, Phase::Watching, String::new())
            .await
    }

    /// Makes a change in Temporal, and retries it after transient errors. Each attempt first checks the namespace's id,
    /// because the operator may have given its name to a new namespace.
    async fn change_source<F: Future<Output = source::Result<()>>>(&self, change: impl Fn(Source) -> F) -> Result<()> {
        let attempt = || async { Ok(change(Box::pin(self.refresh()).await?).await?) };
        RETRY.begin().run(attempt, Error::is_transient).await
    }

    fn note_if_denied(&self, outcome: source::Result<()>) -> Result<()> {
        match outcome.map_err(Error::from) {
            Err(error) if !error.is_transient() => {
                self.add_note(
                    RECORD,
                    &format!(
                        "it cannot be written ({error}), so nothing prevents another cluster from migrating this \
                         namespace too"
                    ),
                );
                Ok(())
            }
            outcome => outcome,
        }
    }

    pub fn cluster_id(&self) -> String {
        self.ctx.meta.view().cluster.cluster_id.clone()
    }
}
