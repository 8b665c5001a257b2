//! `bristlecone cluster health`: derives a list of problems from the cluster status.

use bristlecone_diagnostics::cluster_status::kinds::severity_name;
use bristlecone_diagnostics::cluster_status::{ClusterView, Criteria};
use bristlecone_proto::admin::problem::Severity;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::Target;
use crate::output::{print_json, print_line};

/// With more problems than this, a problem that several Raft groups share is shown once, with a few details.
const PROBLEMS_LISTED_MAX: usize = 24;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    criteria: Criteria,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let status = args.target.status().await?;
    let view = ClusterView::judged(&status, args.criteria);
    match args.target.output {
        Output::Json => {
            print_json(&json!({
                "healthy": view.healthy,
                "problems": view.problems,
                "findings": serde_json::to_value(&view)?.get("findings"),
                "quorum_lost": view.quorum_lost,
                "under_replicated": view.under_replicated,
                "failures_tolerated": view.failures_tolerated,
                "survives": view.survives,
                "redundancy_note": view.redundancy_note,
                "held": view.held,
                "quarantined_workflows": view.quarantined_workflows,
                "backup_warnings": view.backup_warnings,
                "archival_warnings": view.archival_warnings,
            }));
        }
        Output::Table => {
            let verdict = if view.healthy {
                vec!["healthy".to_string()]
            } else {
                problem_lines(&view)
            };
            verdict.into_iter().chain(notes(&view)).for_each(print_line);
        }
    }
    Ok(outcome(&view))
}

/// Returns a line for each problem that makes the cluster unhealthy, or for the first few of each kind.
pub(super) fn problem_lines(view: &ClusterView) -> Vec<String> {
    if view.problems.len() <= PROBLEMS_LISTED_MAX {
        return view.problems.clone();
    }
    let mut lines = Vec::new();
    for finding in view.findings.iter().filter(|finding| finding.makes_unhealthy) {
        lines.push(finding.summary.clone());
        lines.extend(finding.details.iter().map(|detail| format!("  {detail}")));
    }
    lines
}

/// Returns the lines that follow the verdict: the tolerance for failures, the other problems, and the remedies.
pub(super) fn notes(view: &ClusterView) -> Vec<String> {
    let mut notes = Vec::new();
    let mut causes = view.findings.iter().filter(|finding| finding.makes_unhealthy);
    if !view.healthy && causes.all(|finding| finding.severity() == Severity::Warning) {
        notes.push("this is work in progress: wait, and stop no node until the cluster is healthy".to_string());
    }
    if !view.quorum_lost {
        notes.push(format!("further node failures tolerated: {}", view.failures_tolerated));
        notes.push(format!("survives: {}", view.survives));
        notes.extend(view.redundancy_note.iter().map(|note| format!("note: {note}")));
    }
    for finding in view.findings.iter().filter(|finding| !finding.makes_unhealthy) {
        notes.push(format!("{}: {}", severity_name(finding.severity()), finding.summary));
    }
    for finding in &view.findings {
        // Several nodes can have the same problem, so print each remedy only once.
        let remedy = format!("remedy ({}): {}", finding.kind, finding.remedy);
        for line in std::iter::once(remedy).chain(finding.commands.iter().map(|command| format!("    {command}"))) {
            if !notes.contains(&line) {
                notes.push(line);
            }
        }
    }
    notes
}

pub(super) fn outcome(view: &ClusterView) -> Outcome {
    match view {
        ClusterView { quorum_lost: true, .. } => Outcome::QuorumLost,
        ClusterView { healthy: false, .. } => Outcome::Unhealthy,
        ClusterView { healthy: true, .. } => Outcome::Done,
    }
}
