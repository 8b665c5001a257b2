//! The model for the property tests: a few entities with their workers, clients and messages, driven by random
//! operations.
//!
//! # Contract
//! After every operation, the invariants of each entity (`shell`) and those across entities (`invariants`) hold.
//! [`World::quiesce`] then runs all workflows to completion.

pub mod commands;
mod histories;
mod invalid_inputs;
mod invariants;
mod migration;
mod nexus;
pub mod ops;
mod quiesce;
mod updates;

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_machine::entity::row::{TaskKey, TaskKind};
use bristlecone_machine::{Row, Run};
use bristlecone_proto::entity::delivery_blocked::Obstacle;
use bristlecone_proto::entity::{
    ActivityRef, ActivityTaskToken, CancelActivity, CompleteActivity, CompleteWorkflowTask, FailActivity,
    FailWorkflowTask, HeartbeatActivity, OutboxReply, PersistTaskStart, Poll, PurgeRun, Reply, StartActivity,
    StartWorkflowTask, StickyUnavailable, UndoActivityStart, UndoWorkflowTaskStart, WorkflowTaskToken, input, reply,
};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{EventType, TaskQueueKind, WorkflowTaskFailedCause};
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{ApplicationFailureInfo, Failure};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::taskqueue::v1::{StickyExecutionAttributes, TaskQueue};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelWorkflowExecutionRequest, ResetStickyTaskQueueRequest, RespondWorkflowTaskCompletedRequest,
    RespondWorkflowTaskFailedRequest, SignalWithStartWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
    TerminateWorkflowExecutionRequest,
};

use crate::shell::{Outcome, SECOND, Shell, of};
use commands::{name, pick, pick_recent, queue};
use ops::{Cmd, End, Op};

const STICKY: &str = "sticky";

#[derive(Debug, Default)]
pub struct World {
    shell: Shell,
    stages_resets: bool,
    /// Every token that was ever issued. Used ones are kept, to model late and duplicate responses.
    workflow_tokens: Vec<WorkflowTaskToken>,
    activity_tokens: Vec<ActivityTaskToken>,
    nexus_operations: Vec<nexus::Seen>,
    /// Replies to outbox messages that are in flight: sender, sequence number, target and reply.
    replies: Vec<(String, u64, String, Reply)>,
    old_replies: Vec<(String, OutboxReply)>,
    polls: u64,
    ended: BTreeSet<Attempt>,
    closed: BTreeMap<(String, String), Closed>,
}

/// One attempt of a workflow or activity task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    kind: TaskKind,
    run_id: String,
    scheduled_event_id: i64,
    attempt: i32,
    poll: String,
}

/// The parts of a closed run that must never change.
#[derive(Debug, Clone, PartialEq)]
struct Closed {
    status: i32,
    next_event_id: i64,
    successor: String,
    batches: usize,
}

