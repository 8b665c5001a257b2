//! Standard output and standard error of a server process.
//!
//! # Contract
//! Writing never blocks and never fails. Each stream has a bounded queue and a dedicated thread. A line that does not
//! fit into the queue or cannot be written is dropped and counted in `log_lines_dropped`, and a warning with the counts
//! is logged once the stream works again. The process must call [`flush`] before it exits.

use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

/// Lines and bytes that may wait for one stream. The last quarter is reserved for urgent lines.
const QUEUE_LINES_MAX: usize = 8_192;
const QUEUE_BYTES_MAX: usize = 2 << 20;
/// How long an exiting process waits for queued lines.
const EXIT_WAIT: Duration = Duration::from_secs(2);
/// Pause before retrying a write to a full stream that the parent process made non-blocking.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

static STDOUT: OnceLock<Stream> = OnceLock::new();
static STDERR: OnceLock<Stream> = OnceLock::new();

/// Returns the queue for standard output. The first call starts its thread.
pub fn stdout() -> &'static Stream {
    STDOUT.get_or_init(|| Stream::new(io::stdout()))
}

/// Returns the queue for standard error. The first call starts its thread.
pub fn stderr() -> &'static Stream {
    STDERR.get_or_init(|| Stream::new(io::stderr()))
}

/// Prints `bristlecone: <message>` on standard error: through the queue in a server, directly in other commands.
pub fn report(message: impl std::fmt::Display) {
    let line = format!("bristlecone: {message}\n");
    match STDERR.get() {
        Some(stream) => stream.push(line.as_bytes(), Urgency::High),
        // There is nowhere left to report a failure.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Returns whether the queue for standard error is at least half full.
pub fn is_stderr_half_full() -> bool {
    STDERR.get().is_some_and(|stream| {
        let state = stream.shared.state.lock();
        state.lines >= QUEUE_LINES_MAX / 2 || state.bytes >= QUEUE_BYTES_MAX / 2
    })
}

/// Waits until all queued lines are written, for at most two seconds.
pub fn flush() {
    let deadline = Instant::now() + EXIT_WAIT;
    for stream in [&STDERR, &STDOUT].into_iter().filter_map(OnceLock::get) {
        stream.wait_until_idle(deadline);
    }
}

/// Ends the process after [`flush`], with `_exit`.
///
/// `std::process::exit` would run RocksDB's static destructors. Another thread may still be using or closing the
/// database, and it would then abort the process on a destroyed mutex.
pub fn exit(code: i32) -> ! {
    flush();
    signal_hook::low_level::exit(code)
}

/// Sets `log_lines_dropped`, including the lines that were dropped before the metrics recorder was installed.
pub fn publish_metrics() {
    let Some(stream) = STDERR.get() else { return };
    let Dropped {
        buffer_full,
        write_failed,
        rate_limited,
    } = stream.shared.state.lock().dropped;
    for (reason, lines) in [
        ("buffer_full", buffer_full),
        ("write_failed", write_failed),
        ("rate_limited", rate_limited),
    ] {
        metrics::counter!("log_lines_dropped", "reason" => reason).absolute(lines);
    }
}

/// Whether a line may use the reserved part of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// The line is dropped once the queue is three quarters full.
    Normal,
    /// The line may use the whole queue.
    High,
}

/// The queue in front of one stream.
#[derive(Debug)]
pub struct Stream {
    queue: NonBlocking,
    shared: Arc<Shared>,
    /// The guard of the writer thread, which a server never drops. If the queue is full, dropping the guard prints to
    /// standard output, which can block.
    _worker: WorkerGuard,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    idle: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Number of lines that are queued or being written.
    lines: usize,
    bytes: usize,
    dropped: Dropped,
}

/// Lines dropped since the process started, by reason.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Dropped {
    buffer_full: u64,
    write_failed: u64,
    rate_limited: u64,
}

impl Stream {
    fn new(output: impl Write + Send + 'static) -> Self {
        let shared = Arc::new(Shared::default());
        let sink = Sink {
            output,
            shared: Arc::clone(&shared),
            reported: Dropped::default(),
            is_torn: false,
        };
        let builder = NonBlockingBuilder::default()
            .buffered_lines_limit(QUEUE_LINES_MAX)
            .thread_name("stdio");
        let (queue, worker) = builder.finish(sink);
        Self {
            queue,
            shared,
            _worker: worker,
        }
    }

