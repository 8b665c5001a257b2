//! `bristlecone auth`: manages API keys, and shows what credentials map to.

mod create_key;
mod keys;
mod whoami;

use clap::Subcommand;

use super::{Outcome, help};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create, list and revoke API keys. Requires the cluster's admin role.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Show the identity and roles that your credentials map to.
    Whoami(whoami::Args),
}

#[derive(Debug, Subcommand)]
pub(super) enum KeyCommand {
    /// Create an API key, and print it on standard output.
    ///
    /// The cluster stores only a hash, so the key cannot be shown again.
    #[command(after_help = help::AUTH_KEY_CREATE)]
    Create(create_key::Args),
    /// List the API keys, including those that expired or were revoked recently.
    List(keys::ListArgs),
    /// Revoke an API key permanently.
    Revoke(keys::RevokeArgs),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Key(KeyCommand::Create(args)) => create_key::run(args).await,
            Command::Key(KeyCommand::List(args)) => keys::list(args).await,
            Command::Key(KeyCommand::Revoke(args)) => keys::revoke(args).await,
            Command::Whoami(args) => whoami::run(args).await,
        }
    })?;
    Ok(Outcome::Done)
}
