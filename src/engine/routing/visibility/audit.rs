//! Verifies or rebuilds the visibility index, in *slices* of a few thousand rows of one slot. This check is called an
//! *audit*, and has nothing to do with the audit log. `src/engine/visibility/audit.rs` compares the rows.
//!
//! # Contract
//! The leader of the slot's shard checks a snapshot that it takes after a read barrier. A rebuild sends its corrections
//! through the shard's actor and checks the same rows again, until there is nothing left that it can correct.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::node::{AuditVisibility, VisibilityReport, request, response};
use bristlecone_proto::reply;
use bristlecone_query::{INDEX_VERSION, INDEX_VERSION_MIN};
use bristlecone_storage::state::keys::{self, SLOTS, Slot};
use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::VisibilityClient;
use crate::routing::Result;
use crate::routing::errors::{no_owner, unexpected_response};
use crate::routing::fan_out::owned_slots;
use crate::shard::Shard;
use crate::visibility::{Audit, REINDEX_RECORDS_MAX, Reindex, Scope, audit};

/// Number of slots that are audited concurrently.
const CONCURRENT_SLOTS: usize = 6;
/// The rows of one slice. They take a few tenths of a second.
const SLICE_ROWS: usize = 4_096;

/// How far an audit of all slots has come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditPosition {
    /// The first slot that has not been begun.
    pub next_slot: Slot,
    /// The storage keys at which the earlier slots continue.
    pub unfinished: Vec<Bytes>,
}

impl VisibilityClient {
    /// Audits slices from `position` onwards, advances it, and returns their reports. Stops once the time `by` has
    /// passed, but always audits at least one slice. An empty `namespace_id` selects all namespaces.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard has no leader or cannot read its store, `INVALID_ARGUMENT` for a position that no audit
    /// has returned, `FAILED_PRECONDITION` if rows are too large to be rebuilt, or `DEADLINE_EXCEEDED`.
    pub async fn audit_visibility(
        &self,
        namespace_id: &str,
        position: &mut AuditPosition,
        rebuild: bool,
        by: Instant,
        deadline: Instant,
    ) -> Result<Vec<VisibilityReport>> {
        if position.unfinished.len() > CONCURRENT_SLOTS {
            return Err(invalid_position());
        }
        let mut all = Vec::new();
        loop {
            while position.unfinished.len() < CONCURRENT_SLOTS && position.next_slot < SLOTS {
                position.unfinished.push(keys::one_slot(position.next_slot).start);
                position.next_slot += 1;
            }
            let slices = position
                .unfinished
                .iter()
                .map(|from| self.audit_slice(namespace_id, from, rebuild, deadline));
            let mut reports = try_join_all(slices).await?;
            let next = reports.iter_mut().map(|report| std::mem::take(&mut report.next));
            position.unfinished = next.filter(|next| !next.is_empty()).collect();
            all.extend(reports);
            if (position.unfinished.is_empty() && position.next_slot == SLOTS) || Instant::now() >= by {
                return Ok(all);
            }
        }
    }

    /// Audits one slice, which begins at the storage key `from`.
    ///
    /// # Errors
    /// As for [`VisibilityClient::audit_visibility`].
    pub async fn audit_slice(
        &self,
        namespace_id: &str,
        from: &Bytes,
        rebuild: bool,
        deadline: Instant,
    ) -> Result<VisibilityReport> {
        let slot = keys::slot_of_key(from).filter(|slot| *slot < SLOTS);
        let slot = slot.ok_or_else(invalid_position)?;
        let group_id = self.router.owner_of(slot)?;
        let namespace_id = namespace_id.to_owned();
        let request = AuditVisibility {
            group_id,
            slot: slot.into(),
            namespace_id,
            rebuild,
            from: from.clone(),
        };
        let serve = |request| self.serve_audit(request, deadline);
        match self
            .router
            .ask_leader(group_id, request, request::Kind::AuditVisibility, serve, deadline)
            .await?
        {
            response::Kind::VisibilityReport(report) => Ok(report),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Audits, and optionally reindexes, one slice of a shard that this node leads.
    pub async fn serve_audit(&self, request: AuditVisibility, deadline: Instant) -> response::Kind {
        let Some(slot) = Slot::try_from(request.slot).ok().filter(|slot| *slot < SLOTS) else {
            return response::Kind::Failed(no_owner(request.slot));
        };
        let mut range = keys::one_slot(slot);
        range.start = request.from.clone().clamp(range.start, range.end.clone());
        let mut report = VisibilityReport::default();
        loop {
            let shard = match self.router.confirm_leader(request.group_id, slot).await {
                Ok(shard) => shard,
                Err(redirect) => return redirect,
            };

            let group_id = shard.group.id();
            let meta = self.router.meta();
            let is_first = report.found.is_none();
            let scope = Scope {
                namespaces: meta.namespaces().map(|entry| entry.record.id.clone()).collect(),
                only: request.namespace_id.clone(),
                index_version: if request.rebuild {
                    INDEX_VERSION
                } else {
                    meta.cluster.index_version.max(INDEX_VERSION_MIN)
                },
                rows_max: if is_first { SLICE_ROWS } else { usize::MAX },
            };

            let audited_range = range.clone();
            let audited = self.store.read(move |store| {
                let view = store.view();
                let owned = owned_slots(&*view, group_id, slot..slot + 1);
                owned.and_then(|owned| owned.map(|_| audit(&*view, slot, &audited_range, &scope)).transpose())
            });
            let mut audit = match audited.await {
                Ok(Some(audit)) => audit,
                Ok(None) => return self.router.not_leader(group_id),
                Err(error) => return response::Kind::Failed(self.store.read_failed(&error)),
            };

            report.found.get_or_insert(audit.faults);
            if let Some(next) = audit.next.take() {
                range.end = next.clone();
                report.next = next;
            }

            let made_no_progress = report.left.replace(audit.faults) == Some(audit.faults);
            let nothing_to_reindex = audit.suspects.is_empty() && audit.miscounted.is_empty();
            if !request.rebuild || nothing_to_reindex || made_no_progress || Instant::now() >= deadline {
                return response::Kind::VisibilityReport(report);
            }
            if let Err(failure) = reindex(&shard, slot, audit, deadline).await {
                return failure;
            }
        }
    }
}

/// Rewrites the rows that an audit has found to be wrong. If that fails, returns the response to the audit.
#[expect(
    clippy::result_large_err,
    reason = "the error is the response, which the caller returns as it is"
)]
async fn reindex(
    shard: &Shard,
    slot: Slot,
    audit: Audit,
    deadline: Instant,
) -> std::result::Result<(), response::Kind> {
    let records = audit
        .suspects
        .chunks(REINDEX_RECORDS_MAX)
        .map(|suspects| Reindex::Records(suspects.to_vec()));
    let counts = audit
        .miscounted
        .into_iter()
        .map(|namespace_id| Reindex::Counts { namespace_id });
    let reindexes: Vec<Reindex> = records.chain(counts).collect();
    for reindex in reindexes {
        let Ok(reply) = shard.reindex(slot, reindex, deadline).await else {
            // This node has probably lost leadership, so make the caller retry.
            return Err(response::Kind::NotLeader(Default::default()));
        };
        if let Some(ReplyKind::Rejected(rejection)) = reply.kind {
            return Err(response::Kind::Failed(rejection));
        }
    }
    Ok(())
}

fn invalid_position() -> Rejection {
    reply::invalid_argument("cannot continue the visibility check: its position is not valid; start it again")
}
