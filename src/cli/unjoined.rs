//! Waits for `cluster join` when a node starts with an empty data directory and neither `--bootstrap` nor `--join`.

use anyhow::Context;

use super::signals::Signals;
use crate::grpc::unjoined;
use crate::node::NodeConfig;

/// Returns whether the data directory has not been initialized yet.
pub(super) fn is_uninitialized(config: &NodeConfig) -> bool {
    // If the check fails, normal startup reports the error.
    config.data_dir.as_ref().is_some_and(|dir| matches!(dir.join("identity").try_exists(), Ok(false)))
}

/// Listens on the API address until a join request supplies a seed. Returns `None` if a stop signal arrives first.
pub(super) async fn wait(config: &NodeConfig, signals: &Signals) -> anyhow::Result<Option<String>> {
    crate::listen::FileBudget::current().check()?;
    let listener = crate::listen::bind(config.listen).await;
    let listener = listener.with_context(|| format!("cannot listen on {}", config.listen))?;
    let address = listener.local_addr()?;
    tracing::info!(%address, "not in a cluster; waiting for `bristlecone cluster join --address {address} SEED`");
    tokio::select! {
        seed = unjoined::serve(listener) => {
            let seed = seed?;
            tracing::info!(seed, "join requested");
            Ok(Some(seed))
        }
        signal = signals.stop_requested() => {
            tracing::info!(signal, "stop requested while waiting to join");
            Ok(None)
        }
    }
}
