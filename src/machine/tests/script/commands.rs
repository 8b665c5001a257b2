//! The script commands. The workflow id is `wf` unless `id=` is given.
//!
//! # Environment
//! - `advance 5s`: advances the clock.
//! - `set-back 2h`: sets the clock back. `adjust [gap=2h] [run=r1]` then adjusts the entity to it.
//! - `doubt-clock`: makes deletions keep to the present time, however the clock changes. `trust-clock` ends that.
//! - `wake`: wakes the entity.
//! - `failover`: drops all state that is only in memory.
//! - `limit name=value`: changes a limit.
//! - `caller-timeout 5s`: sets the caller's timeout for later requests.
//! - `purge`: purges a run. `purge-entity`: purges the entity, as namespace deletion does.
//! - `namespace retention=1h [history] [visibility]`: sets the retention, and the parts that are archived.
//!   With `was-archived=1h`, archival has been turned off, with that grace period.
//! - `grace for=30s`: postpones timeouts, as the end of a hold does.
//! - `archived run=r1 [history] [visibility] [may-purge]`: reports the archiver's round.
//! - `task-ids r1`: prints the task ids of a run's events.
//!
//! # Client requests (`clients.rs`)
//! - `start`, `signal-with-start`, `signal`, `cancel`, `terminate`, `delete`
//! - `describe`, `history`, `query`, `reset-sticky`
//! - `reset event=4 [exclude=signal,update]`
//! - `update u1`, `poll-update u1`, `update-with-start u1`: these print the first reply. Later steps print the
//!   update's state changes.
//! - `create-schedule s`, `update-schedule s`, `patch-schedule s`, `describe-schedule s`, `matching-times s`,
//!   `delete-schedule s`: see `schedules.rs`.
//! - `start-standalone standalone=a`, `describe-standalone`, `cancel-standalone`, `terminate-standalone`,
//!   `delete-standalone`, `pause-standalone`, `unpause-standalone`, `reset-standalone`, `update-standalone`: see
//!   `standalone.rs`. `context=ENDPOINT` gives a start or an update a Nexus serialization context.
//! - `start-operation op=o` and the other commands for Nexus operations: see `nexus.rs`.
//!
//! `start`, `signal-with-start` and `options` take time skipping settings, and `fast-forward` and `clock` show their
//! effect: see `time_skipping.rs`.
//!
//! With `job=1`, a request is sent on behalf of a batch job, and with `by=name` of an authenticated client.
//!
//! # Workers (`worker.rs`)
//! - `take q as=p1 [sticky]`: starts the workflow task on queue `q` for poll `p1`. `poll=` names another queue to poll.
//! - `undo p1 [may-be-delivered]`, `persist-task-start`, `sticky-unavailable`: undo a start, persist a soft start, and
//!   report a sticky queue without pollers.
//! - `complete p1`, `fail p1`: respond to a workflow task. Indented lines are the worker's commands.
//!   `page=1` numbers a page of a completion, and `more` makes it an intermediate one.
//! - `take-activity q as=a1`, `undo-activity a1`: start an activity task, and undo the start. The queue `limited`
//!   has a concurrency limit.
//! - `activity-complete a1`, `activity-fail a1`, `activity-cancel a1`, `heartbeat a1`: respond to an activity task.
//!   Use `activity=` instead of the poll's name to respond by id.
//!
//! # Operators
//! - `pause-activity activity=1`, `unpause-activity`, `reset-activity`, `activity-options mask=heartbeatTimeout`: use
//!   `type=` instead of `activity=` to select by type.
//! - `pause`, `unpause`, `options mask=priority priority=1`: these apply to the whole workflow. The mask
//!   `versioning_override` takes `pin=name.build` or `auto-upgrade`.
//! - `rule slow type=Work`, `no-rule slow`: add and remove a workflow rule. See `rules.rs`.
//! - `problems`, `retry-task`: describe why the run is stuck, and end the backoff of its workflow task.
//! - `bad-binary sum reason=broken`: marks a worker binary as bad.
//!
//! # Workflow limits
//! - `workflow-limit [type=Type] [key=acme] [unset]`: limits a type or all types, for one fairness key or for all.
//! - `dequeue`: claims the run's task in the start queue. `count run=r1`: applies the limits to an earlier run.
//!
//! # Deployment versions
//! See `versions.rs`.
//!
//! # Callbacks (`callbacks.rs`)
//! - `callback=URL,URL` adds callbacks to a start or an update, and `handler=QUEUE` adds one for a worker.
//! - `callback-attempted 0 run=r1 [attempt=1] [error=down] [retry]`: reports the outcome of an attempt.
//!
//! # Imports
//! See `imports.rs`.
//!
//! # Outbox
//! - `deliver`: delivers messages and their replies until all outboxes are empty.
//! - `deliver-only wf [to=child]`: delivers an entity's oldest message, but not the reply.
//! - `blocked [to=child] [quarantine]`: reports that a quota or a quarantine blocks the oldest message.
//! - `refuse`: tells the senders of all messages that a quota has refused them.
//! - `reply-only`: delivers the reply to that message.
//! - `drop-receipt`: tells the receiver of that message to drop its receipt.

