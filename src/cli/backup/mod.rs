//! `bristlecone backup`: takes, lists, verifies, prunes and restores backups.

mod generate_key;
mod prune;
mod source;

use super::Outcome;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Delete the backups that are older than a duration. Needs no running cluster.
    ///
    /// The newest restore point, and everything that a remaining point or a backup in progress needs, is kept.
    Prune(prune::Args),
    /// Create a file with a new key for encrypting backups.
    GenerateKey(generate_key::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Prune(args) => prune::run(args).await,
            Command::GenerateKey(args) => generate_key::run(&args),
        }
    })
}
