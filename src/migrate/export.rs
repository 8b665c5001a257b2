//! Moves a namespace to Temporal. The job runs on the metadata leader, and any later leader continues it.
//!
//! # Contract
//! Temporal cannot hold a namespace or replace an imported run. So closed runs are copied while applications run, but
//! open runs only once, while the namespace is held here. Everything is read back and compared before one Raft entry
//! transfers the ownership.
//!
//! | Phase | The job | After a crash |
//! | --- | --- | --- |
//! | `ExportCopying` | copies settings and closed runs, and checks the rest | continues at the reported position |
//! | `ExportDraining` | waits for running activities | keeps waiting |
//! | `ExportQuiescing` | waits for workflow tasks and messages | keeps waiting |
//! | `ExportHeld` | checks again after a fence, and copies the rest | starts over, unless the copy is complete |
//! | `ExportUndoing` | deletes a copy that has open runs | starts over |
//!
//! The namespace in Temporal records the copy's stage (`target::Stage`). So a deposed leader that still undoes an
//! export never deletes a copy that a later one has handed over.

mod blockers;
mod dry_run;
mod runs;
mod schedules;
mod settings;
mod target;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::jobs::{Job, LeaderJob, Outcome};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::grpc::is_transient;
use bristlecone_proto::migration::export_position::Note;
use bristlecone_proto::migration::{ExportPosition, Finding, Migration, Options, Phase, Progress, finding};
use bristlecone_proto::node::migration_change::{Advance, Kind, Report};
use bristlecone_proto::node::scan_runs::{Cursor, Part};
use bristlecone_proto::record::Namespace;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus::Running;
use bristlecone_proto::time::{duration_nanos, nanos, timestamp};
use bristlecone_query::{Check, Filter, Value};
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::Retries;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, try_join};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

pub use self::blockers::ExpectedPause;
use self::blockers::Lasting;
pub use self::dry_run::dry_run;
use self::target::{Stage, Target};
pub use self::target::{check_access, prepare};
use crate::job::{Context, POLL_NANOS_MAX, RETRY};
use crate::rename::Rename;
use crate::temporal::Client;
use crate::throttled::{Caller, Throttled};

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Copying while live ends with the first round that has at most this many runs.
const CAUGHT_UP_RUNS: usize = 100;
/// One workflow task or message may keep clients waiting for this part of the pause, and at least for that time. With
/// the default pause, their calls then do not time out.
const QUIESCE_PARTS: u32 = 15;
const QUIESCE_TIME_MIN: Duration = Duration::from_secs(4);
/// How often clients are released for that. If such tasks keep coming, the pause then waits for them.
const RELEASES_MAX: u32 = 2;
/// The longest time for which open runs are copied before their total copy time is estimated.
const SPEED_SAMPLE_TIME_MAX: Duration = Duration::from_secs(5);
/// How many open runs, and how many of their task queues, are checked for workers in Temporal.
const QUEUE_SAMPLE_RUNS: u32 = 1_000;
const QUEUES_CHECKED_MAX: usize = 100;
/// How long the deletion of a failed copy is retried.
const UNDO_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a step has failed.
#[derive(Debug)]
enum Error {
    /// The same step may succeed later.
    Transient(String),
    /// The export cannot succeed, and is undone so that applications do not wait for the operator. The text has the
    /// remedy.
    Permanent(String),
}

type Result<T> = std::result::Result<T, Error>;

