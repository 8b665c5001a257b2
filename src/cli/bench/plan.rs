//! The benchmark's scenarios, and the logic of the workflows that the built-in workers run for each of them.
//!
//! # Contract
//! As in any workflow, decisions depend only on the history. [`Progress`] summarizes the history, and [`Plan::decide`]
//! chooses the next commands.

use std::time::{Duration, SystemTime};

use bristlecone_proto::temporal::api::command::v1::command::Attributes as CommandAttributes;
use bristlecone_proto::temporal::api::command::v1::{
    Command, CompleteWorkflowExecutionCommandAttributes, ScheduleActivityTaskCommandAttributes,
    ScheduleNexusOperationCommandAttributes, StartChildWorkflowExecutionCommandAttributes, StartTimerCommandAttributes,
};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, Payload, Payloads, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as EventAttributes;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bytes::Bytes;
use clap::ValueEnum;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Config;

/// Activities per workflow in the `activities` scenario.
const SEQUENCE: u64 = 10;
/// Activities per workflow in the `fan-out` scenario.
const FAN_OUT: u64 = 100;
/// Signals per workflow, somewhat below the API's default limit.
const SIGNALS_MAX: u64 = 9_000;
/// Number of workflows in the `signal-many` scenario.
const RECEIVERS: u64 = 1_000;
/// Updates per workflow. The API's default limit is 2,000.
const UPDATES_MAX: u64 = 1_000;
/// Minimum number of workflows to update, because each workflow allows only ten updates in flight.
const UPDATED_MIN: u64 = 100;
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(60);

/// A benchmark workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Start workflows without running a worker.
    StartOnly,
    /// Workflows that complete in their first task.
    Noop,
    /// One noop workflow at a time.
    Latency,
    /// Workflows with one activity.
    Activity,
    /// Workflows with ten sequential activities.
    Activities,
    /// Workflows with 100 parallel activities.
    FanOut,
    /// Signals to one workflow, moving to a new one every 9,000 signals.
    SignalOne,
    /// Signals spread across 1,000 workflows.
    SignalMany,
    /// Workflows that sleep once.
    Timer,
    /// Workflows with a child.
    Child,
    /// Workflows with one synchronous Nexus operation. Creates an endpoint, and deletes it afterwards.
    Nexus,
    /// Start all workflows first, then drain the backlog.
    Backlog,
    /// Like backlog, but with several priorities.
    Priorities,
    /// Like backlog, but each workflow has its own task queue, which is polled once.
    Queues,
    /// Like queues, but each workflow first registers its own namespace. The namespaces are not deleted.
    Namespaces,
    /// Workflows that start a long timer and are left open.
    Open,
    /// Updates to many workflows, waiting for each result.
    Update,
    /// List and count queries over existing workflows.
    Search,
    /// Schedules that each fire once, spread over a minute by default.
    Schedules,
}

impl Scenario {
    /// Returns whether workers run from the start.
    pub fn has_workers(self) -> bool {
        !matches!(
            self,
            Self::StartOnly | Self::SignalOne | Self::SignalMany | Self::Search
        ) && !self.is_backlog()
    }

    /// Returns whether all workflows start before any worker runs.
    pub fn is_backlog(self) -> bool {
        matches!(self, Self::Backlog | Self::Priorities) || self.has_queue_per_workflow()
    }

    /// Returns whether no two workflows share a task queue.
    pub fn has_queue_per_workflow(self) -> bool {
        matches!(self, Self::Queues | Self::Namespaces)
    }

    /// Returns the kind of call that is measured, or `None` if workflows are measured.
    pub fn calls(self) -> Option<&'static str> {
        match self {
            Self::SignalOne | Self::SignalMany => Some("signal"),
            Self::Update => Some("update"),
            Self::Search => Some("query"),
            _ => None,
        }
    }

    /// Returns whether the workflows run activities.
    pub fn has_activities(self) -> bool {
        matches!(self, Self::Activity | Self::Activities | Self::FanOut)
    }

    /// Returns whether each workflow has only one workflow task.
    pub fn has_one_task(self) -> bool {
        matches!(self, Self::Noop | Self::Latency | Self::Schedules) || self.is_backlog()
    }

    /// Returns whether a closed loop, which keeps a fixed number of operations in flight, waits for each workflow to
    /// complete before starting the next.
    pub fn waits(self) -> bool {
        self.has_workers() && self.calls().is_none() && !matches!(self, Self::Open | Self::Schedules)
    }

    /// Returns whether the workflows stay open.
    pub fn leaves_open(self) -> bool {
        matches!(self, Self::StartOnly | Self::Open)
    }

    /// Returns the scenario's name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value()
            .map_or_default(|value| value.get_name().to_string())
    }
}

