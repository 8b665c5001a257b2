//! Asks the backup *coordinator*, which runs on the meta group's leader, to store one last restore point when this node
//! shuts down, so that the backup of a cleanly stopped cluster has all of its writes.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_engine::metadata::backup::is_continuous;
use bristlecone_engine::routing::Result;
use bristlecone_engine::routing::errors::unavailable;
use bristlecone_proto::backup::{CloseGates, Flush, call};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::reply;
use bristlecone_proto::time::nanos;
use bristlecone_runtime::retry::RetryPolicy;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::BackupAgent;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shard is paused. This covers the flush and the rest of the shutdown.
pub(super) const LAST_PAUSE: Duration = Duration::from_secs(7);
const PAUSE_CALL_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY: RetryPolicy = RetryPolicy::constant("backup_flush", POLL_INTERVAL);

impl BackupAgent {
    /// Waits until continuous backup has every write that was acknowledged before this call. It gives up with a warning
    /// after 5 s. It returns immediately if continuous backup is off, or has not stored a base (a full copy of the
    /// rows) yet.
    ///
    /// `ending` are the shards that lose their quorum when this node stops. They are paused first, so that their other
    /// voters acknowledge no write after the last point.
    pub async fn flush(&self, ending: &[GroupStatus]) {
        let view = self.ctx.meta.view();
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let has_base = view
            .backup
            .progress
            .as_ref()
            .is_some_and(|progress| progress.base.is_some());
        if !(is_continuous(&view.backup) && has_base) {
            return;
        }
        let pauses = ending
            .iter()
            .flat_map(|shard| &shard.voters)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(|voter| {
                let group_ids = ending.iter().map(|shard| shard.group_id).collect();
                let pause = CloseGates {
                    group_ids,
                    is_last: true,
                    ..CloseGates::default()
                };
                self.ask(
                    *voter,
                    call::Kind::CloseGates(pause),
                    Instant::now() + PAUSE_CALL_TIMEOUT,
                )
            });
        join_all(pauses).await;
        let flush = || {
            let coordinator = self
                .ctx
                .meta
                .group()
                .leadership()
                .borrow()
                .leader
                .unwrap_or(self.ctx.me);
            self.ask(coordinator, call::Kind::Flush(Flush {}), deadline)
        };
        match RETRY.begin().until(deadline).run(flush, reply::is_unavailable).await {
            Ok(_) => tracing::info!("last restore point stored"),
            Err(rejection) => {
                let reason = rejection.message;
                tracing::warn!(
                    reason,
                    "last restore point not stored; the backup may be missing recent writes"
                );
            }
        }
    }

    /// Waits until a node asks for a restore point. Only the coordinator may call this.
    pub async fn flush_requested(&self) {
        self.flush_requests.notified().await;
    }

    pub(super) async fn serve_flush(&self) -> Result<()> {
        let asked = self.ctx.clock.wall();
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        self.flush_requests.notify_one();
        while Instant::now() < deadline {
            let reported = self.coordinator.lock().as_ref().map(|report| report.current_as_of);
            let stored_until = reported.ok_or_else(|| unavailable("it does not coordinate backups"))?;
            if stored_until.is_some_and(|time| nanos(&time) >= asked) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(unavailable("no restore point was stored in time"))
    }
}
