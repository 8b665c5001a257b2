//! The task that sends a node's spans to its collector, in batches.
//!
//! # Contract
//! One export is in flight at a time, and it has a time limit. A batch that fails is dropped. The next one uses a new
//! connection and reads the credentials' files again, so export recovers from a connection that has silently died, from
//! a changed address, and from rotated credentials.

use std::time::Duration;

use anyhow::anyhow;
use bristlecone_runtime::Tasks;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SpanData;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use super::TraceOptions;
use super::collector::{Collector, Credentials};

/// The most spans in one export.
pub(super) const BATCH_MAX: usize = 512;
/// How long spans are collected before a batch that is not full is sent.
const BATCH_DELAY: Duration = Duration::from_millis(250);
/// The pause after a failed export.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// The shortest time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Takes spans from the tracer's queue and exports them.
pub(super) struct Exporter {
    options: TraceOptions,
    resource: Resource,
    queue: mpsc::Receiver<SpanData>,
    tasks: Tasks,
    /// `None` at first, and after a failure.
    collector: Option<Collector>,
    warned_at: Option<Instant>,
    /// Whether the last line in the log says that export fails.
    is_reported_failing: bool,
}

impl Exporter {
    pub fn new(options: TraceOptions, resource: Resource, queue: mpsc::Receiver<SpanData>, tasks: Tasks) -> Self {
        Self {
            options,
            resource,
            queue,
            tasks,
            collector: None,
            warned_at: None,
            is_reported_failing: false,
        }
    }

    /// Exports until `stop` changes, and then exports the remaining spans unless the collector fails.
    pub async fn run(mut self, mut stop: watch::Receiver<()>) {
        let mut delay = BATCH_DELAY;
        while timeout(delay, stop.changed()).await.is_err() {
            if self.queue.capacity() == 0 && self.collector.is_some() && self.may_warn() {
                let collector = self.options.collector();
                tracing::warn!(
                    collector,
                    "spans are produced faster than they are exported; dropping some"
                );
            }
            delay = match self.export_batch().await {
                false => FAILURE_DELAY,
                true if self.queue.len() >= BATCH_MAX => Duration::ZERO,
                true => BATCH_DELAY,
            };
        }
        self.queue.close();
        while !self.queue.is_empty() && self.export_batch().await {}
    }

    /// Exports the next batch, if there is one. Returns false if that fails.
    async fn export_batch(&mut self) -> bool {
        let batch: Vec<SpanData> = std::iter::from_fn(|| self.queue.try_recv().ok())
            .take(BATCH_MAX)
            .collect();
        let spans = batch.len() as u64;
        let limit = self.options.timeout;
        if spans == 0 {
            return true;
        }
        let sent = timeout(limit, self.send(batch))
            .await
            .unwrap_or_else(|_| Err(anyhow!("the collector sent no response in {limit:?}")));
        match &sent {
            Ok(()) => self.record_success(spans),
            Err(error) => self.record_failure(spans, error),
        }
        sent.is_ok()
    }

    /// Keeps the client only if the export succeeds.
    async fn send(&mut self, batch: Vec<SpanData>) -> anyhow::Result<()> {
        let collector = match self.collector.take() {
            Some(collector) => collector,
            None => {
                let options = self.options.clone();
                let credentials = self.tasks.blocking(move || Credentials::load(&options)).await?;
                Collector::new(&self.options, credentials, &self.resource)?
            }
        };
        collector.export(batch).await?;
        self.collector = Some(collector);
        Ok(())
    }

    fn record_success(&mut self, spans: u64) {
        metrics::counter!("trace_spans_exported").increment(spans);
        if std::mem::take(&mut self.is_reported_failing) {
            tracing::info!(collector = self.options.collector(), "trace export resumed");
        }
    }

    fn record_failure(&mut self, spans: u64, error: &anyhow::Error) {
        metrics::counter!("trace_spans_failed").increment(spans);
        if self.may_warn() {
            self.is_reported_failing = true;
            let collector = self.options.collector();
            let protocol = self.options.protocol;
            let error = format!("{error:#}");
            tracing::warn!(collector, %protocol, error, "failed to export spans; dropping them until it succeeds");
        }
    }

    fn may_warn(&mut self) -> bool {
        let is_due = self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            self.warned_at = Some(Instant::now());
        }
        is_due
    }
}
