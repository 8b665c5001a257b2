//! Locks the data directories of members to a feature level; see [`bristlecone_engine::metadata::feature_level`].

use std::fmt::Debug;

use bristlecone_engine::routing::Result;
use bristlecone_engine::routing::errors::{peer_failure, unavailable};
use bristlecone_proto::FeatureLevels;
use bristlecone_proto::node::{request, response};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::ClusterControl;

/// The feature levels of this process and of its data directory.
pub trait LocalLevels: Debug + Send + Sync + 'static {
    /// Returns the levels that this process supports.
    fn supported(&self) -> FeatureLevels;

    /// Returns the level that a binary must support to use the data directory.
    fn locked(&self) -> u32;

    /// Durably raises [`LocalLevels::locked`] to at least `level`.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if this process does not support the level, or `UNAVAILABLE` if the write fails.
    fn lock(&self, level: u32) -> BoxFuture<'_, Result<()>>;
}

impl ClusterControl {
    /// Locks the data directory of any member to a feature level. This is idempotent and cannot be undone.
    ///
    /// # Errors
    /// An error of [`LocalLevels::lock`] on the member, or a transport failure.
    pub async fn lock_feature_level(&self, node_id: u64, level: u32, deadline: Instant) -> Result<()> {
        if node_id == self.info.node_id {
            return self.info.levels.lock(level).await;
        }
        match self
            .router
            .peers()
            .ask(node_id, request::Kind::LockFeatureLevel(level), deadline)
            .await
        {
            Ok(Some(response::Kind::Done(_))) => Ok(()),
            Ok(Some(response::Kind::Failed(rejection))) => Err(rejection),
            Ok(_) => Err(unavailable("it sent an unexpected response")),
            Err(error) => Err(peer_failure(&error)),
        }
    }
}
