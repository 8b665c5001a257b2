//! Collects the members' reports on backups, and derives the warnings of `backup status` and `cluster health`.
//!
//! A *verification* reads the stored backup back. *Damage* is a range of restore points that can no longer be restored.

use std::collections::BTreeMap;

use bristlecone_base::members::{ask_members, name_nodes};
use bristlecone_config::BackupSettings;
use bristlecone_engine::metadata::backup::{directory_holders, restorable_periods, verify_interval};
use bristlecone_proto::admin::backup_warning::Kind;
use bristlecone_proto::admin::{BackupStatusResponse, BackupWarning};
use bristlecone_proto::backup::{Call, Damage, Describe, NodeReport, State, call};
use bristlecone_proto::node::{request, response};
use bristlecone_proto::time::{duration_nanos, nanos, timestamp};
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::timings::STATUS_WAIT_MAX;
use tokio::time::Instant;

use super::{BackupAgent, checked};
use crate::format_time;

const MINUTE: UnixNanos = 60_000_000_000;
/// How long the first backup to a destination may take before it is overdue.
const FIRST_BACKUP_GRACE: UnixNanos = 60 * MINUTE;
/// How long a warning about the stored objects lasts, once newer restore points are not affected.
const WARNING_TIME: UnixNanos = 24 * 60 * MINUTE;
/// A verification may always take this long before it is overdue.
const VERIFICATION_GRACE_MIN: UnixNanos = 60 * MINUTE;

impl BackupAgent {
    /// Returns the state of backups as this node sees it. It needs no quorum, and takes at most [`STATUS_WAIT_MAX`].
    pub async fn status(&self) -> BackupStatusResponse {
        let state = (*self.ctx.meta.view().backup).clone();
        let nodes = if state.target.is_some() || self.ctx.backup_to.is_some() {
            self.reports().await
        } else {
            BTreeMap::new()
        };
        let now = self.ctx.clock.wall();
        let mut warnings = warnings(&state, &nodes, self.settings(), now);
        if !self.ctx.meta.view().is_held()
            && let Some(inherited) = &state.inherited
            && let Some(target) = &inherited.target
        {
            let text = format!(
                "backup not continued: before the restore, scheduled backups went to {}; repeat `bristlecone cluster \
                 resume` to continue them, or run `bristlecone backup schedule` with --to or --off",
                target.uri
            );
            warnings.push(warning(Kind::NotContinued, text));
        }
        let is_failing = warnings.iter().any(|found| found.kind() == Kind::Failing);
        warnings.extend(self.ownership_warnings(is_failing));
        for (node, report) in &nodes {
            if !report.setting_problem.is_empty() {
                let text = format!("backup failing: node {node} {}", report.setting_problem);
                warnings.push(warning(Kind::Failing, text));
            }
        }
        BackupStatusResponse {
            state: Some(state),
            nodes,
            warnings,
            now: Some(timestamp(now)),
        }
    }

    /// Returns the id of the key with which all members would encrypt, if they all respond and have the same one.
    pub async fn agreed_key(&self) -> Option<String> {
        let reports = self.reports().await;
        let key_id = reports.values().next().map(current_key).filter(|id| !id.is_empty())?;
        let is_agreed = |node| reports.get(node).is_some_and(|report| current_key(report) == key_id);
        self.members().iter().all(is_agreed).then(|| key_id.to_string())
    }

    /// Returns the ids of all members.
    pub fn members(&self) -> Vec<u64> {
        self.ctx.meta.view().present_nodes().collect()
    }

    async fn reports(&self) -> BTreeMap<u64, NodeReport> {
        let replies = ask_members(
            self.members(),
            |node| async move { self.report_of(node).await.ok_or(()) },
        );
        replies.await.by_node
    }

    async fn report_of(&self, node: u64) -> Option<NodeReport> {
        let describe = call::Kind::Describe(Describe {});
        if node == self.ctx.me {
            let deadline = Instant::now() + STATUS_WAIT_MAX;
            return self.ask(node, describe, deadline).await.ok()?.report;
        }

        let request = request::Kind::Backup(Box::new(Call { kind: Some(describe) }));
        match self.ctx.peers.ask_report(node, request).await? {
            Ok(Some(response::Kind::Backup(reply))) => checked(*reply).ok()?.report,
            _ => None,
        }
    }
}

