//! Reads a run's history page by page, for `GetWorkflowExecutionHistory` and its reverse form. In this file, a *batch*
//! is an event batch: the events that are stored together in one row.
//!
//! # Contract
//! | Request | Run state | Response |
//! |---|---|---|
//! | All events | Any | The next page, with a token if there are more |
//! | All events, long poll | Open, fully read | New events as they arrive, or none after 20 s; always a token |
//! | Close event | Closed | That event |
//! | Close event | Open | That event once the run closes, or nothing after 20 s |
//! | Close event, long poll | Open | The same, with a token if there is no event |
//! | Close event, with a token but no long poll | Open | Nothing |
//!
//! If a worker holds a workflow task, the task's started event is persisted before a request for all events gets its
//! response. The last page of an open run also includes virtual events, which are events that are not persisted yet.
//! Long polls never get virtual events, because the client would receive them again later, possibly changed.
//!
//! Stored batches are passed through without decoding. An encoded `History` is a sequence of encoded events, so
//! concatenating encoded histories yields one history with all their events.
//!
//! The page tokens that workers receive with their tasks have `running: false`. A read with such a token stops at the
//! last event and the virtual events that the token records, regardless of what has happened to the run since. Each
//! further page restarts the timeout of the worker's task, so that a long history can be replayed.
//!
//! Unless a page size is requested or configured, a worker's pages, and those of a history above Temporal's default
//! limit, are filled by size instead of holding 256 events.

mod legacy_close;

use std::future::Future;
use std::time::Duration;

use bristlecone_base::memory;
use bristlecone_base::token::{BadToken, Tokens};
use bristlecone_config::Settings;
use bristlecone_engine::routing::EventOrder;
use bristlecone_proto::entity::{EntityId, HistoryEnd, HistoryHead, HistoryPageToken, TaskPaging};
use bristlecone_proto::node::EventPage;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::{DataBlob, WorkflowExecution};
use bristlecone_proto::temporal::api::enums::v1::{EncodingType, HistoryEventFilterType};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::nexus::v1::PropagatedSerializationContext;
use bristlecone_proto::{Message, impl_message};
use bytes::Bytes;
use tokio::time::Instant;

use super::{Call, Frontend, Result, errors};

/// Maximum number of events per page. A page always has at least one whole event batch, even if that is larger.
const PAGE_EVENTS_MAX: u32 = 256;
/// Maximum number of events in a page that is filled by size. It bounds the memory that a client needs to decode the
/// page.
const SIZED_PAGE_EVENTS_MAX: u32 = 16_384;
/// Temporal's default limit for the events of a history.
const LONG_HISTORY_EVENTS: i64 = 51_200;

/// Has the wire format of `GetWorkflowExecutionHistoryResponse` and `GetWorkflowExecutionHistoryReverseResponse`, but
/// holds events that are already encoded.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HistoryResponse {
    /// An encoded `temporal.api.history.v1.History`. Always set, even if it is empty.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub history: Option<Bytes>,
    /// Holds the batches instead of `history` if `frontend.sendRawWorkflowHistory` is set. Unused when reading
    /// backward.
    #[prost(message, repeated, tag = "2")]
    pub raw_history: Vec<DataBlob>,
    /// The token for the next page. Empty after the last page.
    #[prost(bytes = "bytes", tag = "3")]
    pub next_page_token: Bytes,
    /// Whether the events come from the archive. Unused when reading backward.
    #[prost(bool, tag = "4")]
    pub archived: bool,
    /// The Nexus operation whose handler started the run. Set on the first page and with the close event, and unused
    /// when reading backward.
    #[prost(message, optional, boxed, tag = "5")]
    pub serialization_context: Option<Box<PropagatedSerializationContext>>,
}

impl_message!(HistoryResponse);

impl HistoryResponse {
    /// Returns a page without events.
    pub(super) fn empty(next_page_token: Bytes) -> Self {
        Self {
            history: Some(Bytes::new()),
            next_page_token,
            ..Self::default()
        }
    }
}

