//! `bristlecone backup`: takes, lists, verifies, prunes and restores backups.

mod download;
mod generate_key;
mod list;
mod prune;
mod restore;
mod run;
mod schedule;
mod source;
mod status;
mod verify;

pub(super) use self::download::Download;
use self::restore::open_store;
pub(super) use self::restore::parse_time;
pub(super) use self::source::{Retry, Source, byte_progress, point_or_newest};
use super::Outcome;
use super::cluster::client::Target;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Back up a running cluster, and wait until the backup is stored.
    ///
    /// After the first backup to a destination, only the changes are stored. The cluster does the work, so it continues
    /// if this command is interrupted.
    Run(run::Args),
    /// Show the backup schedule, or replace it with the given flags.
    ///
    /// If the node has --backup-to, the flags change only the parts of the schedule that they name.
    Schedule(schedule::Args),
    /// Show what can be restored, the progress of a running backup, and any problems.
    Status(Target),
    /// List the backups in an object store, and the times that can be restored. Needs no running cluster.
    ///
    /// This also checks that the objects of each backup exist, unless it is encrypted and no key is given.
    List(list::Args),
    /// Read and replay a backup, and report each object that is corrupt or missing. Needs no running cluster.
    Verify(verify::Args),
    /// Restore a backup into an empty data directory, to start a new cluster from it. Needs no running cluster.
    ///
    /// The new cluster can have any size. It runs no workflows until `cluster take-over`. If the command is
    /// interrupted, run it again: it continues where it stopped.
    #[command(after_help = restore::HELP)]
    Restore(restore::Args),
    /// Permanently delete the backups that are older than --keep. Needs no running cluster.
    ///
    /// Everything that is needed to restore a time within the --keep period is kept. The oldest remaining restore point
    /// is verified before older points are deleted.
    Prune(prune::Args),
    /// Create a file with a new key for encrypting backups.
    GenerateKey(generate_key::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Run(args) => run::run(args).await,
            Command::Schedule(args) => schedule::run(args).await,
            Command::Status(target) => status::run(&target).await,
            Command::List(args) => list::run(args).await,
            Command::Verify(args) => verify::run(args).await,
            Command::Restore(args) => restore::run(args).await,
            Command::Prune(args) => prune::run(args).await,
            Command::GenerateKey(args) => generate_key::run(&args),
        }
    })
}
