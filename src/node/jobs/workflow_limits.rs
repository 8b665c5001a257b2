//! Counts the runs that began before a workflow limit was set.
//!
//! # Contract
//! The metadata leader fences the shards, so that every later run knows of the limit. It then lists the open runs,
//! sends each one `CountWorkflow`, and records that the limit is no longer counting. Every step is idempotent, so a new
//! leader starts over. The limits take turns, one page each.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::matching::{LimitedQueue, RUNNING_MAX};
use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::routing::{NamespaceData, Result, Router, VisibilityClient};
use bristlecone_machine::admission::{self, ALL_TYPES};
use bristlecone_machine::reply::{self, code};
use bristlecone_proto::entity::{CountWorkflow, EntityId};
use bristlecone_proto::node::{ChangeConcurrencyLimit, meta_call};
use bristlecone_proto::record::Visibility;
use bristlecone_query::{Check, Filter, Value};
use bristlecone_storage::planted;
use bristlecone_storage::runtime::interval;
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

/// How often the job looks for work that no change of the metadata announces, and retries after an error.
const PASS_INTERVAL: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const PAGE_SIZE: u32 = 1_000;
const CONCURRENT_CALLS: usize = 64;

/// The background job that counts the earlier runs of new workflow limits.
#[derive(Debug)]
pub struct WorkflowCounting {
    router: Router,
    data: Arc<NamespaceData>,
    visibility: Arc<VisibilityClient>,
}

/// One version of a limit that is counting.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Limit {
    namespace_id: String,
    workflow_type: String,
    version: u64,
}

#[derive(Debug, Default)]
struct Progress {
    /// The sort key of the last run that was visited. Empty at first.
    after: bytes::Bytes,
    permits: u32,
}

impl WorkflowCounting {
    /// Creates the job.
    pub fn new(router: Router, data: Arc<NamespaceData>, visibility: Arc<VisibilityClient>) -> Self {
        Self { router, data, visibility }
    }

    /// Runs until the node stops. The job is idle unless this node leads the metadata group, and while the cluster is
    /// held.
    pub async fn run(self) {
        let (mut ticker, mut changes) = (interval(PASS_INTERVAL), self.router.metadata().watch());
        let mut unfinished: BTreeMap<Limit, Progress> = BTreeMap::new();
        loop {
            let view = changes.borrow_and_update().clone();
            let is_active = self.router.metadata().group().leadership().borrow().is_local && !view.is_held();
            let (mut known, mut has_more) = (std::mem::take(&mut unfinished), false);
            for limit in if is_active { counting(&view) } else { Vec::new() } {
                let mut progress = known.remove(&limit).unwrap_or_default();
                match self.count_page(&limit, &mut progress).await {
                    Ok(is_finished) => has_more |= !is_finished,
                    Err(rejection) => {
                        let (namespace_id, reason) = (&limit.namespace_id, rejection.message);
                        tracing::info!(namespace_id, reason, "failed to count runs for a workflow limit; will retry");
                    }
                }
                unfinished.insert(limit, progress);
            }
            if !has_more {
                tokio::select! {
                    biased;
                    Ok(()) = changes.changed() => {}
                    _ = ticker.tick() => {}
                }
            }
        }
    }

    /// Counts the next page of runs. Returns whether that has finished the count.
    async fn count_page(&self, limit: &Limit, progress: &mut Progress) -> Result<bool> {
        let Limit { namespace_id, workflow_type, version } = limit;
        if progress.after.is_empty() {
            self.data.fence_shards(namespace_id, call_deadline()).await?;
        }
        let (filter, after) = (open_runs(workflow_type)?, progress.after.clone());
        let page = self.visibility.list(namespace_id, &filter, PAGE_SIZE, after, call_deadline()).await?;
        // More permits would take too much memory. Nothing is admitted while there are that many.
        let continues = progress.permits < RUNNING_MAX && !planted!(EarlierRunsUncounted);
        if let Some(last) = page.rows.last().map(|row| row.sort_key.clone()).filter(|_| continues) {
            let runs: Vec<Visibility> = page.rows.into_iter().filter_map(|row| row.visibility).collect();
            let counted = stream::iter(runs).map(|run| self.count(namespace_id, run));
            let have_permits: Vec<bool> = counted.buffer_unordered(CONCURRENT_CALLS).try_collect().await?;
            progress.permits += have_permits.into_iter().map(u32::from).sum::<u32>();
            progress.after = last;
            return Ok(false);
        }
        let counted = ChangeConcurrencyLimit {
            queue: Some(LimitedQueue::new(namespace_id, admission::QUEUE).key()),
            workflow_type: workflow_type.clone(),
            counted_version: *version,
            ..ChangeConcurrencyLimit::default()
        };
        self.router.metadata().call(meta_call::Kind::ChangeConcurrencyLimit(counted), call_deadline()).await?;
        Ok(true)
    }

    /// Returns whether the run has a permit now. A quarantined run has none.
    async fn count(&self, namespace_id: &str, run: Visibility) -> Result<bool> {
        let entity = EntityId { namespace_id: namespace_id.into(), encoded_id: run.workflow_id, ..EntityId::default() };
        match self.router.call(&entity, CountWorkflow { run_id: run.run_id }, call_deadline()).await {
            Err(rejection) if matches!(rejection.code, code::FAILED_PRECONDITION | code::NOT_FOUND) => Ok(false),
            result => result,
        }
    }
}

/// Returns the limits that are counting, except those of deleted namespaces.
fn counting(view: &MetaView) -> Vec<Limit> {
    let mut limits = Vec::new();
    for (namespace_id, _, record) in view.concurrency_limits().iter() {
        for (workflow_type, limit) in record.workflow_types.iter().filter(|(_, limit)| limit.is_counting) {
            let (namespace_id, workflow_type) = (namespace_id.clone(), workflow_type.clone());
            limits.push(Limit { namespace_id, workflow_type, version: limit.version });
        }
    }
    limits.retain(|limit| view.namespace_by_id(&limit.namespace_id).is_some_and(|entry| !entry.is_deleted()));
    limits
}

fn open_runs(workflow_type: &str) -> Result<Filter> {
    let open = Filter::parse("ExecutionStatus IN ('Running', 'Paused')", &BTreeMap::new());
    let open = open.map_err(|error| reply::plain(code::INTERNAL, error.to_string()))?;
    if workflow_type == ALL_TYPES {
        return Ok(open);
    }
    Ok(open.and("WorkflowType", Check::Equal(Value::Text(workflow_type.to_owned()))))
}

fn call_deadline() -> Instant {
    Instant::now() + CALL_TIMEOUT
}
