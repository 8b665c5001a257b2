//! `bristlecone shard move`: moves one replica to another node, and follows the move.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_diagnostics::cluster_status::ClusterView;
use bristlecone_proto::admin::MoveShardRequest;
use serde_json::json;

use super::find_shard;
use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{Admin, REQUEST_TIMEOUT, Target, find, retry, rpc_error, status, status_with_retries};
use crate::cluster::progress::Progress;
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Shard id, as shown by `shard list`.
    shard: u64,
    /// Id or name of the node to move the replica from.
    #[arg(long, value_name = "NODE")]
    from: String,
    /// Id or name of the node to move the replica to.
    #[arg(long, value_name = "NODE")]
    to: String,
    /// How long to wait. The replica keeps moving after a timeout.
    #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(REQUEST_TIMEOUT).await?;
    let before = status(&mut admin).await?;
    let group_id = args.shard;
    let source = find(&before, &args.from)?;
    let target = find(&before, &args.to)?;
    let version = find_shard(&before, group_id)?.version;
    let request = MoveShardRequest {
        group_id,
        source,
        target,
    };
    retry(&mut admin, async |admin| admin.move_shard(request).await)
        .await
        .map_err(rpc_error)?;
    let progress = Progress::new(args.target.output, args.timeout);
    let is_done = follow(&mut admin, request, version, progress).await?;
    match args.target.output {
        Output::Json => print_json(&json!({ "group": group_id, "source": source, "target": target, "done": is_done })),
        Output::Table if is_done => {
            let view = ClusterView::new(&before);
            let source = view.node_label(source);
            let target = view.node_label(target);
            print_line(format_args!("shard {group_id} moved from {source} to {target}"));
        }
        Output::Table => print_line(format_args!(
            "shard {group_id}: timed out, but the replica is still moving"
        )),
    }
    Ok(if is_done { Outcome::Done } else { Outcome::Unhealthy })
}

/// Waits for the end of a move, and returns false after the timeout. `version` is the version that the shard's entry in
/// the shard map had before the request.
async fn follow(
    admin: &mut Admin,
    MoveShardRequest {
        group_id,
        source,
        target,
    }: MoveShardRequest,
    version: u64,
    mut progress: Progress,
) -> anyhow::Result<bool> {
    loop {
        let status = status_with_retries(admin).await?;
        let shard = find_shard(&status, group_id)?;
        if shard.replicas.contains(&target) && !shard.replicas.contains(&source) {
            return Ok(true);
        }
        // The node's copy of the shard map may not show the move yet, so an unchanged version counts as still moving.
        let is_moving = shard.version == version || shard.current_move.is_some_and(|current| current.target == target);
        let view = ClusterView::new(&status);
        let label = view.node_label(target);
        ensure!(
            is_moving,
            "the move was aborted; check {label} with `bristlecone cluster status`"
        );
        let change = view.changes().remove(&group_id);
        if !progress
            .wait(format!(
                "shard {group_id}: {}",
                change.as_deref().unwrap_or("starting the move")
            ))
            .await
        {
            return Ok(false);
        }
    }
}