/// One leader's work on one export.
struct Export<'a> {
    ctx: &'a Context,
    id: &'a str,
    attempt: u64,
    target: Target,
    rename: Rename,
    large_copies: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By slot: how far the closed runs have been copied.
    closed: BTreeMap<u32, Cursor>,
    progress: Progress,
    /// The blockers that the latest check has found.
    blockers: Option<String>,
    /// The notes for the operator, by subject.
    notes: BTreeMap<String, Note>,
    /// The settings that were last copied to Temporal.
    copied_settings: Option<Namespace>,
    /// The earliest time at which a copied run with open relatives times out, and its workflow id.
    family_timeout: Option<(i64, String)>,
    /// The count of runs and the notes before the first open run was copied. Each attempt at those starts from them.
    before_open_runs: Option<(u64, BTreeMap<String, Note>)>,
    /// The workflow tasks and messages that the pause is waiting for.
    lasting: Lasting,
    /// How often the pause was ended because of those.
    releases: u32,
    /// How long the pause takes at least.
    shortest_pause: Duration,
}

/// Exports namespaces, one at a time, until the node stops.
pub fn run(ctx: Context) -> BoxFuture<'static, ()> {
    ctx.meta.jobs().clone().run(ExportJob(ctx))
}

struct ExportJob(Context);

impl LeaderJob for ExportJob {
    const JOB: Job = Job::Exports;

    /// Works on one export until it ends or is superseded. The export retries its own steps.
    async fn pass(&mut self) -> Outcome {
        let restart_key = |id: &str, it: &Migration| {
            (
                id.to_owned(),
                it.attempt,
                it.endpoint.clone(),
                it.options,
                it.phase() == Phase::ExportUndoing,
            )
        };
        let ctx = &self.0;
        let Some((namespace, migration)) = current(&ctx.meta.view()) else {
            return Ok(());
        };
        let begun = Some(restart_key(&namespace.id, &migration));
        let is_superseded = |view: &MetaView| {
            (current(view).map(|(namespace, it)| restart_key(&namespace.id, &it)) != begun).then_some(())
        };
        tokio::select! {
            biased;
            () = ctx.wait_for(is_superseded) => {}
            never = ctx.record_outcomes(Self::JOB, |it| is_unfinished(it.migration_phase())) => match never {},
            () = ctx.export(&namespace, &migration).then(|()| sleep(RETRY.longest_pause_after(1))) => {}
        }
        let failure = ctx.meta.view().namespace_by_id(&namespace.id).and_then(|entry| {
            let now = entry
                .record
                .migration
                .as_deref()
                .filter(|now| now.phase() == Phase::ExportUndoing)?;
            (migration.phase() != now.phase() && !now.failure.is_empty()).then(|| now.failure.clone())
        });
        // This is not returned, because the undo must follow without a pause.
        if let Some(failure) = failure {
            ctx.meta
                .jobs()
                .record(Self::JOB, Err(format!("namespace {}: {failure}", namespace.name)));
        }
        Ok(())
    }

    async fn wait(&mut self) {
        self.0.wait_for(current).await;
    }
}

/// Returns the export to work on. One that is pausing applications has priority.
fn current(view: &MetaView) -> Option<(Namespace, Migration)> {
    let records = view.namespaces().map(|entry| &entry.record);
    let unfinished = records.filter(|record| is_unfinished(record.migration_phase()));
    let namespace = unfinished.max_by_key(|record| record.migration_phase().pauses_activities())?;
    Some((namespace.clone(), namespace.migration.as_deref()?.clone()))
}

