//! `bristlecone standby status`: shows how far each node of a standby has followed the backups of the *primary*, which
//! is the cluster that the standby would replace.

use std::collections::BTreeSet;

use bristlecone_proto::admin::{StandbyStatusRequest, StandbyStatusResponse};
use bristlecone_proto::backup::{NamedPoint, StandbyNode};
use prost_types::Timestamp;
use serde_json::{Value, json};

use super::{cluster_json, cluster_text};
use crate::Outcome;
use crate::cluster::client::{Target, call_with_retries};
use crate::cluster::view::{period, size};
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

/// A node that is further behind than this is a problem.
const LAG_SECONDS_MAX: i64 = 60;
/// A backup whose newest point is older than this is a problem. Even an idle primary stores a point every five minutes.
const BACKUP_AGE_SECONDS_MAX: i64 = 420;

pub(super) async fn run(target: Target) -> anyhow::Result<Outcome> {
    let status = call_with_retries(&target, async |admin| {
        admin.standby_status(StandbyStatusRequest {}).await
    })
    .await?;
    let problems = if status.cluster.is_some() {
        Vec::new()
    } else {
        problems(&status)
    };
    match (target.output, &status.cluster) {
        (Output::Json, _) => print_json(&to_json(&status, &problems)),
        (Output::Table, Some(cluster)) => {
            print_line(format_args!(
                "not a standby any more: {}",
                cluster_text(cluster, &target)
            ));
        }
        (Output::Table, None) => print_table(&status, &problems),
    }
    Ok(if problems.is_empty() {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}

/// Returns what would make a failover fail, or lose more than it should.
pub(super) fn problems(status: &StandbyStatusResponse) -> Vec<String> {
    let mut found = Vec::from_iter(
        status
            .silent
            .iter()
            .map(|(address, reason)| format!("{address}: {reason}")),
    );
    if status.nodes.len() < status.quorum as usize {
        found.push(format!(
            "a promotion needs {} nodes, but only {} respond",
            status.quorum,
            status.nodes.len()
        ));
    }
    for node in &status.nodes {
        let name = name_of(node);
        let lag = age(status, node.behind_since).unwrap_or(0);
        found.extend(match phase_of(node) {
            "promoting" => Some(format!("{name}: the promotion is unfinished: {}", node.activity)),
            _ if !node.problem.is_empty() => Some(format!("{name}: {}", node.problem)),
            _ if node.point.is_none() => Some(format!("{name}: it has not loaded a restore point yet")),
            _ => (lag > LAG_SECONDS_MAX).then(|| format!("{name}: it is {} behind the backup", period(lag))),
        });
        let others = [
            (
                "cannot check whether the primary has been replaced",
                &node.takeover_problem,
            ),
            (
                "cannot write to the backup store, so a takeover could not stop the primary",
                &node.write_problem,
            ),
        ];
        // Report these only if the node has no other problem. An outage of the store would otherwise be reported three
        // times.
        let others = others
            .into_iter()
            .filter(|(_, reason)| node.problem.is_empty() && !reason.is_empty());
        found.extend(others.map(|(problem, reason)| format!("{name}: {problem}: {reason}")));
    }
    let distinct = |value: fn(&StandbyNode) -> &str| {
        Vec::from_iter(
            status
                .nodes
                .iter()
                .map(value)
                .filter(|text| !text.is_empty())
                .collect::<BTreeSet<_>>(),
        )
    };
    if distinct(source_of).len() > 1 {
        found.push(format!(
            "the nodes follow different clusters: {}",
            distinct(source_of).join(", ")
        ));
    }
    if distinct(|node| &node.version).len() > 1 {
        found.push(
            "the nodes have different versions, so only some of them could keep their data in a promotion; run the \
             same version on all of them"
                .into(),
        );
    }
    found.extend(distinct(|node| &node.successor_id).into_iter().map(|successor| {
        format!(
            "cluster {successor} has replaced the primary; to follow the new cluster, restart the standby's nodes with \
             empty data directories"
        )
    }));
    let newest = status
        .nodes
        .iter()
        .filter_map(|node| age(status, node.newest_point_time))
        .min();
    found.extend(newest.filter(|age| *age > BACKUP_AGE_SECONDS_MAX).map(|age| {
        format!(
            "the newest point in the backup is {} old; check `bristlecone backup status` on the primary",
            period(age)
        )
    }));
    found
}

/// Returns the seconds since `time`, by the clock of the node that responded.
pub(super) fn age(status: &StandbyStatusResponse, time: Option<Timestamp>) -> Option<i64> {
    Some((status.time?.seconds - time?.seconds).max(0))
}

fn print_table(status: &StandbyStatusResponse, problems: &[String]) {
    if let Some(node) = status.nodes.iter().find(|node| !source_of(node).is_empty()) {
        print_line(format_args!(
            "Standby of cluster {}, from {}\n",
            source_of(node),
            node.uri
        ));
    }
    let mut shown = table(&["NODE", "STATE", "POINT", "AGE", "UNAPPLIED", "VERSION"]);
    for node in &status.nodes {
        let phase = match node.load_bytes {
            0 => phase_of(node).to_owned(),
            bytes => format!("loading, {} of {}", size(node.loaded_bytes), size(bytes)),
        };
        let point = node
            .point
            .as_ref()
            .map_or_else(|| "-".to_owned(), |point| point.id.clone());
        let age = age(status, time_of(node.point.as_ref())).map_or_else(|| "-".to_owned(), period);
        shown.add_row([
            name_of(node).to_owned(),
            phase,
            point,
            age,
            node.unapplied_points.to_string(),
            node.version.clone(),
        ]);
    }
    print_line(shown);
    if is_read_only(status) && problems.is_empty() {
        print_line(
            "\nThe primary is read-only. Finish the switchover with `bristlecone standby promote --switchover`.",
        );
    }
    print_line(if problems.is_empty() {
        "\nThere are no problems."
    } else {
        "\nProblems (see docs/operate/standby.md):"
    });
    for problem in problems {
        print_line(format_args!("  {problem}"));
    }
}

fn to_json(status: &StandbyStatusResponse, problems: &[String]) -> Value {
    let node = |node: &StandbyNode| {
        json!({
            "name": name_of(node),
            "state": phase_of(node),
            "point": node.point.as_ref().map(|point| &point.id),
            "point_age_seconds": age(status, time_of(node.point.as_ref())),
            "backup_age_seconds": age(status, node.newest_point_time),
            "unapplied_points": node.unapplied_points,
            "lag_seconds": age(status, node.behind_since).unwrap_or(0),
            "version": node.version,
        })
    };
    json!({
        "source_cluster_id": status.nodes.iter().map(source_of).find(|id| !id.is_empty()),
        "point": status.point.as_ref().map(|point| &point.id),
        "time": time_of(status.point.as_ref()).map(|time| time.to_string()),
        "primary_read_only": is_read_only(status),
        "nodes": Vec::from_iter(status.nodes.iter().map(node)),
        "problems": problems,
        "promoted": status.cluster.as_ref().map(cluster_json),
    })
}

fn phase_of(node: &StandbyNode) -> &'static str {
    if node.state.as_ref().is_some_and(|state| state.accepted.is_some()) {
        "promoting"
    } else if !node.problem.is_empty() && node.load_bytes == 0 {
        "failing"
    } else if node.point.is_none() || node.load_bytes > 0 {
        "loading"
    } else {
        "following"
    }
}

fn is_read_only(status: &StandbyStatusResponse) -> bool {
    status
        .point
        .as_ref()
        .and_then(|point| point.content.as_ref()?.read_only_since)
        .is_some()
}

fn time_of(point: Option<&NamedPoint>) -> Option<Timestamp> {
    point?.content.as_ref()?.time
}

fn source_of(node: &StandbyNode) -> &str {
    node.state.as_ref().map_or("", |state| &state.source_cluster_id)
}

fn name_of(node: &StandbyNode) -> &str {
    node.member.as_ref().map_or("", |member| {
        if member.name.is_empty() {
            &member.internal_address
        } else {
            &member.name
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_follower_and_a_stalled_backup_are_problems_but_an_idle_primary_is_not() {
        let ago = |seconds: i64| Timestamp {
            seconds: 1_000 - seconds,
            nanos: 0,
        };
        let found = |newest, behind: Option<i64>| {
            let point = Some(NamedPoint::default());
            let newest_point_time = Some(ago(newest));
            let nodes = vec![StandbyNode {
                point,
                newest_point_time,
                behind_since: behind.map(ago),
                ..Default::default()
            }];
            problems(&StandbyStatusResponse {
                nodes,
                time: Some(ago(0)),
                ..StandbyStatusResponse::default()
            })
            .concat()
        };
        assert_eq!([found(300, None), found(1, Some(6))], ["", ""]);
        assert!(found(1, Some(90)).contains("behind the backup") && found(600, None).contains("newest point"));
    }
}
