//! Finds the clients that write to Temporal without passing through this cluster, before and after the cutover.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_base::members::{Responses, ask_members, name_nodes};
use bristlecone_machine::time::{NANOS_PER_MS, duration_nanos, nanos, timestamp};
use bristlecone_proto::EntityKind;
use bristlecone_proto::migration::{AskGateway, GatewayReply, Migration, Phase, finding};
use bristlecone_proto::node::{request, response};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryReverseRequest, GetWorkflowExecutionHistoryReverseResponse,
};
use bristlecone_storage::runtime::UnixNanos;
use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use super::report::{Activity, LIST_MAX, found, shortened, time_of};
use super::session::{LAG_NANOS_MAX, Session};
use super::sweep::{PAUSE_FACTOR, PAUSE_MIN};
use super::{Error, RETRY, Result, Writer};
use crate::source::{self, Listed, Listing};

/// The most writes that wait to be checked. A direct writer among more will be seen again.
const SUSPECTS_MAX: usize = 10_000;
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may be silent before the suspects are judged without it.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A node may have forwarded a call this long after it was last heard, and a source's clock may be this far ahead.
const SLACK_NANOS: i64 = 1_000 * NANOS_PER_MS;
/// The batches at the end of a history in which a write after the cutover is looked for.
const TAIL_BATCHES: i32 = 8;

/// An event that a client caused.
#[derive(Debug)]
pub(super) struct Suspect {
    identity: String,
    workflow_id: String,
    event_type: EventType,
    time: UnixNanos,
    is_late: bool,
}

