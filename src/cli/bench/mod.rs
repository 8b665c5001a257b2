//! The load generator behind `bristlecone bench`.
//!
//! It uses only the generated gRPC client and includes its own workers, so it runs against any server that implements
//! Temporal's API.
//!
//! # Contract
//! At a fixed rate, latency is measured from when a call was due rather than when it was sent, which avoids coordinated
//! omission. Outcomes are verified both at the worker (completed exactly once) and at the server (closed with the
//! expected result). A lost, duplicated or wrong workflow fails the benchmark.

mod client;
pub mod command;
mod deployment;
mod load;
mod nexus;
mod outcomes;
mod plan;
mod process;
mod report;
mod schedule;
mod search;
mod spread;
mod update;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNexusEndpointRequest;
use tokio::time::Instant;

pub use deployment::Versioning;
pub use plan::Scenario;
pub use report::Report;

use bristlecone_base::tls::client::Connector;
use client::Client;
use outcomes::Outcomes;
use plan::Plan;
use process::Servers;
use worker::Workers;

/// Maximum number of workflows verified with the server. If there are more, a random sample is verified.
const CHECKED_MAX: u64 = 50_000;

/// The parameters of a benchmark.
#[derive(Debug, Clone)]
pub struct Config {
    /// API addresses as `HOST:PORT`. Calls and polls are spread across them.
    pub targets: Vec<String>,
    /// The TLS settings and credentials.
    pub connector: Connector,
    /// The namespace to use, which must exist.
    pub namespace: String,
    /// The workload to run.
    pub scenario: Scenario,
    /// Number of measured workflows, or of signals, updates or queries in the scenarios that measure those calls.
    pub count: u64,
    /// Number of unmeasured workflows to run first. Ignored by the scenarios that leave their workflows open, and by
    /// `schedules`.
    pub warmup: u64,
    /// Number of operations in flight. Applies if `rate` is unset.
    pub concurrency: usize,
    /// Operations per second, regardless of how fast the server responds.
    pub rate: Option<f64>,
    /// Number of concurrent polls for each kind of task.
    pub pollers: usize,
    /// Whether workers request eager activity execution.
    pub eager: bool,
    /// Whether workers cache runs and use a sticky task queue.
    pub sticky: bool,
    /// If set, workers belong to a deployment version, and workflows have this behavior.
    pub versioning: Option<Versioning>,
    /// Timer duration in the scenarios that use timers.
    pub timer: Duration,
    /// Number of priority levels. Starts cycle through them, beginning at 1.
    pub priorities: u64,
    /// Delay until the first schedule is due. All schedules must be created within this time.
    pub lead: Duration,
    /// The period over which the schedules' due times are spread.
    pub within: Duration,
    /// Size of workflow and activity inputs and results, in bytes.
    pub payload: usize,
    /// Local server processes whose CPU time and memory are measured, including their descendants.
    pub server_pids: Vec<u32>,
    /// Server directories whose disk usage is measured.
    pub server_dirs: Vec<std::path::PathBuf>,
    /// Hides the progress bar.
    pub quiet: bool,
}

/// Runs a scenario and reports the measurements.
///
/// # Errors
/// Fails if the configuration is invalid, a call fails permanently, or the workload stalls. Wrong workflow outcomes are
/// counted in the report instead.
pub async fn run(config: Config) -> anyhow::Result<Report> {
    ensure!(
        config.count > 0 && config.concurrency > 0 && config.pollers > 0 && config.priorities > 0,
        "--count, --concurrency, --pollers and --priorities must be at least 1"
    );
    ensure!(
        config.rate.is_none_or(|rate| rate > 0.0),
        "--rate must be greater than 0"
    );
    ensure!(
        config.versioning.is_none() || !config.scenario.has_queue_per_workflow(),
        "this scenario has no versioned workers; remove --versioned"
    );
    let config = Arc::new(config);
    let client = Client::connect(&config.connector, &config.targets, &config.namespace).await?;
    let servers = Servers::new(&config.server_pids, &config.server_dirs)?;
    // Skip the warmup if it would leave open workflows behind, or would have to wait for schedules to become due.
    if config.warmup > 0 && !config.scenario.leaves_open() && config.scenario != Scenario::Schedules {
        let warm = Config {
            count: config.warmup,
            rate: None,
            quiet: true,
            ..(*config).clone()
        };
        let mut pass = Pass::new(Arc::new(warm), client.clone());
        pass.run(&Servers::default()).await.context("while warming up")?;
        pass.finish().await;
    }
    let mut pass = Pass::new(Arc::clone(&config), client);
    let measured = pass.run(&servers).await?;
    let checked = load::check(&pass.client, &pass.plan, &pass.outcomes, CHECKED_MAX).await;
    pass.finish().await;
    Ok(Report::new(&config, &pass.outcomes, &measured, &checked))
}

