//! `bristlecone cluster`: inspects and changes a cluster through the admin service of any of its nodes.

mod ca;
pub(super) mod client;
mod configure;
mod drain;
mod erase_deleted;
mod health;
mod hold;
mod invite;
mod join;
mod leave;
mod members;
pub(super) mod progress;
mod rebalance;
mod recover;
mod remove;
mod repair_clock;
pub(super) mod repeat;
mod resume;
mod status;
mod take_over;
mod token;
mod transfer_leader;
mod upgrade;
mod verify;
pub(super) mod view;
mod watch;

use clap::{Subcommand, ValueEnum};
use comfy_table::Table;

use self::client::Target;
use super::{Outcome, help};

/// The value of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(super) enum Output {
    #[default]
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show nodes, Raft groups, leaders and problems.
    #[command(after_help = help::CLUSTER_STATUS)]
    Status(status::Args),
    /// List all members, including removed ones.
    Members(Target),
    /// Check the cluster's health and list any problems.
    #[command(after_help = help::CLUSTER_HEALTH)]
    Health(health::Args),
    /// Check now that all replicas have the same data.
    ///
    /// A node whose data differs from the majority restarts and repairs itself.
    #[command(after_help = help::CLUSTER_VERIFY)]
    Verify(verify::Args),
    /// Remove the remains of deleted workflows from the disks of all members now.
    ///
    /// Each member replaces the files of its log and rewrites its store, while it keeps serving. No workflow is deleted
    /// or changed, and the command is safe to interrupt and to repeat. See docs/operate/deletion.md.
    #[command(after_help = help::CLUSTER_ERASE_DELETED)]
    EraseDeleted(erase_deleted::Args),
    /// Print the settings with which new nodes join this cluster.
    ///
    /// Run this where a node runs. The output is a file of environment variables, with this node's address, its
    /// secrets, and the settings that all nodes share. Any number of nodes can use the same file.
    #[command(after_help = help::CLUSTER_INVITE)]
    Invite(invite::Args),
    /// Add a waiting node to a cluster.
    ///
    /// The node at --address must have been started with an empty data directory, and without --bootstrap or --join.
    #[command(after_help = help::CLUSTER_JOIN)]
    Join(join::Args),
    /// Move leadership off a node, for example before maintenance.
    ///
    /// The node keeps its replicas and keeps serving requests, but leads no groups until it is undrained.
    #[command(after_help = help::CLUSTER_DRAIN)]
    Drain(drain::Args),
    /// Allow a drained node to lead groups again.
    Undrain(drain::UndrainArgs),
    /// Move a running node's replicas to other nodes, then remove it permanently.
    #[command(after_help = help::CLUSTER_LEAVE)]
    Leave(leave::Args),
    /// Remove a dead node permanently.
    ///
    /// The node's replicas are recreated on other nodes. It can never rejoin: a replacement must start with an empty
    /// data directory, and gets a new id. To remove a node that is still running, use `cluster leave`.
    #[command(after_help = help::CLUSTER_REMOVE)]
    Remove(remove::Args),
    /// Wait until shards, replicas and leaders are balanced, and show the progress.
    ///
    /// The cluster balances itself, with or without this command. See docs/operate/scaling.md.
    #[command(after_help = help::CLUSTER_REBALANCE)]
    Rebalance(rebalance::Args),
    /// Show or change the replication factor and the placement settings.
    #[command(after_help = help::CLUSTER_CONFIGURE)]
    Configure(configure::Args),
    /// Suspend all workflows in all namespaces until `cluster resume`.
    ///
    /// Use this to limit the damage of a mistake, or to move the cluster. No tasks are dispatched, no timers fire, and
    /// applications' writes fail with UNAVAILABLE. Reads and backups continue. See docs/operate/disaster-recovery.md.
    Hold(hold::Args),
    /// Start running workflows again after `cluster hold`, call off a takeover of this cluster, or start a clone.
    Resume(resume::Args),
    /// Stop the cluster that runs the workflows, and run them here.
    ///
    /// Run this at a standby, or at a cluster that was restored, recovered or replaced. It tells the other cluster to
    /// stop, waits for its final restore point, and only then runs. If anything would be lost, it shows the loss and
    /// asks. Without a terminal it exits with code 2 instead, until you accept exactly that loss. The command is safe
    /// to interrupt and to repeat. See docs/operate/standby.md.
    TakeOver(take_over::Args),
    /// Rebuild a cluster that has permanently lost its quorum, from the surviving disks. Needs no running cluster.
    ///
    /// Reads the data directories of stopped nodes without changing them, and reports what may be lost. With --confirm,
    /// it also writes the recovered data as a backup. Use `backup restore` to create a new cluster from that backup.
    /// See docs/operate/disaster-recovery.md.
    #[command(after_help = help::CLUSTER_RECOVER)]
    Recover(recover::Args),
    /// Set the cluster's time back, after a clock that was ahead has been corrected.
    ///
    /// Shows how far each group is ahead and what that affects, and asks before it changes anything. No timer fires
    /// early because of the repair. The command is safe to interrupt and to repeat. See docs/operate/clocks.md.
    #[command(after_help = help::CLUSTER_REPAIR_CLOCK)]
    RepairClock(repair_clock::Args),
    /// Show or finalize a rolling upgrade.
    #[command(subcommand)]
    Upgrade(upgrade::Command),
    /// Manage the tokens with which nodes join a cluster that uses node TLS.
    #[command(subcommand, after_help = help::CLUSTER_TOKEN)]
    Token(token::Command),
    /// Show or replace the CA for TLS between nodes.
    #[command(subcommand, after_help = help::CLUSTER_CA)]
    Ca(ca::Command),
    /// Unstable: transfer the leadership of a Raft group to another replica.
    TransferLeader(transfer_leader::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Status(args) => status::run(args).await,
            Command::Members(target) => members::run(target).await,
            Command::Health(args) => health::run(args).await,
            Command::Verify(args) => verify::run(args).await,
            Command::EraseDeleted(args) => erase_deleted::run(args).await,
            Command::Invite(args) => invite::run(&args),
            Command::Join(args) => join::run(args).await,
            Command::Drain(args) => drain::run(args).await,
            Command::Undrain(args) => drain::undrain(args).await,
            Command::Leave(args) => leave::run(args).await,
            Command::Remove(args) => remove::run(args).await,
            Command::Rebalance(args) => rebalance::run(args).await,
            Command::Configure(args) => configure::run(args).await,
            Command::Hold(args) => hold::run(args).await,
            Command::Resume(args) => resume::run(args).await,
            Command::TakeOver(args) => take_over::run(args).await,
            Command::Recover(args) => recover::run(args).await,
            Command::RepairClock(args) => repair_clock::run(args).await,
            Command::Upgrade(command) => upgrade::run(command).await,
            Command::Token(command) => token::run(command).await,
            Command::Ca(command) => ca::run(command).await,
            Command::TransferLeader(args) => transfer_leader::run(args).await,
        }
    })
}

/// Creates a table without borders, so that the output works with `grep` and `awk`.
pub(super) fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(header);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table
}
