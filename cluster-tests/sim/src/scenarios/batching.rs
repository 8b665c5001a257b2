//! Counts what a workflow without activities costs while CPU time is scarce. All calls go to one of three nodes.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_base::prometheus::Recorder;
use bristlecone_config::Setting;
use bristlecone_node::Internals;
use bristlecone_proto::node::{QueueKey, TaskKind};
use bristlecone_proto::temporal::api::workflowservice::v1::RespondWorkflowTaskCompletedRequest;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};

use super::{TestCluster, internals, one_activity, poll, until};
use crate::clients::NAMESPACE;
use crate::options::Options;
use crate::script;
use crate::wire::Service;
use crate::world::World;

const POLLERS: usize = 4;
/// The time between two polls of a Go worker, at least.
const POLL_PERIOD_MIN: Duration = Duration::from_millis(1);
/// The time between workflows at 360 a second.
const STEADY_PERIOD: Duration = Duration::from_micros(1_000_000 / 360);
/// The time between two polls of a worker that takes 500 tasks a second.
const BACKLOG_POLL_PERIOD: Duration = Duration::from_millis(2);
const SLOTS_PLENTY: usize = 1_000;
/// The workflows before a measurement, and in it.
const WARM_UP: u32 = 550;
const MEASURED: u32 = 500;
const STARTED: &str = "measured workflow started";
const FINISHED: &str = "measured workflow finished";

static METRICS: LazyLock<Option<Recorder>> = LazyLock::new(Recorder::install);

/// A single caller gets a commit for each change, and waits for no window.
pub(super) async fn one_at_a_time(seed: u64) -> anyhow::Result<()> {
    let bench = Bench::new(seed, 1.0, SLOTS_PLENTY, POLL_PERIOD_MIN).await?;
    let before = bench.totals()?;
    for _ in 0..100 {
        run_workflow(Arc::clone(&bench.cluster.world), bench.api.clone()).await?;
    }
    let cost = bench.cost_since(&before)?;
    ensure!(
        cost.entries == 2.0 && cost.delayed_commits == 0.0,
        "violated: batching: {cost:.2?}"
    );
    Ok(())
}

/// Without a backlog no commit waits, although CPU time is scarce, also after the cluster has been idle.
pub(super) async fn steady(seed: u64) -> anyhow::Result<()> {
    let mut bench = Bench::new(seed, 1.0, SLOTS_PLENTY, POLL_PERIOD_MIN).await?;
    for _ in 0..2 {
        bench.start_steadily();
        let cost = bench.measure().await?;
        ensure!(
            cost.per_second > 350.0 && cost.delayed_commits == 0.0,
            "violated: batching: {cost:.2?}"
        );
        sleep(Duration::from_secs(5)).await;
    }
    Ok(())
}

/// Changes share their commits if tasks wait for polls, unless the setting turns the window off.
pub(super) async fn with_backlog(seed: u64) -> anyhow::Result<()> {
    let mut bench = Bench::new(seed, 1.0, SLOTS_PLENTY, BACKLOG_POLL_PERIOD).await?;
    bench.keep_in_flight(256);
    let cost = bench.measure().await?;
    ensure!(
        cost.per_second > 350.0 && cost.entries <= 0.4 && cost.syncs <= 1.1,
        "violated: batching: {cost:.2?}"
    );
    // A broker on another node costs one more, for the poll.
    let writes_max = if bench.has_local_broker()? { 4.8 } else { 5.8 };
    ensure!(cost.peer_writes <= writes_max, "violated: batching: {cost:.2?}");
    ensure!(cost.delayed_commits > 0.0, "violated: batching: {cost:.2?}");
    drop(bench);

    let no_window: Setting = "bristlecone.maxCommitWindow=0s".parse().map_err(anyhow::Error::msg)?;
    let mut bench = Bench::with_settings(seed, 1.0, SLOTS_PLENTY, BACKLOG_POLL_PERIOD, vec![no_window]).await?;
    bench.keep_in_flight(256);
    let cost = bench.measure().await?;
    ensure!(
        cost.delayed_commits == 0.0,
        "violated: batching: with the window off: {cost:.2?}"
    );
    Ok(())
}