/// A source of history events.
pub(super) trait HistorySource: Sync {
    /// Returns the end of a run's history. With `wait_after`, first waits until the history grows past that event id,
    /// the run closes, or `deadline` passes.
    fn end(
        &self,
        entity: &EntityId,
        head: HistoryHead,
        wait_after: Option<i64>,
        deadline: Instant,
    ) -> impl Future<Output = Result<HistoryEnd>> + Send;

    /// Returns whole batches from the range `[token.next_event_id, token.end_event_id)`.
    fn events(
        &self,
        entity: &EntityId,
        token: &HistoryPageToken,
        events_max: u32,
        order: EventOrder,
        deadline: Instant,
    ) -> impl Future<Output = Result<EventPage>> + Send;

    /// Returns the run's close time if the events come from an archive.
    fn archived_close_time(&self) -> Option<i64> {
        None
    }
}

/// A validated request for a page of history.
#[derive(Clone)]
pub(super) struct HistoryRead {
    pub entity: EntityId,
    pub execution: WorkflowExecution,
    pub page_events: u32,
    /// The request's page token. `None` for the first page.
    pub token: Option<HistoryPageToken>,
    pub filter: HistoryEventFilterType,
    pub wait: bool,
    /// Maximum duration of a long poll.
    pub wait_max: Duration,
    /// Whether reading forward returns encoded batches.
    pub raw: bool,
    /// Whether the caller wants `NOT_FOUND` rather than an archived history.
    pub skip_archival: bool,
}

/// The encoded events of a page, and the position of the next page.
struct Page {
    batches: Vec<Bytes>,
    next: Option<HistoryPageToken>,
}

impl HistoryRead {
    /// Verifies the page token and applies the defaults. `execution` must already be validated.
    pub fn begin(
        entity: EntityId,
        mut execution: WorkflowExecution,
        page_size: i32,
        token: &[u8],
        (tokens, settings): (&Tokens, &Settings),
    ) -> Result<Self> {
        let mut token = if token.is_empty() {
            None
        } else {
            Some(open(&entity, &execution.run_id, token, tokens)?)
        };
        if let Some(first) = token
            .take_if(|token| is_first_page(token))
            .filter(|first| !first.run_id.is_empty())
        {
            execution.run_id = first.run_id;
        }
        let requested = u32::try_from(page_size).ok().filter(|size| *size > 0);
        let mut page_events = requested
            .unwrap_or(settings.frontend.history_page_default)
            .clamp(1, PAGE_EVENTS_MAX);
        let is_long = token
            .as_ref()
            .is_some_and(|token| token.is_for_worker || token.end_event_id > LONG_HISTORY_EVENTS);
        if is_long && requested.is_none() && page_events == PAGE_EVENTS_MAX {
            page_events = SIZED_PAGE_EVENTS_MAX;
        }
        Ok(Self {
            entity,
            execution,
            page_events,
            token,
            filter: HistoryEventFilterType::AllEvent,
            wait: false,
            wait_max: Duration::from_millis(settings.frontend.history_wait_ms.unsigned_abs()),
            raw: settings.frontend.raw_history,
            skip_archival: false,
        })
    }

    /// Returns the id of the run being read. It is empty for the first page of the current run.
    pub fn run_id(&self) -> &str {
        self.token
            .as_ref()
            .map_or(&self.execution.run_id, |token| &token.run_id)
    }

    /// Reads a page in either order.
    pub async fn page(
        self,
        order: EventOrder,
        source: &impl HistorySource,
        call: &Call,
        tokens: &Tokens,
    ) -> Result<HistoryResponse> {
        match order {
            EventOrder::OldestFirst => self.forward(source, call, tokens).await,
            EventOrder::NewestFirst => self.backward(source, call, tokens).await,
        }
    }

    /// Reads a page, oldest event first.
    pub async fn forward(self, source: &impl HistorySource, call: &Call, tokens: &Tokens) -> Result<HistoryResponse> {
        // The console never gets raw event batches, because a browser cannot decode them.
        let raw = self.raw && !call.is_console();
        let mut serialization_context = None;
        let page = match self.filter {
            HistoryEventFilterType::CloseEvent => self.close_event(source, call, &mut serialization_context).await?,
            HistoryEventFilterType::Unspecified | HistoryEventFilterType::AllEvent => {
                self.all_events(source, call, &mut serialization_context).await?
            }
        };
        let archived = source.archived_close_time().is_some();
        Ok(HistoryResponse {
            archived,
            serialization_context,
            ..seal(page, raw, source, tokens)
        })
    }

