//! Collects a session's progress, errors and findings, and writes them to the record.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bristlecone_engine::metadata::migration::FINDINGS_MAX;
use bristlecone_machine::time::{nanos, timestamp};
use bristlecone_proto::migration::{Finding, Migration, Phase, Progress, finding};
use bristlecone_proto::node::migration_change::{Kind, Report};
use bristlecone_proto::record::SourceFinding;
use bristlecone_storage::runtime::UnixNanos;
use tokio::time::{Instant, sleep};

use super::session::Session;
use super::writers::Suspect;
use super::{Error, RETRY, Result};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Counting the copies scans them all, so it is followed by a pause of this multiple of its duration.
const COUNT_PAUSE_FACTOR: u32 = 20;
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(30);
/// An error is reported once it has lasted longer than an election.
const ERROR_GRACE: Duration = Duration::from_secs(3);
/// A requested cutover is given up after this long with errors, so that it does not begin when nobody expects it.
const CUTOVER_PATIENCE: Duration = Duration::from_secs(60);
/// The most findings of one origin, which leaves room for the others.
pub(super) const LIST_MAX: usize = FINDINGS_MAX / 2;
/// The most characters in a text of the record.
const TEXT_MAX: usize = 600;

/// The parts of a session that fail and recover independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Step,
    Sweep,
    Copy,
}

/// What a session has to report.
#[derive(Debug, Default)]
pub(super) struct Board {
    pub progress: Progress,
    /// From the latest check of the namespace as a whole.
    pub checked: Vec<Finding>,
    /// From the latest pass over the marks.
    pub refused: Vec<Finding>,
    /// From the latest verification.
    pub differences: Vec<Finding>,
    /// The latest write of each direct writer, the most recent first.
    pub writers: Vec<Finding>,
    /// The writes that may be direct, by their fingerprints.
    pub suspects: BTreeMap<[u64; 2], Suspect>,
    /// The latest error of each activity, and since when it has been failing.
    errors: BTreeMap<Activity, (String, Instant)>,
}

impl Board {
    /// Takes over what an earlier leader has reported.
    pub fn resume(migration: &Migration) -> Self {
        let of = |kind: finding::Kind| migration.findings.iter().filter(|it| it.kind() == kind).cloned().collect();
        Self {
            progress: migration.progress.clone().unwrap_or_default(),
            checked: of(finding::Kind::Note),
            refused: of(finding::Kind::Refused),
            differences: of(finding::Kind::Difference),
            writers: of(finding::Kind::DirectWriter),
            ..Self::default()
        }
    }

    /// Returns something that cannot move.
    pub fn refusal(&self) -> Option<&Finding> {
        self.checked.iter().chain(&self.refused).find(|finding| finding.kind() == finding::Kind::Refused)
    }

    fn error_older_than(&self, age: Duration) -> Option<String> {
        self.errors.values().find(|(_, since)| since.elapsed() >= age).map(|(error, _)| error.clone())
    }

    fn report(&self) -> Report {
        let error = self.error_older_than(ERROR_GRACE).unwrap_or_default();
        let runs_total = self.progress.runs_total.max(self.progress.runs_copied);
        let schedules_total = self.progress.schedules_total.max(self.progress.schedules_copied);
        let lists = [&self.checked, &self.refused, &self.writers, &self.differences];
        let mut findings: Vec<Finding> = lists.into_iter().flatten().cloned().collect();
        findings.sort_by_key(|finding| finding.kind);
        findings.truncate(FINDINGS_MAX);
        Report { progress: Some(Progress { error, runs_total, schedules_total, ..self.progress.clone() }), findings }
    }
}

impl Session<'_> {
    /// Reports every two seconds.
    pub async fn keep_reporting(&self) -> Infallible {
        let mut next_count = Instant::now();
        loop {
            sleep(REPORT_INTERVAL).await;
            let began = Instant::now();
            if began >= next_count && self.migration().phase() == Phase::Copying {
                self.count_copies().await;
                next_count = Instant::now() + (began.elapsed() * COUNT_PAUSE_FACTOR).min(COUNT_PAUSE_MAX);
            }
            // The meta group commits one change at a time, and a cutover must not wait for a report.
            if !self.migration().phase().pauses_writes()
                && let Err(error) = self.report().await
            {
                tracing::debug!(namespace = self.name, %error, "failed to report the progress of a migration");
            }
        }
    }

    /// Writes the progress and the findings to the record, if they have changed.
    pub async fn report(&self) -> Result<()> {
        // After a failure, the next report has the suspects checked again.
        drop(self.confirm_writers().await);
        let migration = self.migration();
        let (report, lasting_error) = {
            let board = self.board.lock();
            (board.report(), board.error_older_than(CUTOVER_PATIENCE))
        };
        if (&report.progress, &report.findings) != (&migration.progress, &migration.findings) {
            self.change(migration.attempt, Kind::Report(report)).await?;
        }
        let is_requested = migration.cutover.as_ref().is_some_and(|cutover| cutover.finished.is_none());
        match lasting_error.filter(|_| is_requested && migration.phase() == Phase::Copying) {
            Some(error) => self.change(migration.attempt, Kind::RefuseCutover(error)).await,
            None => Ok(()),
        }
    }

    /// Records that an activity has failed, or with `None` that it has succeeded.
    pub fn note(&self, activity: Activity, error: Option<&Error>) {
        let mut board = self.board.lock();
        let known = board.errors.remove(&activity);
        let Some(error) = error else { return };
        if known.is_none() {
            tracing::info!(namespace = self.name, ?activity, %error, "a step of a migration failed; will retry");
        }
        let since = known.map_or_else(Instant::now, |(_, since)| since);
        board.errors.insert(activity, (shortened(&error.to_string()), since));
    }

    /// Repeats a step of a sweep until it succeeds, so that a long sweep never has to start over.
    pub async fn retry_forever<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> T {
        loop {
            let outcome = Box::pin(attempt()).await;
            self.note(Activity::Sweep, outcome.as_ref().err());
            if let Ok(value) = outcome {
                return value;
            }
            sleep(RETRY.pause_after(1)).await;
        }
    }
}

/// Returns a finding of limited size. Only one about an event has a `time`, so the others stay equal.
pub(super) fn found(kind: finding::Kind, subject: &str, message: &str, time: Option<UnixNanos>) -> Finding {
    Finding { kind: kind.into(), subject: shortened(subject), message: shortened(message), time: time.map(timestamp) }
}

/// Returns the time of a finding about an event.
pub(super) fn time_of(finding: &Finding) -> UnixNanos {
    finding.time.as_ref().map_or(0, nanos)
}

/// Returns the problem and the remedy of what reading Temporal has found.
pub(super) fn message_of(finding: &SourceFinding) -> String {
    format!("{}. {}", finding.problem.trim_end_matches('.'), finding.remedy)
}

/// Cuts a text to the length that the record may have.
pub(super) fn shortened(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}