/// A worker that is short of slots has a backlog too, but keeps 90 % of the rate that it has without any window.
pub(super) async fn with_few_slots(seed: u64, slots: usize) -> anyhow::Result<()> {
    let rate = async |cpu_pressure| {
        let mut bench = Bench::new(seed, cpu_pressure, slots, POLL_PERIOD_MIN).await?;
        bench.keep_in_flight(256);
        bench.measure().await.map(|cost| cost.per_second)
    };
    let prompt = rate(0.0).await?;
    let delayed = rate(1.0).await?;
    ensure!(
        delayed >= 0.9 * prompt,
        "violated: batching: {delayed:.0} workflows a second instead of {prompt:.0}"
    );
    Ok(())
}

/// A cluster with one worker.
struct Bench {
    cluster: TestCluster,
    api: Service,
    metrics: Recorder,
    /// The pollers and the clients.
    tasks: JoinSet<anyhow::Result<()>>,
}

/// All but the rate are per workflow, and summed over the nodes.
#[derive(Debug)]
struct Cost {
    per_second: f64,
    entries: f64,
    syncs: f64,
    delayed_commits: f64,
    peer_writes: f64,
}

struct Totals {
    at: Instant,
    workflows: u64,
    entries: u64,
    syncs: u64,
    delayed_commits: u64,
    peer_writes: u64,
}

impl Bench {
    async fn new(seed: u64, cpu_pressure: f64, slots: usize, poll_period: Duration) -> anyhow::Result<Self> {
        Self::with_settings(seed, cpu_pressure, slots, poll_period, Vec::new()).await
    }

    async fn with_settings(
        seed: u64,
        cpu_pressure: f64,
        slots: usize,
        poll_period: Duration,
        settings: Vec<Setting>,
    ) -> anyhow::Result<Self> {
        let metrics = METRICS.clone().context("the process has a recorder already")?;
        // The tiny segments and frequent flushes of other runs would add syncs.
        let segment_kib = 4 << 10;
        let flush_log_kib = 16 << 10;
        let flush_interval = Duration::from_secs(15);
        let options = Options {
            segment_kib,
            flush_log_kib,
            flush_interval,
            ..Options::draw(seed)
        };
        let options = Options {
            nodes: 3,
            shards: 3,
            mixed: false,
            small_caches: false,
            ..options
        };
        let cluster = TestCluster::unstarted(Options {
            cpu_pressure: Some(cpu_pressure),
            settings,
            ..options
        })?
        .form()
        .await?;
        cluster.recovered().await?;
        let api = cluster.api(&cluster.other(&[])?);
        let mut turns = interval(poll_period);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let slots = Arc::new(Semaphore::new(slots));
        let turns = Arc::new(Mutex::new(turns));
        let tasks = (0..POLLERS)
            .map(|_| work(api.clone(), Arc::clone(&slots), Arc::clone(&turns)))
            .collect();
        Ok(Self {
            cluster,
            api,
            metrics,
            tasks,
        })
    }

    fn has_local_broker(&self) -> anyhow::Result<bool> {
        let node = self.cluster.other(&[])?;
        let Internals { meta, queues, .. } = internals(&node)?;
        let namespace_id = meta
            .view()
            .namespace(NAMESPACE)
            .context("there is no namespace")?
            .record
            .id
            .clone();
        let queue = QueueKey {
            namespace_id,
            name: script::QUEUE.into(),
            kind: TaskKind::Workflow.into(),
        };
        Ok(Some(queues.broker_of(&queue)) == node.id())
    }

