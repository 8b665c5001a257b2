//! Plans the migration of a namespace from Temporal: what it would move, how long it would take, and its blockers.
//!
//! # Contract
//! Planning only reads, at a bounded rate and one page of runs at a time. It uses the copier's reader, so it refuses
//! the same things. The state of every open run is read. Unless the plan is thorough, closed runs and histories are
//! only sampled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::Limits;
use bristlecone_proto::record::SourceFinding;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use tonic::Code;

use crate::source::{self, Api, Error, Listed, Listing, Result, Run, Source, warning};
use crate::temporal::{Client, Temporal};
use crate::throttled::{Caller, Throttled};

/// The most runs or schedules that are read at a time, here and, for the estimate, in a cutover.
const READS_MAX: u32 = 8;
/// How many open runs, and how many closed ones, have their histories read for a plan that is not thorough.
const SAMPLE_RUNS: u64 = 100;
/// How many findings of one kind are kept.
const EXAMPLES_MAX: usize = 10;
/// What a cutover's commits and fences take, without any copying.
const PAUSE_BASE: Duration = Duration::from_millis(500);
/// The calls for a run's state and for the first page of its history.
const CALLS_PER_RUN: u64 = 2;

/// The namespace to plan for, and how to read it.
#[derive(Debug, Clone)]
pub struct Options {
    /// The namespace's name.
    pub namespace: String,
    /// Never call the admin service to read runs.
    pub public_only: bool,
    /// Read every run and every history.
    pub is_thorough: bool,
    /// The most calls per second, for planning and for the estimate of the copy.
    pub rate: u32,
}

/// What a migration would move, its estimated duration, and its findings.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// Temporal's version.
    pub version: String,
    /// The id that the namespace keeps.
    pub namespace_id: String,
    /// Running and paused runs.
    pub open: Runs,
    /// Closed runs. Unless the plan is thorough, their size is extrapolated from the latest ones.
    pub closed: Runs,
    /// How many histories were read and checked.
    pub histories_read: u64,
    /// Activities that are scheduled, running or waiting for a retry.
    pub pending_activities: u64,
    /// Open runs with a running workflow task or activity, which a cutover is likely to copy again.
    pub busy_runs: u64,
    /// Schedules.
    pub schedules: u64,
    /// Worker deployments.
    pub deployments: usize,
    /// Task queues with a rate limit or fairness weights.
    pub task_queue_configs: usize,
    /// Custom search attributes.
    pub search_attributes: usize,
    /// How long the first copy takes at least, at the given rate.
    pub copy_time: Duration,
    /// An estimate of how long a cutover makes writes wait.
    pub pause: Duration,
    /// Why the namespace could not be exported back to this Temporal. `None` if it could.
    pub export_blocker: Option<String>,
    /// What cannot move or changes, by kind.
    pub findings: BTreeMap<String, Findings>,
}

/// A number of runs, and the size of their histories.
#[derive(Debug, Clone, Copy, Default)]
pub struct Runs {
    /// The number of runs.
    pub count: u64,
    /// The size of their histories.
    pub bytes: u64,
}

/// The findings of one kind.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    /// How many there are.
    pub count: u64,
    /// The first ten, or all of them if the plan is thorough.
    pub examples: Vec<SourceFinding>,
}

/// How much of a run is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Depth {
    State,
    /// The state and the history.
    History,
}

struct Planner<'a> {
    source: Source,
    options: &'a Options,
    plan: Plan,
}

/// Reads a namespace, and returns the plan of its migration. `report` is called with the plan so far after each page of
/// runs.
///
/// # Errors
/// A call failed despite retries, or the namespace as a whole cannot be read.
pub async fn build(connection: Arc<dyn Temporal>, options: &Options, report: impl Fn(&Plan)) -> Result<Plan> {
    let throttled = Arc::new(Throttled::new(connection, options.rate, Caller::Plan));
    let client = Client::new(Arc::clone(&throttled) as Arc<dyn Temporal>, &options.namespace);
    let api = if options.public_only { Api::Public } else { Api::Admin };
    let source = Source::open(client.clone(), api).await?;
    let plan = Plan {
        version: source.version().to_owned(),
        namespace_id: source.namespace_id().to_owned(),
        search_attributes: source.namespace().search_attributes.len(),
        export_blocker: source::export_blocker(&client).await?,
        ..Plan::default()
    };
    let mut planner = Planner { source, options, plan };
    planner.read_runs(Listing::Open, &report).await?;
    planner.read_runs(Listing::Closed, &report).await?;
    let run_call = throttled.mean_call_time();
    planner.read_schedules().await?;
    planner.plan.deployments = planner.source.read_deployments().await?.len();
    planner.plan.task_queue_configs = planner.source.count_queue_configs().await?;
    for finding in planner.source.check().await? {
        planner.add_finding(finding);
    }
    let mut plan = planner.plan;
    let calls = (plan.open.count + plan.closed.count) * CALLS_PER_RUN;
    plan.copy_time = Duration::from_secs(calls.div_ceil(u64::from(options.rate.max(1))));
    let busy_time = run_call.saturating_mul(u32::try_from(plan.busy_runs * CALLS_PER_RUN).unwrap_or(u32::MAX));
    plan.pause = PAUSE_BASE + busy_time / READS_MAX;
    Ok(plan)
}

