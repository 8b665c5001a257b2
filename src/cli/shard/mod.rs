//! `bristlecone shard`: inspects shards, and splits or moves them manually.

mod describe;
mod list;
mod move_replica;
mod split;

use anyhow::Context;
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::record::Shard;
use clap::Subcommand;

use super::cluster::client::Target;
use super::{Outcome, help};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List all shards, with their slots, replicas, size and load.
    #[command(after_help = help::SHARD_LIST)]
    List(Target),
    /// Show one shard, and the state of each of its replicas.
    Describe(describe::Args),
    /// Split a shard into two halves. The cluster also does this automatically when it needs more shards.
    ///
    /// Both halves stay on the same nodes, so no data is copied. A split cannot be undone.
    #[command(after_help = help::SHARD_SPLIT)]
    Split(split::Args),
    /// Move one replica of a shard to another node, and wait for the move to finish.
    ///
    /// An unsafe move is rejected. Automatic balancing does not undo the move until another node joins.
    #[command(after_help = help::SHARD_MOVE)]
    Move(move_replica::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::List(target) => list::run(target).await,
            Command::Describe(args) => describe::run(args).await,
            Command::Split(args) => split::run(args).await,
            Command::Move(args) => move_replica::run(args).await,
        }
    })
}

/// Returns a shard's entry in the shard map.
fn find_shard(status: &ClusterStatusResponse, id: u64) -> anyhow::Result<&Shard> {
    status
        .shards
        .iter()
        .find(|shard| shard.group_id == id)
        .with_context(|| unknown_shard(id))
}

fn unknown_shard(id: u64) -> String {
    if id == META_GROUP {
        return format!("group {id} is the metadata group, not a shard; see `bristlecone cluster status`");
    }
    format!("the cluster has no shard {id}; see `bristlecone shard list`")
}
