//! This node's feature levels: the range that it supports, and the level to which its data directory is locked.
//!
//! When an upgrade is finalized, each member is asked to *lock* its data directory to the new level. That prevents a
//! rollback to a version that could not read the new formats.
//!
//! # Contract
//! The identity file holds the locked level. The level is written before the cluster moves to that level, and never
//! lowered. A binary that does not support the locked level refuses to start, before it changes anything in the
//! directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context;
use bristlecone_diagnostics::node::LocalLevels;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record::NodeIdentity;
use bristlecone_proto::reply;
use bristlecone_proto::{FEATURE_LEVEL_TEST, FeatureLevels};
use bristlecone_runtime::Tasks;
use bristlecone_runtime::retry::RetryPolicy;
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics::gauge;
use parking_lot::Mutex;

use crate::config::NodeConfig;
use crate::env::Env;
use crate::identity::DataDir;
use crate::reconciler::ReconcilerContext;

const RETRY: RetryPolicy = RetryPolicy::constant("feature_level_lock", Duration::from_secs(2));

/// The levels of a process and its data directory.
#[derive(Debug)]
pub(crate) struct NodeLevels {
    supported: FeatureLevels,
    locked: Arc<AtomicU32>,
    /// The mutex serializes changes to the identity file.
    dir: Arc<Mutex<DataDir>>,
    tasks: Tasks,
}

impl NodeLevels {
    /// Creates the levels of the node with this identity.
    ///
    /// # Errors
    /// The process does not support the level to which the directory is locked.
    pub fn open(config: &NodeConfig, env: &Env, identity: &NodeIdentity) -> anyhow::Result<Self> {
        let dir = env.data_dir(config)?;
        let supported = config.feature_levels();
        dir.check_feature_level(identity, supported)?;
        if supported.contains(FEATURE_LEVEL_TEST) {
            tracing::warn!("--test-feature-level is set; never use it for a cluster whose data you need");
        }
        let locked = Arc::new(AtomicU32::new(identity.feature_level));
        Ok(Self {
            supported,
            locked,
            dir: Arc::new(Mutex::new(dir)),
            tasks: env.tasks.clone(),
        })
    }

    /// Changes other fields of the identity file, without undoing a concurrent change of the locked level.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn change_identity(&self, change: impl FnOnce(NodeIdentity) -> NodeIdentity) -> anyhow::Result<()> {
        let dir = self.dir.lock();
        dir.write_identity(&change(dir.identity()?.context("the identity file is missing")?))
    }
}

impl LocalLevels for NodeLevels {
    fn supported(&self) -> FeatureLevels {
        self.supported
    }

    fn locked(&self) -> u32 {
        self.locked.load(Ordering::Acquire)
    }

    fn lock(&self, level: u32) -> BoxFuture<'_, Result<(), Rejection>> {
        let dir = Arc::clone(&self.dir);
        let locked = Arc::clone(&self.locked);
        let write = move || {
            let dir = dir.lock();
            if locked.load(Ordering::Acquire) < level {
                let identity = dir.identity()?.context("the identity file is missing")?;
                dir.write_identity(&NodeIdentity {
                    feature_level: level,
                    ..identity
                })?;
                locked.store(level, Ordering::Release);
                tracing::info!(
                    level,
                    "data directory locked; a version without this feature level can no longer use it"
                );
            }
            anyhow::Ok(())
        };

        async move {
            if level > self.supported.max {
                return Err(reply::failed_precondition(format!("it supports {}", self.supported)));
            }
            let written = self.tasks.blocking(write).await;
            written.map_err(|error| reply::plain(reply::code::UNAVAILABLE, format!("{error:#}")))
        }
        .boxed()
    }
}

/// Publishes the levels as gauges, and raises this node's locked level whenever it is below the cluster's level.
pub(crate) async fn reconcile(ctx: Arc<ReconcilerContext>) {
    let levels = &ctx.control.node().levels;
    let supported = levels.supported();
    gauge!("node_feature_level_min").set(supported.min);
    gauge!("node_feature_level_max").set(supported.max);
    let mut views = ctx.meta.watch();
    let mut logged = None;
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let level = view.cluster.feature_level;
        let record = view.member(ctx.me);
        if record.is_some() && logged.replace(level) != Some(level) {
            gauge!("cluster_feature_level").set(level);
            tracing::info!(level, supported_max = supported.max, "cluster feature level");
        }

        if levels.locked() >= level {
            if views.changed().await.is_err() {
                return;
            }
            continue;
        }
        // The locked level is below the cluster's. That happens if the identity file was restored from an older copy.
        if let Err(rejection) = levels.lock(level).await {
            tracing::debug!(
                reason = rejection.message,
                "failed to lock the data directory; will retry"
            );
            RETRY.begin().pause().await;
        }
    }
}
