//! `bristlecone namespace`: the operations on namespaces that the `temporal` CLI does not have.

mod soft_delete;
mod undelete;
mod usage;

use super::Outcome;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show the stored bytes and open workflows of each namespace, and its quotas.
    Usage(usage::Args),
    /// Stop a namespace without deleting its data.
    ///
    /// Calls from its clients and workers are rejected, and its timers, schedules and retention stop. Undo this with
    /// `namespace undelete`.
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
