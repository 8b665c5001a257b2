//! Collects a session's progress, errors and findings, and writes them to the migration's record in the metadata, where
//! `bristlecone migrate status` reads them.
//!
//! A *session* is one metadata leader's work on one migrating namespace. A *finding* is something that the operator
//! must know, such as a run that cannot be migrated. A *direct* writer or worker calls Temporal without passing through
//! this cluster.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bristlecone_engine::metadata::migration::FINDINGS_MAX;
use bristlecone_proto::migration::{self, Finding, Migration, Phase, finding};
use bristlecone_proto::node::migration_change::{Kind, Report};
use bristlecone_proto::record::SourceFinding;
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_runtime::UnixNanos;
use tokio::time::{Instant, timeout};

use super::error::Backoff;
use super::session::Session;
use super::ties::is_lost_message;
use super::writers::UnconfirmedWrite;
use super::{Error, Result};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Counting the copies scans them all, so it is followed by a pause of this multiple of its duration.
const COUNT_PAUSE_FACTOR: u32 = 20;
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A transient error is reported once it has lasted longer than an election.
const TRANSIENT_ERROR_GRACE: Duration = Duration::from_secs(3);
/// A requested cutover is refused after this long with errors, so that it does not begin when nobody expects it.
const CUTOVER_ERROR_TIMEOUT: Duration = Duration::from_secs(60);
/// The most findings in each list of [`Progress`], which leaves room in the record for the other lists.
pub(super) const LIST_MAX: usize = FINDINGS_MAX / 2;
/// The most characters in one subject, message or error in the migration's record.
const TEXT_MAX: usize = 700;

/// The parts of a session that fail and recover independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    /// The step that the migration's phase calls for.
    Step,
    /// One call of [`Session::retry_forever`]. Each has its own number, so that the success of one does not hide the
    /// error of another.
    Retry(u64),
    /// The search for direct writes after the cutover.
    Watch,
    /// The passes over the dirty markers.
    Copy,
}

/// A session's counts, findings and errors, which it writes to the migration's record.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub counts: migration::Progress,
    /// The findings of the latest check of the namespace as a whole.
    pub checked: Vec<Finding>,
    /// What the latest pass over the dirty markers could not copy.
    pub refused: Vec<Finding>,
    /// What the latest read of the namespace's settings could not copy.
    pub rejected_settings: Vec<Finding>,
    /// The ties to other namespaces.
    pub ties: Vec<Finding>,
    /// The messages of other namespaces that have reached only Temporal after the cutover.
    pub lost_messages: Vec<Finding>,
    /// The differences that the latest verification found.
    pub differences: Vec<Finding>,
    /// The latest write of each direct writer, the most recent first.
    pub writers: Vec<Finding>,
    /// The workers that poll Temporal directly, each with its latest poll, the most recent first.
    pub workers: Vec<Finding>,
    /// The steps that a cutover or its rollback could not complete.
    notes: Vec<Finding>,
    /// The writes that may be direct, by the hashes that match them with forwarded calls (see `fingerprint.rs`).
    pub unconfirmed_writes: BTreeMap<[u64; 2], UnconfirmedWrite>,
    /// The latest error of each operation, and since when the operation has been failing.
    errors: BTreeMap<Operation, (Error, Instant)>,
    /// The number of the latest [`Operation::Retry`].
    last_retry: u64,
}

/// Removes an operation's error when the operation succeeds or is canceled.
struct ErrorGuard<'a>(&'a Session<'a>, Operation);

impl Progress {
    /// Takes over what an earlier leader has reported.
    pub fn resume(migration: &Migration) -> Self {
        let of = |kind: finding::Kind| {
            migration
                .findings
                .iter()
                .filter(|finding| finding.kind() == kind)
                .cloned()
                .collect::<Vec<_>>()
        };
        // Only the notes from `add_note` have a time. The other notes come from the check of the namespace.
        let (notes, checked) = of(finding::Kind::Note)
            .into_iter()
            .partition(|note| note.time.is_some());
        let (lost_messages, writers) = of(finding::Kind::DirectWriter).into_iter().partition(is_lost_message);
        Self {
            counts: migration.progress.clone().unwrap_or_default(),
            checked,
            notes,
            workers: of(finding::Kind::DirectWorker),
            refused: of(finding::Kind::Refused),
            differences: of(finding::Kind::Difference),
            writers,
            lost_messages,
            ..Self::default()
        }
    }

    /// Returns the first finding about something that cannot be migrated.
    pub fn refusal(&self) -> Option<&Finding> {
        self.refusals().next()
    }

