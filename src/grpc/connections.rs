//! The connections of clients: how many there are, and what each may keep in memory.
//!
//! # Contract
//! - At the limit, a new connection replaces the one that has been idle longest; those that never made a call go
//!   first. If every connection has a call running, the new one is closed, so that its client tries another node.
//! - A response stays charged until its last byte is written. A connection that leaves one unread is closed.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::task::AtomicWaker;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Body as _;
use tonic::transport::server::Connected;

use crate::memory::{Charge, Tenant};

/// Pause after the operating system refused to accept (mostly: no file descriptors).
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a client may take to read one response, and how often that is checked.
const UNREAD_TIME_MAX: Duration = Duration::from_secs(30);
const UNREAD_INTERVAL: Duration = Duration::from_secs(5);
/// After reading so many bytes a connection yields. HTTP/2 buffers whatever is read, and only the calls charge it.
const READ_BYTES_PER_TURN: usize = 32 << 10;

/// The open connections of a listener; clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Connections(Arc<Mutex<BTreeMap<u64, Client>>>);

/// One connection as its calls see it, in the extensions of each request.
#[derive(Debug, Clone)]
pub(super) struct Client(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    id: u64,
    closed: AtomicBool,
    waker: AtomicWaker,
    activity: Mutex<Activity>,
}

#[derive(Debug)]
struct Activity {
    /// Calls so far; the count numbers them.
    calls: u64,
    /// When the connection was accepted, or its last call ended.
    idle_since: Instant,
    /// Calls whose requests have arrived, with the time at which the response was ready.
    running: BTreeMap<u64, Option<Instant>>,
}

/// A call of a connection, from the arrival of its whole request until its response is written.
#[derive(Debug)]
pub(super) struct Running {
    client: Client,
    call: u64,
}

impl Connections {
    /// Accepts connections and keeps at most `limit` open.
    pub fn accept(&self, listener: TcpListener, limit: usize) -> impl Stream<Item = io::Result<Connection>> + use<> {
        futures::stream::unfold((self.clone(), listener, 0), move |(all, listener, id)| async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) if all.make_room(limit) => {
                        return Some((Ok(all.add(id, stream)), (all, listener, id + 1)));
                    }
                    Ok(_) => metrics::counter!("service_connections_refused").increment(1),
                    Err(error) => {
                        tracing::warn!("cannot accept connections: {error}");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        })
    }

    /// Closes connections that do not read their responses; never ends.
    pub async fn close_slow_readers(&self) {
        loop {
            tokio::time::sleep(UNREAD_INTERVAL).await;
            for client in self.0.lock().values() {
                let is_unread = |ready: &Instant| ready.elapsed() >= UNREAD_TIME_MAX;
                if client.0.activity.lock().running.values().flatten().any(is_unread) {
                    client.close("responses");
                }
            }
        }
    }

    fn make_room(&self, limit: usize) -> bool {
        let mut open = self.0.lock();
        if open.len() < limit {
            return true;
        }
        let idle = open.iter().filter_map(|(id, client)| {
            let activity = client.0.activity.lock();
            activity.running.is_empty().then_some((activity.calls > 0, activity.idle_since, *id))
        });
        let Some(client) = idle.min().and_then(|(_, _, id)| open.remove(&id)) else { return false };
        client.close("connections");
        true
    }

    fn add(&self, id: u64, stream: TcpStream) -> Connection {
        // Small responses must not wait for others; a socket that refuses still works.
        let _ = stream.set_nodelay(true);
        let activity = Mutex::new(Activity { calls: 0, idle_since: Instant::now(), running: BTreeMap::new() });
        let client =
            Client(Arc::new(Shared { id, closed: AtomicBool::new(false), waker: AtomicWaker::new(), activity }));
        self.0.lock().insert(id, client.clone());
        Connection { stream, client, all: self.clone(), read_in_turn: 0 }
    }
}

impl Client {
    pub fn tenant(&self) -> Tenant {
        Tenant::numbered(self.0.id)
    }

    pub fn begin_call(self) -> Running {
        let call = {
            let mut activity = self.0.activity.lock();
            activity.calls += 1;
            let call = activity.calls;
            activity.running.insert(call, None);
            call
        };
        Running { client: self, call }
    }

