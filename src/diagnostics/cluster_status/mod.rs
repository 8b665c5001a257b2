//! Draws conclusions from the nodes' status reports: the state of each node and group, and the cluster's problems.
//!
//! The admin service collects the reports. `cluster status`, `cluster health`, `doctor` and the console show the
//! results. `view.rs` combines the reports, `checks.rs` and `warnings.rs` find the problems, and `kinds.rs` has their
//! remedies.
//!
//! # Contract
//! Everything here is a pure function of a `ClusterStatusResponse`, so the server and the CLI agree.

mod archival;
mod checks;
pub mod example;
mod jobs;
mod kinds;
mod moves;
mod splits;
mod summary;
mod survival;
#[cfg(test)]
mod tests;
mod view;
mod warnings;

use bristlecone_proto::admin::problem::Severity;
use bristlecone_proto::admin::{ClusterStatusResponse, Problem};

pub use checks::{REMOVABLE_AFTER, silence};
pub use jobs::JobView;
pub use moves::MoveView;
pub use splits::{SPLIT_SECONDS_MAX, SplitView};
pub use summary::summarize;
pub use view::{ClusterView, GroupView, NodeView, ReplicaView, RestoreView, is_development_server, shard_status};

/// The flags that decide what counts as a problem.
#[derive(Debug, Default, Clone, Copy, clap::Args)]
pub struct Criteria {
    /// Accept a cluster that has fewer nodes than its replication factor, if each node has all its replicas.
    #[arg(long, env = "BRISTLECONE_ALLOW_TOO_FEW_NODES")]
    pub allow_too_few_nodes: bool,
}

/// Returns the cluster's problems with their remedies, the most severe first. The cluster is healthy if all of them are
/// warnings. `status` must have the nodes' full reports, and its own `problems` are ignored.
pub fn problems(status: &ClusterStatusResponse) -> Vec<Problem> {
    ClusterView::new(status).findings
}

/// Returns the name of a severity in JSON output.
fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Unspecified => "unknown",
        Severity::Warning => "warning",
        Severity::Error => "error",
        Severity::Critical => "critical",
    }
}
