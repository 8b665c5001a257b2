//! A node's tracer: decides which requests are traced, and queues their spans for export.
//!
//! # Contract
//! A token bucket limits the spans per second. So that traces are complete, the limit keeps or skips all of a request's
//! spans on this node together. A request is traced only if a token is free. Each of its spans then takes a token, even
//! if that puts the bucket in debt.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bristlecone_proto::entity::TraceContext;
use bristlecone_runtime::{Clock, Tasks};
use metrics::Counter;
use opentelemetry::trace::{SpanContext, SpanKind, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue, SpanId};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, Sampler, SamplingDecision, ShouldSample, SpanData};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use super::export::Exporter;
use super::{Parent, Sampling, TraceOptions, propagation};
use crate::rate_limit::{Rate, TokenBucket};

/// The most spans that wait for export. They take about 4 MiB, and at most 12 MiB.
pub(super) const QUEUE_MAX: usize = 4_096;
/// How long a stopping node waits for its last spans to be exported.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(1);
// A request is traced while the bucket is missing less than a certain number of seconds' worth of tokens. The next
// three constants give that number for a trace that starts here, one that a client continues, and one that another node
// continues.
/// Traces that start here are skipped first, so that the calls of workers do not crowd out the traces of applications.
const ROOT_SECONDS: f64 = 0.5;
const CALLER_SECONDS: f64 = 1.0;
/// Requests from other nodes are skipped last, because that leaves a gap in a trace.
const PEER_SECONDS: f64 = 2.0;
/// Spans take no tokens beyond this, so that tracing resumes soon after any burst.
const DEBT_SECONDS_MAX: f64 = 10.0;

/// A handle to a node's tracer. Cheap to clone. The default is off, and samples nothing.
#[derive(Debug, Clone, Default)]
pub struct Tracer(Option<Arc<Shared>>);

/// The node that a tracer describes in its resource attributes.
#[derive(Debug, Clone, Copy)]
pub struct NodeIdentity<'a> {
    /// The id of its cluster.
    pub cluster_id: &'a str,
    /// Its id in that cluster.
    pub node_id: u64,
    /// Its name.
    pub name: &'a str,
    /// The version of its program.
    pub version: &'a str,
}

/// The state of a tracer that is on.
#[derive(Debug)]
pub(super) struct Shared {
    sampling: Sampling,
    spans_per_second: f64,
    bucket: TokenBucket,
    started: Instant,
    clock: Arc<dyn Clock>,
    scope: InstrumentationScope,
    queue: mpsc::Sender<SpanData>,
    /// Asks the exporter to finish. It drops its receiver once it has.
    stop: watch::Sender<()>,
    dropped: Counter,
    throttled: Counter,
}

impl Tracer {
    /// Starts a tracer and its exporter, without contacting the collector. The metrics recorder must already be
    /// installed.
    pub fn start(options: &TraceOptions, node: NodeIdentity<'_>, clock: Arc<dyn Clock>, tasks: &Tasks) -> Self {
        let (tracer, queue, stop) = Self::new(options, clock);
        tracing::info!(collector = options.collector(), protocol = %options.protocol, "exporting traces");
        // Unlike `spawn`, this does not stop the node if the task panics.
        tasks.spawn_request(Exporter::new(options.clone(), resource(options, node), queue, tasks.clone()).run(stop));
        tracer
    }

    /// Returns whether the node exports traces.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Decides whether to trace a request, given the context that its caller sent.
    pub fn sample(&self, caller: Option<SpanContext>) -> Option<Parent> {
        let shared = self.0.as_ref()?;
        let burst_seconds = if caller.is_some() { CALLER_SECONDS } else { ROOT_SECONDS };
        let context = caller.unwrap_or_else(|| {
            let trace_id = RandomIdGenerator::default().new_trace_id();
            SpanContext::new(
                trace_id,
                SpanId::INVALID,
                TraceFlags::NOT_SAMPLED,
                false,
                TraceState::NONE,
            )
        });
        (is_sampled(shared.sampling, &context) && shared.admit(burst_seconds)).then(|| Parent::new(shared, context))
    }

