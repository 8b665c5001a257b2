//! Measures the server's CPU time, memory and disk usage, for `bristlecone bench --server-pid` and `--server-dir`.
//!
//! # Contract
//! Process measurements need Linux's `/proc`; on other systems, passing a pid is an error. CPU time is the user and
//! system time of the given processes and all of their descendants. A child that has exited counts towards its parent.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_base::platform::other_processes::{children, cpu, peak_memory};

/// The local processes and directories to measure.
#[derive(Debug, Clone, Default)]
pub struct Servers {
    pids: Vec<u32>,
    dirs: Vec<PathBuf>,
}

/// Resource usage, either in total or since an earlier reading.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    pub cpu: Duration,
    /// Sum of each process's peak resident memory, in bytes.
    pub peak_memory: u64,
    /// Like `peak_memory`, but only for the process tree with the largest sum, in bytes.
    pub peak_memory_of_one: u64,
    /// Disk space allocated to the directories, in bytes.
    pub disk: i64,
}

impl Usage {
    /// Returns the CPU time and disk space added since `before`. Peak memory is unchanged.
    pub fn since(&self, before: &Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(before.cpu),
            disk: self.disk - before.disk,
            ..*self
        }
    }
}

impl Servers {
    /// Checks that the processes and directories exist.
    ///
    /// # Errors
    /// Fails if a process does not exist or a directory cannot be read.
    pub fn new(pids: &[u32], dirs: &[PathBuf]) -> anyhow::Result<Self> {
        for pid in pids {
            ensure!(cpu(*pid).is_some(), "process {pid} does not exist on this machine");
        }
        for dir in dirs {
            fs::read_dir(dir).with_context(|| format!("cannot read --server-dir {}", dir.display()))?;
        }
        Ok(Self {
            pids: pids.to_vec(),
            dirs: dirs.to_vec(),
        })
    }

    /// Reads the current usage.
    pub fn read(&self) -> Usage {
        let mut usage = Usage::default();
        let children = if self.pids.is_empty() {
            HashMap::new()
        } else {
            children()
        };
        for pid in &self.pids {
            let mut memory = 0;
            let mut tree = vec![*pid];
            while let Some(pid) = tree.pop() {
                usage.cpu += cpu(pid).unwrap_or_default();
                memory += peak_memory(pid).unwrap_or_default();
                tree.extend(children.get(&pid).into_iter().flatten());
            }
            usage.peak_memory += memory;
            usage.peak_memory_of_one = usage.peak_memory_of_one.max(memory);
        }
        usage.disk = self.dirs.iter().map(|dir| disk(dir)).sum();
        usage
    }
}

fn disk(path: &Path) -> i64 {
    let Ok(meta) = fs::symlink_metadata(path) else { return 0 };
    // `blocks` counts units of 512 bytes, whatever the file system's block size.
    let own = i64::try_from(meta.blocks() * 512).unwrap_or(i64::MAX);
    if !meta.is_dir() {
        return own;
    }
    own + fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| disk(&entry.path()))
        .sum::<i64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_cpu_memory_and_disk() {
        let dir = tempfile::tempdir().expect("the directory is created");
        let servers =
            Servers::new(&[std::process::id()], &[dir.path().to_path_buf()]).expect("the process and directory exist");
        let before = servers.read();
        fs::write(dir.path().join("file"), vec![1; 1 << 20]).expect("room");
        while servers.read().since(&before).cpu < Duration::from_millis(20) {
            std::hint::black_box((0..1_000_000u64).sum::<u64>());
        }
        let usage = servers.read().since(&before);
        assert!(usage.peak_memory > 1 << 20 && usage.disk >= 1 << 20, "{usage:?}");
        assert!(Servers::new(&[u32::MAX], &[]).is_err());
    }
}
