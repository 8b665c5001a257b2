//! Draws conclusions from the nodes' status reports: the state of each node and group, and the cluster's problems.
//!
//! The admin service collects the reports. `cluster status`, `cluster health`, `doctor`, the console and the gauge
//! `cluster_problem` show the results. `view.rs` combines the reports, `checks.rs` and `warnings.rs` find the problems,
//! and [`kinds`] is the table of their severities, meanings and remedies.
//!
//! # Contract
//! Everything here is a pure function of a `ClusterStatusResponse`, so the server and the CLI agree.

mod archival;
mod checks;
mod clocks;
pub mod example;
mod finding;
mod jobs;
pub mod kinds;
mod moves;
mod node_health;
#[cfg(test)]
mod runbook;
mod single_node;
mod splits;
mod standby;
mod summary;
mod survival;
#[cfg(test)]
mod tests;
mod view;
mod warnings;

use bristlecone_proto::admin::{ClusterStatusResponse, Problem};

pub use clocks::gap_text;
pub use jobs::JobView;
pub use moves::MoveView;
pub use node_health::{NodeHealth, REMOVABLE_AFTER, silence};
pub use splits::SplitView;
pub use standby::{CatchUp, catch_up, catch_up_text, is_disk_shortage, judge_standby};
pub use summary::summarize;
pub use view::{
    ClusterView, GroupView, NodeView, ReplicaView, RestoreView, finding_json, is_development_server, shard_status,
};
pub use warnings::CRASH_REPORTED_FOR;

/// The flags that decide what counts as a problem.
#[derive(Debug, Default, Clone, Copy, clap::Args)]
pub struct Criteria {
    /// Accept a cluster that has fewer nodes than its replication factor, if each node has all its replicas.
    #[arg(long, env = "BRISTLECONE_ALLOW_TOO_FEW_NODES")]
    pub allow_too_few_nodes: bool,
}

/// Returns the cluster's problems with their remedies, the most severe first. The cluster is healthy unless one of them
/// has `makes_unhealthy`. `status` must have the nodes' full reports, and its own `problems` are ignored.
pub fn problems(status: &ClusterStatusResponse) -> Vec<Problem> {
    ClusterView::new(status).findings
}
