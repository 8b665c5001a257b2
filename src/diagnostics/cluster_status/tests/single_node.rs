//! Tests of clusters that keep one copy of their data.

use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::node::NodeFault;
use bristlecone_proto::record::member::State;

use super::{add_fault, kinds_of, located};
use crate::cluster_status::ClusterView;

#[test]
fn a_single_node_is_healthy_with_a_note() {
    let view = ClusterView::new(&with_one_voter(1));
    assert!(view.healthy && view.findings.is_empty() && !view.under_replicated);
    assert_eq!(view.survives, "no failure");
    assert!(view.redundancy_note.unwrap().contains("`bristlecone cluster invite`"));
}

#[test]
fn two_nodes_need_a_third() {
    let status = with_one_voter(2);
    assert_eq!(kinds_of(&status), ["too-few-nodes"]);
    assert!(ClusterView::new(&status).problems[0].contains("add a third node"));
    assert_eq!(kinds_of(&with_one_voter(3)), ["adding-replicas"]);
}

#[test]
fn a_removed_node_counts_only_if_it_may_have_held_a_replica() {
    let mut status = with_one_voter(2);
    status.members[1].state = State::Removed.into();
    status.nodes.remove(&2);
    assert!(ClusterView::new(&status).healthy);

    status.shards[0].version = 4;
    assert_eq!(kinds_of(&status), ["too-few-nodes"]);
    assert_eq!(ClusterView::new(&status).redundancy_note, None);
}

#[test]
fn a_factor_of_one_names_the_command_that_raises_it() {
    for nodes in 1..=3 {
        let mut status = with_one_voter(nodes);
        status.cluster.as_mut().unwrap().replication_factor = 1;
        let view = ClusterView::new(&status);
        assert!(view.healthy);
        assert!(view.redundancy_note.unwrap().contains("--replication-factor 3"));
    }
}

#[test]
fn the_remedy_of_a_single_node_needs_no_other_node() {
    let mut status = with_one_voter(1);
    add_fault(&mut status, 1, NodeFault::DiskFull);
    let findings = ClusterView::new(&status).findings;
    let full = findings.iter().find(|finding| finding.kind == "disk-full").unwrap();
    assert!(full.remedy.starts_with("Enlarge the disk, delete other files"));
    assert_eq!(full.commands, ["bristlecone doctor"]);
}

/// Returns a cluster of `nodes` members, in which node 1 is the only voter.
fn with_one_voter(nodes: usize) -> ClusterStatusResponse {
    let mut status = located(&vec![""; nodes], &[1]);
    status.shards[0].replicas = vec![1];
    status
}
