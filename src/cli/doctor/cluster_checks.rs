//! `doctor`'s checks of the cluster as a whole: its problems, versions, settings and backups.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_diagnostics::cluster_status::{ClusterView, Criteria, is_development_server};
use bristlecone_node::VERSION;
use bristlecone_proto::admin::problem::Severity;
use bristlecone_proto::admin::{DiagnoseResponse, Problem};
use bristlecone_proto::diagnostics::{Measurements, Setting};
use bristlecone_proto::record::Member;
use bristlecone_proto::{FEATURE_LEVEL_MAX, FeatureLevels};

use super::evidence::Evidence;
use super::report::{Check, Status};
use super::{network_checks, node_checks};

/// The most differing settings that are listed.
const DIFFERENCES_MAX: usize = 20;

/// Runs the checks of the cluster, and then those of each node.
pub(super) fn all(evidence: &Evidence, criteria: Criteria) -> Vec<Check> {
    let mut checks = problems(ClusterView::judged(&evidence.status, criteria).findings);
    checks.extend([versions(evidence), feature_level(evidence), backups(evidence)]);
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
    checks
}

fn of_member(evidence: &Evidence, diagnosis: &DiagnoseResponse, node_id: u64) -> Vec<Check> {
    let checks = match diagnosis.nodes.get(&node_id) {
        Some(measured) => {
            let network = [
                network_checks::clock(diagnosis, node_id),
                network_checks::peers(evidence, measured),
            ];
            network
                .into_iter()
                .chain(node_checks::all(measured, is_development_server(&evidence.status)))
                .collect()
        }
        None => {
            let reason = diagnosis.silence_reasons.get(&node_id).map_or("", String::as_str);
            vec![Check::new("measurements", "no response", "a response within 5s").with_error(reason).raise(
                Status::Failed,
                "Check that the node is running and that its internal port is reachable. If it does not start, run \
                 `bristlecone doctor --data-dir DIR` on its machine.",
            )]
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

fn problems(problems: Vec<Problem>) -> Vec<Check> {
    let check = |measured: String| Check::new("cluster", measured, "no problems");
    if problems.is_empty() {
        return vec![check("no problems".to_string())];
    }
    let of_problem = |problem: Problem| {
        let status = if problem.severity() == Severity::Warning {
            Status::Warning
        } else {
            Status::Failed
        };
        let commands: String = problem.commands.iter().map(|command| format!(" `{command}`")).collect();
        let measured = [vec![problem.summary], problem.details].concat().join("; ");
        check(measured).raise(status, &(problem.remedy + &commands))
    };
    problems.into_iter().map(of_problem).collect()
}

/// Returns the version and feature levels that a member reports, or else those that it last recorded.
fn release_of<'a>(evidence: &'a Evidence, member: &'a Member) -> (&'a str, FeatureLevels) {
    let reported = evidence
        .status
        .nodes
        .get(&member.node_id)
        .and_then(|reply| reply.node.as_ref());
    // A node that is repairing its state store reports no version, so use the member's record for it too.
    match reported.filter(|node| !node.version.is_empty()) {
        Some(node) => (
            &node.version,
            FeatureLevels {
                min: node.feature_level_min,
                max: node.feature_level_max,
            },
        ),
        None => (
            &member.version,
            FeatureLevels {
                min: member.feature_level_min,
                max: member.feature_level_max,
            },
        ),
    }
}

fn versions(evidence: &Evidence) -> Check {
    let groups = group(
        evidence,
        evidence
            .members()
            .map(|member| (member.node_id, release_of(evidence, member).0)),
    );
    let nodes = match groups.keys().next() {
        Some(version) if groups.len() == 1 => format!("all nodes: {version}"),
        _ => describe_groups(&groups, |version| version),
    };
    Check::new("versions", format!("{nodes}; this CLI: {VERSION}"), "all equal")
        .warn_if(
            groups.len() > 1,
            "Finish the rolling upgrade, or roll it back; see docs/operate/upgrades.md.",
        )
        .warn_if(
            !groups.contains_key(VERSION),
            "Use a CLI of the same version as the cluster. A different version may miss problems.",
        )
}

fn feature_level(evidence: &Evidence) -> Check {
    let level = evidence
        .status
        .cluster
        .as_ref()
        .map_or(0, |cluster| cluster.feature_level);
    let supported: Vec<_> = evidence
        .members()
        .map(|member| release_of(evidence, member).1)
        .collect();
    let highest = supported.iter().map(|levels| levels.max);
    let common = highest.clone().min().unwrap_or(level);
    let best = highest.max().unwrap_or(level);
    let range = if common == best {
        common.to_string()
    } else {
        format!("{common} to {best}")
    };
    let measured = format!("{level}; the nodes' highest: {range}; this CLI's: {FEATURE_LEVEL_MAX}");
    Check::new("feature-level", measured, "the highest of every node")
        .fail_if(
            supported.iter().any(|levels| !levels.contains(level)),
            "A node does not support the cluster's level. `bristlecone cluster upgrade status` names it.",
        )
        .warn_if(
            common < best,
            "Upgrade the remaining nodes, or give all nodes the same --feature-level-max.",
        )
        .warn_if(
            level < common,
            "Once you no longer need to roll back, run `bristlecone cluster upgrade finalize`.",
        )
        .warn_if(level > FEATURE_LEVEL_MAX, "Use a newer CLI.")
}

/// Checks only that backups are scheduled. Late and failing backups are reported among the cluster's problems.
fn backups(evidence: &Evidence) -> Check {
    if is_development_server(&evidence.status) {
        return Check::skipped("backups", "a development server");
    }
    let is_scheduled = evidence
        .status
        .backup
        .as_ref()
        .is_some_and(|backup| backup.is_scheduled);
    Check::new(
        "backups",
        if is_scheduled { "scheduled" } else { "not scheduled" },
        "scheduled",
    )
    .warn_if(
        !is_scheduled,
        "Replication does not protect against accidental deletion. Run `bristlecone backup schedule`.",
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
