//! The command line interface, with one module per command.
//!
//! Doc comments on clap types are the `--help` text, and `docs/reference` is generated from them. `grammar.rs` has the
//! rules for the names of commands and flags. A command or flag is a promise (`stable_names.rs`), unless it is hidden
//! or its help begins with `Unstable:` or `Preview:`.
//!
//! # Contract
//! | Exit code | Meaning |
//! | --- | --- |
//! | 0 | Success |
//! | 1 | The command failed. The reason is printed on standard error |
//! | 2 | The command found problems, or completed only in part |
//! | 3 | A running node stopped because of a fatal error |
//! | 4 | The cluster has lost a quorum |

mod archive;
mod auth;
mod backup;
mod bench;
mod cert;
mod cluster;
mod completion;
mod config;
mod confirm;
mod connection;
mod debug;
mod doctor;
mod duration;
mod environment;
#[cfg(test)]
mod grammar;
mod help;
mod hints;
mod kubernetes;
mod local_node;
mod logging;
#[cfg(test)]
mod mentions;
mod migrate;
mod namespace;
mod output;
mod overrides;
mod quarantine;
mod ready;
#[cfg(test)]
mod reference;
mod retention;
mod rows;
mod serve;
mod shard;
mod signals;
#[cfg(test)]
mod stable_names;
mod standby;
mod start;
mod start_dev;
mod systemd;
mod task_queue;
mod version;
mod visibility;
mod workflow;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use bristlecone_base::stdio;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::umask;

/// The exit code of a command that returned an error, or whose arguments are invalid.
const EXIT_FAILED: u8 = 1;

/// The result of a command that did not return an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Exit code 0: success.
    Done = 0,
    /// Exit code 2: the command found problems, or completed only in part.
    Unhealthy = 2,
    /// Exit code 3: a running node stopped because of a fatal error.
    NodeFailed = 3,
    /// Exit code 4: the cluster has lost a quorum.
    QuorumLost = 4,
}

