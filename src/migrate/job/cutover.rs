//! The cutover, from the comparison that precedes it to the commit or the rollback.
//!
//! # Contract
//! The commit follows a listing without marks that began after every shard was sealed, while nothing was being copied.
//! Everything else only shortens the pause, or avoids refused marks.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_machine::time::{duration_nanos, timestamp};
use bristlecone_proto::migration::{AskGateway, Migration, Phase};
use bristlecone_proto::node::migration_change::{Advance, Kind};
use bristlecone_storage::runtime::UnixNanos;
use futures::future::join;
use tokio::time::{Instant, sleep, timeout_at};

use super::report::{shortened, time_of};
use super::session::{LAG_NANOS_MAX, Session};
use super::sweep::Compared;
use super::{Error, Result, call_deadline};
use crate::source::{Listing, Metadata};

/// How often a cutover is begun if leaders fail during it.
const ATTEMPTS_MAX: u32 = 4;
/// How long pausing the schedules and catching up may take.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(300);
/// The passes after which the copy counts as unable to catch up.
const CATCH_UP_PASSES_MAX: usize = 10;
/// How long polls may take to end, and then the tasks that they returned, if the copy must wait for those.
const POLLS_TIMEOUT: Duration = Duration::from_secs(6);
const TASKS_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for writes in flight.
const WRITES_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before an unsettled entity is read again.
const SETTLE_PAUSE: Duration = Duration::from_millis(30);

/// One attempt at a cutover.
struct Attempt<'a> {
    session: &'a Session<'a>,
    number: u64,
    pause_max: Duration,
    /// A direct write after this time ends the attempt.
    quiet_since: UnixNanos,
}

impl Session<'_> {
    /// Attempts the requested cutover. Returns why it must be rolled back, unless it committed or never began.
    pub async fn cut_over(&self, compared: Compared) -> Result<Option<String>> {
        let Compared { request, began } = compared;
        let quiet_since = began.saturating_sub(duration_nanos(request.quiet.as_ref()));
        self.pass(true).await?;
        let confirmed = self.confirm_all_writers().await;
        self.report().await?;
        let migration = self.migration();
        if migration.cutover.as_ref().is_none_or(|it| it.number != request.number || it.finished.is_some()) {
            return Ok(None);
        }
        if let Err(error) = confirmed.and_then(|()| self.check_findings(quiet_since)) {
            return self
                .change(migration.attempt, Kind::RefuseCutover(shortened(&error.to_string())))
                .await
                .map(|()| None);
        }
        self.advance(migration.attempt, Phase::Copying, Phase::Preparing, String::new()).await?;
        let pause_max = request.pause_max.and_then(|time| time.try_into().ok()).unwrap_or_default();
        let attempt = Attempt { session: self, number: migration.attempt + 1, pause_max, quiet_since };
        Ok(attempt.run(began).await.err().map(|error| error.to_string()))
    }

    /// Returns to forwarding. Without a `failure`, another leader began the attempt, and it is made again.
    pub async fn roll_back(&self, migration: &Migration, failure: Option<String>) -> Result<()> {
        let is_last = migration.cutover.as_ref().is_some_and(|cutover| cutover.attempts >= ATTEMPTS_MAX);
        let interrupted = is_last.then(|| format!("{ATTEMPTS_MAX} attempts were interrupted by a change of leader"));
        let failure = shortened(&failure.or(interrupted).unwrap_or_default());
        tracing::info!(namespace = self.name, reason = failure, "rolling back a cutover");
        self.advance(migration.attempt, migration.phase(), Phase::Copying, failure).await
    }

    /// Commits the next phase.
    pub async fn advance(&self, attempt: u64, from: Phase, to: Phase, failure: String) -> Result<()> {
        tracing::info!(namespace = self.name, phase = to.label(), "a migration enters a phase");
        self.change(attempt, Kind::Advance(Advance { from: from.into(), to: to.into(), failure })).await
    }

    fn check_findings(&self, quiet_since: UnixNanos) -> Result<()> {
        let board = self.board.lock();
        if let Some(refusal) = board.refusal() {
            return Err(Error::Refused { subject: refusal.subject.clone(), message: refusal.message.clone() });
        }
        match board.writers.iter().find(|writer| time_of(writer) >= quiet_since) {
            Some(writer) => Err(Error::Failed(format!(
                "{} {}; point it at this cluster, and let the time of --quiet-for pass",
                writer.subject, writer.message
            ))),
            None => Ok(()),
        }
    }
}

