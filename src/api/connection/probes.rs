//! Slows down the pings with which Go clients probe the bandwidth of an HTTP/2 connection.
//!
//! grpc-go sends such a ping whenever it receives data and has none outstanding. On a fast network that is once per
//! response, and each costs both sides a wake-up, a read and a write. The server cannot turn them off, but the client
//! sends no second one while the first is unanswered.
//!
//! # Contract
//! - A probe is taken out of the input, and put back between two frames after [`PROBE_DELAY`]. At most one is held. All
//!   other bytes pass immediately and in order, including keepalive pings, which have another payload.
//! - The client has no timeout for a probe. It sizes its flow control windows by the data that arrives until the
//!   acknowledgement, so the delay errs on the side of larger windows. If the reader's buffer has no room for the
//!   probe, it stays held until more input arrives.
//! - The input is not validated here. A malformed stream is still malformed when the HTTP/2 library reads it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep};

/// Sizes of the HTTP/2 client preface, and of a frame's header, which starts with a 24-bit length.
pub(super) const PREFACE_BYTES: usize = 24;
pub(super) const FRAME_HEADER_BYTES: usize = 9;

/// Limits a connection to 20 probes per second.
const PROBE_DELAY: Duration = Duration::from_millis(50);
/// A PING frame with the payload that grpc-go 1.85 uses for probes (`bdp_estimator.go`).
const PROBE: [u8; 17] = [0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];
/// The types of the frames of a header block, and the flag of its last frame (RFC 9113, section 6).
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const END_HEADERS: u8 = 0x4;

/// Follows the frames that a client sends, from the start of its connection.
pub(super) struct ProbeDelay {
    /// Bytes that remain of the preface or of the current frame's payload.
    payload_left: usize,
    /// The part of the next frame's header that has arrived.
    header: Vec<u8>,
    /// No other frame may come between the frames of a header block.
    is_in_header_block: bool,
    /// The timer of the probe that is held.
    held: Option<Pin<Box<Sleep>>>,
}

impl ProbeDelay {
    pub fn new() -> Self {
        Self {
            payload_left: PREFACE_BYTES,
            header: Vec::new(),
            is_in_header_block: false,
            held: None,
        }
    }

    /// Reads from `stream`, as [`AsyncRead::poll_read`] does.
    pub fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        loop {
            let may_return = self.is_between_frames() && buf.remaining() >= PROBE.len();
            if may_return && self.held.take_if(|timer| timer.as_mut().poll(cx).is_ready()).is_some() {
                buf.put_slice(&PROBE);
                return Poll::Ready(Ok(()));
            }
            ready!(Pin::new(&mut *stream).poll_read(cx, buf))?;
            let read = buf.filled_mut().get_mut(before..).unwrap_or_default();
            let is_end = read.is_empty();
            let kept = self.remove_probe(read);
            buf.set_filled(before + kept);
            // An empty result would mean the end of the stream.
            if is_end || kept > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Moves the bytes that are to be passed on to the start of `bytes`, and returns their number.
    fn remove_probe(&mut self, bytes: &mut [u8]) -> usize {
        let mut at = 0;
        let mut end = bytes.len();
        while let Some(rest @ &[first, ..]) = bytes.get(at..end) {
            if self.payload_left > 0 {
                let skipped = self.payload_left.min(rest.len());
                self.payload_left -= skipped;
                at += skipped;
            } else if self.held.is_none() && self.is_between_frames() && rest.starts_with(&PROBE) {
                self.held = Some(Box::pin(sleep(PROBE_DELAY)));
                bytes.copy_within(at + PROBE.len()..end, at);
                end -= PROBE.len();
            } else {
                self.push_header_byte(first);
                at += 1;
            }
        }
        end
    }

    fn push_header_byte(&mut self, byte: u8) {
        self.header.push(byte);
        if let Some(&[high, middle, low, kind, flags, ..]) = self.header.first_chunk::<FRAME_HEADER_BYTES>() {
            self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.is_in_header_block = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
            self.header.clear();
        }
    }

    fn is_between_frames(&self) -> bool {
        self.payload_left == 0 && self.header.is_empty() && !self.is_in_header_block
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;

    const DATA: u8 = 0x0;
    const PING: u8 = 0x6;
    const BRIEFLY: Duration = Duration::from_millis(1);

    struct Connection {
        client: DuplexStream,
        server: DuplexStream,
        delay: ProbeDelay,
    }

    impl Connection {
        async fn open() -> Self {
            let (client, server) = duplex(1 << 10);
            let mut connection = Self {
                client,
                server,
                delay: ProbeDelay::new(),
            };
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
            assert_eq!(connection.send(preface, BRIEFLY).await, preface);
            connection
        }

        /// Sends `bytes`, and returns what the server reads until it has been idle for `wait`.
        async fn send(&mut self, bytes: &[u8], wait: Duration) -> Vec<u8> {
            self.client.write_all(bytes).await.unwrap();
            let mut space = [0; 1 << 10];
            let mut buf = ReadBuf::new(&mut space);
            loop {
                let before = buf.filled().len();
                let read = std::future::poll_fn(|cx| self.delay.poll_read(&mut self.server, cx, &mut buf));
                if timeout(wait, read).await.is_err() {
                    return buf.filled().to_vec();
                }
                assert!(buf.filled().len() > before, "the stream has not ended");
            }
        }
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [
            &[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, 0],
            payload,
        ]
        .concat()
    }

    #[tokio::test(start_paused = true)]
    async fn one_probe_is_delayed_and_other_frames_are_not() {
        let mut connection = Connection::open().await;
        let keepalive = frame(PING, 0, &[0; 8]);
        let lookalike = frame(DATA, 0, &PROBE);
        let sent = [&lookalike[..], &PROBE, &keepalive, &PROBE].concat();
        assert_eq!(
            connection.send(&sent, BRIEFLY).await,
            [&lookalike[..], &keepalive, &PROBE].concat()
        );
        assert_eq!(connection.send(&[], 2 * PROBE_DELAY).await, PROBE);
        assert!(connection.send(&PROBE, BRIEFLY).await.is_empty());
        assert_eq!(connection.send(&[], 2 * PROBE_DELAY).await, PROBE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_never_returns_within_a_frame_or_a_header_block() {
        let block = [
            frame(HEADERS, 0, b"ab"),
            frame(CONTINUATION, 0, b""),
            frame(CONTINUATION, END_HEADERS, b"c"),
        ];
        for unit in [block.concat(), frame(DATA, 0, &PROBE)] {
            for cut in 1..unit.len() {
                let mut connection = Connection::open().await;
                let (first, second) = unit.split_at(cut);
                assert_eq!(connection.send(&[&PROBE, first].concat(), 2 * PROBE_DELAY).await, first);
                assert_eq!(connection.send(second, BRIEFLY).await, [second, &PROBE].concat());
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_that_arrives_in_pieces_passes_at_once() {
        let mut connection = Connection::open().await;
        for cut in 1..PROBE.len() {
            for piece in [&PROBE[..cut], &PROBE[cut..]] {
                assert_eq!(connection.send(piece, BRIEFLY).await, piece);
            }
        }
    }
}
