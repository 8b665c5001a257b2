//! Whether the rows behind listings are right, slot by slot; and making them so.
//!
//! # Contract
//! The leader of a slot's shard looks, after a read barrier. A rebuild writes through the shard's actor and looks again,
//! until nothing is left that it can mend. Runs that change meanwhile are seen as they were at one moment.

use std::sync::Arc;

use bristlecone_proto::node::{AuditVisibility, VisibilityReport, request, response};
use bristlecone_storage::state::keys::{SLOTS, Slot};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

use super::route::unavailable;
use super::{Cluster, Result};
use crate::shard::Shard;
use crate::visibility::{REPAIR_RECORDS_MAX, Repair, Suspect, audit};

/// Slots that are looked at at a time.
const AT_ONCE: usize = 6;
/// How often a rebuild of one slot looks again: each time a thousand runs or more are mended.
const ROUNDS_MAX: usize = 10_000;

impl Cluster {
    /// Looks at slots from `first` on until `by`, but at a few in any case; says where to go on. `namespace_id` is empty
    /// for all.
    pub async fn audit_visibility(
        &self,
        namespace_id: &str,
        first: Slot,
        rebuild: bool,
        by: Instant,
        deadline: Instant,
    ) -> Result<(Vec<VisibilityReport>, Slot)> {
        let mut all = Vec::new();
        let mut next = first;
        while next < SLOTS {
            let end = next.saturating_add(AT_ONCE as Slot).min(SLOTS);
            let asks = (next..end).map(|slot| self.check_slot(namespace_id, slot, rebuild, deadline));
            let checks: Vec<VisibilityReport> = stream::iter(asks).buffered(AT_ONCE).try_collect().await?;
            all.extend(checks);
            next = end;
            if Instant::now() >= by {
                break;
            }
        }
        Ok((all, next))
    }

    async fn check_slot(
        &self,
        namespace_id: &str,
        slot: Slot,
        rebuild: bool,
        deadline: Instant,
    ) -> Result<VisibilityReport> {
        let owner = self.meta().shard_of(slot).map(|shard| shard.group_id);
        let group_id = owner.ok_or_else(|| unavailable("no shard has the slot"))?;
        let namespace_id = namespace_id.to_owned();
        let check = AuditVisibility { group_id, slot: slot.into(), namespace_id, rebuild };
        match self.ask_leader(group_id, &request::Kind::AuditVisibility(check), deadline).await? {
            response::Kind::VisibilityReport(check) => Ok(check),
            _ => Err(unavailable("a shard answered something else than a check")),
        }
    }

    pub(super) async fn serve_check(&self, check: AuditVisibility, deadline: Instant) -> response::Kind {
        let Some(shard) = self.inner.shards.get(check.group_id) else {
            return self.not_leader(check.group_id);
        };
        let Ok(slot) = Slot::try_from(check.slot) else {
            return response::Kind::Failed(unavailable("no shard has the slot"));
        };
        let mut answer = VisibilityReport::default();
        for round in 0..ROUNDS_MAX {
            if shard.group.read_barrier().await.is_err() {
                return self.not_leader(check.group_id);
            }
            let (store, only) = (Arc::clone(&self.inner.store), check.namespace_id.clone());
            let namespaces: Vec<String> = self.meta().namespaces().map(|entry| entry.record.id.clone()).collect();
            let looked = move || audit(&*store.view(), slot, &namespaces, &only);
            let audit = match self.inner.tasks.blocking(looked).await {
                Ok(audit) => audit,
                Err(error) => return response::Kind::Failed(self.unreadable(&error)),
            };
            if round == 0 {
                answer.found = Some(audit.faults);
            }
            let no_better = round > 0 && answer.left == Some(audit.faults);
            answer.left = Some(audit.faults);
            let nothing_to_mend = audit.suspects.is_empty() && audit.faults.miscounted == 0;
            if !check.rebuild || nothing_to_mend || no_better || Instant::now() >= deadline {
                break;
            }
            if let Err(kind) = self.repair(&shard, slot, &check.namespace_id, audit.suspects, deadline).await {
                return kind;
            }
        }
        response::Kind::VisibilityReport(answer)
    }

    async fn repair(
        &self,
        shard: &Shard,
        slot: Slot,
        only: &str,
        mut suspects: Vec<Suspect>,
        deadline: Instant,
    ) -> std::result::Result<(), response::Kind> {
        let mut repairs = Vec::new();
        while !suspects.is_empty() {
            let rest = suspects.split_off(suspects.len().min(REPAIR_RECORDS_MAX));
            repairs.push(Repair::Records(std::mem::replace(&mut suspects, rest)));
        }
        let ids: Vec<String> = self.meta().namespaces().map(|entry| entry.record.id.clone()).collect();
        let counted = ids.into_iter().filter(|id| only.is_empty() || id == only);
        repairs.extend(counted.map(|namespace_id| Repair::Counts { namespace_id }));
        for repair in repairs {
            // A leader that is none any more is asked anew by the caller.
            shard.repair(slot, repair, deadline).await.map_err(|_| response::Kind::NotLeader(Default::default()))?;
        }
        Ok(())
    }
}
