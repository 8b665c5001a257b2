//! Counts closed runs, time skips and missed schedule actions for `/metrics`.
//!
//! # Contract
//! Only the leader counts, after the batch is applied, so the sum over all nodes has no duplicates. A batch that was in
//! flight when its leader crashed is not counted.

use std::collections::BTreeSet;

use bristlecone_machine::schedule::Missed;
use bristlecone_machine::{Row, Step};
use bristlecone_proto::temporal::api::enums::v1::EventType;
use metrics::Counter;
use parking_lot::RwLock;

/// Maximum number of distinct namespace labels. The recorder never drops a series, and clients can create and delete
/// any number of namespaces.
const LABELS_MAX: usize = 1_000;
const OTHER: &str = "__other__";

/// The namespace names that are in use as labels. This set is global to the process, because the metrics recorder is.
static LABELS: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

/// The counter increments of one batch: counter name, namespace and amount.
#[derive(Debug, Default)]
pub struct BatchMetrics(Vec<(&'static str, String, u64)>);

impl BatchMetrics {
    /// Adds the runs that a step closes, its time skips, and the schedule actions that it misses.
    pub fn record(&mut self, namespace: &str, step: &Step) {
        let ends = step.rows.iter().filter_map(|row| match row {
            Row::History { events, .. } => close_counter(events.last()?.event_type()),
            _ => None,
        });
        let skips = step.rows.iter().flat_map(|row| match row {
            Row::History { events, .. } => events.as_slice(),
            _ => &[],
        });
        let skips = skips.filter(|event| event.event_type() == EventType::WorkflowExecutionTimeSkippingTransitioned);
        for name in ends
            .chain(skips.map(|_| "execution_time_skipping_transitioned_count"))
            .chain(step.missed.iter().copied().map(missed_counter))
        {
            match self.0.last_mut() {
                Some((last, of, count)) if *last == name && of == namespace => *count += 1,
                _ => self.0.push((name, namespace.to_owned(), 1)),
            }
        }
    }

    /// Increments the counters. Call this after the batch is applied.
    pub fn publish(self) {
        for (name, namespace, count) in self.0 {
            counter(name, namespace).increment(count);
        }
    }
}

/// Registers a namespace's missed-action counters at zero. A series that first appears at 1 shows no increase, so it
/// would not trigger an alert.
pub fn announce_counters(namespace: &str) {
    for reason in [Missed::Late, Missed::Overlap, Missed::BufferFull, Missed::Rejected] {
        counter(missed_counter(reason), namespace.to_owned()).increment(0);
    }
}

fn counter(name: &'static str, namespace: String) -> Counter {
    metrics::counter!(name, "namespace" => label(&LABELS, namespace))
}

/// Returns the `namespace` label: the name itself for the first [`LABELS_MAX`] names, and [`OTHER`] for the rest.
fn label(labels: &RwLock<BTreeSet<String>>, namespace: String) -> String {
    if labels.read().contains(&namespace) {
        return namespace;
    }
    let mut labels = labels.write();
    if labels.len() >= LABELS_MAX {
        return OTHER.to_owned();
    }
    labels.insert(namespace.clone());
    namespace
}

fn missed_counter(reason: Missed) -> &'static str {
    match reason {
        Missed::Late => "schedule_missed_catchup_window",
        Missed::Overlap => "schedule_overlap_skipped",
        Missed::BufferFull => "schedule_buffer_overruns",
        Missed::Rejected => "schedule_action_errors",
    }
}

fn close_counter(last: EventType) -> Option<&'static str> {
    Some(match last {
        EventType::WorkflowExecutionCompleted => "workflow_success",
        EventType::WorkflowExecutionFailed => "workflow_failed",
        EventType::WorkflowExecutionCanceled => "workflow_cancel",
        EventType::WorkflowExecutionTimedOut => "workflow_timeout",
        EventType::WorkflowExecutionTerminated => "workflow_terminate",
        EventType::WorkflowExecutionContinuedAsNew => "workflow_continued_as_new",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_labels_are_limited() {
        let labels = RwLock::default();
        let used: BTreeSet<String> = (0..3 * LABELS_MAX).map(|number| label(&labels, number.to_string())).collect();
        assert_eq!(used.len(), LABELS_MAX + 1);
        assert_eq!([label(&labels, "7".into()), label(&labels, "new".into())], ["7", OTHER]);
    }
}
