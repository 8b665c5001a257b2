//! Appends audit records to a file on a thread of its own. Records that arrive together share a sync.
//!
//! `AuditLog` is the only caller. A *lane* is a class of records with its own limits: audited calls, sign-ins, and the
//! denials of authenticated and of anonymous callers. An audited call has a first record, which is synced before the
//! call proceeds, and a second record with its *outcome*.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context;
use bristlecone_base::fair_queue::{FairQueue, Permit};
use bristlecone_base::memory::Tenant;
use bristlecone_base::{permissions, platform};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::{Dropped, Lane, Record, rotation};

/// Bytes of each lane's records that may wait for the disk.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Denials are not added to a file of this size, so that they cannot fill a disk on which the log is never rotated.
pub(super) const DENIALS_FILE_BYTES_MAX: u64 = 256 << 20;
/// Disk space that is allocated beyond the end of the file, for when the disk is full. The last quarter takes only the
/// outcomes of running calls, and the calls of the cluster's admin.
const RESERVE_BYTES: u64 = 4 << 20;
/// The most commands between two syncs.
const BATCH_COMMANDS_MAX: usize = 1_024;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue in front of the file. The thread ends when this is dropped.
#[derive(Debug)]
pub(super) struct AuditFile {
    commands: mpsc::Sender<Command>,
    /// The queue's bytes for the records that calls and removals wait for.
    turns: FairQueue,
    /// The queue's free bytes for each lane whose records are dropped instead of waiting.
    space: BTreeMap<Lane, Arc<Semaphore>>,
    dropped: Arc<Dropped>,
}

enum Command {
    Append(Line),
    /// Appends the first record of a call, and reports when it is synced.
    Begin {
        line: Line,
        may_use_reserve: bool,
        synced: Synced,
        turn: Permit,
    },
    Reopen,
    /// Drops the sender once all earlier commands are done.
    Flush(oneshot::Sender<()>),
}

/// The encoding of records that are written together.
pub(super) struct Line {
    lane: Lane,
    json: Vec<u8>,
    dropped_before: u64,
    /// The line's part of its lane's queue. `None` for the records of calls: a first record has a turn instead, and the
    /// number of running calls already limits the number of outcomes.
    _space: Option<OwnedSemaphorePermit>,
}

type Synced = oneshot::Sender<Result<(), String>>;

struct Writer {
    path: PathBuf,
    file: File,
    dropped: Arc<Dropped>,
    is_failing: bool,
    /// The size at which the file is rotated. `None` if that is left to the operator.
    rotate_at: Option<u64>,
}

impl AuditFile {
    pub fn open(path: &Path, bytes_max: Option<u64>, dropped: Arc<Dropped>) -> anyhow::Result<Self> {
        let file = open(path).map_err(|error| cannot_open(path, error))?;
        _ = platform::reserve(&file, file.metadata()?.len(), RESERVE_BYTES);
        let rotate_at = bytes_max.map(|bytes| bytes / rotation::FILES);
        let writer = Writer {
            path: path.to_owned(),
            file,
            dropped: Arc::clone(&dropped),
            is_failing: false,
            rotate_at,
        };
        let (commands, received) = mpsc::channel();
        let thread = std::thread::Builder::new().name("audit".to_owned());
        thread
            .spawn(move || writer.run(received))
            .context("cannot start the audit log's thread")?;
        let space = [Lane::SignIn, Lane::DeniedAuthenticated, Lane::DeniedAnonymous]
            .map(|lane| (lane, Arc::new(Semaphore::new(QUEUE_BYTES_MAX))));
        Ok(Self {
            commands,
            // The tenants' shares already limit how many records wait.
            turns: FairQueue::new("audit_log", QUEUE_BYTES_MAX).with_waiting_max(usize::MAX),
            space: space.into(),
            dropped,
        })
    }

    /// Checks the permissions that opening needs, without creating the file.
    pub fn check(path: &Path) -> anyhow::Result<()> {
        anyhow::ensure!(
            !path.is_dir(),
            "the audit log {} is a directory; name a file",
            path.display()
        );
        let allowed = match access(path, Access::WRITE_OK) {
            Err(Errno::NOENT) => access(directory_of(path), Access::WRITE_OK),
            other => other,
        };
        allowed.map_err(|error| cannot_open(path, error.into()))
    }

    pub fn append(&self, line: Line) {
        let lane = line.lane;
        let Some(space) = self.space.get(&lane) else {
            return self.send(Command::Append(line));
        };
        let bytes = u32::try_from(line.json.len()).unwrap_or(u32::MAX);
        match Arc::clone(space).try_acquire_many_owned(bytes).ok() {
            Some(space) => self.send(Command::Append(Line {
                _space: Some(space),
                ..line
            })),
            None => self.dropped.count(lane, "queue_full", line.dropped_before),
        }
    }

