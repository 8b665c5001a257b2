//! Stores the values of all series, and renders them in Prometheus's text format.
//!
//! # Contract
//! A series has a fixed size, and recording a value is a few atomic operations, whether or not anything scrapes. The
//! recorder of `metrics-exporter-prometheus` is not used because it buffers every sample of a histogram, and can remove
//! a series only by a timeout that also disconnects the handles to it.
//!
//! A *transient* series describes something that can go away, such as a replica. It is removed once no handle to it is
//! held, and every [`Sampler`] has finished a round without setting it.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Label, Metadata, SharedString, Unit,
};
use metrics_exporter_prometheus::formatting;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::catalog::{self, Buckets, Kind, Metric};

/// The series are spread over this many tables, so that a scrape or a removal blocks few writers.
const TABLES: usize = 16;

/// A recorder for the `metrics` crate. Clones share their series.
#[derive(Debug, Clone)]
pub struct Recorder(Arc<Inner>);

/// Removes the series that have ended. Each node that samples gauges has one.
#[derive(Debug)]
pub struct Sampler {
    recorder: Recorder,
    /// The value of `Inner::round` when this sampler began its current round. All samplers in the process increment
    /// that counter.
    current: u64,
    /// The value of `Inner::round` when this sampler began its last complete round. Series that were used since then
    /// must stay.
    completed: Arc<AtomicU64>,
}

#[derive(Debug)]
struct Inner {
    tables: [RwLock<HashMap<Key, Arc<Series>>>; TABLES],
    catalog: BTreeMap<&'static str, &'static Metric>,
    /// The type and help text of each described metric, by name.
    descriptions: Mutex<BTreeMap<String, (Kind, String)>>,
    /// Incremented whenever a sampler ends a round.
    round: AtomicU64,
    /// [`Sampler::completed`] of each sampler.
    samplers: Mutex<Vec<Weak<AtomicU64>>>,
}

#[derive(Debug)]
struct Series {
    name: String,
    /// The labels as they are rendered, without braces.
    labels: String,
    kind: Kind,
    is_transient: bool,
    /// The last round in which a handle was requested.
    used: AtomicU64,
    /// A counter's value, or the bits of a gauge's value or of a histogram's sum.
    value: AtomicU64,
    /// A histogram's samples per bucket, not cumulative. The last bucket has no upper bound.
    buckets: Box<[AtomicU64]>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self(Arc::new(Inner {
            tables: Default::default(),
            catalog: catalog::all().map(|metric| (metric.name, metric)).collect(),
            descriptions: Mutex::default(),
            round: AtomicU64::new(0),
            samplers: Mutex::default(),
        }))
    }
}

impl Recorder {
    /// Creates the process's recorder. Returns `None` if one is already installed.
    pub fn install() -> Option<Self> {
        let recorder = Self::default();
        metrics::set_global_recorder(recorder.clone()).ok().map(|()| recorder)
    }

    /// Returns a new sampler.
    pub fn sampler(&self) -> Sampler {
        let current = self.0.round.load(Relaxed);
        let completed = Arc::new(AtomicU64::new(current));
        self.0.samplers.lock().push(Arc::downgrade(&completed));
        Sampler {
            recorder: self.clone(),
            current,
            completed,
        }
    }

    /// Returns all metrics in Prometheus's text format. A described metric is listed even if it has no series.
    pub fn render(&self) -> String {
        let mut all = Vec::new();
        for table in &self.0.tables {
            all.extend(table.read().values().cloned());
        }
        all.sort_unstable_by(|a, b| (&a.name, &a.labels).cmp(&(&b.name, &b.labels)));
        let mut descriptions = self.0.descriptions.lock().clone();
        let mut text = String::new();
        for family in all.chunk_by(|a, b| a.name == b.name) {
            let Some(first) = family.first() else { continue };
            let help = descriptions.remove(&first.name).map(|(_, help)| help);
            write_header(
                &mut text,
                &first.name,
                self.exported_kind(&first.name, first.kind),
                help.as_deref(),
            );
            for series in family.iter().filter(|series| series.kind == first.kind) {
                series.write(&mut text);
            }
        }
        for (name, (kind, help)) in &descriptions {
            write_header(&mut text, name, self.exported_kind(name, *kind), Some(help));
        }
        text
    }

    /// Removes the transient series that have no handle, and that no sampler needs.
    pub fn remove_unused(&self) {
        let oldest_needed = {
            let mut samplers = self.0.samplers.lock();
            samplers.retain(|sampler| sampler.strong_count() > 0);
            samplers
                .iter()
                .filter_map(Weak::upgrade)
                .map(|round| round.load(Relaxed))
                .min()
                .unwrap_or(u64::MAX)
        };
        for table in &self.0.tables {
            // The write lock keeps new handles from being created, so the reference count is reliable.
            table.write().retain(|_, series| {
                !series.is_transient || Arc::strong_count(series) > 1 || series.used.load(Relaxed) >= oldest_needed
            });
        }
    }

    fn exported_kind(&self, name: &str, recorded: Kind) -> Kind {
        self.0
            .catalog
            .get(name)
            .filter(|metric| metric.is_total)
            .map_or(recorded, |metric| metric.exported_kind())
    }

    fn describe(&self, name: &KeyName, kind: Kind, help: &str) {
        self.0
            .descriptions
            .lock()
            .insert(formatting::sanitize_metric_name(name.as_str()), (kind, help.to_owned()));
    }

