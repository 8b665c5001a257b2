//! Limits the CPU time, disk writes or memory of a process, with either version of control groups.
//!
//! # Contract
//! Requires root. Dropping a limit lifts it: its processes keep running, in the test's own control group.
//!
//! Each group is a child of the hierarchy's root, because in version 2 no other group may have both processes and
//! children with limits. The kernel describes the files in `admin-guide/cgroup-v1` and `admin-guide/cgroup-v2.rst`.

use std::fs::{self, File};
use std::io;
use std::os::linux::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context;
use rustix::fs::{Advice, fadvise, major, minor};

use crate::needs;

const MOUNT: &str = "/sys/fs/cgroup";
/// The scheduler's period, in microseconds.
const PERIOD: u32 = 100_000;

/// A control group with a resource limit.
#[derive(Debug)]
pub struct Limit {
    dir: PathBuf,
    /// The test's own group in the same hierarchy.
    home: PathBuf,
    version: Version,
    quota: Quota,
}

/// The version of control groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// Each controller has its own hierarchy.
    V1,
    /// All controllers share one hierarchy.
    V2,
}

/// What a [`Limit`] allows.
#[derive(Debug)]
pub enum Quota {
    /// A percentage of one core.
    Cpu(u32),
    /// Writes to one disk.
    Writes {
        /// A directory on the disk, which has the files that the process writes.
        dir: PathBuf,
        /// The disk, as `MAJOR:MINOR`.
        device: String,
        /// Write operations per second.
        per_second: u32,
        /// Written bytes per second.
        bytes_per_second: u32,
    },
    /// Bytes of memory, without swap.
    Memory(u64),
}

impl Limit {
    /// Creates a limit of `percent` of one core.
    ///
    /// # Errors
    /// Fails without root or the controller.
    pub fn cpu(percent: u32) -> anyhow::Result<Self> {
        Self::new(Quota::Cpu(percent))
    }

    /// Creates a limit on write operations and bytes per second for the device that holds `dir`.
    ///
    /// # Errors
    /// Fails without root or the controller, or if `dir` is not on a whole device, as that of a `Disk` is. The kernel
    /// cannot limit a partition.
    pub fn writes(dir: &Path, per_second: u32, bytes_per_second: u32) -> anyhow::Result<Self> {
        let device = fs::metadata(dir)?.st_dev();
        Self::new(Quota::Writes {
            dir: dir.to_owned(),
            device: format!("{}:{}", major(device), minor(device)),
            per_second,
            bytes_per_second,
        })
    }

    /// Creates a limit on memory, above which the kernel kills the process. What the process has allocated before
    /// [`Self::apply_to`] does not count.
    ///
    /// # Errors
    /// Fails without root or the controller.
    pub fn memory(bytes: u64) -> anyhow::Result<Self> {
        Self::new(Quota::Memory(bytes))
    }

    /// Applies the limit to a process.
    ///
    /// # Errors
    /// Fails if the process does not exist.
    pub fn apply_to(&self, pid: u32) -> anyhow::Result<()> {
        set(&self.dir, "cgroup.procs", &pid.to_string())?;

        // Version 2 charges a write to the group that has brought its page into the cache, and a node overwrites the
        // cached pages of its log.
        if let (Version::V2, Quota::Writes { dir, .. }) = (self.version, &self.quota) {
            evict_cached_pages(dir).with_context(|| format!("cannot evict {} from the cache", dir.display()))?;
        }
        Ok(())
    }

    /// Returns how often the processes have met the limit, or for a disk how many writes they have made, as text.
    pub fn summary(&self) -> String {
        let (file, label) = match (&self.quota, self.version) {
            (Quota::Cpu(_), _) => ("cpu.stat", "nr_throttled "),
            (Quota::Writes { .. }, Version::V1) => ("blkio.throttle.io_serviced", " Write "),
            (Quota::Writes { .. }, Version::V2) => ("io.stat", " wios="),
            (Quota::Memory(_), Version::V1) => ("memory.oom_control", "oom_kill "),
            (Quota::Memory(_), Version::V2) => ("memory.events", "oom_kill "),
        };
        let text = fs::read_to_string(self.dir.join(file)).expect("the group has its counters");
        // A loop device charges the writes to its image to the same group.
        let mut lines = text.lines().filter(|line| match &self.quota {
            Quota::Writes { device, .. } => line.starts_with(&format!("{device} ")),
            Quota::Cpu(_) | Quota::Memory(_) => true,
        });
        let count = lines.find_map(|line| line.split_once(label)?.1.split(' ').next());
        // A device has no line until its first operation.
        let count = count.unwrap_or("0");

        match self.quota {
            Quota::Cpu(_) => format!("throttled {count} times"),
            Quota::Writes { .. } => format!("{count} writes"),
            Quota::Memory(_) => format!("{count} processes killed"),
        }
    }

