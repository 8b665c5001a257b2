//! The wire format of frames between nodes, and an incremental decoder.
//!
//! `stream.rs` reads and writes the frames.
//!
//! # Contract
//! A connection carries frames and nothing else, in both directions. All numbers are little-endian:
//!
//! ```text
//! offset  bytes  field
//!      0      2  magic, the letters "Bc"
//!      2      1  format of this header: 1
//!      3      1  kind, see [`Kind`]
//!      4      4  payload length in bytes, at most the kind's own limit
//!      8      8  call number: chosen by the dialler for Request, Notice and RaftCall;
//!                echoed in Response, RaftAnswer, Error and Cancel; 0 in the others
//!     16      4  CRC32C of the payload
//!     20      4  CRC32C of bytes 0 to 19
//!     24         payload
//! ```
//!
//! The first frame in each direction must be a Hello, and no later frame may be one. So a peer that has not identified
//! itself can make this node buffer at most 16 KiB.
//!
//! The header has a separate checksum, so that a corrupt length is detected before the decoder waits for that many
//! bytes. Any violation of this format closes the connection, because the start of the next frame cannot be found.
//! Payloads are slices of the read buffer and are not copied.

use bytes::{BufMut, Bytes, BytesMut};

/// Size of the frame header.
pub const HEADER_BYTES: usize = 24;
/// Upper bound on the payload size of every kind of frame.
pub const PAYLOAD_BYTES_MAX: usize = 64 << 20;

pub(super) const MAGIC: [u8; 2] = *b"Bc";
const FORMAT: u8 = 1;
/// Buffer space reserved for a read when the size of the next frame is unknown.
const READ_BYTES: usize = 32 << 10;
/// The buffer grows when it has less spare capacity than this.
const READ_BYTES_MIN: usize = 4 << 10;

/// The kind of a frame's payload. Each kind has a number on the wire, which must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `node.Hello`, the first frame in each direction.
    Hello,
    /// `node.Request`, from the dialler.
    Request,
    /// `node.Response`, to the dialler.
    Response,
    /// `node.Notice`, from the dialler. It has no response.
    Notice,
    /// A message of the `raft` crate, from the dialler. It is opaque to this crate.
    RaftCall,
    /// The response to a `RaftCall`, to the dialler.
    RaftAnswer,
    /// A failed call: a one-byte code (1 busy, 2 rejected, 3 failed), then a message in UTF-8.
    Error,
    /// The dialler has stopped waiting for this call.
    Cancel,
    /// A keepalive without payload.
    Ping,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Hello,
            2 => Self::Request,
            3 => Self::Response,
            4 => Self::Notice,
            5 => Self::RaftCall,
            6 => Self::RaftAnswer,
            7 => Self::Error,
            8 => Self::Cancel,
            9 => Self::Ping,
            _ => return None,
        })
    }

    fn byte(self) -> u8 {
        match self {
            Self::Hello => 1,
            Self::Request => 2,
            Self::Response => 3,
            Self::Notice => 4,
            Self::RaftCall => 5,
            Self::RaftAnswer => 6,
            Self::Error => 7,
            Self::Cancel => 8,
            Self::Ping => 9,
        }
    }

    /// Returns the payload size limit of this kind, in bytes.
    pub fn payload_bytes_max(self) -> usize {
        match self {
            Self::Hello => 16 << 10,
            Self::Notice => 32 << 20,
            // These kinds need the largest limit, because a workflow reset carries whole histories.
            Self::Request | Self::Response | Self::RaftCall | Self::RaftAnswer => PAYLOAD_BYTES_MAX,
            Self::Error => 16 << 10,
            Self::Cancel | Self::Ping => 0,
        }
    }
}

/// A decoded frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The kind of the payload.
    pub kind: Kind,
    /// The number that pairs a call with its response or cancellation.
    pub call: u64,
    /// The payload, whose checksum has been verified.
    pub payload: Bytes,
}

