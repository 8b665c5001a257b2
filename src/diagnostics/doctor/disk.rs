//! Measures the file system of the Raft log: its type, its space, and the time that a synced write takes.
//! `bristlecone doctor` shows the results. One such measurement is a *probe*.
//!
//! # Contract
//! The probe overwrites one block of a file that has no name, so even a killed process leaves nothing behind.
//! At most one probe runs at a time, and at most one starts in five seconds. Other callers share its result.

use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bristlecone_base::platform::{file_system, mounts, unnamed_file};
use bristlecone_proto::diagnostics::{Disk, SyncProbe};
use bristlecone_runtime::{Tasks, millis};
use bristlecone_storage::vfs::{RealVfs, Vfs};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rustix::process::{getegid, geteuid};
use tokio::time::{Instant, timeout_at};

/// The minimum time between the starts of two probes.
const INTERVAL: Duration = Duration::from_secs(5);
/// A probe that has run for this long is reported as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(3);
/// A probe begins no further write after this time, so that it adds little load to a slow disk.
const WRITING_TIME: Duration = Duration::from_millis(500);
const WRITES_MAX: usize = 15;
const BLOCK_BYTES: usize = 4096;

/// Runs the probes of one directory.
#[derive(Debug)]
pub(super) struct DiskProbe {
    dir: PathBuf,
    tasks: Tasks,
    latest: Mutex<Option<Run>>,
}

#[derive(Debug, Clone)]
struct Run {
    started: Instant,
    result: Shared<BoxFuture<'static, Disk>>,
}

impl DiskProbe {
    /// Creates a probe for `dir` or, as long as that does not exist, for its nearest ancestor that does.
    pub fn new(dir: PathBuf, tasks: Tasks) -> Self {
        Self {
            dir,
            tasks,
            latest: Mutex::default(),
        }
    }

    /// Returns the result of a new or recent probe.
    pub async fn measure(&self) -> Disk {
        let Run { started, result } = self.current_run();
        timeout_at(started + STUCK_AFTER, result).await.unwrap_or_else(|_| {
            let stuck_ms = Some(millis(started.elapsed()));
            Disk {
                sync: Some(SyncProbe {
                    stuck_ms,
                    ..SyncProbe::default()
                }),
                ..Disk::default()
            }
        })
    }

    fn current_run(&self) -> Run {
        let mut latest = self.latest.lock();
        let is_current = |run: &Run| run.started.elapsed() < INTERVAL || run.result.clone().now_or_never().is_none();
        let run = latest.take().filter(is_current).unwrap_or_else(|| {
            let dir = self.dir.clone();
            let tasks = self.tasks.clone();
            Run {
                started: Instant::now(),
                result: async move { tasks.blocking(move || probe(&dir)).await }
                    .boxed()
                    .shared(),
            }
        });
        latest.insert(run).clone()
    }
}

fn probe(dir: &Path) -> Disk {
    // Report the permissions of the data directory, which is the parent, if this user owns it. A mounted volume often
    // belongs to root or, as in our image, to root's group. Then those of the log's own directory are reported.
    let own = dir
        .parent()
        .and_then(|data| data.metadata().ok())
        .filter(|data| data.uid() == geteuid().as_raw() && data.gid() == getegid().as_raw());
    let mode = own.or_else(|| dir.metadata().ok()).map(|found| found.mode() & 0o777);
    let dir = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let (total_bytes, free_bytes) = RealVfs.space(dir).map_or((0, 0), |space| (space.total, space.free));
    let sync = match time_writes(dir) {
        Ok(latencies_us) => SyncProbe {
            latencies_us,
            ..SyncProbe::default()
        },
        Err(error) => SyncProbe {
            error: error.to_string(),
            ..SyncProbe::default()
        },
    };
    Disk {
        file_system: file_system(dir).unwrap_or_default().to_string(),
        total_bytes,
        free_bytes,
        sync: Some(sync),
        mode,
        impermanence: mounts::impermanence(dir)
            .map_or("", mounts::Impermanence::describe)
            .to_string(),
    }
}

/// Returns the durations of synced writes to an allocated block, which is how the log writes.
fn time_writes(dir: &Path) -> io::Result<Vec<u64>> {
    let file = unnamed_file(dir)?;
    let write = || {
        // Use random bytes, because a file system that compresses would not write a block of zeros.
        let block = rand::random::<[u8; BLOCK_BYTES]>();
        let started = std::time::Instant::now();
        file.write_all_at(&block, 0)?;
        file.sync_data()?;
        io::Result::Ok(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX))
    };
    // The first write allocates the block, and so takes longer. It is not counted.
    write()?;
    let started = std::time::Instant::now();
    (0..WRITES_MAX)
        .take_while(|count| *count == 0 || started.elapsed() < WRITING_TIME)
        .map(|_| write())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = probe(&dir.path().join("missing/log"));
        let sync = disk.sync.expect("probed");
        assert!(
            sync.error.is_empty() && (1..=WRITES_MAX).contains(&sync.latencies_us.len()),
            "{sync:?}"
        );
        assert!(disk.total_bytes > 0);
        assert_eq!(std::fs::read_dir(&dir).expect("listed").count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_recent_or_stuck_probe() {
        let dir = tempfile::tempdir().expect("a directory");
        let probe = DiskProbe::new(dir.path().into(), Tasks::single_threaded());
        let first = probe.measure().await;
        let started = probe.current_run().started;
        tokio::time::advance(INTERVAL / 2).await;
        assert_eq!((probe.measure().await, probe.current_run().started), (first, started));
        tokio::time::advance(INTERVAL).await;
        assert!(probe.current_run().started > started);

        *probe.latest.lock() = Some(Run {
            started: Instant::now(),
            result: std::future::pending().boxed().shared(),
        });
        tokio::time::advance(Duration::from_secs(60)).await;
        assert!(probe.measure().await.sync.and_then(|sync| sync.stuck_ms) >= Some(60_000));
    }
}
