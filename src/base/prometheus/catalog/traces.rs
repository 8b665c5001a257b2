//! Metrics of the export of traces.

use super::{Metric, counter};

pub(super) const METRICS: &[Metric] = &[
    counter("trace_spans_exported", "Spans that the collector received."),
    counter(
        "trace_spans_failed",
        "Spans that were lost because their export failed or timed out.",
    ),
    counter(
        "trace_spans_dropped",
        "Spans that were lost because the export queue was full.",
    ),
    counter(
        "trace_requests_throttled",
        "Sampled requests that were not traced because of `--otlp-spans-per-second`.",
    ),
];