    /// Returns the findings about everything that cannot be migrated.
    pub fn refusals(&self) -> impl Iterator<Item = &Finding> {
        [&self.rejected_settings, &self.checked, &self.refused, &self.ties]
            .into_iter()
            .flatten()
            .filter(|finding| finding.kind() == finding::Kind::Refused)
    }

    /// Stores an operation's error. Returns whether the error is worth logging: no operation was failing before, or
    /// this is the first permanent error.
    fn add_error(&mut self, operation: Operation, error: &Error) -> bool {
        let is_news = self.errors.is_empty() || (!error.is_transient() && self.permanent_error().is_none());
        let since = self
            .errors
            .get(&operation)
            .map_or_else(Instant::now, |(_, since)| *since);
        self.errors.insert(operation, (error.clone(), since));
        is_news
    }

    fn permanent_error(&self) -> Option<&Error> {
        self.errors
            .values()
            .map(|(error, _)| error)
            .find(|error| !error.is_transient())
    }

    pub fn error_older_than(&self, age: Duration) -> Option<&Error> {
        self.errors
            .values()
            .find(|(_, since)| since.elapsed() >= age)
            .map(|(error, _)| error)
    }

    fn report(&self) -> Report {
        let error = self
            .permanent_error()
            .or_else(|| self.error_older_than(TRANSIENT_ERROR_GRACE));
        let counts = migration::Progress {
            error: error.map_or_default(|error| shortened(&error.to_string())),
            runs_total: self.counts.runs_total.max(self.counts.runs_copied),
            schedules_total: self.counts.schedules_total.max(self.counts.schedules_copied),
            ..self.counts.clone()
        };
        let lists = [
            &self.rejected_settings,
            &self.checked,
            &self.refused,
            &self.ties,
            &self.lost_messages,
            &self.writers,
            &self.workers,
            &self.differences,
            &self.notes,
        ];
        // Two lists can have the same finding: a sweep and a pass may both fail to read a deployment, for example.
        let mut findings: Vec<Finding> = Vec::new();
        for finding in lists.into_iter().flatten() {
            if !findings.contains(finding) {
                findings.push(finding.clone());
            }
        }
        findings.sort_by_key(|finding| {
            (
                finding.kind() == finding::Kind::Note,
                finding.kind,
                finding.time.is_none(),
            )
        });
        findings.truncate(FINDINGS_MAX);
        Report {
            progress: Some(counts),
            findings,
        }
    }
}

impl Session<'_> {
    /// Reports every two seconds, and immediately after a new permanent error.
    pub async fn keep_reporting(&self) -> Infallible {
        let mut next_count = Instant::now();
        loop {
            let is_periodic = timeout(REPORT_INTERVAL, self.report_due.notified()).await.is_err();
            let began = Instant::now();
            if is_periodic && began >= next_count && self.migration().phase() == Phase::Copying {
                self.count_copies().await;
                next_count = Instant::now() + (began.elapsed() * COUNT_PAUSE_FACTOR).min(COUNT_PAUSE_MAX);
            }
            // The meta group commits one change at a time, and a cutover must not wait for a report. So nothing is
            // reported while writes are paused.
            if !self.migration().phase().pauses_writes()
                && let Err(error) = self.report().await
            {
                tracing::debug!(namespace = self.name, %error, "failed to report the progress of a migration");
            }
        }
    }

    /// Writes the progress and the findings to the record, if they have changed.
    pub async fn report(&self) -> Result<()> {
        // If this fails, the writes stay unconfirmed until the next report.
        drop(self.confirm_writers().await);
        self.update_ties();
        let migration = self.migration();
        let (report, lasting_error) = {
            let mut progress = self.progress.lock();
            progress.counts.nexus_endpoints = self.names.endpoints();
            (
                progress.report(),
                progress.error_older_than(CUTOVER_ERROR_TIMEOUT).map(Error::to_string),
            )
        };
        if (&report.progress, &report.findings) != (&migration.progress, &migration.findings) {
            self.change(migration.attempt, Kind::Report(report)).await?;
        }
        let is_requested = migration
            .cutover
            .as_ref()
            .is_some_and(|cutover| cutover.finished.is_none());
        if is_requested
            && migration.phase() == Phase::Copying
            && let Some(error) = lasting_error
        {
            self.change(migration.attempt, Kind::RefuseCutover(shortened(&error)))
                .await?;
        }
        Ok(())
    }

    /// Adds a note for the operator, and logs it. The note replaces an earlier note about the same subject.
    pub fn add_note(&self, subject: &str, message: &str) {
        let note = new_finding(finding::Kind::Note, subject, message, Some(self.ctx.clock.wall()));
        tracing::warn!(
            namespace = self.name,
            subject = note.subject,
            note = note.message,
            "a migration needs attention"
        );
        let notes = &mut self.progress.lock().notes;
        notes.retain(|known| known.subject != note.subject);
        notes.insert(0, note);
        notes.truncate(LIST_MAX);
    }

    /// Records that an operation has failed, or with `None` that it has succeeded.
    pub fn record_outcome(&self, operation: Operation, error: Option<&Error>) {
        let mut progress = self.progress.lock();
        match error {
            None => drop(progress.errors.remove(&operation)),
            Some(error) if !progress.add_error(operation, error) => {}
            Some(error) if error.is_transient() => {
                tracing::info!(namespace = self.name, ?operation, %error, "a step of a migration failed; will retry");
            }
            Some(error) => {
                tracing::warn!(namespace = self.name, ?operation, %error, "a migration is blocked by an error");
                self.report_due.notify_one();
            }
        }
    }

    /// Repeats a step until it succeeds, so that a long sweep never has to start over. After a permanent error, this
    /// waits for the operator to fix the cause; see [`Backoff`].
    pub async fn retry_forever<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> T {
        let guard = self.begin_retries();
        let mut backoff = Backoff::new();
        loop {
            let error = match Box::pin(attempt()).await {
                Ok(value) => return value,
                Err(error) => error,
            };
            self.record_outcome(guard.1, Some(&error));
            backoff.pause(&error).await;
        }
    }

    fn begin_retries(&self) -> ErrorGuard<'_> {
        let mut progress = self.progress.lock();
        progress.last_retry += 1;
        ErrorGuard(self, Operation::Retry(progress.last_retry))
    }
}

