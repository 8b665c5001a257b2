//! `bristlecone shard describe`: shows one shard and its replicas.

use anyhow::Context;
use bristlecone_diagnostics::cluster_status::{ClusterView, GroupView, NodeView};
use comfy_table::Table;
use serde_json::json;

use super::list::{print_lost_quorums, shard_table};
use super::unknown_shard;
use crate::Outcome;
use crate::cluster::client::Target;
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Shard id, as shown by `shard list`.
    shard: u64,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let view = ClusterView::new(&args.target.status().await?);
    let shard = view
        .shards()
        .find(|shard| shard.id == args.shard)
        .with_context(|| unknown_shard(args.shard))?;
    if args.target.output == Output::Json {
        let current_move = view.moves.iter().find(|current| current.group == shard.id);
        let split = view.splits.iter().find(|current| current.group == shard.id);
        print_json(&json!({ "shard": shard, "move": current_move, "split": split }));
        return Ok(Outcome::Done);
    }
    print_line(format_args!(
        "{}\n\n{}\n",
        shard_table(&view, &[shard]),
        replica_table(&view, shard)
    ));
    let term = if shard.replicas.is_empty() {
        "unknown".to_string()
    } else {
        shard.term.to_string()
    };
    print_line(format_args!(
        "generation {}, term {term}, preferred leader: {}",
        shard.generation,
        view.node_label(shard.preferred_leader)
    ));
    print_lost_quorums(&[shard]);
    if !shard.problem.is_empty() {
        print_line(format_args!("! cannot commit: {}", shard.problem));
    }
    Ok(Outcome::Done)
}

fn replica_table(view: &ClusterView, shard: &GroupView) -> Table {
    let mut rows = table(&["NODE", "NAME", "ZONE", "ROLE", "APPLIED", "LAG"]);
    for id in shard.holders() {
        let node = view.nodes.iter().find(|node| node.id == id);
        let cells = [
            Some(id.to_string()),
            node.map(|node| node.name.clone()),
            node.map(NodeView::location),
            Some(shard.role(id).to_string()),
            shard.replicas.get(&id).map(|replica| replica.applied_index.to_string()),
            shard.lag.get(&id).map(u64::to_string),
        ];
        rows.add_row(cells.map(|cell| cell.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_string())));
    }
    rows
}