    /// Queues text that ends with a newline, or drops it if the queue is full.
    pub fn push(&self, line: &[u8], urgency: Urgency) {
        let share = |limit: usize| if urgency == Urgency::High { limit } else { limit / 4 * 3 };
        let mut state = self.shared.state.lock();
        if state.lines >= share(QUEUE_LINES_MAX) || state.bytes + line.len() > share(QUEUE_BYTES_MAX) {
            state.dropped.buffer_full += 1;
        } else if !line.is_empty() {
            state.lines += 1;
            state.bytes += line.len();
            drop(state);
            // The underlying queue can hold every line that is admitted here, and never reports an error.
            drop(self.queue.clone().write_all(line));
        }
    }

    /// Counts a line that a rate limit kept out of the queue.
    pub fn count_rate_limited(&self) {
        self.shared.state.lock().dropped.rate_limited += 1;
    }

    /// Returns whether no line is queued or being written.
    pub fn is_idle(&self) -> bool {
        self.shared.state.lock().lines == 0
    }

    /// Blocks until [`Stream::is_idle`] or the deadline.
    pub fn wait_until_idle(&self, deadline: Instant) {
        self.shared
            .idle
            .wait_while_until(&mut self.shared.state.lock(), |state| state.lines > 0, deadline);
    }
}

/// The writing end of a queue. Each `write` gets one whole line.
struct Sink<W> {
    output: W,
    shared: Arc<Shared>,
    /// The counts in the last warning.
    reported: Dropped,
    /// Whether the last line was only partly written.
    is_torn: bool,
}

impl<W: Write> Sink<W> {
    fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_torn {
            self.write_fully(b"\n")?;
        }
        self.write_fully(line)
    }

    fn write_fully(&mut self, mut rest: &[u8]) -> io::Result<()> {
        while !rest.is_empty() {
            match self.output.write(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    rest = rest.get(written..).unwrap_or_default();
                    self.is_torn = !rest.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::park_timeout(RETRY_PAUSE),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Logs the lines dropped since the last warning, if the queue has drained. The line that was just written still
    /// counts as queued.
    fn report_dropped(&mut self) {
        let state = self.shared.state.lock();
        if state.lines > 1 || state.dropped == self.reported {
            return;
        }
        let now = state.dropped;
        let before = std::mem::replace(&mut self.reported, state.dropped);
        drop(state);
        tracing::warn!(
            buffer_full = now.buffer_full - before.buffer_full,
            write_failed = now.write_failed - before.write_failed,
            rate_limited = now.rate_limited - before.rate_limited,
            "log lines were dropped"
        );
    }
}

impl<W: Write> Write for Sink<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match self.write_line(line) {
            // Report while this line still counts as queued, so that a flush also waits for the warning.
            Ok(()) => self.report_dropped(),
            Err(_) => self.shared.state.lock().dropped.write_failed += 1,
        }
        let mut state = self.shared.state.lock();
        state.lines -= 1;
        state.bytes -= line.len();
        if state.lines == 0 {
            self.shared.idle.notify_all();
        }
        Ok(line.len())
    }

    /// Does nothing, because standard error has no buffer, and standard output writes each complete line immediately.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn settle(stream: &Stream) {
        stream.wait_until_idle(Instant::now() + Duration::from_secs(60));
        assert!(stream.is_idle());
    }

    #[test]
    fn a_stalled_stream_holds_a_bounded_number_of_bytes_and_keeps_room_for_urgent_lines() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let stream = Stream::new(writer);
        // The line is larger than a pipe's buffer, so that writing the first line blocks.
        let line = vec![b'x'; QUEUE_BYTES_MAX / 4];
        for _ in 0..10 {
            stream.push(&line, Urgency::Normal);
        }
        stream.push(b"fatal\n", Urgency::High);
        assert_eq!(
            stream.shared.state.lock().dropped,
            Dropped {
                buffer_full: 7,
                ..Dropped::default()
            }
        );
        let mut text = vec![0; 3 * line.len() + 6];
        reader.read_exact(&mut text).expect("written");
        assert!(text.ends_with(b"xfatal\n"));
        settle(&stream);
    }

    #[test]
    fn a_line_that_was_written_in_part_is_counted_and_ended() {
        let mut small = [0; 3];
        let mut large = [0; 6];
        let shared = Arc::new(Shared::default());
        *shared.state.lock() = State {
            lines: 2,
            bytes: 11,
            dropped: Dropped::default(),
        };
        let mut sink = Sink {
            output: small.as_mut_slice(),
            shared,
            reported: Dropped::default(),
            is_torn: false,
        };
        sink.write_all(b"first\n").expect("never fails");
        sink.output = large.as_mut_slice();
        sink.write_all(b"next\n").expect("never fails");
        assert_eq!(
            sink.reported,
            Dropped {
                write_failed: 1,
                ..Dropped::default()
            }
        );
        assert_eq!((&small, &large), (b"fir", b"\nnext\n"));
    }
}
