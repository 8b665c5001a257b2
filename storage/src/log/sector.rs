//! Self-describing sectors, the unit in which the Raft log is written. Each write to the log, called a *batch*, fills
//! one or more sectors.
//!
//! # Contract
//! A power loss leaves each sector either entirely old or entirely new. Every sector carries a checksum and a batch
//! number, so recovery can classify it as one of:
//! - part of the expected batch;
//! - stale: blank, from an older batch in a reused file, or from a write that a crash interrupted;
//! - corrupt: anything else, since no crash can produce it.
//!
//! Sector layout (integers are little-endian):
//!
//! | bytes | content |
//! | --- | --- |
//! | 0..4 | CRC32C of the sector's file offset (8 bytes) and bytes 4..512 |
//! | 4..8 | session id: a random number chosen each time the log is opened |
//! | 8..16 | batch number, counted from 1 across the whole log |
//! | 16..512 | payload: part of the batch, padded with zeros |
//!
//! The concatenated payloads form the batch's stream, which [`super::batch`] describes.

pub(super) use crate::vfs::SECTOR;

/// Length of the sector header.
const HEADER_BYTES: usize = 16;

/// Payload bytes per sector.
pub(super) const PAYLOAD_BYTES: usize = SECTOR - HEADER_BYTES;

/// The classification of a sector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sector {
    /// All zeros, or past the end of the file.
    Blank,
    Written {
        session: u32,
        number: u64,
    },
    /// Not blank, and the checksum does not match.
    Corrupt,
}

/// Classifies the sector read at `offset`, a multiple of [`SECTOR`]. `bytes` may be short at the end of a file.
pub(super) fn inspect(bytes: &[u8], offset: u64) -> Sector {
    let Some((header, payload)) = split_header(bytes) else {
        return Sector::Blank;
    };
    if header.crc == checksum(offset, header.session, header.number, payload) {
        return Sector::Written {
            session: header.session,
            number: header.number,
        };
    }
    if bytes.iter().all(|byte| *byte == 0) {
        Sector::Blank
    } else {
        Sector::Corrupt
    }
}

/// Returns the highest batch number `>= least` among the valid sectors in `bytes`, which were read at `offset`.
pub(super) fn newest(bytes: &[u8], offset: u64, least: u64) -> Option<u64> {
    let (whole, _) = bytes.as_chunks::<SECTOR>();
    let sectors = (offset..).step_by(SECTOR).zip(whole);
    // Nearly all sectors are blank or stale, so filter by number before computing checksums.
    let candidates =
        sectors.filter(|(_, sector)| split_header(*sector).is_some_and(|(header, _)| header.number >= least));
    let numbers = candidates.filter_map(|(at, sector)| match inspect(sector, at) {
        Sector::Written { number, .. } => Some(number),
        Sector::Blank | Sector::Corrupt => None,
    });
    numbers.max()
}

/// Returns the payload of a complete sector.
pub(super) fn payload(bytes: &[u8]) -> &[u8] {
    bytes.get(HEADER_BYTES..SECTOR).unwrap_or_default()
}

/// Returns the number of sectors needed for a stream of `len` bytes.
pub(super) fn count(len: usize) -> usize {
    len.div_ceil(PAYLOAD_BYTES)
}

/// Returns the file space needed for a stream of `len` bytes.
pub(super) fn extent(len: usize) -> usize {
    count(len) * SECTOR
}

/// Converts an offset in a stream to a file offset relative to the stream's first sector.
pub(super) fn position(at: usize) -> usize {
    at / PAYLOAD_BYTES * SECTOR + HEADER_BYTES + at % PAYLOAD_BYTES
}

/// Returns the number of bytes from `position` to the end of its sector.
pub(super) fn rest(position: usize) -> usize {
    SECTOR - position % SECTOR
}

/// Returns the total size of the sectors that contain `len` stream bytes starting at file offset `position`.
pub(super) fn span(position: usize, len: usize) -> usize {
    let first = rest(position).min(len);
    SECTOR + extent(len - first)
}

/// Appends stream bytes to `sectors`, reserving space for a header at the start of each sector.
pub(super) fn put(sectors: &mut Vec<u8>, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        if sectors.len().is_multiple_of(SECTOR) {
            sectors.extend_from_slice(&[0; HEADER_BYTES]);
        }
        let (now, later) = bytes.split_at(bytes.len().min(rest(sectors.len())));
        sectors.extend_from_slice(now);
        bytes = later;
    }
}

/// Pads the last sector and fills in all sector headers. `offset` is the file offset of the first sector.
pub(super) fn seal(sectors: &mut Vec<u8>, offset: u64, session: u32, number: u64) {
    sectors.resize(sectors.len().next_multiple_of(SECTOR), 0);
    let mut offset = offset;
    let (whole, _) = sectors.as_chunks_mut::<SECTOR>();
    for sector in whole {
        let (header, payload) = sector.split_at_mut(HEADER_BYTES);
        let crc = checksum(offset, session, number, payload);
        let fields = [crc.to_le_bytes(), session.to_le_bytes()];
        header
            .get_mut(..8)
            .expect("a header has 16 bytes")
            .copy_from_slice(fields.as_flattened());
        header
            .get_mut(8..)
            .expect("a header has 16 bytes")
            .copy_from_slice(&number.to_le_bytes());
        offset += SECTOR as u64;
    }
}

/// Extracts `len` stream bytes starting at file offset `position`. `sectors` were read at `offset`, and the first of
/// them contains `position`. Verifies each sector, and fails with the offset of the first invalid one.
pub(super) fn extract(sectors: &[u8], offset: u64, position: u64, len: usize) -> Result<Vec<u8>, u64> {
    let mut taken = Vec::with_capacity(len);
    let mut skip = usize::try_from(position - offset).map_err(|_| offset)?;
    let mut at = offset;
    let mut rest = sectors;
    while taken.len() < len {
        let (sector, after) = rest.split_at_checked(SECTOR).ok_or(at)?;
        if !matches!(inspect(sector, at), Sector::Written { .. }) {
            return Err(at);
        }
        let found = sector.get(skip..).ok_or(at)?;
        taken.extend_from_slice(found.get(..found.len().min(len - taken.len())).ok_or(at)?);
        rest = after;
        skip = HEADER_BYTES;
        at += SECTOR as u64;
    }
    Ok(taken)
}

struct Header {
    crc: u32,
    session: u32,
    number: u64,
}

fn split_header(bytes: &[u8]) -> Option<(Header, &[u8])> {
    let (crc, after) = bytes.get(..SECTOR)?.split_first_chunk::<4>()?;
    let (session, after) = after.split_first_chunk::<4>()?;
    let (number, payload) = after.split_first_chunk::<8>()?;
    let header = Header {
        crc: u32::from_le_bytes(*crc),
        session: u32::from_le_bytes(*session),
        number: u64::from_le_bytes(*number),
    };
    Some((header, payload))
}

fn checksum(offset: u64, session: u32, number: u64, payload: &[u8]) -> u32 {
    let mut header = [0; 20];
    let (dest, fields) = header.split_at_mut(8);
    dest.copy_from_slice(&offset.to_le_bytes());
    let (first, second) = fields.split_at_mut(4);
    first.copy_from_slice(&session.to_le_bytes());
    second.copy_from_slice(&number.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&header), payload)
}
