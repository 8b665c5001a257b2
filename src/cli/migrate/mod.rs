//! `bristlecone migrate`: migrates a namespace from Temporal, or exports it back.

mod abort;
mod cutover;
mod endpoint;
mod export;
mod plan;
mod start;
mod status;
mod verify;

use super::Outcome;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Report what a migration would copy, and any blockers. Only reads Temporal, and needs no running cluster.
    Plan(plan::Flags),
    /// Start copying a namespace from Temporal. Until the cutover, the migration proxy forwards its calls there.
    ///
    /// Temporal keeps serving the namespace until the cutover. Run the command again to change the credentials or the
    /// rate. The cluster does the work, and resumes it after any crash.
    Start(start::Args),
    /// Show the progress of migrations and exports, and any blockers.
    Status(status::Args),
    /// Compare every run with its copy. A run that differs or is missing is copied again.
    Verify(verify::Args),
    /// Make this cluster the owner of the namespace. Calls pause briefly, and this cluster then serves them.
    ///
    /// All clients and workers must use this cluster's address by now. If the pause would be too long, the cutover is
    /// aborted, and Temporal keeps the namespace. Otherwise the namespace is locked in Temporal, which then starts no
    /// more workflows in it.
    Cutover(cutover::Args),
    /// Abort a migration before its cutover, or an export before it completes.
    ///
    /// The copy is deleted. After an aborted migration, the migration proxy keeps forwarding calls to Temporal until
    /// you pass --stop-forwarding.
    Abort(abort::Args),
    /// Move a namespace to Temporal, and verify the copy before Temporal becomes its owner.
    ///
    /// Closed runs are copied while applications run. Then running activities finish, and calls wait while open runs
    /// and schedules are copied. If anything fails, this cluster keeps the namespace. Temporal must have
    /// enableGlobalNamespace set.
    Export(export::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Plan(flags) => plan::run(flags).await,
            Command::Start(args) => start::run(args).await,
            Command::Status(args) => status::run(args).await,
            Command::Verify(args) => verify::run(args).await,
            Command::Cutover(args) => cutover::run(args).await,
            Command::Abort(args) => abort::run(args).await,
            Command::Export(args) => export::run(args).await,
        }
    })
}