    /// Appends the records that must be stored before a call or a removal takes effect, and waits until they are on
    /// disk. With `may_use_reserve`, they may use the last quarter of [`RESERVE_BYTES`].
    pub async fn append_synced(&self, line: Line, tenant: Tenant, may_use_reserve: bool) -> Result<(), String> {
        let turn = self.turns.acquire_many(tenant, line.json.len()).await;
        let turn = turn.map_err(|full| full.to_string())?;
        let (synced, outcome) = oneshot::channel();
        self.send(Command::Begin {
            line,
            may_use_reserve,
            synced,
            turn,
        });
        outcome
            .await
            .unwrap_or_else(|_| Err("the writer thread has ended".to_owned()))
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

impl Line {
    /// Returns the line for `json`, which is the encoding of `records`.
    pub fn new(lane: Lane, json: Vec<u8>, records: &[Record]) -> Self {
        Self {
            lane,
            json,
            dropped_before: records.iter().map(|record| record.dropped_before).sum(),
            _space: None,
        }
    }
}

impl Writer {
    fn run(mut self, commands: mpsc::Receiver<Command>) {
        while let Ok(first) = commands.recv() {
            let mut unsynced = Vec::new();
            for command in std::iter::once(first).chain(commands.try_iter().take(BATCH_COMMANDS_MAX)) {
                match command {
                    Command::Append(line) => self.append(&line),
                    Command::Begin {
                        line,
                        may_use_reserve,
                        synced,
                        turn: _turn,
                    } => match self.write(&line, may_use_reserve) {
                        Ok(()) => unsynced.push(synced),
                        Err(error) => {
                            self.dropped.0.fetch_add(line.dropped_before, Ordering::Relaxed);
                            drop(synced.send(Err(error.to_string())));
                        }
                    },
                    Command::Reopen => {
                        self.sync(&mut unsynced);
                        self.reopen();
                    }
                    Command::Flush(done) => drop(done),
                }
            }
            self.sync(&mut unsynced);
            if let Err(error) = self.rotate_if_full() {
                tracing::error!(path = %self.path.display(), %error, "cannot rotate the audit log");
            }
        }
    }

    fn rotate_if_full(&mut self) -> io::Result<()> {
        let Some(bytes_max) = self.rotate_at else { return Ok(()) };
        if self.file.metadata()?.len() < bytes_max {
            return Ok(());
        }
        match self.path.symlink_metadata() {
            Ok(found) if found.is_file() => rotation::shift(&self.path)?,
            // A link, such as /dev/stdout, must stay in place.
            Ok(_) => return Ok(()),
            // The path has no file: an earlier attempt moved the old file aside, but could not create the new one.
            Err(_) => {}
        }
        self.switch_file()
    }

    fn append(&mut self, line: &Line) {
        let bytes_max = DENIALS_FILE_BYTES_MAX + self.rotate_at.unwrap_or(0);
        if line.lane.is_denial() && self.file.metadata().is_ok_and(|file| file.len() >= bytes_max) {
            self.dropped.count(line.lane, "file_full", line.dropped_before);
        } else if self.write(line, line.lane == Lane::Calls).is_err() {
            self.dropped.count(line.lane, "write_failed", line.dropped_before);
        }
    }

    fn write(&mut self, line: &Line, may_use_reserve: bool) -> io::Result<()> {
        // Records that are appended to a deleted file are lost, so create the file again if it was deleted.
        if self
            .file
            .metadata()
            .is_ok_and(|file| file.is_file() && file.nlink() == 0)
        {
            self.switch_file()?;
        }
        // The size is read each time, because a log rotator may truncate the file.
        let size = self.file.metadata()?.len();
        let reserve = |bytes| platform::reserve(&self.file, size, bytes);
        let written = match reserve(RESERVE_BYTES).or_else(|_| reserve(RESERVE_BYTES / 4)) {
            Err(full @ (Errno::NOSPC | Errno::DQUOT)) if !may_use_reserve => Err(full.into()),
            // Pipes, devices and some file systems cannot reserve space.
            Ok(()) | Err(_) => self.file.write_all(&line.json).inspect_err(|_| {
                // Remove a partial line, which would corrupt the next one. This fails harmlessly on a pipe or a device.
                drop(self.file.set_len(size));
            }),
        };
        if let (Err(error), false) = (&written, std::mem::replace(&mut self.is_failing, written.is_err())) {
            tracing::error!(path = %self.path.display(), %error, "failed to append to the audit log");
        }
        written
    }

    fn sync(&self, waiting: &mut Vec<Synced>) {
        if waiting.is_empty() {
            return;
        }
        let outcome = match self.file.sync_data() {
            // A pipe or a device cannot be synced, so the write alone counts as success.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            outcome => outcome.map_err(|error| error.to_string()),
        };
        waiting.drain(..).for_each(|synced| drop(synced.send(outcome.clone())));
    }

    fn reopen(&mut self) {
        let outcome = self.switch_file();
        let path = self.path.display();
        match outcome {
            Ok(()) => tracing::info!(%path, "reopened the audit log"),
            Err(error) => tracing::error!(%path, %error, "cannot reopen the audit log; still writing to the old file"),
        }
    }

    /// Continues in the file that now has the path, and moves the reserved space there.
    fn switch_file(&mut self) -> io::Result<()> {
        let new = open(&self.path)?;
        let old = std::mem::replace(&mut self.file, new);
        // Sync the old file, and release its reserved space by truncating it to its length. Errors are ignored, because
        // pipes and devices support neither.
        drop(old.sync_data().and_then(|()| old.set_len(old.metadata()?.len())));
        _ = platform::reserve(&self.file, self.file.metadata()?.len(), RESERVE_BYTES);
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    // A crash may have left a partial line. End it with a newline, so that it does not corrupt the next line.
    let mut last = *b"\n";
    if let Some(offset) = file.metadata()?.len().checked_sub(1)
        && File::open(path)
            .and_then(|file| file.read_exact_at(&mut last, offset))
            .is_ok()
        && last != *b"\n"
    {
        file.write_all(b"\n")?;
    }
    // Sync the directory, so that a new file survives a crash too. Errors are ignored, because the directory need not
    // be readable.
    drop(File::open(directory_of(path)).and_then(|dir| dir.sync_all()));
    Ok(file)
}

fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

fn cannot_open(path: &Path, error: io::Error) -> anyhow::Error {
    anyhow::Error::new(permissions::explained(path, error)).context(format!(
        "cannot open the audit log {}; its directory must exist and be writable",
        path.display()
    ))
}
