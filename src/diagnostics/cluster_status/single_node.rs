//! Judges a cluster that keeps one copy of its data by design: it has one node, or a replication factor of 1.
//!
//! # Contract
//! Such a cluster is healthy. It gets a note instead of a problem, so that no alert fires for as long as it exists. A
//! cluster that has shrunk to one node is under-replicated, because its operator may still count on the other copies.

use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::record::member::State;

use super::finding::Finding;
use super::{ClusterView, is_development_server, kinds};

const RAISE_FACTOR: &str = "bristlecone cluster configure --replication-factor 3";

/// Returns whether the cluster has one member, and no other node has ever held a shard.
pub(super) fn has_always_been_alone(status: &ClusterStatusResponse) -> bool {
    let present = status.members.iter().filter(|member| member.state() != State::Removed);
    // Removed members stay listed. If one of them has held a replica, its arrival or its departure changed the shard's
    // record.
    let mut shards = status.shards.iter();
    let is_unchanged = shards.all(|shard| shard.version == 0 && shard.replicas.len() == 1);
    present.count() == 1 && (status.members.len() == 1 || is_unchanged)
}

/// Says why the cluster has no redundancy and how to get it, unless a problem says so.
pub(super) fn note(view: &ClusterView, status: &ClusterStatusResponse) -> Option<String> {
    const ALONE: &str = "a single node survives no failure. For redundancy, add two nodes with `bristlecone cluster \
                         invite`";
    if is_development_server(status) {
        return None;
    }
    if view.replication_factor != 1 {
        return has_always_been_alone(status).then(|| ALONE.to_string());
    }
    Some(match view.current_members().count() {
        1 => format!("{ALONE}, and then run `{RAISE_FACTOR}`"),
        2 => format!("each shard has one copy. For redundancy, add a third node, and then run `{RAISE_FACTOR}`"),
        _ => format!("each shard has one copy. For redundancy, run `{RAISE_FACTOR}`"),
    })
}

/// Replaces the remedies that rely on other nodes, if the cluster has none.
pub(super) fn adapt_remedies(view: &ClusterView, findings: &mut [Finding]) {
    if view.current_members().count() != 1 {
        return;
    }
    for Finding { problem, .. } in findings {
        if let Some(remedy) = kinds::single_node_remedy(&problem.kind) {
            problem.remedy = remedy.to_string();
            problem.commands = vec!["bristlecone doctor".to_string()];
        }
    }
}
