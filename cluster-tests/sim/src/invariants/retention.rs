//! A closed run stays until it has outlived the retention of its outcome, and is gone soon afterwards. A shortened
//! retention counts only after its grace period.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeWorkflowExecutionRequest;
use tokio::time::Instant;
use tonic::Code;

use crate::run::retry_until_ok;
use crate::tenants::timed;
use crate::wire::Service;

/// The grace period of a shortened retention on simulated nodes. It outlasts a sweep after a failover.
pub const GRACE: Duration = Duration::from_secs(150);
/// How much earlier than recorded a run may have closed, by its shard's clock.
const CLOSE_TOLERANCE: Duration = Duration::from_secs(5);
/// How long an expired run may stay: the interval between sweeps, which begins again at each split and failover.
const PURGE_TIME: Duration = Duration::from_secs(130);

/// The closed runs of a namespace, and the retentions that apply to them.
#[derive(Debug)]
pub struct Retention {
    namespace: String,
    default: Duration,
    /// By the name of the outcome.
    periods: BTreeMap<&'static str, Duration>,
    /// When the grace period of each outcome's latest shortening ends.
    grace_ends: BTreeMap<&'static str, Instant>,
    changed: Instant,
    runs: Vec<ClosedRun>,
}

#[derive(Debug)]
struct ClosedRun {
    execution: WorkflowExecution,
    outcome: &'static str,
    closed: Instant,
}

impl Retention {
    /// Begins to track a namespace whose outcomes all have the retention `default`.
    pub fn new(namespace: &str, default: Duration) -> Self {
        Self {
            namespace: namespace.into(),
            default,
            periods: BTreeMap::new(),
            grace_ends: BTreeMap::new(),
            changed: Instant::now(),
            runs: Vec::new(),
        }
    }

    /// Records a run that has just closed.
    pub fn closed(&mut self, execution: WorkflowExecution, outcome: &'static str) {
        self.runs.push(ClosedRun {
            execution,
            outcome,
            closed: Instant::now(),
        });
    }

    /// Records a new retention. No stored run may expire under the former one before the grace period ends.
    pub fn set(&mut self, outcome: &'static str, period: Duration) {
        if period < self.periods.insert(outcome, period).unwrap_or(self.default) {
            self.grace_ends.insert(outcome, Instant::now() + GRACE);
        }
        self.changed = Instant::now();
    }

    /// Checks every run, and forgets those that were rightly purged. Returns the outcomes of the others.
    ///
    /// # Errors
    /// The invariant is violated, or the cluster does not respond.
    pub async fn check(&mut self, api: &Service) -> anyhow::Result<Vec<&'static str>> {
        for run in std::mem::take(&mut self.runs) {
            let period = self.periods.get(run.outcome).copied().unwrap_or(self.default);
            let grace_ends = self.grace_ends.get(run.outcome).copied().unwrap_or(run.closed);
            let expires = grace_ends.max(run.closed + period);
            let began = Instant::now();
            if self.is_stored(api, &run).await? {
                let is_in_time = began < expires.max(self.changed) + PURGE_TIME;
                ensure!(
                    is_in_time,
                    "violated: retention: {run:?} has outlived its retention of {period:?}"
                );
                self.runs.push(run);
            } else {
                let has_expired = Instant::now() + CLOSE_TOLERANCE >= expires;
                ensure!(
                    has_expired,
                    "violated: retention: {run:?} was purged within its retention of {period:?}"
                );
            }
        }
        Ok(self.runs.iter().map(|run| run.outcome).collect())
    }

    async fn is_stored(&self, api: &Service, run: &ClosedRun) -> anyhow::Result<bool> {
        let request = DescribeWorkflowExecutionRequest {
            namespace: self.namespace.clone(),
            execution: Some(run.execution.clone()),
        };
        let describe = async || match api.clone().describe_workflow_execution(timed(request.clone())).await {
            Err(status) if status.code() == Code::NotFound => Ok(false),
            described => described.map(|_| true),
        };
        Ok(retry_until_ok(describe).await?)
    }
}
