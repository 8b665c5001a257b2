//! The *cutover*, which makes this cluster the owner of a namespace that it has been copying from Temporal. The session
//! runs it after the operator has requested it and a *sweep* (a pass over Temporal's listings) has compared both sides.
//!
//! An attempt pauses Temporal's schedules (`Preparing`), waits for forwarded polls to end (`Draining`), makes client
//! writes wait (`Paused`), and stops the shards from accepting dirty markers from the migration proxy (`Sealed`). It
//! then copies the last changes and commits (`Watching`). If a step fails, the migration rolls back to `Copying`.
//!
//! # Contract
//! The cutover commits only after a listing of the dirty markers has come back empty. That listing must begin after
//! every shard is sealed, and while nothing is being copied. Safety depends on nothing else: the other steps only
//! shorten the pause, or let forwarded calls finish before the shards would refuse their markers.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_proto::Required;
use bristlecone_proto::migration::{AskMigrationProxy, Migration, Phase, Verification};
use bristlecone_proto::node::migration_change::{Advance, Kind};
use bristlecone_proto::time::{duration_nanos, nanos, timestamp};
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::planted;
use futures::future::join;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::copier::{Pass, Urgency};
use super::report::{Progress, shortened, time_of};
use super::schedules::Schedules;
use super::session::{LAG_NANOS_MAX, Session};
use super::sweep::{Compared, Expect};
use super::{Error, Result, call_deadline};
use crate::source::{Listing, Metadata, STALL_TIME, Source};

/// A cutover fails once changes of leader have interrupted this many attempts.
const ATTEMPTS_MAX: u32 = 4;
/// How long pausing the schedules and catching up may take.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(300);
/// If the copy has not caught up after this many passes, the cutover fails.
const CATCH_UP_PASSES_MAX: usize = 10;
/// How long to wait for forwarded polls to end.
const POLLS_TIMEOUT: Duration = Duration::from_secs(6);
/// How long to wait afterwards for the workflow tasks that cannot be copied while they run.
const TASKS_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for writes in flight.
const WRITES_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before an unsettled entity is read again.
const SETTLE_PAUSE: Duration = Duration::from_millis(30);
/// Like [`SETTLE_PAUSE`], but before the cutover begins, when no application is waiting.
const STALL_CHECK_PAUSE: Duration = Duration::from_millis(200);
/// The most entities that the reason for a failure names.
const NAMED_MAX: usize = 3;
/// Timed-out runs are listed before the pause, and again during it. The two listings overlap by this much: a minute.
const TIMEOUTS_OVERLAP_NANOS: i64 = 60_000_000_000;
/// A cutover from an untested release needs a verification that ended at most this long before its sweep: an hour.
const VERIFICATION_AGE_NANOS_MAX: i64 = 3_600_000_000_000;

/// One attempt at a cutover.
struct Attempt<'a> {
    session: &'a Session<'a>,
    number: u64,
    pause_max: Duration,
    quiet: QuietPeriod,
    /// When the sweep before this attempt began.
    compared: UnixNanos,
}

/// The period in which a *direct* write, meaning one that reached Temporal without passing through this cluster, blocks
/// a cutover.
#[derive(Debug, Clone, Copy)]
struct QuietPeriod {
    /// The value of `--quiet-for`.
    length: Duration,
    /// When the period began, which is `length` before the cutover's sweep. The period lasts until the commit.
    since: UnixNanos,
    /// The operator has declared the direct workers stopped.
    ignores_workers: bool,
}

/// Why the pause is still going on. The error for a pause that takes too long reports this.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Delay {
    /// This step is in progress.
    Step(String),
    /// Calls fail, so a longer pause would not help.
    Failure(String),
}

/// A kind of forwarded calls that a cutover waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Calls {
    Polls,
    Writes,
}