    /// Reads a page, newest event first.
    pub async fn backward(self, source: &impl HistorySource, call: &Call, tokens: &Tokens) -> Result<HistoryResponse> {
        let mut token = match self.token {
            Some(token) => token,
            None => {
                let head = HistoryHead {
                    with_start: true,
                    ..head(&self.execution)
                };
                let end = source.end(&self.entity, head, None, call.work_deadline()).await?;
                token_at(&self.entity, &end, 1)
            }
        };
        let page = source
            .events(
                &self.entity,
                &token,
                self.page_events,
                EventOrder::NewestFirst,
                call.work_deadline(),
            )
            .await?;
        let mut batches = Vec::new();
        for batch in page.batches {
            batches.push(rewrite(batch, |events| events.into_iter().rev().collect())?);
        }
        token.end_event_id = page.next_event_id;
        let next = (page.next_event_id > token.next_event_id).then_some(token);
        Ok(seal(Page { batches, next }, false, source, tokens))
    }

    async fn all_events(
        self,
        source: &impl HistorySource,
        call: &Call,
        context: &mut Option<Box<PropagatedSerializationContext>>,
    ) -> Result<Page> {
        let with_virtual = call.wants_virtual_events() && !self.wait;
        let mut virtual_events = None;
        let mut token = match self.token {
            Some(token) => token,
            None => {
                let head = HistoryHead {
                    with_start: true,
                    with_virtual_events: with_virtual,
                    ..head(&self.execution)
                };
                let end = source.end(&self.entity, head, None, call.work_deadline()).await?;
                let token = token_at(&self.entity, &end, 1);
                virtual_events = Some(end.virtual_events);
                *context = end.serialization_context;
                token
            }
        };
        if token.next_event_id >= token.end_event_id && token.running && self.wait {
            let known = token.end_event_id;
            let end = source
                .end(
                    &self.entity,
                    head_of(&token),
                    Some(known),
                    call.wait_until(self.wait_max),
                )
                .await?;
            token.end_event_id = end.next_event_id.max(known);
            token.running = end.running;
        }
        if token.next_event_id >= token.end_event_id {
            let next = token.running.then_some(token);
            return Ok(Page {
                batches: Vec::new(),
                next,
            });
        }
        let page = source
            .events(
                &self.entity,
                &token,
                self.page_events,
                EventOrder::OldestFirst,
                call.work_deadline(),
            )
            .await?;
        let mut batches = page.batches;
        if page.next_event_id != 0 && page.next_event_id < token.end_event_id {
            token.next_event_id = page.next_event_id;
            if token.task_started_time.is_some() {
                let paging = TaskPaging {
                    task_started_time: token.task_started_time,
                    next_event_id: page.next_event_id,
                };
                let head = HistoryHead {
                    paging: Some(paging),
                    ..head_of(&token)
                };
                // Restart the timeout of the worker's task. If this fails, the task only keeps its earlier deadline.
                drop(source.end(&self.entity, head, None, call.work_deadline()).await);
            }
            return Ok(Page {
                batches,
                next: Some(token),
            });
        }
        token.next_event_id = token.end_event_id;
        append(&mut batches, std::mem::take(&mut token.virtual_events));
        if with_virtual && token.running {
            let events = match virtual_events {
                Some(events) => events,
                None => {
                    let head = HistoryHead {
                        with_start: true,
                        with_virtual_events: true,
                        ..head_of(&token)
                    };
                    let end = source.end(&self.entity, head, None, call.work_deadline()).await?;
                    if end.next_event_id > token.end_event_id {
                        // More events were written while the client was paging, so this is not the last page after all.
                        token.end_event_id = end.next_event_id;
                        token.running = end.running;
                        return Ok(Page {
                            batches,
                            next: Some(token),
                        });
                    }
                    end.virtual_events
                }
            };
            append(&mut batches, events);
        }
        let next = (self.wait && token.running).then_some(token);
        Ok(Page { batches, next })
    }