impl Drop for ErrorGuard<'_> {
    fn drop(&mut self) {
        self.0.record_outcome(self.1, None);
    }
}

/// Returns a finding of limited size. Only findings about an event have a `time`. The other findings stay equal from
/// one report to the next, and so cause no write.
pub(super) fn new_finding(kind: finding::Kind, subject: &str, message: &str, time: Option<UnixNanos>) -> Finding {
    Finding {
        kind: kind.into(),
        subject: shortened(subject),
        message: shortened(message),
        time: time.map(timestamp),
        name: String::new(),
    }
}

/// Converts a blocker or a warning from the `source` module.
pub(super) fn finding_of(found: &SourceFinding) -> Finding {
    let kind = if found.is_blocking {
        finding::Kind::Refused
    } else {
        finding::Kind::Note
    };
    // Shorten the problem, so that the remedy is never cut off.
    let room = TEXT_MAX.saturating_sub(found.remedy.chars().count() + "; ".len());
    let fitting = SourceFinding {
        problem: found.problem.chars().take(room).collect(),
        ..found.clone()
    };
    Finding {
        name: found.kind.clone(),
        ..new_finding(kind, &found.subject, &message_of(&fitting), None)
    }
}

/// Returns the time of a finding about an event, or 0 for any other finding.
pub(super) fn time_of(finding: &Finding) -> UnixNanos {
    finding.time.as_ref().map_or(0, nanos)
}

/// Joins the problem and the remedy of a finding from the `source` module into one message.
pub(super) fn message_of(finding: &SourceFinding) -> String {
    format!("{}; {}", finding.problem.trim_end_matches('.'), finding.remedy)
}

/// Cuts a text to the length that the record may have.
pub(super) fn shortened(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(progress: &Progress) -> String {
        progress.report().progress.unwrap().error
    }

    #[tokio::test(start_paused = true)]
    async fn a_transient_error_is_shown_once_it_lasts_and_a_permanent_one_at_once() {
        let mut progress = Progress::default();
        let down = Error::Transient("down".into());
        assert!(progress.add_error(Operation::Step, &down));
        assert_eq!(shown(&progress), "");
        tokio::time::advance(TRANSIENT_ERROR_GRACE).await;
        assert!(!progress.add_error(Operation::Step, &down));
        assert_eq!(shown(&progress), "down");

        let denied = Error::Permanent("denied".into());
        assert!(progress.add_error(Operation::Copy, &denied));
        assert!(!progress.add_error(Operation::Retry(1), &denied));
        assert_eq!(shown(&progress), "denied");
    }

    #[test]
    fn a_full_report_keeps_the_blockers() {
        let list = |kind| {
            let numbered = |number| new_finding(kind, &format!("workflow {number}"), "", None);
            (0..LIST_MAX).map(numbered).collect()
        };
        let progress = Progress {
            checked: list(finding::Kind::Note),
            refused: list(finding::Kind::Refused),
            writers: list(finding::Kind::DirectWriter),
            ..Progress::default()
        };
        assert_eq!(
            progress.report().findings,
            [progress.refused, progress.writers].concat()
        );
    }
}