impl Context {
    async fn export(&self, namespace: &Namespace, migration: &Migration) {
        let id = namespace.id.as_str();
        let attempt = migration.attempt;
        let connection = self.dialer.dial(&migration.endpoint.clone().unwrap_or_default());
        let target = connection.map(|connection| {
            let rate = migration.options.unwrap_or_default().rate;
            let caller = Caller::Job(self.meta.clone(), id.into());
            Target::new(
                Client::new(
                    Arc::new(Throttled::new(connection, rate, caller)),
                    &migration.remote_namespace,
                ),
                id,
            )
        });
        if migration.phase() == Phase::ExportUndoing {
            return self.undo(namespace, migration, target.ok()).await;
        }
        let rename = Rename {
            from_name: namespace.name.clone(),
            from_id: id.to_owned(),
            to_name: migration.remote_namespace.clone(),
            to_id: migration.remote_namespace_id.clone(),
        };
        let failure = match target {
            Err(status) => status.message().to_owned(),
            Ok(target) => {
                let large_copies = Semaphore::new(runs::LARGE_COPIES);
                let state = Mutex::new(State::resume(migration));
                let export = Export {
                    ctx: self,
                    id,
                    attempt,
                    target,
                    rename,
                    large_copies,
                    state,
                };
                let outcome = tokio::select! {
                    biased;
                    outcome = export.drive() => outcome,
                    never = export.keep_reporting() => match never {},
                };
                let Err(Error::Permanent(failure) | Error::Transient(failure)) = outcome else {
                    return;
                };
                failure
            }
        };
        tracing::warn!(namespace = namespace.name, failure, "the export has failed");
        // Retries until the failure is recorded: applications may be waiting, and a new attempt would not know of it.
        let mut retries = RETRY.begin();
        while let Some((_, now)) = current(&self.meta.view()).filter(|(_, now)| now.phase().is_exporting())
            && self
                .advance(id, attempt, now.phase(), Phase::ExportUndoing, &failure)
                .await
                .is_err()
        {
            retries.pause().await;
        }
    }

    /// Deletes a copy that has open runs, which must never run, and reports what remains in Temporal.
    async fn undo(&self, namespace: &Namespace, migration: &Migration, target: Option<Target>) {
        let name = &migration.remote_namespace;
        let mut remains = None;
        if let Some(target) = &target {
            let delete = || target.delete_if_unfinished(&migration.remote_namespace_id);
            let retries = RETRY.with_time_limit(UNDO_TIMEOUT).begin();
            remains = retries
                .run(delete, |error| matches!(error, Error::Transient(_)))
                .await
                .ok();
        }
        let message = match remains {
            Some(None) => "its copy has been deleted".to_owned(),
            Some(Some(Stage::Closed)) => "it keeps the closed runs that were copied, for the next export".to_owned(),
            Some(Some(Stage::Open | Stage::Complete)) | None => format!(
                "it may have copies of open runs, which must not run; delete it with `temporal operator namespace \
                 delete --namespace {name} --address {}`",
                migration.address()
            ),
        };
        let findings = vec![self.finding(finding::Kind::Note, format!("namespace {name} in Temporal"), message)];
        let progress = migration.progress.clone().map(|progress| Progress {
            error: String::new(),
            export_position: None,
            ..progress
        });
        let report = Kind::Report(Report { progress, findings });
        drop(
            self.meta
                .change_migration(&namespace.id, migration.attempt, report, deadline())
                .await,
        );
        drop(
            self.advance(
                &namespace.id,
                migration.attempt,
                Phase::ExportUndoing,
                Phase::ExportStopped,
                "",
            )
            .await,
        );
    }

    async fn advance(&self, id: &str, attempt: u64, from: Phase, to: Phase, failure: &str) -> Result<()> {
        let step = Kind::Advance(Advance {
            from: from.into(),
            to: to.into(),
            failure: failure.to_owned(),
        });
        let namespace = self.meta.change_migration(id, attempt, step, deadline()).await?;
        tracing::info!(
            namespace = namespace.name,
            phase = to.label(),
            "the export has entered a new phase"
        );
        Ok(())
    }

    /// Returns the number of open runs in a namespace, and the pause that its export needs.
    async fn expected_pause(&self, id: &str) -> Result<(u64, ExpectedPause)> {
        let count = self
            .visibility
            .count(id, &open_runs(), deadline())
            .await?
            .count
            .unsigned_abs();
        let view = self.meta.view();
        let queues = view
            .queue_configs()
            .keys()
            .filter(|(namespace_id, _, _)| namespace_id == id)
            .count();
        Ok((
            count,
            ExpectedPause::of(count, queues + view.deployments(id).map_or(0, |it| it.iter().count())),
        ))
    }

