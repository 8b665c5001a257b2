//! `bristlecone bench`: runs the load generator and prints its report.

use std::path::PathBuf;
use std::time::Duration;

use crate::bench::{self, Config, Scenario};
use crate::cluster::Output;
use crate::connection::ConnectionFlags;
use crate::output::print_line;
use crate::{Outcome, serve};

/// Arguments of `bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Workload to run.
    #[arg(value_enum)]
    scenario: Scenario,
    /// API addresses of the server's nodes, separated by commas [default: 127.0.0.1:7233].
    #[arg(long, env = "TEMPORAL_ADDRESS", value_delimiter = ',', value_name = "HOST:PORT,...")]
    address: Vec<String>,
    /// Namespace to run the workload in [default: default].
    #[arg(long, short, env = "TEMPORAL_NAMESPACE", value_name = "NAME")]
    namespace: Option<String>,
    /// Number of workflows, signals, updates, queries or schedules to measure.
    #[arg(long, short, default_value_t = 2_000)]
    count: u64,
    /// Number of workflows to run before the measurement starts. Ignored by `start-only`, `open` and `schedules`.
    #[arg(long, default_value_t = 200)]
    warmup: u64,
    /// Number of operations in flight [default: 32, and always 1 for `latency`].
    #[arg(long)]
    concurrency: Option<usize>,
    /// Issue this many operations per second, and measure latency from the time each one was due.
    #[arg(long, conflicts_with = "concurrency")]
    rate: Option<f64>,
    /// Number of concurrent polls for each task type.
    #[arg(long, default_value_t = 32)]
    pollers: usize,
    /// Disable eager activity execution, so that every activity goes through the task queue.
    #[arg(long)]
    no_eager: bool,
    /// Disable sticky queues, so that every workflow task carries the full history.
    #[arg(long)]
    no_sticky: bool,
    /// Run the workers as a new current version of the deployment `bristlecone-bench`, with this versioning behavior.
    #[arg(long, value_enum, value_name = "BEHAVIOR")]
    versioned: Option<bench::Versioning>,
    /// Timer duration in the `timer` and `open` scenarios [default: 1s, or 1d for `open`].
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::parse)]
    timer: Option<Duration>,
    /// Number of priority levels in the `priorities` scenario. Must not exceed the server's matching.priorityLevels.
    #[arg(long, default_value_t = 5)]
    priorities: u64,
    /// Delay until the first schedule is due in the `schedules` scenario [default: 10s, plus 1s per 1000 schedules].
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::parse)]
    lead: Option<Duration>,
    /// Period over which the schedules become due.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = crate::duration::up_to_a_day)]
    within: Duration,
    /// Size of each input and result. The bytes are random, so they do not compress.
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    payload: usize,
    /// Report the resource usage of this local server process and its children. May be repeated.
    #[arg(long, value_name = "PID")]
    server_pid: Vec<u32>,
    /// Report the size of this server data directory. May be repeated.
    #[arg(long, value_name = "DIR")]
    server_dir: Vec<PathBuf>,
    /// Hide the progress bar.
    #[arg(long)]
    quiet: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: ConnectionFlags,
}

impl Args {
    fn into_config(self) -> anyhow::Result<Config> {
        let connection = self.connection.resolve(&self.address)?;
        let timer = match (self.timer, self.scenario) {
            (Some(timer), _) => timer,
            (None, Scenario::Open) => Duration::from_secs(86_400),
            (None, _) => Duration::from_secs(1),
        };
        let concurrency = match (self.concurrency, self.scenario) {
            (None | Some(1), Scenario::Latency) => 1,
            (Some(_), Scenario::Latency) => {
                anyhow::bail!("`latency` runs one operation at a time; remove --concurrency")
            }
            (concurrency, _) => concurrency.unwrap_or(32),
        };
        Ok(Config {
            targets: connection.addresses,
            connector: connection.connector,
            namespace: self
                .namespace
                .or(connection.namespace)
                .unwrap_or_else(|| "default".to_string()),
            scenario: self.scenario,
            count: self.count,
            warmup: self.warmup,
            concurrency,
            rate: self.rate,
            pollers: self.pollers,
            eager: !self.no_eager,
            sticky: !self.no_sticky,
            versioning: self.versioned,
            timer,
            priorities: self.priorities,
            lead: self.lead.unwrap_or(Duration::from_secs(10 + self.count / 1_000)),
            within: self.within,
            payload: self.payload,
            server_pids: self.server_pid,
            server_dirs: self.server_dir,
            quiet: self.quiet,
        })
    }
}

pub(crate) fn run(args: Args) -> anyhow::Result<Outcome> {
    let output = args.output;
    let report = serve::block_on(bench::run(args.into_config()?))?;
    match output {
        Output::Table => print_line(&report),
        Output::Json => print_line(serde_json::to_string_pretty(&report)?),
    }
    Ok(if report.is_correct() {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}