    /// Starts 360 workflows a second, for the time of one measurement.
    fn start_steadily(&mut self) {
        for number in 0..WARM_UP + MEASURED + 50 {
            let workflow = run_workflow(Arc::clone(&self.cluster.world), self.api.clone());
            self.tasks.spawn(async move {
                sleep(STEADY_PERIOD * number).await;
                workflow.await
            });
        }
    }

    fn keep_in_flight(&mut self, workflows: usize) {
        for _ in 0..workflows {
            let world = Arc::clone(&self.cluster.world);
            let api = self.api.clone();
            self.tasks.spawn(async move {
                loop {
                    run_workflow(Arc::clone(&world), api.clone()).await?;
                }
            });
        }
    }

    async fn measure(&mut self) -> anyhow::Result<Cost> {
        self.await_workflows(WARM_UP).await?;
        let before = self.totals()?;
        self.await_workflows(MEASURED).await?;
        self.cost_since(&before)
    }

    async fn await_workflows(&mut self, count: u32) -> anyhow::Result<()> {
        let counters = &self.cluster.world.counters;
        let target = counters.get(FINISHED) + u64::from(count);
        let waited = until("workflows to finish", async || counters.get(FINISHED) >= target).await;
        while let Some(ended) = self.tasks.try_join_next() {
            ended??;
        }
        waited
    }

    fn cost_since(&self, before: &Totals) -> anyhow::Result<Cost> {
        let after = self.totals()?;
        let workflows = (after.workflows - before.workflows) as f64;
        let each = |total: fn(&Totals) -> u64| (total(&after) - total(before)) as f64 / workflows;
        let cost = Cost {
            per_second: workflows / (after.at - before.at).as_secs_f64(),
            entries: each(|totals| totals.entries),
            syncs: each(|totals| totals.syncs),
            delayed_commits: each(|totals| totals.delayed_commits),
            peer_writes: each(|totals| totals.peer_writes),
        };
        println!("{cost:.2?}");
        self.cluster.check().map(|()| cost)
    }

    fn totals(&self) -> anyhow::Result<Totals> {
        let world = &self.cluster.world;
        let metrics = self.metrics.render();
        let metric = |name: &str| -> anyhow::Result<u64> {
            let value = metrics
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            Ok(value.with_context(|| format!("there is no metric {name}"))?.parse()?)
        };
        let mut entries = 0;
        for shard in world.shards() {
            let group = internals(&*self.cluster.leader(shard.group_id)?)?
                .groups
                .group(shard.group_id);
            entries += group.context("the leader has no replica")?.applied();
        }
        Ok(Totals {
            at: Instant::now(),
            workflows: world.counters.get(FINISHED),
            entries,
            syncs: world.nodes().iter().map(|node| node.disk.counts().syncs).sum(),
            delayed_commits: metric("shard_commits_delayed")?,
            peer_writes: metric("peer_writes")?,
        })
    }
}

async fn run_workflow(world: Arc<World>, api: Service) -> anyhow::Result<()> {
    world.counters.count(STARTED);
    one_activity::run(api, &format!("w-{}", world.counters.get(STARTED))).await?;
    world.counters.count(FINISHED);
    Ok(())
}

/// Completes each workflow in its first task. As in an SDK, a slot is taken from the poll until the completion's reply.
async fn work(api: Service, slots: Arc<Semaphore>, turns: Arc<Mutex<Interval>>) -> anyhow::Result<()> {
    let mut completions = JoinSet::new();
    loop {
        let slot = Arc::clone(&slots).acquire_owned().await?;
        turns.lock().await.tick().await;
        let task_token = poll(&api, NAMESPACE).await?.task_token;
        let commands = vec![script::complete("")];
        let request = RespondWorkflowTaskCompletedRequest {
            task_token,
            commands,
            ..Default::default()
        };
        let mut api = api.clone();
        completions.spawn(async move { api.respond_workflow_task_completed(request).await.map(|_| drop(slot)) });
        while let Some(completed) = completions.try_join_next() {
            completed??;
        }
    }
}
