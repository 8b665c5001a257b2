//! Starts the calls of an HTTP/2 connection, with backpressure.
//!
//! The limit on concurrent streams does not bound a connection's tasks. A stream that is reset stops counting
//! immediately, while its task may still wait for a thread.

use std::sync::Arc;

use bristlecone_base::time_slice::Queue;
use futures::FutureExt;
use tokio::task::coop::unconstrained;

/// The most tasks of one connection that have not run yet.
const WAITING_MAX: usize = 32;

/// The executor of one connection. Each waiting task has a reference to it.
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
        // The connection's own task begins the call, and reads nothing meanwhile. A call that was reset ends here.
        let mut call = Box::pin(call);
        if unconstrained(&mut call).now_or_never().is_none() {
            tokio::spawn(call);
        }
    }
}
