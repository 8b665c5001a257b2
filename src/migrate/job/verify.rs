//! Compares the history of every copied run with its original, and marks it dirty if they differ.

use bristlecone_engine::routing::EventOrder;
use bristlecone_proto::entity::{EntityId, ImportProgress};
use bristlecone_proto::migration::{Verification, finding};
use bristlecone_proto::node::migration_change::Kind;
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::{EntityKind, Message};
use bytes::Bytes;
use futures::stream::{self, StreamExt};

use super::copier::{Urgency, subject};
use super::report::{LIST_MAX, new_finding};
use super::session::Session;
use super::sweep::Copies;
use super::{Error, Result, call_deadline};
use crate::source::Run;

const PAGE_EVENTS: u32 = 1_000;

/// How a copy compares with its original.
#[derive(Debug)]
enum Verdict {
    Equal,
    Behind,
    Different { subject: String, message: String },
}

impl Session<'_> {
    /// Runs the verification with this number, and records its result. It must follow a sweep, after which each of
    /// Temporal's runs is copied or has a dirty marker.
    pub async fn verify(&self, attempt: u64, number: u64) {
        self.retry_forever(|| self.pass(Urgency::Urgent)).await;
        let refused = self.progress.lock().refused.len() as u64;
        let mut result = Verification { number, runs_different: refused, ..Verification::default() };
        let (mut differences, mut after) = (Vec::new(), Some(Bytes::new()));
        while let Some(position) = after {
            let (runs, next) = self.retry_forever(|| self.copies(Copies::Runs, position.clone())).await;
            let verdicts = stream::iter(runs).map(|run| self.verify_run(run));
            for verdict in verdicts.buffer_unordered(self.concurrency()).collect::<Vec<_>>().await {
                match verdict {
                    Verdict::Equal => result.runs_equal += 1,
                    Verdict::Behind => result.runs_behind += 1,
                    Verdict::Different { subject, message } => {
                        result.runs_different += 1;
                        differences.push(new_finding(finding::Kind::Difference, &subject, &message, None));
                    }
                }
            }
            differences.truncate(LIST_MAX);
            after = next;
        }
        self.progress.lock().differences = differences;
        self.retry_forever(|| self.report()).await;
        self.retry_forever(|| self.change(attempt, Kind::Verified(result.clone()))).await;
    }

    async fn verify_run(&self, run: Visibility) -> Verdict {
        let entity = self.entity(EntityKind::Workflow, &run.workflow_id);
        let attempt = || async {
            match self.compare(&entity, &run.run_id).await {
                Err(Error::Refused { subject, message }) => Ok(Verdict::Different { subject, message }),
                outcome => outcome,
            }
        };
        self.retry_forever(attempt).await
    }

    /// Compares one run, and marks it dirty unless it is equal.
    async fn compare(&self, entity: &EntityId, run_id: &str) -> Result<Verdict> {
        // The copy is read first, so the original is never older.
        let copy = self.inspect(entity, run_id).await?;
        let original = self.source().await?.read_run(entity.business_id(), run_id).await?;
        let difference = match original.filter(|_| copy.exists) {
            Some(original) => match self.first_difference(entity, &original, &copy).await? {
                None if copy.next_event_id == original.next_event_id => return Ok(Verdict::Equal),
                difference => difference,
            },
            None => None,
        };
        self.mark_dirty(entity, vec![run_id.to_owned()]).await?;
        let Some(event_id) = difference else { return Ok(Verdict::Behind) };
        let counter = self.inspect(entity, run_id).await?.dirty_marker.map_or(0, |marker| marker.counter);
        self.ctx.router.remove_copy(entity, run_id, counter).await?;
        // The copier may have cleared the first marker before the removal.
        self.mark_dirty(entity, vec![run_id.to_owned()]).await?;
        let message = format!("event {event_id} of run {run_id} differed from Temporal's, so the run is copied again");
        Ok(Verdict::Different { subject: subject(entity), message })
    }

    /// Returns the id of the copy's first event that the original does not have.
    async fn first_difference(&self, entity: &EntityId, run: &Run, copy: &ImportProgress) -> Result<Option<i64>> {
        if copy.next_event_id > run.next_event_id {
            return Ok(Some(run.next_event_id));
        }
        let (source, _memory) = (self.source().await?, self.memory_for(run).await);
        let (mut history, mut ours) = (source.history(run, 1), Vec::new().into_iter());
        while let Some(batches) = history.next().await? {
            let events: Vec<HistoryEvent> = batches.into_iter().flat_map(|batch| batch.events).collect();
            for event in events {
                let id = event.event_id;
                if id >= copy.next_event_id {
                    return Ok(None);
                }
                if ours.len() == 0 {
                    ours = self.events(entity, &run.run_id, id, copy.next_event_id).await?.into_iter();
                }
                if ours.next().map(comparable) != Some(comparable(event)) {
                    return Ok(Some(id));
                }
            }
        }
        Ok(None)
    }

    /// Returns some of the copy's events in `first..end`, beginning with the first.
    pub async fn events(&self, entity: &EntityId, run_id: &str, first: i64, end: i64) -> Result<Vec<HistoryEvent>> {
        let page = self
            .ctx
            .history
            .read_events(entity, run_id, first, end, PAGE_EVENTS, EventOrder::OldestFirst, call_deadline())
            .await?;
        let mut events = Vec::new();
        for batch in page.batches {
            let batch = History::decode(batch)
                .map_err(|error| Error::Permanent(format!("the copied history of run {run_id} is corrupt: {error}")))?;
            events.extend(batch.events.into_iter().filter(|event| event.event_id >= first));
        }
        Ok(events)
    }
}

/// Clears the field that an import may fill in.
fn comparable(mut event: HistoryEvent) -> HistoryEvent {
    if let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = &mut event.attributes {
        started.workflow_id.clear();
    }
    event
}
