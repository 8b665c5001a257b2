//! Encodes and decodes the binary layout that all of an archive's objects share: a header, and compressed blocks.
//!
//! # Contract
//! ```text
//! bytes 0-3    "BCAR"
//! bytes 4-7    format version: 1, or 2 if the object is encrypted
//! bytes 8-11   length of the header
//! bytes 12-15  CRC-32C of bytes 0-11 and the header
//! then         the header, an encoded `Header`
//! then         the blocks that the header lists, each one zstd frame
//! ```
//! Integers are big-endian. The header has each block's checksum, so a block can be fetched and verified alone. In
//! an encrypted object, the header and each block are framed like the objects of a backup.

use std::ops::Range;

use bristlecone_objects::{Keys, frame};
use bristlecone_proto::archive::{Block, Header, header};
use bristlecone_proto::{Message, impl_message};
use bytes::{Buf, BufMut, Bytes};

use super::{Archive, Error, Result};

const MAGIC: [u8; 4] = *b"BCAR";
const VERSION_PLAIN: u32 = 1;
const VERSION_ENCRYPTED: u32 = 2;
const _: () = assert!(
    VERSION_PLAIN == 1 && VERSION_ENCRYPTED == 2,
    "the archives of release 0.1 must stay readable, so give a new format a version of its own"
);
const HEADER_NAME: &str = "archive header";
const PREFIX_BYTES: usize = 16;
/// Maximum size of a header. The header of a 50 MB history has about 4 KB.
const HEADER_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a block after decompression. It is far above the size of any batch of events.
const BLOCK_BYTES_MAX: usize = 64 << 20;
const ZSTD_LEVEL: i32 = 3;

/// Builds an object.
pub(super) struct Builder<'a> {
    archive: &'a Archive,
    blocks: Vec<Block>,
    stored: Vec<Bytes>,
}

impl<'a> Builder<'a> {
    pub fn new(archive: &'a Archive) -> Self {
        Self {
            archive,
            blocks: Vec::new(),
            stored: Vec::new(),
        }
    }

    /// Compresses and appends a block.
    pub fn push(&mut self, contents: &impl Message, first_event_id: i64) -> Result<()> {
        let raw = contents.encode_to_vec();
        if raw.len() > BLOCK_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "cannot archive a block of {} bytes: the limit is {BLOCK_BYTES_MAX}",
                raw.len()
            )));
        }
        // An encrypted block is bound to a name that contains its random label. The label 0 means that the block is not
        // encrypted, so `| 1` avoids it.
        let label = if self.archive.keys.is_some() {
            rand::random::<u64>() | 1
        } else {
            0
        };
        let stored = match &self.archive.keys {
            Some(keys) => encrypt(&block_name(label), &raw, keys)?,
            None => zstd::bulk::compress(&raw, ZSTD_LEVEL)
                .map(|stored| stored.into_boxed_slice().into())
                .map_err(|error| Error::Invalid(format!("cannot compress a block of an archive: {error}")))?,
        };
        self.blocks.push(Block {
            stored_bytes: stored.len() as u32,
            raw_bytes: raw.len() as u32,
            crc32c: crc32c::crc32c(&stored),
            first_event_id,
            label,
        });
        self.stored.push(stored);
        Ok(())
    }

    /// Returns the complete object.
    pub fn finish(self, kind: header::Kind) -> Result<Bytes> {
        let header = Header {
            namespace_id: self.archive.namespace_id.clone(),
            blocks: self.blocks,
            kind: Some(kind),
        };
        let (version, header) = match &self.archive.keys {
            Some(keys) => (VERSION_ENCRYPTED, encrypt(HEADER_NAME, &header.encode_to_vec(), keys)?),
            None => (VERSION_PLAIN, header.encode_to_vec().into()),
        };
        let stored_bytes: usize = self.stored.iter().map(Bytes::len).sum();
        let mut object = Vec::with_capacity(PREFIX_BYTES + header.len() + stored_bytes);
        object.put_slice(&MAGIC);
        object.put_u32(version);
        object.put_u32(header.len() as u32);
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&object), &header);
        object.put_u32(checksum);
        object.put_slice(&header);
        for block in self.stored {
            object.put_slice(&block);
        }
        Ok(object.into())
    }
}

/// An object's verified header, and the positions of its blocks.
#[derive(Debug)]
pub(super) struct Layout {
    pub kind: header::Kind,
    /// Each block, with its range of bytes in the object.
    pub blocks: Vec<(Block, Range<u64>)>,
    /// The size of the whole object.
    pub bytes: u64,
}

impl Layout {
    /// Returns how many bytes [`Layout::parse`] needs, given the start of an object.
    pub fn header_end(key: &str, start: &[u8]) -> Result<usize> {
        let Some(mut prefix) = start
            .get(..PREFIX_BYTES)
            .and_then(|prefix| prefix.strip_prefix(MAGIC.as_slice()))
        else {
            return Err(Error::corrupt(key, "it does not start like an archived object"));
        };
        let _version = prefix.get_u32();
        let header_bytes = prefix.get_u32() as usize;
        if header_bytes > HEADER_BYTES_MAX {
            return Err(Error::corrupt(key, "its header is too large"));
        }
        Ok(PREFIX_BYTES + header_bytes)
    }