mod callbacks;
mod clients;
mod imports;
mod nexus;
mod rules;
mod schedules;
mod standalone;
mod time_skipping;
mod versions;
mod worker;

use std::collections::BTreeMap;

use bristlecone_machine::context::QueueLevels;
use bristlecone_machine::entity::row::{TaskKey, TaskKind};
use bristlecone_proto::entity::delivery_blocked::Obstacle;
use bristlecone_proto::entity::{
    ActivityStarted, Archived, CountWorkflow, DequeueWorkflow, DescribeProblems, DropReceipt, Input, Origin,
    OutboxReply, PersistTaskStart, Poll, PurgeEntity, PurgeRun, RetryWorkflowTask, StartActivity, StartWorkflowTask,
    StickyUnavailable, UndoActivityStart, UndoWorkflowTaskStart, WorkflowTaskStarted, WorkflowTaskToken, input, reply,
};
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads, Principal, WorkflowExecution};
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::update::v1::{Input as UpdateInput, Meta, Request};
use bristlecone_proto::{Message, record};
use bytes::Bytes;
use prost_types::Duration;

use self::standalone::entity_of;
use super::{Line, Step, span};
use crate::shell::print::{self, Names};
use crate::shell::{Outcome, SECOND, Shell, entity_id, of};

/// Executes the commands of one script.
#[derive(Debug, Default)]
pub struct Commands {
    shell: Shell,
    names: Names,
    /// Workflow task tokens, by the poll's name in the script.
    tasks: BTreeMap<String, WorkflowTaskToken>,
    activities: BTreeMap<String, ActivityStarted>,
    requests: u32,
    imports: imports::Imports,
    /// The sender, target and reply of the last message delivered by `deliver-only`.
    delivered: Option<(String, String, OutboxReply)>,
}

