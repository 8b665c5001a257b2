//! Copies the world's workflows to a second shell while they run, and then lets them continue there.

use bristlecone_machine::Run;
use bristlecone_proto::entity::{Import, ImportProgress, ImportRun, InspectImport, import, input, reply};
use bristlecone_proto::record;

use super::World;
use crate::shell::store::Store;
use crate::shell::{Shell, of};

impl World {
    /// Returns the shell to copy to.
    pub fn destination(&self) -> Shell {
        self.shell.another_cluster()
    }

    /// Updates all copies, with one input for each batch if `is_chunked`, and compares them with their source.
    pub fn copy_to(&self, copy: &mut Shell, is_chunked: bool) {
        copy.now = self.shell.now;
        for workflow_id in self.shell.workflow_ids() {
            let source = self.shell.with_all_runs(&workflow_id).expect("a listed entity");
            let copied = copy.store(&workflow_id).map_or_default(Store::run_ids);
            for run_id in copied.into_iter().filter(|run_id| !source.runs.contains_key(run_id)) {
                import(copy, &workflow_id, import::Kind::Remove(run_id));
            }
            let current = source.current().map(|run| &run.id);
            for run_id in source
                .runs
                .keys()
                .filter(|run_id| Some(*run_id) != current)
                .chain(current)
            {
                let inspect = input::Kind::InspectImport(InspectImport { run_id: run_id.clone() });
                let from = progress(copy, &workflow_id, inspect).next_event_id;
                let mut run = self.shell.export(&workflow_id, run_id, from);
                while is_chunked && run.batches.len() > 1 {
                    let batches = vec![run.batches.remove(0)];
                    let part = ImportRun {
                        run_id: run_id.clone(),
                        batches,
                        ..ImportRun::default()
                    };
                    import(copy, &workflow_id, import::Kind::Run(part.into()));
                }
                import(copy, &workflow_id, import::Kind::Run(run.into()));
                let histories = [&self.shell, &*copy].map(|shell| Some(shell.store(&workflow_id)?.batches(run_id)));
                assert_eq!(histories[0], histories[1], "the history of {run_id}");
                let entity = copy.with_all_runs(&workflow_id).expect("the copied entity");
                assert_same(
                    source.runs.get(run_id).expect("the run"),
                    entity.runs.get(run_id).expect("its copy"),
                );
                assert!(
                    entity.sends.is_empty() && entity.due_callbacks.is_empty(),
                    "a copy sends something"
                );
            }
            let entity = copy.with_all_runs(&workflow_id);
            assert!(current.is_none() || current == entity.as_ref().and_then(|entity| Some(&entity.current()?.id)));
        }
    }

    /// Moves to the copy, unless a message cannot be delivered first.
    pub fn cut_over(&mut self, mut copy: Shell) {
        for _ in 0..20 {
            for (sender, sequence, target) in self.deliverable() {
                self.exchange(&sender, sequence, &target);
            }
        }
        if self.shell.outbox().is_empty() {
            self.copy_to(&mut copy, false);
            self.shell = copy;
            self.replies.clear();
            self.closed.clear();
            for workflow_id in self.shell.workflow_ids() {
                assert!(
                    self.current(&workflow_id).is_none_or(|run| !run.head.is_unsettled),
                    "{workflow_id}"
                );
            }
        }
    }
}

/// Sends an import twice, as its sender does after an unknown outcome.
fn import(copy: &mut Shell, workflow_id: &str, kind: import::Kind) {
    let import = input::Kind::Import(
        Import {
            id: 1,
            is_copy: true,
            marker_counter: 0,
            kind: Some(kind),
        }
        .into(),
    );
    assert_eq!(
        progress(copy, workflow_id, import.clone()),
        progress(copy, workflow_id, import)
    );
}

fn progress(copy: &mut Shell, workflow_id: &str, kind: input::Kind) -> ImportProgress {
    match copy.send(workflow_id, of(kind.clone())).reply.kind {
        Some(reply::Kind::Imported(progress)) => *progress,
        other => panic!("{other:?} to {kind:?}"),
    }
}

/// Compares the state that is not in the history. The shell checks the rest against that.
fn assert_same(source: &Run, copy: &Run) {
    let buffered = |run: &Run| run.buffered.iter().map(|(_, event)| event.clone()).collect::<Vec<_>>();
    assert_eq!(buffered(source), buffered(copy));
    let origin = |run: &Run| {
        (
            run.head.transitions,
            run.head.request_ids.clone(),
            run.head.reset_run_id.clone(),
        )
    };
    assert_eq!(origin(source), origin(copy));
    assert!(
        source
            .signal_requests
            .iter()
            .all(|(id, _)| copy.signal_requests.contains(id) || copy.has_cold_rows())
    );
    if !source.is_running() {
        return;
    }
    let task = |run: &Run| {
        let task = run.head.workflow_task.clone()?;
        Some((task.scheduled_event_id, task.attempt, task.started_event))
    };
    assert_eq!(task(source), task(copy));
    let activities = |run: &Run| {
        let moved = |activity: &record::Activity| record::Activity {
            offered: false,
            stamp: 0,
            permit: None,
            imported_start: None,
            ..activity.clone()
        };
        run.activities
            .iter()
            .map(|(_, activity)| moved(activity))
            .collect::<Vec<_>>()
    };
    assert_eq!(activities(source), activities(copy));
}