    /// Returns a series, and creates it if necessary. Returns `None` if it exists with another type.
    fn series(&self, key: &Key, kind: Kind) -> Option<Arc<Series>> {
        let table = self.0.tables.get(key.get_hash() as usize % TABLES)?;
        let known = table.read().get(key).cloned();
        let series = known.unwrap_or_else(|| {
            let new = Series::new(key, kind, self.0.catalog.get(key.name()).copied());
            Arc::clone(table.write().entry(key.clone()).or_insert_with(|| Arc::new(new)))
        });
        if series.is_transient {
            series.used.store(self.0.round.load(Relaxed), Relaxed);
        }
        (series.kind.name() == kind.name()).then_some(series)
    }
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, Kind::Counter, &help);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, Kind::Gauge, &help);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, Kind::Histogram(Buckets::Seconds), &help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.series(key, Kind::Counter)
            .map_or_else(Counter::noop, |series| Counter::from_arc(series))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.series(key, Kind::Gauge)
            .map_or_else(Gauge::noop, |series| Gauge::from_arc(series))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.series(key, Kind::Histogram(Buckets::Seconds))
            .map_or_else(Histogram::noop, |series| Histogram::from_arc(series))
    }
}

impl Sampler {
    /// Removes idle series of namespaces, and the transient series that were not set since the previous call. Call it
    /// after each round of sampling, on a thread that may block.
    pub fn end_round(&mut self, now: Instant) {
        super::NAMESPACES.release_idle(now);
        let next = self.recorder.0.round.fetch_add(1, Relaxed) + 1;
        self.completed
            .store(std::mem::replace(&mut self.current, next), Relaxed);
        self.recorder.remove_unused();
    }
}

impl Series {
    /// `metric` is `None` for a metric of the embedding application.
    fn new(key: &Key, kind: Kind, metric: Option<&Metric>) -> Self {
        let kind = metric
            .map(|metric| metric.kind)
            .filter(|listed| listed.name() == kind.name())
            .unwrap_or(kind);
        let buckets = if let Kind::Histogram(buckets) = kind {
            buckets.bounds().len() + 1
        } else {
            0
        };
        Self {
            name: formatting::sanitize_metric_name(key.name()),
            labels: key.labels().map(render_label).collect::<Vec<_>>().join(","),
            kind,
            is_transient: metric.is_some_and(|metric| metric.is_transient || metric.labels.contains(&"namespace")),
            used: AtomicU64::new(0),
            value: AtomicU64::new(0),
            buckets: (0..buckets).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Appends the series in Prometheus's text format. The function for this in `metrics-exporter-prometheus` is not
    /// used, because it omits the suffix `_count` after a name that already ends with it.
    fn write(&self, text: &mut String) {
        let Self { name, labels, .. } = self;
        let (open, close, comma) = if labels.is_empty() {
            ("", "", "")
        } else {
            ("{", "}", ",")
        };
        let value = self.value.load(Relaxed);
        // Writing to a string cannot fail.
        let _ = match self.kind {
            Kind::Counter => writeln!(text, "{name}{open}{labels}{close} {value}"),
            Kind::Gauge => writeln!(text, "{name}{open}{labels}{close} {}", f64::from_bits(value)),
            Kind::Histogram(buckets) => {
                // The count is the sum of the buckets, so that the two agree even while samples are being recorded.
                let mut count = 0;
                for (index, bucket) in self.buckets.iter().enumerate() {
                    count += bucket.load(Relaxed);
                    let _ = match buckets.bounds().get(index) {
                        Some(bound) => writeln!(text, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {count}"),
                        None => writeln!(text, "{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {count}"),
                    };
                }
                let _ = writeln!(text, "{name}_sum{open}{labels}{close} {}", f64::from_bits(value));
                writeln!(text, "{name}_count{open}{labels}{close} {count}")
            }
        };
    }
}

impl CounterFn for Series {
    fn increment(&self, value: u64) {
        CounterFn::increment(&self.value, value);
    }

    fn absolute(&self, value: u64) {
        self.value.absolute(value);
    }
}

impl GaugeFn for Series {
    fn increment(&self, value: f64) {
        GaugeFn::increment(&self.value, value);
    }

    fn decrement(&self, value: f64) {
        self.value.decrement(value);
    }

    fn set(&self, value: f64) {
        self.value.set(value);
    }
}

impl HistogramFn for Series {
    fn record(&self, value: f64) {
        // One value that is not finite would spoil the sum permanently.
        if let Kind::Histogram(buckets) = self.kind
            && value.is_finite()
            && let Some(bucket) = self
                .buckets
                .get(buckets.bounds().partition_point(|bound| *bound < value))
        {
            bucket.fetch_add(1, Relaxed);
            GaugeFn::increment(&self.value, value);
        }
    }
}

fn write_header(text: &mut String, name: &str, kind: Kind, help: Option<&str>) {
    if let Some(help) = help {
        formatting::write_help_line(text, name, None, None, help);
    }
    formatting::write_type_line(text, name, None, None, kind.name());
}

fn render_label(label: &Label) -> String {
    // The library assumes that a backslash may already be an escape, which would make different values look the same.
    // So escape backslashes first.
    let value = formatting::sanitize_label_value(&label.value().replace('\\', "\\\\"));
    format!("{}=\"{value}\"", formatting::sanitize_label_key(label.key()))
}