/// Returns the time up to which the newest usable restore point has all writes, or `None` if there is none.
pub fn current_as_of(state: &State, nodes: &BTreeMap<u64, NodeReport>) -> Option<UnixNanos> {
    restorable(state, nodes).last().map(|(_, until)| *until)
}

/// Returns the first and last time of each period with usable restore points, oldest first.
pub fn restorable(state: &State, nodes: &BTreeMap<u64, NodeReport>) -> Vec<(UnixNanos, UnixNanos)> {
    let saved = state
        .progress
        .as_ref()
        .and_then(|progress| progress.point.as_ref()?.time);
    let reported = nodes
        .values()
        .filter_map(|report| report.coordinator.as_ref()?.current_as_of);
    let stored_until = reported.chain(saved).map(|time| nanos(&time)).max();
    state
        .progress
        .as_ref()
        .map_or_default(|progress| restorable_periods(progress, stored_until))
}

/// Describes the damage that affects the newest restore point, or that was found in the last day.
fn damage_warnings(state: &State, now: UnixNanos) -> Vec<String> {
    let describe = |damage: &Damage| {
        let gap = damage.gap.as_ref()?;
        let outlook = match gap.until {
            Some(_) if now.saturating_sub(nanos(damage.found.as_ref()?)) > WARNING_TIME => return None,
            Some(_) => "Later points are not affected",
            None if state.schedule.is_some() => "The cluster is storing a new base",
            None => "Run `bristlecone backup run`",
        };
        Some(format!(
            "backup damaged: points of base {} cannot be restored: {}. {outlook}",
            damage.base_id, gap.reason
        ))
    };
    state
        .progress
        .iter()
        .flat_map(|progress| &progress.damage)
        .filter_map(describe)
        .collect()
}

/// Describes the restore point of another copy of this cluster, if one was found in the last day.
fn foreign_point_warning(state: &State, now: UnixNanos) -> Option<String> {
    let point = state.progress.as_ref()?.foreign_point.as_ref()?;
    (now.saturating_sub(nanos(point.found.as_ref()?)) <= WARNING_TIME).then(|| {
        format!(
            "backup shared: restore point {} is from another copy of this cluster's disks, so a restore may get either \
             copy's data; if both still run, give the copy another destination with `bristlecone backup schedule --to`",
            point.id
        )
    })
}

/// Describes how verification is behind its schedule, if it is.
fn verification_overdue(state: &State, now: UnixNanos) -> Option<String> {
    let progress = state.progress.as_ref()?;
    let finished = progress
        .verification
        .as_ref()
        .and_then(|verification| verification.finished);
    let since = nanos(&finished.or(progress.oldest)?);
    let interval = verify_interval(state);
    (now.saturating_sub(since) > interval.saturating_add(interval.max(VERIFICATION_GRACE_MIN))).then(|| {
        format!(
            "backup unverified: no verification has finished since {}",
            format_time(since)
        )
    })
}

/// Describes how the backups are behind their schedule, if they are. The newest restore point has all writes up to
/// `current_as_of`.
fn overdue(
    state: &State,
    current_as_of: Option<UnixNanos>,
    settings: BackupSettings,
    now: UnixNanos,
) -> Option<String> {
    let schedule = state.schedule?;
    let Some(current_as_of) = current_as_of else {
        let since = nanos(state.configured.as_ref()?);
        let text = || {
            format!(
                "backup overdue: nothing can be restored; the schedule is from {}",
                format_time(since)
            )
        };
        return (now.saturating_sub(since) > FIRST_BACKUP_GRACE).then(text);
    };
    let interval = if schedule.continuous {
        point_interval(settings)
    } else {
        duration_nanos(schedule.every.as_ref())
    };
    // Allow a delay of half an interval, but at least a minute.
    let allowed = interval.saturating_add((interval / 2).max(MINUTE));
    let text = || {
        format!(
            "backup overdue: the newest restore point is from {}",
            format_time(current_as_of)
        )
    };
    (now.saturating_sub(current_as_of) > allowed).then(text)
}

