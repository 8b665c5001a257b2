//! The output of `bristlecone bench`: a table, a JSON report and a progress bar.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use comfy_table::{Table, presets};
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tokio::task::JoinHandle;

use super::load::Checked;
use super::outcomes::Outcomes;
use super::plan::{Plan, Scenario};
use super::{Config, Measured};

/// The results of a benchmark run. Times are in milliseconds unless the field name says otherwise.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Name of the scenario.
    pub scenario: String,
    /// How the program that generated the load was built: `release` or `quick`.
    pub build: &'static str,
    /// The API addresses that were used.
    pub targets: Vec<String>,
    /// Number of operations in flight, unless the load had a fixed rate.
    pub concurrency: Option<usize>,
    /// Requested operations per second, for a fixed rate.
    pub rate: Option<f64>,
    /// Number of workflows started. In signal and update scenarios, these are the receivers.
    pub workflows: u64,
    /// Number of signal, update or visibility calls.
    pub calls: u64,
    /// Duration of the measured phase.
    pub seconds: f64,
    /// Time taken to drain the backlog.
    pub drain_seconds: Option<f64>,
    /// Workflow throughput.
    pub workflows_per_second: f64,
    /// Call throughput, if calls were measured.
    pub calls_per_second: Option<f64>,
    /// Workflow throughput while the backlog drained.
    pub drained_per_second: Option<f64>,
    /// State transitions per second, estimated from the server's count for one workflow.
    pub transitions_per_second: Option<f64>,
    /// Latency of start calls.
    pub start: Option<Percentiles>,
    /// Latency from scheduling a workflow task to its arrival at the worker.
    pub schedule_to_start: Option<Percentiles>,
    /// Latency from a workflow's start to its completion.
    pub start_to_completed: Option<Percentiles>,
    /// Latency of signal, update or list calls.
    pub call: Option<Percentiles>,
    /// Latency of count calls.
    pub count: Option<Percentiles>,
    /// Latency from a schedule's due time to the start of its workflow.
    pub due_to_start: Option<Percentiles>,
    /// Server CPU time per workflow, or per call if calls were measured.
    pub cpu_ms_each: Option<f64>,
    /// Total server CPU time.
    pub cpu_seconds: Option<f64>,
    /// Sum of the peak memory of all server processes.
    pub peak_memory_mib: Option<f64>,
    /// Peak memory of the largest server process tree.
    pub peak_memory_of_one_mib: Option<f64>,
    /// Growth in disk usage per workflow, or per call if calls were measured.
    pub disk_bytes_each: Option<f64>,
    /// Number of retries.
    pub repeated_calls: u64,
    /// Number of workflows whose outcome was verified with the server.
    pub verified_at_server: u64,
    /// Number of verified workflows with a wrong outcome.
    pub wrong: u64,
    /// Number of repeated workflow completions.
    pub duplicates: u64,
    /// Number of workflows that started but did not complete.
    pub missing: u64,
    /// Number of tasks delivered out of priority order.
    pub overtaken: u64,
    /// Descriptions of the first few wrong outcomes.
    pub examples: Vec<String>,
}

/// A latency distribution, in milliseconds.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The maximum.
    pub max: f64,
    /// Number of samples.
    pub count: u64,
}

impl Percentiles {
    fn of(histogram: &Histogram<u64>) -> Option<Self> {
        if histogram.is_empty() {
            return None;
        }
        let at = |quantile| histogram.value_at_quantile(quantile) as f64 / 1e3;
        Some(Self {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: histogram.max() as f64 / 1e3,
            count: histogram.len(),
        })
    }
}

impl Report {
    /// Builds the report from the recorded latencies, the measured resource usage and the verified outcomes.
    pub(super) fn new(config: &Config, outcomes: &Outcomes, measured: &Measured, checked: &Checked) -> Self {
        let latencies = outcomes.latencies();
        let calls = outcomes.called_count();
        let workflows = outcomes.started_count();
        let each = if calls > 0 { calls } else { workflows }.max(1) as f64;
        let seconds = measured.elapsed.as_secs_f64();
        let per_second = |count: u64| count as f64 / seconds.max(1e-9);
        let missing = if config.scenario == Scenario::StartOnly {
            0
        } else {
            workflows - outcomes.completed_count().min(workflows)
        };
        let transitions = checked.transitions_each * workflows;
        Self {
            scenario: config.scenario.name(),
            build: bristlecone_node::BUILD,
            targets: config.targets.clone(),
            concurrency: config.rate.is_none().then_some(config.concurrency),
            rate: config.rate,
            workflows,
            calls,
            seconds,
            drain_seconds: measured.drained_in.map(|time| time.as_secs_f64()),
            workflows_per_second: per_second(workflows),
            calls_per_second: (calls > 0).then(|| per_second(calls)),
            drained_per_second: measured
                .drained_in
                .map(|time| workflows as f64 / time.as_secs_f64().max(1e-9)),
            transitions_per_second: (transitions > 0 && calls == 0).then(|| per_second(transitions)),
            start: Percentiles::of(&latencies.start),
            schedule_to_start: Percentiles::of(&latencies.schedule_to_start),
            start_to_completed: if calls == 0 {
                Percentiles::of(&latencies.completed)
            } else {
                None
            },
            call: Percentiles::of(&latencies.call),
            count: Percentiles::of(&latencies.count),
            due_to_start: Percentiles::of(&latencies.due_to_start),
            cpu_ms_each: measured
                .has_cpu()
                .then(|| measured.usage.cpu.as_secs_f64() * 1e3 / each),
            cpu_seconds: measured.has_cpu().then_some(measured.usage.cpu.as_secs_f64()),
            peak_memory_mib: measured.has_cpu().then(|| mib(measured.usage.peak_memory)),
            peak_memory_of_one_mib: measured.has_cpu().then(|| mib(measured.usage.peak_memory_of_one)),
            disk_bytes_each: (!config.server_dirs.is_empty()).then(|| measured.usage.disk as f64 / each),
            repeated_calls: measured.retries,
            verified_at_server: checked.workflows,
            wrong: checked.wrong,
            duplicates: outcomes.duplicates(),
            missing,
            overtaken: outcomes.overtaken(),
            examples: checked.examples.clone(),
        }
    }