    fn new(quota: Quota) -> anyhow::Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        needs::assert_declared("cgroups");

        // A machine that has both versions mounts version 2 elsewhere, without these controllers.
        let is_unified = Path::new(MOUNT).join("cgroup.controllers").exists();
        let (version, hierarchy) = match quota {
            _ if is_unified => (Version::V2, ""),
            Quota::Cpu(_) => (Version::V1, "cpu"),
            Quota::Writes { .. } => (Version::V1, "blkio"),
            Quota::Memory(_) => (Version::V1, "memory"),
        };
        let root = Path::new(MOUNT).join(hierarchy);
        let home = own_group(&root, hierarchy)?;
        if version == Version::V2 {
            // A limit on writes needs the memory controller too, which knows to whom a cached page belongs.
            set(&root, "cgroup.subtree_control", "+cpu +io +memory")?;
        }

        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = root.join(format!("bristlecone-{}-{number}", std::process::id()));
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let limit = Self {
            dir,
            home,
            version,
            quota,
        };
        for (file, value) in limit.quota.settings(version) {
            set(&limit.dir, file, &value)?;
        }
        Ok(limit)
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        let pids = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            // The process may have exited in the meantime.
            drop(set(&self.home, "cgroup.procs", pid));
        }
        drop(fs::remove_dir(&self.dir));
    }
}

impl Quota {
    /// Returns the files of a control group that set this quota, with their values.
    pub fn settings(&self, version: Version) -> Vec<(&'static str, String)> {
        match self {
            Self::Cpu(percent) => {
                let time = PERIOD / 100 * percent;
                match version {
                    Version::V1 => vec![
                        ("cpu.cfs_period_us", PERIOD.to_string()),
                        ("cpu.cfs_quota_us", time.to_string()),
                    ],
                    Version::V2 => vec![("cpu.max", format!("{time} {PERIOD}"))],
                }
            }
            Self::Writes {
                device,
                per_second,
                bytes_per_second: bytes,
                ..
            } => match version {
                Version::V1 => vec![
                    ("blkio.throttle.write_iops_device", format!("{device} {per_second}")),
                    ("blkio.throttle.write_bps_device", format!("{device} {bytes}")),
                ],
                Version::V2 => vec![("io.max", format!("{device} wiops={per_second} wbps={bytes}"))],
            },
            Self::Memory(bytes) => match version {
                Version::V1 => vec![
                    ("memory.limit_in_bytes", bytes.to_string()),
                    ("memory.swappiness", "0".to_owned()),
                ],
                Version::V2 => vec![("memory.max", bytes.to_string()), ("memory.swap.max", "0".to_owned())],
            },
        }
    }
}

/// Returns this process's group in the hierarchy that is mounted at `root`. That of version 2 has an empty name.
fn own_group(root: &Path, hierarchy: &str) -> anyhow::Result<PathBuf> {
    for line in fs::read_to_string("/proc/self/cgroup")?.lines() {
        if let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..]
            && controllers.split(',').any(|controller| controller == hierarchy)
        {
            // A container may have its own group mounted as the root, and still see the host's path for it.
            let group = root.join(path.trim_start_matches('/'));
            return Ok(if group.exists() { group } else { root.to_owned() });
        }
    }
    anyhow::bail!("this process has no control group in {}", root.display())
}

/// Removes the clean pages of all files under `path` from the page cache.
fn evict_cached_pages(path: &Path) -> io::Result<()> {
    let result = if path.is_dir() {
        fs::read_dir(path).and_then(|mut entries| entries.try_for_each(|entry| evict_cached_pages(&entry?.path())))
    } else {
        File::open(path).and_then(|file| Ok(fadvise(file, 0, None, Advice::DontNeed)?))
    };
    match result {
        // The node deletes files at any time.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn set(group: &Path, file: &str, value: &str) -> anyhow::Result<()> {
    let path = group.join(file);
    fs::write(&path, value).with_context(|| format!("cannot write {value} to {}", path.display()))
}
