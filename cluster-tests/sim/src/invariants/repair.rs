//! A repair loses no acknowledged write, never lowers a vote, and ends with equal rows.
//!
//! A vote that is lowered lets the node vote twice in one term. The scenarios in `scenarios/repair.rs` check all three.
//! In addition, every run treats the repair of a node whose disk was not damaged as a violation.

use anyhow::{Context, ensure};
use bristlecone_proto::Message;
use bristlecone_proto::raft::Vote;

use super::replicas;
use crate::node::SimNode;
use crate::world::World;

/// Returns the term and the candidate of a running node's stored vote.
pub fn vote(node: &SimNode, group: u64) -> anyhow::Result<(u64, u64)> {
    let stored = node
        .up()
        .context("the node is down")?
        .internals
        .groups
        .log()
        .state(group)
        .vote;
    let vote = Vote::decode(stored.context("the node has no vote")?)?;
    Ok((vote.term, vote.node_id))
}

/// Checks that a running node's vote is not below the one that it had `before` its repair.
pub fn check_vote(node: &SimNode, group: u64, before: (u64, u64)) -> anyhow::Result<()> {
    let after = vote(node, group)?;
    ensure!(
        after >= before,
        "violated: repair: the repair lowered a vote from {before:?} to {after:?}"
    );
    Ok(())
}

/// Checks that replicas at the same index have the same rows.
pub fn check_rows(world: &World) -> anyhow::Result<()> {
    replicas::rows(world);
    ensure!(
        !world.ledger.has_failed(),
        "violated: repair: after the repair, {:?}",
        world.ledger.violations()
    );
    Ok(())
}
