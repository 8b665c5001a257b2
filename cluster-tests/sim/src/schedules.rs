//! The schedule workload: a client creates a schedule, then triggers, pauses, backfills, updates and deletes it.
//!
//! # Contract
//! A schedule is due at multiples of its interval, and each workflow id contains the due time. The send and response
//! times of the calls therefore determine which actions are allowed and which are required. The checks are in
//! `invariants/schedules.rs`.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::enums::v1::ScheduleOverlapPolicy as Policy;
use bristlecone_proto::temporal::api::schedule::v1::{
    BackfillRequest, IntervalSpec, Schedule, ScheduleAction, SchedulePatch, SchedulePolicies, ScheduleSpec,
    TriggerImmediatelyRequest, schedule_action,
};
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateScheduleRequest, DeleteScheduleRequest, DescribeScheduleRequest, DescribeScheduleResponse,
    PatchScheduleRequest, UpdateScheduleRequest,
};
use prost_types::Timestamp;
use tokio::time::sleep;
use tonic::{Code, Request, Response, Status};

use super::clients::NAMESPACE;
use super::clock;
use super::invariants::schedules::has_acted;
use super::rng::Rng;
use super::script;
use super::wire::Service;
use super::worker::is_retryable;
use super::world::World;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a healed cluster may take to start the actions that are overdue.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Prefix of the ids of scheduled workflows.
pub const PREFIX: &str = "sch-";
/// How many seconds before the start of the simulation a backfill begins.
const BACKFILL_AGE_SECONDS: i64 = 3_600;
/// Number of due times that a backfill covers.
const BACKFILL_TIMES: i64 = 3;

/// A time interval in Unix milliseconds, usually from a request to its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub from: i64,
    /// `i64::MAX` until the response arrives.
    pub to: i64,
}

/// The requests made to one schedule.
#[derive(Debug, Clone)]
pub struct ScheduleRequests {
    pub every_s: i64,
    pub policy: Policy,
    pub created: Span,
    pub deleted: Option<Span>,
    pub triggers: Vec<Span>,
    /// The backfilled times, and whether the backfill was acknowledged.
    pub backfill: Option<(Vec<i64>, bool)>,
    /// When due times may have been dropped by a pause: from the decision to pause until the unpause response.
    pub possibly_paused: Vec<Span>,
    /// When the schedule was certainly paused: from the pause response to the unpause request.
    pub paused: Vec<Span>,
    /// All due times before this Unix second have been processed, and no action is buffered.
    pub decided: Option<i64>,
}

/// Creates a schedule, applies random operations to it, and deletes it.
pub async fn run(world: Arc<World>, number: u64, mut rng: Rng) {
    let begin = u64::try_from(world.options.fault_phase.as_millis() / 3).unwrap_or(0);
    let pause = rng.millis(0..=begin);
    sleep(pause).await;
    let policies = [
        Policy::AllowAll,
        Policy::AllowAll,
        Policy::BufferAll,
        Policy::BufferOne,
        Policy::Skip,
    ];
    let policy = rng.pick(&policies).copied().unwrap_or(Policy::AllowAll);
    let every_s = i64::try_from(rng.between(3..=9)).unwrap_or(5);
    let mut client = Client {
        world,
        id: format!("{PREFIX}{number}"),
        requests: 0,
    };
    let script = format!("A T{}", rng.between(10..=every_s.unsigned_abs() * 1_500));
    let schedule = schedule(&client.id, every_s, policy, &script);
    let from = client.now();
    let created = Span { from, to: i64::MAX };
    client.with_ledger(|all, id| {
        let deleted = None;
        let backfill = None;
        let decided = None;
        let triggers = Vec::new();
        let possibly_paused = Vec::new();
        let paused = Vec::new();
        let requests = ScheduleRequests {
            every_s,
            policy,
            created,
            deleted,
            triggers,
            backfill,
            possibly_paused,
            paused,
            decided,
        };
        all.insert(id.to_string(), requests);
    });
    if client.create(&mut rng, &schedule).await.is_err() {
        return;
    }
    let to = client.now();
    client.change(|requests| requests.created.to = to);
    for _ in 0..rng.between(2..=5) {
        let pause = rng.millis(1_500..=7_000);
        sleep(pause).await;
        let done = match rng.below(4) {
            0 => client.trigger(&mut rng).await,
            1 => client.backfill(&mut rng, every_s).await,
            2 => client.update(&mut rng, &schedule).await,
            _ => client.pause(&mut rng).await,
        };
        if done.is_err() {
            return;
        }
    }
    client.end(&mut rng).await;
}

#[derive(Debug)]
struct Client {
    world: Arc<World>,
    id: String,
    requests: u64,
}

