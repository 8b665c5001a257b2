//! `doctor`'s checks of a running cluster.
//!
//! # Contract
//! The cluster's problems are those of `cluster health`. The other checks judge only what the status does not have,
//! such as the nodes' settings and resource limits.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_diagnostics::cluster_status::{ClusterView, Criteria, is_development_server};
use bristlecone_node::VERSION;
use bristlecone_proto::admin::problem::Severity;
use bristlecone_proto::admin::{DiagnoseResponse, Problem};
use bristlecone_proto::diagnostics::{Measurements, Setting};

use super::evidence::Evidence;
use super::node_checks;
use super::report::{Check, Report, Status, milliseconds};

/// The most differing settings that are listed.
const DIFFERENCES_MAX: usize = 20;
/// A slower round trip to a peer is a warning, because every commit waits for a round trip.
const ROUND_TRIP_WARNING_US: u64 = 100_000;

/// Runs the checks of the cluster, and then those of each node.
pub(super) fn report(evidence: &Evidence, criteria: Criteria) -> Report {
    let view = ClusterView::judged(&evidence.status, criteria);
    let mut checks = problems("cluster", &view.findings);
    if let Some(note) = &view.redundancy_note {
        checks.push(Check::skipped("redundancy", note));
    }
    checks.push(cli_version(&view));
    match &evidence.diagnosis {
        Ok(diagnosis) => {
            checks.extend(settings(evidence, diagnosis));
            checks.extend(
                evidence
                    .members()
                    .flat_map(|member| of_member(evidence, diagnosis, member.node_id)),
            );
        }
        Err(check) => checks.push((**check).clone()),
    }

    let mut report = Report::new(checks);
    // Work in progress fails no check, but a script must not take the cluster for healthy.
    report.healthy &= view.healthy;
    report
}

/// Returns a check for each problem, or one with the name `subject` if there is none.
pub(super) fn problems(subject: &str, problems: &[Problem]) -> Vec<Check> {
    const EXPECTED: &str = "no problems";
    if problems.is_empty() {
        return vec![Check::new(subject, EXPECTED, EXPECTED)];
    }
    let of_problem = |problem: &Problem| {
        let status = if problem.severity() == Severity::Warning {
            Status::Warning
        } else {
            Status::Failed
        };
        let details: String = problem.details.iter().map(|detail| format!("; {detail}")).collect();
        let commands: String = problem.commands.iter().map(|command| format!(" `{command}`")).collect();
        let measured = format!("{}{details}", problem.summary);
        Check::new(&problem.kind, measured, EXPECTED).raise(status, &format!("{}{commands}", problem.remedy))
    };
    problems.iter().map(of_problem).collect()
}

fn cli_version(view: &ClusterView) -> Check {
    let is_known = view.current_members().any(|node| node.version == VERSION);
    Check::new("cli-version", VERSION, "that of the nodes").warn_if(
        !is_known,
        "Use a CLI of the same version as the cluster. A different version may miss problems.",
    )
}

fn of_member(evidence: &Evidence, diagnosis: &DiagnoseResponse, node_id: u64) -> Vec<Check> {
    let checks = match diagnosis.nodes.get(&node_id) {
        Some(measured) => {
            let mut checks = vec![round_trip(evidence, measured)];
            checks.extend(node_checks::of_running_node(
                measured,
                is_development_server(&evidence.status),
            ));
            checks
        }
        // The cluster's problems say why the node is absent.
        None if !evidence.status.nodes.contains_key(&node_id) => vec![Check::skipped("measurements", "no response")],
        None => {
            let reason = diagnosis.silence_reasons.get(&node_id).map_or("", String::as_str);
            let check = Check::new("measurements", "no response", "a response within 5s").with_error(reason);
            vec![check.raise(Status::Failed, "Try again. If that fails too, read the node's log.")]
        }
    };
    checks
        .into_iter()
        .map(|check| Check {
            node: Some(evidence.name_of(node_id)),
            ..check
        })
        .collect()
}

/// Checks how quickly a node reaches its peers. A peer that it does not reach is among the cluster's problems.
fn round_trip(evidence: &Evidence, measured: &Measurements) -> Check {
    let round_trips = measured
        .peers
        .iter()
        .filter_map(|peer| Some((peer.round_trip_us?, peer.node_id)));
    let Some((slowest, node_id)) = round_trips.max() else {
        return Check::skipped("round-trip", "no other node responds");
    };
    let text = format!("{} to {}", milliseconds(slowest), evidence.name_of(node_id));
    let threshold = format!("within {}", milliseconds(ROUND_TRIP_WARNING_US));
    Check::new("round-trip", text, threshold).warn_if(
        slowest > ROUND_TRIP_WARNING_US,
        "Every commit waits for a round trip. Check the network, and whether a node is short of CPU time.",
    )
}

fn settings(evidence: &Evidence, diagnosis: &DiagnoseResponse) -> Vec<Check> {
    const THRESHOLD: &str = "equal on all nodes";
    const REMEDY: &str = "Give every node the same flags and dynamic configuration. Otherwise the result of a request \
                          depends on the node that serves it.";
    if diagnosis.nodes.len() < 2 {
        return vec![Check::skipped("settings", "only one node to compare")];
    }
    let nodes: Vec<_> = diagnosis
        .nodes
        .iter()
        .map(|(node_id, measured)| (*node_id, shared_settings(measured)))
        .collect();
    let names: BTreeSet<&str> = nodes
        .iter()
        .flat_map(|(_, settings)| settings.keys().copied())
        .collect();
    let difference = |name: &&str| {
        let values = nodes.iter().map(|(node_id, settings)| {
            (
                *node_id,
                settings
                    .get(name)
                    .map(|setting| (setting.value.as_str(), &setting.digest)),
            )
        });
        let groups = group(evidence, values);
        let values = describe_groups(&groups, |value| value.map_or("default", |(shown, _)| shown));
        let check = Check::new("settings", format!("{name} differs: {values}"), THRESHOLD);
        (groups.len() > 1).then(|| check.raise(Status::Warning, REMEDY))
    };
    let differences: Vec<_> = names.iter().filter_map(difference).take(DIFFERENCES_MAX).collect();
    if differences.is_empty() {
        return vec![Check::new(
            "settings",
            format!("{} settings are equal", names.len()),
            THRESHOLD,
        )];
    }
    differences
}

fn shared_settings(measured: &Measurements) -> BTreeMap<&str, &Setting> {
    let shared = measured
        .settings
        .iter()
        .chain(&measured.dynamic_config)
        .filter(|setting| setting.is_shared);
    shared.map(|setting| (setting.name.as_str(), setting)).collect()
}

/// Returns the names of the nodes that have each value.
fn group<V: Ord>(evidence: &Evidence, values: impl Iterator<Item = (u64, V)>) -> BTreeMap<V, Vec<String>> {
    let mut groups: BTreeMap<V, Vec<String>> = BTreeMap::new();
    for (node_id, value) in values {
        groups.entry(value).or_default().push(evidence.name_of(node_id));
    }
    groups
}

fn describe_groups<'a, V: Copy>(groups: &BTreeMap<V, Vec<String>>, show: impl Fn(V) -> &'a str) -> String {
    let groups = groups
        .iter()
        .map(|(value, nodes)| format!("{} on {}", show(*value), nodes.join(", ")));
    groups.collect::<Vec<_>>().join("; ")
}
