//! `bristlecone auth`: manages API keys, the token key and the callers of Nexus endpoints.

mod create_key;
mod endpoints;
mod keys;
mod token_key;
mod whoami;

use clap::Subcommand;

use super::cluster::client::Target;
use super::{Outcome, help};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create, list and revoke API keys. Requires the cluster's admin role.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Limit the namespaces that may call a Nexus endpoint. Requires the cluster's admin role.
    #[command(subcommand)]
    Endpoint(EndpointCommand),
    /// Replace the key that signs task tokens and page tokens. This signs all users out of the web console.
    ///
    /// Running activities are not affected. Every node must be up.
    RotateTokenKey(token_key::Args),
    /// Show the identity and roles that your credentials map to.
    Whoami(Target),
}

#[derive(Debug, Subcommand)]
pub(super) enum KeyCommand {
    /// Create an API key, and print it on standard output.
    ///
    /// The cluster stores only a hash, so the key cannot be shown again.
    #[command(after_help = help::AUTH_KEY_CREATE)]
    Create(create_key::Args),
    /// List the API keys, including those that expired or were revoked recently.
    List(Target),
    /// Revoke an API key permanently.
    Revoke(keys::RevokeArgs),
}

#[derive(Debug, Subcommand)]
pub(super) enum EndpointCommand {
    /// Set the namespaces that may start operations on an endpoint.
    Set(endpoints::SetArgs),
    /// List the endpoints and their callers.
    List(Target),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Key(KeyCommand::Create(args)) => create_key::run(args).await,
            Command::Key(KeyCommand::List(target)) => keys::list(target).await,
            Command::Key(KeyCommand::Revoke(args)) => keys::revoke(args).await,
            Command::Endpoint(EndpointCommand::Set(args)) => endpoints::set(args).await,
            Command::Endpoint(EndpointCommand::List(target)) => endpoints::list(target).await,
            Command::RotateTokenKey(args) => token_key::run(args).await,
            Command::Whoami(target) => whoami::run(target).await,
        }
    })?;
    Ok(Outcome::Done)
}
