//! Listings and counts: every shard's leader looks at its own rows, the results are merged.
//!
//! # Contract
//! Each shard answers after a read barrier: a listing shows every acknowledged write. There is no
//! common moment over shards. A shard that gives no answer makes the listing UNAVAILABLE, never partial.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::node::{ListPage, ListShards, NotLeader, Scan, list_page, request, response};
use bristlecone_storage::state::keys::Slot;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::remains::remains;
use super::route::unavailable;
use super::{Cluster, Result};
use crate::memory::{self, Charge, Priority, Tenant};
use crate::query::Filter;
use crate::visibility::{SearchError, page_bytes, rows_in_page, search};

/// How long a shard may be without a leader before a listing fails.
const LEADERLESS_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);
/// Of searches that are over in this time one for each core of the node goes on at once, of the others one for every
/// two.
const SHORT_SEARCH: Duration = Duration::from_millis(100);
/// For how long one shard looks for one answer.
const SEARCH_MAX: Duration = Duration::from_secs(30);
/// Bytes of a query's text that are on their way to shards at a time; a large one goes to a few shards after another.
const QUERY_FAN_OUT_BYTES: usize = 2 << 20;

impl Cluster {
    /// Executions that match, in the order of listings: open ones first, then the latest closed, then
    /// the latest started. `after` is the sort key of the last row of the page before. A page that would be too large
    /// is cut, and says so.
    pub async fn list(
        &self,
        namespace_id: &str,
        filter: &Filter,
        page_size: u32,
        after: Bytes,
        deadline: Instant,
    ) -> Result<ListPage> {
        let mut pages = self.ask_shards(namespace_id, filter, page_size, after, false, deadline)?;
        let mut merged = Merged { rows_max: usize::try_from(page_size).unwrap_or(usize::MAX), ..Merged::default() };
        while let Some(page) = pages.try_next().await? {
            merged.add(page);
            memory::charge_response(merged.rows.iter().map(|(_, bytes)| bytes).sum())?;
        }
        let rows = merged.rows.into_iter().map(|(row, _)| row).collect();
        Ok(ListPage { rows, is_cut: merged.end.is_some(), ..ListPage::default() })
    }

    /// How many executions match; with the filter's GROUP BY also by status name.
    pub async fn count(&self, namespace_id: &str, filter: &Filter, deadline: Instant) -> Result<ListPage> {
        let mut pages = self.ask_shards(namespace_id, filter, 0, Bytes::new(), true, deadline)?;
        let mut total = ListPage::default();
        while let Some(page) = pages.try_next().await? {
            total.count += page.count;
            for (status, count) in page.groups {
                *total.groups.entry(status).or_default() += count;
            }
        }
        Ok(total)
    }

    /// The next matches of a scan, from the shard that holds its position: fewer than twice `page_size`, and perhaps
    /// none. The scan is over when the page's `next` has reached the scan's `end_slot`.
    pub async fn scan(
        &self,
        namespace_id: &str,
        filter: &Filter,
        scan: Scan,
        page_size: u32,
        deadline: Instant,
    ) -> Result<ListPage> {
        let slot = Slot::try_from(scan.from.as_ref().map_or(0, |from| from.slot)).unwrap_or(Slot::MAX);
        let group_id = self.meta().shard_of(slot).map(|shard| shard.group_id);
        let query = filter.to_string();
        let _charge = self.charge_query(namespace_id, filter, &query, 1)?;
        let list = ListShards {
            namespace_id: namespace_id.to_owned(),
            query,
            search_bytes: filter.search_bytes() as u64,
            page_size,
            group_id: group_id.ok_or_else(|| unavailable("no shard holds the position of the scan"))?,
            scan: Some(scan),
            ..ListShards::default()
        };
        let page = self.ask_shard_list(list, deadline).await?;
        // A node of an earlier version answers with an ordinary listing.
        if page.next.is_some() { Ok(page) } else { Err(unavailable("the shard's leader cannot serve the scan")) }
    }

