//! Saturates a cluster with signals, then verifies that none was lost or duplicated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use tokio::task::JoinSet;

use crate::api::Api;
use crate::probe::SignalTarget;
use crate::wait::until;

const WRITERS: usize = 192;

/// Concurrent writers that each signal their own workflows as fast as the cluster responds.
#[derive(Debug)]
pub struct Flood {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU32>,
    writers: JoinSet<Vec<SignalTarget>>,
}

impl Flood {
    /// Starts the writers. Call this at most once per cluster, because the workflow ids are fixed.
    pub fn start(addresses: &[String]) -> Self {
        let mut flood = Self {
            stop: Arc::default(),
            acknowledged: Arc::default(),
            writers: JoinSet::new(),
        };
        for (writer, api) in (0..WRITERS).zip(Api::per_node(addresses).into_iter().cycle()) {
            let stop = Arc::clone(&flood.stop);
            let acknowledged = Arc::clone(&flood.acknowledged);
            flood.writers.spawn(async move {
                let mut all = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let mut target = SignalTarget::start(&api, format!("flood-{writer}-{}", all.len())).await;
                    while !target.is_full() && !stop.load(Ordering::Relaxed) {
                        target.signal(&api).await;
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                    all.push(target);
                }
                all
            });
        }
        flood
    }

    /// Waits until a total of `signals` signals have been acknowledged.
    pub async fn wait_for(&self, signals: usize) {
        until("flood progress", || async {
            let acknowledged = self.acknowledged.load(Ordering::Relaxed);
            if acknowledged as usize >= signals {
                Ok(())
            } else {
                Err(acknowledged)
            }
        })
        .await;
    }

    /// Stops the writers and checks that each acknowledged signal was recorded exactly once. Returns the signal count.
    pub async fn finish(self, addresses: &[String]) -> u32 {
        self.stop.store(true, Ordering::Relaxed);
        SignalTarget::check_all(self.writers, addresses).await
    }
}
