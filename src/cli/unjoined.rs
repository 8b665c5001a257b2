//! A node with an empty data directory that was not told what to become: it waits for `cluster join`.
//!
//! # Depends on
//! `crate::frontend::admin_service` (the one RPC that it answers).

use anyhow::Context;

use super::signals::Signals;
use crate::grpc::unjoined;
use crate::node::NodeConfig;

/// Whether no node has used the data directory yet.
pub(super) fn is_unused(config: &NodeConfig) -> bool {
    // If that cannot be told, the start reports why.
    config.data_dir.as_ref().is_some_and(|dir| matches!(dir.join("identity").try_exists(), Ok(false)))
}

/// Listens where the API will be until somebody names a seed; `None` when a signal came instead.
pub(super) async fn wait(config: &NodeConfig, signals: &Signals) -> anyhow::Result<Option<String>> {
    crate::listen::FileBudget::current().check()?;
    let listener = crate::listen::bind(config.listen).await;
    let listener = listener.with_context(|| format!("cannot listen on {}", config.listen))?;
    let address = listener.local_addr()?;
    tracing::info!(%address, "belongs to no cluster: waits for `bristlecone cluster join --address {address} SEED`");
    tokio::select! {
        seed = unjoined::serve(listener) => {
            let seed = seed?;
            tracing::info!(seed, "was told to join");
            Ok(Some(seed))
        }
        name = signals.stop_requested() => {
            tracing::info!("{name}: stops");
            Ok(None)
        }
    }
}