/// One execution of a scenario: either the warmup or the measurement.
struct Pass {
    config: Arc<Config>,
    client: Client,
    plan: Arc<Plan>,
    outcomes: Arc<Outcomes>,
    workers: Option<Workers>,
    /// The request that deletes the Nexus endpoint, if this pass has created one.
    endpoint: Option<DeleteNexusEndpointRequest>,
}

/// Time and resources used by the measured phase.
#[derive(Debug, Clone, Default)]
pub struct Measured {
    /// Duration of the phase.
    pub elapsed: Duration,
    /// Time taken to drain the backlog, in backlog scenarios.
    pub drained_in: Option<Duration>,
    /// Resources used by the server.
    pub usage: process::Usage,
    /// Number of retries.
    pub retries: u64,
}

impl Pass {
    fn new(config: Arc<Config>, client: Client) -> Self {
        let plan = Arc::new(Plan::new(&config));
        let outcomes = Arc::new(Outcomes::new(plan.workflows()));
        Self {
            config,
            client,
            plan,
            outcomes,
            workers: None,
            endpoint: None,
        }
    }

    fn start_workers(&mut self) {
        self.workers = Some(Workers::start(&self.config, &self.client, &self.plan, &self.outcomes));
    }

    async fn run(&mut self, servers: &Servers) -> anyhow::Result<Measured> {
        let scenario = self.config.scenario;
        if scenario == Scenario::Nexus {
            let created = nexus::create_endpoint(&self.client, &self.plan).await;
            self.endpoint = Some(created.context("cannot create a Nexus endpoint")?);
        }
        if self.config.versioning.is_some() {
            deployment::make_current(&self.client, &self.plan).await?;
        }
        if scenario.has_workers() {
            self.start_workers();
        }
        let measures_calls = scenario.calls().is_some();
        if measures_calls || scenario == Scenario::Schedules {
            // Before measuring, create the schedules, or start the workflows that will receive the calls.
            self.start_all().await?;
        }
        if scenario == Scenario::Schedules {
            let wait = self.plan.until_first_due();
            ensure!(
                !wait.is_zero(),
                "the first schedule was due before all were created; increase --lead"
            );
            tokio::time::sleep(wait).await;
        }
        let progress = report::progress(&self.config, &self.plan, &self.outcomes);
        let before = servers.read();
        let retries = self.client.retries();
        let started_at = Instant::now();
        if measures_calls {
            load::call_all(&self.config, &self.client, &self.plan, &self.outcomes).await?;
        } else if scenario != Scenario::Schedules {
            self.start_all().await?;
        }
        let mut measured = Measured {
            elapsed: started_at.elapsed(),
            ..Measured::default()
        };
        if scenario.is_backlog() {
            let filled = Instant::now();
            if scenario == Scenario::Priorities {
                let numbers = 0..self.plan.workflows();
                self.outcomes
                    .expect_in_order(numbers.map(|number| self.plan.priority(number)));
            }
            if scenario.has_queue_per_workflow() {
                load::poll_each_queue(&self.config, &self.client, &self.plan, &self.outcomes).await?;
            } else {
                self.start_workers();
            }
            self.outcomes.wait_all().await?;
            measured.drained_in = Some(filled.elapsed());
            measured.elapsed = started_at.elapsed();
        } else if scenario.has_workers() {
            self.outcomes.wait_all().await?;
            measured.elapsed = started_at.elapsed();
        }
        measured.usage = servers.read().since(&before);
        measured.retries = self.client.retries() - retries;
        if let Some(progress) = progress {
            progress.abort();
        }
        if measures_calls && !scenario.has_workers() && self.plan.workflows() > 0 {
            // Start the workers now, so that each workflow can verify how many signals it received.
            self.start_workers();
            self.outcomes.wait_all().await?;
        }
        if scenario == Scenario::Schedules {
            load::delete_schedules(&self.config, &self.client, &self.plan).await?;
        }
        Ok(measured)
    }

    async fn start_all(&self) -> anyhow::Result<()> {
        load::start_all(&self.config, &self.client, &self.plan, &self.outcomes).await
    }

    async fn finish(&mut self) {
        if let Some(workers) = self.workers.take() {
            workers.stop().await;
        }
        if let Some(request) = self.endpoint.take()
            && let Err(status) = self.client.operator().delete_nexus_endpoint(request).await
        {
            tracing::warn!(endpoint = self.plan.queue, %status, "failed to delete the benchmark's Nexus endpoint");
        }
    }
}
