//! Visibility queries: each shard's leader searches its own records, and this node merges the results.
//!
//! # Contract
//! Each shard responds after a read barrier, so a query sees every acknowledged write. The shards do not share a
//! snapshot. If a shard does not respond, the query fails with `UNAVAILABLE`; results are never partial. A query for
//! one workflow id involves only that workflow's shard.

mod audit;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::{self, Budget, Charge, Priority, Tenant};
use bristlecone_base::prometheus::Operation;
use bristlecone_base::traces::{self, Span, attribute};
use bristlecone_machine::reply;
use bristlecone_proto::Message;
use bristlecone_proto::node::{ListPage, Scan, VisibilityQuery, list_page, request, response};
use bristlecone_query::{Check, Condition, Filter, Value};
use bristlecone_storage::state::Read;
use bristlecone_storage::state::keys::{SLOTS, Slot, slot_of};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::errors::{unavailable, unexpected_response};
use super::fan_out::{divide, fan_out, owned_slots};
use super::{LocalStore, Result, Router};
use crate::metadata::slots;
use crate::visibility::{SearchError, add_to_group, page_bytes, rows_in_page, search};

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
            let mut merged = Merged { rows_max: usize::try_from(page_size).unwrap_or(usize::MAX), ..Merged::default() };
            let take = |page: ListPage| -> Result<()> {
                merged.add(page);
                memory::charge_response(merged.rows.iter().map(|(_, bytes)| bytes).sum())?;
                Ok(())
            };
            let list = VisibilityQuery { page_size, after, ..query(namespace_id, filter) };
            self.query_shards(list, filter, take, deadline).await?;
            let rows = merged.rows.into_iter().map(|(row, _)| row).collect();
            Ok(ListPage { rows, is_truncated: merged.end.is_some(), ..ListPage::default() })
        })
        .await
    }

    /// Counts the matching executions, also per group if the filter has a `GROUP BY`.
    ///
    /// # Errors
    /// The same as for [`VisibilityClient::list`].
    pub async fn count(&self, namespace_id: &str, filter: &Filter, deadline: Instant) -> Result<ListPage> {
        measured("CountWorkflowExecutions", async {
            let mut total = ListPage::default();
            let take = |page: ListPage| -> Result<()> {
                total.count += page.count;
                for (name, count) in page.groups {
                    add_to_group(&mut total, &name, count);
                }
                Ok(())
            };
            let list = VisibilityQuery { count_only: true, ..query(namespace_id, filter) };
            self.query_shards(list, filter, take, deadline).await?;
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
        let list = VisibilityQuery { page_size, scan: Some(scan), ..query(namespace_id, filter) };
        let _charge = self.charge_query(namespace_id, filter, &list.query, 1)?;
        self.query_shard(list, slot..SLOTS, deadline).await
    }

    /// Sends `list` to the owners of all slots that can hold a match of `filter`, and passes their pages to `take`.
    async fn query_shards(
        &self,
        list: VisibilityQuery,
        filter: &Filter,
        take: impl FnMut(ListPage) -> Result<()>,
        deadline: Instant,
    ) -> Result<()> {
        let only = filter.condition.as_ref().and_then(only_workflow_id).map(|id| slot_of(&list.namespace_id, id));
        let parts = divide(&self.router.meta(), only.map_or(slots::ALL, |slot| slot..slot + 1));
        let concurrency = (QUERY_FAN_OUT_BYTES / list.query.len().max(1)).min(parts.len()).max(1);
        let _charge = self.charge_query(&list.namespace_id, filter, &list.query, concurrency)?;
        let ask = |asked: Range<Slot>| {
            let page = self.query_shard(list.clone(), asked, deadline);
            async move { page.await.map(|page| (page.slots, page)) }
        };
        fan_out(parts, concurrency, ask, take).await
    }

    /// Charges the memory of a filter and its text. Each of the `shards` concurrent requests holds two copies of the
    /// text.
    fn charge_query(&self, namespace_id: &str, filter: &Filter, text: &str, shards: usize) -> Result<Charge> {
        let bytes = filter.bytes() + (1 + 2 * shards) * text.len();
        Ok(self.memory.requests.try_charge(Tenant::of(namespace_id), bytes, Priority::Normal)?)
    }

    /// Sends `list` to the owner of the first slot in `asked`.
    async fn query_shard(&self, list: VisibilityQuery, asked: Range<Slot>, deadline: Instant) -> Result<ListPage> {
        let group_id = self.router.owner_of(asked.start)?;
        let list = VisibilityQuery { group_id, slots: Some(slots::to_message(&asked)), ..list };
        let serve = |list| self.serve_list(list, deadline);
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
        let barrier = shard_span("raft read barrier", list.group_id);
        let first = list.slots.map(|asked| slots::of_message(asked).start);
        let group_id = match self.router.confirm_leader(list.group_id, first).await {
            Ok(shard) => shard.group.id(),
            Err(redirect) => return redirect,
        };
        drop(barrier);
        let _search = shard_span("visibility search", group_id);
        let busy = || {
            let message =
                format!("shard {group_id} is busy with slow searches; retry, or filter on an indexed attribute");
            response::Kind::Failed(unavailable(&message))
        };
        let search_bytes = usize::try_from(list.search_bytes).unwrap_or(usize::MAX);
        let Ok(reservation) = timeout_at(deadline, self.memory.search(search_bytes)).await else { return busy() };
        let (reservation, list) = (Arc::new(reservation), Arc::new(list));
        let run_search = |time_max, permit: OwnedSemaphorePermit| {
            let (reservation, list) = (reservation.clone(), list.clone());
            self.store.read(move |store| {
                // The search keeps running if its caller gives up, so it must keep its permit and memory too.
                let _held = (permit, reservation);
                // Parse the query only now that the search runs. Thousands of searches may be queued, and a parsed
                // filter takes many times more memory than its text.
                Filter::from_text(&list.query)
                    .map(|filter| search_owned(&*store.view(), group_id, &filter, &list, time_max))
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
            Ok(Ok(Some(page))) => response::Kind::List(page),
            Ok(Ok(None)) => self.router.not_leader(group_id),
            Ok(Err(SearchError::Store(error))) => response::Kind::Failed(self.store.read_failed(&error)),
            Ok(Err(error)) => response::Kind::Failed(unavailable(&error.to_string())),
            Err(_) => response::Kind::Failed(reply::invalid_argument("invalid query")),
        }
    }
}

/// Returns the fields that all requests for `filter` share.
fn query(namespace_id: &str, filter: &Filter) -> VisibilityQuery {
    VisibilityQuery {
        namespace_id: namespace_id.to_owned(),
        query: filter.to_string(),
        search_bytes: filter.search_bytes() as u64,
        ..VisibilityQuery::default()
    }
}

/// Returns the workflow id that every match of `condition` has, if it requires one.
fn only_workflow_id(condition: &Condition) -> Option<&str> {
    match condition {
        Condition::Test(attribute, Check::Equal(Value::Text(id))) if attribute.name == "WorkflowId" => Some(id),
        Condition::And(all) => all.iter().find_map(only_workflow_id),
        Condition::Test(..) | Condition::Or(_) | Condition::Not(_) => None,
    }
}

/// Searches the requested slots that a group owns in `view`. Returns `None` if it does not own the first.
fn search_owned(
    view: &dyn Read,
    group_id: u64,
    filter: &Filter,
    list: &VisibilityQuery,
    time_max: Duration,
) -> std::result::Result<Option<ListPage>, SearchError> {
    let Some(owned) = owned_slots(view, group_id, list.slots.map(slots::of_message))? else { return Ok(None) };
    let named = Some(slots::to_message(&owned));
    Ok(Some(ListPage { slots: named, ..search(view, owned, filter, list, time_max)? }))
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
