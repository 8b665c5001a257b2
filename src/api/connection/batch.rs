//! Collects the small writes of a client's connection into one system call. `serve.rs` wraps each socket in a
//! [`WriteBatch`]. A *batch* here is a buffer of bytes to send, and has nothing to do with a shard's batch.
//!
//! The HTTP/2 library flushes after nearly every response, and again after the response's trailers. One commit
//! completes many calls, so most of those writes could share a packet, which also saves the client a wake-up for each.
//!
//! # Contract
//! - Bytes are sent in the order in which they were written. A write that does not fit into the batch first sends it,
//!   so a client that does not read still blocks the writer.
//! - There is no timer. The batch is sent when the runtime's thread has no other task to run, or at the latest when it
//!   next polls its sockets. So an idle node adds no delay.
//! - A flush by the HTTP library does nothing. [`WriteBatch::drive`] sends the batch, and a shutdown waits for it.
//! - To the memory budget and the connection's timers, the batch is part of the socket's send buffer.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of a batch. Its memory is freed whenever it has been sent.
const BATCH_BYTES_MAX: usize = 16 << 10;

/// A stream with batched writes. A shared reference to it reads and writes.
pub(super) struct WriteBatch<S: AsyncWrite + Unpin>(Mutex<State<S>>);

struct State<S> {
    stream: S,
    batch: BytesMut,
    /// `Some` from a write until the stream has been flushed.
    turn: Option<Arc<Turn>>,
}

/// Tells a connection's task that the thread's other tasks have had their turn. The task's own waker cannot, because
/// each further response wakes the task too.
pub(super) struct Turn {
    has_come: AtomicBool,
    task: Waker,
}

impl<S: AsyncWrite + Unpin> WriteBatch<S> {
    pub fn new(stream: S) -> Self {
        Self(Mutex::new(State {
            stream,
            batch: BytesMut::new(),
            turn: None,
        }))
    }

