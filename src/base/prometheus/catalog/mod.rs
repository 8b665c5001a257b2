//! The catalog of every metric that the server emits, in any crate.
//!
//! The recorder takes help texts, buckets and lifetimes from here, and `docs/reference/metrics.md` is generated from
//! it. A test fails if the source emits a metric that is not listed, or if a listed one is never emitted.
//!
//! # Adding a metric
//! 1. Add an entry to the file of its area. A new file also needs a row in [`AREAS`].
//! 2. Emit it with `metrics::counter!`, `gauge!` or `histogram!`, with the name as a string literal. Durations are in
//!    seconds. On a hot path, keep the handle: it stays valid for as long as it is held.
//! 3. Label values must come from a small, fixed set. For a `namespace` label, or any other that callers choose, emit
//!    the metric through `prometheus::Namespace`, which limits the series and removes them with the namespace.
//! 4. A state that needs an alert is not a metric, but a kind of problem (`src/diagnostics/cluster_status/kinds.rs`).
//!    If an alert uses a counter that has labels, list their values with [`Metric::zeroed`].
//! 5. If a gauge describes something that can go away, such as a replica, mark it [`Metric::transient`] and set it in
//!    every round of `node::metrics`.
//! 6. Have `cluster-tests/monitoring/mixed_load.py` cause a series, or mark the metric [`Metric::on_first_use`].
//! 7. Mark it [`Metric::unstable`] if it describes a mechanism that may change. Otherwise its name becomes a promise.
//! 8. Regenerate the reference with `BRISTLECONE_REWRITE=1 scripts/test unit`.

mod cluster;
mod data_protection;
mod matching;
mod nexus;
mod persistence;
mod requests;
mod resources;
mod security;
mod shards;
mod traces;
mod workflows;

/// All areas, in the order of the reference page.
pub const AREAS: &[Area] = &[
    Area {
        title: "Requests",
        metrics: requests::METRICS,
    },
    Area {
        title: "Workflows, activities and schedules",
        metrics: workflows::METRICS,
    },
    Area {
        title: "Task queues and workers",
        metrics: matching::METRICS,
    },
    Area {
        title: "Nexus and outbound calls",
        metrics: nexus::METRICS,
    },
    Area {
        title: "Shards",
        metrics: shards::METRICS,
    },
    Area {
        title: "Persistence and history tasks",
        metrics: persistence::METRICS,
    },
    Area {
        title: "Cluster",
        metrics: cluster::METRICS,
    },
    Area {
        title: "Memory, disk and connections",
        metrics: resources::METRICS,
    },
    Area {
        title: "Backups, archival and repair",
        metrics: data_protection::METRICS,
    },
    Area {
        title: "Security",
        metrics: security::METRICS,
    },
    Area {
        title: "Traces",
        metrics: traces::METRICS,
    },
];

/// A group of related metrics.
#[derive(Debug)]
pub struct Area {
    /// The heading on the reference page.
    pub title: &'static str,
    /// The metrics, in the order of the reference page.
    pub metrics: &'static [Metric],
}

/// The description of one metric.
#[derive(Debug)]
pub struct Metric {
    /// The name, as Prometheus sees it.
    pub name: &'static str,
    /// The type, with the buckets of a histogram.
    pub kind: Kind,
    /// The names of the labels that each series has.
    pub labels: &'static [&'static str],
    /// One or more sentences, which name the unit unless the metric is a count.
    pub help: &'static str,
    /// For each label, the values whose series exist from the start. See [`Self::zeroed`].
    pub zeroed: &'static [&'static [&'static str]],
    /// Whether unused series are removed. See [`Self::transient`].
    pub is_transient: bool,
    /// Whether a gauge holds a total, and is exported as a counter. The `metrics` crate's counters have no fractions.
    pub is_total: bool,
    /// Whether it has series only after a rare event. See [`Self::on_first_use`].
    pub is_on_first_use: bool,
    /// Whether later releases keep its name, type and labels. See [`Self::unstable`].
    pub is_stable: bool,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A total that only grows.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution.
    Histogram(Buckets),
}

