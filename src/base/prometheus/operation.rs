//! Temporal's metrics for the work behind its API: persistence calls, visibility queries and history tasks.
//!
//! Bristlecone has no separate components for this work, but emits the metrics so that Temporal's dashboards work.
//! `catalog/persistence.rs` says which of our operations each name stands for.

use std::time::Duration;

use metrics::{Counter, Histogram, counter, histogram};

/// The handles that count and time one kind of operation. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Operation {
    requests: Counter,
    errors: Counter,
    latency: Histogram,
}

impl Operation {
    /// Returns the handles of a shard's commits or reads. `name` is that of Temporal's closest persistence call.
    pub fn persistence(name: &'static str) -> Self {
        let labels = [("operation", name), ("service_name", "history")];
        Self {
            requests: counter!("persistence_requests", &labels),
            errors: counter!("persistence_errors", &labels),
            latency: histogram!("persistence_latency", &labels),
        }
    }

    /// Returns the handles of searches across all shards.
    pub fn visibility(name: &'static str) -> Self {
        let labels = [
            ("operation", name),
            ("service_name", "frontend"),
            ("visibility_type", "advanced_visibility"),
        ];
        Self {
            requests: counter!("visibility_persistence_requests", &labels),
            errors: counter!("visibility_persistence_errors", &labels),
            latency: histogram!("visibility_persistence_latency", &labels),
        }
    }

    /// Returns the handles of work that a shard starts by itself.
    pub fn task(name: &'static str) -> Self {
        let labels = [("operation", name), ("service_name", "history")];
        Self {
            requests: counter!("task_requests", &labels),
            errors: counter!("task_errors", &labels),
            latency: histogram!("task_latency_processing", &labels),
        }
    }

    /// Records one operation that ended after `took`.
    pub fn record(&self, took: Duration, has_failed: bool) {
        self.requests.increment(1);
        self.latency.record(took);
        if has_failed {
            self.errors.increment(1);
        }
    }
}