impl Commands {
    /// Executes one step and returns its output.
    pub fn run(&mut self, step: &Step, script: &str) -> String {
        let line = &step.command;
        match line.name() {
            "advance" => {
                self.shell.now += span(line.arg()).unwrap_or_else(|| panic!("{script}: invalid duration: {line:?}"));
                format!("{}\n", print::time(self.shell.now))
            }
            "set-back" => {
                self.shell.now -= span(line.arg()).unwrap_or_else(|| panic!("{script}: invalid duration: {line:?}"));
                format!("{}\n", print::time(self.shell.now))
            }
            "doubt-clock" => {
                self.shell.lookup.deletion_time = Some(bristlecone_proto::time::RealTime(self.shell.now));
                "set\n".into()
            }
            "trust-clock" => {
                self.shell.lookup.deletion_time = None;
                "set\n".into()
            }
            "failover" => {
                self.shell.fail_over();
                "memory dropped\n".into()
            }
            "current" | "ramp" | "not-polled" | "versions" => self.versions(line),
            "limit" => self.limit(line),
            "workflow-limit" => {
                let limits = &mut self.shell.lookup.workflow_limits.workflow_types;
                let name = line.or("type", "");
                let key_max: BTreeMap<_, _> = line.value("key").map(|key| (key.to_owned(), 1)).into_iter().collect();
                let queue_max = key_max.is_empty().then_some(1);
                limits.insert(
                    name.clone(),
                    record::ConcurrencyLimit {
                        queue_max,
                        key_max,
                        ..Default::default()
                    },
                );
                limits.retain(|known, _| *known != name || !line.has("unset"));
                "set\n".into()
            }
            "namespace" => {
                let namespace = &mut self.shell.namespace;
                namespace.retention = line.nanos("retention").unwrap_or(0);
                namespace.retention_grace = line.nanos("was-archived").map(|period| record::RetentionGrace {
                    until: Some(bristlecone_proto::time::timestamp(self.shell.now + period)),
                    archived_history: true,
                    ..Default::default()
                });
                namespace.archives.history = line.has("history");
                namespace.archives.visibility = line.has("visibility");
                "set\n".into()
            }
            "grace" => {
                let end = line.nanos("for").map(|period| self.shell.now + period);
                self.shell.lookup.grace_ends = end.map(bristlecone_proto::time::RealTime);
                "set\n".into()
            }
            "bad-binary" => {
                let bad_binaries = &mut self.shell.namespace.bad_binaries;
                bad_binaries.insert(line.arg().into(), line.or("reason", ""));
                "set\n".into()
            }
            "rule" | "no-rule" => {
                self.rule(line);
                "set\n".into()
            }
            "caller-timeout" => {
                let nanos = span(line.arg()).unwrap_or_else(|| panic!("{script}: invalid duration: {line:?}"));
                self.shell.caller_timeout_ms = (nanos / 1_000_000) as u64;
                "set\n".into()
            }
            "task-ids" => {
                let store = self.shell.store(&entity_of(line)).expect("a workflow of that id");
                let events = store.batches(&self.names.id(line.arg())).into_iter().flatten();
                format!("{:?}\n", events.map(|event| event.task_id).collect::<Vec<_>>())
            }
            "switch-cluster" => self.switch_cluster(line),
            "read-mark" => self.read_mark(line),
            "clock" => self.clock(line),
            "deliver" => self.deliver(),
            "refuse" => {
                let messages = self.shell.outbox();
                let refuse = |(sender, sequence, _): &(String, u64, String)| {
                    print::outcome(
                        &self.shell.report_blocked(sender, *sequence, Obstacle::Quota),
                        &mut self.names,
                    )
                };
                messages.iter().map(refuse).collect()
            }
            "deliver-only" => self.deliver_only(line),
            "blocked" => self.blocked(line),
            "reply-only" => {
                let (sender, _, reply_message) = self.delivered.clone().expect("a message was delivered");
                let outcome = self.shell.send(&sender, of(input::Kind::OutboxReply(reply_message)));
                print::outcome(&outcome, &mut self.names)
            }
            "drop-receipt" => {
                let (sender, target, reply_message) = self.delivered.clone().expect("a message was delivered");
                let drop_receipt = DropReceipt {
                    sender: Some(entity_id(&sender)),
                    sequence: reply_message.sequence,
                };
                let outcome = self.shell.send(&target, of(input::Kind::DropReceipt(drop_receipt)));
                print::outcome(&outcome, &mut self.names)
            }
            _ => {
                let kind = self
                    .input(step)
                    .unwrap_or_else(|| panic!("{script}: unknown command {line:?}"));
                let entity = schedules::entity_of(line).unwrap_or_else(|| entity_of(line));
                let job = line.or("job", "0").parse().expect("the number of a batch job");
                let principal = line.value("by").map(|name| {
                    Principal {
                        name: name.into(),
                        ..Principal::default()
                    }
                    .into()
                });
                let origin = (job != 0 || principal.is_some()).then(|| Origin {
                    batch_job: job,
                    principal,
                    ..Origin::default()
                });
                let outcome = self.shell.send(&entity, Input { origin, ..of(kind) });
                self.remember(line, &outcome);
                print::outcome(&outcome, &mut self.names)
            }
        }
    }