impl World {
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Start {
                workflow,
                request,
                conflict,
                reuse,
                options,
            } => {
                let start = commands::start(*workflow, *request, *conflict, *reuse, options);
                self.send(&name(*workflow), input::Kind::Start(start.into()));
            }
            Op::SignalWithStart { workflow, request } => self.signal_with_start(*workflow, *request),
            Op::Signal { workflow, request } => {
                let signal = SignalWorkflowExecutionRequest {
                    workflow_execution: Some(execution(*workflow)),
                    signal_name: "s".into(),
                    request_id: format!("signal-{request}"),
                    ..SignalWorkflowExecutionRequest::default()
                };
                self.send(&name(*workflow), input::Kind::Signal(signal));
            }
            Op::RequestCancel { workflow } => {
                let workflow_execution = Some(execution(*workflow));
                let cancel = RequestCancelWorkflowExecutionRequest {
                    workflow_execution,
                    ..Default::default()
                };
                self.send(&name(*workflow), input::Kind::RequestCancel(cancel));
            }
            Op::Terminate { workflow } => self.terminate(&name(*workflow)),
            Op::ResetSticky { workflow } => {
                let reset = ResetStickyTaskQueueRequest {
                    execution: Some(execution(*workflow)),
                    ..Default::default()
                };
                self.send(&name(*workflow), input::Kind::ResetSticky(reset));
            }
            Op::Update { workflow, update } => self.update(*workflow, *update),
            Op::UpdateWithStart {
                workflow,
                update,
                request,
                conflict,
            } => {
                self.update_with_start(*workflow, *update, *request, *conflict);
            }
            Op::Reset {
                workflow,
                point,
                request,
                former,
            } => self.reset(*workflow, *point, *request, *former),
            Op::Operate { workflow, what } => {
                self.send(&name(*workflow), commands::operate(execution(*workflow), *what));
            }
            Op::Rule { what } => self.shell.namespace.rules = commands::rule(*what).into_iter().collect(),
            Op::PollWorkflow { which, again } => {
                if let Some((workflow, key, task)) = pick(&self.waiting(TaskKind::Workflow), *which).cloned() {
                    self.poll_workflow(&workflow, &key, &task, *again);
                }
            }
            Op::CompleteWorkflow {
                which,
                commands,
                force,
                return_next,
                sticky,
            } => {
                if let Some(token) = pick_recent(&self.workflow_tokens, *which).cloned() {
                    let request = RespondWorkflowTaskCompletedRequest {
                        force_create_new_workflow_task: *force,
                        return_new_workflow_task: *return_next,
                        ..self.build_response(&token, commands, *sticky)
                    };
                    self.complete_workflow(token, request);
                }
            }
            Op::Work {
                which,
                commands,
                force,
                sticky,
            } => {
                if let Some((workflow, key, task)) = pick(&self.waiting(TaskKind::Workflow), *which).cloned() {
                    self.poll_workflow(&workflow, &key, &task, false);
                    let token = self
                        .workflow_tokens
                        .last()
                        .filter(|token| token.run_id == key.run_id)
                        .cloned();
                    if let Some(token) = token {
                        let request = self.build_response(&token, commands, *sticky);
                        let request = RespondWorkflowTaskCompletedRequest {
                            force_create_new_workflow_task: *force,
                            ..request
                        };
                        self.complete_workflow(token, request);
                    }
                }
            }
            Op::FailWorkflow { which } => self.fail_workflow(*which),
            Op::PollActivity { which, again } => {
                if let Some((workflow, key, task)) = pick(&self.waiting(TaskKind::Activity), *which).cloned() {
                    self.poll_activity(&workflow, &key, &task, *again);
                }
            }
            Op::EndActivity { which, how, by_id } => {
                if let Some(token) = pick_recent(&self.activity_tokens, *which).cloned() {
                    self.end_activity(&token, *how, *by_id);
                }
            }
            Op::WorkActivity { which, how } => {
                if let Some((workflow, key, task)) = pick(&self.waiting(TaskKind::Activity), *which).cloned() {
                    self.poll_activity(&workflow, &key, &task, false);
                    if let Some(token) = self.activity_tokens.last().cloned() {
                        self.end_activity(&token, *how, false);
                    }
                }
            }
            Op::ReportNexus {
                which,
                report,
                is_cancel,
                attempt,
            } => {
                self.report_nexus(*which, *report, *is_cancel, *attempt);
            }
            Op::UndoActivity { which } => self.undo_activity(*which),
            Op::UndoWorkflow { workflow } => self.undo_workflow(&name(*workflow)),
            Op::StickyUnavailable { workflow } => self.sticky_unavailable(&name(*workflow)),
            Op::PersistTaskStart { workflow } => {
                self.send(
                    &name(*workflow),
                    input::Kind::PersistTaskStart(PersistTaskStart::default()),
                );
            }
            Op::AdvanceTime { ms } => self.advance_time(i64::from(*ms) * 1_000_000),
            Op::NextDeadline => self.next_deadline(),
            Op::Wake { workflow } => {
                self.send(&name(*workflow), input::Kind::Wake(Default::default()));
            }
            Op::Deliver { which } => self.deliver(*which),
            Op::DeliverReply { which } => self.deliver_reply(*which),
            Op::Refuse => {
                for (sender, sequence, _) in self.deliverable() {
                    let outcome = self.shell.report_blocked(&sender, sequence, Obstacle::Quota);
                    self.observe(&sender, &outcome);
                }
            }
            Op::LoseReply { which } => {
                if !self.replies.is_empty() {
                    self.replies.remove(usize::from(*which) % self.replies.len());
                }
            }
            Op::DuplicateReply { which } => {
                if let Some((sender, reply_message)) = pick(&self.old_replies, *which).cloned() {
                    self.send(&sender, input::Kind::OutboxReply(reply_message));
                }
            }
            Op::Exchange => {
                for (sender, sequence, target) in self.deliverable() {
                    self.exchange(&sender, sequence, &target);
                }
            }
            Op::FailOver => self.shell.fail_over(),
            Op::PurgeRun { workflow } => self.purge(&name(*workflow)),
            Op::InvalidInput {
                workflow,
                kind,
                about_current,
            } => {
                let run_id = self.current(&name(*workflow)).map(|run| run.id.clone());
                let run_id = if *about_current {
                    run_id.unwrap_or_default()
                } else {
                    String::new()
                };
                self.send(&name(*workflow), invalid_inputs::input(*kind, &run_id));
            }
        }
        invariants::check(&self.shell);
    }

    /// Returns the types of all stored events.
    pub fn event_types(&self) -> BTreeSet<EventType> {
        let stores = self.shell.workflow_ids().into_iter().filter_map(|workflow_id| {
            let store = self.shell.store(&workflow_id)?;
            Some(
                store
                    .run_ids()
                    .into_iter()
                    .flat_map(|run_id| store.batches(&run_id))
                    .collect::<Vec<_>>(),
            )
        });
        stores.flatten().flatten().map(|event| event.event_type()).collect()
    }

    fn send(&mut self, workflow_id: &str, kind: input::Kind) -> Outcome {
        let outcome = self.shell.send(workflow_id, of(kind));
        self.observe(workflow_id, &outcome);
        outcome
    }

    /// Checks that closed runs do not change, and that at most one run is open.
    fn observe(&mut self, workflow_id: &str, outcome: &Outcome) {
        for row in &outcome.rows {
            if let Row::PurgeRun { run_id } = row {
                self.closed.remove(&(workflow_id.to_string(), run_id.clone()));
            }
        }
        let Some((entity, store)) = self.shell.entity(workflow_id).zip(self.shell.store(workflow_id)) else {
            return;
        };
        for run in entity.runs.values().filter(|run| !run.is_running()) {
            let closed = Closed {
                status: run.head.status,
                next_event_id: run.head.next_event_id,
                successor: run.head.successor_run_id.clone(),
                batches: store.batches(&run.id).len(),
            };
            let known = self
                .closed
                .entry((workflow_id.to_string(), run.id.clone()))
                .or_insert_with(|| closed.clone());
            assert_eq!(
                *known, closed,
                "run {} of {workflow_id} changed after it closed",
                run.id
            );
        }
        let open = entity.runs.values().filter(|run| run.is_running()).count();
        assert!(open <= 1, "{open} open runs of {workflow_id}");
    }

    /// Checks that each attempt ends only once. Activity attempts are also keyed by the poll that started them, because
    /// an operator can reset the attempt counter.
    fn end(&mut self, kind: TaskKind, run_id: &str, scheduled_event_id: i64, attempt: i32, poll: &str) {
        let attempt = Attempt {
            kind,
            run_id: run_id.into(),
            scheduled_event_id,
            attempt,
            poll: poll.into(),
        };
        assert!(self.ended.insert(attempt.clone()), "ended twice: {attempt:?}");
    }

    fn run(&self, workflow_id: &str, run_id: &str) -> Option<Run> {
        self.shell
            .with_all_runs(workflow_id)?
            .runs
            .get(run_id)
            .map(|run| (**run).clone())
    }

    fn current(&self, workflow_id: &str) -> Option<Run> {
        self.shell.with_all_runs(workflow_id)?.current().cloned()
    }

    /// Returns the tasks that are waiting for a worker.
    fn waiting(&self, kind: TaskKind) -> Vec<(String, TaskKey, record::Task)> {
        let of = |workflow_id: &String| {
            let tasks = self.shell.offered(workflow_id);
            let tasks = tasks.into_iter().filter(move |(key, _)| key.kind == kind);
            tasks
                .map(|(key, task)| (workflow_id.clone(), key, task))
                .collect::<Vec<_>>()
        };
        self.shell.workflow_ids().iter().flat_map(of).collect()
    }

    fn poll(&mut self, again: bool, name: &str, kind: TaskQueueKind) -> Poll {
        if !again {
            self.polls += 1;
        }
        Poll {
            request_id: format!("poll-{}", self.polls),
            identity: "worker".into(),
            queue: Some(TaskQueue {
                name: name.into(),
                kind: kind.into(),
                ..TaskQueue::default()
            }),
            ..Poll::default()
        }
    }

    // ------------------------------------------------------------ clients

    fn signal_with_start(&mut self, workflow: u8, request: u8) {
        let request = SignalWithStartWorkflowExecutionRequest {
            workflow_id: name(workflow),
            workflow_type: Some(commands::workflow_type()),
            task_queue: Some(queue()),
            request_id: format!("start-{request}"),
            signal_name: "s".into(),
            ..SignalWithStartWorkflowExecutionRequest::default()
        };
        self.send(&name(workflow), input::Kind::SignalWithStart(request.into()));
    }

    fn terminate(&mut self, workflow_id: &str) {
        let workflow_execution = Some(WorkflowExecution {
            workflow_id: workflow_id.into(),
            ..Default::default()
        });
        let terminate = TerminateWorkflowExecutionRequest {
            workflow_execution,
            ..Default::default()
        };
        self.send(workflow_id, input::Kind::Terminate(terminate));
    }

    fn purge(&mut self, workflow_id: &str) {
        let closed = self.closed.keys().find(|(workflow, _)| workflow == workflow_id);
        if let Some((_, run_id)) = closed.cloned() {
            self.send(workflow_id, input::Kind::PurgeRun(PurgeRun { run_id }));
        }
    }

    // ------------------------------------------------------------ workers

    fn poll_workflow(&mut self, workflow_id: &str, key: &TaskKey, task: &record::Task, again: bool) {
        let kind = if task.sticky {
            TaskQueueKind::Sticky
        } else {
            TaskQueueKind::Normal
        };
        let claim = StartWorkflowTask {
            run_id: key.run_id.clone(),
            scheduled_event_id: key.scheduled_event_id,
            attempt: task.attempt,
            stamp: task.stamp,
            poll: Some(self.poll(again, &key.queue, kind)),
        };
        let outcome = self.send(workflow_id, input::Kind::StartWorkflowTask(claim));
        if let Some(reply::Kind::WorkflowTaskStarted(started)) = outcome.reply.kind {
            self.workflow_tokens.extend(started.token);
        }
    }

    /// Builds a worker's response to a workflow task.
    fn build_response(
        &self,
        token: &WorkflowTaskToken,
        commands: &[Cmd],
        sticky: bool,
    ) -> RespondWorkflowTaskCompletedRequest {
        let run = self.run(&token.workflow_id, &token.run_id);
        let known = run.as_ref().map_or_default(pending);
        RespondWorkflowTaskCompletedRequest {
            commands: commands
                .iter()
                .map(|command| commands::command(command, &known))
                .collect(),
            sticky_attributes: sticky.then(sticky_attributes),
            messages: run.as_ref().map_or_default(|run| updates::messages(run, self.polls)),
            capabilities: Some(updates::capabilities(self.polls)),
            ..RespondWorkflowTaskCompletedRequest::default()
        }
    }

    fn complete_workflow(&mut self, token: WorkflowTaskToken, request: RespondWorkflowTaskCompletedRequest) {
        let workflow_id = token.workflow_id.clone();
        let input = CompleteWorkflowTask {
            token: Some(token.clone()),
            request: Some(request.into()),
        };
        let outcome = self.send(&workflow_id, input::Kind::CompleteWorkflowTask(input));
        if let Some(reply::Kind::WorkflowTaskCompleted(completed)) = outcome.reply.kind {
            // A discarded speculative task writes no events, and later tasks reuse its ids.
            let ends = |event: &HistoryEvent| event.event_type() == EventType::WorkflowTaskCompleted;
            if outcome
                .rows
                .iter()
                .any(|row| matches!(row, Row::History { events, .. } if events.iter().any(ends)))
            {
                self.end(
                    TaskKind::Workflow,
                    &token.run_id,
                    token.scheduled_event_id,
                    token.attempt,
                    "",
                );
            }
            self.workflow_tokens.extend(completed.next.and_then(|next| next.token));
            self.activity_tokens.extend(
                completed
                    .eager_activities
                    .into_iter()
                    .filter_map(|started| started.token),
            );
        }
    }

    fn fail_workflow(&mut self, which: u8) {
        let Some(token) = pick_recent(&self.workflow_tokens, which).cloned() else {
            return;
        };
        let cause = WorkflowTaskFailedCause::WorkflowWorkerUnhandledFailure.into();
        let request = RespondWorkflowTaskFailedRequest {
            cause,
            ..Default::default()
        };
        let input = FailWorkflowTask {
            token: Some(token.clone()),
            request: Some(request.into()),
        };
        let outcome = self.send(&token.workflow_id, input::Kind::FailWorkflowTask(input));
        if is_done(&outcome) {
            self.end(
                TaskKind::Workflow,
                &token.run_id,
                token.scheduled_event_id,
                token.attempt,
                "",
            );
        }
    }

    fn undo_workflow(&mut self, workflow_id: &str) {
        let Some(run) = self.current(workflow_id) else { return };
        let Some(task) = run.pending_task() else { return };
        let soft = run.soft_start.as_ref().map(|soft| soft.request_id.clone());
        let undo = UndoWorkflowTaskStart {
            may_be_delivered: false,
            run_id: run.id.clone(),
            scheduled_event_id: task.scheduled_event_id,
            request_id: soft.unwrap_or_else(|| task.request_id.clone()),
        };
        self.send(workflow_id, input::Kind::UndoWorkflowTaskStart(undo));
    }

    fn sticky_unavailable(&mut self, workflow_id: &str) {
        let Some(run) = self.current(workflow_id) else { return };
        let Some(task) = run.pending_task() else { return };
        let message = StickyUnavailable {
            run_id: run.id.clone(),
            scheduled_event_id: task.scheduled_event_id,
            attempt: task.attempt,
        };
        self.send(workflow_id, input::Kind::StickyUnavailable(message));
    }

    fn poll_activity(&mut self, workflow_id: &str, key: &TaskKey, task: &record::Task, again: bool) {
        let claim = StartActivity {
            run_id: key.run_id.clone(),
            scheduled_event_id: key.scheduled_event_id,
            attempt: task.attempt,
            stamp: task.stamp,
            poll: Some(self.poll(again, &key.queue, TaskQueueKind::Normal)),
            permit: Some(record::Permit {
                task_queue: key.queue.clone(),
                fairness_key: task.fairness_key.clone(),
                ..Default::default()
            }),
        };
        let outcome = self.send(workflow_id, input::Kind::StartActivity(claim.clone()));
        if let Some(reply::Kind::ActivityStarted(started)) = outcome.reply.kind {
            let repeated = self.send(workflow_id, input::Kind::StartActivity(claim));
            assert_eq!(
                repeated.reply.kind,
                Some(reply::Kind::ActivityStarted(started.clone())),
                "the replies differ"
            );
            assert!(!repeated.changed, "a retried claim must not change the state");
            self.activity_tokens.extend(started.token);
        }
    }

    fn undo_activity(&mut self, which: u8) {
        let Some(token) = pick_recent(&self.activity_tokens, which).cloned() else {
            return;
        };
        let Some(run) = self.run(&token.workflow_id, &token.run_id) else {
            return;
        };
        let Some(activity) = run.activities.get(&token.scheduled_event_id) else {
            return;
        };
        let undo = UndoActivityStart {
            run_id: token.run_id.clone(),
            scheduled_event_id: token.scheduled_event_id,
            attempt: token.attempt,
            request_id: activity.request_id.clone(),
        };
        self.send(&token.workflow_id, input::Kind::UndoActivityStart(undo));
    }

    fn end_activity(&mut self, token: &ActivityTaskToken, how: End, by_id: bool) {
        let reference = ActivityRef {
            run_id: if by_id { String::new() } else { token.run_id.clone() },
            scheduled_event_id: if by_id { 0 } else { token.scheduled_event_id },
            activity_id: token.activity_id.clone(),
            attempt: if by_id { 0 } else { token.attempt },
            by_id,
            started_time: if by_id { None } else { token.started_time },
            is_imported: false,
        };
        let resolve_activity = self.resolve_activity(&token.workflow_id, &reference);
        let pending = resolve_activity
            .as_ref()
            .and_then(|(run_id, id, _)| self.run(&token.workflow_id, run_id)?.activities.get(id).cloned())
            .unwrap_or_default();
        let activity = Some(reference);
        let kind = match how {
            End::Complete => input::Kind::CompleteActivity(CompleteActivity {
                activity,
                ..CompleteActivity::default()
            }),
            End::Fail { retryable, delay_s } => input::Kind::FailActivity(FailActivity {
                activity,
                failure: Some(failure(retryable, delay_s)),
                ..FailActivity::default()
            }),
            End::Cancel => input::Kind::CancelActivity(CancelActivity {
                activity,
                ..CancelActivity::default()
            }),
            End::Heartbeat => input::Kind::HeartbeatActivity(HeartbeatActivity {
                activity,
                ..HeartbeatActivity::default()
            }),
        };
        let outcome = self.send(&token.workflow_id, kind);
        let accepted = !matches!(outcome.reply.kind, Some(reply::Kind::Rejected(_)) | None);
        assert!(
            !accepted || by_id || pending.started_time == token.started_time,
            "accepted a response for a start that was undone"
        );
        if accepted && !matches!(how, End::Heartbeat) {
            let (run_id, id, attempt) = resolve_activity.expect("only a pending activity can end");
            // An activity that no worker has started can be ended by id again after each retry.
            if !pending.request_id.is_empty() {
                self.end(TaskKind::Activity, &run_id, id, attempt, &pending.request_id);
            }
        }
    }

    /// Returns the run id, scheduled event id and attempt of the pending activity that `activity` refers to.
    fn resolve_activity(&self, workflow_id: &str, activity: &ActivityRef) -> Option<(String, i64, i32)> {
        let run = if activity.by_id {
            self.current(workflow_id)
        } else {
            self.run(workflow_id, &activity.run_id)
        }?;
        let id = if activity.by_id {
            *run.activity_ids.get(&activity.activity_id)?
        } else {
            activity.scheduled_event_id
        };
        Some((run.id.clone(), id, run.activities.get(&id)?.attempt))
    }

    // ------------------------------------------------------------ time

    fn advance_time(&mut self, nanos: i64) {
        self.shell.now += nanos;
        for workflow_id in self.shell.workflow_ids() {
            if self.wakes_at(&workflow_id).is_some_and(|at| at <= self.shell.now) {
                self.send(&workflow_id, input::Kind::Wake(Default::default()));
            }
        }
    }

    fn next_deadline(&mut self) {
        let ids = self.shell.workflow_ids();
        if let Some(at) = ids.iter().filter_map(|workflow_id| self.wakes_at(workflow_id)).min() {
            self.advance_time((at - self.shell.now).max(0));
        }
    }

    /// Returns when a shard would wake the entity: at its deadline row, which may be early, or its soft deadline.
    fn wakes_at(&self, workflow_id: &str) -> Option<i64> {
        let row = self
            .shell
            .store(workflow_id)
            .and_then(|store| store.deadlines.first().copied());
        row.into_iter().chain(self.shell.deadlines(workflow_id).soft).min()
    }

    // ------------------------------------------------------------ messages

    /// Returns the messages that may be delivered next: the oldest for each pair of sender and target.
    fn deliverable(&self) -> Vec<(String, u64, String)> {
        let mut pairs = BTreeSet::new();
        let mut rows = self.shell.outbox();
        rows.sort_by_key(|(_, sequence, _)| *sequence);
        rows.retain(|(sender, _, target)| pairs.insert((sender.clone(), target.clone())));
        rows
    }

    fn deliver(&mut self, which: u8) {
        let Some((sender, sequence, target)) = pick(&self.deliverable(), which).cloned() else {
            return;
        };
        let repeated = self.shell.has_receipt(&target, &sender, sequence);
        let (_, outcome) = self.shell.deliver(&sender, sequence);
        self.observe(&target, &outcome);
        assert!(
            !(repeated && outcome.changed),
            "a redelivered message changed the state: {sender} {sequence}"
        );
        self.replies.push((sender, sequence, target, outcome.reply));
    }

    fn deliver_reply(&mut self, which: u8) {
        if self.replies.is_empty() {
            return;
        }
        let (sender, sequence, target, reply) = self.replies.remove(usize::from(which) % self.replies.len());
        let reply_message = OutboxReply {
            sequence,
            reply: Some(reply.clone().into()),
            ..OutboxReply::default()
        };
        let outcome = self.shell.deliver_reply(&sender, sequence, &target, reply);
        self.observe(&sender, &outcome);
        self.old_replies.push((sender, reply_message));
    }

    /// Delivers a message and its reply. Returns false if the message must be retried.
    fn exchange(&mut self, sender: &str, sequence: u64, target: &str) -> bool {
        let (_, outcome) = self.shell.deliver(sender, sequence);
        self.observe(target, &outcome);
        let temporary = matches!(&outcome.reply.kind, Some(reply::Kind::Rejected(r)) if is_temporary(r.code));
        let outcome = self.shell.deliver_reply(sender, sequence, target, outcome.reply);
        self.observe(sender, &outcome);
        !temporary
    }
}

