//! `bristlecone workflow`: the operations on workflows that the `temporal` CLI does not have.

mod limit;
mod restore;

use super::{Outcome, help};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Limit how many workflows of a type or a fairness key run at the same time.
    #[command(subcommand, after_help = help::WORKFLOW_LIMIT)]
    Limit(Box<limit::Command>),
    /// Restore deleted workflows, schedules or a whole namespace into a running cluster. Never overwrites anything.
    ///
    /// To restore a whole cluster, use `backup restore`.
    #[command(after_help = help::WORKFLOW_RESTORE)]
    Restore(Box<restore::Args>),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Limit(command) => limit::run(*command),
        Command::Restore(args) => restore::run(&args),
    }
}
