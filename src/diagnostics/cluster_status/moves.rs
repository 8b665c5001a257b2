//! Describes the replicas that are being moved between nodes, for the cluster's status.
//!
//! The meta group's leader runs the moves.

use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::node::MoveStatus;
use serde::Serialize;

use super::{ClusterView, GroupView};

/// A change of a shard's voters.
#[derive(Debug, Serialize)]
pub struct MoveView {
    /// The shard's group id.
    pub group: u64,
    /// The node that loses its replica, if any.
    pub source: Option<u64>,
    /// The node that gets a replica, if any.
    pub target: Option<u64>,
    /// `waiting`, `copying` or `catching-up`.
    pub phase: &'static str,
    /// While copying, the bytes of the snapshot that have been sent.
    pub sent_bytes: u64,
    /// While copying, the approximate size of the snapshot.
    pub estimated_bytes: u64,
    /// The log entries that the target is missing, once it has its snapshot.
    pub lag: Option<u64>,
    /// The time since the last progress.
    pub idle_seconds: u64,
    /// The move has made no progress for too long.
    pub stuck: bool,
}

/// Returns the moves that the leader of the meta group reports.
pub(super) fn in_progress(status: &ClusterStatusResponse, groups: &[GroupView]) -> Vec<MoveView> {
    let meta = groups.iter().find(|group| group.id == META_GROUP);
    let report = meta.and_then(|meta| status.nodes.get(&meta.leader?));
    report
        .iter()
        .flat_map(|report| &report.moves)
        .map(MoveView::new)
        .collect()
}

impl MoveView {
    fn new(status: &MoveStatus) -> Self {
        let snapshot = status.snapshot.unwrap_or_default();
        Self {
            group: status.group_id,
            // In the report, the node id 0 means none.
            source: Some(status.source).filter(|node| *node != 0),
            target: Some(status.target).filter(|node| *node != 0),
            phase: status
                .snapshot
                .map(|_| "copying")
                .or(status.lag.map(|_| "catching-up"))
                .unwrap_or("waiting"),
            sent_bytes: snapshot.sent_bytes,
            estimated_bytes: snapshot.estimated_bytes.max(snapshot.sent_bytes),
            lag: if status.snapshot.is_some() { None } else { status.lag },
            idle_seconds: status.idle_seconds,
            stuck: status.is_stuck,
        }
    }

    /// Describes the move and its progress, with the node names of `view`.
    pub(super) fn describe(&self, view: &ClusterView) -> String {
        let label = |node| view.node_label(node);
        let change = match (self.source, self.target) {
            (Some(source), Some(target)) => format!("moving a replica from {} to {}", label(source), label(target)),
            (None, target) => format!("adding a replica on {}", label(target.unwrap_or(0))),
            (Some(source), None) => format!("dropping the replica on {}", label(source)),
        };
        match (self.phase, self.lag) {
            (_, Some(lag)) => format!("{change}, {lag} entries behind"),
            ("copying", _) => {
                let sent = self.sent_bytes >> 20;
                let estimated = self.estimated_bytes.div_ceil(1 << 20);
                format!("{change}, copied {sent} of about {estimated} MiB")
            }
            (phase, _) => format!("{change}, {phase}"),
        }
    }
}
