//! Serves histories and lists from a namespace's archive, an object store with copies of its closed runs. The handlers
//! for history reads and `ListArchivedWorkflowExecutions` call it.
//!
//! # Contract
//! The archive is read only after the cluster has reported that it has no such run, so a store outage never affects a
//! run that still exists. An outage is `UNAVAILABLE` and a corrupt object is `DATA_LOSS`; neither is ever `NOT_FOUND`.
//!
//! An SDK gets an archived history only if it names the run and does not set `skip_archival`, as in Temporal. Programs
//! rely on `NOT_FOUND` for a workflow id that is not in use. The `temporal` CLI and the console always get the archived
//! history, because a person who asks for a history wants it wherever it is.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_archive as archive;
use bristlecone_archive::{Archive, History, Position, Run, Search};
use bristlecone_base::memory;
use bristlecone_base::token::ListPageToken;
use bristlecone_engine::routing::EventOrder;
use bristlecone_proto::entity::{EntityId, HistoryEnd, HistoryHead, HistoryPageToken, Rejection};
use bristlecone_proto::node::EventPage;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::errordetails::v1::NotFoundFailure;
use bristlecone_proto::temporal::api::history::v1::{self as history, history_event::Attributes};
use bristlecone_proto::{Message, Name, over_limit};
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::history::{HistoryRead, HistoryResponse, HistorySource};
use super::visibility::{self, Page};
use super::{Call, Frontend, Result, errors};

/// Page size of a list request that has none.
const PAGE_ROWS_DEFAULT: u32 = 1_000;
/// How long a search reads before it returns what it has found, with a token.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(5);

/// A kind of read.
struct Operation {
    /// The metric label.
    name: &'static str,
    /// Maximum concurrent reads of a namespace on one node. While a store hangs, they hold memory that the namespace's
    /// other calls need.
    concurrent_max: u32,
}

const HISTORY: Operation = Operation {
    name: "history",
    concurrent_max: 64,
};
const LIST: Operation = Operation {
    name: "list",
    concurrent_max: 8,
};

impl Frontend {
    /// Reads a page of a history from the cluster, or from the archive if the cluster no longer has the run.
    pub(super) async fn read_history(
        &self,
        call: &Call,
        namespace: &Namespace,
        reading: HistoryRead,
        order: EventOrder,
    ) -> Result<HistoryResponse> {
        if !self.may_read_archived_history(call, namespace, &reading) {
            return reading.page(order, self, call, self.tokens()).await;
        }
        // Boxed, so that it does not enlarge the calls that never read an archive.
        Box::pin(self.read_history_or_archive(call, namespace, reading, order)).await
    }

    /// Returns a page of the archived executions that match a visibility query.
    pub(super) async fn list_archived(
        &self,
        call: &Call,
        namespace: &Namespace,
        query: &str,
        page_size: i32,
        token: &[u8],
    ) -> Result<Page> {
        let rows_max = self.archived_page_rows(namespace, page_size)?;
        let filter = visibility::parse(call, query, namespace, self.query_time(token))?;
        memory::hold(filter.bytes())?;
        let now = filter.now;
        // With the prefix, a page token of an ordinary list is not valid for an archived list, and the reverse.
        let query_hash = xxhash_rust::xxh3::xxh3_64(format!("archived {filter}").as_bytes());
        let after = match token {
            [] => None,
            token => Some(decode_position(&self.open_page_token(namespace, query_hash, token)?)?),
        };
        let until = call.started + (time_limit(call) / 2).min(SEARCH_TIME_MAX);
        let search = Search {
            filter: Arc::new(filter),
            after,
            rows_max,
            until,
        };
        let read = async {
            let archive = self.open_archive(namespace, &namespace.visibility_archival_uri).await?;
            archive.search(search).await.map_err(rejection)
        };
        let mut page = self.within_limits(&LIST, call, namespace, read).await?;
        if let Some(restore) = &self.meta().cluster.restore {
            for hit in &mut page.hits {
                archive::mark_if_discarded(&mut hit.record, restore);
            }
        }
        let seal = |next: Position| {
            let after = encode_position(&next);
            let namespace_id = namespace.id.clone();
            self.tokens().seal(&ListPageToken {
                after,
                namespace_id,
                query_hash,
                now,
            })
        };
        let info = |hit: archive::Hit| Some(visibility::info(hit.record.visibility?, &hit.search_attributes));
        let executions = page.hits.into_iter().filter_map(info).collect();
        Ok(Page {
            executions,
            next_page_token: page.next.map_or_default(seal),
        })
    }