impl Attempt<'_> {
    /// Runs from `Preparing` to the commit. `compared` is when the latest sweep began.
    async fn run(&self, compared: UnixNanos) -> Result<()> {
        let prepared = timeout_at(Instant::now() + PREPARE_TIMEOUT, self.prepare(compared)).await;
        prepared.map_err(|_| Error::Failed("Temporal's schedules could not be paused and copied in time".into()))??;
        self.advance(Phase::Preparing, Phase::Draining).await?;
        self.drain().await;
        let mut obstacle = None;
        let paused = timeout_at(Instant::now() + self.pause_max, self.pause(&mut obstacle)).await;
        paused.map_err(|_| self.too_slow(obstacle))??;
        self.advance(Phase::Sealed, Phase::Watching).await
    }

    /// Pauses the schedules, and copies until a pass is short enough for the pause.
    async fn prepare(&self, compared: UnixNanos) -> Result<()> {
        let session = self.session;
        session.mark_schedules(false).await;
        session.retry_forever(|| session.pass(true)).await;
        // A schedule remembers only its last ten runs.
        let since = timestamp(compared.saturating_sub(LAG_NANOS_MAX));
        session.copy_listed(Listing::ScheduledSince(since), BTreeSet::new(), false).await;
        // From here on, only marked deployments and queues are read, so the pause does not grow with their number.
        session.retry_forever(|| session.copy_metadata(Metadata::All)).await;
        for _ in 0..CATCH_UP_PASSES_MAX {
            let began = Instant::now();
            let pass = session.retry_forever(|| session.pass(true)).await;
            session.check_findings(self.quiet_since)?;
            if pass.marks == 0 || began.elapsed() < self.pause_max / 2 {
                return Ok(());
            }
        }
        Err(self.too_slow(Some("workflows change faster than they can be copied".into())))
    }

    /// Keeps copying while the forwarded polls end, and then the workflow tasks that cannot be copied while they run.
    async fn drain(&self) {
        tokio::select! {
            biased;
            () = self.await_calls(false, POLLS_TIMEOUT) => {}
            () = self.copy_until(|_| false) => {}
        }
        // The pause follows in any case, and has the last word.
        let _ = timeout_at(Instant::now() + TASKS_TIMEOUT, self.copy_until(|is_settled| is_settled)).await;
    }

    /// Makes passes until `is_done`, which is told whether the last one left nothing unsettled.
    async fn copy_until(&self, is_done: fn(bool) -> bool) {
        while !is_done(self.session.pass(true).await.is_ok_and(|pass| pass.obstacle.is_none())) {
            sleep(SETTLE_PAUSE).await;
        }
    }

    /// Makes writes wait, seals the shards, and copies what is left. `obstacle` says what it is waiting for.
    async fn pause(&self, obstacle: &mut Option<String>) -> Result<()> {
        let session = self.session;
        self.advance(Phase::Draining, Phase::Paused).await?;
        self.await_calls(true, WRITES_TIMEOUT.min(self.pause_max / 4)).await;
        self.advance(Phase::Paused, Phase::Sealed).await?;
        // A gateway acknowledges a change of the namespace only if it then sees an earlier phase.
        let fence = || async { Ok(session.ctx.data.fence_shards(&session.id, call_deadline()).await?) };
        join(session.retry_forever(fence), session.retry_forever(|| session.refresh())).await;
        self.empty_marks(obstacle).await
    }

    async fn empty_marks(&self, obstacle: &mut Option<String>) -> Result<()> {
        // A deposed leader may still mark an entity in a shard that was listed, and clear one in a shard that was not.
        let mut empty_listings = 0;
        while empty_listings < 2 {
            let outcome = self.session.pass(true).await;
            empty_listings = if outcome.as_ref().is_ok_and(|pass| pass.marks == 0) { empty_listings + 1 } else { 0 };
            *obstacle = outcome.map_or_else(|error| Some(error.to_string()), |pass| pass.obstacle);
            self.session.check_findings(self.quiet_since)?;
            if obstacle.is_some() {
                sleep(SETTLE_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Waits until the running nodes have no forwarded polls, or no writes, in flight.
    async fn await_calls(&self, of_writes: bool, timeout: Duration) {
        let ask = AskGateway {
            namespace_id: self.session.id.clone(),
            meta_index: self.session.ctx.meta.view().index,
            awaits_polls: !of_writes,
            awaits_writes: of_writes,
            writers: Vec::new(),
        };
        self.session.ask_gateways(ask, timeout).await;
    }

    /// Commits the next phase. It is tried again after an unknown outcome, which a repetition settles.
    async fn advance(&self, from: Phase, to: Phase) -> Result<()> {
        match self.session.advance(self.number, from, to, String::new()).await {
            Ok(()) => Ok(()),
            Err(_) => self.session.advance(self.number, from, to, String::new()).await,
        }
    }

    fn too_slow(&self, obstacle: Option<String>) -> Error {
        let reason = obstacle.map(|obstacle| format!(" ({obstacle})")).unwrap_or_default();
        let limit = self.pause_max;
        Error::Failed(format!("the pause would be longer than {limit:?}{reason}; try again, or raise --max-pause"))
    }
}
