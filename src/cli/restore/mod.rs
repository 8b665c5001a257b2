//! `bristlecone restore`: puts workflows, schedules or a namespace back into a running cluster.

mod archive;
mod backup;
mod history;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::stdio;
use bristlecone_migrate::restore::{self, Observer, Origin, Restorer};
use bristlecone_node::SystemEntropy;
use indicatif::ProgressBar;
use serde_json::json;

use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::rpc_error;
use crate::output::{print_json, print_line};
use crate::task_queue::Scope;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const HELP: &str = "\
Examples:
  # Restore a workflow as it was before it was deleted
  bristlecone restore backup --from s3://bucket/backups --to 2026-03-14T09:26:00Z --workflow-id order-7

  # Restore a deleted namespace
  bristlecone restore backup --from s3://bucket/backups --to 2026-03-14T09:26:00Z --namespace orders --all

  # Bring back a run whose retention has ended
  bristlecone restore archive --from s3://bucket/archive --workflow-id order-7

Exit codes:
  0  Everything was restored, or was already there
  1  The command failed. Run it again to continue
  2  Some runs or schedules cannot be restored";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Restore workflows, schedules or a whole namespace from a backup, as they were at a restore point.
    ///
    /// Open runs continue from there, so they repeat what they did afterwards.
    Backup(backup::Args),
    /// Restore closed runs from an archive. Their retention begins anew.
    Archive(archive::Args),
    /// Restore runs from their histories in JSON, as `temporal workflow show --output json` writes them.
    ///
    /// The pending activities of an open run start again.
    History(history::Args),
}

/// Where to restore to.
#[derive(Debug, clap::Args)]
struct Destination {
    /// The namespace that the runs come from, if it is not the one to restore into.
    #[arg(long, value_name = "NAME")]
    source_namespace: Option<String>,
    /// Restore an open run even if a child that it waits for does not exist. It then takes that child for failed.
    #[arg(long)]
    allow_missing_children: bool,
    #[command(flatten)]
    scope: Scope,
}

/// Counts the outcomes, and reports failures as they happen.
struct Tally {
    bar: ProgressBar,
    restored: Cell<u64>,
    existed: Cell<u64>,
    failed: Cell<u64>,
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        let tally = Tally { bar: ProgressBar::no_length(), restored: 0.into(), existed: 0.into(), failed: 0.into() };
        tally.bar.set_style(indicatif::ProgressStyle::with_template("{spinner} {human_pos} runs and schedules")?);
        let observer = |subject: &str, outcome: restore::Outcome| tally.count(subject, outcome);
        let destination = match &command {
            Command::Backup(args) => Box::pin(backup::run(args, &observer)).await.map(|()| &args.destination),
            Command::Archive(args) => Box::pin(archive::run(args, &observer)).await.map(|()| &args.destination),
            Command::History(args) => Box::pin(history::run(args, &observer)).await.map(|()| &args.destination),
        };
        tally.bar.finish_and_clear();
        let (restored, existed, failed) = (tally.restored.get(), tally.existed.get(), tally.failed.get());
        match destination?.scope.target.output {
            Output::Json => print_json(&json!({ "restored": restored, "existed": existed, "failed": failed })),
            Output::Table => print_line(format_args!("{restored} restored, {existed} already there, {failed} failed")),
        }
        Ok(if failed == 0 { Outcome::Done } else { Outcome::Unhealthy })
    })
}

impl Destination {
    fn source_namespace(&self) -> anyhow::Result<String> {
        self.source_namespace.clone().map_or_else(|| self.scope.namespace(), Ok)
    }

    async fn open<'a>(&self, origin: Origin<'_>, observer: Observer<'a>) -> anyhow::Result<Restorer<'a>> {
        let (channel, name) = (self.scope.target.channel(CALL_TIMEOUT).await?, self.scope.namespace()?);
        let opened = Restorer::open(channel, &name, origin, Arc::new(SystemEntropy), observer).await;
        let mut restorer = opened.map_err(rpc_error)?;
        if self.allow_missing_children {
            restorer.allow_missing_children();
        }
        Ok(restorer)
    }
}

impl Tally {
    fn count(&self, subject: &str, outcome: restore::Outcome) {
        let counter = match outcome {
            restore::Outcome::Restored => &self.restored,
            restore::Outcome::Existed => &self.existed,
            restore::Outcome::Failed(reason) => {
                self.bar.suspend(|| stdio::report(format_args!("{subject}: {reason}")));
                &self.failed
            }
        };
        counter.set(counter.get() + 1);
        self.bar.inc(1);
    }
}
