//! Notifies long polls when their namespace is deleted, or its migration reaches another phase.
//!
//! Admission (`src/api/frontend/admission.rs`) waits here while a long poll runs.
//!
//! # Contract
//! Only these two changes wake the long polls. Other metadata changes do not, because a node may hold
//! hundreds of thousands of long polls.

use std::sync::Arc;

use bristlecone_proto::migration::Phase;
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
        Self {
            view,
            signal: watch::Sender::new(()),
        }
    }

    /// Returns `true` once the view shows the namespace with this id as deleted, or no longer has it. Returns `false`
    /// once its migration is in a phase that `interrupts` the caller.
    pub async fn wait(&self, namespace_id: &str, interrupts: fn(Phase) -> bool) -> bool {
        let mut signal = self.signal.subscribe();
        loop {
            let Some(phase) = live_phase(&self.view.borrow(), namespace_id) else {
                return true;
            };
            if interrupts(phase) {
                return false;
            }
            // It cannot fail while `self` holds a sender.
            let _ = signal.changed().await;
        }
    }

    /// Signals each deletion and change of phase, until the view is no longer updated.
    pub(super) async fn announce(mut self) {
        let mut before = self.view.borrow_and_update().clone();
        // Covers a deletion that happened before this task started.
        self.signal.send_replace(());
        while self.view.changed().await.is_ok() {
            let now = self.view.borrow_and_update().clone();
            if now.has_deletion_since(&before) || !phases(&now).eq(phases(&before)) {
                self.signal.send_replace(());
            }
            before = now;
        }
    }
}

fn live_phase(view: &MetaView, namespace_id: &str) -> Option<Phase> {
    view.namespace_by_id(namespace_id)
        .filter(|entry| !entry.is_deleted())
        .map(|entry| entry.record.migration_phase())
}

fn phases(view: &MetaView) -> impl Iterator<Item = (&str, Phase)> {
    view.moving_namespaces()
        .map(|entry| (entry.record.id.as_str(), entry.record.migration_phase()))
}
