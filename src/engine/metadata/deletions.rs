//! Notifies long polls when their namespace is deleted.
//!
//! # Contract
//! Only the deletion of a namespace wakes the long polls. Other metadata changes do not, because a node may hold
//! hundreds of thousands of long polls.

use std::sync::Arc;

use tokio::sync::watch;

use super::view::MetaView;

/// Watches a node's metadata view for namespace deletions. Clones share the signal.
#[derive(Debug, Clone)]
pub struct Deletions {
    view: watch::Receiver<Arc<MetaView>>,
    signal: watch::Sender<()>,
}

impl Deletions {
    pub(super) fn new(view: watch::Receiver<Arc<MetaView>>) -> Self {
        Self { view, signal: watch::Sender::new(()) }
    }

    /// Completes once the view shows the namespace with this id as deleted, or no longer has it.
    pub async fn wait(&self, namespace_id: &str) {
        let mut signal = self.signal.subscribe();
        while is_live(&self.view.borrow(), namespace_id) {
            // It cannot fail while `self` holds a sender.
            let _ = signal.changed().await;
        }
    }

    /// Signals each deletion, until the view is no longer updated.
    pub(super) async fn announce(mut self) {
        let mut before = self.view.borrow_and_update().clone();
        // Covers a deletion that happened before this task started.
        self.signal.send_replace(());
        while self.view.changed().await.is_ok() {
            let now = self.view.borrow_and_update().clone();
            if now.has_deletion_since(&before) {
                self.signal.send_replace(());
            }
            before = now;
        }
    }
}

fn is_live(view: &MetaView, namespace_id: &str) -> bool {
    view.namespace_by_id(namespace_id).is_some_and(|namespace| !namespace.is_deleted())
}
