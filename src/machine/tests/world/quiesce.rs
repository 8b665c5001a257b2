//! Runs all workflows to completion at the end of a property test.

use bristlecone_machine::Run;
use bristlecone_machine::entity::row::TaskKind;
use bristlecone_proto::entity::input;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondWorkflowTaskCompletedRequest, SignalWorkflowExecutionRequest,
};

use super::ops::End;
use super::{World, commands, histories, invariants};

impl World {
    /// Completes all tasks, delivers all messages and advances time until no work remains.
    pub fn quiesce(&mut self) {
        const ROUNDS_MAX: usize = 400;
        self.shell.namespace.rules.clear();
        for _ in 0..ROUNDS_MAX {
            if !self.settle() && !self.has_deadline() {
                histories::check(&self.shell);
                return invariants::assert_finished(&self.shell);
            }
            invariants::check(&self.shell);
            self.next_deadline();
        }
        panic!("the workflows did not finish: {:?}", self.shell);
    }

    /// Does all work that is possible without advancing time. Returns whether there was any.
    fn settle(&mut self) -> bool {
        let mut busy = false;
        let mut delivered = true;
        while delivered {
            delivered = false;
            for (sender, sequence, target) in self.deliverable() {
                delivered |= self.exchange(&sender, sequence, &target);
            }
            busy |= delivered;
        }
        for workflow_id in self.shell.workflow_ids() {
            let endless = |run: &Run| !run.started.cron_schedule.is_empty();
            if self.open_run(&workflow_id).as_ref().is_some_and(endless) {
                self.terminate(&workflow_id);
                busy = true;
            }
        }
        for workflow_id in self.shell.workflow_ids() {
            if self.open_run(&workflow_id).as_ref().is_some_and(Run::is_paused) {
                self.send(&workflow_id, commands::unpause_workflow(workflow_id.clone()));
                busy = true;
            }
        }
        for workflow_id in self.shell.workflow_ids() {
            let paused = |run: &Run| run.activities.iter().any(|(_, activity)| activity.paused);
            if self.open_run(&workflow_id).as_ref().is_some_and(paused) {
                self.send(
                    &workflow_id,
                    commands::unpause(WorkflowExecution {
                        workflow_id: workflow_id.clone(),
                        ..Default::default()
                    }),
                );
                busy = true;
            }
        }
        busy |= self.close_workflows(false);
        for (workflow_id, key, task) in self.waiting(TaskKind::Activity) {
            self.poll_activity(&workflow_id, &key, &task, false);
            if let Some(token) = self.activity_tokens.last().cloned() {
                self.end_activity(&token, End::Complete, false);
            }
            busy = true;
        }
        busy || self.signal_idle_workflows() || (!self.has_deadline() && self.close_workflows(true))
    }

    /// Closes every workflow that has a workflow task, and returns whether there were any. Workflows with pending
    /// children are included only if `parents` is set.
    fn close_workflows(&mut self, parents: bool) -> bool {
        let mut tasks = self.waiting(TaskKind::Workflow);
        tasks.retain(|(workflow_id, key, _)| {
            parents
                || self
                    .run(workflow_id, &key.run_id)
                    .is_some_and(|run| run.children.is_empty())
        });
        for (workflow_id, key, task) in &tasks {
            self.poll_workflow(workflow_id, key, task, false);
            if let Some(token) = self
                .workflow_tokens
                .last()
                .filter(|token| token.run_id == key.run_id)
                .cloned()
            {
                let commands = vec![commands::last(self.polls)];
                let request = RespondWorkflowTaskCompletedRequest {
                    commands,
                    ..Default::default()
                };
                self.complete_workflow(token, request);
            }
        }
        !tasks.is_empty()
    }

    /// Signals the idle workflows, so that they get a workflow task. Returns whether there were any.
    fn signal_idle_workflows(&mut self) -> bool {
        let idle = |run: &Run| {
            let pending = run.activities.len() + run.timers.len() + run.children.len();
            run.is_running() && run.pending_task().is_none() && !run.is_backing_off() && pending == 0
        };
        let mut ids = self.shell.workflow_ids();
        ids.retain(|workflow_id| self.open_run(workflow_id).as_ref().is_some_and(idle));
        for workflow_id in &ids {
            let workflow_execution = Some(WorkflowExecution {
                workflow_id: workflow_id.clone(),
                ..WorkflowExecution::default()
            });
            let signal = SignalWorkflowExecutionRequest {
                workflow_execution,
                signal_name: "end".into(),
                ..Default::default()
            };
            let outcome = self.send(workflow_id, input::Kind::Signal(signal));
            assert!(
                outcome.changed,
                "an idle workflow did not accept a signal: {:?}",
                outcome.reply
            );
        }
        !ids.is_empty()
    }

    /// Returns the open run, whether or not it is loaded.
    fn open_run(&self, workflow_id: &str) -> Option<Run> {
        self.current(workflow_id).filter(Run::is_running)
    }

    fn has_deadline(&self) -> bool {
        self.shell
            .workflow_ids()
            .iter()
            .any(|workflow_id| self.wakes_at(workflow_id).is_some())
    }
}
