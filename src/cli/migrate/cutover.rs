//! `bristlecone migrate cutover`: requests the *cutover*, which makes this cluster the owner of a migrating namespace,
//! and waits for its outcome.

use std::time::Duration;

use bristlecone_proto::migration::{CutOverMigrationRequest, Migration};

use super::status;
use crate::cluster::client::call_with_retries;
use crate::confirm::{Confirmation, runs_of_namespace};
use crate::task_queue::Scope;
use crate::{Outcome, duration};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Abort the cutover if writes would pause for longer than this. Keep it below the timeout of your clients' calls
    /// [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    max_pause: Option<Duration>,
    /// Refuse the cutover if a client has bypassed this cluster and written to Temporal within this time [default:
    /// 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    quiet_for: Option<Duration>,
    /// How long to watch Temporal after the cutover for clients that still write to it [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    watch_for: Option<Duration>,
    /// Cut over even if workers have recently polled Temporal directly. Temporal keeps listing a worker that has
    /// stopped, so by default the cutover waits for up to 70s, the longest that a poll lasts, to see whether the worker
    /// polls again. If such a worker is still running, tasks run twice after the cutover.
    #[arg(long)]
    ignore_direct_workers: bool,
    /// Cut over even if histories show signals, cancellations, children or links that cross the namespace's boundary.
    /// Afterwards, what other namespaces send to this one in Temporal is lost, and is reported only during the watch. A
    /// command for another namespace fails unless that namespace exists here and system.enableCrossNamespaceCommands is
    /// on.
    #[arg(long, conflicts_with = "without_temporal")]
    allow_cross_namespace: bool,
    /// Cut over without contacting Temporal, and serve the copy as it is. Use this only if Temporal is permanently
    /// lost. Changes that have not been copied are lost, and activities may run again.
    #[arg(long, conflicts_with_all = ["max_pause", "quiet_for", "watch_for", "ignore_direct_workers"])]
    without_temporal: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    scope: Scope,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let target = &args.scope.target;
    let request = CutOverMigrationRequest {
        namespace: args.scope.namespace()?,
        pause_max: args.max_pause.map(TryInto::try_into).transpose()?,
        quiet: args.quiet_for.map(TryInto::try_into).transpose()?,
        watch: args.watch_for.map(TryInto::try_into).transpose()?,
        ignore_direct_workers: args.ignore_direct_workers,
        allow_cross_namespace: args.allow_cross_namespace,
        without_temporal: args.without_temporal,
    };
    if args.without_temporal {
        let name = &request.namespace;
        let runs = runs_of_namespace(target, &request.namespace).await?;
        let known = status::fetch(target, name)
            .await?
            .pop()
            .and_then(|status| status.migration?.progress)
            .unwrap_or_default();
        let question = format!(
            "This serves the copy of namespace {name}, which has {runs}. Temporal last had {} runs, and at least {} \
             had changes that were not copied. Those changes and all later changes will be lost. Activities whose \
             completion is among the lost changes will run again.",
            known.runs_total, known.backlog
        );
        args.confirmation.ask(question).await?;
    }
    let status = call_with_retries(target, async |admin| admin.cut_over_migration(request.clone()).await).await?;
    let cutover_of = |migration: &Migration| migration.cutover.clone().unwrap_or_default();
    let requested_number = status
        .migration
        .as_ref()
        .map_or(0, |migration| cutover_of(migration).number);
    // Cutovers are numbered, so ignore a status that still shows an earlier one. A cutover pauses Temporal's schedules,
    // so an aborted cutover has ended only once those schedules run again.
    let has_ended = |migration: &Migration| {
        cutover_of(migration).number >= requested_number
            && cutover_of(migration).finished.is_some()
            && !migration.has_paused_schedules
    };
    let status = status::wait(target, status, has_ended).await?;
    let failure = status.migration.as_ref().map_or_default(cutover_of).failure;
    status::print(target.output, &[status]);
    Ok(if failure.is_empty() {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}