    /// Returns whether every workflow had the expected outcome.
    pub fn is_correct(&self) -> bool {
        self.wrong == 0 && self.duplicates == 0 && self.missing == 0 && self.overtaken == 0
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = match (self.rate, self.concurrency) {
            (Some(rate), _) => format!("{rate} starts/s"),
            (None, Some(concurrency)) => format!("{concurrency} concurrent"),
            (None, None) => String::new(),
        };
        writeln!(f, "{} on {} ({how})\n", self.scenario, self.targets.join(", "))?;
        let mut figures = Table::new();
        figures.load_style(presets::NOTHING);
        let mut row = |name: &str, value: String| {
            figures.add_row([name.to_string(), value]);
        };
        row(
            "workflows",
            format!(
                "{} in {:.2} s: {:.1}/s",
                self.workflows, self.seconds, self.workflows_per_second
            ),
        );
        if let Some(rate) = self.calls_per_second {
            row("calls", format!("{} in {:.2} s: {rate:.1}/s", self.calls, self.seconds));
        }
        if let (Some(time), Some(rate)) = (self.drain_seconds, self.drained_per_second) {
            row("drained", format!("in {time:.2} s: {rate:.1}/s"));
        }
        if let Some(rate) = self.transitions_per_second {
            row("transitions", format!("{rate:.0}/s"));
        }
        if let (Some(each), Some(all)) = (self.cpu_ms_each, self.cpu_seconds) {
            let what = if self.calls > 0 { "call" } else { "workflow" };
            row("server CPU", format!("{each:.3} ms per {what} ({all:.2} s)"));
        }
        if let (Some(all), Some(one)) = (self.peak_memory_mib, self.peak_memory_of_one_mib) {
            row(
                "server memory",
                format!("{all:.0} MiB peak, {one:.0} MiB in the largest process tree"),
            );
        }
        if let Some(each) = self.disk_bytes_each {
            row("server disk", format!("{each:.0} bytes each"));
        }
        row("verified", self.verdict());
        writeln!(f, "{figures}\n")?;

        let mut times = Table::new();
        times.load_style(presets::NOTHING);
        times.set_header(["ms", "p50", "p90", "p99", "p99.9", "max"]);
        let kinds = [
            ("start", self.start),
            ("schedule to start", self.schedule_to_start),
            ("start to completed", self.start_to_completed),
            ("call", self.call),
            ("count", self.count),
            ("due to start", self.due_to_start),
        ];
        for (name, percentiles) in kinds {
            if let Some(p) = percentiles {
                let mut cells = vec![name.to_string()];
                cells.extend([p.p50, p.p90, p.p99, p.p999, p.max].map(|ms| format!("{ms:.2}")));
                times.add_row(cells);
            }
        }
        write!(f, "{times}")?;
        crate::version::quick_build_notice().map_or(Ok(()), |notice| write!(f, "\n\n{notice}"))
    }
}

impl Report {
    fn verdict(&self) -> String {
        let mut verdict = if self.is_correct() {
            format!(
                "all outcomes correct ({} checked with the server)",
                self.verified_at_server
            )
        } else {
            format!(
                "FAILED: {} missing, {} duplicated, {} wrong, {} out of order",
                self.missing, self.duplicates, self.wrong, self.overtaken
            )
        };
        if self.repeated_calls > 0 {
            verdict.push_str(&format!("; {} retries", self.repeated_calls));
        }
        for example in &self.examples {
            verdict.push_str(&format!("\n{example}"));
        }
        verdict
    }
}

impl Measured {
    fn has_cpu(&self) -> bool {
        !self.usage.cpu.is_zero()
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Shows a progress bar on standard error, if it is a terminal. Returns `None` in quiet mode.
pub(super) fn progress(config: &Config, plan: &Plan, outcomes: &Arc<Outcomes>) -> Option<JoinHandle<()>> {
    if config.quiet {
        return None;
    }
    let scenario = config.scenario;
    let all = if scenario.calls().is_some() {
        plan.count()
    } else {
        plan.workflows()
    };
    let bar = ProgressBar::new(all);
    let style = ProgressStyle::with_template("{wide_bar} {pos}/{len} {per_sec} {eta}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let outcomes = Arc::clone(outcomes);
    Some(tokio::spawn(async move {
        let mut every = tokio::time::interval(Duration::from_millis(200));
        loop {
            every.tick().await;
            bar.set_position(match scenario {
                Scenario::StartOnly => outcomes.started_count(),
                _ if scenario.calls().is_some() => outcomes.called_count(),
                _ if scenario.is_backlog() && outcomes.completed_count() == 0 => outcomes.started_count(),
                _ => outcomes.completed_count(),
            });
        }
    }))
}
