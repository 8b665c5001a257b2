//! Converts between ranges of slots and the messages that name them.

use std::ops::Range;

use bristlecone_proto::entity::SlotRange;
use bristlecone_proto::raft::Extent;
use bristlecone_proto::record::Shard;
use bristlecone_storage::state::keys::{SLOTS, Slot};

/// All slots that hold entities.
pub const ALL: Range<Slot> = 0..SLOTS;
/// The generation of a shard that has never been split. Both halves of a split get the next generation.
pub const FIRST_GENERATION: u64 = 1;

/// Returns a shard's slots according to the shard map.
pub fn of_shard(shard: &Shard) -> Range<Slot> {
    clamp(shard.first_slot, shard.end_slot)
}

/// Returns a shard's slots according to one of its replicas.
pub fn of_extent(extent: &Extent) -> Range<Slot> {
    clamp(extent.first_slot, extent.end_slot)
}

/// Returns the slots that a message names.
pub fn of_message(range: SlotRange) -> Range<Slot> {
    clamp(range.first_slot, range.end_slot)
}

/// Returns the message that names `slots`.
pub fn to_message(slots: &Range<Slot>) -> SlotRange {
    SlotRange {
        first_slot: slots.start.into(),
        end_slot: slots.end.into(),
    }
}

/// Returns the part of `first..end` that is within [`ALL`]. It never ends before it starts.
fn clamp(first: u32, end: u32) -> Range<Slot> {
    let slot = |number: u32| Slot::try_from(number).map_or(SLOTS, |slot| slot.min(SLOTS));
    slot(first)..slot(end.max(first))
}
