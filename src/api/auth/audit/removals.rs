//! Writes the audit records for the runs that this node's shards terminate or delete.
//!
//! `bristlecone_engine::shard::audit` finds these removals in a shard's batch, and the shard waits for their records
//! before it proposes the batch. Routine deletions, such as those by retention, are only counted, and a periodic
//! *summary* record reports each count. After a write has failed, a *probe* record tests whether the log can be written
//! again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::Health;
use bristlecone_engine::shard::CallError;
use bristlecone_engine::shard::audit::{Cause, Effect, Removal, RemovalLog};
use bristlecone_proto::EntityKind;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::{AuditLog, Event, Lane, Outcome, Record};

/// The `service` of these records.
const SERVICE: &str = "bristlecone.shard";
/// The pause before each probe of a failing log, and between two rounds of summaries.
const UPKEEP_DELAY: Duration = Duration::from_secs(1);
/// The time between two summaries of one namespace's deletions by retention. It is longer than for other causes,
/// because retention deletes runs in every namespace all the time.
const RETENTION_SUMMARY_INTERVAL: Duration = Duration::from_secs(3_600);
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);

/// The log's state for removals.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The error of a failed write, until a probe succeeds. While it is set, removals fail without trying to write, so
    /// a broken log delays each shard only once.
    failure: Mutex<Option<String>>,
    /// Wakes [`AuditLog::run_upkeep`] for a failure or a new count.
    has_work: Notify,
    /// By namespace name and cause: the runs that no summary has reported yet, and when the next one is due.
    counts: Mutex<BTreeMap<(String, Cause), (u64, Instant)>>,
}

impl RemovalLog for AuditLog {
    fn check_writable(&self) -> Result<(), CallError> {
        if self.removals.failure.lock().is_some() {
            metrics::counter!("audit_calls_refused", "reason" => "write_failed").increment(1);
            return Err(CallError::AuditFailed);
        }
        Ok(())
    }

    fn begin_removals<'a>(&'a self, removals: &'a [Removal]) -> BoxFuture<'a, Option<u64>> {
        Box::pin(async move {
            let first = self.next_calls(removals.len());
            let describe = |(removal, call)| self.describe_removal(removal, call, Outcome::Started);
            let records: Vec<_> = removals.iter().zip(first..).map(describe).collect();
            self.write_synced(&records, false).await.ok().map(|()| first)
        })
    }

    fn finish_removals(&self, first: u64, removals: &[Removal], is_committed: bool) {
        let outcome = if is_committed {
            Outcome::Ok
        } else {
            Outcome::Interrupted
        };
        for (removal, call) in removals.iter().zip(first..) {
            self.write(Lane::Calls, &self.describe_removal(removal, call, outcome));
        }
    }

    fn count_removals(&self, removals: Vec<Removal>) {
        let now = Instant::now();
        let mut counts = self.removals.counts.lock();
        for removal in removals {
            let new = || {
                self.removals.has_work.notify_one();
                (0, now)
            };
            counts
                .entry((removal.entity.namespace, removal.cause))
                .or_insert_with(new)
                .0 += 1;
        }
    }
}

impl AuditLog {
    /// Writes the summaries that are due, reports a failing log in `health`, and detects its recovery. Never returns.
    pub async fn run_upkeep(self: Arc<Self>, health: Arc<Health>) {
        loop {
            let failure = self.removals.failure.lock().clone();
            health.set_audit_failure(failure.clone());
            if failure.is_some() {
                sleep(UPKEEP_DELAY).await;
                self.probe().await;
                continue;
            }
            self.summarize(|due| due <= Instant::now());
            let next_due = self.removals.counts.lock().values().map(|(_, due)| *due).min();
            match next_due {
                Some(due) => drop(timeout_at(due, self.removals.has_work.notified()).await),
                None => self.removals.has_work.notified().await,
            }
            sleep(UPKEEP_DELAY).await;
        }
    }

    /// Records that a write has failed.
    pub(super) fn set_failing(&self, reason: &str) {
        if self.removals.failure.lock().replace(reason.to_owned()).is_none() {
            tracing::error!(
                reason,
                "cannot write the audit log; until that is fixed, audited calls fail, and the shards on this node \
                 cannot terminate or delete runs"
            );
            self.removals.has_work.notify_one();
        }
    }

    async fn probe(&self) {
        let probe = self.describe(&event("CheckAuditLog", self.next_calls(1), Outcome::Ok));
        if self.write_synced(&[probe], false).await.is_ok() {
            *self.removals.failure.lock() = None;
            tracing::info!("the audit log can be written again");
        }
    }

    /// Writes a record for each count whose time `is_due` accepts.
    pub(super) fn summarize(&self, is_due: impl Fn(Instant) -> bool) {
        let mut summaries = Vec::new();
        self.removals.counts.lock().retain(|(namespace, cause), (runs, due)| {
            if !is_due(*due) {
                return true;
            }
            if *runs == 0 {
                return false;
            }
            let interval = if *cause == Cause::Retention {
                RETENTION_SUMMARY_INTERVAL
            } else {
                SUMMARY_INTERVAL
            };
            summaries.push((namespace.clone(), *cause, std::mem::take(runs)));
            *due = Instant::now() + interval;
            true
        });
        for (namespace, cause, runs) in &summaries {
            let ids = &[("cause", cause.name().to_owned()), ("runs", runs.to_string())];
            self.record(&Event {
                namespace,
                ids,
                ..event("PurgeRuns", self.next_calls(1), Outcome::Ok)
            });
        }
    }

    fn describe_removal(&self, removal: &Removal, call: u64, outcome: Outcome) -> Record {
        let Removal {
            entity,
            run_id,
            effect,
            cause,
            initiator,
        } = removal;
        let name = match (effect, entity.kind()) {
            (Effect::Terminated, _) => "TerminateRun",
            (Effect::Deleted | Effect::DeletedClosed, EntityKind::Schedule) => "RemoveSchedule",
            (Effect::Deleted | Effect::DeletedClosed, _) => "DeleteRun",
        };
        let field = match entity.kind() {
            EntityKind::Workflow => "workflow_id",
            EntityKind::Activity => "activity_id",
            EntityKind::NexusOperation => "operation_id",
            EntityKind::Schedule => "schedule_id",
        };
        let mut ids = vec![
            (field, entity.business_id().to_owned()),
            ("cause", cause.name().to_owned()),
        ];
        ids.extend((!run_id.is_empty()).then(|| ("run_id", run_id.clone())));
        if let Some(by) = initiator {
            ids.push(("initiator", by.business_id().to_owned()));
            ids.extend((by.namespace_id != entity.namespace_id).then(|| ("initiator_namespace", by.namespace.clone())));
        }
        self.describe(&Event {
            namespace: &entity.namespace,
            ids: &ids,
            ..event(name, call, outcome)
        })
    }
}

fn event<'a>(method: &'static str, call: u64, outcome: Outcome) -> Event<'a> {
    Event {
        outcome,
        call,
        service: SERVICE,
        method,
        claims: None,
        remote: None,
        namespace: "",
        ids: &[],
        reason: "",
    }
}
