//! `bristlecone cluster verify`: compares the rows of all replicas now, and shows the results.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_engine::metadata::{META_GROUP, group_name};
use bristlecone_proto::admin::{CheckReplicasRequest, CheckReplicasResponse};
use bristlecone_proto::grpc::is_unavailable;
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use super::super::Outcome;
use super::client::{Target, rpc_error, with_deadline};
use super::view::{list, size};
use super::{Output, table};
use crate::output::print_line;

/// Timeout for one request, which compares rows for about a second.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Check only this Raft group [default: all groups].
    #[arg(long, value_name = "ID")]
    group: Option<u64>,
    #[command(flatten)]
    target: Target,
}

/// The result for one group. This is an element of the JSON output.
#[derive(Debug, Default, Serialize)]
struct GroupResult {
    group: u64,
    /// One of `equal`, `incomplete` (a replica was skipped), `repairing` (a replica differs from the majority) and
    /// `disputed` (replicas differ, and no majority agrees).
    result: &'static str,
    rows: u64,
    bytes: u64,
    /// The nodes that differ from the majority.
    diverged: BTreeSet<u64>,
    /// The nodes that were down or lagging.
    skipped: BTreeSet<u64>,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} groups, {msg}")?;
    let bar = ProgressBar::new(0).with_style(style);
    let mut results: Vec<GroupResult> = Vec::new();
    // List the groups again after each pass, because a shard may have split before it was checked. Stop after a pass in
    // which some group was not equal, because a difference may have made the node restart.
    while results.iter().all(|group| group.result == "equal") {
        let mut groups = wanted_groups(&args).await?;
        groups.retain(|group| results.iter().all(|result| result.group != *group));
        if groups.is_empty() {
            break;
        }
        bar.inc_length(groups.len() as u64);
        for group in groups {
            results.push(check_group(&args.target, group, &bar).await?);
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    print(args.target.output, &results)?;
    Ok(if results.iter().all(|group| group.result == "equal") {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}

async fn wanted_groups(args: &Args) -> anyhow::Result<Vec<u64>> {
    if let Some(group) = args.group {
        return Ok(vec![group]);
    }
    let status = args.target.status().await?;
    Ok(std::iter::once(META_GROUP)
        .chain(status.shards.iter().map(|shard| shard.group_id))
        .collect())
}

async fn check_group(target: &Target, group_id: u64, bar: &ProgressBar) -> anyhow::Result<GroupResult> {
    let mut total = GroupResult {
        group: group_id,
        ..GroupResult::default()
    };
    let mut start = Bytes::new();
    let mut is_disputed = false;
    loop {
        bar.set_message(format!("{} of {}", size(total.bytes), group_name(group_id)));
        let part = check_part(target, CheckReplicasRequest { group_id, start }).await?;
        total.rows += part.rows;
        total.bytes += part.bytes;
        total.diverged.extend(part.diverged);
        total.skipped.extend(part.skipped);
        is_disputed |= part.is_disputed;
        if part.next.is_empty() {
            break;
        }
        start = part.next;
    }
    total.skipped = &total.skipped - &total.diverged;
    total.result = match (is_disputed, total.diverged.is_empty(), total.skipped.is_empty()) {
        (true, _, _) => "disputed",
        (false, false, _) => "repairing",
        (false, true, false) => "incomplete",
        (false, true, true) => "equal",
    };
    Ok(total)
}

async fn check_part(target: &Target, request: CheckReplicasRequest) -> anyhow::Result<CheckReplicasResponse> {
    // A check can outlast the maximum age of a connection, and the client fails the first call after the server's
    // GOAWAY. So open a new connection for each part.
    let mut admin = target.connect(CHECK_TIMEOUT).await?;
    match admin.check_replicas(with_deadline(request, CHECK_TIMEOUT)).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if is_unavailable(&status) => Err(rpc_error(status).context(
            "the check was interrupted, perhaps because a node found its own rows corrupt and restarted. See \
                 `bristlecone cluster health`, and run the check again",
        )),
        Err(status) => Err(rpc_error(status)),
    }
}

fn print(output: Output, results: &[GroupResult]) -> anyhow::Result<()> {
    if output == Output::Json {
        print_line(serde_json::to_string_pretty(results)?);
        return Ok(());
    }
    let nodes = |nodes: &BTreeSet<u64>| list(&nodes.iter().collect::<Vec<_>>());
    let mut rows = table(&["GROUP", "RESULT", "ROWS", "SIZE", "DIVERGED", "SKIPPED"]);
    for GroupResult {
        group,
        result,
        rows: count,
        bytes,
        diverged,
        skipped,
    } in results
    {
        let group = group.to_string();
        let count = count.to_string();
        rows.add_row([
            group,
            (*result).to_string(),
            count,
            size(*bytes),
            nodes(diverged),
            nodes(skipped),
        ]);
    }
    print_line(&rows);
    Ok(())
}