    fn input(&mut self, step: &Step) -> Option<input::Kind> {
        let line = &step.command;
        let other = self
            .standalone_input(line)
            .or_else(|| self.nexus_input(line))
            .or_else(|| self.schedule_input(line));
        if let Some(kind) = other
            .or_else(|| self.import_input(line))
            .or_else(|| self.client_input(line))
        {
            return Some(kind);
        }
        Some(match line.name() {
            "wake" => input::Kind::Wake(bristlecone_proto::entity::Wake {}),
            "adjust" => input::Kind::AdjustTime(bristlecone_proto::entity::AdjustTime {
                run_id: self.names.id(&line.or("run", "")),
                from: self.shell.now + line.nanos("gap").unwrap_or(0),
                to: self.shell.now,
            }),
            "persist-task-start" => input::Kind::PersistTaskStart(PersistTaskStart {
                run_id: self.names.id(&line.or("run", "")),
            }),
            "purge" => input::Kind::PurgeRun(PurgeRun {
                run_id: self.names.id(&line.or("run", "")),
            }),
            "archived" => input::Kind::Archived(Archived {
                run_id: self.names.id(&line.or("run", "")),
                history: line.has("history"),
                visibility: line.has("visibility"),
                records_key: String::new(),
                may_purge: line.has("may-purge"),
            }),
            "callback-attempted" => self.callback_attempted(line),
            "purge-entity" => input::Kind::PurgeEntity(PurgeEntity {}),
            "problems" => input::Kind::DescribeProblems(DescribeProblems {
                execution: self.execution(line),
            }),
            "retry-task" => input::Kind::RetryWorkflowTask(RetryWorkflowTask {
                execution: self.execution(line),
            }),
            "take" => self.take(line),
            "dequeue" => {
                let tasks = self.shell.offered(&entity_of(line));
                let (key, task) = tasks
                    .iter()
                    .find(|(key, _)| key.kind == TaskKind::StartQueue)
                    .expect("a waiting run");
                let run_id = key.run_id.clone();
                let scheduled_event_id = key.scheduled_event_id;
                input::Kind::DequeueWorkflow(DequeueWorkflow {
                    run_id,
                    scheduled_event_id,
                    stamp: task.stamp,
                })
            }
            "count" => input::Kind::CountWorkflow(CountWorkflow {
                run_id: self.names.id(&line.or("run", "")),
            }),
            "undo" => {
                let token = self.tasks.get(line.arg()).expect("a poll of that name").clone();
                input::Kind::UndoWorkflowTaskStart(UndoWorkflowTaskStart {
                    run_id: token.run_id,
                    scheduled_event_id: token.scheduled_event_id,
                    request_id: line.arg().into(),
                    may_be_delivered: line.has("may-be-delivered"),
                })
            }
            "sticky-unavailable" => {
                let (key, task) = self.offered(line, TaskKind::Workflow);
                input::Kind::StickyUnavailable(StickyUnavailable {
                    run_id: key.run_id,
                    scheduled_event_id: key.scheduled_event_id,
                    attempt: task.attempt,
                })
            }
            "complete" => self.complete(step),
            "fail" => self.fail(line),
            "take-activity" => self.take_activity(line),
            "undo-activity" => {
                let started = self.activities.get(line.arg()).expect("a poll of that name");
                let token = started.token.clone().expect("a started activity has a token");
                input::Kind::UndoActivityStart(UndoActivityStart {
                    run_id: token.run_id,
                    scheduled_event_id: token.scheduled_event_id,
                    attempt: token.attempt,
                    request_id: line.arg().into(),
                })
            }
            "activity-complete" => self.complete_activity(line),
            "activity-fail" => self.fail_activity(line),
            "activity-cancel" => self.cancel_activity(line),
            "heartbeat" => self.heartbeat(line),
            _ => return None,
        })
    }

