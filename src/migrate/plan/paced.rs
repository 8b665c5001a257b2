//! A connection that limits its rate, repeats calls that fail for a moment, and measures them. Only for reads.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::rate_limit::RateLimiter;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::temporal::{Call, Temporal, is_transient};

/// The pauses between the attempts of a call. Temporal allows only ten listings per second by default.
const RETRY_PAUSES_MS: [u64; 6] = [100, 200, 500, 1_000, 2_000, 5_000];

#[derive(Debug)]
pub(super) struct Paced {
    connection: Arc<dyn Temporal>,
    limiter: RateLimiter,
    usage: Mutex<Usage>,
}

/// Calls that Temporal has answered, and the sum of their durations.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub calls: u32,
    pub time: Duration,
}

impl Paced {
    pub(super) fn new(connection: Arc<dyn Temporal>, per_second: u32) -> Self {
        let limiter = RateLimiter::new(f64::from(per_second.max(1)), Instant::now());
        Self { connection, limiter, usage: Mutex::default() }
    }

    /// Returns the usage since the last call of this function.
    pub(super) fn take_usage(&self) -> Usage {
        std::mem::take(&mut *self.usage.lock())
    }

    async fn attempt(&self, call: Call) -> Result<Bytes, Status> {
        while let Err(delay) = self.limiter.take(Instant::now()) {
            sleep(delay).await;
        }
        let started = Instant::now();
        let response = self.connection.call(call).await?;
        let mut usage = self.usage.lock();
        *usage = Usage { calls: usage.calls.saturating_add(1), time: usage.time + started.elapsed() };
        Ok(response)
    }
}

impl Temporal for Paced {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Bytes, Status>> {
        async move {
            for pause in RETRY_PAUSES_MS {
                match self.attempt(call.clone()).await {
                    Err(status) if is_transient(&status) => sleep(Duration::from_millis(pause)).await,
                    outcome => return outcome,
                }
            }
            self.attempt(call).await
        }
        .boxed()
    }
}

impl Usage {
    /// Returns the mean duration of a call.
    pub(super) fn mean(self) -> Duration {
        self.time / self.calls.max(1)
    }
}