    async fn close_event(
        self,
        source: &impl HistorySource,
        call: &Call,
        context: &mut Option<Box<PropagatedSerializationContext>>,
    ) -> Result<Page> {
        let mut head = self.token.as_ref().map_or_else(|| head(&self.execution), head_of);
        if let Some(execution) = head.execution.as_mut().filter(|execution| execution.run_id.is_empty()) {
            // Pin the current run, in case another run replaces it during the wait.
            let current = HistoryHead {
                execution: Some(execution.clone()),
                ..HistoryHead::default()
            };
            execution.run_id = source
                .end(&self.entity, current, None, call.work_deadline())
                .await?
                .run_id;
            call.progress.note_run(&execution.run_id);
        }
        // No history grows past `i64::MAX`, so this wait ends only when the run closes or the time is up.
        let end = if self.wait || self.token.is_none() {
            source
                .end(&self.entity, head, Some(i64::MAX), call.wait_until(self.wait_max))
                .await?
        } else {
            source.end(&self.entity, head, None, call.work_deadline()).await?
        };
        let token = token_at(&self.entity, &end, end.last_batch_id);
        *context = end.serialization_context;
        if end.running {
            return Ok(Page {
                batches: Vec::new(),
                next: self.wait.then_some(token),
            });
        }
        let last = if end.last_batch.is_empty() {
            let page = source
                .events(
                    &self.entity,
                    &token,
                    PAGE_EVENTS_MAX,
                    EventOrder::OldestFirst,
                    call.work_deadline(),
                )
                .await?;
            page.batches.into_iter().next_back().ok_or_else(corrupt_history)?
        } else {
            end.last_batch
        };
        if self.raw {
            // Like Temporal 1.31, return the whole batch. Clients use its last event.
            return Ok(Page {
                batches: vec![last],
                next: None,
            });
        }
        let adapt = |event| {
            if call.follows_runs {
                event
            } else {
                legacy_close::as_continue_as_new(event)
            }
        };
        let close = rewrite(last, |mut events| events.pop().into_iter().map(adapt).collect())?;
        Ok(Page {
            batches: vec![close],
            next: None,
        })
    }
}

impl Frontend {
    /// Returns a token that asks for the first page, for a long poll that has read nothing. The run id may be empty.
    pub(super) fn first_page_token(&self, namespace: &str, execution: WorkflowExecution) -> Bytes {
        let WorkflowExecution { workflow_id, run_id } = execution;
        let namespace_id = self
            .meta()
            .namespace(namespace)
            .map_or_default(|entry| entry.record.id.clone());
        let empty = HistoryPageToken {
            next_event_id: 1,
            end_event_id: 1,
            running: true,
            ..Default::default()
        };
        self.tokens().seal(&HistoryPageToken {
            namespace_id,
            workflow_id,
            run_id,
            ..empty
        })
    }
}

impl HistorySource for Frontend {
    async fn end(
        &self,
        entity: &EntityId,
        head: HistoryHead,
        wait_after: Option<i64>,
        deadline: Instant,
    ) -> Result<HistoryEnd> {
        let waiting = self.history().history_end(entity, head.clone(), wait_after, deadline);
        let ended = tokio::select! {
            biased;
            ended = self.unless_draining(waiting) => ended,
            () = self.health().clients_sent_away(), if wait_after.is_some() => None,
        };
        match ended {
            Some(end) => end,
            None => self.history().history_end(entity, head, None, deadline).await,
        }
    }

    async fn events(
        &self,
        entity: &EntityId,
        token: &HistoryPageToken,
        events_max: u32,
        order: EventOrder,
        deadline: Instant,
    ) -> Result<EventPage> {
        let first = token.next_event_id;
        let end = token.end_event_id;
        self.history()
            .read_events(entity, &token.run_id, first, end, events_max, order, deadline)
            .await
    }
}

/// Returns whether this is a [`Frontend::first_page_token`]. Its `end_event_id` is 1, which no other token can have,
/// because every history has at least one event.
pub(super) fn is_first_page(token: &HistoryPageToken) -> bool {
    token.end_event_id == 1
}

