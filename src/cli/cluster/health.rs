//! `bristlecone cluster health`: derives a list of problems from the cluster status.

use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{self, REQUEST_TIMEOUT, Target};
use crate::cli::output::print_line;
use crate::overview::{ClusterView, Criteria};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    criteria: Criteria,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let status = client::status(&mut args.target.connect(REQUEST_TIMEOUT).await?).await?;
    let view = ClusterView::judged(status, args.criteria);
    match args.target.output {
        Output::Json => {
            let health = json!({
                "healthy": view.healthy,
                "problems": view.problems,
                "quorum_lost": view.quorum_lost,
                "under_replicated": view.under_replicated,
                "failures_tolerated": view.failures_tolerated,
                "held": view.held,
                "quarantined_workflows": view.quarantined_workflows,
                "backup_warnings": view.backup_warnings,
                "archival_warnings": view.archival_warnings,
            });
            print_line(format_args!("{health:#}"));
        }
        Output::Table => {
            let verdict = if view.healthy { vec!["healthy".to_string()] } else { view.problems.clone() };
            verdict.into_iter().chain(notes(&view)).for_each(print_line);
        }
    }
    Ok(outcome(&view))
}

/// Returns the lines that follow the verdict: the tolerance for failures, and what else needs attention.
pub(super) fn notes(view: &ClusterView) -> Vec<String> {
    let mut notes = vec![if view.quorum_lost {
        format!(
            "Start the missing nodes with their original data and addresses, or with --join if all addresses have \
             changed. If they are running like that, {} is cut off from them: ask another node. If their disks are \
             lost, see docs/disaster-recovery.md.",
            view.node_label(view.answered_by)
        )
    } else {
        format!("further node failures tolerated: {}", view.failures_tolerated)
    }];
    if let Some(from) = view.restored_from.as_ref().filter(|_| view.held) {
        notes.push(format!(
            "warning: held: the cluster was restored to {}, and runs no workflows until `bristlecone cluster resume`",
            from.time
        ));
    }
    notes.extend(view.archival_warnings.iter().map(|warning| format!("warning: {warning}")));
    for node in view.nodes.iter().filter(|node| node.recent_repairs > 0) {
        let (label, count, reason) = (view.node_label(node.id), node.recent_repairs, &node.repair_reason);
        notes.push(format!("warning: repairs of {label} in the last 24 hours: {count}; check its disk ({reason})"));
    }
    let count = view.quarantined_workflows;
    if count > 0 {
        notes.push(format!("warning: quarantined workflows: {count} (see `bristlecone cluster quarantined`)"));
    }
    notes.extend(view.backup_warnings.iter().map(|warning| format!("warning: {warning}")));
    notes
}

pub(super) fn outcome(view: &ClusterView) -> Outcome {
    match view {
        ClusterView { quorum_lost: true, .. } => Outcome::QuorumLost,
        ClusterView { healthy: false, .. } => Outcome::Unhealthy,
        ClusterView { healthy: true, .. } => Outcome::Done,
    }
}
