//! A run in which the clocks of all nodes are ahead together for a while, in a cluster of one or three nodes. An
//! operator then repairs the cluster's time, while nodes crash, leaders change and shards split.
//!
//! It has its own small workload, because timers and timeouts do fire early when all clocks jump, which the usual
//! invariants forbid.
//!
//! # Contract
//! A violation has the label `clock-repair`. These must hold:
//! - The status reports the gap soon after the clocks are corrected, and not after the repair.
//! - A gap of less than [`REPAIRED_GAP_MIN`] closes without a repair.
//! - No timer that began after the jump fires early, and none is late by the gap.
//! - The times in a history never decrease.
//! - After the repair, new runs and the schedule have the right time.
//! - The schedule starts none of its times twice.
//! - A jump of more than a day is reported until the clocks are corrected.
//! - A run that closed before the jump is not deleted: neither after the jump, nor after the correction or the repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::{ClusterStatusRequest, RepairClockRequest};
use bristlecone_proto::temporal::api::command::v1::command::Attributes as CommandAttributes;
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::schedule::v1::{
    IntervalSpec, Schedule, ScheduleAction, SchedulePolicies, ScheduleSpec, schedule_action,
};
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateScheduleRequest, DescribeWorkflowExecutionRequest, PollWorkflowTaskQueueRequest,
    RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
};
use bristlecone_proto::time::{SECOND, nanos, parse_datetime};
use bristlecone_runtime::{Clock, UnixNanos};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::clients::NAMESPACE;
use crate::clock::SimClock;
use crate::node::SimNode;
use crate::options::Fault;
use crate::rng::Rng;
use crate::run::{is_formed, retry_until_ok};
use crate::tenants::{Tenant, execution, timed};
use crate::world::World;
use crate::{nemesis, script, splits};

/// How far the clocks may be ahead, in seconds. With the smaller gaps, the schedule meets its future times again.
pub const GAPS: [u64; 5] = [12, 30, 90, 2 * 3_600, 365 * 86_400];
/// The pause between the sweeps for expired runs. It is short, so that each phase of a run has one.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(3);
/// A larger jump is a leap, for which deletions wait. This is also the namespace's retention.
const DAY: Duration = Duration::from_secs(86_400);
/// The operator repairs only gaps of at least this size.
const REPAIRED_GAP_MIN: Duration = Duration::from_secs(30);
/// With a larger gap, the schedule is created after the jump, because catching up would cost too much CPU time.
const CAUGHT_UP_GAP_MAX: Duration = Duration::from_secs(2 * 3_600);
/// How soon a gap must be reported.
const REPORT_TIME_MAX: Duration = Duration::from_secs(15);
/// How long anything else may take.
const WAIT_MAX: Duration = Duration::from_secs(180);
/// How far a shard's time may be ahead without being reported.
const TOLERANCE: UnixNanos = 2 * SECOND;
/// The script of workflows that only wait for a timer throughout the repair, so that no input adjusts them.
const SLEEPER: &str = "T45000";
/// The workflow id of the schedule's runs.
const SCHEDULED: &str = "scheduled";
/// The id of a workflow that closes before the jump.
const CLOSED: &str = "closed";
/// The prefix of the ids of the workflows that are started after the repair.
const AFTER_REPAIR: &str = "after-";

struct Run<'a> {
    world: &'a Arc<World>,
    gap: Duration,
    seen: Mutex<Seen>,
}

/// What the clients and workers know.
#[derive(Default)]
struct Seen {
    /// Whether every node has followed the jump. Timers that began before that may fire early.
    has_jumped: bool,
    is_repaired: bool,
    /// The workflows that have not come to their end.
    unfinished: BTreeSet<String>,
    /// For each run and timer id, the earliest time at which it may fire, or `None` if it began before the jump.
    timers: BTreeMap<(String, String), Option<Instant>>,
    /// The run that the schedule has started for each of its times.
    scheduled: BTreeMap<UnixNanos, String>,
    /// Whether the schedule has started a run at the right time since the repair.
    is_schedule_on_time: bool,
}