/// Why a byte stream cannot be decoded any further.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header does not start with the magic bytes.
    #[error("not a frame of the peer protocol (starts with {0:02x?})")]
    Magic([u8; 2]),
    /// The header has an unsupported format version.
    #[error("unsupported frame format {0}; this node reads format {FORMAT}")]
    Format(u8),
    /// The header is corrupt.
    #[error("frame header checksum mismatch")]
    HeaderChecksum,
    /// The kind byte is unknown.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The first frame is not a Hello, or a later one is.
    #[error("unexpected {0:?} frame: a Hello must come first, and only once")]
    Order(Kind),
    /// The declared payload length exceeds the limit.
    #[error("{kind:?} frame of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLong {
        /// The kind of the frame.
        kind: Kind,
        /// The declared length.
        bytes: usize,
        /// The limit for this kind.
        bytes_max: usize,
    },
    /// The payload is corrupt.
    #[error("payload checksum mismatch in a {0:?} frame")]
    PayloadChecksum(Kind),
}

/// Decodes frames from bytes that arrive in arbitrary chunks.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
    /// Header of the frame whose payload is still incomplete. It has been removed from `buffer`.
    header: Option<Header>,
    /// Whether the Hello has been received.
    opened: bool,
    failed: Option<FrameError>,
}

#[derive(Debug, Clone, Copy)]
struct Header {
    kind: Kind,
    call: u64,
    payload_bytes: usize,
    payload_checksum: u32,
}

impl Decoder {
    /// Returns the buffer to append the next received bytes to, with spare capacity reserved.
    pub fn room(&mut self) -> &mut BytesMut {
        let missing = self
            .header
            .map_or(0, |header| header.payload_bytes.saturating_sub(self.buffer.len()));
        let spare = self.buffer.capacity() - self.buffer.len();
        if spare < missing.max(READ_BYTES_MIN) {
            self.buffer.reserve(missing.max(READ_BYTES));
        }
        &mut self.buffer
    }

    /// Returns the next complete frame, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// The stream violates the frame format. Every later call returns the same error.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.advance().inspect_err(|error| self.failed = Some(error.clone()))
    }

    /// Returns whether no partial frame is buffered, so that the stream can end cleanly here.
    pub fn is_between_frames(&self) -> bool {
        self.header.is_none() && self.buffer.is_empty()
    }

    fn advance(&mut self) -> Result<Option<Frame>, FrameError> {
        let header = match self.header {
            Some(header) => header,
            None => {
                let Some(header) = read_header(&self.buffer)? else {
                    return Ok(None);
                };
                if (header.kind == Kind::Hello) == self.opened {
                    return Err(FrameError::Order(header.kind));
                }
                self.opened = true;
                drop(self.buffer.split_to(HEADER_BYTES));
                self.header = Some(header);
                header
            }
        };
        if self.buffer.len() < header.payload_bytes {
            return Ok(None);
        }
        self.header = None;
        let payload = self.buffer.split_to(header.payload_bytes).freeze();
        if crc32c::crc32c(&payload) != header.payload_checksum {
            return Err(FrameError::PayloadChecksum(header.kind));
        }
        Ok(Some(Frame {
            kind: header.kind,
            call: header.call,
            payload,
        }))
    }
}

/// Appends a frame whose payload `encode` writes directly into `buffer`.
///
/// The caller must keep the payload within [`Kind::payload_bytes_max`].
pub fn append(buffer: &mut BytesMut, kind: Kind, call: u64, encode: impl FnOnce(&mut BytesMut)) {
    let start = buffer.len();
    buffer.put_bytes(0, HEADER_BYTES);
    encode(buffer);
    let (_, frame) = buffer.split_at_mut(start);
    let (header, payload) = frame.split_at_mut(HEADER_BYTES);
    header.copy_from_slice(&encode_header(kind, call, payload));
}

/// Appends only the header for `payload`, so that the caller can send the payload without copying it.
pub fn append_header(buffer: &mut BytesMut, kind: Kind, call: u64, payload: &[u8]) {
    buffer.put_slice(&encode_header(kind, call, payload));
}

