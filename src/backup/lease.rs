//! Leases, which keep a restore point from being pruned while a restore or a verification reads it. A lease is a small
//! object in the store that the reader renews, and that expires if the reader dies.
//!
//! A reader without permission to write to the store has no lease. If its point is pruned, it gets an error that says
//! so.

use std::convert::Infallible;
use std::time::Duration;

use bristlecone_runtime::UnixNanos;
use bytes::Bytes;
use futures::TryStreamExt;
use tokio::time::{sleep, timeout};

use super::{Error, PointRef, PruneOptions, Repository, names};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(300);
/// Long enough for an operator to restart a reader that was killed.
const EXPIRES_AFTER: UnixNanos = 3_600 * 1_000_000_000;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CONTENT: Bytes = Bytes::from_static(b"Bristlecone is reading this restore point.\n");

impl Repository {
    /// Runs `read` under a lease on `point` and all later points.
    ///
    /// # Errors
    /// [`Error::NoMatch`] if the result `has_failed`, and the point was pruned despite the lease.
    pub async fn with_lease<T>(
        &self,
        point: &PointRef,
        read: impl Future<Output = T>,
        has_failed: impl FnOnce(&T) -> bool,
    ) -> Result<T, Error> {
        let key = names::lease(&point.id, self.entropy.next());
        // Ignore a failure, so that a reader without permission to write can still read.
        drop(timeout(CALL_TIMEOUT, self.store.put(&key, CONTENT)).await);
        let outcome = tokio::select! {
            biased;
            outcome = read => outcome,
            never = self.keep_renewing(&key) => match never {},
        };
        drop(timeout(CALL_TIMEOUT, self.store.delete(&key)).await);
        if has_failed(&outcome) && matches!(timeout(CALL_TIMEOUT, self.has_point(point)).await, Ok(Ok(false))) {
            return Err(Error::NoMatch(format!(
                "restore point {} was pruned while it was being read; `bristlecone backup list` shows the remaining \
                 ones. To prevent this, give this command permission to write to the store",
                point.id
            )));
        }
        Ok(outcome)
    }

    /// Returns the time of the oldest point with a lease, and deletes the leases that have expired.
    pub(super) async fn oldest_leased(&self, options: PruneOptions) -> Result<Option<UnixNanos>, Error> {
        let mut leases = self.objects(names::LEASES, None);
        let mut oldest = None;
        while let Some(lease) = leases.try_next().await? {
            let Some(time) = names::leased_time(&lease.key) else {
                continue;
            };
            if options.now.saturating_sub(lease.modified) < EXPIRES_AFTER {
                oldest.get_or_insert(time);
            } else if !options.dry_run {
                // Ignore a failure: the expired lease may belong to another user, and leaving it does no harm.
                drop(self.store.delete(&lease.key).await);
            }
        }
        Ok(oldest)
    }

    async fn keep_renewing(&self, key: &str) -> Infallible {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            drop(self.store.put(key, CONTENT).await);
        }
    }
}