impl Client {
    /// Returns the true simulated time in Unix milliseconds.
    fn now(&self) -> i64 {
        clock::START_SECONDS * 1_000 + i64::try_from(self.world.started_at.elapsed().as_millis()).unwrap_or(0)
    }

    fn with_ledger(&self, change: impl FnOnce(&mut std::collections::BTreeMap<String, ScheduleRequests>, &str)) {
        change(&mut self.world.ledger.known.lock().schedules, &self.id);
    }

    fn change(&self, change: impl FnOnce(&mut ScheduleRequests)) {
        self.with_ledger(|all, id| {
            if let Some(requests) = all.get_mut(id) {
                change(requests);
            }
        });
    }

    async fn create(&mut self, rng: &mut Rng, schedule: &Schedule) -> Result<(), Status> {
        let request = CreateScheduleRequest {
            namespace: NAMESPACE.to_string(),
            schedule_id: self.id.clone(),
            schedule: Some(schedule.clone()),
            request_id: format!("{}-create", self.id),
            ..CreateScheduleRequest::default()
        };
        let call = |mut service: Service| {
            let request = timed(request.clone());
            async move { service.create_schedule(request).await }
        };
        self.retry(rng, "create", call).await.map(|_| ())
    }

    /// Updates the schedule without changing it, which must not skip or repeat any action.
    async fn update(&mut self, rng: &mut Rng, schedule: &Schedule) -> Result<(), Status> {
        self.requests += 1;
        let request = UpdateScheduleRequest {
            namespace: NAMESPACE.to_string(),
            schedule_id: self.id.clone(),
            schedule: Some(schedule.clone()),
            request_id: format!("{}-{}", self.id, self.requests),
            ..UpdateScheduleRequest::default()
        };
        let call = |mut service: Service| {
            let request = timed(request.clone());
            async move { service.update_schedule(request).await }
        };
        self.retry(rng, "update", call).await.map(|_| ())
    }

    async fn patch(&mut self, rng: &mut Rng, what: &str, patch: SchedulePatch) -> Result<(), Status> {
        self.requests += 1;
        let request = PatchScheduleRequest {
            namespace: NAMESPACE.to_string(),
            schedule_id: self.id.clone(),
            patch: Some(patch),
            request_id: format!("{}-{}", self.id, self.requests),
            ..PatchScheduleRequest::default()
        };
        let call = |mut service: Service| {
            let request = timed(request.clone());
            async move { service.patch_schedule(request).await }
        };
        self.retry(rng, what, call).await.map(|_| ())
    }

    async fn trigger(&mut self, rng: &mut Rng) -> Result<(), Status> {
        let from = self.now();
        self.change(|requests| requests.triggers.push(Span { from, to: i64::MAX }));
        let now = TriggerImmediatelyRequest {
            overlap_policy: Policy::AllowAll.into(),
            scheduled_time: None,
        };
        let patch = SchedulePatch {
            trigger_immediately: Some(now),
            ..SchedulePatch::default()
        };
        self.patch(rng, "trigger", patch).await?;
        let to = self.now();
        self.change(|requests| {
            if let Some(last) = requests.triggers.last_mut() {
                last.to = to;
            }
        });
        Ok(())
    }

    async fn backfill(&mut self, rng: &mut Rng, every_s: i64) -> Result<(), Status> {
        let first = (clock::START_SECONDS - BACKFILL_AGE_SECONDS).div_euclid(every_s) * every_s;
        let times: Vec<i64> = (0..BACKFILL_TIMES).map(|number| first + number * every_s).collect();
        let mut is_first = true;
        self.change(|requests| {
            is_first = requests.backfill.is_none();
            requests.backfill.get_or_insert((times.clone(), false));
        });
        if !is_first {
            return Ok(());
        }
        let at = |seconds: Option<&i64>| {
            seconds.map(|seconds| Timestamp {
                seconds: *seconds,
                nanos: 0,
            })
        };
        let backfill = BackfillRequest {
            start_time: at(times.first()),
            end_time: at(times.last()),
            overlap_policy: Policy::AllowAll.into(),
        };
        let patch = SchedulePatch {
            backfill_request: vec![backfill],
            ..SchedulePatch::default()
        };
        self.patch(rng, "backfill", patch).await?;
        self.change(|requests| requests.backfill = Some((times, true)));
        Ok(())
    }

