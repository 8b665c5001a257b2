//! Stages the new run of a reset, as the node that serves the call does.

use bristlecone_machine::abridge;
use bristlecone_proto::Message;
use bristlecone_proto::entity::{Reapply, Reset, RunHistory, Stage, StageProgress, StagedRun, input, reply};
use bristlecone_proto::record::HistoryPosition;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};

use super::{Shell, of};

impl Shell {
    /// Stages a reset with one chunk for each batch, and sends each chunk twice. Returns the input that publishes the
    /// run, or `None` if a chunk was rejected.
    pub fn stage(&mut self, workflow_id: &str, reset: &Reset) -> Option<Reset> {
        let request = reset.request.as_ref()?;
        let base = reset.runs.first()?;
        let begin = Stage {
            source_run_id: base.run_id.clone(),
            ..Stage::default()
        };
        let mut progress = self.send_chunk(workflow_id, begin.clone())?;
        let staged = Stage {
            run_id: progress.run_id.clone(),
            ..begin
        };
        let mut copied = Vec::new();
        let mut end = RunHistory::default();
        for (run, batch) in reset
            .runs
            .iter()
            .flat_map(|run| run.batches.iter().map(move |batch| (run, batch)))
        {
            let events = History::decode(batch.clone()).expect("a stored batch").events;
            let in_base_run = run.run_id == base.run_id;
            let last_id = events.last()?.event_id;
            let cursor = Some(HistoryPosition {
                run_id: run.run_id.clone(),
                event_id: last_id + 1,
            });
            let mut chunk = Stage {
                chunk: progress.chunks,
                cursor,
                ..staged.clone()
            };
            let last = HistoryEvent {
                event_id: last_id,
                event_type: events.last()?.event_type,
                ..Default::default()
            };
            let batches = vec![History { events: vec![last] }.encode_to_vec().into()];
            end = RunHistory {
                run_id: run.run_id.clone(),
                batches,
            };
            if in_base_run && events[0].event_id < request.workflow_task_finish_event_id {
                copied.extend(events.clone());
                chunk.batches = vec![History { events }];
            } else {
                let events = events
                    .into_iter()
                    .filter_map(|event| abridge(event, request, in_base_run))
                    .collect();
                chunk.reapply = Some(Reapply {
                    request: Some(request.clone()),
                    events,
                });
            }
            let Some(next) = self.send_chunk(workflow_id, chunk.clone()) else {
                self.send_chunk(
                    workflow_id,
                    Stage {
                        discard: true,
                        ..staged
                    },
                );
                return None;
            };
            assert_eq!(
                self.send_chunk(workflow_id, chunk).map(|again| again.chunks),
                Some(next.chunks)
            );
            progress = next;
        }
        copied.retain(|event| progress.pending_event_ids.contains(&event.event_id));
        let staged = StagedRun {
            run_id: progress.run_id,
            chunks: progress.chunks,
            events: copied,
        };
        Some(Reset {
            runs: vec![end],
            staged: Some(staged.into()),
            ..reset.clone()
        })
    }

    /// Discards the staged run, if there is one.
    pub fn discard_staged(&mut self, workflow_id: &str) {
        let staging = self
            .entity(workflow_id)
            .and_then(|entity| entity.record.as_ref()?.staging.clone());
        if let Some(staging) = staging {
            self.send_chunk(
                workflow_id,
                Stage {
                    run_id: staging.run_id,
                    discard: true,
                    ..Stage::default()
                },
            );
        }
    }

    fn send_chunk(&mut self, workflow_id: &str, chunk: Stage) -> Option<StageProgress> {
        let visible = |shell: &Self| {
            shell
                .store(workflow_id)
                .map(|store| (store.tasks.clone(), store.visibility.clone(), store.calls.clone()))
        };
        let before = visible(self);
        let outcome = self.send(workflow_id, of(input::Kind::Stage(chunk.into())));
        assert_eq!(visible(self), before, "a chunk has a visible effect");
        if let Some(reply::Kind::Staged(progress)) = outcome.reply.kind {
            Some(progress)
        } else {
            None
        }
    }
}