/// A durable-workflow server that implements Temporal's gRPC API and needs no external database.
#[derive(Debug, Parser)]
#[command(name = "bristlecone", version = version::summary(), after_help = help::MAIN)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster node.
    ///
    /// On its first start, a node needs a cluster. Use --bootstrap to create a cluster of one node, --bootstrap-expect
    /// with --join to create a cluster together with other nodes, or --join alone to join an existing cluster. Without
    /// these flags, the node waits for `bristlecone cluster join`. On later starts, --join is used only to find members
    /// whose addresses have changed.
    ///
    /// Flags override environment variables, which override the file given with --config.
    #[command(after_help = help::START)]
    Start(Box<start::Args>),
    /// Run a single-node development server.
    ///
    /// Accepts the flags of `temporal server start-dev`. Unknown flags are ignored with a warning.
    #[command(after_help = help::START_DEV)]
    StartDev(start_dev::Args),
    /// Provide `server start-dev`, an alias of `start-dev` that SDK test environments use.
    #[command(subcommand)]
    Server(Server),
    /// Check that the node on this machine serves clients, for a container's health check.
    ///
    /// Exits with 0 if it does, and otherwise with 1. Unlike `cluster health`, this succeeds while another node is
    /// down, as long as this one has a quorum. It needs no API key.
    Ready(ready::Args),
    /// Inspect and manage a cluster.
    #[command(subcommand, after_help = help::CLUSTER)]
    Cluster(cluster::Command),
    /// Unstable: inspect, split and move shards.
    #[command(subcommand)]
    Shard(shard::Command),
    /// Check a cluster's clocks, disks, limits, certificates, versions and settings, and write a support bundle.
    ///
    /// Needs the cluster's admin role, and works without a quorum. With --data-dir, it checks this machine instead of a
    /// cluster. Use that before a node's first start, or when a node fails to start.
    #[command(after_help = help::DOCTOR)]
    Doctor(Box<doctor::Args>),
    /// Manage API keys, and check credentials.
    #[command(subcommand, after_help = help::AUTH)]
    Auth(auth::Command),
    /// List task queues, and manage their concurrency limits.
    #[command(subcommand, after_help = help::TASK_QUEUE)]
    TaskQueue(task_queue::Command),
    /// Limit how many workflows run at the same time, and restore deleted workflows.
    #[command(subcommand, after_help = help::WORKFLOW)]
    Workflow(workflow::Command),
    /// Show the usage of namespaces, and soft-delete or undelete them.
    #[command(subcommand, after_help = help::NAMESPACE)]
    Namespace(namespace::Command),
    /// List and release quarantined workflows and batch jobs.
    #[command(subcommand)]
    Quarantine(quarantine::Command),
    /// Show and change how long a namespace keeps closed runs, by their outcome.
    #[command(subcommand, after_help = help::RETENTION)]
    Retention(retention::Command),
    /// Verify or rebuild the visibility index.
    #[command(subcommand, after_help = help::VISIBILITY)]
    Visibility(visibility::Command),
    /// Inspect, verify, export and delete archived workflows.
    #[command(subcommand)]
    Archive(archive::Command),
    /// Back up a cluster, and list, verify, prune and restore backups.
    #[command(subcommand, after_help = help::BACKUP)]
    Backup(backup::Command),
    /// Inspect or clone a standby, which follows a cluster's backups at a second site.
    #[command(subcommand, after_help = help::STANDBY)]
    Standby(standby::Command),
    /// Migrate a namespace from Temporal while its applications run.
    #[command(subcommand, after_help = help::MIGRATE)]
    Migrate(Box<migrate::Command>),
    /// Create, renew and inspect TLS certificates.
    #[command(subcommand, after_help = help::CERT)]
    Cert(cert::Command),
    /// Validate configuration files.
    #[command(subcommand)]
    Config(config::Command),
    /// Unstable: benchmark any server that implements Temporal's API.
    ///
    /// The benchmark runs its own clients and workers, and verifies the results of the workflows.
    #[command(after_help = help::BENCH)]
    Bench(bench::command::Args),
    /// Unstable: show diagnostic information.
    #[command(subcommand)]
    Debug(debug::Command),
    /// Generate a shell completion script.
    #[command(after_help = help::COMPLETION)]
    Completion(completion::Args),
    /// Print the version, the commit that it was built from, and whether it is a quick build.
    Version(version::Args),
}

#[derive(Debug, Subcommand)]
enum Server {
    /// Run a single-node development server (same as `bristlecone start-dev`).
    StartDev(start_dev::Args),
}

/// Parses the process's arguments, runs the command and ends the process. Returns only if no command was run, as with
/// `--help` or a usage error.
pub fn run() -> ExitCode {
    let _flush = FlushOnDrop;
    let argv = start_dev::drop_unknown(start_dev::as_test_server(as_plugin(std::env::args_os().collect())));
    let arguments: Vec<&str> = argv
        .iter()
        .skip(1)
        .map(|word| word.to_str().unwrap_or_default())
        .collect();
    output::select_format(&arguments);
    let (cli, variables) = match environment::parse::<Cli>(&argv) {
        Ok(parsed) => parsed,
        Err((error, variable)) => return report_usage(error, variable, &arguments),
    };

    let runs_node = matches!(
        cli.command,
        Command::Start(_) | Command::StartDev(_) | Command::Server(_)
    );
    if runs_node {
        // Start the background writer, so that not even a fatal error blocks on standard error.
        stdio::stderr();
    }
    if runs_node
        || matches!(
            cli.command,
            Command::Backup(_) | Command::Cluster(_) | Command::Archive(_) | Command::Workflow(_)
        )
    {
        // These commands write payloads and keys to disk. RocksDB has no option for the mode of its files, so use the
        // umask to keep them private.
        umask(umask(Mode::empty()) | Mode::RWXG | Mode::RWXO);
    }

    let code: u8 = match dispatch(cli.command) {
        Ok(outcome) => outcome as u8,
        Err(error) => {
            output::error(variables.annotate(format!("{error:#}")));
            EXIT_FAILED
        }
    };
    // Other threads may still be using RocksDB, so returning from `main` is not safe.
    stdio::exit(code.into())
}