    fn may_read_archived_history(&self, call: &Call, namespace: &Namespace, reading: &HistoryRead) -> bool {
        !namespace.history_archival_uri.is_empty()
            && (call.is_cli() || call.is_console() || !(reading.skip_archival || reading.run_id().is_empty()))
            && self.settings_of(&namespace.name).frontend.read_archived_histories
            && !self.meta().is_clone()
    }

    async fn read_history_or_archive(
        &self,
        call: &Call,
        namespace: &Namespace,
        reading: HistoryRead,
        order: EventOrder,
    ) -> Result<HistoryResponse> {
        let close_time = reading.token.as_ref().and_then(|token| token.archived_close_time);
        if close_time.is_none() {
            match reading.clone().page(order, self, call, self.tokens()).await {
                Err(rejection) if is_missing_run(&rejection) => {}
                outcome => return outcome,
            }
        }
        let read = async {
            let archive = self.open_archive(namespace, &namespace.history_archival_uri).await?;
            let workflow_id = &reading.entity.encoded_id;
            let run_id = reading.run_id();
            let run = match close_time {
                Some(close_time) => Some(Run {
                    workflow_id: workflow_id.clone(),
                    run_id: run_id.into(),
                    close_time,
                }),
                None => archive.find_run(workflow_id, run_id).await.map_err(rejection)?,
            };
            let not_found = || reply::workflow_not_found(workflow_id, run_id);
            let history = archive
                .open_history(&run.ok_or_else(not_found)?)
                .await
                .map_err(rejection)?;
            reading
                .clone()
                .page(order, &history.ok_or_else(not_found)?, call, self.tokens())
                .await
        };
        self.within_limits(&HISTORY, call, namespace, read).await
    }

    /// Checks that the namespace's archive may be listed, and returns the size of a page.
    fn archived_page_rows(&self, namespace: &Namespace, page_size: i32) -> Result<usize> {
        let settings = self.settings_of(&namespace.name);
        let asked = u32::try_from(page_size).unwrap_or(0);
        let max = settings.frontend.archived_page_max;
        if asked > max {
            return Err(reply::invalid_argument(over_limit(
                "frontend.visibilityArchivalQueryMaxPageSize",
                format!("PageSize is larger than allowed {max}."),
            )));
        }
        if !settings.frontend.read_archived_records {
            return Err(reply::invalid_argument(
                "Cluster is not configured for reading archived visibility records.",
            ));
        }
        if namespace.visibility_archival_uri.is_empty() {
            let message = match self.archive_locations().default_uri() {
                Some(_) => "Namespace is not configured for visibility archival.",
                None => "Cluster is not configured for visibility archival.",
            };
            return Err(reply::invalid_argument(message));
        }
        if self.meta().is_clone() {
            let message = "this cluster was restored with --clone, so it uses no archive; ask the original cluster";
            return Err(reply::failed_precondition(message));
        }
        Ok(if asked == 0 { PAGE_ROWS_DEFAULT.min(max) } else { asked } as usize)
    }

    async fn open_archive(&self, namespace: &Namespace, uri: &str) -> Result<Archive> {
        let store = self.archive_locations().open(uri, &namespace.id).await;
        let archive = Archive::new(
            store.map_err(|error| rejection(error.into()))?,
            self.tasks().clone(),
            &namespace.id,
        );
        Ok(archive.with_keys(self.archive_locations().keys()))
    }

    /// Runs a read of the archive within the namespace's concurrency limit and the call's time, and counts it.
    async fn within_limits<T>(
        &self,
        operation: &Operation,
        call: &Call,
        namespace: &Namespace,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let _permit = self.acquire_archive_permit(operation.name, &namespace.name, operation.concurrent_max)?;
        let timed_out = || {
            reply::plain(
                code::UNAVAILABLE,
                "the archive's object store did not respond in time; retry",
            )
        };
        let outcome = match self
            .unless_draining(timeout_at(call.started + time_limit(call), read))
            .await
        {
            Some(outcome) => outcome.unwrap_or_else(|_| Err(timed_out())),
            None => return Err(errors::stopping()),
        };
        let result = match outcome.as_ref().err().map(|rejection| rejection.code) {
            None => "ok",
            Some(code::NOT_FOUND) => "not_found",
            Some(code::UNAVAILABLE) => "unavailable",
            Some(code::DATA_LOSS) => "corrupt",
            Some(_) => "rejected",
        };
        metrics::counter!("archive_reads", "operation" => operation.name, "outcome" => result).increment(1);
        outcome
    }
}