impl Session<'_> {
    /// Remembers an event for [`Self::confirm_writers`], if a client caused it during the migration. An event that
    /// `is_late` is direct even if a gateway has forwarded an equal call.
    pub fn suspect(&self, workflow_id: &str, event: &HistoryEvent, is_late: bool) {
        let (time, event_type) = (event.event_time.as_ref().map_or(0, nanos), event.event_type());
        let Some(identity) = source::client_identity(event).filter(|_| time > self.started()) else { return };
        let mut board = self.board.lock();
        if board.suspects.len() < SUSPECTS_MAX {
            let suspect = Suspect {
                identity: shortened(identity),
                workflow_id: shortened(workflow_id),
                event_type,
                time,
                is_late,
            };
            let writer = Writer { namespace_id: &self.id, workflow_id, identity }.of_event(event);
            if board.suspects.get(&writer).is_none_or(|known| known.time < time) {
                board.suspects.insert(writer, suspect);
            }
        }
    }

    /// Reports the suspects for which no node has forwarded a call. Fails, and keeps them all, if a node that may
    /// still be running has not responded.
    pub async fn confirm_writers(&self) -> Result<()> {
        let writers: Vec<[u64; 2]> = self.board.lock().suspects.keys().copied().collect();
        if writers.is_empty() {
            return Ok(());
        }
        let ask = AskGateway { namespace_id: self.id.clone(), writers: writers.concat(), ..AskGateway::default() };
        let Responses { by_node, silent } = self.ask_gateways(ask, ASK_TIMEOUT).await;
        let peers = self.ctx.router.peers();
        let running: BTreeSet<u64> =
            silent.iter().copied().filter(|node| peers.heard_within(*node, SILENCE_MAX)).collect();
        if !running.is_empty() {
            return Err(Error::Failed(format!(
                "{} did not report the calls forwarded to Temporal",
                name_nodes(&running)
            )));
        }
        let forwarded: BTreeSet<u64> = by_node.values().flat_map(|reply| &reply.writers).copied().collect();
        let remembered = by_node.values().map(|reply| Some(Duration::from_millis(reply.memory_ms)));
        let silences = silent.iter().map(|node| peers.last_heard(*node).map(|time| time.elapsed()));
        let (now, mut known_since) = (self.ctx.clock.wall(), 0);
        for unknown_until in remembered.chain(silences) {
            let age = unknown_until.and_then(|age| i64::try_from(age.as_nanos()).ok()).unwrap_or(i64::MAX);
            known_since = now.saturating_sub(age).saturating_add(SLACK_NANOS).max(known_since);
        }
        let mut board = self.board.lock();
        for writer in writers {
            let is_forwarded = writer.iter().any(|fingerprint| forwarded.contains(fingerprint));
            let is_direct = |it: &Suspect| it.is_late || (it.time > known_since && !is_forwarded);
            let Some(it) = board.suspects.remove(&writer).filter(is_direct) else { continue };
            let (event, time) = (it.event_type, timestamp(it.time));
            let message = format!("wrote to Temporal directly at {time} ({event:?} in workflow {})", it.workflow_id);
            let subject = if it.identity.is_empty() {
                "a client without an identity".into()
            } else {
                format!("client {}", it.identity)
            };
            board.writers.push(found(finding::Kind::DirectWriter, &subject, &message, Some(it.time)));
        }
        board.writers.sort_by_key(|writer| std::cmp::Reverse(time_of(writer)));
        let mut subjects = BTreeSet::new();
        board.writers.retain(|writer| subjects.len() < LIST_MAX && subjects.insert(writer.subject.clone()));
        Ok(())
    }

    /// Like [`Self::confirm_writers`], but waits for a node that is slow or has just failed.
    pub async fn confirm_all_writers(&self) -> Result<()> {
        RETRY.with_time_limit(3 * SILENCE_MAX).begin().run(|| self.confirm_writers(), |_| true).await
    }

    /// Asks all members about their forwarded calls.
    pub async fn ask_gateways(&self, ask: AskGateway, timeout: Duration) -> Responses<GatewayReply> {
        let members: Vec<u64> = self.ctx.meta.view().present_nodes().collect();
        let deadline = Instant::now() + timeout;
        ask_members(members, |node_id| self.ask_gateway(node_id, ask.clone(), deadline)).await
    }

    async fn ask_gateway(&self, node_id: u64, ask: AskGateway, deadline: Instant) -> Option<GatewayReply> {
        let peers = self.ctx.router.peers();
        if node_id == self.ctx.router.node_id() {
            return Some(self.ctx.meta.serve_gateway(ask, deadline).await);
        }
        if peers.heard_lately(node_id)
            && let Ok(Some(response::Kind::Gateway(reply))) =
                peers.ask(node_id, request::Kind::AskGateway(ask), deadline).await
        {
            return Some(reply);
        }
        None
    }

    /// Looks for writes that this cluster lacks until the time to watch has passed, and then ends the migration.
    pub async fn watch(&self, migration: &Migration) -> Result<()> {
        let committed = migration.changed.as_ref().map_or(0, nanos);
        let watch = duration_nanos(migration.cutover.as_ref().and_then(|cutover| cutover.watch.as_ref()));
        let left = committed.saturating_add(watch).saturating_sub(self.ctx.clock.wall());
        let end = Instant::now() + Duration::from_nanos(u64::try_from(left).unwrap_or(0));
        self.board.lock().progress.backlog = 0;
        loop {
            let began = Instant::now();
            // The operator may have shut Temporal down, which must not keep the migration from ending.
            self.note(Activity::Sweep, self.find_lost_writes(committed).await.as_ref().err());
            if began >= end {
                break;
            }
            sleep_until(end.min(Instant::now() + (began.elapsed() * PAUSE_FACTOR).max(PAUSE_MIN))).await;
        }
        self.note(Activity::Sweep, None);
        self.confirm_all_writers().await?;
        self.report().await?;
        self.advance(migration.attempt, Phase::Watching, Phase::Completed, String::new()).await
    }

    /// A direct write is lost if it came after the run was last copied, which may have been well before the commit.
    async fn find_lost_writes(&self, committed: UnixNanos) -> Result<()> {
        for listing in [Listing::Open, Listing::ClosedSince(timestamp(committed.saturating_sub(LAG_NANOS_MAX)))] {
            let mut token = Some(Bytes::new());
            while let Some(position) = token {
                let (runs, next) = self.listed(listing, position).await?;
                let reads = stream::iter(runs).map(|run| self.find_lost_write(run, committed));
                reads.buffer_unordered(self.concurrency()).try_collect::<()>().await?;
                token = next;
            }
        }
        Ok(())
    }

    async fn find_lost_write(&self, run: Listed, committed: UnixNanos) -> Result<()> {
        let entity = self.entity(EntityKind::Workflow, &run.workflow_id);
        let ours = self.inspect(&entity, &run.run_id).await?;
        let closed_before = run.close_time.is_some_and(|time| nanos(&time) < committed);
        if closed_before && !ours.is_open && ours.next_event_id == run.history_length + 1 {
            return Ok(());
        }
        let request = GetWorkflowExecutionHistoryReverseRequest {
            namespace: self.name.clone(),
            execution: Some(WorkflowExecution { workflow_id: run.workflow_id.clone(), run_id: run.run_id.clone() }),
            maximum_page_size: TAIL_BATCHES,
            ..GetWorkflowExecutionHistoryReverseRequest::default()
        };
        let source = self.source().await?;
        let read = source.client().workflow("GetWorkflowExecutionHistoryReverse", &request).await;
        let response: GetWorkflowExecutionHistoryReverseResponse = match read {
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            read => read?,
        };
        let mut events = response.history.unwrap_or_default().events;
        events.retain(|event| source::client_identity(event).is_some());
        // The newest comes first. If the copy has an event, it has the earlier ones.
        for event in events {
            let (id, time) = (event.event_id, event.event_time.as_ref().map_or(0, nanos));
            if time <= self.started() {
                break;
            }
            if id < ours.next_event_id {
                let own = self.events(&entity, &run.run_id, id, id + 1).await?;
                if own.first().is_some_and(|own| own.event_time == event.event_time) {
                    break;
                }
            }
            self.suspect(&run.workflow_id, &event, time > committed.saturating_add(SLACK_NANOS));
        }
        Ok(())
    }
}
