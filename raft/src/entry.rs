//! Log entries and their encoding. An entry is encoded once, and the same bytes are then stored and sent.
//!
//! `group.rs` encodes the entries, and `replay.rs` decodes them. A *begin* entry opens an epoch, and a *decision* is
//! one batch of writes that the leader proposes in that epoch (`cursor.rs`). The *restart* number counts the epochs
//! within a Raft term.
//!
//! # Contract
//! An entry is a `raft.v1.Entry`. In a normal entry, the field `normal` holds an *envelope*: a 52-byte header with
//! little-endian numbers, followed by the mutations (an encoded `storage` batch).
//!
//! | offset | bytes | content |
//! | --- | --- | --- |
//! | 0 | 1 | format, 1 |
//! | 1 | 1 | kind: 1 begin, 2 decision, 3 split, 4 set-back, 5 end of a set-back |
//! | 2 | 2 | feature level of the mutations, 0 for a begin |
//! | 4 | 4 | id of the key that encrypts the mutations, 0 for none |
//! | 8 | 8 | epoch: Raft term |
//! | 16 | 8 | epoch: restart |
//! | 24 | 8 | sequence number of the decision in its epoch, 0 for a begin |
//! | 32 | 8 | shard time, Unix nanoseconds |
//! | 40 | 8 | log index of the meta group that the decision depends on |
//! | 48 | 4 | CRC32C over bytes 0..48 and all that follows the header |
//!
//! A split has 12 more bytes before its mutations: the child's group id (8) and first slot (4).
//!
//! In the encoded entry, the envelope comes first and the log id last. This lets the proposer encode everything else
//! in advance; the log id is appended when the leader assigns it.

use std::fmt;

use bristlecone_raft_proto::record;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::entry::{RaftEntry, RaftPayload};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::cursor::EpochId;
use crate::split::Split;
use crate::types::{self, CommittedLeaderId, LogId, Membership};

const FORMAT: u8 = 1;
const _: () = assert!(
    FORMAT == 1,
    "the reader accepts only FORMAT, and must go on accepting the entries of release 0.1, which have format 1"
);
const HEADER: usize = 52;
const CRC_OFFSET: usize = 48;
const SPLIT_BYTES: usize = 12;
/// Field numbers of `raft.v1.Entry`.
const LOG_ID_FIELD: u32 = 1;
const NORMAL_FIELD: u32 = 4;
/// Maximum size of an entry in addition to its mutations, in bytes. The last 8 bytes allow for the protobuf key and
/// length of the envelope.
pub(crate) const ENTRY_OVERHEAD: usize = HEADER + SPLIT_BYTES + LOG_ID_RESERVE + 8;
/// Bytes reserved after the payload for the log id, including its protobuf key and length.
const LOG_ID_RESERVE: usize = 40;

/// The kind of a normal entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Opens an epoch.
    Begin,
    /// Carries a batch of mutations.
    Decision,
    /// A decision that also splits the group and ends the epoch.
    Split(Split),
    /// A decision whose time may be earlier than the group's time.
    SetBack,
    /// A decision which records that the group's rows have been adjusted to the latest set-back.
    EndSetBack,
}

/// A decoded envelope. The module documentation describes the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    pub kind: Kind,
    pub feature_level: u16,
    pub epoch: EpochId,
    pub number: u64,
    pub time: i64,
    pub meta_index: u64,
    pub mutations: Bytes,
}

/// Why an entry could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error("the entry is truncated or malformed")]
    Malformed,
    #[error("checksum mismatch, so the entry is corrupt")]
    Corrupt,
    /// The entry was written by a newer version.
    #[error("the entry has an unknown format or kind: use a newer version of Bristlecone")]
    Unknown,
}

/// An encoded entry that has no log id yet.
pub struct Proposal {
    encoded: BytesMut,
    /// Offset of the envelope in `encoded`, after the protobuf field's key and length.
    start: usize,
}

/// A log entry.
#[derive(Clone)]
pub struct Entry {
    pub log_id: LogId,
    pub payload: Payload,
    /// The encoded `raft.v1.Entry`, including the log id.
    pub encoded: Bytes,
}

