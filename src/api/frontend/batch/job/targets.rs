//! Finds the executions that a job operates on, page by page.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::frontend::Call;
use crate::frontend::batch::progress::{Cursor, Progress, Target};
use crate::frontend::batch::request;
use bristlecone_engine::routing::VisibilityClient;
use bristlecone_machine::time::nanos;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{ListPage, Scan, ScanPosition};
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};
use bristlecone_proto::temporal::api::workflowservice::v1::StartBatchOperationRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use bristlecone_query::{Attribute, Check, Filter, Order, Sort, Value};
use bristlecone_storage::state::keys::{SLOTS, slot_of};
use bytes::Bytes;
use tokio::time::Instant;

/// Executions requested per page. A page can have up to twice as many, and each heartbeat lists the pending ones.
const PAGE_EXECUTIONS: u32 = 50;
/// How long a job waits for searches that it can begin without.
const QUICK_SEARCH_TIME: Duration = Duration::from_secs(2);

/// The executions of one job.
pub struct Targets<'a> {
    pub visibility: &'a VisibilityClient,
    pub namespace_id: &'a str,
    pub request: &'a StartBatchOperationRequest,
    /// The job's query, or `None` if the request lists its executions.
    pub filter: Option<Filter>,
}

impl Targets<'_> {
    /// Returns the initial progress of a job, with an estimate of its total if that is quick to get.
    ///
    /// # Errors
    /// Fails if a shard did not respond.
    pub async fn begin(&self) -> Result<Progress, Rejection> {
        let Some(filter) = &self.filter else {
            let total_estimate = i64::try_from(self.named().len()).unwrap_or(i64::MAX);
            return Ok(Progress { total_estimate, ..Progress::default() });
        };
        let count = self.visibility.count(self.namespace_id, filter, Instant::now() + QUICK_SEARCH_TIME);
        let newest = self.newest_start(filter, Instant::now() + QUICK_SEARCH_TIME);
        let (count, newest) = tokio::join!(count, newest);
        // Take `started_until` from a run rather than a clock, so that clock skew cannot exclude a match. The newest
        // run of the namespace started no later than this job, and is always quick to find.
        let started_until = match newest {
            Ok(newest) => newest,
            Err(_) => self.newest_start(&Filter::default(), Call::internal().work_deadline()).await?,
        };
        let (total_estimate, is_extrapolated) = count.map_or((0, true), |counted| (counted.count, false));
        let cursor = Cursor { started_until: started_until.unwrap_or(0), ..Cursor::default() };
        let (is_last, cursor) = (started_until.is_none(), Some(cursor));
        Ok(Progress { total_estimate, is_extrapolated, is_last, cursor, ..Progress::default() })
    }

    /// Returns the latest start time of the matches of `filter`, in Unix nanoseconds.
    async fn newest_start(&self, filter: &Filter, deadline: Instant) -> Result<Option<i64>, Rejection> {
        let attribute = Attribute { name: "StartTime".into(), kind: Kind::Datetime };
        let newest_first = Filter { order_by: vec![Sort { attribute, descending: true }], ..filter.clone() };
        let page = self.visibility.list(self.namespace_id, &newest_first, 1, Bytes::new(), deadline).await?;
        Ok(runs(page).next().as_ref().map(start_time))
    }

    /// Returns `progress` with the next page pending. An empty page is not necessarily the last.
    ///
    /// # Errors
    /// Fails if a shard did not respond.
    pub async fn next_page(&self, progress: &Progress) -> Result<Progress, Rejection> {
        let mut next = Progress { current_page: progress.current_page + 1, ..progress.clone() };
        let (Some(filter), Some(cursor)) = (&self.filter, &mut next.cursor) else {
            let named = self.named();
            // Each processed execution is counted exactly once, so the counts give the position in the list.
            let done = usize::try_from(progress.success_count + progress.error_count).unwrap_or(usize::MAX);
            next.pending = named.iter().skip(done).take(PAGE_EXECUTIONS as usize).cloned().collect();
            next.is_last = done.saturating_add(next.pending.len()) >= named.len();
            return Ok(next);
        };
        let from = ScanPosition {
            slot: cursor.slot,
            workflow_id: cursor.workflow_id.clone(),
            sort_key: cursor.sort_key.clone().into(),
        };
        let mut page = self.scan(filter, from, SLOTS.into(), cursor.started_until).await?;
        let ScanPosition { slot, workflow_id, sort_key } = page.next.take().unwrap_or_default();
        *cursor = Cursor { slot, workflow_id, sort_key: sort_key.to_vec(), started_until: cursor.started_until };
        next.is_last = slot >= u32::from(SLOTS);
        next.pending = runs(page).map(target).collect();
        if next.is_extrapolated {
            // Runs are spread evenly over the slots. The slot of the cursor has been begun.
            let found = next.success_count + next.error_count + i64::try_from(next.pending.len()).unwrap_or(0);
            next.total_estimate = found * i64::from(SLOTS) / (i64::from(slot) + 1).min(SLOTS.into());
        }
        Ok(next)
    }

    /// Returns the matching runs that followed the run `of`, newest first, including `of` if it still matches. The list
    /// is empty unless `of` was open when the job found it. For a deletion, it has up to a page of runs. For any other
    /// operation, it has only the newest run.
    ///
    /// # Errors
    /// Fails if the workflow's shard did not respond.
    pub async fn successors(&self, of: &Target) -> Result<Vec<Target>, Rejection> {
        let (Some(filter), Some(since)) = (&self.filter, of.open_since) else { return Ok(Vec::new()) };
        let filter = filter
            .clone()
            .and("WorkflowId", Check::Equal(Value::Text(of.workflow_id.clone())))
            .and("StartTime", Check::Order(Order::GreaterEqual, Value::Time(since.into())));
        let slot = u32::from(slot_of(self.namespace_id, &of.workflow_id));
        let page = self.scan(&filter, ScanPosition { slot, ..ScanPosition::default() }, slot + 1, since).await?;
        Ok(runs(page).map(target).collect())
    }

    /// Returns whether the job deletes executions. A deletion applies to every matching run, whereas other operations
    /// apply once per workflow id.
    pub fn deletes(&self) -> bool {
        request::deletes(self.request.operation.as_ref())
    }

    async fn scan(
        &self,
        filter: &Filter,
        from: ScanPosition,
        end_slot: u32,
        started_until: i64,
    ) -> Result<ListPage, Rejection> {
        let scan = Scan { from: Some(from), end_slot, every_run: self.deletes(), started_until };
        self.visibility.scan(self.namespace_id, filter, scan, PAGE_EXECUTIONS, Call::internal().work_deadline()).await
    }

    /// Returns the request's executions without duplicates. A workflow is reset once, even if several runs are listed.
    fn named(&self) -> Vec<Target> {
        let resets = matches!(self.request.operation, Some(Operation::ResetOperation(_)));
        let kind = request::target_kind(self.request.operation.as_ref());
        let mut seen = BTreeSet::new();
        let executions = self.request.executions.iter();
        executions
            .filter(|named| seen.insert((named.workflow_id.as_str(), if resets { "" } else { named.run_id.as_str() })))
            .map(|named| Target {
                workflow_id: kind.encode(&named.workflow_id),
                run_id: named.run_id.clone(),
                open_since: None,
            })
            .collect()
    }
}

fn runs(page: ListPage) -> impl Iterator<Item = Visibility> {
    page.rows.into_iter().filter_map(|row| row.visibility)
}

fn start_time(run: &Visibility) -> i64 {
    run.start_time.as_ref().map_or(0, nanos)
}

fn target(run: Visibility) -> Target {
    let open_since = matches!(run.status(), Status::Running | Status::Paused).then(|| start_time(&run));
    Target { workflow_id: run.workflow_id, run_id: run.run_id, open_since }
}
