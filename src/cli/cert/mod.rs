//! `bristlecone cert`: creates and inspects the certificates and secrets of a small installation.

mod authority;
mod describe;
mod init;
mod issue;
pub(crate) mod secrets_dir;
pub(crate) mod write;

use clap::Subcommand;

use super::{Outcome, help};

/// The CA that issues server certificates, as a file name without its extension.
const SERVER_CA: &str = "ca";
/// The CA that issues client certificates.
const CLIENT_CA: &str = "client-ca";
/// The subdirectory for client certificates.
const CLIENTS: &str = "clients";
/// Default lifetime of server and client certificates.
const TTL_DEFAULT: &str = "365d";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create the certificates, keys and secrets for a new installation.
    Init(init::Args),
    /// Issue or renew a server certificate. Running nodes pick it up without a restart.
    IssueServer(issue::ServerArgs),
    /// Issue or renew a client certificate.
    IssueClient(issue::ClientArgs),
    /// Show the subject, names and expiry of certificates.
    #[command(after_help = help::CERT_DESCRIBE)]
    Describe(describe::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Init(args) => init::run(&args),
        Command::IssueServer(args) => issue::server(&args),
        Command::IssueClient(args) => issue::client(&args),
        Command::Describe(args) => describe::run(&args),
    }
}