    /// Runs `connection`, which uses this stream, and sends what it writes. Cancel-safe.
    ///
    /// # Errors
    /// A batch could not be sent.
    pub async fn drive<F: Future + Unpin>(&self, mut connection: F) -> io::Result<F::Output> {
        std::future::poll_fn(|cx| {
            if let Poll::Ready(output) = Pin::new(&mut connection).poll(cx) {
                return Poll::Ready(Ok(output));
            }
            let mut state = self.0.lock();
            if state.turn.as_ref().is_some_and(|turn| turn.has_come()) {
                ready!(state.poll_flush(cx))?;
            }
            Poll::Pending
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> Drop for WriteBatch<S> {
    /// Sends as much as the socket takes, so that closing a connection loses no more than it would without batching.
    fn drop(&mut self) {
        drop(self.0.get_mut().poll_flush(&mut Context::from_waker(Waker::noop())));
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for &WriteBatch<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for &WriteBatch<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_flush(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_write(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        // A write that bypasses the batch needs a turn too, because TLS may buffer it until the stream is flushed.
        self.turn.get_or_insert_with(|| Turn::request(cx));
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if self.batch.len() + bytes > BATCH_BYTES_MAX {
            ready!(self.poll_send(cx))?;
        }
        if bytes > BATCH_BYTES_MAX {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        }
        if self.batch.capacity() == 0 {
            self.batch.reserve(BATCH_BYTES_MAX);
        }
        for slice in slices {
            self.batch.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.turn.is_some() {
            ready!(self.poll_send(cx))?;
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.turn = None;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.batch.advance(written),
            }
        }
        self.batch = BytesMut::new();
        Poll::Ready(Ok(()))
    }
}

impl Turn {
    /// Returns a turn that comes when the task would resume, had it yielded now.
    pub fn request(cx: &Context<'_>) -> Arc<Self> {
        let turn = Arc::new(Self {
            has_come: AtomicBool::new(false),
            task: cx.waker().clone(),
        });
        let waker = Waker::from(Arc::clone(&turn));
        if pin!(tokio::task::yield_now())
            .poll(&mut Context::from_waker(&waker))
            .is_ready()
        {
            waker.wake();
        }
        turn
    }

    pub fn has_come(&self) -> bool {
        self.has_come.load(Ordering::Acquire)
    }
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.has_come.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::sync::mpsc;

    use super::*;

    /// A stream that reports each write.
    struct Recorded(mpsc::UnboundedSender<Vec<u8>>);

    impl AsyncWrite for Recorded {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            Poll::Ready(
                self.0
                    .send(bytes.to_vec())
                    .map(|()| bytes.len())
                    .map_err(io::Error::other),
            )
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Writes and flushes each response, as the HTTP library does. Shuts the stream down after the last one.
    async fn serve(stream: impl AsyncWrite + Unpin, mut responses: mpsc::UnboundedReceiver<Vec<u8>>) -> io::Result<()> {
        let batch = WriteBatch::new(stream);
        let connection = async {
            let mut stream = &batch;
            while let Some(response) = responses.recv().await {
                stream.write_all(&response).await?;
                stream.flush().await?;
            }
            stream.shutdown().await
        };
        batch.drive(pin!(connection)).await?
    }

    #[tokio::test(start_paused = true)]
    async fn responses_of_tasks_that_are_ready_together_share_a_write_without_a_delay() {
        let (respond, responses) = mpsc::unbounded_channel();
        let (record, mut writes) = mpsc::unbounded_channel();
        tokio::spawn(serve(Recorded(record), responses));
        let began = tokio::time::Instant::now();
        for calls in [1, 10, 1] {
            let respond = respond.clone();
            // Each task spawns the next, so the connection's task runs between any two responses.
            tokio::spawn(async move {
                for call in 0..calls {
                    let respond = respond.clone();
                    tokio::spawn(async move { respond.send(vec![call]).unwrap() })
                        .await
                        .unwrap();
                }
            });
            assert_eq!(writes.recv().await, Some((0..calls).collect()));
        }
        assert!(began.elapsed().is_zero());
    }

    #[tokio::test]
    async fn a_slow_reader_gets_writes_of_all_sizes_in_order() {
        let sizes = [
            1,
            300,
            BATCH_BYTES_MAX - 1,
            2,
            BATCH_BYTES_MAX,
            BATCH_BYTES_MAX + 1,
            9,
            5 * BATCH_BYTES_MAX,
            7,
        ];
        let sent: Vec<Vec<u8>> = (0..).zip(sizes).map(|(byte, size)| vec![byte; size]).collect();
        let (respond, responses) = mpsc::unbounded_channel();
        let (server, mut client) = duplex(1_000);
        // Like TLS, this stream keeps what it is given until it is flushed.
        tokio::spawn(serve(tokio::io::BufWriter::new(server), responses));
        for round in [&sent[..6], &sent[6..8]] {
            for response in round {
                respond.send(response.clone()).unwrap();
            }
            let mut received = vec![0; round.concat().len()];
            client.read_exact(&mut received).await.unwrap();
            assert!(received == round.concat());
        }
        respond.send(sent[8].clone()).unwrap();
        drop(respond);
        let mut last = Vec::new();
        client.read_to_end(&mut last).await.unwrap();
        assert_eq!(last, sent[8]);
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_blocks_the_writer() {
        let (server, _client) = duplex(1_000);
        let batch = WriteBatch::new(server);
        let mut stream = &batch;
        let accepted: usize = std::iter::from_fn(|| stream.write(&[0; 100]).now_or_never()?.ok())
            .take(10_000)
            .sum();
        assert!(accepted <= BATCH_BYTES_MAX + 1_000, "{accepted}");
    }

    #[tokio::test]
    async fn closing_sends_the_batch() {
        let (record, mut writes) = mpsc::unbounded_channel();
        let batch = WriteBatch::new(Recorded(record));
        (&batch).write_all(b"last").await.unwrap();
        drop(batch);
        assert_eq!(writes.try_recv().unwrap(), b"last");
    }

    #[tokio::test]
    async fn a_failed_write_ends_the_connection() {
        let (respond, responses) = mpsc::unbounded_channel();
        respond.send(vec![1]).unwrap();
        let (record, _) = mpsc::unbounded_channel();
        assert!(serve(Recorded(record), responses).await.is_err());
    }
}