/// Replaces a token from before a restore with one for this cluster, if the read does not depend on the token's
/// position: it waits for the close event, or has not begun. Returns `None` for any other token.
pub(super) fn restarted_token(token: &[u8], filter: HistoryEventFilterType, tokens: &Tokens) -> Option<Bytes> {
    if token.is_empty() || tokens.open::<HistoryPageToken>(token).is_ok() {
        return None;
    }
    let token: HistoryPageToken = tokens.open_on_any_timeline(token).ok()?;
    (filter == HistoryEventFilterType::CloseEvent || is_first_page(&token)).then(|| tokens.seal(&token))
}

fn open(entity: &EntityId, run_id: &str, token: &[u8], tokens: &Tokens) -> Result<HistoryPageToken> {
    let token: HistoryPageToken = tokens.open(token).map_err(|BadToken| errors::bad_history_token())?;
    // The node that made a token for the first page may have known neither the namespace id nor the run id, so an empty
    // id in such a token matches any id.
    let differs = |id: &str, expected: &str| id != expected && !(id.is_empty() && is_first_page(&token));
    if differs(&token.namespace_id, &entity.namespace_id) || token.workflow_id != entity.encoded_id {
        return Err(errors::bad_history_token());
    }
    if !run_id.is_empty() && differs(&token.run_id, run_id) {
        return Err(reply::invalid_argument(
            "RunId in the request does not match the NextPageToken.",
        ));
    }
    Ok(token)
}

fn seal(page: Page, raw: bool, source: &impl HistorySource, tokens: &Tokens) -> HistoryResponse {
    let next = page.next.map(|token| HistoryPageToken {
        archived_close_time: source.archived_close_time(),
        ..token
    });
    let next_page_token = next.map_or_default(|token| tokens.seal(&token));
    let blob = |data| DataBlob {
        encoding_type: EncodingType::Proto3.into(),
        data,
    };
    let (history, raw_history) = match raw {
        true => (Bytes::new(), page.batches.into_iter().map(blob).collect()),
        false => (page.batches.concat().into(), Vec::new()),
    };
    HistoryResponse {
        history: Some(history),
        raw_history,
        next_page_token,
        ..HistoryResponse::default()
    }
}

fn head(execution: &WorkflowExecution) -> HistoryHead {
    HistoryHead {
        execution: Some(execution.clone()),
        ..HistoryHead::default()
    }
}

fn head_of(token: &HistoryPageToken) -> HistoryHead {
    let run = WorkflowExecution {
        workflow_id: token.workflow_id.clone(),
        run_id: token.run_id.clone(),
    };
    HistoryHead {
        execution: Some(run),
        ..HistoryHead::default()
    }
}

fn token_at(entity: &EntityId, end: &HistoryEnd, next_event_id: i64) -> HistoryPageToken {
    HistoryPageToken {
        run_id: end.run_id.clone(),
        next_event_id,
        end_event_id: end.next_event_id,
        running: end.running,
        namespace_id: entity.namespace_id.clone(),
        workflow_id: entity.encoded_id.clone(),
        ..HistoryPageToken::default()
    }
}

fn append(batches: &mut Vec<Bytes>, events: Vec<HistoryEvent>) {
    if !events.is_empty() {
        batches.push(encode(events));
    }
}

/// Decodes a batch, changes its events, and encodes them again. The decoded events can take 40 times the memory of the
/// batch, so they are charged to the call first.
fn rewrite(batch: Bytes, change: impl FnOnce(Vec<HistoryEvent>) -> Vec<HistoryEvent>) -> Result<Bytes> {
    // The batch itself is charged already, and the events share its payloads.
    let _decoded = memory::scratch(memory::weigh_encoded::<History>(&batch).saturating_sub(batch.len()))?;
    let history = History::decode(batch).map_err(|_| corrupt_history())?;
    Ok(encode(change(history.events)))
}

fn encode(events: Vec<HistoryEvent>) -> Bytes {
    History { events }.encode_to_vec().into()
}

/// Returns the error for a batch that is missing or does not decode.
pub(super) fn corrupt_history() -> bristlecone_proto::entity::Rejection {
    reply::plain(
        reply::code::DATA_LOSS,
        "a batch of the workflow's history cannot be read",
    )
}

#[cfg(test)]
mod tests;
