//! Stops the node when a read of the state store finds corrupt data. The node then repairs itself if it can
//! (`src/node/recovery/repair`).

use bristlecone_storage::fatal::FatalError;
use bristlecone_storage::state::Error;
use tokio::sync::mpsc::UnboundedSender;

/// Handles failed reads of the state store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ReadFailures {
    fatal: UnboundedSender<FatalError>,
}

impl ReadFailures {
    /// Creates a handler that sends the reason to `fatal` when the node must stop.
    pub fn new(fatal: UnboundedSender<FatalError>) -> Self {
        Self { fatal }
    }

    /// Logs a failed read. A corrupt file also stops the node, which must not serve without data that the other
    /// replicas still have.
    pub fn report(&self, error: &Error) {
        tracing::error!(%error, "failed to read the state store");
        if matches!(error, Error::Corrupt { .. }) {
            // If the node can repair itself, `repair::after_failure` replaces this advice.
            let reason = format!("{error}: remove this node and join with an empty data directory");
            // The receiver is gone if the node is already stopping.
            drop(self.fatal.send(FatalError::other(reason)));
        }
    }
}