    fn ask_shards(
        &self,
        namespace_id: &str,
        filter: &Filter,
        page_size: u32,
        after: Bytes,
        count_only: bool,
        deadline: Instant,
    ) -> Result<impl Stream<Item = Result<ListPage>>> {
        let groups: Vec<u64> = self.meta().shards().map(|shard| shard.group_id).collect();
        let query = filter.to_string();
        let at_once = (QUERY_FAN_OUT_BYTES / query.len().max(1)).min(groups.len()).max(1);
        let charge = self.charge_query(namespace_id, filter, &query, at_once)?;
        let search_bytes = filter.search_bytes() as u64;
        let asks = stream::iter(groups).map(move |group_id| {
            // Held for as long as the stream.
            let _charge = &charge;
            let list = ListShards {
                namespace_id: namespace_id.to_string(),
                query: query.clone(),
                page_size,
                after: after.clone(),
                count_only,
                group_id,
                search_bytes,
                ..ListShards::default()
            };
            self.ask_shard_list(list, deadline)
        });
        Ok(asks.buffer_unordered(at_once))
    }

    /// Charges a filter and its text while `shards` shards are asked at a time; each attempt has a copy of its question.
    fn charge_query(&self, namespace_id: &str, filter: &Filter, text: &str, shards: usize) -> Result<Charge> {
        let bytes = filter.bytes() + (1 + 2 * shards) * text.len();
        Ok(self.inner.memory.requests.try_charge(Tenant::of(namespace_id), bytes, Priority::Normal)?)
    }

    pub(super) async fn ask_shard_list(&self, list: ListShards, deadline: Instant) -> Result<ListPage> {
        match self.ask_leader(list.group_id, &request::Kind::List(list), deadline).await? {
            response::Kind::List(page) => Ok(page),
            _ => Err(unavailable("a shard answered something else than a listing")),
        }
    }

