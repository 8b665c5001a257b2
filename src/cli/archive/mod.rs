//! `bristlecone archive`: shows the progress of archival, and reads and maintains archives.

mod delete;
mod export;
mod relocate;
pub(super) mod source;
mod status;
mod verify;

use clap::Subcommand;

use super::{Outcome, help};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the archival settings and the backlog of each namespace.
    #[command(after_help = help::ARCHIVE_STATUS)]
    Status(status::Args),
    /// Verify every object of an archive. Needs no running cluster.
    ///
    /// Verifies the checksums, that each history is complete and belongs to its run, and that each visibility record
    /// has its history.
    #[command(after_help = help::ARCHIVE_VERIFY)]
    Verify(verify::Args),
    /// Write archived histories as JSON for the SDKs' replayers. Needs no running cluster.
    #[command(after_help = help::ARCHIVE_EXPORT)]
    Export(export::Args),
    /// Permanently delete a workflow's histories and visibility records from an archive. Needs no running cluster.
    #[command(after_help = help::ARCHIVE_DELETE)]
    Delete(delete::Args),
    /// Point namespaces at a new archival URI, after their archive was moved or lost.
    ///
    /// This does not copy any data. To keep the archived runs, copy the archive to the new URI first.
    #[command(after_help = help::ARCHIVE_RELOCATE)]
    Relocate(relocate::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Status(args) => super::serve::block_on(status::run(args)),
        Command::Verify(args) => super::serve::block_on(verify::run(args)),
        Command::Export(args) => super::serve::block_on(export::run(args)),
        Command::Delete(args) => super::serve::block_on(delete::run(args)),
        Command::Relocate(args) => super::serve::block_on(relocate::run(args)),
    }
}
