//! Prepares metrics for a support bundle: limits their size, and hides the label values that applications choose.
//!
//! A *support bundle* is the file of diagnostics that an operator collects with `bristlecone doctor` to share with
//! others.

use std::collections::HashMap;
use std::sync::LazyLock;

use regex::{Captures, Regex};

/// The limit on the text of one node's metrics.
const METRICS_BYTES_MAX: usize = 4 << 20;

/// The allow-list: the labels whose values are names of namespaces or nodes, numbers, or words from our own source
/// code.
const SHOWN: &[&str] = &[
    "account",
    "action_type",
    "cache_type",
    "cause",
    "certificate",
    "commandType",
    "command_type",
    "commit",
    "error_type",
    "files",
    "group",
    "kind",
    "le",
    "limit",
    "method",
    "namespace",
    "node_id",
    "node_name",
    "operation",
    "outcome",
    "peer",
    "peer_name",
    "port",
    "reason",
    "resource_exhausted_cause",
    "resource_exhausted_scope",
    "scheme",
    "scope",
    "service_name",
    "service_role",
    "severity",
    "share",
    "step",
    "table",
    "task_type",
    "timeout_type",
    "version",
    "visibility_type",
];

/// One label in Prometheus's text format.
static LABEL: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"([[:word:]]+)="((?:[^"\\]|\\.)*)""#).expect("valid"));

/// Metrics in Prometheus's text format.
#[derive(Debug)]
pub(super) struct Scrubbed {
    pub text: String,
    /// Lines are missing at the end.
    pub is_truncated: bool,
}

/// Replaces the value of each label that is not on the allow-list with a number, so that series stay distinct.
pub(super) fn scrub(metrics: &str) -> Scrubbed {
    let mut text = String::new();
    let mut numbers = HashMap::new();
    for line in metrics.lines() {
        let line = LABEL.replace_all(line, |label: &Captures<'_>| {
            let (whole, [name, value]) = label.extract();
            if SHOWN.contains(&name) {
                return whole.to_string();
            }
            let next = numbers.len() + 1;
            format!(
                "{name}=\"omitted-{}\"",
                numbers.entry(value.to_string()).or_insert(next)
            )
        });
        if text.len() + line.len() >= METRICS_BYTES_MAX {
            return Scrubbed {
                text,
                is_truncated: true,
            };
        }
        text.extend([&*line, "\n"]);
    }
    Scrubbed {
        text,
        is_truncated: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_the_values_of_other_labels() {
        let metrics = "# HELP a Counts.\na{namespace=\"shop\",queue=\"x\\\",namespace=\\\"canary\"} 1\n\
                       a{namespace=\"shop\",queue=\"canary\\\\\"} 2\nb{queue=\"canary\\\\\",le=\"+Inf\"} 3\n";
        let expected = "# HELP a Counts.\na{namespace=\"shop\",queue=\"omitted-1\"} 1\n\
                        a{namespace=\"shop\",queue=\"omitted-2\"} 2\nb{queue=\"omitted-2\",le=\"+Inf\"} 3\n";
        assert_eq!(scrub(metrics).text, expected);
    }

    #[test]
    fn cuts_at_the_end_of_a_line() {
        let scrubbed = scrub(&format!("a 1\n{} 2\n", "b".repeat(METRICS_BYTES_MAX)));
        assert_eq!((scrubbed.text.as_str(), scrubbed.is_truncated), ("a 1\n", true));
    }
}
