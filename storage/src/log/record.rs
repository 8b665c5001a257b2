//! The records of the Raft log, and their encoding. Each operation on the log appends a record (`state.rs`), and
//! `replay.rs` reads the records back when the log is opened.
//!
//! A *segment* is a part of the log that fills one file, and is *live* until it is freed. A *batch* is one write to a
//! segment. GC copies the remaining entries out of old segments.
//!
//! # Contract
//! Each record is framed as follows (integers are little-endian):
//!
//! | bytes | content |
//! | --- | --- |
//! | 0..4 | CRC32C of bytes 4.. |
//! | 4..8 | length of the body |
//! | 8..16 | group id, or 0 if the record belongs to no group |
//! | 16 | kind |
//! | 17..20 | zero |
//! | 20.. | body |
//!
//! Kind numbers are never reused and body layouts never change. A new layout gets a new kind:
//!
//! | kind | body |
//! | --- | --- |
//! | 1 Begin | format (4), first live segment (8), end offset of the previous segment (8), group count (4) |
//! | 2 Checkpoint | purged (25), last (25), vote (2 + n), committed (2 + n) |
//! | 3 Entry | log id (24), bytes |
//! | 4 Moved | log id (24), bytes |
//! | 5 Vote, 6 Committed | bytes |
//! | 7 Truncate | new last log id (25) |
//! | 8 Purge, 9 Reset | log id (24) |
//! | 10 Remove | empty |
//! | 11 FirstLive | segment (8) |
//!
//! A log id is encoded as term, node id and index. An optional log id is preceded by a presence byte. An optional byte
//! string is preceded by its length plus one, or by 0 if it is absent.

use bristlecone_raft_proto::record::LogId;

/// Format version of the records that follow a `Begin` record.
pub(super) const FORMAT: u32 = 1;
const _: () = assert!(
    FORMAT == 1,
    "the reader accepts only FORMAT, and must go on accepting the logs of release 0.1, which have format 1"
);

/// Length of a record's frame, excluding the body.
pub(super) const FRAME: usize = 20;

/// Length of an entry record, excluding the payload.
pub(super) const ENTRY_FRAME: usize = FRAME + ID;

const ID: usize = 24;

/// Largest fixed-size part of any record body, which is that of `Checkpoint`.
const FIXED: usize = 2 * (1 + ID) + 2 * 2;