/// Describes why the cluster could not be restored from its destination now, if that is so.
fn missing(state: &State, nodes: &BTreeMap<u64, NodeReport>) -> Option<String> {
    let uri = &state.target.as_ref()?.uri;
    let Some(progress) = state.progress.as_ref().filter(|progress| progress.point.is_some()) else {
        return Some(format!(
            "backup missing: {uri} has no current restore point of this cluster until its first base is stored; until \
             then, losing the cluster loses its new writes, and no standby can follow it"
        ));
    };

    let is_absent = |id: &String| nodes.values().all(|report| !report.key_ids.contains(id));
    let mut needed = progress.retired_keys.iter().filter(|key| key.needed_before.is_none());
    let absent = needed.find(|key| is_absent(&key.id))?;
    Some(format!(
        "backup missing: the newest restore point needs key {}, which no node has; keep that key until `bristlecone \
         backup run` has stored a new base",
        absent.id
    ))
}

/// Describes why the destination cannot last, if a node says so.
fn not_durable(nodes: &BTreeMap<u64, NodeReport>) -> Option<String> {
    let (node, report) = nodes.iter().find(|(_, report)| !report.storage_problem.is_empty())?;
    Some(format!(
        "backup not durable: on node {node}, {}",
        report.storage_problem
    ))
}

/// Returns the id of the key that a node would encrypt new backups with, or an empty string.
pub(super) fn current_key(report: &NodeReport) -> &str {
    report.key_ids.first().map_or("", String::as_str)
}

pub(super) fn describe_keys(reports: &BTreeMap<u64, NodeReport>) -> String {
    let describe = |(node, report): (&u64, &NodeReport)| match current_key(report) {
        "" => format!("node {node} has none"),
        key_id => format!("node {node} has {key_id}"),
    };
    reports.iter().map(describe).collect::<Vec<_>>().join(", ")
}

pub(super) fn warning(kind: Kind, text: String) -> BackupWarning {
    BackupWarning {
        kind: kind.into(),
        text,
    }
}

fn warnings(
    state: &State,
    nodes: &BTreeMap<u64, NodeReport>,
    settings: BackupSettings,
    now: UnixNanos,
) -> Vec<BackupWarning> {
    let Some(target) = &state.target else { return Vec::new() };
    let progress = state.progress.as_ref();
    let coordinators = || nodes.values().filter_map(|report| report.coordinator.as_ref());

    let late = overdue(state, current_as_of(state, nodes), settings, now);
    let mut warnings = Vec::from_iter(late.map(|text| warning(Kind::Overdue, text)));
    warnings.extend(missing(state, nodes).map(|text| warning(Kind::Missing, text)));
    let damage = damage_warnings(state, now);
    warnings.extend(damage.into_iter().map(|text| warning(Kind::Damaged, text)));
    warnings.extend(verification_overdue(state, now).map(|text| warning(Kind::Unverified, text)));
    warnings.extend(foreign_point_warning(state, now).map(|text| warning(Kind::Shared, text)));
    warnings.extend(not_durable(nodes).map(|text| warning(Kind::NotDurable, text)));
    let holders = directory_holders(state);
    if !holders.is_empty() {
        let text = format!(
            "backup not shared: {} exists only on {}, on which all backups therefore depend; back up to an object \
             store, or to storage that every node mounts",
            target.uri,
            name_nodes(holders.iter())
        );
        warnings.push(warning(Kind::NotShared, text));
    }

    for failure in coordinators().flat_map(|report| &report.failures) {
        let since = failure.since.as_ref().map_or(now, nanos);
        // Warn only after two point intervals. A shorter failure, such as one during an election, has not cost a
        // restore point yet.
        if now.saturating_sub(since) > point_interval(settings).saturating_mul(2) {
            let step = &failure.step;
            let reason = &failure.reason;
            let text = format!(
                "backup failing: {step} has failed since {}: {reason}",
                format_time(since)
            );
            warnings.push(warning(Kind::Failing, text));
        }
    }
    if let Some(gap) = progress
        .and_then(|progress| progress.gap.as_ref())
        .filter(|gap| gap.until.is_none())
    {
        let text = format!(
            "backup gap: there are no restore points after {} until a new base is stored, because {}",
            format_time(gap.from.as_ref().map_or(0, nanos)),
            gap.reason
        );
        warnings.push(warning(Kind::Gap, text));
    }
    if nodes.values().any(|report| current_key(report) != target.key_id) {
        let text = format!(
            "backup keys differ: backups use {}, but {}; start all nodes with the same --backup-key-file",
            if target.key_id.is_empty() {
                "no key"
            } else {
                &target.key_id
            },
            describe_keys(nodes)
        );
        warnings.push(warning(Kind::KeysDiffer, text));
    }
    warnings
}