    /// Returns a task from the queue that the command names. `task=` selects one by its scheduled event id.
    fn offered(&self, line: &Line, kind: TaskKind) -> (TaskKey, record::Task) {
        let tasks = self.shell.offered(&entity_of(line));
        let wanted = line.number("task");
        let found = tasks.iter().find(|(key, _)| {
            key.kind == kind
                && key.queue == line.arg()
                && wanted.is_none_or(|scheduled| key.scheduled_event_id == scheduled)
        });
        let (key, task) = found.unwrap_or_else(|| panic!("no task for {line:?}: {tasks:?}"));
        (key.clone(), task.clone())
    }

    fn poll(&self, line: &Line) -> Poll {
        let kind = if line.has("sticky") {
            TaskQueueKind::Sticky
        } else {
            TaskQueueKind::Normal
        };
        Poll {
            node_id: 1,
            poll_id: 1,
            request_id: line.or("request", line.value("as").unwrap_or("poll")),
            identity: line.or("identity", "worker"),
            queue: Some(TaskQueue {
                name: line.or("poll", line.arg()),
                kind: kind.into(),
                ..TaskQueue::default()
            }),
            deployment: versions::worker_options(line),
            worker_version: line.or("version", ""),
            ..Poll::default()
        }
    }

    /// Builds a workflow task claim. `again=p1` claims the task of an earlier poll a second time.
    fn take(&mut self, line: &Line) -> input::Kind {
        let poll = Some(self.poll(line));
        if let Some(token) = line.value("again").map(|name| self.tasks[name].clone()) {
            let run_id = token.run_id;
            let scheduled_event_id = token.scheduled_event_id;
            let attempt = token.attempt;
            let stamp = token.stamp;
            return input::Kind::StartWorkflowTask(StartWorkflowTask {
                run_id,
                scheduled_event_id,
                attempt,
                stamp,
                poll,
            });
        }
        let (key, task) = self.offered(line, TaskKind::Workflow);
        input::Kind::StartWorkflowTask(StartWorkflowTask {
            run_id: key.run_id,
            scheduled_event_id: key.scheduled_event_id,
            attempt: task.attempt,
            stamp: task.stamp,
            poll,
        })
    }

    fn take_activity(&mut self, line: &Line) -> input::Kind {
        let poll = Some(self.poll(line));
        let (key, task) = self.offered(line, TaskKind::Activity);
        input::Kind::StartActivity(StartActivity {
            permit: (key.queue == "limited").then(|| record::Permit {
                task_queue: key.queue.clone(),
                fairness_key: task.fairness_key.clone(),
                ..Default::default()
            }),
            run_id: key.run_id,
            scheduled_event_id: key.scheduled_event_id,
            attempt: task.attempt,
            stamp: task.stamp,
            poll,
        })
    }

    /// Saves the task tokens in a reply for later commands.
    fn remember(&mut self, line: &Line, outcome: &Outcome) {
        let name = line.or("as", "poll");
        match &outcome.reply.kind {
            Some(reply::Kind::WorkflowTaskStarted(started)) => self.keep_task(&name, started),
            Some(reply::Kind::ActivityStarted(started)) => {
                self.activities.insert(name, (**started).clone());
            }
            Some(reply::Kind::WorkflowTaskCompleted(completed)) => {
                if let Some(next) = &completed.next {
                    self.keep_task(&name, next);
                }
                for started in &completed.eager_activities {
                    let id = started.token.as_ref().map_or_default(|token| token.activity_id.clone());
                    self.activities.insert(id, started.clone());
                }
            }
            Some(reply::Kind::Start(started)) => {
                if let Some(task) = &started.eager_workflow_task {
                    let token = WorkflowTaskToken::decode(task.task_token.clone()).expect("a valid token");
                    self.tasks.insert(name, token);
                }
            }
            _ => {}
        }
    }