    /// Verifies and decodes the header at the start of an object, which must belong to the archive's namespace.
    pub fn parse(key: &str, archive: &Archive, start: &[u8]) -> Result<Self> {
        let corrupt = |reason: &str| Error::corrupt(key, reason);
        let end = Self::header_end(key, start)?;
        let (prefix, header) = start
            .get(..end)
            .ok_or_else(|| corrupt("its header is cut off"))?
            .split_at(PREFIX_BYTES);
        let (covered, mut checksum) = prefix.split_at(PREFIX_BYTES - 4);
        if crc32c::crc32c_append(crc32c::crc32c(covered), header) != checksum.get_u32() {
            return Err(corrupt("its header has a wrong checksum"));
        }
        let (_magic, mut fields) = covered.split_at(MAGIC.len());
        let header = match fields.get_u32() {
            VERSION_PLAIN => Header::decode(header),
            VERSION_ENCRYPTED => Header::decode(decrypt(key, HEADER_NAME, header, archive)?),
            version => {
                return Err(Error::NewerFormat {
                    key: key.to_owned(),
                    version,
                });
            }
        };
        let header = header.map_err(|_| corrupt("its header does not decode"))?;
        if header.namespace_id != archive.namespace_id {
            return Err(corrupt("it belongs to another namespace"));
        }
        let mut blocks = Vec::new();
        let mut bytes = end as u64;
        for block in header.blocks {
            // Compression and encryption can enlarge a block slightly, so the stored size has a generous limit.
            if block.raw_bytes as usize > BLOCK_BYTES_MAX || block.stored_bytes as usize > 2 * BLOCK_BYTES_MAX {
                return Err(corrupt("one of its blocks is too large"));
            }
            let range = bytes..bytes + u64::from(block.stored_bytes);
            bytes = range.end;
            blocks.push((block, range));
        }
        Ok(Self {
            kind: header.kind.ok_or_else(|| corrupt("its header has no kind"))?,
            blocks,
            bytes,
        })
    }

    /// Checks that the object has the size that its header implies.
    pub fn check_size(&self, key: &str, bytes: u64) -> Result<()> {
        if bytes != self.bytes {
            return Err(Error::corrupt(
                key,
                format!("it has {bytes} bytes instead of {}", self.bytes),
            ));
        }
        Ok(())
    }
}

/// Verifies, decompresses and decodes a block.
pub(super) fn decode_block<M: Message + Default>(
    key: &str,
    archive: &Archive,
    block: &Block,
    stored: &[u8],
) -> Result<M> {
    if stored.len() != block.stored_bytes as usize {
        return Err(Error::corrupt(key, "it is cut off"));
    }
    if crc32c::crc32c(stored) != block.crc32c {
        return Err(Error::corrupt(key, "one of its blocks has a wrong checksum"));
    }
    let raw_bytes = block.raw_bytes as usize;
    let raw = match block.label {
        0 => zstd::bulk::decompress(stored, raw_bytes).ok().map(Bytes::from),
        label => Some(decrypt(key, &block_name(label), stored, archive)?),
    };
    let raw = raw.filter(|raw| raw.len() == raw_bytes);
    let raw = raw.ok_or_else(|| Error::corrupt(key, "one of its blocks does not decompress"))?;
    M::decode(raw).map_err(|_| Error::corrupt(key, "one of its blocks does not decode"))
}

fn block_name(label: u64) -> String {
    format!("archive block {label:016x}")
}

fn encrypt(name: &str, content: &[u8], keys: &Keys) -> Result<Bytes> {
    frame::seal(name, content, Some(keys), rand::random()).map_err(|error| Error::Invalid(error.to_string()))
}

fn decrypt(key: &str, name: &str, stored: &[u8], archive: &Archive) -> Result<Bytes> {
    let locked = |reason: String| Error::Key {
        key: key.to_owned(),
        reason,
    };
    let keys = archive
        .keys
        .as_ref()
        .ok_or_else(|| locked("it is encrypted, and there is no key file".into()))?;
    frame::open(name, stored, Some(keys)).map_err(|error| match error {
        frame::Error::Key(reason) => locked(reason),
        other => Error::corrupt(key, other.to_string()),
    })
}

/// Returns the part of `object` in `range`, or `None` if the object ends earlier.
pub(super) fn slice(object: &Bytes, range: &Range<u64>) -> Option<Bytes> {
    (range.end <= object.len() as u64).then(|| object.slice(range.start as usize..range.end as usize))
}

/// The event ids of a batch, which is otherwise left undecoded.
#[derive(prost::Message)]
struct BatchIds {
    #[prost(message, repeated, tag = "1")]
    events: Vec<EventId>,
}

impl_message!(BatchIds);

#[derive(prost::Message)]
struct EventId {
    #[prost(int64, tag = "1")]
    event_id: i64,
}

/// Returns the id after the last event of an encoded `History`, or `None` unless its ids count up from `first`.
pub(super) fn end_of_batch(batch: &[u8], first: i64) -> Option<i64> {
    let events = BatchIds::decode(batch)
        .ok()
        .filter(|batch| !batch.events.is_empty())?
        .events;
    events.iter().try_fold(first, |next, event| {
        if event.event_id == next {
            next.checked_add(1)
        } else {
            None
        }
    })
}