/// The unit of a histogram, which determines its buckets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Buckets {
    /// Temporal's buckets for durations: 1 ms to 1,000 s.
    Seconds,
    /// Buckets for disk and network operations: 50 µs to 10 s.
    FineSeconds,
    /// Temporal's buckets for sizes: 1 KiB to 16 MiB.
    Bytes,
    /// Temporal's buckets for counts: 1 to 100,000.
    Count,
}

/// Returns every metric.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    AREAS.iter().flat_map(|area| area.metrics)
}

impl Metric {
    /// Sets the names of the labels.
    const fn by(self, labels: &'static [&'static str]) -> Self {
        Self { labels, ..self }
    }

    /// Creates a series at zero for every combination of `values`, which has one list per label. Prometheus sees no
    /// increase in a series that first appears at 1. Counters and histograms without labels always start at zero.
    pub const fn zeroed(self, values: &'static [&'static [&'static str]]) -> Self {
        Self { zeroed: values, ..self }
    }

    /// Removes a series once a whole sampling round has passed in which it was not set and no handle to it was held.
    /// Metrics with a `namespace` label are always transient.
    pub const fn transient(self) -> Self {
        Self {
            is_transient: true,
            ..self
        }
    }

    /// Marks a metric whose series appear only with a rare event or an optional feature, and cannot be listed in
    /// advance. `cluster-tests/monitoring` expects a series of every other metric.
    pub const fn on_first_use(self) -> Self {
        Self {
            is_on_first_use: true,
            ..self
        }
    }

    /// Marks a metric that describes an internal mechanism, so any release may change or remove it.
    pub const fn unstable(self) -> Self {
        Self {
            is_stable: false,
            ..self
        }
    }

    /// Returns the type that Prometheus sees.
    pub const fn exported_kind(&self) -> Kind {
        if self.is_total { Kind::Counter } else { self.kind }
    }

    /// Returns the labels of each series that exists from the start.
    pub(super) fn initial_series(&self) -> Vec<Vec<(&'static str, &'static str)>> {
        let mut all: Vec<Vec<(&str, &str)>> = vec![Vec::new()];
        for (index, label) in self.labels.iter().enumerate() {
            let values = self.zeroed.get(index).copied().unwrap_or_default();
            let mut longer = Vec::new();
            for start in &all {
                longer.extend(
                    values
                        .iter()
                        .map(|value| [start.as_slice(), &[(*label, *value)]].concat()),
                );
            }
            all = longer;
        }
        all
    }
}

impl Kind {
    /// Returns Prometheus's name of the type.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram(_) => "histogram",
        }
    }
}

impl Buckets {
    /// Returns the inclusive upper bounds, in ascending order and without infinity.
    pub const fn bounds(self) -> &'static [f64] {
        match self {
            Self::Seconds => &[
                0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0,
                500.0, 1e3,
            ],
            Self::FineSeconds => &[
                5e-5, 1e-4, 2e-4, 5e-4, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
            ],
            Self::Bytes => &[
                1024.0, 2048.0, 4096.0, 8192.0, 16384.0, 32768.0, 65536.0, 131072.0, 262144.0, 524288.0, 1048576.0,
                2097152.0, 4194304.0, 8388608.0, 16777216.0,
            ],
            Self::Count => &[
                1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1e3, 2e3, 5e3, 1e4, 2e4, 5e4, 1e5,
            ],
        }
    }
}

const fn counter(name: &'static str, help: &'static str) -> Metric {
    Metric {
        name,
        kind: Kind::Counter,
        labels: &[],
        help,
        zeroed: &[],
        is_transient: false,
        is_total: false,
        is_on_first_use: false,
        is_stable: true,
    }
}

const fn gauge(name: &'static str, help: &'static str) -> Metric {
    Metric {
        kind: Kind::Gauge,
        ..counter(name, help)
    }
}

/// A total that the source sets with `gauge!`.
const fn fractional_counter(name: &'static str, help: &'static str) -> Metric {
    Metric {
        is_total: true,
        ..gauge(name, help)
    }
}

const fn histogram(name: &'static str, buckets: Buckets, help: &'static str) -> Metric {
    Metric {
        kind: Kind::Histogram(buckets),
        ..counter(name, help)
    }
}
