//! Adds protobuf messages to a write batch as rows. This helper is here because the `storage` crate does not depend on
//! the message types.

use bristlecone_proto::Message;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, Slot};

/// Adds [`PutRow::put_row`] to [`BatchBuilder`].
pub trait PutRow {
    /// Adds a put of `message`, and encodes it directly into the batch.
    fn put_row(&mut self, slot: Slot, key: &Key<'_>, message: &impl Message);
}

impl PutRow for BatchBuilder {
    fn put_row(&mut self, slot: Slot, key: &Key<'_>, message: &impl Message) {
        message.encode_into(self.put_zeroed(slot, key, message.encoded_len()));
    }
}
