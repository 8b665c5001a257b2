//! The [`Network`] abstraction and its TCP implementation. `model.rs` has the simulated one.
//!
//! # Contract
//! A network provides only byte streams; framing and the handshake are layered on top. Streams are boxed, so that they
//! can be wrapped in TLS.

use std::fmt::Debug;
use std::io;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use super::resolve;

/// TCP keepalive, a fallback for when the connection is not being read. The protocol's pings detect failures sooner.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(10);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(3);

/// Listens and dials. Addresses are `host:port`.
pub trait Network: Debug + Send + Sync + 'static {
    /// Listens on `address`. Port 0 selects a free port; see [`Listener::local_address`].
    ///
    /// # Errors
    /// The address is invalid or cannot be bound.
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>>;

    /// Resolves `address` to one or more addresses to dial. Waits at most `max_wait`.
    ///
    /// # Errors
    /// `WouldBlock` if the lookup is still running; a later call gets its result. Any other error means that it failed.
    fn resolve(&self, address: &str, _max_wait: Duration) -> BoxFuture<'static, io::Result<Vec<String>>> {
        std::future::ready(Ok(vec![address.to_owned()])).boxed()
    }

    /// Connects to an address from [`Network::resolve`]. Has no timeout; the caller must apply one.
    ///
    /// # Errors
    /// The connection was refused, or the host is unreachable.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>>;
}

/// Accepts inbound connections.
pub trait Listener: Debug + Send + 'static {
    /// Returns the next connection and its source address. Cancel-safe.
    ///
    /// # Errors
    /// Errors are transient or affect only one connection, so the caller can keep accepting.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, String)>>;

    /// Returns the bound address, including the actual port.
    fn local_address(&self) -> String;
}

/// A connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Debug + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Debug + Unpin + Send + 'static> ByteStream for T {}

/// The operating system's TCP.
#[derive(Debug, Default, Clone, Copy)]
pub struct TcpNetwork;

impl Network for TcpNetwork {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let address = address.to_owned();
        async move {
            let listener = bristlecone_base::listen::bind(&address).await?;
            let address = listener.local_addr()?.to_string();
            Ok(Box::new(TcpAcceptor { listener, address }) as Box<dyn Listener>)
        }
        .boxed()
    }

    fn resolve(&self, address: &str, max_wait: Duration) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let address = address.to_owned();
        async move {
            Ok(resolve::SYSTEM
                .resolve(&address, max_wait)
                .await?
                .iter()
                .map(ToString::to_string)
                .collect())
        }
        .boxed()
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let address = address.to_owned();
        async move {
            let stream = TcpStream::connect(&address).await?;
            prepare(&stream)?;
            Ok(Box::new(stream) as Box<dyn ByteStream>)
        }
        .boxed()
    }
}

#[derive(Debug)]
struct TcpAcceptor {
    listener: TcpListener,
    address: String,
}

impl Listener for TcpAcceptor {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, String)>> {
        async move {
            let (stream, from) = self.listener.accept().await?;
            prepare(&stream)?;
            Ok((Box::new(stream) as Box<dyn ByteStream>, from.to_string()))
        }
        .boxed()
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

/// Enables keepalive and disables Nagle's algorithm, since frames are already batched before each write.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}
