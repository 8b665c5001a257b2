//! B-11: a copy of a disk never harms the cluster. Nothing but a handshake passes between a copy and an original, no
//! original takes a copy's address, and each copy ends and names both addresses. That no original ends, and that none
//! loses a write or stops serving, is checked as in every run.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bristlecone::transport::frame::{Decoder, Kind};
use bristlecone::transport::{ByteStream, Listener, ModelNetwork, Network};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::copies::{COPY_OFFSET, DiskCopy};
use crate::nemesis::MACHINES_MAX;
use crate::node::host;
use crate::world::World;

/// Whether a process ended because it is a copy. If so, `why` must name its address and the original's.
pub fn check_ending(world: &World, copy: &DiskCopy, why: &str) -> bool {
    if !why.contains("cannot run as node") {
        return false;
    }
    world.tally.count("copy ended");
    if ![&copy.machine, &copy.original].iter().all(|machine| why.contains(&format!("{}:7234", machine.host))) {
        world.violated(format!("B-11: a copy ended without naming both addresses: {why}"));
    }
    true
}

/// No original dials a copy, or has one in its metadata.
pub fn check_addresses(world: &World) {
    for up in world.nodes().iter().filter_map(|node| node.up()) {
        for member in up.internals.meta.view().present_members() {
            let dialled = up.internals.peers.address(member.node_id);
            if is_copy(&member.internal_address) || dialled.is_some_and(|address| is_copy(&address)) {
                world.violated(format!("B-11: an original takes a copy for node {}", member.node_id));
            }
        }
    }
}

fn is_copy(address: &str) -> bool {
    (1..=MACHINES_MAX).any(|number| address.starts_with(&format!("{}:", host(number + COPY_OFFSET))))
}

/// Reads the frames between one copy and the originals.
#[derive(Debug, Clone)]
pub struct Wiretap(Weak<World>);

impl Wiretap {
    pub fn new(world: &Arc<World>) -> Self {
        Self(Arc::downgrade(world))
    }

    /// The copy's view of the network, tapped.
    pub fn on(&self, network: ModelNetwork) -> Arc<dyn Network> {
        Arc::new(Tapped { tap: self.clone(), inner: network })
    }

    fn stream(&self, stream: Box<dyn ByteStream>, other_end: &str) -> Box<dyn ByteStream> {
        if is_copy(other_end) {
            return stream;
        }
        Box::new(Tapped { tap: self.clone(), inner: (stream, Decoder::default(), Decoder::default()) })
    }

    fn look(&self, decoder: &mut Decoder, bytes: &[u8]) {
        decoder.room().extend_from_slice(bytes);
        while let Ok(Some(frame)) = decoder.next_frame() {
            let Some(world) = self.0.upgrade() else { return };
            match frame.kind {
                Kind::Hello => world.tally.count("handshake frame between a copy and an original"),
                kind => world.violated(format!("B-11: a {kind:?} frame passes between a copy and an original")),
            }
        }
    }
}

#[derive(Debug)]
struct Tapped<T> {
    tap: Wiretap,
    inner: T,
}

/// A stream, and the decoders of what is read from it and written to it.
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
        tap.look(read, &buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { tap, inner: (stream, _, written) } = self.get_mut();
        let count = ready!(Pin::new(stream).poll_write(cx, bytes))?;
        tap.look(written, &bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner.0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner.0).poll_shutdown(cx)
    }
}
