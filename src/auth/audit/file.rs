//! Appends audit records to a file on a thread of its own, so that a slow or full disk delays no call.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::{Dropped, Lane, Record};

/// Bytes of each lane's records that may wait for the disk.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Denials are not added to a file of this size, so that they cannot fill a disk on which the log is never rotated.
pub(super) const DENIALS_FILE_BYTES_MAX: u64 = 256 << 20;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue in front of the file. The thread ends when this is dropped.
#[derive(Debug)]
pub(super) struct AuditFile {
    commands: mpsc::Sender<Command>,
    /// Free bytes in the queue, by lane.
    space: [Arc<Semaphore>; 5],
    dropped: Arc<Dropped>,
}

enum Command {
    Append(Line),
    Reopen,
    /// Drops the sender once all earlier commands are done.
    Flush(oneshot::Sender<()>),
}

struct Line {
    lane: Lane,
    json: Vec<u8>,
    dropped_before: u64,
    _space: OwnedSemaphorePermit,
}

struct Writer {
    path: PathBuf,
    file: File,
    dropped: Arc<Dropped>,
    is_failing: bool,
}

impl AuditFile {
    pub fn open(path: &Path, dropped: Arc<Dropped>) -> anyhow::Result<Self> {
        let file = open(path).with_context(|| cannot_open(path))?;
        let writer = Writer { path: path.to_owned(), file, dropped: Arc::clone(&dropped), is_failing: false };
        let (commands, received) = mpsc::channel();
        let thread = std::thread::Builder::new().name("audit".to_owned());
        thread.spawn(move || writer.run(received)).context("cannot start the audit log's thread")?;
        Ok(Self { commands, space: std::array::from_fn(|_| Arc::new(Semaphore::new(QUEUE_BYTES_MAX))), dropped })
    }

    /// Checks the permissions that opening needs, without creating the file.
    pub fn check(path: &Path) -> anyhow::Result<()> {
        anyhow::ensure!(!path.is_dir(), "the audit log {} is a directory; name a file", path.display());
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let allowed = match access(path, Access::WRITE_OK) {
            Err(Errno::NOENT) => access(dir, Access::WRITE_OK),
            other => other,
        };
        allowed.map_err(io::Error::from).with_context(|| cannot_open(path))
    }

    pub fn append(&self, lane: Lane, record: &Record<'_>) {
        let mut json = serde_json::to_vec(record).expect("a record has only strings and numbers");
        json.push(b'\n');
        let bytes = u32::try_from(json.len()).unwrap_or(u32::MAX);
        let dropped_before = record.dropped_before;
        match self.space.get(lane as usize).and_then(|space| Arc::clone(space).try_acquire_many_owned(bytes).ok()) {
            Some(space) => self.send(Command::Append(Line { lane, json, dropped_before, _space: space })),
            None => self.dropped.count(lane, "queue_full", dropped_before),
        }
    }

    pub fn reopen(&self) {
        self.send(Command::Reopen);
    }

    pub async fn flush(&self) {
        let (done, flushed) = oneshot::channel();
        self.send(Command::Flush(done));
        drop(tokio::time::timeout(FLUSH_TIMEOUT, flushed).await);
    }

    fn send(&self, command: Command) {
        // The thread runs as long as the sender exists.
        drop(self.commands.send(command));
    }
}

impl Writer {
    fn run(mut self, commands: mpsc::Receiver<Command>) {
        for command in commands {
            match command {
                Command::Append(line) => {
                    if let Err(reason) = self.append(&line) {
                        self.dropped.count(line.lane, reason, line.dropped_before);
                    }
                }
                Command::Reopen => self.reopen(),
                Command::Flush(done) => drop(done),
            }
        }
    }

    /// Writes a line, or returns why it was dropped.
    fn append(&mut self, line: &Line) -> Result<(), &'static str> {
        // The size is read each time, because a log rotator may truncate the file.
        let size = self.file.metadata().map(|metadata| metadata.len());
        if line.lane.is_denial() && size.as_ref().is_ok_and(|size| *size >= DENIALS_FILE_BYTES_MAX) {
            return Err("file_full");
        }
        let Err(error) = self.file.write_all(&line.json) else {
            self.is_failing = false;
            return Ok(());
        };
        if !std::mem::replace(&mut self.is_failing, true) {
            tracing::error!(path = %self.path.display(), %error, "cannot write the audit log; records are dropped");
        }
        // Remove a partial line, which would corrupt the next one. This fails harmlessly on a pipe or a device.
        drop(size.and_then(|size| self.file.set_len(size)));
        Err("write_failed")
    }

    fn reopen(&mut self) {
        let path = self.path.display();
        match open(&self.path) {
            Ok(file) => {
                self.file = file;
                tracing::info!(%path, "reopened the audit log");
            }
            Err(error) => tracing::error!(%path, %error, "cannot reopen the audit log; still writing to the old file"),
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

fn cannot_open(path: &Path) -> String {
    format!("cannot open the audit log {}; its directory must exist and be writable", path.display())
}
