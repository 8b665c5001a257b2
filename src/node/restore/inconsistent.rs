//! Adjusts the rows of a point whose shards are from different moments.

use std::ops::Range;

use bristlecone_proto::record::Entity;
use bristlecone_storage::runtime::UnixNanos;
use bristlecone_storage::state::StateStore;
use bristlecone_storage::state::keys::{self, EntityRow, Key, Slot};
use prost::Message;

use super::rewrite::each_row;

/// The tag of [`Key::Entity`].
const ENTITY_TABLE: u8 = 0x01;

/// Adjusts one shard. `time` is the time of the point. The result must depend only on that and on the shard's rows,
/// because each first member computes it for itself, and may have no other shard.
///
/// A receiver may have receipts for sequence numbers that its sender has not used yet, and would drop the messages that
/// get them. So every entity continues with numbers that cannot have been used.
///
/// # Errors
/// Storage failed.
pub(super) fn reconcile(store: &dyn StateStore, slots: Range<Slot>, time: UnixNanos) -> anyhow::Result<()> {
    let unused = u64::try_from(time)?;
    for slot in slots {
        each_row(store, keys::table(slot, ENTITY_TABLE), |key, value, changes| {
            if let Ok((_, row @ Key::Entity { row: EntityRow::Record, .. })) = Key::parse(key)
                && let Ok(entity) = Entity::decode(value)
            {
                changes.put_row(slot, &row, &Entity { next_send: entity.next_send.max(unused), ..entity });
            }
            Ok(())
        })?;
    }
    Ok(())
}