/// A scenario together with the parameters of one benchmark run.
#[derive(Debug)]
pub struct Plan {
    pub scenario: Scenario,
    /// A random prefix that makes this benchmark run's ids unique.
    pub run: String,
    pub queue: String,
    payload_bytes: usize,
    count: u64,
    timer: Duration,
    eager: bool,
    priorities: u64,
    /// When the first schedule is due, in Unix seconds.
    first_due: u64,
    /// Seconds over which the due times are spread.
    within: u64,
}

/// Counts of the relevant events in a workflow's history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    pub activities: u64,
    pub timers: u64,
    pub children: u64,
    pub operations: u64,
    pub signals: u64,
    pub updates: u64,
    /// Completed workflow tasks.
    pub tasks: u64,
}

/// A workflow's next step.
#[derive(Debug, Default)]
pub struct Decision {
    pub commands: Vec<Command>,
    pub completes: bool,
    /// The workflow has no further work but stays open.
    pub stays_open: bool,
}

impl Plan {
    pub fn new(config: &Config) -> Self {
        let run = uuid::Builder::from_random_bytes(rand::random())
            .into_uuid()
            .simple()
            .to_string();
        let run = run.get(..8).unwrap_or(&run).to_string();
        Self {
            scenario: config.scenario,
            queue: format!("bench-{run}"),
            run,
            payload_bytes: config.payload,
            count: config.count,
            timer: config.timer,
            eager: config.eager,
            priorities: config.priorities,
            first_due: seconds_now() + config.lead.as_secs().max(1),
            within: config.within.as_secs().max(1),
        }
    }

    /// Returns pseudorandom bytes that depend only on `name`. Each use needs its own name: storage would compress a
    /// repeated payload, and the sizes that the benchmark reports would be too low.
    pub fn payload(&self, name: impl AsRef<[u8]>) -> Payloads {
        let seed = xxh3_64(name.as_ref());
        let words = (0..u64::MAX).map(|index| xxh3_64_with_seed(&index.to_le_bytes(), seed));
        let data: Bytes = words.flat_map(u64::to_le_bytes).take(self.payload_bytes).collect();
        let metadata = [("encoding".to_string(), Bytes::from_static(b"binary/plain"))].into();
        Payloads {
            payloads: vec![Payload {
                metadata,
                data,
                ..Payload::default()
            }],
        }
    }

    /// Returns the result with which a workflow completes.
    pub fn result(&self, workflow_id: &str) -> Payloads {
        self.payload(format!("{workflow_id}-result"))
    }