/// The payload of a log entry.
#[derive(Clone)]
pub enum Payload {
    Blank,
    /// An encoded envelope.
    Normal(Bytes),
    Membership(Membership),
}

/// The payload of an entry that has not been appended yet.
pub enum NewPayload {
    Blank,
    Normal(Proposal),
    Membership(Membership),
}

impl Envelope {
    /// Decodes and verifies an envelope. The mutations share the memory of `raw`.
    ///
    /// # Errors
    /// Fails if the envelope is truncated, has a wrong checksum, or uses an unknown format.
    pub fn decode(raw: &Bytes) -> Result<Self, EntryError> {
        let (header, mut body) = raw.split_at_checked(HEADER).ok_or(EntryError::Malformed)?;
        let (checked, mut crc) = header.split_at(CRC_OFFSET);
        let mut rest = checked;
        if rest.get_u8() != FORMAT {
            return Err(EntryError::Unknown);
        }
        let kind = rest.get_u8();
        if crc32c::crc32c_append(crc32c::crc32c(checked), body) != crc.get_u32_le() {
            return Err(EntryError::Corrupt);
        }
        let kind = match kind {
            1 => Kind::Begin,
            2 => Kind::Decision,
            3 if body.len() < SPLIT_BYTES => return Err(EntryError::Malformed),
            3 => Kind::Split(Split {
                child: body.get_u64_le(),
                cut: body.get_u32_le(),
            }),
            4 => Kind::SetBack,
            5 => Kind::EndSetBack,
            _ => return Err(EntryError::Unknown),
        };
        let feature_level = rest.get_u16_le();
        // This is the id of the encryption key. This version cannot decrypt entries.
        if rest.get_u32_le() != 0 {
            return Err(EntryError::Unknown);
        }
        Ok(Self {
            kind,
            feature_level,
            epoch: EpochId {
                term: rest.get_u64_le(),
                restart: rest.get_u64_le(),
            },
            number: rest.get_u64_le(),
            time: rest.get_i64_le(),
            meta_index: rest.get_u64_le(),
            mutations: raw.slice(raw.len() - body.len()..),
        })
    }

    /// Returns the header for a body that consists of `prefix` and the mutations.
    fn header(&self, prefix: &[u8]) -> [u8; HEADER] {
        let mut header = [0; HEADER];
        let mut to = &mut header[..];
        to.put_u8(FORMAT);
        to.put_u8(match self.kind {
            Kind::Begin => 1,
            Kind::Decision => 2,
            Kind::Split(_) => 3,
            Kind::SetBack => 4,
            Kind::EndSetBack => 5,
        });
        to.put_u16_le(self.feature_level);
        // The id of the encryption key: the mutations are not encrypted.
        to.put_u32_le(0);
        to.put_u64_le(self.epoch.term);
        to.put_u64_le(self.epoch.restart);
        to.put_u64_le(self.number);
        to.put_i64_le(self.time);
        to.put_u64_le(self.meta_index);
        let (checked, crc) = header.split_at_mut(CRC_OFFSET);
        let sum = crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(checked), prefix), &self.mutations);
        crc.copy_from_slice(&sum.to_le_bytes());
        header
    }
}

impl Proposal {
    /// Encodes `envelope`, leaving spare capacity for the log id.
    pub fn new(envelope: &Envelope) -> Self {
        let mut prefix: Vec<u8> = Vec::new();
        if let Kind::Split(split) = envelope.kind {
            prefix.put_u64_le(split.child);
            prefix.put_u32_le(split.cut);
        }
        let len = HEADER + prefix.len() + envelope.mutations.len();
        let mut encoded = BytesMut::with_capacity(len + LOG_ID_RESERVE + 8);
        encode_key(NORMAL_FIELD, WireType::LengthDelimited, &mut encoded);
        encode_varint(len as u64, &mut encoded);
        let start = encoded.len();
        encoded.put_slice(&envelope.header(&prefix));
        encoded.put_slice(&prefix);
        encoded.put_slice(&envelope.mutations);
        Self { encoded, start }
    }

