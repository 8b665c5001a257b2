//! Per-namespace gauges whose values are recomputed each time the node samples its metrics. A series that gets no value
//! in a sampling round is removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::Gauge;

use super::{Labels, Namespace};

/// Collects the values of one round and then publishes them. Values that share a series, because their labels were
/// replaced with `__other__`, are combined. A series that gets no value in a round ends.
#[derive(Debug, Default)]
pub struct SampledGauges {
    /// The gauges and their values, by the address of the gauge.
    round: BTreeMap<usize, (Arc<Gauge>, f64)>,
    published: BTreeMap<usize, (Arc<Gauge>, f64)>,
}

impl SampledGauges {
    /// Adds to the value of a gauge. `labels` are its fixed labels, whose values the server defines, and its chosen
    /// labels, whose values come from callers (`namespace.rs`).
    pub fn add(&mut self, namespace: &Namespace, name: &'static str, labels: [Labels<'_>; 2], value: f64) {
        if let Some(total) = self.value(namespace, name, labels) {
            *total += value;
        }
    }

    /// Raises the value of a gauge to at least `value`.
    pub fn max(&mut self, namespace: &Namespace, name: &'static str, labels: [Labels<'_>; 2], value: f64) {
        if let Some(highest) = self.value(namespace, name, labels) {
            *highest = highest.max(value);
        }
    }

    /// Sets the gauges, and begins the next round.
    pub fn publish(&mut self) {
        for (gauge, value) in self.round.values() {
            gauge.set(*value);
        }
        let before = std::mem::replace(&mut self.published, std::mem::take(&mut self.round));
        // An embedding application's recorder keeps a series that has ended, so leave it at zero.
        for (_, (gauge, _)) in before
            .iter()
            .filter(|(address, _)| !self.published.contains_key(*address))
        {
            gauge.set(0.0);
        }
    }

    /// Returns whether the last round had no values.
    pub fn is_empty(&self) -> bool {
        self.published.is_empty()
    }

    fn value(
        &mut self,
        namespace: &Namespace,
        name: &'static str,
        [fixed, chosen]: [Labels<'_>; 2],
    ) -> Option<&mut f64> {
        let gauge = namespace.gauge(name, fixed, chosen)?;
        Some(&mut self.round.entry(Arc::as_ptr(&gauge).addr()).or_insert((gauge, 0.0)).1)
    }
}
