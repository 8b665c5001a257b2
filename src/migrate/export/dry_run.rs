//! Runs the checks of an export for `bristlecone migrate export --dry-run`, without changing anything in this cluster
//! or in Temporal.
//!
//! The *pause* is the time for which an export makes client calls wait. The admin service calls this module.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::migration::finding::Kind;
use bristlecone_proto::migration::{Finding, Options};
use bristlecone_proto::node::scan_runs::{Cursor, Part};
use bristlecone_proto::record::Namespace;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::blockers::{self, Lasting};
use super::target::{Target, rejection};
use super::{Error, Result, deadline, drain_timeout, pause_max, runs};
use crate::job::Context;
use crate::temporal::Client;

/// An activity, a workflow task or a message that lasts this long is reported.
const SAMPLE_TIME: Duration = Duration::from_secs(2);
/// How long a dry run spends on checking closed runs. The export itself checks the remaining runs before it delays any
/// call.
const CLOSED_RUNS_TIME: Duration = Duration::from_secs(5);

/// Returns the blockers of an export, what it would wait for, and its expected pause.
///
/// # Errors
/// `UNAVAILABLE` if Temporal or a shard does not respond.
pub fn dry_run<'a>(
    ctx: &'a Context,
    client: Client,
    namespace: &'a Namespace,
    options: Options,
) -> BoxFuture<'a, std::result::Result<Vec<Finding>, Rejection>> {
    Box::pin(async move { check(ctx, client, namespace, options).await.map_err(rejection) })
}

async fn check(ctx: &Context, client: Client, namespace: &Namespace, options: Options) -> Result<Vec<Finding>> {
    let id = &namespace.id;
    let start = BTreeMap::new();
    let scan = |part| ctx.scanner.scan_runs(id, part, &start, deadline());
    let (count, pause) = ctx.expected_pause(id).await?;
    let fits = blockers::check_copy_time(count, pause.shortest, pause_max(options));
    // The search for blockers reads every open run in one call, so skip it if there are too many runs to export anyway.
    let found = if fits.is_ok() {
        scan(Part::Blockers).await?.blockers
    } else {
        Vec::new()
    };
    let now = ctx.clock.wall();
    let began = Instant::now();
    let mut lasting = Lasting::default();
    lasting.update(&found, options, began);
    if lasting.describe_since(began).is_some() {
        sleep(SAMPLE_TIME).await;
        lasting.update(&scan(Part::Blockers).await?.blockers, options, Instant::now());
    }
    let closed = check_closed_runs(ctx, namespace, options).await;
    let unchecked = matches!(closed, Ok(false))
        .then(|| "only the oldest were checked; the export checks the others before it delays any call".to_owned());
    let target = Target::new(client, id);
    let in_temporal = match target.check().await {
        Ok(Some(_)) => ctx.check_no_workers(id, &target).await,
        checked => checked.map(drop),
    };
    let checks = [
        ("Temporal", in_temporal),
        ("the pause", fits),
        ("open runs", blockers::check_permanent(&found, options)),
        (
            "activities",
            blockers::check_deadlines(&found, options, now, drain_timeout(options), pause.shortest),
        ),
        ("closed runs", closed.map(drop)),
    ];
    let mut findings = Vec::new();
    for (subject, outcome) in checks {
        match outcome {
            Err(Error::Permanent(reason)) => findings.push(ctx.finding(Kind::Refused, subject.into(), reason)),
            outcome => outcome?,
        }
    }
    let notes = [
        ("expected pause", Some(format!("for {count} open runs, {pause}"))),
        ("must end within --drain-timeout", blockers::of_running_work(&found)),
        ("must end within --drain-timeout", lasting.describe_since(began)),
        ("if Temporal creates CHASM schedules", blockers::of_jitter(&found)),
        ("closed runs", unchecked),
    ];
    findings.extend(
        notes
            .into_iter()
            .filter_map(|(subject, message)| Some(ctx.finding(Kind::Note, subject.into(), message?))),
    );
    Ok(findings)
}

/// Checks the closed runs, oldest first. Returns whether all of them were checked within `CLOSED_RUNS_TIME`.
async fn check_closed_runs(ctx: &Context, namespace: &Namespace, options: Options) -> Result<bool> {
    let mut cursors = BTreeMap::<u32, Cursor>::new();
    let began = Instant::now();
    while began.elapsed() < CLOSED_RUNS_TIME {
        let closed = ctx
            .scanner
            .scan_runs(&namespace.id, Part::Closed, &cursors, deadline())
            .await?
            .runs;
        if closed.is_empty() {
            return Ok(true);
        }
        for run in closed {
            if runs::is_workflow(&run) {
                runs::is_kept(&run, namespace, options, ctx.clock.wall())
                    .map_err(|error| error.about(&runs::subject(&run)))?;
            }
            cursors.entry(run.slot).or_default().advance(run.time, run.run_id);
        }
    }
    Ok(false)
}
