//! Limits the CPU time, disk writes or memory of a process.
//!
//! # Contract
//! Uses cgroups v1, which requires root. Dropping a limit lifts it, and its processes keep running.

use std::fs;
use std::os::linux::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context;

use crate::needs;

const CPU: &str = "/sys/fs/cgroup/cpu";
const DISK: &str = "/sys/fs/cgroup/blkio";
const MEMORY: &str = "/sys/fs/cgroup/memory";
/// CFS scheduling period, in microseconds.
const PERIOD: u32 = 100_000;

/// A cgroup with a resource limit.
#[derive(Debug)]
pub struct Limit {
    dir: PathBuf,
}

impl Limit {
    /// Creates a limit of `percent` of one core.
    ///
    /// # Errors
    /// Fails without root or the cgroups v1 `cpu` controller.
    pub fn cpu(percent: u32) -> anyhow::Result<Self> {
        let limit = Self::new(CPU)?;
        limit.set("cpu.cfs_period_us", &PERIOD.to_string())?;
        limit.set("cpu.cfs_quota_us", &(PERIOD / 100 * percent).to_string())?;
        Ok(limit)
    }

    /// Creates a limit on write operations and bytes per second for the device that holds `dir`.
    ///
    /// # Errors
    /// Fails without root or the cgroups v1 `blkio` controller, or if `dir` does not exist.
    pub fn writes(dir: &Path, per_second: u32, bytes_per_second: u32) -> anyhow::Result<Self> {
        let device = fs::metadata(dir)?.st_dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let limit = Self::new(DISK)?;
        limit.set("blkio.throttle.write_iops_device", &format!("{device} {per_second}"))?;
        limit.set(
            "blkio.throttle.write_bps_device",
            &format!("{device} {bytes_per_second}"),
        )?;
        Ok(limit)
    }

    /// Creates a limit on memory, above which the kernel kills the process.
    ///
    /// # Errors
    /// Fails without root or the cgroups v1 `memory` controller.
    pub fn memory(bytes: u64) -> anyhow::Result<Self> {
        let limit = Self::new(MEMORY)?;
        limit.set("memory.limit_in_bytes", &bytes.to_string())?;
        limit.set("memory.swappiness", "0")?;
        // Also count what the process has allocated before it is moved here. Newer kernels no longer can.
        drop(limit.set("memory.move_charge_at_immigrate", "1"));
        Ok(limit)
    }

    fn new(kind: &str) -> anyhow::Result<Self> {
        needs::assert_declared("cgroups");
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = Path::new(kind).join(format!("bristlecone-{}-{number}", std::process::id()));
        fs::create_dir(&dir).with_context(|| format!("cannot create a cgroup under {kind}"))?;
        Ok(Self { dir })
    }

    /// Applies the limit to a process.
    ///
    /// # Errors
    /// Fails if the process does not exist.
    pub fn apply_to(&self, pid: u32) -> anyhow::Result<()> {
        self.set("cgroup.procs", &pid.to_string())
    }

    /// Returns how often the processes were throttled (CPU) or how many writes they completed (disk), as text.
    pub fn summary(&self) -> String {
        let sum = |file: &str, word: &str| -> u64 {
            let text = fs::read_to_string(self.dir.join(file)).unwrap_or_default();
            let lines = text.lines().filter(|line| line.contains(word));
            lines
                .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
                .sum()
        };
        match self.dir.starts_with(CPU) {
            true => format!("throttled {} times", sum("cpu.stat", "nr_throttled")),
            false => format!("{} writes completed", sum("blkio.throttle.io_serviced", " Write ")),
        }
    }

    fn set(&self, file: &str, value: &str) -> anyhow::Result<()> {
        fs::write(self.dir.join(file), value).with_context(|| format!("cannot set {file} to {value}"))
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        let pids = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        let parent_procs = self.dir.parent().map(|parent| parent.join("cgroup.procs"));
        for (pid, parent_procs) in pids.lines().zip(parent_procs.iter().cycle()) {
            // The process may have exited in the meantime.
            drop(fs::write(parent_procs, pid));
        }
        drop(fs::remove_dir(&self.dir));
    }
}