impl HistorySource for History {
    async fn end(&self, _: &EntityId, _: HistoryHead, _: Option<i64>, _: Instant) -> Result<HistoryEnd> {
        let first = self
            .page(1..self.next_event_id, 1, false)
            .await
            .map_err(rejection)?
            .into_iter()
            .next();
        let encoded = first.as_ref().map_or_default(|batch| batch.events.clone());
        let _decoded = memory::scratch(memory::weigh_encoded::<history::History>(&encoded) - encoded.len())?;
        let first = first.and_then(|batch| history::History::decode(batch.events).ok()?.events.into_iter().next());
        let serialization_context = match first.and_then(|event| event.attributes) {
            Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) => {
                started.propagated_nexus_serialization_context.map(Box::new)
            }
            _ => None,
        };
        Ok(HistoryEnd {
            run_id: self.run.run_id.clone(),
            next_event_id: self.next_event_id,
            last_batch_id: self.last_batch_id,
            running: false,
            serialization_context,
            ..HistoryEnd::default()
        })
    }

    async fn events(
        &self,
        _: &EntityId,
        token: &HistoryPageToken,
        events_max: u32,
        order: EventOrder,
        _: Instant,
    ) -> Result<EventPage> {
        let reverse = order == EventOrder::NewestFirst;
        if token.end_event_id > self.next_event_id {
            // The earlier pages came from a history that a restore from a backup has since replaced.
            return Err(errors::bad_history_token());
        }
        let ids = token.next_event_id..token.end_event_id;
        let batches = self.page(ids.clone(), events_max, reverse).await.map_err(rejection)?;
        let next = batches
            .last()
            .map(|last| if reverse { last.ids.start } else { last.ids.end });
        Ok(EventPage {
            // 0 means that there is no further page.
            next_event_id: next.filter(|next| ids.start < *next && *next < ids.end).unwrap_or(0),
            batches: batches.into_iter().map(|batch| batch.events).collect(),
        })
    }

    fn archived_close_time(&self) -> Option<i64> {
        Some(self.run.close_time)
    }
}

/// Returns how long a call may wait for the store: nine tenths of its time. The rest is for telling the caller why it
/// failed.
fn time_limit(call: &Call) -> Duration {
    call.work_deadline().saturating_duration_since(call.started) * 9 / 10
}

/// Returns whether the run is missing, rather than its namespace.
fn is_missing_run(rejection: &Rejection) -> bool {
    rejection
        .detail
        .as_ref()
        .is_some_and(|detail| detail.type_url.ends_with(&NotFoundFailure::full_name()))
}

fn rejection(error: archive::Error) -> Rejection {
    match error {
        archive::Error::Store(error) => reply::plain(code::UNAVAILABLE, format!("cannot read the archive: {error}")),
        archive::Error::Corrupt { .. } => {
            tracing::error!(%error, "failed to read the archive");
            reply::plain(code::DATA_LOSS, format!("{error}; run `bristlecone archive verify`"))
        }
        archive::Error::NewerFormat { .. } | archive::Error::Key { .. } => {
            reply::failed_precondition(error.to_string())
        }
        archive::Error::Invalid(message) => reply::invalid_argument(message),
        archive::Error::Exhausted(exhausted) => exhausted.into(),
    }
}

fn encode_position(position: &Position) -> Bytes {
    [position.close_time.to_be_bytes().as_slice(), position.run_id.as_bytes()]
        .concat()
        .into()
}

fn decode_position(encoded: &[u8]) -> Result<Position> {
    let (close_time, run_id) = encoded.split_first_chunk().ok_or_else(errors::bad_list_token)?;
    Ok(Position {
        close_time: i64::from_be_bytes(*close_time),
        run_id: String::from_utf8_lossy(run_id).into_owned(),
    })
}