fn execution(workflow: u8) -> WorkflowExecution {
    WorkflowExecution {
        workflow_id: name(workflow),
        ..WorkflowExecution::default()
    }
}

fn pending(run: &Run) -> Vec<i64> {
    run.activities
        .iter()
        .map(|(id, _)| *id)
        .chain(run.nexus_operations.iter().map(|(id, _)| *id))
        .collect()
}

fn sticky_attributes() -> StickyExecutionAttributes {
    StickyExecutionAttributes {
        worker_task_queue: Some(TaskQueue {
            name: STICKY.into(),
            ..TaskQueue::default()
        }),
        schedule_to_start_timeout: Some(bristlecone_proto::time::duration(3 * SECOND)),
    }
}

fn failure(retryable: bool, delay_s: i64) -> Failure {
    let info = ApplicationFailureInfo {
        non_retryable: !retryable,
        next_retry_delay: (delay_s > 0).then(|| bristlecone_proto::time::duration(delay_s * SECOND)),
        ..ApplicationFailureInfo::default()
    };
    Failure {
        failure_info: Some(FailureInfo::ApplicationFailureInfo(info)),
        ..Failure::default()
    }
}

fn is_done(outcome: &Outcome) -> bool {
    matches!(outcome.reply.kind, Some(reply::Kind::Done(_) | reply::Kind::Signal(_)))
}

/// Returns whether a rejection with this code leaves the message in the outbox to be retried.
fn is_temporary(code: i32) -> bool {
    use bristlecone_proto::reply::code;
    !matches!(
        code,
        code::NOT_FOUND | code::ALREADY_EXISTS | code::INVALID_ARGUMENT | code::PERMISSION_DENIED
    )
}
