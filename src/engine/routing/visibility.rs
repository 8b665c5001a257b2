//! Visibility queries: each shard's leader searches its own records, and this node merges the results.
//!
//! # Contract
//! Each shard responds after a read barrier, so a query sees every acknowledged write. The shards do not share a
//! snapshot. If a shard does not respond, the query fails with `UNAVAILABLE`; results are never partial.

mod audit;

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::{self, Budget, Charge, Priority, Tenant};
use bristlecone_base::prometheus::Operation;
use bristlecone_base::traces::{self, Span, attribute};
use bristlecone_machine::reply;
use bristlecone_proto::node::{ListPage, Scan, VisibilityQuery, list_page, request, response};
use bristlecone_query::Filter;
use bristlecone_storage::state::keys::Slot;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::errors::{no_owner, unavailable, unexpected_response};
use super::{LocalStore, Result, Router};
use crate::visibility::{SearchError, page_bytes, rows_in_page, search};

/// Time limit of a search's first attempt. A search that exceeds it is restarted as a long search.
const SHORT_SEARCH_TIMEOUT: Duration = Duration::from_millis(100);
/// Time limit of a long search on one shard.
const LONG_SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum bytes of query text in flight to shards. A large query is therefore sent to only a few shards at once.
const QUERY_FAN_OUT_BYTES: usize = 2 << 20;

/// Runs visibility queries and audits across all shards, and serves this node's part of them.
#[derive(Debug)]
pub struct VisibilityClient {
    router: Router,
    store: LocalStore,
    memory: Arc<Budget>,
    /// Limits the concurrent first attempts of searches to one per CPU core.
    searches: Arc<Semaphore>,
    /// Limits the concurrent long searches to one for every two CPU cores.
    long_searches: Arc<Semaphore>,
}

impl VisibilityClient {
    /// Creates a client whose local search concurrency depends on the number of cores.
    pub fn new(router: Router, store: LocalStore, memory: Arc<Budget>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let (searches, long_searches) = (Arc::new(Semaphore::new(cores)), Arc::new(Semaphore::new(cores.div_ceil(2))));
        Self { router, store, memory, searches, long_searches }
    }

    /// Returns a page of matching executions. The default order is open executions first, then by descending close
    /// time, then by descending start time. `after` is the sort key of the previous page's last row. A page that would
    /// be too large is truncated and marked `is_truncated`.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard has no leader or its search times out, `RESOURCE_EXHAUSTED` if the memory budget is
    /// used up, or `DEADLINE_EXCEEDED`.
    pub async fn list(
        &self,
        namespace_id: &str,
        filter: &Filter,
        page_size: u32,
        after: Bytes,
        deadline: Instant,
    ) -> Result<ListPage> {
        measured("ListWorkflowExecutions", async {
            let mut pages = self.query_shards(namespace_id, filter, page_size, after, false, deadline)?;
            let mut merged = Merged { rows_max: usize::try_from(page_size).unwrap_or(usize::MAX), ..Merged::default() };
            while let Some(page) = pages.try_next().await? {
                merged.add(page);
                memory::charge_response(merged.rows.iter().map(|(_, bytes)| bytes).sum())?;
            }
            let rows = merged.rows.into_iter().map(|(row, _)| row).collect();
            Ok(ListPage { rows, is_truncated: merged.end.is_some(), ..ListPage::default() })
        })
        .await
    }

    /// Counts the matching executions, also per status if the filter has a `GROUP BY`.
    ///
    /// # Errors
    /// The same as for [`VisibilityClient::list`].
    pub async fn count(&self, namespace_id: &str, filter: &Filter, deadline: Instant) -> Result<ListPage> {
        measured("CountWorkflowExecutions", async {
            let mut pages = self.query_shards(namespace_id, filter, 0, Bytes::new(), true, deadline)?;
            let mut total = ListPage::default();
            while let Some(page) = pages.try_next().await? {
                total.count += page.count;
                for (status, count) in page.groups {
                    *total.groups.entry(status).or_default() += count;
                }
            }
            Ok(total)
        })
        .await
    }

