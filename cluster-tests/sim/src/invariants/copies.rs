//! A copied disk never harms the cluster.
//!
//! A copy and an original exchange nothing but handshakes, no original adopts a copy's address, and each copy exits
//! with an error that names both addresses. The other invariants check that the originals keep serving and lose no
//! writes.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bristlecone_transport::frame::{Decoder, Kind};
use bristlecone_transport::{ByteStream, Listener, ModelNetwork, Network};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::copies::{COPY_OFFSET, DiskCopy};
use crate::nemesis::MACHINES_MAX;
use crate::node::host;
use crate::world::World;

/// Returns whether the process exited because it is a copy. If so, checks that `why` names both addresses.
pub fn check_exit(world: &World, copy: &DiskCopy, why: &str) -> bool {
    if !why.contains("cannot run as node") {
        return false;
    }
    world.counters.count("copy exited");
    if ![&copy.machine, &copy.original].iter().all(|machine| why.contains(&format!("{}:7234", machine.host))) {
        world.report_violation(format!("copies: a copy exited without naming both addresses: {why}"));
    }
    true
}

/// Checks that no original dials a copy or has a copy's address in its metadata.
pub fn check_addresses(world: &World) {
    for up in world.nodes().iter().filter_map(|node| node.up()) {
        for member in up.internals.meta.view().present_members() {
            let dialled = up.internals.peers.address(member.node_id);
            if is_copy(&member.internal_address) || dialled.is_some_and(|address| is_copy(&address)) {
                world
                    .report_violation(format!("copies: an original uses a copy's address for node {}", member.node_id));
            }
        }
    }
}

fn is_copy(address: &str) -> bool {
    (1..=MACHINES_MAX).any(|number| address.starts_with(&format!("{}:", host(number + COPY_OFFSET))))
}

/// Inspects the frames exchanged between one copy and the originals.
#[derive(Debug, Clone)]
pub struct Wiretap(Weak<World>);

impl Wiretap {
    pub fn new(world: &Arc<World>) -> Self {
        Self(Arc::downgrade(world))
    }

    /// Wraps the copy's network so that its traffic is inspected.
    pub fn on(&self, network: ModelNetwork) -> Arc<dyn Network> {
        Arc::new(Tapped { tap: self.clone(), inner: network })
    }

    fn stream(&self, stream: Box<dyn ByteStream>, other_end: &str) -> Box<dyn ByteStream> {
        if is_copy(other_end) {
            return stream;
        }
        Box::new(Tapped { tap: self.clone(), inner: (stream, Decoder::default(), Decoder::default()) })
    }

    fn inspect(&self, decoder: &mut Decoder, bytes: &[u8]) {
        decoder.room().extend_from_slice(bytes);
        while let Ok(Some(frame)) = decoder.next_frame() {
            let Some(world) = self.0.upgrade() else { return };
            match frame.kind {
                Kind::Hello => world.counters.count("handshake frame between a copy and an original"),
                kind => world.report_violation(format!("copies: a copy and an original exchanged a {kind:?} frame")),
            }
        }
    }
}

#[derive(Debug)]
struct Tapped<T> {
    tap: Wiretap,
    inner: T,
}

/// A stream with one frame decoder for reads and one for writes.
type Stream = Tapped<(Box<dyn ByteStream>, Decoder, Decoder)>;

impl Network for Tapped<ModelNetwork> {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (tap, listening) = (self.tap.clone(), self.inner.listen(address));
        async move { Ok(Box::new(Tapped { tap, inner: listening.await? }) as Box<dyn Listener>) }.boxed()
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let (tap, connecting, address) = (self.tap.clone(), self.inner.connect(address), address.to_string());
        async move { Ok(tap.stream(connecting.await?, &address)) }.boxed()
    }
}

impl Listener for Tapped<Box<dyn Listener>> {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, String)>> {
        async move {
            let (stream, from) = self.inner.accept().await?;
            Ok((self.tap.stream(stream, &from), from))
        }
        .boxed()
    }

    fn local_address(&self) -> String {
        self.inner.local_address()
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { tap, inner: (stream, read, _) } = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(stream).poll_read(cx, buf))?;
        tap.inspect(read, &buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { tap, inner: (stream, _, written) } = self.get_mut();
        let count = ready!(Pin::new(stream).poll_write(cx, bytes))?;
        tap.inspect(written, &bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner.0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner.0).poll_shutdown(cx)
    }
}
