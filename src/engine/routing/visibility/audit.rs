//! Verifies or rebuilds the visibility index, slot by slot.
//!
//! # Contract
//! The leader of the slot's shard audits a snapshot taken after a read barrier. A rebuild writes its reindexes through
//! the shard's actor and audits again, until there is nothing left that it can reindex.

use bristlecone_proto::node::{AuditVisibility, VisibilityReport, request, response};
use bristlecone_storage::state::keys::{SLOTS, Slot};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::Instant;

use super::VisibilityClient;
use crate::routing::Result;
use crate::routing::errors::{no_owner, unexpected_response};
use crate::routing::fan_out::owned_slots;
use crate::shard::Shard;
use crate::visibility::{REINDEX_RECORDS_MAX, Reindex, Suspect, audit};

/// Number of slots that are audited concurrently.
const CONCURRENT_SLOTS: usize = 6;
/// Maximum number of audit-and-reindex rounds for one slot. Each round can reindex a thousand runs or more.
const ROUNDS_MAX: usize = 10_000;

impl VisibilityClient {
    /// Audits slots from `first` onwards, and returns their reports and the slot at which to continue. Stops once the
    /// time `by` has passed, but always audits at least a few slots. An empty `namespace_id` selects all namespaces.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard has no leader or cannot read its store, or `DEADLINE_EXCEEDED`.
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
            let end = next.saturating_add(CONCURRENT_SLOTS as Slot).min(SLOTS);
            let requests = (next..end).map(|slot| self.audit_slot(namespace_id, slot, rebuild, deadline));
            let reports: Vec<VisibilityReport> =
                stream::iter(requests).buffered(CONCURRENT_SLOTS).try_collect().await?;
            all.extend(reports);
            next = end;
            if Instant::now() >= by {
                break;
            }
        }
        Ok((all, next))
    }

    async fn audit_slot(
        &self,
        namespace_id: &str,
        slot: Slot,
        rebuild: bool,
        deadline: Instant,
    ) -> Result<VisibilityReport> {
        let group_id = self.router.owner_of(slot)?;
        let namespace_id = namespace_id.to_owned();
        let request = AuditVisibility { group_id, slot: slot.into(), namespace_id, rebuild };
        let serve = |request| self.serve_audit(request, deadline);
        match self.router.ask_leader(group_id, request, request::Kind::AuditVisibility, serve, deadline).await? {
            response::Kind::VisibilityReport(report) => Ok(report),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Audits, and optionally reindexes, one slot of a shard that this node leads.
    pub async fn serve_audit(&self, request: AuditVisibility, deadline: Instant) -> response::Kind {
        let Ok(slot) = Slot::try_from(request.slot) else {
            return response::Kind::Failed(no_owner(request.slot));
        };
        let mut report = VisibilityReport::default();
        for round in 0..ROUNDS_MAX {
            let shard = match self.router.confirm_leader(request.group_id, Some(slot)).await {
                Ok(shard) => shard,
                Err(redirect) => return redirect,
            };
            let (group_id, only) = (shard.group.id(), request.namespace_id.clone());
            let namespaces: Vec<String> =
                self.router.meta().namespaces().map(|entry| entry.record.id.clone()).collect();
            let audited = self.store.read(move |store| {
                let view = store.view();
                let owned = owned_slots(&*view, group_id, Some(slot..slot.saturating_add(1)));
                owned.and_then(|owned| owned.map(|_| audit(&*view, slot, &namespaces, &only)).transpose())
            });
            let audit = match audited.await {
                Ok(Some(audit)) => audit,
                Ok(None) => return self.router.not_leader(group_id),
                Err(error) => return response::Kind::Failed(self.store.read_failed(&error)),
            };
            if round == 0 {
                report.found = Some(audit.faults);
            }
            let made_no_progress = round > 0 && report.left == Some(audit.faults);
            report.left = Some(audit.faults);
            let nothing_to_reindex = audit.suspects.is_empty() && audit.faults.miscounted == 0;
            if !request.rebuild || nothing_to_reindex || made_no_progress || Instant::now() >= deadline {
                break;
            }
            if let Err(kind) = self.reindex(&shard, slot, &request.namespace_id, audit.suspects, deadline).await {
                return kind;
            }
        }
        response::Kind::VisibilityReport(report)
    }

    async fn reindex(
        &self,
        shard: &Shard,
        slot: Slot,
        only: &str,
        mut suspects: Vec<Suspect>,
        deadline: Instant,
    ) -> std::result::Result<(), response::Kind> {
        let mut reindexes = Vec::new();
        while !suspects.is_empty() {
            let rest = suspects.split_off(suspects.len().min(REINDEX_RECORDS_MAX));
            reindexes.push(Reindex::Records(std::mem::replace(&mut suspects, rest)));
        }
        let ids: Vec<String> = self.router.meta().namespaces().map(|entry| entry.record.id.clone()).collect();
        let counted = ids.into_iter().filter(|id| only.is_empty() || id == only);
        reindexes.extend(counted.map(|namespace_id| Reindex::Counts { namespace_id }));
        for reindex in reindexes {
            // This node has probably lost leadership, so make the caller retry.
            shard.reindex(slot, reindex, deadline).await.map_err(|_| response::Kind::NotLeader(Default::default()))?;
        }
        Ok(())
    }
}