    fn into_entry(mut self, log_id: LogId) -> Entry {
        let end = self.encoded.len();
        put_log_id(&log_id, &mut self.encoded);
        let encoded = self.encoded.freeze();
        let payload = Payload::Normal(encoded.slice(self.start..end));
        Entry {
            log_id,
            payload,
            encoded,
        }
    }
}

impl Entry {
    /// Decodes a stored or received entry. The payload shares the memory of `encoded`.
    ///
    /// # Errors
    /// [`EntryError::Malformed`] if the bytes are not a complete entry. The envelope is not verified here.
    pub fn decode(encoded: Bytes) -> Result<Self, EntryError> {
        let record = record::Entry::decode(encoded.clone()).map_err(|_| EntryError::Malformed)?;
        let log_id = types::log_id_from(&record.log_id.ok_or(EntryError::Malformed)?);
        let payload = match record.payload.ok_or(EntryError::Malformed)? {
            record::entry::Payload::Blank(_) => Payload::Blank,
            record::entry::Payload::Normal(raw) => Payload::Normal(raw),
            record::entry::Payload::Membership(m) => {
                Payload::Membership(types::membership_from(&m).ok_or(EntryError::Malformed)?)
            }
        };
        Ok(Self {
            log_id,
            payload,
            encoded,
        })
    }
}

fn put_log_id(log_id: &LogId, to: &mut BytesMut) {
    let record = types::log_id_to(log_id);
    encode_key(LOG_ID_FIELD, WireType::LengthDelimited, to);
    encode_varint(record.encoded_len() as u64, to);
    record.encode_raw(to);
}

fn encode_without_log_id(payload: record::entry::Payload) -> BytesMut {
    let record = record::Entry {
        log_id: None,
        payload: Some(payload),
    };
    let mut encoded = BytesMut::with_capacity(record.encoded_len() + LOG_ID_RESERVE);
    record.encode_raw(&mut encoded);
    encoded
}

impl RaftEntry for Entry {
    type CommittedLeaderId = CommittedLeaderId;
    type Payload = NewPayload;

    fn new(log_id: LogId, payload: NewPayload) -> Self {
        let (payload, mut encoded) = match payload {
            NewPayload::Normal(proposal) => return proposal.into_entry(log_id),
            NewPayload::Blank => (
                Payload::Blank,
                encode_without_log_id(record::entry::Payload::Blank(true)),
            ),
            NewPayload::Membership(m) => {
                let record = types::membership_to(None, &m);
                (
                    Payload::Membership(m),
                    encode_without_log_id(record::entry::Payload::Membership(record)),
                )
            }
        };
        put_log_id(&log_id, &mut encoded);
        Self {
            log_id,
            payload,
            encoded: encoded.freeze(),
        }
    }

    fn log_id_parts(&self) -> (&CommittedLeaderId, u64) {
        (&self.log_id.leader_id, self.log_id.index)
    }

    fn get_membership(&self) -> Option<Membership> {
        match &self.payload {
            Payload::Membership(m) => Some(m.clone()),
            Payload::Blank | Payload::Normal(_) => None,
        }
    }
}

impl RaftPayload for NewPayload {
    type D = Proposal;
    type Membership = Membership;

    fn blank() -> Self {
        Self::Blank
    }

    fn with_normal(self, data: Proposal) -> Self {
        Self::Normal(data)
    }

    fn with_membership(self, membership: Membership) -> Self {
        Self::Membership(membership)
    }

    fn get_membership(&self) -> Option<Membership> {
        match self {
            Self::Membership(m) => Some(m.clone()),
            Self::Blank | Self::Normal(_) => None,
        }
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proposal of {} bytes", self.encoded.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Debug for NewPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Normal(proposal) => fmt::Debug::fmt(proposal, f),
            Self::Membership(m) => write!(f, "{m}"),
        }
    }
}

impl fmt::Display for NewPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.payload {
            Payload::Blank => write!(f, "{}:blank", self.log_id),
            Payload::Normal(raw) => write!(f, "{}:{} bytes", self.log_id, raw.len()),
            Payload::Membership(m) => write!(f, "{}:{m}", self.log_id),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
