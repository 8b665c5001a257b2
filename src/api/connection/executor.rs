//! Starts the calls of an HTTP/2 connection, with backpressure. `serve.rs` gives one executor to hyper for each
//! connection.
//!
//! The limit on concurrent streams does not bound a connection's tasks. A stream that is reset stops counting
//! immediately, while its task may still wait for a thread. So the executor limits the tasks that have not run yet.

use std::sync::Arc;

use bristlecone_base::time_slice::Queue;
use futures::FutureExt;
use tokio::task::coop::unconstrained;

/// The most tasks of one connection that have not run yet.
const WAITING_MAX: usize = 32;

/// The executor of one connection. Each task that has not run yet holds a clone of the `Arc`, so the reference count
/// tells how many are waiting.
#[derive(Debug, Clone)]
pub(super) struct Executor(Arc<Queue>);

impl Executor {
    pub fn new(queue: Queue) -> Self {
        Self(Arc::new(queue))
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, call: F) {
        if Arc::strong_count(&self.0) <= WAITING_MAX {
            let queue = Arc::clone(&self.0);
            tokio::spawn(async move { queue.wait().await }.then(|()| call));
            return;
        }
        // Too many tasks are waiting. Poll the call once on the connection's own task, which reads no further requests
        // meanwhile. A call that the client has reset ends in this poll, and needs no task.
        let mut call = Box::pin(call);
        if unconstrained(&mut call).now_or_never().is_none() {
            tokio::spawn(call);
        }
    }
}