fn encode_header(kind: Kind, call: u64, payload: &[u8]) -> [u8; HEADER_BYTES] {
    debug_assert!(payload.len() <= kind.payload_bytes_max(), "senders check the length");
    let length = u32::try_from(payload.len()).expect("payloads are limited to 64 MiB");
    let mut header = [0; HEADER_BYTES];
    let mut rest = header.as_mut_slice();
    rest.put_slice(&MAGIC);
    rest.put_u8(FORMAT);
    rest.put_u8(kind.byte());
    rest.put_u32_le(length);
    rest.put_u64_le(call);
    rest.put_u32_le(crc32c::crc32c(payload));
    let (checked, mut checksum) = header.split_at_mut(HEADER_BYTES - 4);
    checksum.put_u32_le(crc32c::crc32c(checked));
    header
}

/// Returns `None` if the header is incomplete. Wrong magic is detected as soon as two bytes have arrived.
fn read_header(buffer: &[u8]) -> Result<Option<Header>, FrameError> {
    if let Some(magic) = buffer.first_chunk::<2>()
        && *magic != MAGIC
    {
        return Err(FrameError::Magic(*magic));
    }
    let Some(header) = buffer.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let [
        _,
        _,
        format,
        kind,
        l0,
        l1,
        l2,
        l3,
        c0,
        c1,
        c2,
        c3,
        c4,
        c5,
        c6,
        c7,
        p0,
        p1,
        p2,
        p3,
        ..,
    ] = *header;
    if format != FORMAT {
        return Err(FrameError::Format(format));
    }
    let (checked, checksum) = header.split_at(HEADER_BYTES - 4);
    if crc32c::crc32c(checked).to_le_bytes() != checksum {
        return Err(FrameError::HeaderChecksum);
    }
    let kind = Kind::from_byte(kind).ok_or(FrameError::Kind(kind))?;
    let bytes = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    let bytes_max = kind.payload_bytes_max();
    if bytes > bytes_max {
        return Err(FrameError::TooLong { kind, bytes, bytes_max });
    }
    let call = u64::from_le_bytes([c0, c1, c2, c3, c4, c5, c6, c7]);
    let payload_checksum = u32::from_le_bytes([p0, p1, p2, p3]);
    Ok(Some(Header {
        kind,
        call,
        payload_bytes: bytes,
        payload_checksum,
    }))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn encode(frames: &[Frame]) -> BytesMut {
        let mut buffer = BytesMut::new();
        for frame in frames {
            append(&mut buffer, frame.kind, frame.call, |buffer| {
                buffer.put_slice(&frame.payload);
            });
        }
        buffer
    }

    /// Decodes `stream` in chunks, cycling through the sizes in `pieces`.
    fn decode(stream: &[u8], pieces: &[usize]) -> (Vec<Frame>, Option<FrameError>) {
        let mut decoder = Decoder::default();
        let mut found = Vec::new();
        let mut rest = stream;
        for piece in pieces.iter().cycle() {
            loop {
                match decoder.next_frame() {
                    Ok(Some(frame)) => found.push(frame),
                    Ok(None) => break,
                    Err(error) => return (found, Some(error)),
                }
            }
            if rest.is_empty() {
                break;
            }
            let (piece, after) = rest.split_at(rest.len().min(*piece));
            decoder.room().put_slice(piece);
            rest = after;
        }
        (found, None)
    }

    fn hello() -> Frame {
        Frame {
            kind: Kind::Hello,
            call: 0,
            payload: Bytes::from_static(b"hello"),
        }
    }

    fn any_frame() -> impl Strategy<Value = Frame> {
        let kinds = [
            Kind::Request,
            Kind::Response,
            Kind::Notice,
            Kind::RaftCall,
            Kind::RaftAnswer,
            Kind::Error,
        ];
        let full = (
            proptest::sample::select(kinds.to_vec()),
            any::<u64>(),
            vec(any::<u8>(), 0..2_000),
        )
            .prop_map(|(kind, call, payload)| Frame {
                kind,
                call,
                payload: payload.into(),
            });
        let empty =
            (proptest::sample::select(vec![Kind::Cancel, Kind::Ping]), any::<u64>()).prop_map(|(kind, call)| Frame {
                kind,
                call,
                payload: Bytes::new(),
            });
        prop_oneof![4 => full, 1 => empty]
    }

    fn any_stream() -> impl Strategy<Value = Vec<Frame>> {
        vec(any_frame(), 0..12).prop_map(|mut frames| {
            frames.insert(0, hello());
            frames
        })
    }

    proptest! {
        #[test]
        fn frames_survive_any_split(frames in any_stream(), pieces in vec(1usize..3_000, 1..20)) {
            let (found, error) = decode(&encode(&frames), &pieces);
            prop_assert_eq!(error, None);
            prop_assert_eq!(found, frames);
        }

        #[test]
        fn a_flipped_bit_never_yields_another_frame(
            frames in any_stream(), at in any::<prop::sample::Index>(), bit in 0u8..8, pieces in vec(1usize..900, 1..9)
        ) {
            let mut stream = encode(&frames);
            let at = at.index(stream.len());
            stream[at] ^= 1 << bit;
            let (found, error) = decode(&stream, &pieces);
            prop_assert!(error.is_some());
            prop_assert!(found.len() < frames.len());
            prop_assert_eq!(&found[..], &frames[..found.len()]);
        }

        #[test]
        fn a_truncated_stream_yields_its_complete_frames(frames in any_stream(), at in any::<prop::sample::Index>()) {
            let stream = encode(&frames);
            let (found, error) = decode(&stream[..at.index(stream.len())], &[77]);
            prop_assert_eq!(error, None);
            prop_assert_eq!(&found[..], &frames[..found.len()]);
        }
    }

    /// Builds a header with these fields and a valid checksum.
    fn forged(kind: u8, format: u8, length: u32) -> Vec<u8> {
        let mut header = Vec::new();
        header.put_slice(&MAGIC);
        header.put_slice(&[format, kind]);
        header.put_u32_le(length);
        header.put_bytes(0, 12);
        let checksum = crc32c::crc32c(&header);
        header.put_u32_le(checksum);
        header
    }

    #[test]
    fn each_kind_of_corruption_has_a_distinct_error() {
        let one = |bytes: &[u8]| decode(bytes, &[7]).1.expect("an error");
        assert_eq!(one(b"GET / HTTP/1.1\r\n\r\n"), FrameError::Magic(*b"GE"));
        assert_eq!(one(&forged(1, 9, 0)), FrameError::Format(9));
        assert_eq!(one(&forged(200, 1, 0)), FrameError::Kind(200));
        let bytes_max = Kind::Hello.payload_bytes_max();
        let bytes = u32::MAX as usize;
        assert_eq!(
            one(&forged(1, 1, u32::MAX)),
            FrameError::TooLong {
                kind: Kind::Hello,
                bytes,
                bytes_max
            }
        );
        assert_eq!(one(&forged(9, 1, 0)), FrameError::Order(Kind::Ping));
        assert_eq!(one(&encode(&[hello(), hello()])), FrameError::Order(Kind::Hello));
        let mut corrupted = encode(&[hello()]);
        corrupted[HEADER_BYTES + 2] ^= 1;
        assert_eq!(one(&corrupted), FrameError::PayloadChecksum(Kind::Hello));
        corrupted[9] ^= 1;
        assert_eq!(one(&corrupted), FrameError::HeaderChecksum);
    }

    #[test]
    fn errors_are_sticky_and_reserve_no_payload_memory() {
        let mut decoder = Decoder::default();
        decoder.room().put_slice(&forged(5, 1, PAYLOAD_BYTES_MAX as u32));
        assert_eq!(decoder.next_frame(), Err(FrameError::Order(Kind::RaftCall)));
        decoder.room().put_slice(&encode(&[hello()]));
        assert_eq!(decoder.next_frame(), Err(FrameError::Order(Kind::RaftCall)));
        assert!(decoder.room().capacity() <= 2 * READ_BYTES);
    }

    #[test]
    fn payloads_are_not_copied() {
        let payload = Bytes::from(vec![7; 100_000]);
        let frames = [
            hello(),
            Frame {
                kind: Kind::RaftCall,
                call: 3,
                payload,
            },
        ];
        let mut decoder = Decoder::default();
        decoder.room().put_slice(&encode(&frames));
        let range = decoder.room().as_ptr_range();
        assert_eq!(decoder.next_frame().expect("whole").as_ref(), Some(&frames[0]));
        let found = decoder.next_frame().expect("whole").expect("complete");
        assert!(range.contains(&found.payload.as_ptr()));
        assert!(decoder.is_between_frames());
    }
}
