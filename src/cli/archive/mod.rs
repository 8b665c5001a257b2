//! `bristlecone archive`: shows the progress of archival, and reads an archive without a cluster.

mod status;

use clap::Subcommand;

use super::{Outcome, help};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the archival settings and the backlog of each namespace.
    #[command(after_help = help::ARCHIVE_STATUS)]
    Status(status::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Status(args) => super::serve::block_on(status::run(args)),
    }
}