    fn keep_task(&mut self, name: &str, started: &WorkflowTaskStarted) {
        self.tasks.insert(
            name.to_string(),
            started.token.clone().expect("a started task has a token"),
        );
    }

    fn deliver(&mut self) -> String {
        const ROUNDS_MAX: usize = 100;
        let mut out = String::new();
        for _ in 0..ROUNDS_MAX {
            let Some((sender, sequence, _)) = self.shell.outbox().into_iter().next() else {
                return out;
            };
            let (target, outcome) = self.shell.deliver(&sender, sequence);
            out.push_str(&format!(
                "{sender} ⇒ {target}\n{}",
                print::outcome(&outcome, &mut self.names)
            ));
            let outcome = self.shell.deliver_reply(&sender, sequence, &target, outcome.reply);
            out.push_str(&format!(
                "{target} replies to {sender}\n{}",
                print::outcome(&outcome, &mut self.names)
            ));
        }
        panic!("the outboxes did not drain:\n{out}");
    }

    fn deliver_only(&mut self, line: &Line) -> String {
        let fits = |(sender, _, target): &(String, u64, String)| {
            sender == line.arg() && line.value("to").is_none_or(|wanted| wanted == target)
        };
        let (sender, sequence, _) = self.shell.outbox().into_iter().find(fits).expect("a pending message");
        let run_id = self
            .shell
            .entity(&sender)
            .and_then(|entity| Some(entity.sends.get(&sequence)?.run_id.clone()));
        let (target, outcome) = self.shell.deliver(&sender, sequence);
        let reply = Some(outcome.reply.clone().into());
        let reply_message = OutboxReply {
            sequence,
            run_id: run_id.unwrap_or_default(),
            reply,
        };
        let printed = format!("{sender} ⇒ {target}\n{}", print::outcome(&outcome, &mut self.names));
        self.delivered = Some((sender, target, reply_message));
        printed
    }

    fn blocked(&mut self, line: &Line) -> String {
        let fits = |(_, _, target): &(String, u64, String)| line.value("to").is_none_or(|wanted| wanted == target);
        let (sender, sequence, _) = self.shell.outbox().into_iter().find(fits).expect("a pending message");
        let obstacle = if line.has("quarantine") {
            Obstacle::Quarantine
        } else {
            Obstacle::Quota
        };
        print::outcome(&self.shell.report_blocked(&sender, sequence, obstacle), &mut self.names)
    }

