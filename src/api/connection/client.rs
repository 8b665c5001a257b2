//! The state of one client connection: its socket and its calls. `serve.rs` creates it, and admission reports each call
//! to it. When connections run short, an idle connection is *evicted* (closed) to make room for a new one. An *open*
//! method needs no credentials.
//!
//! # Contract
//! - A connection is busy, and cannot be evicted, from the arrival of a whole request until its response is written.
//!   Anonymous calls of open methods do not count, so callers without credentials cannot occupy all connections.
//! - A response stays charged to the memory budget until its last byte is written. Errors and anonymous responses are
//!   not charged; see `uncharged.rs`.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bristlecone_base::listen::{State, Usage};
use bristlecone_base::memory::{Charge, Tenant};
use bristlecone_base::tls::Stream;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout_at};

use super::batch::Turn;
use super::probes::{FRAME_HEADER_BYTES, PREFACE_BYTES, ProbeDelay};
use crate::auth::Caller;

/// A connection yields after reading this many bytes. The HTTP/2 library buffers everything it reads, and those bytes
/// are not charged to the memory budget until the calls run.
const READ_BYTES_PER_YIELD: usize = 32 << 10;
/// How long the server waits for a silent client to close its side of the connection.
const LINGER_TIME: Duration = Duration::from_secs(2);

/// A handle to a connection's state, stored in the extensions of each of its requests.
#[derive(Debug, Clone)]
pub(crate) struct Client(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    usage: Usage,
    is_reserved: bool,
    /// Whether the socket accepted no bytes at the last attempt to write.
    is_blocked: AtomicBool,
    activity: Mutex<Activity>,
}

#[derive(Debug, Default)]
struct Activity {
    /// Number of calls so far, also used to assign call ids.
    calls: u64,
    /// Calls whose request has fully arrived, by id, with the time at which the response became ready.
    running: BTreeMap<u64, Option<Instant>>,
    /// How many of `running` keep the connection busy.
    busy_calls: usize,
    /// The inputs to the connection's timers. Their `unread_since` field is not updated here, but derived from
    /// `running`.
    progress: ConnectionState,
    polls_end: Option<Instant>,
}

/// The inputs to a connection's timers.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConnectionState {
    /// Whether the HTTP/2 settings or the headers of a request have arrived.
    pub has_handshake: bool,
    /// Requests whose headers have arrived and whose response is not ready yet.
    pub requests: usize,
    /// How many of `requests` are for the admin service.
    pub admin_requests: usize,
    /// When the last call ended.
    pub last_call: Option<Instant>,
    /// When the oldest unwritten response became ready.
    pub unread_since: Option<Instant>,
}

/// Whose share of the connections a call uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// An anonymous caller of an open method, or one that is not authenticated yet. It has no share.
    Guest,
    /// See [`Caller::tenant`].
    Tenant(u64),
    /// The cluster's admin, or anyone while authorization is off.
    Trusted,
}

/// A guard that counts a request from the arrival of its headers until its response is ready.
#[derive(Debug)]
pub(super) struct Pending {
    pub client: Client,
    is_admin: bool,
}

/// A guard that counts a call from the arrival of its whole request until its response is written.
#[derive(Debug)]
pub(crate) struct Running {
    client: Client,
    call: u64,
    /// Whether this is an anonymous call of an open method.
    is_guest: bool,
    /// Whether no other call was running on the connection when this call began.
    pub began_alone: bool,
}

/// Keeps a response charged, and its call running, until its last byte is written.
#[derive(Debug, Clone)]
pub(crate) struct Unsent {
    _held: Arc<(Charge, Option<Running>)>,
}

impl Sender {
    pub fn of(caller: Option<&Caller>) -> Self {
        match caller {
            Some(caller) if caller.is_guest() => Self::Guest,
            caller => caller.and_then(Caller::tenant).map_or(Self::Trusted, Self::Tenant),
        }
    }
}

impl Client {
    pub fn new(usage: Usage, is_reserved: bool) -> Self {
        Self(Arc::new(Shared {
            usage,
            is_reserved,
            is_blocked: AtomicBool::new(false),
            activity: Mutex::default(),
        }))
    }

    /// Returns whether the connection was accepted above the limit, for health checks and operators only.
    pub fn is_reserved(&self) -> bool {
        self.0.is_reserved
    }

    pub fn tenant(&self) -> Tenant {
        Tenant::numbered(self.0.usage.id())
    }

    pub(super) fn begin_request(&self, is_admin: bool) -> Pending {
        let progress = &mut self.0.activity.lock().progress;
        progress.has_handshake = true;
        progress.requests += 1;
        progress.admin_requests += usize::from(is_admin);
        Pending {
            client: self.clone(),
            is_admin,
        }
    }