impl Session<'_> {
    /// Attempts the requested cutover. Returns the reason if the attempt failed and must be rolled back, and `None` if
    /// it committed or never began.
    pub async fn cut_over(&self, compared: Compared) -> Result<Option<String>> {
        let Compared { request, began } = compared;
        let pause_max = request.pause_max.required("Cutover.pause_max")?;
        let quiet_length = request.quiet.required("Cutover.quiet")?;
        let quiet = QuietPeriod {
            length: quiet_length.try_into().unwrap_or(Duration::ZERO),
            since: began.saturating_sub(duration_nanos(Some(&quiet_length))),
            ignores_workers: request.ignores_direct_workers,
        };

        let settled = self.await_progress().await;
        let confirmed = settled.and(self.confirm_all_writers().await);
        let supported = self.check_release(&self.source().await?, began);
        self.report().await?;

        let migration = self.migration();
        if migration
            .cutover
            .as_ref()
            .is_none_or(|cutover| cutover.number != request.number || cutover.finished.is_some())
        {
            return Ok(None);
        }
        if let Err(error) = supported.and(confirmed).and_then(|()| self.check_blockers(quiet)) {
            return self
                .change(migration.attempt, Kind::RefuseCutover(shortened(&error.to_string())))
                .await
                .map(|()| None);
        }

        self.advance(migration.attempt, Phase::Copying, Phase::Preparing, String::new())
            .await?;
        let attempt = Attempt {
            session: self,
            // Entering `Preparing` has incremented the attempt.
            number: migration.attempt + 1,
            pause_max: pause_max.try_into().unwrap_or(Duration::ZERO),
            quiet,
            compared: began,
        };
        Ok(attempt.run().await.err().map(|error| error.to_string()))
    }

    /// Returns the migration to the phase `Copying`. `failure` is why the attempt failed, or `None` if an earlier
    /// leader began the attempt. In that case the cutover is tried again, up to [`ATTEMPTS_MAX`] times.
    pub async fn roll_back(&self, migration: &Migration, failure: Option<String>) -> Result<()> {
        let is_last = migration
            .cutover
            .as_ref()
            .is_some_and(|cutover| cutover.attempts >= ATTEMPTS_MAX);
        let interrupted = is_last.then(|| format!("{ATTEMPTS_MAX} attempts were interrupted by a change of leader"));
        let failure = shortened(&failure.or(interrupted).unwrap_or_default());
        tracing::info!(namespace = self.name, reason = failure, "rolling back a cutover");
        self.advance(migration.attempt, migration.phase(), Phase::Copying, failure)
            .await
    }

    /// Commits the next phase.
    pub async fn advance(&self, attempt: u64, from: Phase, to: Phase, failure: String) -> Result<()> {
        tracing::info!(
            namespace = self.name,
            phase = to.label(),
            "advancing a migration to its next phase"
        );
        self.change(
            attempt,
            Kind::Advance(Advance {
                from: from.into(),
                to: to.into(),
                failure,
            }),
        )
        .await
    }

    /// Copies until every unsettled workflow has made progress, or something turns out to be impossible to migrate.
    /// Fails if a copy keeps failing.
    async fn await_progress(&self) -> Result<()> {
        let mut first = None;
        loop {
            let failure = self.pass(Urgency::Urgent).await.map_or_else(Some, |pass| pass.failure);
            let first = *first.get_or_insert_with(Instant::now);
            match failure {
                Some(error) if !error.is_transient() || first.elapsed() >= STALL_TIME => return Err(error),
                None if !self.stalls.lock().has_waited_since(first) || self.progress.lock().refusal().is_some() => {
                    return Ok(());
                }
                Some(_) | None => sleep(STALL_CHECK_PAUSE).await,
            }
        }
    }

    /// Fails unless Temporal's release is a tested one, or the operator has accepted it and verified the copy.
    /// `compared` is when the cutover's sweep began.
    fn check_release(&self, source: &Source, compared: UnixNanos) -> Result<()> {
        source.check_server()?;
        if !source.is_accepted_untested() {
            return Ok(());
        }
        let version = source.version();
        match verification_problem(self.migration().verification.as_ref(), version, compared) {
            Some(problem) => Err(Error::Permanent(format!(
                "Temporal {version} is newer than the tested releases, and {problem}; run `bristlecone migrate verify` \
                 until it passes, and cut over within an hour"
            ))),
            None => Ok(()),
        }
    }

    fn check_blockers(&self, quiet: QuietPeriod) -> Result<()> {
        self.update_ties();
        first_blocker(&self.progress.lock(), quiet).map_or(Ok(()), Err)
    }
}