/// Forms a cluster, puts its clocks ahead by `gap`, corrects them and repairs it. Reports a failure as a violation.
pub async fn run(world: &Arc<World>, gap: Duration) {
    for _ in 0..world.options.nodes {
        world.add_node();
    }
    let run = Run {
        world,
        gap,
        seen: Mutex::default(),
    };
    let outcome = tokio::select! {
        biased;
        outcome = Box::pin(run.phases()) => outcome,
        outcome = Box::pin(run.work("first worker")) => outcome,
        outcome = Box::pin(run.work("second worker")) => outcome,
    };
    if let Err(error) = outcome {
        world.report_violation(format!("clock-repair: {error:#}"));
    }
}

/// Waits until every node is ready, and trusts the time that its clock shows.
pub async fn wait_until_clocks_are_followed(world: &World) -> anyhow::Result<()> {
    let has_followed = |node: &Arc<SimNode>| {
        let trusted = node.up().and_then(|up| up.internals.control.trusted_time());
        node.is_ready() && trusted.is_some_and(|time| (time - node.clock.wall()).abs() < SECOND)
    };
    wait_for("the nodes did not follow their clocks", WAIT_MAX, async || {
        world.nodes().iter().all(has_followed)
    })
    .await
}

/// Repeats the operator's calls at random nodes until one reports that nothing is left.
pub async fn repair(world: &World) -> anyhow::Result<()> {
    let rng = &mut Rng::of(world.options.seed, "repair of the clock");
    sleep(rng.millis(0..=5_000)).await;

    let end = Instant::now() + WAIT_MAX;
    let mut confirmed_time = None;
    loop {
        let mut admin = nemesis::admin(world, &world.pick_node(rng));
        let response = admin.repair_clock(timed(RepairClockRequest { confirmed_time })).await;
        match response.map(tonic::Response::into_inner) {
            Ok(response) if response.groups.is_empty() => return Ok(()),
            Ok(response) => confirmed_time = confirmed_time.or(response.time),
            Err(status) => world.trace.line(&format!("the repair failed: {}", status.message())),
        }
        ensure!(Instant::now() < end, "the repair did not finish");
        sleep(rng.millis(0..=500)).await;
    }
}