    pub fn begin_call(self, sender: Sender) -> Running {
        let is_guest = sender == Sender::Guest;
        let (call, began_alone) = {
            let mut activity = self.0.activity.lock();
            activity.calls += 1;
            let call = activity.calls;
            if activity.busy_calls == 0 {
                self.0.usage.set(match sender {
                    Sender::Guest => State::IdleSince(Instant::now()),
                    Sender::Tenant(tenant) => State::BusyFor(tenant),
                    Sender::Trusted => State::Busy,
                });
            }
            activity.busy_calls += usize::from(!is_guest);
            activity.running.insert(call, None);
            (call, activity.running.len() == 1)
        };
        Running {
            client: self,
            call,
            is_guest,
            began_alone,
        }
    }

    /// Returns whether the client has stopped reading its socket.
    pub(super) fn is_blocked(&self) -> bool {
        self.0.is_blocked.load(Ordering::Relaxed)
    }

    pub(super) fn close(&self) {
        self.0.usage.evict();
    }

    pub(super) fn progress(&self) -> ConnectionState {
        let activity = self.0.activity.lock();
        ConnectionState {
            unread_since: activity.running.values().flatten().min().copied(),
            ..activity.progress
        }
    }

    /// Returns when long polls must return, because the connection closes shortly afterward.
    pub fn polls_end(&self) -> Option<Instant> {
        self.0.activity.lock().polls_end
    }

    pub(super) fn set_polls_end(&self, at: Instant) {
        self.0.activity.lock().polls_end = Some(at);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let progress = &mut self.client.0.activity.lock().progress;
        progress.requests -= 1;
        progress.admin_requests -= usize::from(self.is_admin);
        if progress.requests == 0 {
            progress.last_call = Some(Instant::now());
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut activity = self.client.0.activity.lock();
        activity.running.remove(&self.call);
        activity.busy_calls -= usize::from(!self.is_guest);
        if activity.running.is_empty() {
            activity.progress.last_call = Some(Instant::now());
        }
        if activity.busy_calls == 0 {
            self.client.0.usage.set(State::IdleSince(Instant::now()));
        }
    }
}

impl Unsent {
    /// Marks a response as ready. If `running` is set, the client has a limited time to read it.
    pub fn new(charge: Charge, running: Option<Running>) -> Self {
        if let Some(Running { client, call, .. }) = &running {
            client.0.activity.lock().running.insert(*call, Some(Instant::now()));
        }
        Self {
            _held: Arc::new((charge, running)),
        }
    }

