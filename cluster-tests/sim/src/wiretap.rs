//! Observes the frames that one machine sends and receives.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use bristlecone_transport::frame::{Decoder, Kind};
use bristlecone_transport::{ByteStream, Listener, ModelNetwork, Network};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

type Observer = dyn Fn(&str, Kind) + Send + Sync;

/// Calls a function for each frame, with the other end's address and the frame's kind.
#[derive(Clone)]
pub struct Wiretap(Arc<Observer>);

impl Wiretap {
    pub fn new(observer: impl Fn(&str, Kind) + Send + Sync + 'static) -> Self {
        Self(Arc::new(observer))
    }

    /// Wraps a machine's network so that its traffic is inspected.
    pub fn on(&self, network: ModelNetwork) -> Arc<dyn Network> {
        Arc::new(Tapped {
            tap: self.clone(),
            inner: network,
        })
    }

    fn stream(&self, stream: Box<dyn ByteStream>, other_end: &str) -> Box<dyn ByteStream> {
        let inner = (stream, Decoder::default(), Decoder::default(), other_end.to_string());
        Box::new(Tapped {
            tap: self.clone(),
            inner,
        })
    }

    fn inspect(&self, other_end: &str, decoder: &mut Decoder, bytes: &[u8]) {
        decoder.room().extend_from_slice(bytes);
        while let Ok(Some(frame)) = decoder.next_frame() {
            (self.0)(other_end, frame.kind);
        }
    }
}

impl fmt::Debug for Wiretap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wiretap")
    }
}

#[derive(Debug)]
struct Tapped<T> {
    tap: Wiretap,
    inner: T,
}

/// A stream with one frame decoder for reads and one for writes, and the other end's address.
type Stream = Tapped<(Box<dyn ByteStream>, Decoder, Decoder, String)>;

impl Network for Tapped<ModelNetwork> {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let tap = self.tap.clone();
        let listening = self.inner.listen(address);
        async move {
            Ok(Box::new(Tapped {
                tap,
                inner: listening.await?,
            }) as Box<dyn Listener>)
        }
        .boxed()
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let tap = self.tap.clone();
        let connecting = self.inner.connect(address);
        let address = address.to_string();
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
        let Self {
            tap,
            inner: (stream, read, _, other_end),
        } = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(stream).poll_read(cx, buf))?;
        tap.inspect(other_end, read, &buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self {
            tap,
            inner: (stream, _, written, other_end),
        } = self.get_mut();
        let count = ready!(Pin::new(stream).poll_write(cx, bytes))?;
        tap.inspect(other_end, written, &bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner.0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner.0).poll_shutdown(cx)
    }
}