/// A log record. The module documentation describes the encoding.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Record<'a> {
    /// Starts a segment. A checkpoint for every group follows in the same batch.
    Begin(Begin),
    /// A group's metadata at the start of the segment.
    Checkpoint(Checkpoint<'a>),
    /// An appended entry.
    Entry(LogId, &'a [u8]),
    /// An existing entry that segment GC relocated.
    Moved(LogId, &'a [u8]),
    Vote(&'a [u8]),
    Committed(&'a [u8]),
    Truncate(Option<LogId>),
    Purge(LogId),
    Reset(LogId),
    Remove,
    /// Frees all segments before the given one.
    FirstLive(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Begin {
    pub(super) format: u32,
    pub(super) first_live: u64,
    /// Offset at which the previous segment's batches end; 0 in the first segment.
    pub(super) previous_end: u64,
    pub(super) groups: u32,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Checkpoint<'a> {
    pub(super) purged: Option<LogId>,
    pub(super) last: Option<LogId>,
    pub(super) vote: Option<&'a [u8]>,
    pub(super) committed: Option<&'a [u8]>,
}

impl<'a> Record<'a> {
    fn kind(&self) -> u8 {
        match self {
            Record::Begin(_) => 1,
            Record::Checkpoint(_) => 2,
            Record::Entry(..) => 3,
            Record::Moved(..) => 4,
            Record::Vote(_) => 5,
            Record::Committed(_) => 6,
            Record::Truncate(_) => 7,
            Record::Purge(_) => 8,
            Record::Reset(_) => 9,
            Record::Remove => 10,
            Record::FirstLive(_) => 11,
        }
    }

    /// Returns an upper bound on the encoded length.
    pub(super) fn encoded_len_max(&self) -> usize {
        let strings = match self {
            Record::Checkpoint(checkpoint) => {
                checkpoint.vote.map_or(0, <[u8]>::len) + checkpoint.committed.map_or(0, <[u8]>::len)
            }
            Record::Entry(_, bytes) | Record::Moved(_, bytes) | Record::Vote(bytes) | Record::Committed(bytes) => {
                bytes.len()
            }
            Record::Begin(_) | Record::Truncate(_) | Record::Purge(_) | Record::Reset(_) => 0,
            Record::Remove | Record::FirstLive(_) => 0,
        };
        FRAME + FIXED + strings
    }

    /// Encodes the record into `frame`, except for its trailing byte string, which is returned to avoid a copy.
    pub(super) fn encode(&self, group: u64, frame: &mut Vec<u8>) -> &'a [u8] {
        frame.clear();
        frame.extend_from_slice(&[0; 8]);
        frame.extend_from_slice(&group.to_le_bytes());
        frame.extend_from_slice(&[self.kind(), 0, 0, 0]);

        let mut tail: &[u8] = &[];
        match self {
            Record::Begin(begin) => {
                frame.extend_from_slice(&begin.format.to_le_bytes());
                frame.extend_from_slice(&begin.first_live.to_le_bytes());
                frame.extend_from_slice(&begin.previous_end.to_le_bytes());
                frame.extend_from_slice(&begin.groups.to_le_bytes());
            }
            Record::Checkpoint(checkpoint) => {
                put_optional_id(checkpoint.purged, frame);
                put_optional_id(checkpoint.last, frame);
                put_optional_bytes(checkpoint.vote, frame);
                put_optional_bytes(checkpoint.committed, frame);
            }
            Record::Entry(id, bytes) | Record::Moved(id, bytes) => {
                put_id(*id, frame);
                tail = bytes;
            }
            Record::Vote(bytes) | Record::Committed(bytes) => tail = bytes,
            Record::Truncate(last) => put_optional_id(*last, frame),
            Record::Purge(id) | Record::Reset(id) => put_id(*id, frame),
            Record::Remove => {}
            Record::FirstLive(segment) => frame.extend_from_slice(&segment.to_le_bytes()),
        }

        let body = u32::try_from(frame.len() - FRAME + tail.len()).expect("record size limits are below 4 GiB");
        frame
            .get_mut(4..8)
            .expect("the frame has 20 bytes")
            .copy_from_slice(&body.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(frame.get(4..).unwrap_or_default()), tail);
        frame
            .get_mut(..4)
            .expect("the frame has 20 bytes")
            .copy_from_slice(&crc.to_le_bytes());
        tail
    }

    /// Decodes the record at the start of `bytes`. Returns its group, the record and its encoded length.
    pub(super) fn decode(bytes: &'a [u8]) -> Result<(u64, Self, usize), &'static str> {
        let mut frame = Reader(bytes);
        let crc = frame.u32()?;
        let body = frame.u32()?;
        let len = FRAME
            .checked_add(usize::try_from(body).map_err(|_| TOO_SHORT)?)
            .ok_or(TOO_SHORT)?;
        let whole = bytes.get(..len).ok_or(TOO_SHORT)?;
        if crc32c::crc32c(whole.get(4..).ok_or(TOO_SHORT)?) != crc {
            return Err("record checksum mismatch");
        }

        let group = frame.u64()?;
        let [kind, ..] = *frame.array::<4>()?;
        let mut body = Reader(whole.get(FRAME..).ok_or(TOO_SHORT)?);
        let record = match kind {
            1 => Record::Begin(Begin {
                format: body.u32()?,
                first_live: body.u64()?,
                previous_end: body.u64()?,
                groups: body.u32()?,
            }),
            2 => Record::Checkpoint(Checkpoint {
                purged: body.optional_id()?,
                last: body.optional_id()?,
                vote: body.optional_bytes()?,
                committed: body.optional_bytes()?,
            }),
            3 => Record::Entry(body.id()?, body.rest()),
            4 => Record::Moved(body.id()?, body.rest()),
            5 => Record::Vote(body.rest()),
            6 => Record::Committed(body.rest()),
            7 => Record::Truncate(body.optional_id()?),
            8 => Record::Purge(body.id()?),
            9 => Record::Reset(body.id()?),
            10 => Record::Remove,
            11 => Record::FirstLive(body.u64()?),
            _ => return Err("unknown record kind"),
        };

        if body.0.is_empty() {
            Ok((group, record, len))
        } else {
            Err("record has trailing bytes")
        }
    }
}

const TOO_SHORT: &str = "record is truncated";

fn put_id(id: LogId, to: &mut Vec<u8>) {
    for field in [id.term, id.node_id, id.index] {
        to.extend_from_slice(&field.to_le_bytes());
    }
}

fn put_optional_id(id: Option<LogId>, to: &mut Vec<u8>) {
    to.push(u8::from(id.is_some()));
    put_id(id.unwrap_or_default(), to);
}

fn put_optional_bytes(bytes: Option<&[u8]>, to: &mut Vec<u8>) {
    let count = bytes.map_or(0, |bytes| bytes.len() + 1);
    to.extend_from_slice(
        &u16::try_from(count)
            .expect("votes and commit markers are at most 256 bytes")
            .to_le_bytes(),
    );
    to.extend_from_slice(bytes.unwrap_or_default());
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Result<&'a [u8; N], &'static str> {
        let (found, rest) = self.0.split_first_chunk::<N>().ok_or(TOO_SHORT)?;
        self.0 = rest;
        Ok(found)
    }

    fn u32(&mut self) -> Result<u32, &'static str> {
        Ok(u32::from_le_bytes(*self.array()?))
    }

    fn u64(&mut self) -> Result<u64, &'static str> {
        Ok(u64::from_le_bytes(*self.array()?))
    }

    fn id(&mut self) -> Result<LogId, &'static str> {
        Ok(LogId {
            term: self.u64()?,
            node_id: self.u64()?,
            index: self.u64()?,
        })
    }

    fn optional_id(&mut self) -> Result<Option<LogId>, &'static str> {
        let [there] = *self.array::<1>()?;
        let id = self.id()?;
        Ok((there != 0).then_some(id))
    }

    fn optional_bytes(&mut self) -> Result<Option<&'a [u8]>, &'static str> {
        let count = usize::from(u16::from_le_bytes(*self.array()?));
        let Some(len) = count.checked_sub(1) else {
            return Ok(None);
        };
        let (found, rest) = self.0.split_at_checked(len).ok_or(TOO_SHORT)?;
        self.0 = rest;
        Ok(Some(found))
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> LogId {
        LogId {
            term: 3,
            node_id: 2,
            index,
        }
    }

    #[test]
    fn every_record_kind_round_trips_and_detects_corruption() {
        let records = [
            Record::Begin(Begin {
                format: FORMAT,
                first_live: 7,
                previous_end: 512,
                groups: 2,
            }),
            Record::Checkpoint(Checkpoint {
                purged: None,
                last: Some(id(9)),
                vote: Some(b"v"),
                committed: Some(b""),
            }),
            Record::Checkpoint(Checkpoint {
                purged: Some(id(1)),
                last: None,
                vote: None,
                committed: None,
            }),
            Record::Entry(id(1), b"some bytes"),
            Record::Moved(id(1), b""),
            Record::Vote(b"vote"),
            Record::Committed(b"mark"),
            Record::Truncate(None),
            Record::Truncate(Some(id(4))),
            Record::Purge(id(5)),
            Record::Reset(id(6)),
            Record::Remove,
            Record::FirstLive(12),
        ];
        for record in records {
            let mut bytes = Vec::new();
            let tail = record.encode(77, &mut bytes).to_vec();
            bytes.extend_from_slice(&tail);
            let len = bytes.len();
            assert!(len <= record.encoded_len_max());
            bytes.extend_from_slice(b"next record");
            assert_eq!(Record::decode(&bytes), Ok((77, record, len)));
            for byte in 0..len {
                for bit in 0..8 {
                    bytes[byte] ^= 1 << bit;
                    assert!(Record::decode(&bytes).is_err(), "{record:?}: bit {bit} of byte {byte}");
                    bytes[byte] ^= 1 << bit;
                }
                assert!(Record::decode(&bytes[..byte]).is_err());
            }
        }
    }
}