/// Prints a usage error, or the help or the version, which clap also returns as errors. `variable` is the environment
/// variable that caused the error, if any.
fn report_usage(error: clap::Error, variable: Option<String>, arguments: &[&str]) -> ExitCode {
    if !error.use_stderr() {
        // Ignore a closed standard output.
        drop(error.print());
        return ExitCode::SUCCESS;
    }

    let error = match hints::unknown_command(&Cli::command(), arguments) {
        Some(hint) => clap::Error::raw(ErrorKind::InvalidSubcommand, hint + "\n"),
        None => error,
    };
    let cause = variable.map(|variable| format!("the environment variable {variable} is invalid"));

    if output::is_json() {
        let text = error.to_string();
        let paragraphs = text.trim_start_matches("error: ").split("\n\n");
        let paragraphs =
            paragraphs.take_while(|paragraph| !paragraph.starts_with("Usage:") && !paragraph.starts_with("For more"));
        output::error(
            paragraphs
                .map(str::trim)
                .chain(cause.as_deref())
                .collect::<Vec<_>>()
                .join("; "),
        );
    } else {
        drop(error.print());
        cause.into_iter().for_each(output::error);
    }
    ExitCode::from(EXIT_FAILED)
}

/// Flushes pending log lines when the command returns or panics.
struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        stdio::flush();
    }
}

fn dispatch(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Start(args) => start::run(*args),
        Command::StartDev(args) | Command::Server(Server::StartDev(args)) => start_dev::run(args),
        Command::Ready(args) => serve::block_on(ready::run(args)),
        Command::Cluster(command) => cluster::run(command),
        Command::Shard(command) => shard::run(command),
        Command::Doctor(args) => doctor::run(&args),
        Command::Auth(command) => auth::run(command),
        Command::TaskQueue(command) => task_queue::run(command),
        Command::Workflow(command) => workflow::run(command),
        Command::Namespace(command) => namespace::run(command),
        Command::Quarantine(command) => quarantine::run(command),
        Command::Retention(command) => retention::run(command),
        Command::Visibility(command) => visibility::run(command),
        Command::Archive(command) => archive::run(command),
        Command::Backup(command) => backup::run(command),
        Command::Standby(command) => standby::run(command),
        Command::Migrate(command) => migrate::run(*command),
        Command::Cert(command) => cert::run(command),
        Command::Config(command) => config::run(command),
        Command::Bench(args) => bench::command::run(args),
        Command::Debug(command) => debug::run(&command),
        Command::Completion(args) => Ok(completion::run(&args)),
        Command::Version(args) => version::run(&args),
    }
}

/// Runs as `bristlecone cluster` if the binary is named `temporal-cluster`. The Temporal CLI invokes a program with
/// that name for `temporal cluster`.
fn as_plugin(mut argv: Vec<OsString>) -> Vec<OsString> {
    let name = argv.first().and_then(|word| Path::new(word).file_stem());
    if name.is_some_and(|name| name == "temporal-cluster") {
        argv.insert(1, "cluster".into());
    }
    argv
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn version_flag_names_the_commit_and_the_build() {
        use bristlecone_node::{BUILD, COMMIT, VERSION};

        for flag in ["--version", "-V"] {
            let shown = Cli::try_parse_from(["bristlecone", flag]).unwrap_err();
            assert_eq!(shown.kind(), ErrorKind::DisplayVersion);
            assert_eq!(
                shown.to_string(),
                format!("bristlecone {VERSION} (commit {COMMIT}, {BUILD} build)\n")
            );
        }
    }

    #[test]
    fn temporal_cli_plugin_runs_the_cluster_command() {
        let argv = as_plugin(vec!["/usr/bin/temporal-cluster".into(), "status".into()]);
        assert!(matches!(
            Cli::try_parse_from(argv).expect("known").command,
            Command::Cluster(_)
        ));
        assert_eq!(as_plugin(vec!["bristlecone".into()]), ["bristlecone"]);
    }

    #[test]
    fn server_start_dev_is_an_alias() {
        let argv = ["bristlecone", "server", "start-dev", "--port", "7233"];
        assert!(matches!(
            Cli::try_parse_from(argv).expect("known").command,
            Command::Server(Server::StartDev(_))
        ));
    }
}
