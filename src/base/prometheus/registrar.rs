//! Creates a group of series that share their labels, and estimates what they add to a scrape.
//!
//! A `Namespace` uses it to check that new series fit into its budget before it creates them (`namespace.rs`).

use std::borrow::Cow;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Label};
use xxhash_rust::xxh3::xxh3_64;

/// Pairs of a label's name and value.
pub type Labels<'a> = &'a [(&'static str, &'a str)];

/// How long unused series are kept by default. It is over a day, so that a daily workflow keeps its counters.
pub(super) const IDLE_DEFAULT: Duration = Duration::from_secs(25 * 60 * 60);
/// A longer label value is shortened.
const VALUE_BYTES_MAX: usize = 128;
/// The lines of the largest histogram: its buckets, its sum and its count.
const HISTOGRAM_LINES: usize = 22;
/// Allowance per line for a suffix, a bucket's bound and the value.
const LINE_EXTRA_BYTES: usize = 32;
/// The quotes, equals sign and comma of a label.
const LABEL_EXTRA_BYTES: usize = 4;

/// The handles of series that are looked up together. They are created together too, so all start at zero.
pub trait Group: Send + Sync + 'static {
    /// How long the series remain after their last use.
    const IDLE_MAX: Duration = IDLE_DEFAULT;

    /// Creates the handles. This also runs just to measure them, so it must have no other effect.
    fn new(registrar: &mut Registrar<'_>) -> Self;
}

/// Creates series with a namespace's label and a group's labels. Each method also takes `own`, the labels that only its
/// series has.
#[derive(Debug)]
pub struct Registrar<'a> {
    namespace: &'a str,
    shared: [Labels<'a>; 2],
    /// `Some` while series are only measured: their size so far, in bytes of a scrape.
    bytes: Option<usize>,
}

impl<'a> Registrar<'a> {
    /// Creates a counter.
    pub fn counter(&mut self, name: &'static str, own: Labels<'_>) -> Counter {
        self.labels(name, own, 1)
            .map_or_else(Counter::noop, |labels| metrics::counter!(name, labels))
    }

    /// Creates a gauge.
    pub fn gauge(&mut self, name: &'static str, own: Labels<'_>) -> Gauge {
        self.labels(name, own, 1)
            .map_or_else(Gauge::noop, |labels| metrics::gauge!(name, labels))
    }

    /// Creates a histogram.
    pub fn histogram(&mut self, name: &'static str, own: Labels<'_>) -> Histogram {
        self.labels(name, own, HISTOGRAM_LINES)
            .map_or_else(Histogram::noop, |labels| metrics::histogram!(name, labels))
    }

    pub(super) fn new(namespace: &'a str, shared: [Labels<'a>; 2]) -> Self {
        Self {
            namespace,
            shared,
            bytes: None,
        }
    }

    /// Returns how many bytes the series of `create` would add to a scrape, without creating them.
    pub(super) fn measure<G>(mut self, create: impl Fn(&mut Registrar<'_>) -> G) -> usize {
        self.bytes = Some(0);
        create(&mut self);
        self.bytes.unwrap_or(0)
    }

    /// Returns all labels of a series, or `None` if it is only measured.
    fn labels(&mut self, name: &str, own: Labels<'_>, lines: usize) -> Option<Vec<Label>> {
        let namespace = [("namespace", self.namespace)];
        let all = [namespace.as_slice(), self.shared[0], self.shared[1], own]
            .into_iter()
            .flatten();
        let Some(bytes) = &mut self.bytes else {
            return Some(
                all.map(|(name, value)| Label::new(*name, printable(value).into_owned()))
                    .collect(),
            );
        };
        let labels: usize = all
            .map(|(name, value)| name.len() + value_bytes(value) + LABEL_EXTRA_BYTES)
            .sum();
        *bytes += lines * (name.len() + labels + LINE_EXTRA_BYTES);
        None
    }
}

/// Returns the size of a label value in a scrape, including its escapes.
fn value_bytes(value: &str) -> usize {
    printable(value)
        .bytes()
        .map(|byte| if matches!(byte, b'"' | b'\\') { 2 } else { 1 })
        .sum()
}

/// Shortens a long value and replaces control characters. A hash of the original keeps such values distinct.
fn printable(value: &str) -> Cow<'_, str> {
    if value.len() <= VALUE_BYTES_MAX && !value.contains(char::is_control) {
        return Cow::Borrowed(value);
    }
    let (start, _) = value.split_at(value.floor_char_boundary(VALUE_BYTES_MAX));
    Cow::Owned(format!(
        "{}~{:08x}",
        start.replace(char::is_control, "_"),
        xxh3_64(value.as_bytes()) as u32
    ))
}
