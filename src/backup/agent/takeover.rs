//! Finds out that this cluster has been replaced, and stores the records of its own takeovers.
//!
//! # Contract
//! Every node looks for itself, and tells the others, so neither a quorum nor every node's access to the store is
//! needed. Only a valid record holds a node. A store that fails never does, and does not delay the checks of the
//! others.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bristlecone_base::members::ask_members;
use bristlecone_engine::metadata::backup;
use bristlecone_engine::routing::Result;
use bristlecone_engine::routing::errors::unavailable;
use bristlecone_machine::time::timestamp;
use bristlecone_proto::backup::{Takeover, Target, UnwrittenTakeover, call, change};
use bristlecone_storage::runtime::tick;
use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};

use super::BackupAgent;
use crate::{Error, names};

const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a replaced node tells its peers. They may have just started, or joined.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// A longer point interval must not let a replaced cluster run for longer.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(5);

impl BackupAgent {
    /// Returns the time after which a running cluster has found a new record, if it has this one's settings.
    pub fn takeover_interval(&self) -> Duration {
        self.settings().point_interval().min(CHECK_INTERVAL_MAX)
    }

    /// Looks for new records in this cluster's backups, and holds this node if there is one.
    ///
    /// # Errors
    /// A store or a record cannot be read within 10 s.
    pub fn check_takeovers(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let view = self.ctx.meta.view();
            join_all(backup::takeover_targets(&view.backup).map(|it| self.check_target(it))).await.into_iter().collect()
        })
    }

    /// Returns a record that says that this cluster replaces another.
    pub fn new_takeover(&self, cluster_id: &str, point_id: &str) -> Takeover {
        let now = self.ctx.clock.wall();
        Takeover {
            id: names::id(now, self.ctx.entropy.next()),
            cluster_id: cluster_id.to_owned(),
            successor_id: self.ctx.meta.view().cluster.cluster_id.clone(),
            point_id: point_id.to_owned(),
            time: Some(timestamp(now)),
        }
    }

    /// Stores a record, and removes it from the metadata.
    ///
    /// # Errors
    /// The store or the metadata cannot be written, or the replaced cluster's backups are not there, as on a volume
    /// that is not mounted. The nodes keep trying.
    pub fn write_takeover(&self, takeover: UnwrittenTakeover) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let record = takeover.record.clone().unwrap_or_default();
            let repository = self.repository_of(&record.cluster_id, &takeover.uri)?;
            in_time(repository.put_takeover(&record)).await?;
            tracing::info!(replaced = record.cluster_id, uri = takeover.uri, "stored a takeover record");
            let remove = backup::call(change::Kind::RemoveTakeover(takeover));
            self.ctx.meta.call(remove, Instant::now() + STORE_TIMEOUT).await.map(drop)
        })
    }

    /// Runs until the node stops.
    pub(crate) async fn watch_takeovers(&self) {
        tokio::join!(self.keep_checking(), self.keep_announcing(), self.keep_writing());
    }

    async fn keep_checking(&self) {
        let (mut view, mut targets) = (self.ctx.meta.watch(), Vec::new());
        loop {
            let failing = AtomicUsize::new(0);
            let checks = join_all(targets.iter().map(|target| self.keep_checking_target(target, &failing)));
            tokio::select! {
                biased;
                Ok(_) = view.wait_for(|view| backup::takeover_targets(&view.backup).ne(&targets)) => {}
                _ = checks, if !targets.is_empty() => {}
                else => return,
            }
            metrics::gauge!("takeover_check_failing").set(0);
            targets = backup::takeover_targets(&view.borrow().backup).cloned().collect();
        }
    }

    /// Never returns. `failing` counts the targets whose last check failed.
    async fn keep_checking_target(&self, target: &Target, failing: &AtomicUsize) {
        let mut was_failing = false;
        loop {
            let failure = self.check_target(target).await.err().map(|failure| failure.message);
            if let Some(reason) = failure.as_ref().filter(|_| !was_failing) {
                tracing::warn!(uri = target.uri, reason, "cannot look for a takeover record; will retry");
            }
            failing.fetch_add(usize::from(failure.is_some()), Ordering::Relaxed);
            failing.fetch_sub(usize::from(was_failing), Ordering::Relaxed);
            was_failing = failure.is_some();
            metrics::gauge!("takeover_check_failing").set(u8::from(failing.load(Ordering::Relaxed) > 0));
            tick(self.takeover_interval()).await;
        }
    }

    async fn check_target(&self, target: &Target) -> Result<()> {
        let (view, found) = (self.ctx.meta.view(), |takeover| self.ctx.observer.add_takeover(takeover));
        in_time(self.repository(target)?.find_takeovers(&view.takeovers, found)).await
    }

    async fn keep_announcing(&self) {
        let mut view = self.ctx.meta.watch();
        while view.wait_for(|view| view.replaced_by().is_some()).await.is_ok() {
            let (known, deadline) = (self.ctx.meta.view(), Instant::now() + ANNOUNCE_INTERVAL);
            if let Some(takeover) = known.replaced_by() {
                let tell = |node| self.ask(node, call::Kind::Replaced(takeover.clone()), deadline);
                ask_members(self.members(), tell).await;
            }
            tick(ANNOUNCE_INTERVAL).await;
        }
    }

    /// Every node tries, because the store may be open to only some. The first attempt is that of `cluster resume`.
    async fn keep_writing(&self) {
        let mut view = self.ctx.meta.watch();
        while view.wait_for(|view| !view.backup.unwritten_takeovers.is_empty() && !view.is_held()).await.is_ok() {
            sleep(self.takeover_interval()).await;
            for takeover in self.ctx.meta.view().backup.unwritten_takeovers.clone() {
                // The status and a metric report it.
                drop(self.write_takeover(takeover).await);
            }
        }
    }
}

async fn in_time<T>(work: impl Future<Output = std::result::Result<T, Error>>) -> Result<T> {
    let outcome = timeout(STORE_TIMEOUT, work).await.map_err(|_| unavailable("the store did not respond in time"))?;
    outcome.map_err(|error| unavailable(&error.to_string()))
}
