//! `bristlecone namespace`: the operations on namespaces that the `temporal` CLI does not have.

mod soft_delete;
mod undelete;
mod usage;

use super::Outcome;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show the stored bytes and open workflows of each namespace, and its quotas.
    Usage(usage::Args),
    /// Stop a namespace's calls, timers and retention, and keep its data until it is undeleted or deleted.
    SoftDelete(soft_delete::Args),
    /// Undo a soft deletion, or a deletion whose delay has not expired yet.
    Undelete(undelete::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Usage(args) => usage::run(args).await,
            Command::SoftDelete(args) => soft_delete::run(args).await,
            Command::Undelete(args) => undelete::run(args).await,
        }
    })
}