fn point_interval(settings: BackupSettings) -> UnixNanos {
    UnixNanos::try_from(settings.point_interval().as_nanos()).unwrap_or(UnixNanos::MAX)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::backup::{Gap, PointSummary, Progress, RetiredKey, Schedule, Target};
    use bristlecone_proto::time::duration;

    use super::*;

    #[test]
    fn a_backup_is_overdue_after_its_interval_and_a_margin() {
        let is_overdue = |continuous, point: Option<i64>, minutes: i64| {
            let schedule = Some(Schedule {
                every: Some(duration(600 * MINUTE)),
                continuous,
                ..Schedule::default()
            });
            let state = State {
                schedule,
                configured: Some(timestamp(0)),
                ..State::default()
            };
            overdue(&state, point, BackupSettings::default(), minutes * MINUTE).is_some()
        };
        assert!(!is_overdue(true, Some(0), 1) && is_overdue(true, Some(0), 2));
        assert!(!is_overdue(false, Some(0), 900) && is_overdue(false, Some(0), 901));
        assert!(!is_overdue(true, None, 60) && is_overdue(true, None, 61));
        assert_eq!(
            overdue(&State::default(), Some(0), BackupSettings::default(), i64::MAX),
            None
        );
    }

    #[test]
    fn a_backup_is_missing_from_the_start_and_while_its_key_is_absent() {
        let kinds = |progress: Option<Progress>, key_ids: &[&str]| {
            let target = Target {
                uri: "s3://new".into(),
                key_id: "new".into(),
            };
            let state = State {
                target: Some(target),
                progress,
                ..State::default()
            };
            let report = NodeReport {
                key_ids: key_ids.iter().map(ToString::to_string).collect(),
                ..NodeReport::default()
            };
            let found = warnings(&state, &[(1, report)].into(), BackupSettings::default(), 0);
            Vec::from_iter(found.iter().map(BackupWarning::kind))
        };
        let with_old_key = Progress {
            point: Some(PointSummary::default()),
            retired_keys: vec![RetiredKey {
                id: "old".into(),
                needed_before: None,
            }],
            ..Progress::default()
        };
        assert_eq!(kinds(None, &["new"]), [Kind::Missing]);
        assert_eq!(kinds(Some(Progress::default()), &["new"]), [Kind::Missing]);
        assert_eq!(kinds(Some(with_old_key.clone()), &["new"]), [Kind::Missing]);
        assert!(kinds(Some(with_old_key), &["new", "old"]).is_empty());
    }

    #[test]
    fn damage_is_left_out_of_the_restorable_times_and_its_warning_ends_after_a_day() {
        let state = |from: Option<i64>, until: Option<i64>| {
            let gap = Some(Gap {
                from: from.map(timestamp),
                until: until.map(timestamp),
                reason: String::new(),
            });
            let progress = Progress {
                oldest: Some(timestamp(10)),
                point: Some(PointSummary {
                    time: Some(timestamp(90)),
                    ..PointSummary::default()
                }),
                damage: vec![Damage {
                    gap,
                    found: Some(timestamp(0)),
                    ..Damage::default()
                }],
                ..Progress::default()
            };
            State {
                progress: Some(progress),
                ..State::default()
            }
        };
        let periods = |from, until| restorable(&state(from, until), &BTreeMap::new());
        assert_eq!(periods(Some(20), Some(50)), [(10, 20), (50, 90)]);
        assert_eq!(
            [periods(Some(20), None), periods(None, Some(50))],
            [[(10, 20)], [(50, 90)]]
        );
        assert_eq!(periods(None, None), []);
        let warnings = |until, now| damage_warnings(&state(None, until), now).len();
        assert_eq!(
            [
                warnings(Some(50), 0),
                warnings(Some(50), i64::MAX),
                warnings(None, i64::MAX)
            ],
            [1, 0, 1]
        );
        let is_overdue = |hours: i64| verification_overdue(&state(None, None), hours * 60 * MINUTE).is_some();
        assert!(!is_overdue(47) && is_overdue(49));
    }
}
