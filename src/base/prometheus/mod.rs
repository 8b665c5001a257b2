//! Metrics: the catalog of all of them, the recorder that stores them, and the limits on their labels.
//!
//! # Contract
//! All code records through the `metrics` crate, so an embedding application can use its own recorder instead of
//! [`Recorder`]. A metric whose labels depend on what callers send is recorded through a [`Namespace`].
//!
//! A series exists for as long as something holds a handle to it. A namespace holds the handles of its series, and the
//! metadata holds the namespace, so nothing has to remove a series by name, and a handle never becomes invalid.

pub mod calls;
pub mod catalog;
mod gauges;
mod namespace;
mod operation;
mod recorder;
mod registrar;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use gauges::SampledGauges;
pub use namespace::Namespace;
pub use operation::Operation;
pub use recorder::{Recorder, Sampler};
pub use registrar::{Group, Labels, Registrar};

use self::catalog::{Kind, Metric};
use self::namespace::Namespaces;

/// The size, in bytes of a scrape, that the series of all namespaces may reach together.
const NAMESPACE_SERIES_BYTES_MAX: usize = 32 << 20;

/// The namespaces of all nodes in the process, which also share the recorder.
static NAMESPACES: Namespaces = Namespaces::new(NAMESPACE_SERIES_BYTES_MAX);

/// Describes every metric to the installed recorder, creates the series that start at zero, and begins to record the
/// metrics of calls and namespaces.
pub fn enable() {
    catalog::all().for_each(announce);
    NAMESPACES.enable();
}

/// Returns whether [`enable`] has been called. Hot paths check this before they compute what they record.
pub fn is_enabled() -> bool {
    NAMESPACES.is_enabled()
}

/// Returns the metrics of a namespace that exists. Its series last for as long as the result is held.
pub fn register_namespace(id: &str, name: &str) -> Arc<Namespace> {
    NAMESPACES.register(id, name)
}

/// Returns the metrics of the namespace with this id, or [`unknown_namespace`] if it is not registered.
pub fn namespace(id: &str) -> Arc<Namespace> {
    NAMESPACES.find(id)
}

/// Returns the metrics of everything that belongs to no existing namespace. Its label is `_unknown_`, as in Temporal.
pub fn unknown_namespace() -> Arc<Namespace> {
    NAMESPACES.unknown()
}

fn announce(metric: &'static Metric) {
    match metric.kind {
        Kind::Counter => metrics::describe_counter!(metric.name, metric.help),
        Kind::Gauge => metrics::describe_gauge!(metric.name, metric.help),
        Kind::Histogram(_) => metrics::describe_histogram!(metric.name, metric.help),
    }
    for labels in metric.initial_series() {
        match metric.kind {
            Kind::Counter => metrics::counter!(metric.name, &labels).increment(0),
            Kind::Histogram(_) => drop(metrics::histogram!(metric.name, &labels)),
            // Gauges get no initial series, because a zero would look like a measured value.
            Kind::Gauge => {}
        }
    }
}
