//! Decides changes to a namespace's limits on running workflows. All of these limits are stored in one record, as the
//! concurrency limit of the namespace's start queue.
//!
//! The meta group's leader calls it through the parent module.
//!
//! # Contract
//! When a limit is added or extended to more runs, the runs that are already open hold no permits for it yet. The limit
//! is marked as *counting* until a background job has visited those runs. The record then gets a new generation, which
//! makes the broker ask the shards for their permit counts again before it lets another run begin.

use bristlecone_machine::start_queue;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::ChangeConcurrencyLimit;
use bristlecone_proto::record::ConcurrencyLimit;
use bristlecone_proto::reply;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::META_SLOT;

use super::{KEY_LIMITS_MAX, MetaView, changed, check_new, row};
use crate::put_row::PutRow;

/// Most workflow types of a namespace that have a limit.
const TYPES_MAX: usize = 200;

/// Applies a change to one of the limits, and returns the whole record after it.
pub(super) fn change(
    view: &MetaView,
    rows: &mut BatchBuilder,
    namespace_id: &str,
    change: ChangeConcurrencyLimit,
    now: UnixNanos,
) -> Result<Option<ConcurrencyLimit>, Rejection> {
    let known = view.concurrency_limits().of_workflows(namespace_id);
    let mut record = known.cloned().unwrap_or_default();
    let next = now.unsigned_abs().max(record.version.max(record.generation) + 1);
    // 0 means an operator's change. Otherwise the background job reports that it has counted the open runs for that
    // version of the limit.
    if change.counted_version == 0 {
        set(&mut record, change, next)?;
    } else if let Some(limit) = record.workflow_types.get_mut(&change.workflow_type)
        && (limit.version, limit.is_counting) == (change.counted_version, true)
    {
        limit.is_counting = false;
        record.generation = next;
    }
    let row = row(namespace_id, start_queue::QUEUE);
    if record.workflow_types.is_empty() {
        if known.is_some() {
            rows.delete(&row.encode(META_SLOT));
        }
        return Ok(None);
    }
    if known.is_none() {
        check_new(view, namespace_id)?;
        record.generation = next;
    }
    if known != Some(&record) {
        record.version = next;
        rows.put_row(META_SLOT, &row, &record);
    }
    Ok(Some(record))
}

fn set(record: &mut ConcurrencyLimit, change: ChangeConcurrencyLimit, version: u64) -> Result<(), Rejection> {
    let name = change.workflow_type.clone();
    let before = record.workflow_types.remove(&name).unwrap_or_default();
    let mut limit = changed(before.clone(), change);
    if !covers_all_keys(&limit) && limit.key_max.is_empty() {
        return Ok(());
    }
    if limit.key_max.len() > KEY_LIMITS_MAX || record.workflow_types.len() >= TYPES_MAX {
        return Err(reply::invalid_argument(format!(
            "a namespace can limit at most {TYPES_MAX} workflow types, each with at most {KEY_LIMITS_MAX} named keys"
        )));
    }
    if limit != before {
        let has_new_key = limit.key_max.keys().any(|key| !before.key_max.contains_key(key));
        limit.is_counting |= !covers_all_keys(&before) && (covers_all_keys(&limit) || has_new_key);
        limit.version = version;
    }
    record.workflow_types.insert(name, limit);
    Ok(())
}

fn covers_all_keys(limit: &ConcurrencyLimit) -> bool {
    limit.queue_max.is_some() || limit.key_default_max.is_some()
}