impl Attempt<'_> {
    /// Runs from `Preparing` to the commit.
    async fn run(&self) -> Result<()> {
        let began = self.session.ctx.clock.wall();
        // Each timeout only borrows its step's future, so that the future outlives the timeout. Dropping the future
        // clears the error that it recorded, and the timeout's message needs that error.
        {
            let mut prepare = Box::pin(self.prepare());
            timeout_at(Instant::now() + PREPARE_TIMEOUT, &mut prepare)
                .await
                .map_err(|_| {
                    let reason = self.failure().map_or_default(|failure| format!(": {failure}"));
                    Error::Transient(format!(
                        "Temporal's schedules could not be paused and copied in time{reason}"
                    ))
                })??;
        }

        self.advance(Phase::Preparing, Phase::Draining).await?;
        self.drain().await;
        self.session.check_blockers(self.quiet)?;

        let step = Mutex::new(Delay::Step("this cluster's metadata was being committed".into()));
        let mut pause = Box::pin(self.pause(began, &step));
        timeout_at(Instant::now() + self.pause_max, &mut pause)
            .await
            .map_err(|_| {
                let delay = match self.failure() {
                    Some(failure) => Delay::Failure(failure),
                    None => step.lock().clone().awaiting(&self.session.copying.lock()),
                };
                too_slow(self.pause_max, &delay)
            })??;

        self.advance(Phase::Sealed, Phase::Watching).await
    }

    /// Pauses the schedules, and copies until a pass over the dirty markers is empty or takes less than half of
    /// `--max-pause`.
    async fn prepare(&self) -> Result<()> {
        let session = self.session;
        let since = self.compared.saturating_sub(LAG_NANOS_MAX);
        self.copy_since(Listing::TimedOutSince, since).await;

        session.begin_handover().await?;
        session.mark_schedules_dirty(Schedules::All).await;
        session.retry_forever(|| session.pass(Urgency::Urgent)).await;
        // A schedule remembers only its last ten runs, so find the earlier runs with a listing.
        self.copy_since(Listing::ScheduledSince, since).await;
        // Copy all deployments, which the empty name selects. From here on, only dirty deployments are read, so the
        // pause does not grow with the number of deployments.
        let (_, blockers) = session
            .retry_forever(|| session.copy_metadata(Metadata::Deployment("")))
            .await;
        if let Some(blocker) = blockers.into_iter().next() {
            return Err(Error::Refused(blocker));
        }

        for _ in 0..CATCH_UP_PASSES_MAX {
            let began = Instant::now();
            let pass = session.retry_forever(|| session.pass(Urgency::Urgent)).await;
            session.check_blockers(self.quiet)?;
            if pass.markers == 0 || began.elapsed() < self.pause_max / 2 {
                return Ok(());
            }
        }
        Err(too_slow(
            self.pause_max,
            &Delay::Step("workflows change faster than they can be copied".into()),
        ))
    }

    /// Copies the runs of a listing that begins at `since`, except for those that `--closed-within` excludes.
    async fn copy_since(&self, listing: fn(prost_types::Timestamp) -> Listing, since: UnixNanos) {
        let since = timestamp(since.max(self.session.closed_since()));
        self.session
            .copy_listed(listing(since), BTreeSet::new(), Expect::SomeCopied)
            .await;
    }

    /// Keeps copying while it waits for the forwarded polls to end. Then waits for the workflow tasks that cannot be
    /// copied while they run.
    async fn drain(&self) {
        let keep_copying = async {
            loop {
                self.copy_until_settled().await;
                sleep(SETTLE_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = self.await_calls(Calls::Polls, POLLS_TIMEOUT) => {}
            () = keep_copying => {}
        }
        // Best effort: the pause copies whatever remains.
        let _ = timeout_at(Instant::now() + TASKS_TIMEOUT, self.copy_until_settled()).await;
    }

    /// Makes passes until one leaves no entity unsettled.
    async fn copy_until_settled(&self) {
        while !self
            .session
            .pass(Urgency::Urgent)
            .await
            .is_ok_and(|pass| pass.blocker.is_none())
        {
            sleep(SETTLE_PAUSE).await;
        }
    }

    /// Makes writes wait, seals the shards, and copies what is left. `prepared` is when this attempt began. Keeps
    /// `delay` set to what the pause is waiting for.
    async fn pause(&self, prepared: UnixNanos, delay: &Mutex<Delay>) -> Result<()> {
        let session = self.session;
        self.advance(Phase::Draining, Phase::Paused).await?;
        self.await_calls(Calls::Writes, WRITES_TIMEOUT.min(self.pause_max / 4))
            .await;
        self.advance(Phase::Paused, Phase::Sealed).await?;

        // The migration proxy acknowledges a change of the namespace's settings only if the migration is not yet sealed
        // afterwards. This refresh comes after the seal, so it reads every acknowledged change.
        let fence = || async {
            if planted!(CutoverNotFenced) {
                return Ok(());
            }
            Ok(session.ctx.data.fence_shards(&session.id, call_deadline()).await?)
        };
        let refresh = async {
            *delay.lock() = Delay::Step("Temporal had not responded".into());
            let source = session.retry_forever(|| session.refresh()).await;
            // A client may have seen in a listing that a run timed out. Listings add no dirty markers, so copy such
            // runs explicitly.
            self.copy_since(Listing::TimedOutSince, prepared.saturating_sub(TIMEOUTS_OVERLAP_NANOS))
                .await;
            *delay.lock() = Delay::Step("a shard of this cluster had not responded".into());
            // Temporal may have been upgraded since the sweep.
            session.check_release(&source, self.compared)?;
            session.check_handover(&source)
        };
        join(session.retry_forever(fence), refresh).await.1?;

        *delay.lock() = Delay::Step("the last changes were being read from Temporal".into());
        session.retry_forever(|| session.mark_receivers_dirty()).await;
        self.copy_until_clean(delay).await?;

        // No sender is outdated any more, so the latest signals can be traced too.
        session.names.ties().set_senders_read(session.ctx.clock.wall());
        session.check_blockers(self.quiet)
    }

    async fn copy_until_clean(&self, delay: &Mutex<Delay>) -> Result<()> {
        // One empty listing is not enough. A deposed leader may add a marker in a shard that was already listed, and
        // then clear a marker in a shard that was not listed yet. So wait for two empty listings in a row.
        let mut empty_listings = 0;
        while empty_listings < 2 {
            let outcome = self.session.pass(Urgency::Urgent).await;
            empty_listings = if outcome.as_ref().is_ok_and(|pass| pass.markers == 0) {
                empty_listings + 1
            } else {
                0
            };

            let is_blocked = !outcome.as_ref().is_ok_and(|pass| pass.blocker.is_none());
            *delay.lock() = Delay::after(outcome);
            self.session.check_blockers(self.quiet)?;
            if is_blocked {
                sleep(SETTLE_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Waits until the running nodes have no forwarded calls of this kind in flight, or until `timeout` has passed.
    async fn await_calls(&self, calls: Calls, timeout: Duration) {
        let ask = AskMigrationProxy {
            namespace_id: self.session.id.clone(),
            meta_index: self.session.ctx.meta.view().index,
            awaits_polls: calls == Calls::Polls,
            awaits_writes: calls == Calls::Writes,
            writers: Vec::new(),
        };
        self.session.ask_proxies(ask, timeout).await;
    }

    /// Commits the next phase. The change is idempotent, so it is retried once after a failure.
    async fn advance(&self, from: Phase, to: Phase) -> Result<()> {
        match self.session.advance(self.number, from, to, String::new()).await {
            Ok(()) => Ok(()),
            Err(_) => self.session.advance(self.number, from, to, String::new()).await,
        }
    }

    fn failure(&self) -> Option<String> {
        self.session
            .progress
            .lock()
            .error_older_than(Duration::ZERO)
            .map(Error::to_string)
    }
}

impl Delay {
    /// Adds the names of some of the entities whose copies have not ended.
    fn awaiting(self, copying: &BTreeSet<String>) -> Self {
        match self {
            Self::Step(step) if !copying.is_empty() => {
                let names: Vec<&str> = copying.iter().take(NAMED_MAX).map(String::as_str).collect();
                Self::Step(format!("{step}; still reading {}", names.join(", ")))
            }
            Self::Step(_) | Self::Failure(_) => self,
        }
    }

    fn after(pass: Result<Pass>) -> Self {
        match pass {
            Err(error)
            | Ok(Pass {
                failure: Some(error), ..
            }) => Self::Failure(error.to_string()),
            Ok(Pass {
                blocker: Some(blocker), ..
            }) => Self::Step(blocker),
            Ok(Pass {
                example: Some(example),
                markers,
                ..
            }) => Self::Step(format!("{markers} changes remained, for example in {example}")),
            Ok(_) => Self::Step("the copy was being checked".into()),
        }
    }
}

/// Returns why the `last` verification does not vouch for a copy from Temporal `version` at the time `now`.
fn verification_problem(last: Option<&Verification>, version: &str, now: UnixNanos) -> Option<&'static str> {
    let Some((last, finished)) = last.and_then(|last| Some((last, nanos(last.finished.as_ref()?)))) else {
        return Some("the copy has not been verified");
    };
    if last.runs_different > 0 || !last.failure.is_empty() {
        Some("the last verification did not pass")
    } else if last.temporal_version != version {
        Some("the last verification was made with another version")
    } else if now.saturating_sub(finished) > VERIFICATION_AGE_NANOS_MAX {
        Some("the last verification is over an hour old")
    } else {
        None
    }
}

fn too_slow(limit: Duration, delay: &Delay) -> Error {
    Error::Transient(match delay {
        Delay::Step(step) => {
            format!("the pause would be longer than {limit:?} ({step}); try again, or raise --max-pause")
        }
        Delay::Failure(error) => format!("the last changes could not be copied: {error}; fix that, and try again"),
    })
}

/// Returns why a cutover must not go ahead: something cannot be migrated, a worker polls Temporal directly, or a client
/// has written to Temporal directly during the `quiet` period.
fn first_blocker(progress: &Progress, quiet: QuietPeriod) -> Option<Error> {
    if let Some(refusal) = progress.refusal() {
        let reason = format!("{}: {}", refusal.subject, refusal.message);
        let others = progress.refusals().filter(|other| other.subject != refusal.subject);
        let others: Vec<&str> = others.take(NAMED_MAX).map(|other| other.subject.as_str()).collect();
        return Some(Error::Permanent(if others.is_empty() {
            reason
        } else {
            format!("{reason}. Other blockers: {}", others.join("; "))
        }));
    }

    if !quiet.ignores_workers
        && let Some(worker) = progress.workers.first()
    {
        return Some(Error::Permanent(format!(
            "{} {}, because it would run tasks twice",
            worker.subject, worker.message
        )));
    }

    let writer = progress.writers.iter().find(|writer| time_of(writer) >= quiet.since)?;
    Some(Error::Permanent(format!(
        "{} {}; point it at this cluster, wait {:?} (--quiet-for), then retry",
        writer.subject, writer.message, quiet.length
    )))
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::migration::finding;

    use super::*;
    use crate::job::report::new_finding;

    const QUIET: QuietPeriod = QuietPeriod {
        length: Duration::from_secs(30),
        since: 1_000,
        ignores_workers: false,
    };

    fn blocker_with(kind: finding::Kind, time: UnixNanos) -> Option<String> {
        let findings = vec![new_finding(kind, "subject", "message", Some(time))];
        let progress = Progress::resume(&Migration {
            findings,
            ..Migration::default()
        });
        first_blocker(&progress, QUIET).map(|error| error.to_string())
    }

    #[test]
    fn a_refusal_blocks_a_cutover_and_a_note_or_a_difference_does_not() {
        assert_eq!(blocker_with(finding::Kind::Refused, 0).unwrap(), "subject: message");
        assert_eq!(blocker_with(finding::Kind::Note, QUIET.since), None);
        assert_eq!(blocker_with(finding::Kind::Difference, QUIET.since), None);
    }

    #[test]
    fn a_direct_write_blocks_a_cutover_only_within_the_quiet_period() {
        assert_eq!(blocker_with(finding::Kind::DirectWriter, QUIET.since - 1), None);
        assert_eq!(
            blocker_with(finding::Kind::DirectWriter, QUIET.since).unwrap(),
            "subject message; point it at this cluster, wait 30s (--quiet-for), then retry"
        );
    }

    #[test]
    fn a_direct_worker_blocks_a_cutover_whatever_the_quiet_period() {
        assert!(
            blocker_with(finding::Kind::DirectWorker, 0)
                .unwrap()
                .starts_with("subject message")
        );
    }

    #[test]
    fn only_a_recent_verification_that_has_passed_on_this_version_vouches_for_a_copy() {
        let passed = Verification {
            finished: Some(timestamp(1)),
            temporal_version: "1.99.0".into(),
            ..Verification::default()
        };
        let vouches = |last: &Verification, now| verification_problem(Some(last), "1.99.0", now).is_none();
        assert!(vouches(&passed, VERIFICATION_AGE_NANOS_MAX));
        assert!(!vouches(&passed, VERIFICATION_AGE_NANOS_MAX + 2));

        let changes: [fn(&mut Verification); 4] = [
            |last| last.finished = None,
            |last| last.runs_different = 1,
            |last| last.failure = "interrupted".into(),
            |last| last.temporal_version = "1.98.0".into(),
        ];
        for change in changes {
            let mut last = passed.clone();
            change(&mut last);
            assert!(!vouches(&last, 1), "{last:?}");
        }
    }

    #[test]
    fn an_outage_is_not_blamed_on_the_limit_of_the_pause() {
        let text = |pass| too_slow(Duration::from_secs(5), &Delay::after(pass)).to_string();
        let outage = text(Err(Error::Transient("down".into())));
        let mut busy = Pass::default();
        assert!(outage.contains("down") && !outage.contains("--max-pause"));
        busy.example = Some("workflow a".into());
        assert!(text(Ok(busy)).contains("workflow a); try again, or raise --max-pause"));
    }
}
