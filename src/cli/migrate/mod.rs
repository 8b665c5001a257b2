//! `bristlecone migrate`: moves a namespace from Temporal, and back.

mod abort;
mod cutover;
mod endpoint;
mod export;
mod plan;
mod start;
mod status;
mod verify;

use super::Outcome;
use super::task_queue::Scope;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Report what a migration would move, and what it cannot. Only reads Temporal, and needs no running cluster.
    Plan(plan::Flags),
    /// Start to copy a namespace from Temporal, and to forward its calls there.
    ///
    /// Temporal keeps serving the namespace until the cutover. Run the command again to change the credentials or the
    /// rate. The cluster does the work, and resumes it after any crash.
    Start(start::Args),
    /// Show the progress of migrations and exports, and what stands in their way.
    Status(status::Args),
    /// Compare the history of every copied run with Temporal's. A copy that differs is made again.
    Verify(Scope),
    /// Take the namespace over. Calls wait for a moment, and are then served by this cluster.
    ///
    /// All clients and workers must use this cluster's address by now. If the pause would be too long, the cutover is
    /// given up, and Temporal keeps the namespace.
    Cutover(cutover::Args),
    /// Give up a migration before its cutover, or an export before its end.
    ///
    /// The copy is deleted. After a migration, calls are still forwarded to Temporal until --stop-forwarding.
    Abort(abort::Args),
    /// Move a namespace to Temporal, and read everything back before Temporal takes it over.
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
            Command::Verify(scope) => verify::run(scope).await,
            Command::Cutover(args) => cutover::run(args).await,
            Command::Abort(args) => abort::run(args).await,
            Command::Export(args) => export::run(args).await,
        }
    })
}
