//! `bristlecone archive`: shows the progress of archival, and reads an archive without a cluster.

use clap::Subcommand;

use super::Outcome;

#[derive(Debug, Subcommand)]
pub(super) enum Command {}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {}
}