impl Run<'_> {
    async fn phases(&self) -> anyhow::Result<()> {
        let world = self.world;
        let rng = &mut Rng::of(world.options.seed, "clock error");
        self.wait_until_formed().await?;
        let has_earlier_schedule = self.gap <= CAUGHT_UP_GAP_MAX && rng.per_mille(500);
        if has_earlier_schedule {
            self.create_schedule(rng).await?;
        }
        self.start(CLOSED, "T100", rng).await?;
        self.start_some("before-", rng).await?;

        self.set_clocks(self.gap, rng).await?;
        self.seen.lock().has_jumped = true;
        world.counters.count("fault ClockError");
        if self.gap > DAY {
            wait_for("the leap is not reported", REPORT_TIME_MAX, async || {
                self.is_leap_reported().await == Some(true)
            })
            .await?;
        }
        self.check_nothing_deleted("the jump", rng).await?;
        if !has_earlier_schedule {
            self.create_schedule(rng).await?;
        }
        for number in 0..4 {
            self.start(&format!("sleeper-{number}"), SLEEPER, rng).await?;
        }
        self.start_some("ahead-", rng).await?;

        self.set_clocks(Duration::ZERO, rng).await?;
        wait_for("the gap is not reported", REPORT_TIME_MAX, async || {
            self.is_gap_reported().await == Some(true)
        })
        .await?;
        self.check_nothing_deleted("the correction", rng).await?;
        if self.gap >= REPAIRED_GAP_MIN {
            let (started, repaired, ()) = tokio::join!(
                biased;
                self.start_some("during-", rng),
                repair(world),
                self.disturb()
            );
            started.and(repaired)?;
            world.counters.count("clock repaired");
        }
        wait_for("the gap is still reported", WAIT_MAX, async || {
            self.needs_no_repair().await && self.is_gap_reported().await == Some(false)
        })
        .await?;
        self.seen.lock().is_repaired = true;
        wait_for("a leap is still reported", WAIT_MAX, async || {
            self.is_leap_reported().await == Some(false)
        })
        .await?;
        self.check_nothing_deleted("the repair", rng).await?;

        self.start_some(AFTER_REPAIR, rng).await?;
        let finished = wait_for("timers are late", WAIT_MAX, async || {
            self.seen.lock().unfinished.is_empty()
        });
        finished
            .await
            .with_context(|| format!("{:?} did not finish", self.seen.lock().unfinished))?;
        wait_for(
            "the schedule has not returned to the right time",
            WAIT_MAX,
            async || self.seen.lock().is_schedule_on_time,
        )
        .await?;

        let tasks = world.counters.get("workflow task done");
        world.counters.add("work under faults", tasks);
        world.counters.count("run checked at the end");
        Ok(())
    }

    async fn wait_until_formed(&self) -> anyhow::Result<()> {
        let world = self.world;
        wait_for("the cluster did not form", WAIT_MAX, async || {
            // A single node is never fully replicated.
            let is_alone = world.options.nodes == 1;
            world.nodes().iter().all(|node| node.is_ready()) && (is_alone || is_formed(world))
        })
        .await
    }

    /// Sets all clocks, either while the nodes run or while they are down. Returns once every node trusts the new time.
    async fn set_clocks(&self, offset: Duration, rng: &mut Rng) -> anyhow::Result<()> {
        let world = self.world;
        world.trace.line(&format!("all clocks are ahead by {offset:?}"));
        // A restart would close most of the smallest gap.
        let restarts = self.gap >= REPAIRED_GAP_MIN && rng.per_mille(500);
        for node in world.nodes() {
            node.clock.set_offset_ms(i64::try_from(offset.as_millis())?);
            if restarts {
                self.crash(&node, rng);
            }
        }

        wait_until_clocks_are_followed(world).await
    }

    /// Checks that [`CLOSED`] is still stored after the next sweeps, if the gap exceeds its retention.
    async fn check_nothing_deleted(&self, after: &str, rng: &mut Rng) -> anyhow::Result<()> {
        if self.gap <= DAY {
            return Ok(());
        }
        sleep(SWEEP_INTERVAL * 2).await;

        let request = DescribeWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            execution: execution(CLOSED, ""),
        };
        let is_stored = async || {
            let mut service = self.world.service(rng);
            match service.describe_workflow_execution(timed(request.clone())).await {
                Err(status) if status.code() == Code::NotFound => Ok(false),
                described => described.map(|_| true),
            }
        };
        ensure!(
            retry_until_ok(is_stored).await?,
            "a run was deleted early, after {after}"
        );
        Ok(())
    }

    /// Injects faults at about the time of the repair.
    async fn disturb(&self) {
        let world = self.world;
        let rng = &mut Rng::of(world.options.seed, "faults during the repair");
        for _ in 0..rng.between(1..=4) {
            // Aim at the short time in which a shard adjusts its runs.
            let end = Instant::now() + rng.millis(500..=4_000);
            while Instant::now() < end && !self.is_adjusting() {
                sleep(Duration::from_millis(5)).await;
            }
            sleep(rng.millis(0..=30)).await;

            let node = world.pick_node(rng);
            match rng.below(4) {
                0 => self.crash(&node, rng),
                1 => {
                    for node in world.nodes() {
                        self.crash(&node, rng);
                    }
                }
                2 => nemesis::inject(world, rng, Fault::Transfer, &node).await,
                _ => {
                    if let Some(shard) = rng.pick(&world.shards()) {
                        tokio::spawn(splits::request(Arc::clone(world), Arc::clone(shard)));
                    }
                }
            }
        }
    }

    fn is_adjusting(&self) -> bool {
        let running = self.world.nodes().into_iter().filter_map(|node| node.up());
        let mut groups = running.flat_map(|up| up.internals.groups.list());
        groups.any(|group| group.id() != META_GROUP && group.cursor().set_back.is_some())
    }

    fn crash(&self, node: &Arc<SimNode>, rng: &mut Rng) {
        if node.has_process() {
            self.world.crash(node, rng.per_mille(500));
            nemesis::restart_later(self.world, Arc::clone(node), rng.millis(300..=2_000));
        }
    }

    /// Returns whether a dry run finds nothing. Unlike the status, it waits for the shards that are changing leaders.
    async fn needs_no_repair(&self) -> bool {
        let Some(node) = self.world.nodes().into_iter().find(|node| node.is_ready()) else {
            return false;
        };
        let request = timed(RepairClockRequest::default());
        let response = nemesis::admin(self.world, &node).repair_clock(request).await;
        response.is_ok_and(|response| response.get_ref().groups.is_empty())
    }

    /// Returns whether the status has a problem about the cluster's time, or `None` if it cannot tell.
    async fn is_gap_reported(&self) -> Option<bool> {
        let node = self.world.nodes().into_iter().find(|node| node.is_ready())?;
        let request = timed(ClusterStatusRequest::default());
        let status = nemesis::admin(self.world, &node).cluster_status(request).await;
        let problems = status.ok()?.into_inner().problems;

        let has = |kinds: &[&str]| problems.iter().any(|problem| kinds.contains(&problem.kind.as_str()));
        if has(&["clock-ahead", "clock-recovering"]) {
            return Some(true);
        }
        // Only a group's leader reports its gap.
        let may_have_no_leader = has(&["election", "no-leader", "quorum-lost"])
            || has(&["node-starting", "node-stopping", "node-unreachable", "node-unready"]);
        (!may_have_no_leader).then_some(false)
    }

    /// Returns whether the status says that deletions wait, or `None` if there is no status.
    async fn is_leap_reported(&self) -> Option<bool> {
        let node = self.world.nodes().into_iter().find(|node| node.is_ready())?;
        let request = timed(ClusterStatusRequest::default());
        let status = nemesis::admin(self.world, &node).cluster_status(request).await;
        let problems = status.ok()?.into_inner().problems;
        Some(problems.iter().any(|problem| problem.kind == "clock-leaped"))
    }

    /// Starts a few workflows within some seconds. Each waits for two timers, and then continues as new once.
    async fn start_some(&self, prefix: &str, rng: &mut Rng) -> anyhow::Result<()> {
        for number in 0..6 {
            let steps = format!("T{} T{} R1", rng.between(100..=8_000), rng.between(100..=4_000));
            self.start(&format!("{prefix}{number}"), &steps, rng).await?;
            sleep(rng.millis(200..=2_000)).await;
        }
        Ok(())
    }

    async fn start(&self, workflow_id: &str, steps: &str, rng: &mut Rng) -> anyhow::Result<()> {
        let tenant = Tenant {
            name: NAMESPACE.into(),
            id: String::new(),
        };
        let request = StartWorkflowExecutionRequest {
            input: Some(script::payload(steps)),
            ..tenant.start(workflow_id)
        };
        self.seen.lock().unfinished.insert(workflow_id.into());
        let start = async || {
            let mut service = self.world.service(rng);
            service.start_workflow_execution(timed(request.clone())).await
        };
        retry_until_ok(start).await.context("a start failed")?;
        Ok(())
    }

    async fn create_schedule(&self, rng: &mut Rng) -> anyhow::Result<()> {
        let workflow = NewWorkflowExecutionInfo {
            workflow_id: SCHEDULED.into(),
            workflow_type: Some(WorkflowType { name: SCHEDULED.into() }),
            task_queue: Some(script::queue()),
            ..Default::default()
        };
        let interval = IntervalSpec {
            interval: script::millis(4_000),
            phase: None,
        };
        let schedule = Schedule {
            spec: Some(ScheduleSpec {
                interval: vec![interval],
                ..Default::default()
            }),
            action: Some(ScheduleAction {
                action: Some(schedule_action::Action::StartWorkflow(workflow)),
            }),
            policies: Some(SchedulePolicies {
                catchup_window: script::millis(10_000),
                // An id that ends with the scheduled time would hide a second start.
                keep_original_workflow_id: true,
                ..Default::default()
            }),
            state: None,
        };
        let request = CreateScheduleRequest {
            namespace: NAMESPACE.into(),
            schedule_id: SCHEDULED.into(),
            schedule: Some(schedule),
            request_id: SCHEDULED.into(),
            ..Default::default()
        };
        let create = async || {
            let mut service = self.world.service(rng);
            service.create_schedule(timed(request.clone())).await
        };
        retry_until_ok(create).await.context("the schedule was not created")?;
        Ok(())
    }

    /// Runs workflow tasks, and checks their histories. Returns only on a violation.
    async fn work(&self, name: &str) -> anyhow::Result<()> {
        let rng = &mut Rng::of(self.world.options.seed, name);
        let poll = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: Some(script::queue()),
            ..Default::default()
        };
        loop {
            let mut service = self.world.service(rng);
            let polled = service.poll_workflow_task_queue(timed(poll.clone())).await;
            let task = polled.map_or_default(tonic::Response::into_inner);
            let Some(execution) = task.workflow_execution else {
                sleep(Duration::from_millis(200)).await;
                continue;
            };
            let events = task.history.unwrap_or_default().events;
            self.check(&execution.workflow_id, &execution.run_id, &events)
                .with_context(|| format!("{} {}", execution.workflow_id, execution.run_id))?;

            // A slow task is often in progress when its shard's time is set back.
            sleep(rng.millis(0..=150)).await;
            let commands = script::decide(&execution.workflow_id, &events);
            for command in commands.iter().filter_map(|command| command.attributes.as_ref()) {
                self.note_command(&execution.workflow_id, &execution.run_id, command)?;
            }
            let completion = RespondWorkflowTaskCompletedRequest {
                task_token: task.task_token,
                commands,
                ..Default::default()
            };
            if service.respond_workflow_task_completed(timed(completion)).await.is_ok() {
                self.world.counters.count("workflow task done");
            }
        }
    }

    fn note_command(&self, workflow_id: &str, run_id: &str, command: &CommandAttributes) -> anyhow::Result<()> {
        let mut seen = self.seen.lock();
        match command {
            CommandAttributes::StartTimerCommandAttributes(timer) => {
                let length = Duration::try_from(timer.start_to_fire_timeout.context("a timer has no length")?)?;
                let earliest = seen.has_jumped.then(|| Instant::now() + length);
                let key = (run_id.to_string(), timer.timer_id.clone());
                seen.timers.entry(key).or_insert(earliest);
            }
            CommandAttributes::CompleteWorkflowExecutionCommandAttributes(_) => {
                seen.unfinished.remove(workflow_id);
            }
            _ => {}
        }
        Ok(())
    }

    fn check(&self, workflow_id: &str, run_id: &str, events: &[HistoryEvent]) -> anyhow::Result<()> {
        // The workload causes no buffered events, which are older than the events before them.
        let times: Vec<UnixNanos> = events.iter().flat_map(|event| &event.event_time).map(nanos).collect();
        ensure!(times.is_sorted(), "the times of the events decrease: {times:?}");

        let now = SimClock::new(self.world.started_at).wall();
        let is_right = times.iter().all(|time| *time <= now + TOLERANCE);
        ensure!(
            is_right || !workflow_id.starts_with(AFTER_REPAIR),
            "a new run has times in the future"
        );

        let mut seen = self.seen.lock();
        for event in events {
            if let Some(Attributes::TimerFiredEventAttributes(fired)) = &event.attributes {
                let key = (run_id.to_string(), fired.timer_id.clone());
                let earliest = seen.timers.get(&key).copied().flatten();
                ensure!(
                    earliest.is_none_or(|earliest| earliest <= Instant::now()),
                    "timer {} fired early",
                    fired.timer_id
                );
            }
        }

        if workflow_id == SCHEDULED {
            let time = scheduled_time(events).context("the run has no scheduled time")?;
            let first = seen.scheduled.entry(time).or_insert_with(|| run_id.into());
            ensure!(first.as_str() == run_id, "run {first} had the same scheduled time");
            let is_on_time = seen.is_repaired && is_right && (now - time).abs() <= TOLERANCE;
            seen.is_schedule_on_time |= is_on_time;
        }
        Ok(())
    }
}

fn scheduled_time(events: &[HistoryEvent]) -> Option<UnixNanos> {
    let Attributes::WorkflowExecutionStartedEventAttributes(started) = events.first()?.attributes.as_ref()? else {
        return None;
    };
    let attributes = &started.search_attributes.as_ref()?.indexed_fields;
    let json = std::str::from_utf8(&attributes.get("TemporalScheduledStartTime")?.data).ok()?;
    parse_datetime(json.trim_matches('"'))?.try_into().ok()
}

/// Waits for a condition, and fails with `failure` if it does not hold within `time`.
async fn wait_for(failure: &str, time: Duration, mut holds: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
    let end = Instant::now() + time;
    while !holds().await {
        ensure!(Instant::now() < end, "{failure} after {time:?}");
        sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}