    async fn pause(&mut self, rng: &mut Rng) -> Result<(), Status> {
        let sent = self.now();
        self.change(|requests| {
            requests.possibly_paused.push(Span {
                from: sent,
                to: i64::MAX,
            });
        });
        self.wait_for_actions(Some(sent / 1_000)).await;
        self.patch(
            rng,
            "pause",
            SchedulePatch {
                pause: "a while".into(),
                ..SchedulePatch::default()
            },
        )
        .await?;
        let from = self.now();
        let length = rng.millis(1_000..=9_000);
        sleep(length).await;
        let to = self.now();
        self.change(|requests| requests.paused.push(Span { from, to }));
        self.patch(
            rng,
            "unpause",
            SchedulePatch {
                unpause: "enough".into(),
                ..SchedulePatch::default()
            },
        )
        .await?;
        let answered = self.now();
        self.change(|requests| {
            if let Some(last) = requests.possibly_paused.last_mut() {
                last.to = answered;
            }
        });
        Ok(())
    }

    /// Records the schedule's progress and deletes it.
    async fn end(&mut self, rng: &mut Rng) {
        let Ok(description) = self.describe(rng).await else {
            return;
        };
        let info = description.info.unwrap_or_default();
        let decided = if info.buffer_size == 0 {
            info.future_action_times.first().map(|time| time.seconds)
        } else {
            None
        };
        self.change(|requests| requests.decided = decided);
        self.wait_for_actions(decided).await;

        let from = self.now();
        self.change(|requests| requests.deleted = Some(Span { from, to: i64::MAX }));
        let request = DeleteScheduleRequest {
            namespace: NAMESPACE.to_string(),
            schedule_id: self.id.clone(),
            ..Default::default()
        };
        let call = |mut service: Service| {
            let request = timed(request.clone());
            async move {
                match service.delete_schedule(request).await {
                    // An earlier attempt succeeded, but its response was lost.
                    Err(status) if status.code() == Code::NotFound => Ok(Response::new(Default::default())),
                    response => response,
                }
            }
        };
        if self.retry(rng, "delete", call).await.is_ok() {
            let to = self.now();
            self.change(|requests| requests.deleted = Some(Span { from, to }));
            self.world.counters.count("schedule deleted");
        }
    }

    /// Waits for the runs that the invariant requires, because a pause or a deletion drops a start that waits for disk
    /// space. Later actions can still be dropped. After a timeout, the invariant reports what is missing.
    async fn wait_for_actions(&self, decided: Option<i64>) {
        let is_over = || {
            let known = self.world.ledger.known.lock();
            let has_timed_out = known.healed_since.is_some_and(|at| at.elapsed() > CATCH_UP_TIMEOUT);
            has_timed_out || has_acted(&known, &self.id, decided)
        };
        while !is_over() {
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn describe(&mut self, rng: &mut Rng) -> Result<DescribeScheduleResponse, Status> {
        let request = DescribeScheduleRequest {
            namespace: NAMESPACE.to_string(),
            schedule_id: self.id.clone(),
        };
        let call = |mut service: Service| {
            let request = timed(request.clone());
            async move { service.describe_schedule(request).await }
        };
        self.retry(rng, "describe", call).await
    }

    /// Retries a call until it succeeds. A non-retryable error is a violation.
    async fn retry<T, F>(&mut self, rng: &mut Rng, what: &str, call: impl Fn(Service) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let response = call(self.world.service(rng)).await;
            let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
            self.world
                .trace
                .line(&format!("schedule {}: {what}: {code:?}", self.id));
            match response {
                Ok(response) => {
                    self.world.counters.count(&format!("schedule: {what}"));
                    return Ok(response.into_inner());
                }
                Err(status) if is_retryable(&status) => {}
                Err(status) => {
                    self.world
                        .report_violation(format!("linearizability: {what} of the schedule {}: {status}", self.id));
                    return Err(status);
                }
            }
            let pause = rng.millis(50..=500);
            sleep(pause).await;
        }
    }
}

/// Builds a schedule that starts a workflow with this script every `every_s` seconds.
pub fn schedule(id: &str, every_s: i64, policy: Policy, input: &str) -> Schedule {
    let interval = Some(prost_types::Duration {
        seconds: every_s,
        nanos: 0,
    });
    let workflow = NewWorkflowExecutionInfo {
        workflow_id: id.to_string(),
        workflow_type: Some(WorkflowType { name: "sim".into() }),
        task_queue: Some(script::queue()),
        input: Some(script::payload(input)),
        workflow_task_timeout: script::millis(3_000),
        ..NewWorkflowExecutionInfo::default()
    };
    Schedule {
        spec: Some(ScheduleSpec {
            interval: vec![IntervalSpec { interval, phase: None }],
            ..ScheduleSpec::default()
        }),
        action: Some(ScheduleAction {
            action: Some(schedule_action::Action::StartWorkflow(workflow)),
        }),
        policies: Some(SchedulePolicies {
            overlap_policy: policy.into(),
            ..SchedulePolicies::default()
        }),
        state: None,
    }
}

fn timed<T>(request: T) -> Request<T> {
    let mut request = Request::new(request);
    request.set_timeout(CALL_TIMEOUT);
    request
}