    /// What the leader of a shard says to a question about its rows.
    pub(super) async fn ask_leader(
        &self,
        group_id: u64,
        question: &request::Kind,
        deadline: Instant,
    ) -> Result<response::Kind> {
        let give_up = deadline.min(Instant::now() + LEADERLESS_MAX);
        let mut hint = None;
        loop {
            let view = self.meta();
            let leader = hint.take().or_else(|| view.shard(group_id).and_then(|shard| self.leader_of(shard)));
            let answer = match leader {
                Some(node) if node == self.inner.me => Some(self.serve_rows(question.clone(), deadline).await),
                Some(node) => self.inner.peers.ask(node, question.clone(), deadline).await.ok().flatten(),
                None => None,
            };
            match answer {
                None | Some(response::Kind::Failed(_)) if Instant::now() >= deadline => {
                    return Err(super::route::deadline_exceeded());
                }
                Some(response::Kind::Failed(rejection)) => return Err(rejection),
                Some(response::Kind::NotLeader(not)) => hint = Some(not.node_id).filter(|node| *node != 0),
                None => {}
                Some(answer) => return Ok(answer),
            }
            if Instant::now() + PAUSE >= give_up {
                return Err(unavailable("a shard gave no answer: the listing would be incomplete"));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The answer of this node, which should lead the shard.
    pub(super) async fn serve_rows(&self, question: request::Kind, deadline: Instant) -> response::Kind {
        match question {
            request::Kind::List(list) => self.serve_list(list, deadline).await,
            request::Kind::AuditVisibility(check) => self.serve_check(check, deadline).await,
            _ => response::Kind::Failed(reply::invalid_argument("not a question about rows")),
        }
    }

    /// Names the leader, as far as this node knows it.
    pub(super) fn not_leader(&self, group_id: u64) -> response::Kind {
        let local = self.inner.shards.get(group_id);
        let leader = local.and_then(|local| local.group.leadership().borrow().leader);
        // Whoever could not confirm that it leads sends nobody back to itself.
        let leader = leader.filter(|leader| *leader != self.inner.me);
        response::Kind::NotLeader(NotLeader { node_id: leader.unwrap_or(0) })
    }

    async fn serve_list(&self, list: ListShards, deadline: Instant) -> response::Kind {
        let not_leader = self.not_leader(list.group_id);
        let Some(shard) = self.inner.shards.get(list.group_id) else { return not_leader };
        if shard.group.read_barrier().await.is_err() {
            return not_leader;
        }
        let Some(extent) = shard.group.extent() else { return not_leader };
        let store = Arc::clone(&self.inner.store);
        let slots = Slot::try_from(extent.first_slot).unwrap_or(0)..Slot::try_from(extent.end_slot).unwrap_or(0);
        if list.remains {
            // A leader that has not heard of the deletion would go on starting runs after this scan.
            if let Err(rejection) = self.inner.meta.catch_up().await {
                return response::Kind::Failed(rejection);
            }
            let scanned = self.inner.tasks.blocking(move || remains(&*store, slots, &list)).await;
            return match scanned {
                Ok(page) => response::Kind::List(page),
                Err(error) => response::Kind::Failed(self.unreadable(&error)),
            };
        }
        let busy = || response::Kind::Failed(unavailable("other searches take long: test an indexed attribute"));
        let search_bytes = usize::try_from(list.search_bytes).unwrap_or(usize::MAX);
        let Ok(room) = timeout_at(deadline, self.inner.memory.search(search_bytes)).await else { return busy() };
        let (room, list) = (Arc::new(room), Arc::new(list));
        let look = |time_max, turn: OwnedSemaphorePermit| {
            let (store, slots, room, list) = (Arc::clone(&store), slots.clone(), room.clone(), list.clone());
            self.inner.tasks.blocking(move || {
                // It goes on when its caller has given up, and so does its turn.
                let _turn = (turn, room);
                // Parsed only now: thousands of searches may wait, and a filter is many times larger than its text.
                Filter::from_text(&list.query).map(|filter| search(&*store, slots, &filter, &list, time_max))
            })
        };
        // More of them at once than there are cores would each take longer than is short, and all be done again.
        let Some(turn) = take_turn(&self.inner.searches, deadline).await else { return busy() };
        let mut found = look(SHORT_SEARCH, turn).await;
        if let Ok(Err(SearchError::TooLong)) = found {
            // Filters without an index must not take the processor from everything else.
            let Some(turn) = take_turn(&self.inner.long_searches, deadline).await else { return busy() };
            let left = deadline.saturating_duration_since(Instant::now());
            found = look(SEARCH_MAX.min(left), turn).await;
        }
        match found {
            Ok(Ok(page)) => response::Kind::List(page),
            Ok(Err(SearchError::Store(error))) => response::Kind::Failed(self.unreadable(&error)),
            Ok(Err(error)) => response::Kind::Failed(unavailable(&error.to_string())),
            Err(_) => response::Kind::Failed(reply::invalid_argument("invalid query")),
        }
    }
}

/// The first rows of the pages that shards have returned so far; never more than one page.
#[derive(Debug, Default)]
struct Merged {
    rows_max: usize,
    /// In order, each with its size.
    rows: Vec<(list_page::Row, usize)>,
    /// Set once a page was cut for its size: rows behind this sort key may be missing.
    end: Option<Bytes>,
}

impl Merged {
    fn add(&mut self, page: ListPage) {
        let cut_at = page.rows.last().filter(|_| page.is_cut).map(|row| row.sort_key.clone());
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

async fn take_turn(turns: &Arc<Semaphore>, deadline: Instant) -> Option<OwnedSemaphorePermit> {
    timeout_at(deadline, Arc::clone(turns).acquire_owned()).await.ok()?.ok()
}