    fn limit(&mut self, line: &Line) -> String {
        let (name, value) = line.arg().split_once('=').expect("name=value");
        let number: i64 = value.parse().expect("a number");
        let limits = &mut self.shell.limits;
        match name {
            "signals_max" => limits.signals_max = number,
            "buffered_events_max" => limits.buffered_events_max = number,
            "blob_bytes_max" => limits.blob_bytes_max = number as usize,
            "memo_bytes_max" => limits.memo_bytes_max = number as usize,
            "history_events_suggest" => limits.history_events_suggest = number,
            "history_events_max" => limits.history_events_max = number,
            "history_bytes_max" => limits.history_bytes_max = number,
            "state_bytes_max" => limits.state_bytes_max = number,
            "transaction_bytes_max" => limits.transaction_bytes_max = number,
            "callbacks_max" => limits.callbacks_max = number as usize,
            "update_callbacks_max" => limits.callbacks.per_update_max = number as usize,
            "execution_callbacks_max" => limits.callbacks.per_execution_max = number as usize,
            "callback_contexts_bytes_max" => limits.callbacks.contexts_bytes_max = number as usize,
            "callback_url_bytes_max" => limits.callback_url_bytes_max = number as usize,
            "updates_in_flight_max" => limits.updates_in_flight_max = number as usize,
            "updates_in_flight_bytes_max" => limits.updates_in_flight_bytes_max = number as usize,
            "updates_max" => limits.updates_max = number as usize,
            "updates_suggest" => limits.updates_suggest = number as u32,
            "pending_activities_max" => limits.pending_activities_max = number as usize,
            "pending_children_max" => limits.pending_children_max = number as usize,
            "pending_signals_max" => limits.pending_signals_max = number as usize,
            "pending_cancels_max" => limits.pending_cancels_max = number as usize,
            "pending_nexus_operations_max" => limits.pending_nexus_operations_max = number as usize,
            "nexus_name_bytes_max" => {
                limits.nexus.service_bytes_max = number as usize;
                limits.nexus.operation_bytes_max = number as usize;
            }
            "nexus_header_bytes_max" => limits.nexus.header_bytes_max = number as usize,
            "nexus_token_bytes_max" => limits.nexus.token_bytes_max = number as usize,
            "schedule_idle_ms" => limits.schedules.idle_ms = number,
            "schedule_buffer_max" => limits.schedules.buffer_max = number as usize,
            "schedule_starts_max" => self.shell.schedule_starts_max = number as usize,
            "links_max" => limits.links_max = number as usize,
            "nexus_schedule_to_close_ms_max" => limits.nexus.schedule_to_close_ms_max = number,
            "nexus_cancel_events" => limits.nexus.cancel_events = number != 0,
            "nexus_signal_with_start" => limits.nexus.signal_with_start = number != 0,
            "priority_levels" => limits.priority_levels = number as u8,
            "levels_of_queue_urgent" => {
                let levels = QueueLevels {
                    workflow: number as u8,
                    activity: number as u8,
                };
                limits.queue_priority_levels.insert("urgent".into(), levels);
            }
            "signal_backlinks" => limits.signal_backlinks = number != 0,
            "completion_pages_bytes_max" => limits.completion_pages_bytes_max = number as usize,
            "durable_task_starts" => limits.durable_task_starts = number != 0,
            "eager_activities" => limits.eager_activities = number != 0,
            "cross_namespace_commands" => limits.cross_namespace_commands = number != 0,
            "starts_are_spaced" => limits.starts_are_spaced = number != 0,
            "time_skipping_enabled" => limits.time_skipping_enabled = number != 0,
            "schedule_time_skipping_enabled" => limits.schedule_time_skipping_enabled = number != 0,
            "search_attribute_bytes_max" => limits.search_attribute_bytes_max = number as usize,
            "activity_failure_bytes_max" => limits.activity_failure_bytes_max = number as usize,
            other => panic!("unknown limit {other}"),
        }
        "set\n".into()
    }

    fn execution(&self, line: &Line) -> Option<WorkflowExecution> {
        Some(WorkflowExecution {
            workflow_id: entity_of(line),
            run_id: self.names.id(&line.or("run", "")),
        })
    }

    fn request_id(&mut self, line: &Line) -> String {
        self.requests += 1;
        line.value("request")
            .map_or_else(|| format!("request-{}", self.requests), str::to_string)
    }
}

/// Builds a JSON payload, or a null payload if `text` is empty.
pub fn payload(text: &str) -> Payload {
    let encoding: &'static [u8] = if text.is_empty() { b"binary/null" } else { b"json/plain" };
    let encoding = ("encoding".to_string(), Bytes::from_static(encoding));
    Payload {
        metadata: [encoding].into(),
        data: Bytes::from(text.to_string()),
        ..Payload::default()
    }
}

pub fn update_request(id: &str, args: Option<&str>) -> Request {
    Request {
        meta: Some(Meta {
            update_id: id.into(),
            identity: "client".into(),
        }),
        input: Some(UpdateInput {
            name: "up".into(),
            args: payloads(args),
            ..UpdateInput::default()
        }),
        ..Request::default()
    }
}

pub fn payloads(text: Option<&str>) -> Option<Payloads> {
    text.map(|text| Payloads {
        payloads: vec![payload(text)],
    })
}

pub fn duration(nanos: Option<i64>) -> Option<Duration> {
    nanos.map(|nanos| Duration {
        seconds: nanos / SECOND,
        nanos: (nanos % SECOND) as i32,
    })
}