    /// Returns the next matches of a scan, from the shard that owns the slot at which the scan continues. The page has
    /// fewer than twice `page_size` rows and may be empty. The scan is complete when the page's `next` position reaches
    /// the scan's `end_slot`.
    ///
    /// # Errors
    /// The same as for [`VisibilityClient::list`].
    pub async fn scan(
        &self,
        namespace_id: &str,
        filter: &Filter,
        scan: Scan,
        page_size: u32,
        deadline: Instant,
    ) -> Result<ListPage> {
        let slot = Slot::try_from(scan.from.as_ref().map_or(0, |from| from.slot)).unwrap_or(Slot::MAX);
        let group_id = self.router.meta().shard_of(slot).map(|shard| shard.group_id).ok_or_else(|| no_owner(slot))?;
        let query = filter.to_string();
        let _charge = self.charge_query(namespace_id, filter, &query, 1)?;
        let list = VisibilityQuery {
            namespace_id: namespace_id.to_owned(),
            query,
            search_bytes: filter.search_bytes() as u64,
            page_size,
            group_id,
            scan: Some(scan),
            ..VisibilityQuery::default()
        };
        self.query_shard(list, deadline).await
    }

    fn query_shards(
        &self,
        namespace_id: &str,
        filter: &Filter,
        page_size: u32,
        after: Bytes,
        count_only: bool,
        deadline: Instant,
    ) -> Result<impl Stream<Item = Result<ListPage>>> {
        let groups: Vec<u64> = self.router.meta().shards().map(|shard| shard.group_id).collect();
        let query = filter.to_string();
        let concurrency = (QUERY_FAN_OUT_BYTES / query.len().max(1)).min(groups.len()).max(1);
        let charge = self.charge_query(namespace_id, filter, &query, concurrency)?;
        let search_bytes = filter.search_bytes() as u64;
        let requests = stream::iter(groups).map(move |group_id| {
            // Moves the charge into the closure, so that it lasts as long as the stream.
            let _charge = &charge;
            let list = VisibilityQuery {
                namespace_id: namespace_id.to_string(),
                query: query.clone(),
                page_size,
                after: after.clone(),
                count_only,
                group_id,
                search_bytes,
                ..VisibilityQuery::default()
            };
            self.query_shard(list, deadline)
        });
        Ok(requests.buffer_unordered(concurrency))
    }

    /// Charges the memory of a filter and its text. Each of the `shards` concurrent requests holds two copies of the
    /// text.
    fn charge_query(&self, namespace_id: &str, filter: &Filter, text: &str, shards: usize) -> Result<Charge> {
        let bytes = filter.bytes() + (1 + 2 * shards) * text.len();
        Ok(self.memory.requests.try_charge(Tenant::of(namespace_id), bytes, Priority::Normal)?)
    }

