//! The framing that all of an archive's objects share.
//!
//! # Contract
//! ```text
//! bytes 0-3    "BCAR"
//! bytes 4-7    format version, 1
//! bytes 8-11   length of the header
//! bytes 12-15  CRC-32C of bytes 0-11 and the header
//! then         the header, an encoded `Header`
//! then         the blocks that the header lists, each one zstd frame
//! ```
//! Integers are big-endian. The header has each block's checksum, so a block can be fetched and verified alone.

use bristlecone_proto::archive::{Block, Header, header};
use bytes::{BufMut, Bytes};
use prost::Message;

use super::{Error, Result};

const MAGIC: [u8; 4] = *b"BCAR";
const VERSION: u32 = 1;
const PREFIX_BYTES: usize = 16;
/// Maximum size of a block after decompression. It is far above the size of any batch of events.
const BLOCK_BYTES_MAX: usize = 64 << 20;
const ZSTD_LEVEL: i32 = 3;

/// Builds an object.
#[derive(Default)]
pub(super) struct Builder {
    blocks: Vec<Block>,
    stored: Vec<Vec<u8>>,
}

impl Builder {
    /// Compresses and appends a block.
    pub fn push(&mut self, contents: &impl Message, first_event_id: i64) -> Result<()> {
        let raw = contents.encode_to_vec();
        if raw.len() > BLOCK_BYTES_MAX {
            return Err(Error::Invalid(format!("{} bytes are too many for one block of an archive", raw.len())));
        }
        let mut stored = zstd::bulk::compress(&raw, ZSTD_LEVEL)
            .map_err(|error| Error::Invalid(format!("cannot compress a block of an archive: {error}")))?;
        stored.shrink_to_fit();
        self.blocks.push(Block {
            stored_bytes: stored.len() as u32,
            raw_bytes: raw.len() as u32,
            crc32c: crc32c::crc32c(&stored),
            first_event_id,
        });
        self.stored.push(stored);
        Ok(())
    }

    /// Returns the complete object.
    pub fn finish(self, namespace_id: &str, kind: header::Kind) -> Bytes {
        let header = Header { namespace_id: namespace_id.to_owned(), blocks: self.blocks, kind: Some(kind) };
        let header = header.encode_to_vec();
        let stored_bytes: usize = self.stored.iter().map(Vec::len).sum();
        let mut object = Vec::with_capacity(PREFIX_BYTES + header.len() + stored_bytes);
        object.put_slice(&MAGIC);
        object.put_u32(VERSION);
        object.put_u32(header.len() as u32);
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&object), &header);
        object.put_u32(checksum);
        object.put_slice(&header);
        for block in self.stored {
            object.put_slice(&block);
        }
        object.into()
    }
}

/// The event ids of a batch, which is otherwise left undecoded.
#[derive(Message)]
struct BatchIds {
    #[prost(message, repeated, tag = "1")]
    events: Vec<EventId>,
}

#[derive(Message)]
struct EventId {
    #[prost(int64, tag = "1")]
    event_id: i64,
}

/// Returns the id after the last event of an encoded `History`, or `None` unless its ids count up from `first`.
pub(super) fn end_of_batch(batch: &[u8], first: i64) -> Option<i64> {
    let events = BatchIds::decode(batch).ok().filter(|batch| !batch.events.is_empty())?.events;
    events.iter().try_fold(first, |next, event| if event.event_id == next { next.checked_add(1) } else { None })
}
