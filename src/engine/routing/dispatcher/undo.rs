//! Undoes a task's start if the task reaches this node after the poll it was matched with has ended. The task can then
//! go to another poll, instead of waiting for its timeout.

use std::time::Duration;

use bristlecone_proto::entity::Input;
use bristlecone_proto::node::Undelivered;
use bristlecone_proto::reply::is_transient;
use bristlecone_runtime::retry::RetryPolicy;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::TaskDispatcher;
use crate::matching::Undo;

/// How long an undo is retried. If it has not succeeded by then, the task is recovered when its own timeout expires.
const UNDO_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: RetryPolicy = RetryPolicy::constant("task_undo", Duration::from_millis(250));

impl TaskDispatcher {
    /// Sends each undo from [`crate::matching::Queues::undos`] to the leader of its shard. Runs until the node stops.
    pub async fn undo_starts(self, mut undos: mpsc::Receiver<Undo>) {
        while let Some(Undo { undelivered, operation }) = undos.recv().await {
            let dispatcher = self.clone();
            self.tasks.spawn(async move {
                dispatcher.undo_start(&undelivered).await;
                drop(operation);
            });
        }
    }

    async fn undo_start(&self, undelivered: &Undelivered) {
        let Undelivered {
            entity: Some(entity),
            undo: Some(Input { kind: Some(undo), .. }),
            ..
        } = undelivered
        else {
            return;
        };
        let deadline = Instant::now() + UNDO_TIMEOUT;
        let send = || self.router.send(entity, undo.clone(), deadline);
        if RETRY
            .begin()
            .until(deadline)
            .run(send, is_transient)
            .await
            .as_ref()
            .is_err_and(is_transient)
        {
            metrics::counter!("task_undos_failed").increment(1);
        }
    }
}