    /// Continues a trace that another node has sampled.
    pub fn follow(&self, message: Option<&TraceContext>) -> Option<Parent> {
        let shared = self.0.as_ref()?;
        let context = propagation::from_message(message?)?;
        shared.admit(PEER_SECONDS).then(|| Parent::new(shared, context))
    }

    /// Exports the queued spans and ends the exporter. Gives up after a second.
    pub async fn flush(&self) {
        let Some(shared) = &self.0 else { return };
        shared.stop.send_replace(());
        if timeout(FLUSH_TIME_MAX, shared.stop.closed()).await.is_err() {
            tracing::warn!("the trace collector did not accept the last spans in time; dropping them");
        }
    }

    /// Creates a tracer, and the ends of its two channels to the exporter.
    pub(super) fn new(
        options: &TraceOptions,
        clock: Arc<dyn Clock>,
    ) -> (Self, mpsc::Receiver<SpanData>, watch::Receiver<()>) {
        let (queue, spans) = mpsc::channel(QUEUE_MAX);
        let (stop, stopping) = watch::channel(());
        let shared = Shared {
            sampling: options.sampling,
            spans_per_second: f64::from(options.spans_per_second),
            bucket: TokenBucket::default(),
            started: Instant::now(),
            clock,
            scope: InstrumentationScope::builder("bristlecone").build(),
            queue,
            stop,
            dropped: metrics::counter!("trace_spans_dropped"),
            throttled: metrics::counter!("trace_requests_throttled"),
        };
        (Self(Some(Arc::new(shared))), spans, stopping)
    }
}

impl Shared {
    /// Queues an ended span, or drops it if the queue is full.
    pub(super) fn submit(&self, span: SpanData) {
        self.take_token(DEBT_SECONDS_MAX);
        if self.queue.try_send(span).is_err() {
            self.dropped.increment(1);
        }
    }

    pub(super) fn wall_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(u64::try_from(self.clock.wall()).unwrap_or(0))
    }

    pub(super) fn scope(&self) -> InstrumentationScope {
        self.scope.clone()
    }

    /// Takes a token for a request. That limits a burst of requests whose spans have not ended yet.
    fn admit(&self, burst_seconds: f64) -> bool {
        let is_admitted = self.take_token(burst_seconds);
        if !is_admitted {
            self.throttled.increment(1);
        }
        is_admitted
    }

    fn take_token(&self, burst_seconds: f64) -> bool {
        let now = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.bucket
            .try_take(now, Rate::new(self.spans_per_second, burst_seconds))
    }
}

fn is_sampled(sampling: Sampling, context: &SpanContext) -> bool {
    if sampling.is_parent_based && context.is_remote() {
        return context.is_sampled();
    }
    let sampler = Sampler::TraceIdRatioBased(sampling.ratio);
    let result = sampler.should_sample(None, context.trace_id(), "", &SpanKind::Server, &[], &[]);
    result.decision == SamplingDecision::RecordAndSample
}

/// Describes the node. The operator's attributes take precedence.
fn resource(options: &TraceOptions, node: NodeIdentity<'_>) -> Resource {
    let own = [
        KeyValue::new("service.name", "bristlecone"),
        KeyValue::new("service.version", node.version.to_owned()),
        KeyValue::new("service.instance.id", format!("{}/{}", node.cluster_id, node.node_id)),
        KeyValue::new("bristlecone.cluster.id", node.cluster_id.to_owned()),
        KeyValue::new("bristlecone.node.id", i64::try_from(node.node_id).unwrap_or(i64::MAX)),
        KeyValue::new("bristlecone.node.name", node.name.to_owned()),
    ];
    let given = options
        .resource
        .iter()
        .map(|(key, value)| KeyValue::new(key.clone(), value.clone()));
    Resource::builder_empty()
        .with_attributes(own)
        .with_attributes(given)
        .build()
}
