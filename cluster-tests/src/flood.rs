//! As many writes as a cluster takes, each of which is looked for in the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use crate::api::Api;
use crate::probe::Written;
use crate::wait::until;

const WRITERS: usize = 192;
const PROGRESS_TIME: Duration = Duration::from_secs(120);

/// Writers that signal workflows of their own without a pause.
#[derive(Debug)]
pub struct Flood {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU32>,
    writers: JoinSet<Vec<Written>>,
}

impl Flood {
    /// One in a cluster's life.
    pub fn start(addresses: &[String]) -> Self {
        let mut flood = Self { stop: Arc::default(), acknowledged: Arc::default(), writers: JoinSet::new() };
        for (writer, api) in (0..WRITERS).zip(Api::each_first(addresses).into_iter().cycle()) {
            let (stop, acknowledged) = (Arc::clone(&flood.stop), Arc::clone(&flood.acknowledged));
            flood.writers.spawn(async move {
                let mut all = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let mut written = Written::start(&api, format!("flood-{writer}-{}", all.len())).await;
                    while !written.is_full() && !stop.load(Ordering::Relaxed) {
                        written.signal(&api).await;
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                    all.push(written);
                }
                all
            });
        }
        flood
    }

    /// Waits until so many signals were acknowledged since it began.
    pub async fn wait_for(&self, signals: usize) {
        until("progress of the flood", PROGRESS_TIME, || async {
            let acknowledged = self.acknowledged.load(Ordering::Relaxed);
            if acknowledged as usize >= signals { Ok(()) } else { Err(acknowledged) }
        })
        .await;
    }

    /// Stops, and checks that every signal that was acknowledged stands in its history, once. How many there were.
    pub async fn finish(self, addresses: &[String]) -> u32 {
        self.stop.store(true, Ordering::Relaxed);
        Written::check_all(self.writers, addresses).await
    }
}
