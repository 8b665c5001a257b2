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
use bristlecone_proto::migration::{AskMigrationProxy, Migration, Phase};
use bristlecone_proto::node::migration_change::{Advance, Kind};
use bristlecone_proto::time::{duration_nanos, timestamp};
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
use crate::source::{Listing, Metadata, STALL_TIME};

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
/// Timed-out runs are listed before the pause, and again during it. The two listings overlap by this much: a minute.
const TIMEOUTS_OVERLAP_NANOS: i64 = 60_000_000_000;

/// One attempt at a cutover.
struct Attempt<'a> {
    session: &'a Session<'a>,
    number: u64,
    pause_max: Duration,
    quiet: QuietPeriod,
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
        self.report().await?;

        let migration = self.migration();
        if migration
            .cutover
            .as_ref()
            .is_none_or(|cutover| cutover.number != request.number || cutover.finished.is_some())
        {
            return Ok(None);
        }
        if let Err(error) = confirmed.and_then(|()| self.check_blockers(quiet)) {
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
        };
        Ok(attempt.run(began).await.err().map(|error| error.to_string()))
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

    fn check_blockers(&self, quiet: QuietPeriod) -> Result<()> {
        first_blocker(&self.progress.lock(), quiet).map_or(Ok(()), Err)
    }
}

impl Attempt<'_> {
    /// Runs from `Preparing` to the commit. `compared` is when the latest sweep began.
    async fn run(&self, compared: UnixNanos) -> Result<()> {
        let began = self.session.ctx.clock.wall();
        // Each timeout only borrows its step's future, so that the future outlives the timeout. Dropping the future
        // clears the error that it recorded, and the timeout's message needs that error.
        {
            let mut prepare = Box::pin(self.prepare(compared));
            timeout_at(Instant::now() + PREPARE_TIMEOUT, &mut prepare)
                .await
                .map_err(|_| {
                    let reason = self.failure().map(|failure| format!(": {failure}")).unwrap_or_default();
                    Error::Transient(format!(
                        "Temporal's schedules could not be paused and copied in time{reason}"
                    ))
                })??;
        }

        self.advance(Phase::Preparing, Phase::Draining).await?;
        self.drain().await;
        self.session.check_blockers(self.quiet)?;

        let delay = Mutex::new(Delay::Step("this cluster's metadata was being committed".into()));
        let mut pause = Box::pin(self.pause(began, &delay));
        timeout_at(Instant::now() + self.pause_max, &mut pause)
            .await
            .map_err(|_| {
                too_slow(
                    self.pause_max,
                    &self.failure().map_or_else(|| delay.lock().clone(), Delay::Failure),
                )
            })??;

        self.advance(Phase::Sealed, Phase::Watching).await
    }

    /// Pauses the schedules, and copies until a pass over the dirty markers is empty or takes less than half of
    /// `--max-pause`.
    async fn prepare(&self, compared: UnixNanos) -> Result<()> {
        let session = self.session;
        let since = compared.saturating_sub(LAG_NANOS_MAX);
        self.copy_since(Listing::TimedOutSince, since).await;

        session.begin_handover().await?;
        session.mark_schedules_dirty(Schedules::All).await;
        session.retry_forever(|| session.pass(Urgency::Urgent)).await;
        // A schedule remembers only its last ten runs, so find the earlier runs with a listing.
        self.copy_since(Listing::ScheduledSince, since).await;
        // Copy all deployments, which the empty name selects. From here on, only dirty deployments are read, so the
        // pause does not grow with the number of deployments.
        session
            .retry_forever(|| session.copy_metadata(Metadata::Deployment("")))
            .await;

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
            session.check_handover(&source)
        };
        join(session.retry_forever(fence), refresh).await.1?;

        *delay.lock() = Delay::Step("the last changes were being read from Temporal".into());
        self.copy_until_clean(delay).await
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
        return Some(Error::Refused {
            subject: refusal.subject.clone(),
            message: refusal.message.clone(),
        });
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
    fn an_outage_is_not_blamed_on_the_limit_of_the_pause() {
        let text = |pass| too_slow(Duration::from_secs(5), &Delay::after(pass)).to_string();
        let outage = text(Err(Error::Transient("down".into())));
        let mut busy = Pass::default();
        assert!(outage.contains("down") && !outage.contains("--max-pause"));
        busy.example = Some("workflow a".into());
        assert!(text(Ok(busy)).contains("workflow a); try again, or raise --max-pause"));
    }
}