    /// Returns the number of top-level workflows.
    pub fn workflows(&self) -> u64 {
        match self.scenario {
            Scenario::SignalOne => self.count.div_ceil(SIGNALS_MAX),
            Scenario::SignalMany => self.count.min(RECEIVERS),
            Scenario::Update => self.count.div_ceil(UPDATES_MAX).max(UPDATED_MIN).min(self.count),
            Scenario::Search => 0,
            _ => self.count,
        }
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn workflow_id(&self, number: u64) -> String {
        let id = format!("{}-{number}", self.run);
        match self.scenario {
            // A schedule appends the due time to the workflow id.
            Scenario::Schedules => {
                let due = SystemTime::UNIX_EPOCH + Duration::from_secs(self.due(number));
                format!("{id}-{}", jiff::Timestamp::try_from(due).unwrap_or_default())
            }
            _ => id,
        }
    }

    /// Extracts the number from a workflow id. Returns `None` for a child workflow.
    pub fn number(&self, workflow_id: &str) -> Option<u64> {
        let number = workflow_id.strip_prefix(&self.run)?.strip_prefix('-')?;
        match self.scenario {
            Scenario::Schedules => number.split_once('-')?.0.parse().ok(),
            _ => number.parse().ok(),
        }
    }

    /// Returns a schedule's id, which is also the prefix of its workflow's id.
    pub fn schedule_id(&self, number: u64) -> String {
        format!("{}-{number}", self.run)
    }

    /// Returns when a schedule is due, in Unix seconds.
    pub fn due(&self, number: u64) -> u64 {
        self.first_due + number * self.within / self.count
    }

    pub fn until_first_due(&self) -> Duration {
        let first = SystemTime::UNIX_EPOCH + Duration::from_secs(self.first_due);
        first.duration_since(SystemTime::now()).unwrap_or_default()
    }

    /// Returns a workflow's priority key, where 1 is the highest, or 0 for none. By default, the server treats keys
    /// above 5 as 5.
    pub fn priority(&self, number: u64) -> u64 {
        match self.scenario {
            Scenario::Priorities => number % self.priorities + 1,
            _ => 0,
        }
    }

    /// Returns the number of the workflow that receives a signal or update.
    pub fn receiver(&self, call: u64) -> u64 {
        match self.scenario {
            Scenario::SignalOne => call / SIGNALS_MAX,
            _ => call % self.workflows(),
        }
    }

    /// Returns how many signals or updates a workflow receives.
    pub fn calls(&self, number: u64) -> u64 {
        match self.scenario {
            Scenario::SignalOne => SIGNALS_MAX.min(self.count - number * SIGNALS_MAX),
            Scenario::SignalMany | Scenario::Update => {
                let each = self.count / self.workflows();
                each + u64::from(number < self.count % self.workflows())
            }
            _ => 0,
        }
    }

    /// Decides a workflow's next commands. A child workflow completes immediately.
    pub fn decide(&self, workflow_id: &str, progress: &Progress) -> Decision {
        let Some(number) = self.number(workflow_id) else {
            return self.complete(workflow_id);
        };
        match self.scenario {
            Scenario::Activity => self.activities(workflow_id, 1, 1, progress),
            Scenario::Activities => self.activities(workflow_id, SEQUENCE, 1, progress),
            Scenario::FanOut => self.activities(workflow_id, FAN_OUT, FAN_OUT, progress),
            Scenario::Timer if progress.timers == 0 => Decision {
                commands: self.first(progress, timer(self.timer)),
                ..Decision::default()
            },
            Scenario::Open => Decision {
                commands: self.first(progress, timer(self.timer)),
                stays_open: true,
                ..Decision::default()
            },
            Scenario::Child if progress.children == 0 => Decision {
                commands: self.first(progress, self.child(workflow_id)),
                ..Decision::default()
            },
            Scenario::Nexus if progress.operations == 0 => Decision {
                commands: self.first(progress, self.operation(workflow_id)),
                ..Decision::default()
            },
            // Complete only on the exact count, so that both lost and duplicated signals are detected.
            Scenario::SignalOne | Scenario::SignalMany if progress.signals != self.calls(number) => Decision::default(),
            Scenario::Update if progress.updates != self.calls(number) => Decision::default(),
            Scenario::StartOnly
            | Scenario::Noop
            | Scenario::Latency
            | Scenario::Backlog
            | Scenario::Priorities
            | Scenario::Queues
            | Scenario::Namespaces
            | Scenario::Update
            | Scenario::Search
            | Scenario::Schedules
            | Scenario::Timer
            | Scenario::Child
            | Scenario::Nexus
            | Scenario::SignalOne
            | Scenario::SignalMany => self.complete(workflow_id),
        }
    }

    fn activities(&self, workflow_id: &str, all: u64, concurrency: u64, progress: &Progress) -> Decision {
        if progress.activities == all {
            return self.complete(workflow_id);
        }
        // Schedule the next wave only when the previous one has finished.
        if !progress.activities.is_multiple_of(concurrency) || (progress.activities == 0 && progress.tasks > 0) {
            return Decision::default();
        }
        let commands = (0..concurrency)
            .map(|n| self.activity(workflow_id, progress.activities + n))
            .collect();
        Decision {
            commands,
            ..Decision::default()
        }
    }

    /// Returns `command` in the workflow's first task, and no command in later tasks.
    fn first(&self, progress: &Progress, command: Command) -> Vec<Command> {
        if progress.tasks == 0 { vec![command] } else { Vec::new() }
    }

    fn complete(&self, workflow_id: &str) -> Decision {
        let attributes = CompleteWorkflowExecutionCommandAttributes {
            result: Some(self.result(workflow_id)),
        };
        let command = command(
            CommandType::CompleteWorkflowExecution,
            CommandAttributes::CompleteWorkflowExecutionCommandAttributes(attributes),
        );
        Decision {
            commands: vec![command],
            completes: true,
            ..Decision::default()
        }
    }

    fn activity(&self, workflow_id: &str, number: u64) -> Command {
        let attributes = ScheduleActivityTaskCommandAttributes {
            activity_id: (number + 1).to_string(),
            activity_type: Some(ActivityType { name: "echo".into() }),
            task_queue: Some(self.task_queue()),
            input: Some(self.payload(format!("{workflow_id}-activity-{number}"))),
            start_to_close_timeout: prost_types::Duration::try_from(ACTIVITY_TIMEOUT).ok(),
            request_eager_execution: self.eager,
            ..ScheduleActivityTaskCommandAttributes::default()
        };
        let attributes = CommandAttributes::ScheduleActivityTaskCommandAttributes(attributes);
        command(CommandType::ScheduleActivityTask, attributes)
    }

    fn child(&self, parent: &str) -> Command {
        let attributes = StartChildWorkflowExecutionCommandAttributes {
            workflow_id: format!("{parent}-child"),
            workflow_type: Some(WorkflowType { name: "bench".into() }),
            task_queue: Some(self.task_queue()),
            input: Some(self.payload(format!("{parent}-child"))),
            ..StartChildWorkflowExecutionCommandAttributes::default()
        };
        let attributes = CommandAttributes::StartChildWorkflowExecutionCommandAttributes(attributes);
        command(CommandType::StartChildWorkflowExecution, attributes)
    }

    fn operation(&self, workflow_id: &str) -> Command {
        let attributes = ScheduleNexusOperationCommandAttributes {
            endpoint: self.queue.clone(),
            service: "bench".into(),
            operation: "echo".into(),
            input: self.payload(format!("{workflow_id}-operation")).payloads.pop(),
            ..ScheduleNexusOperationCommandAttributes::default()
        };
        command(
            CommandType::ScheduleNexusOperation,
            CommandAttributes::ScheduleNexusOperationCommandAttributes(attributes),
        )
    }

    pub fn task_queue(&self) -> TaskQueue {
        TaskQueue {
            name: self.queue.clone(),
            ..TaskQueue::default()
        }
    }
}

impl Progress {
    /// Adds `events` to the counts.
    pub fn apply(&mut self, events: &[HistoryEvent]) {
        for event in events {
            match &event.attributes {
                Some(EventAttributes::ActivityTaskCompletedEventAttributes(_)) => self.activities += 1,
                Some(EventAttributes::TimerFiredEventAttributes(_)) => self.timers += 1,
                Some(EventAttributes::ChildWorkflowExecutionCompletedEventAttributes(_)) => self.children += 1,
                Some(EventAttributes::NexusOperationCompletedEventAttributes(_)) => self.operations += 1,
                Some(EventAttributes::WorkflowExecutionSignaledEventAttributes(_)) => self.signals += 1,
                Some(EventAttributes::WorkflowExecutionUpdateCompletedEventAttributes(_)) => self.updates += 1,
                Some(EventAttributes::WorkflowTaskCompletedEventAttributes(_)) => self.tasks += 1,
                _ => {}
            }
        }
    }
}

fn timer(time: Duration) -> Command {
    let attributes = StartTimerCommandAttributes {
        timer_id: "1".into(),
        start_to_fire_timeout: prost_types::Duration::try_from(time).ok(),
    };
    command(
        CommandType::StartTimer,
        CommandAttributes::StartTimerCommandAttributes(attributes),
    )
}

fn seconds_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

pub fn command(kind: CommandType, attributes: CommandAttributes) -> Command {
    Command {
        command_type: kind.into(),
        attributes: Some(attributes),
        ..Command::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(scenario: Scenario, count: u64) -> Plan {
        Plan {
            scenario,
            run: "r".into(),
            queue: "q".into(),
            payload_bytes: 1_001,
            count,
            timer: Duration::from_secs(1),
            eager: false,
            priorities: 10,
            first_due: 1_000_000_000,
            within: 60,
        }
    }

    #[test]
    fn payloads_are_reproducible_and_share_no_content() {
        let plan = plan(Scenario::Noop, 1);
        assert_eq!(plan.result("r-0"), plan.result("r-0"));
        let payloads = [plan.payload("r-0"), plan.payload("r-1"), plan.result("r-0")];
        let data: Vec<u8> = payloads
            .iter()
            .flat_map(|each| each.payloads[0].data.to_vec())
            .collect();
        assert_eq!(data.len(), 3 * 1_001);
        let distinct: std::collections::BTreeSet<_> = data.windows(6).collect();
        assert_eq!(distinct.len(), data.windows(6).count());
    }

    #[test]
    fn activities_run_in_waves_and_then_the_workflow_completes() {
        let fan = plan(Scenario::FanOut, 1);
        let plan = plan(Scenario::Activities, 1);
        let mut progress = Progress::default();
        for done in 0..SEQUENCE {
            progress.activities = done;
            progress.tasks = done;
            let decision = plan.decide("r-0", &progress);
            assert!(decision.commands.len() == 1 && !decision.completes);
        }
        progress.activities = SEQUENCE;
        assert!(plan.decide("r-0", &progress).completes);
        assert_eq!(fan.decide("r-0", &Progress::default()).commands.len(), 100);
        assert!(
            fan.decide(
                "r-0",
                &Progress {
                    tasks: 1,
                    ..Progress::default()
                }
            )
            .commands
            .is_empty()
        );
        assert!(
            fan.decide(
                "r-0",
                &Progress {
                    activities: 99,
                    tasks: 2,
                    ..Progress::default()
                }
            )
            .commands
            .is_empty()
        );
        assert!(
            fan.decide(
                "r-0",
                &Progress {
                    activities: 100,
                    tasks: 3,
                    ..Progress::default()
                }
            )
            .completes
        );
    }

    #[test]
    fn every_signal_has_one_receiver() {
        for (scenario, count) in [
            (Scenario::SignalOne, 20_000),
            (Scenario::SignalMany, 2_500),
            (Scenario::SignalMany, 10),
            (Scenario::Update, 1_001),
        ] {
            let plan = plan(scenario, count);
            let mut got = vec![0; usize::try_from(plan.workflows()).expect("few")];
            (0..count).for_each(|signal| got[usize::try_from(plan.receiver(signal)).expect("few")] += 1);
            let expected: Vec<u64> = (0..plan.workflows()).map(|number| plan.calls(number)).collect();
            assert_eq!(got, expected);
            let seen = |calls| Progress {
                signals: calls,
                updates: calls,
                ..Progress::default()
            };
            assert!(plan.decide("r-0", &seen(plan.calls(0))).completes);
            assert!(!plan.decide("r-0", &seen(plan.calls(0) + 1)).completes);
        }
    }

    #[test]
    fn schedule_due_times_span_the_period() {
        let plan = plan(Scenario::Schedules, 120);
        assert_eq!(
            (plan.due(0), plan.due(1), plan.due(2), plan.due(119)),
            (1_000_000_000, 1_000_000_000, 1_000_000_001, 1_000_000_059)
        );
        assert_eq!(plan.workflow_id(2), "r-2-2001-09-09T01:46:41Z");
        assert_eq!(
            (plan.number("r-2-2001-09-09T01:46:41Z"), plan.number("r-2")),
            (Some(2), None)
        );
    }

    #[test]
    fn child_completes_before_its_parent() {
        let plan = plan(Scenario::Child, 1);
        assert!(plan.decide("r-0-child", &Progress::default()).completes);
        assert_eq!(plan.decide("r-0", &Progress::default()).commands.len(), 1);
        assert!(
            plan.decide(
                "r-0",
                &Progress {
                    tasks: 1,
                    ..Progress::default()
                }
            )
            .commands
            .is_empty()
        );
        assert!(
            plan.decide(
                "r-0",
                &Progress {
                    tasks: 1,
                    children: 1,
                    ..Progress::default()
                }
            )
            .completes
        );
    }
}