    /// Fails if a worker polls the namespace in Temporal. It would run tasks before the export has committed. Only the
    /// task queues of the latest open runs are checked.
    async fn check_no_workers(&self, id: &str, target: &Target) -> Result<()> {
        let runs = self
            .visibility
            .list(id, &open_runs(), QUEUE_SAMPLE_RUNS, Bytes::new(), deadline())
            .await?
            .rows;
        let queues: BTreeSet<String> = runs
            .into_iter()
            .filter_map(|row| Some(row.visibility?.task_queue))
            .collect();
        let since = self.clock.wall().saturating_sub(POLL_NANOS_MAX);
        for queue in queues.into_iter().take(QUEUES_CHECKED_MAX) {
            if let Some(identity) = target.poller(&queue, since).await? {
                return Err(Error::Permanent(format!(
                    "worker {identity} polls task queue {queue} in Temporal, and would run tasks twice; stop it, and \
                     wait 70s"
                )));
            }
        }
        Ok(())
    }

    fn finding(&self, kind: finding::Kind, subject: String, message: String) -> Finding {
        Finding {
            kind: kind.into(),
            subject,
            message,
            time: Some(timestamp(self.clock.wall())),
        }
    }
}

impl Export<'_> {
    /// Advances the export until it commits, fails or is aborted.
    async fn drive(&self) -> Result<()> {
        let mut pause_end = None;
        let mut retries = RETRY.begin();
        loop {
            let namespace = self.namespace()?;
            let migration = namespace.migration.as_deref().cloned().unwrap_or_default();
            let phase = migration.phase();
            let options = migration.options.unwrap_or_default();
            if !phase.is_exporting() {
                return Ok(());
            }
            let step = if phase == Phase::ExportCopying {
                pause_end = None;
                self.copy_while_live(options).await
            } else if phase == Phase::ExportDraining {
                self.drain(self.end_of(&migration, options.drain_timeout), options)
                    .await
            } else {
                let end = *pause_end.get_or_insert_with(|| self.end_of(&migration, options.pause_max));
                let step = timeout_at(end, self.pause(phase, options)).await;
                step.unwrap_or_else(|_| Err(self.pause_exceeded()))
            };
            if step.is_ok() {
                self.state.lock().progress.error.clear();
            }
            match step {
                Ok(next) if next == phase => sleep(DRAIN_CHECK_INTERVAL).await,
                Ok(next) => {
                    self.report().await;
                    if self.ctx.advance(self.id, self.attempt, phase, next, "").await.is_err() {
                        retries.pause().await;
                    }
                }
                Err(Error::Transient(reason)) => self.wait_after(reason, &mut retries).await?,
                Err(permanent @ Error::Permanent(_)) => return Err(permanent),
            }
            if pause_end.is_some_and(|end| end <= Instant::now()) && self.namespace()?.migration_phase().is_exporting()
            {
                return Err(self.pause_exceeded());
            }
        }
    }

    async fn copy_while_live(&self, options: Options) -> Result<Phase> {
        self.require_stage(&[Stage::Closed]).await?;
        self.check_feasible(options).await?;
        let all = Filter::all_of(Vec::new());
        self.copy_settings().await?;
        self.retry(|| self.check_system_worker()).await?;
        self.retry(|| self.check_jitter()).await?;
        loop {
            self.copy_settings().await?;
            let total = self.ctx.visibility.count(self.id, &all, deadline()).await?.count;
            self.state.lock().progress.runs_total = total.unsigned_abs();
            if self.copy_closed_runs(CAUGHT_UP_RUNS).await? {
                break;
            }
        }
        self.state.lock().progress.is_first_pass_done = true;
        self.await_lasting_work(options).await?;
        self.ctx.check_no_workers(self.id, &self.target).await?;
        let found = self.check_feasible(options).await?;
        let now = self.ctx.clock.wall();
        let shortest_pause = self.state.lock().shortest_pause;
        blockers::check_deadlines(&found, options, now, drain_timeout(options), shortest_pause)?;
        Ok(Phase::ExportDraining)
    }

    /// Fails now if the export is certain to fail later, so that applications are not paused in vain.
    async fn check_feasible(&self, options: Options) -> Result<Vec<blockers::Blocker>> {
        // This comes first, because the search for blockers reads every open run in one call.
        let (count, pause) = self.ctx.expected_pause(self.id).await?;
        blockers::check_copy_time(count, pause.shortest, pause_max(options))?;
        self.state.lock().shortest_pause = pause.shortest;
        let found = self.blockers().await?;
        blockers::check_permanent(&found, options).map(|()| found)
    }

    /// Waits for the activities, workflow tasks and messages that exist now, so that nothing is held back for a long
    /// one. A worker renews a task for as long as a local activity takes. This is needless if the operator lets the
    /// pause wait for them at least as long.
    async fn await_lasting_work(&self, options: Options) -> Result<()> {
        if drain_timeout(options) <= quiesce_time(options) {
            return Ok(());
        }
        let began = Instant::now();
        let mut lasting = Lasting::default();
        lasting.update(&self.blockers().await?, options, began);
        while let Some(reason) = lasting.describe_since(began) {
            if began.elapsed() >= drain_timeout(options) {
                return Err(Error::Permanent(format!("--drain-timeout has passed, and {reason}")));
            }
            self.state.lock().blockers = Some(reason);
            sleep(DRAIN_CHECK_INTERVAL).await;
            lasting.update(&self.blockers().await?, options, Instant::now());
        }
        self.state.lock().blockers = None;
        Ok(())
    }

    /// Fails soon after the copying of open runs has begun, if it is too slow. Otherwise it never completes.
    async fn watch_speed(&self, options: Options) -> Result<()> {
        let (before, sample_time) = (
            self.state.lock().progress.runs_copied,
            SPEED_SAMPLE_TIME_MAX.min(pause_max(options) / 4),
        );
        sleep(sample_time).await;
        // Counts the copies in progress as finished, so that the estimate is a lower bound.
        let begun = self.state.lock().progress.runs_copied - before + runs::CONCURRENT_COPIES as u64;
        self.retry(|| self.check_speed(sample_time / u32::try_from(begun).unwrap_or(u32::MAX), options))
            .await?;
        std::future::pending().await
    }

    /// Fails if the open runs cannot be copied within the pause, when each takes `run_time`.
    async fn check_speed(&self, run_time: Duration, options: Options) -> Result<()> {
        let (count, _) = self.ctx.expected_pause(self.id).await?;
        let shortest = run_time.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        blockers::check_copy_time(count, shortest, pause_max(options))
    }

    /// Waits for running activities. Closed runs are copied meanwhile, but a slow Temporal does not prolong the drain.
    async fn drain(&self, end: Instant, options: Options) -> Result<Phase> {
        let keep_copying = async {
            loop {
                self.retry(|| self.copy_settings()).await?;
                self.retry(|| self.copy_closed_runs(0)).await?;
                sleep(DRAIN_CHECK_INTERVAL).await;
            }
        };
        let drained = async {
            loop {
                let found = self.blockers().await?;
                let left = end.saturating_duration_since(Instant::now());
                let shortest_pause = self.state.lock().shortest_pause;
                blockers::check_deadlines(&found, options, self.ctx.clock.wall(), left, shortest_pause)?;
                let blockers = blockers::of_drain(&found, options, left)?;
                self.state.lock().blockers.clone_from(&blockers);
                if blockers.is_none() {
                    return Ok(Phase::ExportQuiescing);
                }
                sleep(DRAIN_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            next = drained => next,
            failure = keep_copying => failure,
        }
    }

    /// Completes when the pause must end, because an activity would time out.
    async fn watch_deadlines(&self, found: &[blockers::Blocker], options: Options) -> Result<()> {
        loop {
            blockers::check_deadlines(found, options, self.ctx.clock.wall(), Duration::ZERO, Duration::ZERO)?;
            sleep(DRAIN_CHECK_INTERVAL).await;
        }
    }

    /// Does the work of a phase in which applications wait. Returns the next phase.
    async fn pause(&self, phase: Phase, options: Options) -> Result<Phase> {
        if phase == Phase::ExportHeld {
            self.ctx.data.fence_shards(self.id, deadline()).await?;
        }
        let found = self.blockers().await?;
        blockers::check_permanent(&found, options)?;
        if let Some(reason) = blockers::of_open_runs(&found, options).filter(|_| !planted!(ExportedUnsettled)) {
            blockers::check_deadlines(&found, options, self.ctx.clock.wall(), Duration::ZERO, Duration::ZERO)?;
            return Ok(self.state.lock().keep_waiting(&found, reason, options, Instant::now()));
        }
        self.state.lock().blockers = None;
        if phase != Phase::ExportHeld {
            return Ok(Phase::ExportHeld);
        }
        if self.require_stage(&Stage::ALL).await? != Stage::Complete {
            self.copy_settings().await?;
            while !self.copy_closed_runs(0).await? {}
            self.target.set_stage(Stage::Open).await?;
            self.state.lock().begin_open_runs();
            tokio::select! {
                biased;
                too_late = self.watch_deadlines(&found, options) => return too_late.map(|()| phase),
                copied = try_join(self.copy_routing(), self.copy_open_runs()) => copied.map(drop)?,
                too_slow = self.watch_speed(options) => return too_slow.map(|()| phase),
            }
            self.target.set_stage(Stage::Complete).await?;
        }
        Ok(Phase::Exported)
    }

    async fn require_stage(&self, allowed: &[Stage]) -> Result<Stage> {
        let stage = self.target.stage(&self.rename.to_id).await?;
        stage.filter(|stage| allowed.contains(stage)).ok_or_else(|| {
            let name = &self.rename.to_name;
            Error::Permanent(format!(
                "namespace {name} in Temporal was deleted, or changed by another export"
            ))
        })
    }

    async fn blockers(&self) -> Result<Vec<blockers::Blocker>> {
        Ok(self
            .ctx
            .scanner
            .scan_runs(self.id, Part::Blockers, &BTreeMap::new(), deadline())
            .await?
            .blockers)
    }

    fn namespace(&self) -> Result<Namespace> {
        let view = self.ctx.meta.view();
        let entry = view
            .namespace_by_id(self.id)
            .ok_or_else(|| Error::Permanent("the namespace was deleted".into()))?;
        Ok(entry.record.clone())
    }

    /// Returns when a phase that may last for `limit` must end.
    fn end_of(&self, migration: &Migration, limit: Option<prost_types::Duration>) -> Instant {
        let limit = duration_nanos(limit.as_ref());
        let end = migration.changed.as_ref().map_or(0, nanos).saturating_add(limit);
        let left = end.saturating_sub(self.ctx.clock.wall()).min(limit);
        Instant::now() + Duration::from_nanos(u64::try_from(left).unwrap_or(0))
    }

    fn pause_exceeded(&self) -> Error {
        let state = self.state.lock();
        let error = Some(state.progress.error.as_str()).filter(|error| !error.is_empty());
        let reason = state
            .blockers
            .as_deref()
            .or(error)
            .unwrap_or("not all runs have been copied; allow more time");
        Error::Permanent(format!("--max-pause has passed, and {reason}"))
    }

    /// Repeats a step that has failed for a transient reason.
    async fn retry<T, F: Future<Output = Result<T>>>(&self, step: impl Fn() -> F) -> Result<T> {
        let mut retries = RETRY.begin();
        loop {
            match step().await {
                Err(Error::Transient(reason)) => self.wait_after(reason, &mut retries).await?,
                outcome => return outcome,
            }
        }
    }

    /// Waits after a transient failure. Fails if the namespace in Temporal has been deleted or replaced.
    async fn wait_after(&self, reason: String, retries: &mut Retries) -> Result<()> {
        tracing::info!(
            namespace = self.rename.from_name,
            reason,
            "a step of the export has failed; will retry"
        );
        self.state.lock().progress.error = reason;
        retries.pause().await;
        match self.require_stage(&Stage::ALL).await {
            Err(permanent @ Error::Permanent(_)) => Err(permanent),
            Ok(_) | Err(Error::Transient(_)) => Ok(()),
        }
    }

    /// Adds `count` cases to a note about something that the export does not preserve.
    fn note(&self, subject: &str, message: &str, count: usize) {
        if count > 0 {
            let new = || Note {
                message: message.into(),
                count: 0,
            };
            self.state.lock().notes.entry(subject.into()).or_insert_with(new).count += count as u64;
        }
    }

    async fn keep_reporting(&self) -> Infallible {
        loop {
            sleep(REPORT_INTERVAL).await;
            self.report().await;
        }
    }

    async fn report(&self) {
        let report = {
            let mut state = self.state.lock();
            state.save_position();
            let notes = state.notes.iter().map(|(subject, Note { message, count })| {
                self.ctx
                    .finding(finding::Kind::Note, format!("{subject} ({count})"), message.clone())
            });
            let waiting = state
                .blockers
                .clone()
                .map(|it| self.ctx.finding(finding::Kind::Note, "waiting".into(), it));
            Report {
                progress: Some(state.progress.clone()),
                findings: waiting.into_iter().chain(notes).collect(),
            }
        };
        drop(
            self.ctx
                .meta
                .change_migration(self.id, self.attempt, Kind::Report(report), deadline())
                .await,
        );
    }
}

impl State {
    /// Continues at the position that an earlier leader has reported.
    fn resume(migration: &Migration) -> Self {
        let Some(position) = migration.progress.as_ref().and_then(|it| it.export_position.clone()) else {
            return Self::default();
        };
        let is_first_pass_done = migration.phase() != Phase::ExportCopying;
        let cursor = |time: &i64| Cursor {
            time: *time,
            run_ids: Vec::new(),
        };
        Self {
            closed: (0..).zip(position.copied_before.iter().map(cursor)).collect(),
            notes: position.notes.clone(),
            progress: Progress {
                runs_total: migration.progress.as_ref().map_or(0, |it| it.runs_total),
                runs_copied: position.runs_copied,
                is_first_pass_done,
                export_position: Some(position),
                ..Progress::default()
            },
            ..Self::default()
        }
    }

    /// Returns the next phase of a pause that has `found` blockers. If one lasts, clients are released until it ends.
    fn keep_waiting(&mut self, found: &[blockers::Blocker], reason: String, options: Options, now: Instant) -> Phase {
        self.blockers = Some(reason);
        self.lasting.update(found, options, now);
        let lasting = now
            .checked_sub(quiesce_time(options))
            .and_then(|time| self.lasting.describe_since(time));
        if lasting.is_none() || self.releases >= RELEASES_MAX {
            return Phase::ExportQuiescing;
        }
        (self.lasting, self.releases) = (Lasting::default(), self.releases + 1);
        Phase::ExportCopying
    }

    /// Discards what an earlier attempt at the open runs has counted.
    fn begin_open_runs(&mut self) {
        let before = self
            .before_open_runs
            .get_or_insert_with(|| (self.progress.runs_copied, self.notes.clone()));
        (self.progress.runs_copied, self.notes) = before.clone();
        self.progress.schedules_copied = 0;
    }

    /// Puts the position into the progress. It stays as it is after the first pass, when open runs are counted too.
    fn save_position(&mut self) {
        let Some(last) = self
            .closed
            .keys()
            .next_back()
            .filter(|_| !self.progress.is_first_pass_done)
        else {
            return;
        };
        let time = |slot| self.closed.get(&slot).map_or(0, |cursor| cursor.time);
        // The ids of the runs at a cursor's time would make the record too large, so those are compared again.
        let repeated = self.closed.values().map(|cursor| cursor.run_ids.len() as u64).sum();
        self.progress.export_position = Some(ExportPosition {
            copied_before: (0..=*last).map(time).collect(),
            runs_copied: self.progress.runs_copied.saturating_sub(repeated),
            notes: self.notes.clone(),
        });
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection.code {
            reply::code::DATA_LOSS => Self::Permanent(rejection.message),
            _ => Self::Transient(rejection.message),
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let message = format!("Temporal says: {} ({:?})", status.message(), status.code());
        if is_transient(&status) {
            Self::Transient(message)
        } else {
            Self::Permanent(message)
        }
    }
}

impl Error {
    /// Prefixes the message with the subject of the failed step.
    fn about(self, subject: &str) -> Self {
        match self {
            Self::Transient(reason) => Self::Transient(format!("{subject}: {reason}")),
            Self::Permanent(reason) => Self::Permanent(format!("{subject}: {reason}")),
        }
    }
}

/// Returns whether the job has work to do in this phase.
pub fn is_unfinished(phase: Phase) -> bool {
    phase.is_exporting() || phase == Phase::ExportUndoing
}

fn open_runs() -> Filter {
    Filter::all_of(Vec::new()).and("ExecutionStatus", Check::Equal(Value::Status(Running)))
}

fn pause_max(options: Options) -> Duration {
    options
        .pause_max
        .and_then(|limit| limit.try_into().ok())
        .unwrap_or_default()
}

fn quiesce_time(options: Options) -> Duration {
    (pause_max(options) / QUIESCE_PARTS).max(QUIESCE_TIME_MIN)
}

fn drain_timeout(options: Options) -> Duration {
    options
        .drain_timeout
        .and_then(|limit| limit.try_into().ok())
        .unwrap_or_default()
}

fn deadline() -> Instant {
    Instant::now() + CALL_TIMEOUT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_leader_continues_at_the_reported_position() {
        let mut state = State::default();
        for (slot, time, run_id) in [(2, 10, "a"), (2, 20, "b"), (0, 5, "c")] {
            state.closed.entry(slot).or_default().advance(time, run_id.into());
            state.progress.runs_copied += 1;
        }
        state.notes.insert(
            "closed runs".into(),
            Note {
                message: "are not copied".into(),
                count: 7,
            },
        );
        state.save_position();
        // An open run, which the next leader copies again.
        state.progress.is_first_pass_done = true;
        state.progress.runs_copied = 4;
        state.save_position();

        let resumed = State::resume(&Migration {
            progress: Some(state.progress),
            ..Migration::default()
        });
        assert!(resumed.closed.values().map(|cursor| cursor.time).eq([5, 0, 20]));
        assert_eq!(
            (resumed.progress.runs_copied, resumed.notes),
            (1, state.notes),
            "b and c are compared again"
        );
    }

    #[test]
    fn clients_are_released_if_one_workflow_task_keeps_them_waiting() {
        let task = [blockers::Blocker {
            kind: blockers::Kind::RunningWorkflowTask.into(),
            ..Default::default()
        }];
        let mut state = State::default();
        let began = Instant::now();
        let mut phase_at = |time| state.keep_waiting(&task, String::new(), Options::default(), time);
        for expected in [Phase::ExportCopying, Phase::ExportCopying, Phase::ExportQuiescing] {
            assert_eq!(
                [phase_at(began), phase_at(began + QUIESCE_TIME_MIN)],
                [Phase::ExportQuiescing, expected]
            );
        }
    }
}