impl Plan {
    /// Returns whether anything prevents a cutover.
    pub fn is_blocked(&self) -> bool {
        self.findings.values().flat_map(|findings| &findings.examples).any(|finding| finding.is_blocking)
    }
}

impl Planner<'_> {
    async fn read_runs(&mut self, listing: Listing, report: &impl Fn(&Plan)) -> Result<()> {
        let (is_open, is_thorough) = (listing == Listing::Open, self.options.is_thorough);
        let (mut token, mut listed) = (Bytes::new(), 0);
        loop {
            let page = self.source.list_runs(listing, token).await?;
            let mut reads = Vec::new();
            for run in page.items {
                listed += 1;
                if !is_open {
                    self.plan.closed.count += 1;
                    self.plan.closed.bytes += run.history_bytes.unsigned_abs();
                }
                let depth = if is_thorough || listed <= SAMPLE_RUNS { Depth::History } else { Depth::State };
                if is_open || depth == Depth::History {
                    reads.push(read_run(self.source.clone(), run, depth).boxed());
                }
            }
            let mut reads = stream::iter(reads).buffered(READS_MAX as usize);
            while let Some((run, history)) = reads.next().await {
                self.add_run(listing, run, history)?;
            }
            report(&self.plan);
            if page.next.is_empty() {
                return Ok(());
            }
            if !is_open && !is_thorough {
                let Runs { count: sampled, bytes } = self.plan.closed;
                let count = self.source.count_runs(listing).await?;
                self.plan.closed = Runs { count, bytes: (bytes / sampled.max(1)).saturating_mul(count) };
                return Ok(());
            }
            token = page.next;
        }
    }

    /// `history` is the outcome of reading the run's history, if that was tried.
    fn add_run(&mut self, listing: Listing, run: Result<Option<Run>>, history: Option<Result<()>>) -> Result<()> {
        if let Some(history) = history {
            self.plan.histories_read += 1;
            self.unless_refused(history)?;
        }
        match self.unless_refused(run)? {
            None if listing == Listing::Open => self.plan.open.count += 1,
            // One that has closed since it was listed is in the next listing.
            Some(Some(run)) if run.is_open() => self.add_open_run(&run),
            _ => {}
        }
        Ok(())
    }

    fn add_open_run(&mut self, run: &Run) {
        let activities = &run.state.activities;
        self.plan.open.count += 1;
        self.plan.open.bytes += run.history_bytes.unsigned_abs();
        self.plan.pending_activities += activities.len() as u64;
        let has_started_activity = activities.iter().any(|activity| activity.started_time.is_some());
        self.plan.busy_runs += u64::from(run.has_workflow_task || has_started_activity);
        let limits = Limits::default();
        if run.history_bytes > limits.history_bytes_max || run.next_event_id - 1 > limits.history_events_max {
            self.add_finding(warning(
                "large-history",
                run.subject(),
                format_args!(
                    "its {} events and {} bytes exceed a default limit",
                    run.next_event_id - 1,
                    run.history_bytes
                ),
                "give this cluster Temporal's limit.historyCount.error and limit.historySize.error first",
            ));
        }
    }

    async fn read_schedules(&mut self) -> Result<()> {
        let mut token = Bytes::new();
        loop {
            let page = self.source.list_schedules(token).await?;
            let reads: Vec<_> =
                page.items.into_iter().map(|id| read_schedule(self.source.clone(), id).boxed()).collect();
            let mut reads = stream::iter(reads).buffered(READS_MAX as usize);
            while let Some(exists) = reads.next().await {
                let exists = self.unless_refused(exists)?.unwrap_or(true);
                self.plan.schedules += u64::from(exists);
            }
            if page.next.is_empty() {
                return Ok(());
            }
            token = page.next;
        }
    }

    /// Turns a refusal into a finding.
    fn unless_refused<T>(&mut self, outcome: Result<T>) -> Result<Option<T>> {
        match outcome {
            Err(Error::Refused(finding)) => {
                self.add_finding(finding);
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }

    fn add_finding(&mut self, finding: SourceFinding) {
        let findings = self.plan.findings.entry(finding.kind.clone()).or_default();
        findings.count += 1;
        if self.options.is_thorough || findings.examples.len() < EXAMPLES_MAX {
            findings.examples.push(finding);
        }
    }
}

/// Returns the run's state, and the outcome of reading its history if that was tried.
async fn read_run(source: Source, listed: Listed, depth: Depth) -> (Result<Option<Run>>, Option<Result<()>>) {
    let run = source.read_run(&listed.workflow_id, &listed.run_id).await;
    let history = match &run {
        Ok(Some(run)) if depth == Depth::History => Some(read_history(&source, run).await),
        _ => None,
    };
    (run, history)
}

async fn read_history(source: &Source, run: &Run) -> Result<()> {
    let mut history = source.history(run, 1);
    loop {
        match history.next().await {
            Ok(Some(_)) => {}
            // Neither a deleted run nor a new search attribute blocks a migration.
            Err(Error::Call(status)) if status.code() == Code::NotFound => return Ok(()),
            Ok(None) | Err(Error::Stale) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// Returns whether the schedule still exists.
async fn read_schedule(source: Source, id: String) -> Result<bool> {
    let Some(description) = source.read_schedule(&id).await? else { return Ok(false) };
    source.check_schedule(&id, &description).await.map(|()| true)
}