    /// Returns `data`, which now keeps the response charged until it is dropped. The charge follows the bytes, and not
    /// the body, because the HTTP library consumes the body first and retains the bytes until it has written them.
    pub fn tie(&self, data: Bytes) -> Bytes {
        tie(data, self.clone())
    }
}

/// Returns `data`, which now owns `guard`.
pub(super) fn tie(data: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Tied<G> {
        data: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Tied<G> {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    Bytes::from_owner(Tied { data, _guard: guard })
}

/// The most bytes that are read from a client while it does not read what we send. Some frames cost memory until their
/// response is written, and the HTTP/2 library does not limit all of them.
const READ_WHILE_BLOCKED_BYTES_MAX: usize = 16 << 10;

/// An accepted socket.
pub(super) struct Socket {
    stream: Stream,
    client: Client,
    /// `None` for HTTP/1, and once the handshake is complete.
    handshake: Option<Handshake>,
    /// `None` for HTTP/1.
    probes: Option<ProbeDelay>,
    read_since_yield: usize,
    /// `Some` while the connection yields.
    turn: Option<Arc<Turn>>,
    read_while_blocked: usize,
}

/// Finds the end of the client's first frame, which hyper does not report.
struct Handshake {
    client: Client,
    head: Vec<u8>,
    received: usize,
}

impl Socket {
    pub fn new(stream: Stream, client: &Client, is_http2: bool) -> Self {
        let handshake = is_http2.then(|| Handshake {
            client: client.clone(),
            head: Vec::new(),
            received: 0,
        });
        Self {
            stream,
            client: client.clone(),
            handshake,
            probes: is_http2.then(ProbeDelay::new),
            read_since_yield: 0,
            turn: None,
            read_while_blocked: 0,
        }
    }

    /// Discards input until the client closes its side, the client stops sending, or `deadline` passes. If the socket
    /// were closed immediately, a late ping or window update from the client would cause a TCP reset. That would
    /// destroy the responses that are still in the send buffer.
    pub async fn linger(mut self, deadline: Instant) {
        let mut discarded = [0; 512];
        while Instant::now() < deadline {
            let until = deadline.min(Instant::now() + LINGER_TIME);
            let Ok(Ok(1..)) = timeout_at(until, self.stream.read(&mut discarded)).await else {
                return;
            };
        }
    }
}

impl Handshake {
    /// Records received bytes and returns whether they complete the handshake.
    fn advance(&mut self, bytes: &[u8]) -> bool {
        self.received += bytes.len();
        // Keep the preface, and the three bytes after it, which are the length of the first frame's payload.
        self.head.extend(bytes.iter().take(PREFACE_BYTES + 3 - self.head.len()));
        let Some(&[high, middle, low]) = self.head.get(PREFACE_BYTES..) else {
            return false;
        };
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let is_complete = self.received >= PREFACE_BYTES + FRAME_HEADER_BYTES + length;
        self.client.0.activity.lock().progress.has_handshake = is_complete;
        is_complete
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read_since_yield >= READ_BYTES_PER_YIELD {
            // Keep returning `Pending` until the thread's other tasks have run. Returning it once is not enough: hyper
            // reads again after each stream that it accepts.
            if !self.turn.get_or_insert_with(|| Turn::request(cx)).has_come() {
                return Poll::Pending;
            }
            self.read_since_yield = 0;
            self.turn = None;
        }
        if self.read_while_blocked >= READ_WHILE_BLOCKED_BYTES_MAX {
            // No waker is registered here. This task is already waiting to write, and the next successful write resets
            // the count and wakes it.
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let Self { stream, probes, .. } = &mut *self;
        let read = match probes {
            Some(probes) => probes.poll_read(stream, cx, buf),
            None => Pin::new(stream).poll_read(cx, buf),
        };
        let bytes = buf.filled().get(before..).unwrap_or_default();
        self.read_since_yield += bytes.len();
        self.read_while_blocked += if self.client.is_blocked() { bytes.len() } else { 0 };
        self.handshake.take_if(|handshake| handshake.advance(bytes));
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match bytes {
            [bytes] => Pin::new(&mut self.stream).poll_write(cx, bytes),
            _ => Pin::new(&mut self.stream).poll_write_vectored(cx, bytes),
        };
        self.client.0.is_blocked.store(written.is_pending(), Ordering::Relaxed);
        if written.is_ready() && std::mem::take(&mut self.read_while_blocked) >= READ_WHILE_BLOCKED_BYTES_MAX {
            cx.waker().wake_by_ref();
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_base::listen::Pool;
    use bristlecone_base::memory::{Budget, Plan};

    use super::*;

    #[tokio::test]
    async fn an_unread_response_stays_charged_and_keeps_its_connection_busy() {
        let pool = Pool::new("test", 1);
        let slot = pool.admit().await.expect("empty");
        let client = Client::new(slot.usage().clone(), false);
        let account = Budget::new(Plan::development()).responses.clone();
        let running = client.clone().begin_call(Sender::Trusted);
        let queued = Unsent::new(account.charge(Tenant::NONE, 8), Some(running)).tie(Bytes::from_static(b"response"));
        assert_eq!(account.used(), 8);
        assert!(client.progress().unread_since.is_some());
        assert!(pool.admit().await.is_none());
        drop(queued);
        assert_eq!(account.used(), 0);
        assert!(client.progress().unread_since.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_anonymous_call_does_not_protect_its_connection_from_eviction() {
        let pool = Pool::new("test", 1);
        let slot = pool.admit().await.expect("empty");
        let client = Client::new(slot.usage().clone(), false);
        let _guest = client.clone().begin_call(Sender::Guest);
        let authenticated = client.begin_call(Sender::Trusted);
        assert!(pool.admit().await.is_none());
        drop(authenticated);
        let connection = tokio::spawn(async move { slot.run(std::future::pending::<()>()).await });
        assert!(pool.admit().await.is_some());
        assert_eq!(connection.await.expect("no panic"), None);
    }

    #[tokio::test]
    async fn the_handshake_ends_with_the_last_byte_of_the_settings() {
        let slot = Pool::new("test", 1).admit().await.expect("empty");
        let bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x02\0\0\0\0";
        for size in 1..=bytes.len() {
            let client = Client::new(slot.usage().clone(), false);
            let mut handshake = Handshake {
                client: client.clone(),
                head: Vec::new(),
                received: 0,
            };
            let last = bytes.chunks(size).position(|chunk| handshake.advance(chunk));
            assert_eq!(last, Some(bytes.len().div_ceil(size) - 1));
            assert!(client.progress().has_handshake);
        }
    }
}