    fn close(&self, account: &'static str) {
        metrics::counter!("memory_budget_evictions", "account" => account).increment(1);
        self.0.closed.store(true, Ordering::Release);
        self.0.waker.wake();
    }

    fn check_open(&self, context: &Context<'_>) -> io::Result<()> {
        self.0.waker.register(context.waker());
        if self.0.closed.load(Ordering::Acquire) { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut activity = self.client.0.activity.lock();
        activity.running.remove(&self.call);
        activity.idle_since = Instant::now();
    }
}

/// Ties the charge to the response's bytes, which HTTP/2 keeps after the body has been consumed. With `running` the
/// client has a limited time to read them.
pub(super) fn until_sent(
    response: http::Response<Body>,
    charge: Charge,
    running: Option<Running>,
) -> http::Response<Body> {
    struct Unsent {
        data: Bytes,
        _held: Arc<(Charge, Option<Running>)>,
    }

    impl AsRef<[u8]> for Unsent {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    if response.body().is_end_stream() {
        return response;
    }
    if let Some(Running { client, call }) = &running {
        client.0.activity.lock().running.insert(*call, Some(Instant::now()));
    }
    let held = Arc::new((charge, running));
    let tie = move |data| Bytes::from_owner(Unsent { data, _held: Arc::clone(&held) });
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&tie))))
}

/// An accepted connection.
pub(super) struct Connection {
    stream: TcpStream,
    client: Client,
    all: Connections,
    read_in_turn: usize,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.client.0.id);
    }
}

impl Connected for Connection {
    type ConnectInfo = Client;

    fn connect_info(&self) -> Client {
        self.client.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.client.check_open(cx)?;
        if self.read_in_turn >= READ_BYTES_PER_TURN {
            self.read_in_turn = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.read_in_turn = if read.is_ready() { self.read_in_turn + buf.filled().len() - before } else { 0 };
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.client.check_open(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.client.check_open(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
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
    use futures::StreamExt;
    use http_body_util::Full;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::memory::{Budget, Plan};

    async fn listen(limit: usize) -> (Connections, impl Stream<Item = io::Result<Connection>> + Unpin, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        let all = Connections::default();
        let incoming = Box::pin(all.accept(listener, limit));
        (all, incoming, address)
    }

    #[tokio::test]
    async fn at_the_limit_an_idle_connection_makes_room_and_a_busy_one_does_not() {
        let (_, mut incoming, address) = listen(1).await;
        let _first = TcpStream::connect(&address).await.expect("it listens");
        let mut accepted = incoming.next().await.expect("it goes on").expect("accepted");
        let running = accepted.connect_info().begin_call();
        let mut second = TcpStream::connect(&address).await.expect("the kernel accepts");
        let waiting = tokio::spawn(async move { incoming.next().await });
        assert_eq!(second.read(&mut [0]).await.expect("closed in order"), 0);
        drop(running);
        let _third = TcpStream::connect(&address).await.expect("it listens");
        assert!(waiting.await.expect("no panic").expect("it goes on").is_ok());
        assert!(accepted.read(&mut [0]).await.is_err(), "the idle one was closed");
    }

    #[tokio::test]
    async fn an_unread_response_stays_charged_and_costs_its_connection() {
        let (all, mut incoming, address) = listen(1).await;
        let _client = TcpStream::connect(&address).await.expect("it listens");
        let mut accepted = incoming.next().await.expect("it goes on").expect("accepted");
        tokio::time::pause();
        let account = Budget::new(Plan::development()).responses.clone();
        let response = http::Response::new(Body::new(Full::new(Bytes::from_static(b"response"))));
        let running = accepted.connect_info().begin_call();
        let mut body = until_sent(response, account.charge(Tenant::NONE, 8), Some(running)).into_body();
        let queued = body.frame().await;
        drop(body);
        assert_eq!(account.used(), 8);
        drop(tokio::time::timeout(UNREAD_TIME_MAX * 2, all.close_slow_readers()).await);
        assert!(accepted.read(&mut [0]).await.is_err());
        drop(queued);
        assert_eq!(account.used(), 0);
    }
}
