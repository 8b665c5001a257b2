//! `bristlecone backup status`: shows the backup settings, the restorable times, and any problems.
//!
//! `backup run` and `backup schedule` use the same view of the status. A *run* is one requested or scheduled backup.

use bristlecone_backup::agent::restorable;
use bristlecone_backup::format_time;
use bristlecone_engine::metadata::backup::{full_interval, is_key_needed, verify_interval};
use bristlecone_proto::admin::{BackupStatusRequest, BackupStatusResponse};
use bristlecone_proto::backup::{BaseProgress, GroupProgress, Pass, PointSummary};
use bristlecone_proto::time::nanos;
use bristlecone_storage::state::keys::slot_of_key;
use indicatif::{HumanBytes, HumanCount};
use prost_types::Timestamp;
use serde::Serialize;
use serde_json::json;

use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::output::{print_json, print_line};

const SECOND: i64 = 1_000_000_000;

/// The state of backups, in the form of the JSON output. Times are in RFC 3339.
#[derive(Debug, Serialize)]
pub(super) struct StatusView {
    #[serde(flatten)]
    pub settings: SettingsView,
    /// The node that coordinates backups, if it responded.
    coordinator: Option<u64>,
    /// The newest usable restore point has everything that was acknowledged before this time.
    current_as_of: Option<String>,
    age_seconds: Option<i64>,
    /// The periods that have usable restore points, oldest first.
    restorable: Vec<PeriodView>,
    last_verified: Option<String>,
    /// How far an unfinished verification or prune has read its current base.
    verifying: Option<ReadBackView>,
    pruning: Option<ReadBackView>,
    newest_point: Option<String>,
    pub last_run: Option<PointView>,
    /// A requested run is not finished yet.
    run_pending: bool,
    pub upload: Option<UploadView>,
    /// The most bytes of Raft log that any node is keeping because they have not been backed up yet.
    pub unshipped_bytes: u64,
    last_gap: Option<GapView>,
    last_pruned: Option<String>,
    /// The encryption keys that were replaced, oldest first.
    old_keys: Vec<OldKeyView>,
    /// The steps whose latest attempt failed, however briefly.
    failures: Vec<String>,
    warnings: Vec<String>,
    #[serde(skip)]
    pub finished_run: u64,
    #[serde(skip)]
    pub cancelled_run: u64,
    /// The size of the objects written since the last run.
    #[serde(skip)]
    pub stored_bytes: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct SettingsView {
    destination: Option<String>,
    key_id: Option<String>,
    every_seconds: Option<i64>,
    continuous: bool,
    keep_seconds: Option<i64>,
    full_every_seconds: Option<i64>,
    verify_every_seconds: Option<i64>,
}

#[derive(Debug, Serialize)]
struct PeriodView {
    from: String,
    until: String,
}

/// The restore point of a run.
#[derive(Debug, Serialize)]
pub(super) struct PointView {
    pub id: String,
    pub time: String,
    base: String,
    /// A base was stored since the previous run.
    full: bool,
    /// The size of the objects written since the previous run.
    stored_bytes: u64,
}

/// A base that is being stored.
#[derive(Debug, Serialize)]
pub(super) struct UploadView {
    base: String,
    pub percent: u64,
    pub rows: u64,
    pub row_bytes: u64,
}

#[derive(Debug, Serialize)]
struct OldKeyView {
    id: String,
    /// A stored restore point may need the key.
    needed: bool,
    /// The time of the first restore point that does not need the key, once there is such a point.
    needed_before: Option<String>,
}

#[derive(Debug, Serialize)]
struct GapView {
    from: Option<String>,
    until: Option<String>,
    reason: String,
}

pub(super) async fn run(target: &Target) -> anyhow::Result<Outcome> {
    let status = fetch(target).await?;
    match target.output {
        Output::Json => print_json(&json!(status)),
        Output::Table => print_line(status.describe()),
    }
    let is_protected = status.settings.destination.is_some() && status.warnings.is_empty();
    Ok(if is_protected {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}

pub(super) async fn fetch(target: &Target) -> anyhow::Result<StatusView> {
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    Ok(StatusView::new(
        admin
            .backup_status(BackupStatusRequest {})
            .await
            .map_err(rpc_error)?
            .into_inner(),
    ))
}

#[derive(Debug, Serialize)]
struct ReadBackView {
    intact_groups: usize,
    groups: u32,
}

impl ReadBackView {
    fn new(pass: Pass) -> Option<Self> {
        pass.read.last().map(|read| Self {
            intact_groups: read.intact_groups.len(),
            groups: read.groups,
        })
    }
}

impl StatusView {
    pub fn new(response: BackupStatusResponse) -> Self {
        let BackupStatusResponse {
            state,
            nodes,
            warnings,
            now,
        } = response;
        let state = state.unwrap_or_default();
        let periods = restorable(&state, &nodes);
        let full_every_seconds = full_interval(&state).map(|nanos| nanos / SECOND);
        let verify_every_seconds = state.target.as_ref().map(|_| verify_interval(&state) / SECOND);
        let progress = state.progress.unwrap_or_default();
        let coordinator = nodes
            .iter()
            .find_map(|(node, report)| Some((*node, report.coordinator.as_ref()?)));
        let current_as_of = periods.last().map(|(_, until)| *until);
        let period = |(from, until)| PeriodView {
            from: format_time(from),
            until: format_time(until),
        };
        let failures = coordinator.iter().flat_map(|(_, report)| &report.failures);
        let old_keys = progress.retired_keys.iter().map(|key| OldKeyView {
            id: key.id.clone(),
            needed: is_key_needed(&progress, key),
            needed_before: key.needed_before.map(time),
        });
        Self {
            old_keys: old_keys.collect(),
            settings: SettingsView {
                key_id: state
                    .target
                    .as_ref()
                    .map(|target| target.key_id.clone())
                    .filter(|id| !id.is_empty()),
                destination: state.target.map(|target| target.uri),
                every_seconds: state
                    .schedule
                    .and_then(|schedule| schedule.every)
                    .map(|every| every.seconds),
                continuous: state.schedule.is_some_and(|schedule| schedule.continuous),
                keep_seconds: state
                    .schedule
                    .and_then(|schedule| schedule.keep)
                    .map(|keep| keep.seconds),
                full_every_seconds,
                verify_every_seconds,
            },
            coordinator: coordinator.map(|(node, _)| node),
            current_as_of: current_as_of.map(format_time),
            age_seconds: now
                .zip(current_as_of)
                .map(|(now, then)| (now.seconds - then / SECOND).max(0)),
            restorable: periods.into_iter().map(period).collect(),
            last_verified: progress
                .verification
                .and_then(|verification| verification.finished)
                .map(time),
            verifying: progress.verifying.and_then(ReadBackView::new),
            pruning: progress.pruning.and_then(ReadBackView::new),
            newest_point: progress.point.map(|point| point.id),
            last_run: progress.run_point.map(PointView::new),
            run_pending: state.requested_run > progress.finished_run.max(state.cancelled_run),
            upload: progress.upload.map(UploadView::new),
            unshipped_bytes: nodes.values().map(|report| report.unshipped_bytes).max().unwrap_or(0),
            last_gap: (progress.gap).map(|gap| GapView {
                from: gap.from.map(time),
                until: gap.until.map(time),
                reason: gap.reason,
            }),
            last_pruned: progress.pruned.map(time),
            failures: failures
                .map(|failure| format!("{}: {}", failure.step, failure.reason))
                .collect(),
            warnings: warnings.into_iter().map(|warning| warning.text).collect(),
            finished_run: progress.finished_run,
            cancelled_run: state.cancelled_run,
            stored_bytes: progress.stored_bytes,
        }
    }

    /// Returns why the backup is not advancing at the moment, if it is not.
    pub fn problem(&self) -> Option<String> {
        let no_coordinator = || {
            self.coordinator
                .is_none()
                .then(|| "no node is coordinating the backup".to_string())
        };
        self.failures.first().cloned().or_else(no_coordinator)
    }

    fn describe(&self) -> String {
        let mut lines = vec![self.settings.describe()];
        let warnings = self.warnings.iter().map(|warning| format!("warning: {warning}"));
        if self.settings.destination.is_none() {
            lines.extend(warnings);
            return lines.join("\n");
        }
        let periods: Vec<String> = self
            .restorable
            .iter()
            .map(|period| format!("{} to {}", period.from, period.until))
            .collect();
        let spacing = if self.settings.continuous {
            ""
        } else {
            ", at the time of each backup"
        };
        lines.push(match self.age_seconds {
            Some(age) => format!(
                "Restorable:  {} ({age} s ago){spacing}",
                periods.join("\n             ")
            ),
            None => "Restorable:  nothing".to_string(),
        });
        lines.push(format!(
            "Last check:  {}",
            self.last_verified.as_deref().unwrap_or("none yet")
        ));
        for (label, pass) in [("Verifying:  ", &self.verifying), ("Pruning:    ", &self.pruning)] {
            lines.extend(
                pass.iter()
                    .map(|read| format!("{label} {} of {} groups read", read.intact_groups, read.groups)),
            );
        }
        if let Some(run) = &self.last_run {
            lines.push(format!("Last run:    {} ({})", run.id, run.describe_size()));
        }
        if let Some(UploadView {
            percent,
            rows,
            row_bytes,
            ..
        }) = self.upload
        {
            lines.push(format!(
                "New base:    {percent}%, {} rows, {}",
                HumanCount(rows),
                HumanBytes(row_bytes)
            ));
        } else if self.run_pending {
            lines.push("Running:     storing the log".to_string());
        }
        lines.push(format!(
            "Kept log:    up to {} per node",
            HumanBytes(self.unshipped_bytes)
        ));
        if let Some(GapView {
            from: Some(from),
            until: Some(until),
            reason,
        }) = &self.last_gap
        {
            lines.push(format!("Last gap:    {from} to {until}, because {reason}"));
        }
        lines.extend(self.old_keys.iter().map(
            |OldKeyView {
                 id,
                 needed,
                 needed_before,
             }| {
                match (needed, needed_before) {
                    (false, _) => {
                        format!("Old key:     {id} can be removed: no restore point in this destination needs it")
                    }
                    (true, Some(time)) => {
                        format!("Old key:     {id} is needed until the points before {time} are pruned")
                    }
                    (true, None) => {
                        format!("Old key:     {id} is needed by the newest point, until a new base is stored")
                    }
                }
            },
        ));
        lines.extend(warnings);
        lines.join("\n")
    }
}

impl SettingsView {
    pub fn describe(&self) -> String {
        let Some(destination) = &self.destination else {
            return "Backups are off. The node setting --backup-to turns them on. A restored cluster continues its \
                    backups after `bristlecone cluster take-over`."
                .to_owned();
        };
        let encryption = self
            .key_id
            .as_ref()
            .map_or("not encrypted".to_string(), |id| format!("key {id}"));
        let schedule = self
            .every_seconds
            .map_or("none; backups run on request".to_string(), |every| {
                let continuous = if self.continuous { "continuous, and " } else { "" };
                let kept = self
                    .keep_seconds
                    .map_or("until pruned manually".to_string(), |seconds| {
                        format!("for {}", period(seconds))
                    });
                let [full, verify] =
                    [self.full_every_seconds, self.verify_every_seconds].map(|seconds| period(seconds.unwrap_or(0)));
                format!(
                    "{continuous}every {}; full every {full}; verified every {verify}; kept {kept}",
                    period(every)
                )
            });
        format!("Destination: {destination} ({encryption})\nSchedule:    {schedule}")
    }
}

impl PointView {
    fn new(point: PointSummary) -> Self {
        let PointSummary {
            id,
            time: at,
            base_id,
            has_new_base,
            stored_bytes,
        } = point;
        Self {
            id,
            time: at.map_or_default(time),
            base: base_id,
            full: has_new_base,
            stored_bytes,
        }
    }

    pub fn describe_size(&self) -> String {
        format!(
            "{}, {}",
            if self.full { "full" } else { "incremental" },
            HumanBytes(self.stored_bytes)
        )
    }
}

impl UploadView {
    fn new(upload: BaseProgress) -> Self {
        let (done, all) = upload
            .groups
            .values()
            .map(slots_done)
            .fold((0, 0), |(done, all), (group_done, group_all)| {
                (done + group_done, all + group_all)
            });
        Self {
            base: upload.id,
            percent: 100 * done / all.max(1),
            rows: upload.rows,
            row_bytes: upload.row_bytes,
        }
    }
}

/// Returns how many of a group's slots are stored, and how many it has. Rows are spread evenly over the slots, so the
/// ratio measures the upload's progress.
fn slots_done(group: &GroupProgress) -> (u64, u64) {
    let extent = group.start.and_then(|start| start.extent).unwrap_or_default();
    let all = extent.end_slot.saturating_sub(extent.first_slot);
    let next = slot_of_key(&group.next_key).map_or(0, u32::from);
    let done = if group.is_complete {
        all
    } else {
        next.saturating_sub(extent.first_slot).min(all)
    };
    (done.into(), all.into())
}

fn time(at: Timestamp) -> String {
    format_time(nanos(&at))
}

/// Formats a duration in the largest unit that divides it evenly.
fn period(seconds: i64) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "m")];
    let (length, unit) = units
        .into_iter()
        .find(|(length, _)| seconds % length == 0)
        .unwrap_or((1, "s"));
    format!("{}{unit}", seconds / length)
}