    async fn query_shard(&self, list: VisibilityQuery, deadline: Instant) -> Result<ListPage> {
        let (group_id, serve) = (list.group_id, |list| self.serve_list(list, deadline));
        let response = traces::within(
            shard_span("visibility query", group_id),
            self.router.ask_leader(group_id, list, request::Kind::List, serve, deadline),
            |span, response| {
                if let Err(rejection) = response {
                    span.set_grpc_status(rejection.code.into());
                }
            },
        );
        match response.await? {
            response::Kind::List(page) => Ok(page),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Searches a shard that this node leads.
    pub async fn serve_list(&self, list: VisibilityQuery, deadline: Instant) -> response::Kind {
        let not_leader = self.router.not_leader(list.group_id);
        let Some(shard) = self.router.local_shards().get(list.group_id) else { return not_leader };
        let group_id = list.group_id;
        let barrier = shard_span("raft read barrier", group_id);
        if shard.group.read_barrier().await.is_err() {
            return not_leader;
        }
        drop(barrier);
        let _search = shard_span("visibility search", group_id);
        let Some(extent) = shard.group.extent() else { return not_leader };
        let slots = Slot::try_from(extent.first_slot).unwrap_or(0)..Slot::try_from(extent.end_slot).unwrap_or(0);
        let busy = || {
            let message =
                format!("shard {group_id} is busy with slow searches; retry, or filter on an indexed attribute");
            response::Kind::Failed(unavailable(&message))
        };
        let search_bytes = usize::try_from(list.search_bytes).unwrap_or(usize::MAX);
        let Ok(reservation) = timeout_at(deadline, self.memory.search(search_bytes)).await else { return busy() };
        let (reservation, list) = (Arc::new(reservation), Arc::new(list));
        let run_search = |time_max, permit: OwnedSemaphorePermit| {
            let (slots, reservation, list) = (slots.clone(), reservation.clone(), list.clone());
            self.store.read(move |store| {
                // The search keeps running if its caller gives up, so it must keep its permit and memory too.
                let _held = (permit, reservation);
                // Parse the query only now that the search runs. Thousands of searches may be queued, and a parsed
                // filter takes many times more memory than its text.
                Filter::from_text(&list.query).map(|filter| search(store, slots, &filter, &list, time_max))
            })
        };
        // If more searches ran than there are cores, each would exceed `SHORT_SEARCH_TIMEOUT` and have to be repeated.
        let Some(permit) = acquire_permit(&self.searches, deadline).await else { return busy() };
        let mut found = run_search(SHORT_SEARCH_TIMEOUT, permit).await;
        if let Ok(Err(SearchError::TooLong)) = found {
            // Unindexed searches must not starve other work of CPU.
            let Some(permit) = acquire_permit(&self.long_searches, deadline).await else { return busy() };
            let left = deadline.saturating_duration_since(Instant::now());
            found = run_search(LONG_SEARCH_TIMEOUT.min(left), permit).await;
        }
        match found {
            Ok(Ok(page)) => response::Kind::List(page),
            Ok(Err(SearchError::Store(error))) => response::Kind::Failed(self.store.read_failed(&error)),
            Ok(Err(error)) => response::Kind::Failed(unavailable(&error.to_string())),
            Err(_) => response::Kind::Failed(reply::invalid_argument("invalid query")),
        }
    }
}

/// Runs a search, and records it under the name of Temporal's `operation`.
async fn measured(operation: &'static str, search: impl Future<Output = Result<ListPage>>) -> Result<ListPage> {
    let began = Instant::now();
    let page = search.await;
    Operation::visibility(operation).record(began.elapsed(), page.is_err());
    page
}

/// Starts a span for the work of one shard, if the query is traced.
fn shard_span(name: &'static str, group_id: u64) -> Option<Span> {
    traces::child(name).inspect(|span| span.set_number(attribute::GROUP, group_id))
}

/// The rows that sort first among all pages that the shards have returned so far. Holds at most one page of rows.
#[derive(Debug, Default)]
struct Merged {
    rows_max: usize,
    /// The rows in sort order, each with its size in bytes.
    rows: Vec<(list_page::Row, usize)>,
    /// Set once a page was truncated because of its size. Rows after this sort key may be missing.
    end: Option<Bytes>,
}

impl Merged {
    fn add(&mut self, page: ListPage) {
        let cut_at = page.rows.last().filter(|_| page.is_truncated).map(|row| row.sort_key.clone());
        self.end = self.end.take().into_iter().chain(cut_at).min();
        self.rows.extend(page.rows.into_iter().map(|row| {
            let bytes = row.visibility.as_ref().map_or(0, |run| page_bytes(&row.sort_key, &run.encode_to_vec()));
            (row, bytes)
        }));
        self.rows.retain(|(row, _)| self.end.as_ref().is_none_or(|end| row.sort_key <= *end));
        self.rows.sort_by(|(a, _), (b, _)| a.sort_key.cmp(&b.sort_key));
        self.rows.truncate(self.rows_max);
        let fitting = rows_in_page(&self.rows, |(_, bytes)| *bytes);
        if fitting < self.rows.len() {
            self.rows.truncate(fitting);
            self.end = self.rows.last().map(|(row, _)| row.sort_key.clone());
        }
    }
}

async fn acquire_permit(permits: &Arc<Semaphore>, deadline: Instant) -> Option<OwnedSemaphorePermit> {
    timeout_at(deadline, Arc::clone(permits).acquire_owned()).await.ok()?.ok()
}
