//! Collects the members' reports on backups, and derives the warnings of `backup status` and `cluster health`.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_machine::time::{duration_nanos, nanos, timestamp};
use bristlecone_proto::admin::BackupStatusResponse;
use bristlecone_proto::backup::{Describe, NodeReport, State, call};
use bristlecone_storage::runtime::UnixNanos;
use futures::future::join_all;
use tokio::time::Instant;

use super::BackupAgent;
use crate::backup::format_time;
use crate::config::BackupSettings;

const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const MINUTE: UnixNanos = 60_000_000_000;
/// How long the first backup to a destination may take before it is overdue.
const FIRST_BACKUP_GRACE: UnixNanos = 60 * MINUTE;

impl BackupAgent {
    /// Returns the state of backups as this node sees it. It needs no quorum, and takes at most a second.
    pub async fn status(&self) -> BackupStatusResponse {
        let state = (*self.ctx.meta.view().backup).clone();
        let nodes = if state.target.is_some() { self.reports().await } else { BTreeMap::new() };
        let now = self.ctx.clock.wall();
        let warnings = warnings(&state, &nodes, self.settings(), now);
        BackupStatusResponse { state: Some(state), nodes, warnings, now: Some(timestamp(now)) }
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
        self.ctx.meta.view().present_members().map(|member| member.node_id).collect()
    }

    async fn reports(&self) -> BTreeMap<u64, NodeReport> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let asked = self.members().into_iter().map(|node| async move {
            Some((node, self.ask(node, call::Kind::Describe(Describe {}), deadline).await.ok()?.report?))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}

/// Returns the time up to which the newest restore point has all writes, or `None` if there is no restore point.
pub fn current_as_of(state: &State, nodes: &BTreeMap<u64, NodeReport>) -> Option<UnixNanos> {
    let saved = state.progress.as_ref().and_then(|progress| progress.point.as_ref()?.time);
    let reported = nodes.values().filter_map(|report| report.coordinator.as_ref()?.current_as_of);
    reported.chain(saved).map(|time| nanos(&time)).max()
}

/// Describes how the backups are behind their schedule, if they are. The newest restore point has all writes up to
/// `current_as_of`.
pub fn overdue(
    state: &State,
    current_as_of: Option<UnixNanos>,
    settings: BackupSettings,
    now: UnixNanos,
) -> Option<String> {
    let schedule = state.schedule?;
    let Some(current_as_of) = current_as_of else {
        let since = nanos(state.configured.as_ref()?);
        let text = || format!("backup overdue: none has finished since it was scheduled at {}", format_time(since));
        return (now.saturating_sub(since) > FIRST_BACKUP_GRACE).then(text);
    };
    let interval = if schedule.continuous { point_interval(settings) } else { duration_nanos(schedule.every.as_ref()) };
    let allowed = interval.saturating_add((interval / 2).max(MINUTE));
    let text = || format!("backup overdue: the newest restore point is from {}", format_time(current_as_of));
    (now.saturating_sub(current_as_of) > allowed).then(text)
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

fn warnings(state: &State, nodes: &BTreeMap<u64, NodeReport>, settings: BackupSettings, now: UnixNanos) -> Vec<String> {
    let Some(target) = &state.target else { return Vec::new() };
    let progress = state.progress.as_ref();
    let coordinators = || nodes.values().filter_map(|report| report.coordinator.as_ref());
    let mut warnings = Vec::from_iter(overdue(state, current_as_of(state, nodes), settings, now));
    for failure in coordinators().flat_map(|report| &report.failures) {
        let since = failure.since.as_ref().map_or(now, nanos);
        // A shorter failure, such as one during an election, has not cost a restore point yet.
        if now.saturating_sub(since) > point_interval(settings).saturating_mul(2) {
            let (step, reason) = (&failure.step, &failure.reason);
            warnings.push(format!("backup failing: {step} has failed since {}: {reason}", format_time(since)));
        }
    }
    if let Some(gap) = progress.and_then(|progress| progress.gap.as_ref()).filter(|gap| gap.until.is_none()) {
        warnings.push(format!(
            "backup gap: there are no restore points after {} until a new base is stored, because {}",
            format_time(gap.from.as_ref().map_or(0, nanos)),
            gap.reason
        ));
    }
    if nodes.values().any(|report| current_key(report) != target.key_id) {
        warnings.push(format!(
            "backup keys differ: backups use {}, but {}; start all nodes with the same --backup-key-file",
            if target.key_id.is_empty() { "no key" } else { &target.key_id },
            describe_keys(nodes)
        ));
    }
    warnings
}

fn point_interval(settings: BackupSettings) -> UnixNanos {
    UnixNanos::try_from(settings.point_interval().as_nanos()).unwrap_or(UnixNanos::MAX)
}

#[cfg(test)]
mod tests {
    use bristlecone_machine::time::duration;
    use bristlecone_proto::backup::Schedule;

    use super::*;

    #[test]
    fn a_backup_is_overdue_after_its_interval_and_a_margin() {
        let is_overdue = |continuous, point: Option<i64>, minutes: i64| {
            let schedule = Some(Schedule { every: Some(duration(600 * MINUTE)), continuous, keep: None });
            let state = State { schedule, configured: Some(timestamp(0)), ..State::default() };
            overdue(&state, point, BackupSettings::default(), minutes * MINUTE).is_some()
        };
        assert!(!is_overdue(true, Some(0), 1) && is_overdue(true, Some(0), 2));
        assert!(!is_overdue(false, Some(0), 900) && is_overdue(false, Some(0), 901));
        assert!(!is_overdue(true, None, 60) && is_overdue(true, None, 61));
        assert_eq!(overdue(&State::default(), Some(0), BackupSettings::default(), i64::MAX), None);
    }
}
