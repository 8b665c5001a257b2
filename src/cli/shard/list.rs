//! `bristlecone shard list`: lists the shards in the order of their slots.

use bristlecone_diagnostics::cluster_status::{ClusterView, GroupView};
use comfy_table::Table;
use serde_json::json;

use crate::Outcome;
use crate::cluster::client::Target;
use crate::cluster::view::{leader, list, size, slots};
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

pub(super) async fn run(target: Target) -> anyhow::Result<Outcome> {
    let view = ClusterView::new(&target.status().await?);
    let mut shards: Vec<&GroupView> = view.shards().collect();
    shards.sort_by_key(|shard| shard.first_slot);
    match target.output {
        Output::Json => print_json(&json!(shards)),
        Output::Table => {
            print_line(shard_table(&view, &shards));
            print_lost_quorums(&shards);
        }
    }
    Ok(Outcome::Done)
}

/// Prints a line for each of `shards` that has lost its quorum.
pub(super) fn print_lost_quorums(shards: &[&GroupView]) {
    for shard in shards.iter().filter(|shard| shard.quorum_lost) {
        print_line(format_args!(
            "! shard {} has lost its quorum; see `bristlecone cluster health`",
            shard.id
        ));
    }
}

/// Returns a row for each of `shards`.
pub(super) fn shard_table(view: &ClusterView, shards: &[&GroupView]) -> Table {
    let changes = view.changes();
    let mut rows = table(&["SHARD", "SLOTS", "LEADER", "VOTERS", "LIVE", "DATA", "LOAD", "CHANGE"]);
    for shard in shards {
        let cells = [
            Some(shard.id.to_string()),
            Some(slots(shard.first_slot, shard.end_slot)),
            Some(leader(shard)),
            Some(list(&shard.voters)),
            Some(shard.live_voters.len().to_string()),
            shard.data_bytes.map(size),
            shard.load.map(|load| format!("{:.0}%", load * 100.0)),
            changes.get(&shard.id).cloned(),
        ];
        rows.add_row(cells.map(|cell| cell.unwrap_or_else(|| "-".to_string())));
    }
    rows
}
