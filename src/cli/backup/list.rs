//! `bristlecone backup list`: shows the backups in an object store, and the times that can be restored.
//!
//! A restore point consists of a base and the Raft log that follows it. A *run* is a scheduled or requested backup, as
//! opposed to a point that continuous backup has stored.

use bristlecone_backup::{BaseSummary, Error, PointRef, Summary, TimeRange, format_time};
use bristlecone_proto::backup::ClusterDescription;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::source::{Source, describe_origin, description, point_or_newest};
use crate::Outcome;
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// Also list the individual restore points that continuous backup has stored.
    #[arg(long)]
    all: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let repositories = args.source.open_all().await?;
    let mut clusters = Vec::new();
    // Set if any restore point is incomplete, which makes the command exit with code 2.
    let mut is_faulty = false;
    for repository in &repositories {
        let summary = repository.summary().await?;
        is_faulty |= summary.bases.iter().any(|base| base.incomplete_points > 0);
        let points: Vec<&PointRef> = summary
            .points
            .iter()
            .filter(|point| args.all || point.ends_run)
            .collect();
        let newest = if summary.points.is_empty() {
            None
        } else {
            Some(point_or_newest(repository, None).await?)
        };
        // The summary leaves out incomplete points. If the newest point is one of them, show the last complete point
        // instead.
        let newest = newest
            .as_ref()
            .filter(|point| summary.points.contains(point))
            .or(summary.points.last());
        let id = repository.cluster_id();
        let cluster = description(repository, newest).await;
        match args.output {
            Output::Json => clusters.push(cluster_json(id, cluster.as_ref(), &summary, newest, &points)),
            Output::Table => print_cluster(id, cluster.as_ref(), &summary, newest, &points),
        }
    }
    match args.output {
        Output::Json => print_json(&json!({ "clusters": clusters })),
        Output::Table if repositories.is_empty() => print_line(format_args!("No backups in {}.", args.source.from)),
        Output::Table => {}
    }
    Ok(if is_faulty { Outcome::Unhealthy } else { Outcome::Done })
}

fn cluster_json(
    id: &str,
    cluster: Option<&ClusterDescription>,
    summary: &Summary,
    newest: Option<&PointRef>,
    points: &[&PointRef],
) -> Value {
    let range = |range: &TimeRange| {
        json!({
            "from": format_time(range.from),
            "until": format_time(range.until),
            "points": range.points,
        })
    };
    json!({
        "id": id,
        "name": cluster.map(|cluster| &cluster.name),
        "restored_from": cluster.map(|cluster| &cluster.source_cluster_id).filter(|source| !source.is_empty()),
        "clone": cluster.map(|cluster| cluster.is_clone),
        "bytes": total_bytes(summary),
        "log_bytes": summary.log_bytes,
        "latest": newest.map(point_json),
        "points": points.iter().copied().map(point_json).collect::<Value>(),
        "ranges": summary.ranges().iter().map(range).collect::<Value>(),
        "bases": summary.bases.iter().map(base_json).collect::<Value>(),
    })
}

fn point_json(point: &PointRef) -> Value {
    json!({ "id": point.id, "time": format_time(point.time), "kind": point.kind(), "base": point.base_id })
}

fn base_json(base: &BaseSummary) -> Value {
    json!({
        "id": base.id,
        "bytes": base.bytes,
        "key_id": base.key.map(|id| id.to_string()),
        "points": base.points,
        "incomplete_points": base.incomplete_points,
        "state": state(base),
        "problem": base.problem.as_ref().map(Error::to_string),
    })
}

fn print_cluster(
    id: &str,
    cluster: Option<&ClusterDescription>,
    summary: &Summary,
    newest: Option<&PointRef>,
    points: &[&PointRef],
) {
    let total = HumanBytes(total_bytes(summary));
    let log = HumanBytes(summary.log_bytes);
    print_line(format_args!("Cluster {id}: {total}, of which the log is {log}"));
    print_line(format_args!("Identity: {}", describe_origin(cluster)));
    match newest {
        Some(point) => print_line(format_args!(
            "Newest restore point: {} ({})",
            point.id,
            format_time(point.time)
        )),
        None => print_line("No restore point."),
    }
    let point = |point: &&PointRef| {
        [
            point.id.clone(),
            format_time(point.time),
            point.kind().to_owned(),
            point.base_id.clone(),
        ]
    };
    print_table(["POINT", "TIME", "KIND", "BASE"], points.iter().map(point));
    let range = |range: &TimeRange| {
        [
            format_time(range.from),
            format_time(range.until),
            range.points.to_string(),
        ]
    };
    print_table(
        ["CONTINUOUS FROM", "UNTIL", "POINTS"],
        summary.ranges().iter().map(range),
    );
    print_table(
        ["BASE", "SIZE", "KEY", "POINTS", "STATE"],
        summary.bases.iter().map(base_row),
    );
    print_line("");
    for base in &summary.bases {
        if let Some(problem) = &base.problem {
            print_line(format_args!("Base {}: {problem}", base.id));
        }
    }
}

fn base_row(base: &BaseSummary) -> [String; 5] {
    let key = base.key.map_or_else(|| "none".to_owned(), |id| id.to_string());
    let points = match base.incomplete_points {
        0 => base.points.to_string(),
        incomplete => format!("{}/{}", base.points - incomplete, base.points),
    };
    [
        base.id.clone(),
        HumanBytes(base.bytes).to_string(),
        key,
        points,
        state(base).to_owned(),
    ]
}

/// Prints a blank line and a table. Prints nothing if there are no rows.
fn print_table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    let mut shown = table(&header);
    if !shown.add_rows(rows).is_empty() {
        print_line(format_args!("\n{shown}"));
    }
}

fn state(base: &BaseSummary) -> &'static str {
    match &base.problem {
        None if base.points == 0 => "unfinished",
        None => "complete",
        Some(problem) if problem.is_fault_in_backup() => "incomplete",
        Some(_) => "unchecked",
    }
}

fn total_bytes(summary: &Summary) -> u64 {
    summary.log_bytes + summary.bases.iter().map(|base| base.bytes).sum::<u64>()
}
