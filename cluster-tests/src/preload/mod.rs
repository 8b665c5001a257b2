//! Injects faults into a node's libc calls through `LD_PRELOAD`. The test controls each library through a file.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::node::Node;

/// Skews one node's wall clock.
#[derive(Debug)]
pub struct ClockSkew(File);

impl ClockSkew {
    /// Preloads the library into the node. This takes effect on the next start, with a clock offset of zero.
    pub fn install(node: &mut Node) -> Self {
        let path = preload(node, include_str!("skew.c"), "SKEW_FILE");
        let skew = Self(File::create(path).expect("write to the temporary directory"));
        skew.set(0);
        skew
    }

    /// Sets the offset from the real time. Positive values put the clock ahead.
    pub fn set(&self, seconds: i64) {
        let nanos = seconds * 1_000_000_000;
        self.0
            .write_all_at(&nanos.to_ne_bytes(), 0)
            .expect("write the control file");
    }
}

/// Makes one node's `fdatasync` calls fail.
#[derive(Debug)]
pub struct SyncFault(PathBuf);

impl SyncFault {
    /// Text that appears in the node's log if it syncs a file again after a failed sync.
    pub const RETRIED: &str = "synced again after a failure";

    /// Preloads the library into the node. This takes effect on the node's next start.
    pub fn install(node: &mut Node) -> Self {
        Self(preload(node, include_str!("sync.c"), "SYNC_FAULT"))
    }

    /// Makes the next sync of a file whose path contains `part` fail with EIO.
    pub fn fail_next(&self, part: &str) {
        symlink(part, &self.0).expect("no sync failure is pending");
    }

    /// Returns whether the requested failure has yet to occur.
    pub fn is_pending(&self) -> bool {
        self.0.is_symlink()
    }
}

/// Simulates torn (partially persisted) writes to one node's Raft log.
#[derive(Debug)]
pub struct TornWrite(PathBuf);

impl TornWrite {
    /// The parts of a write that can be dropped.
    pub const PARTS: [&str; 3] = ["first", "middle", "last"];

    /// Preloads the library into the node. This takes effect on the node's next start.
    pub fn install(node: &mut Node) -> Self {
        Self(preload(node, include_str!("tear.c"), "TORN_WRITE"))
    }

    /// Drops `part` (one of [`TornWrite::PARTS`]) of the next multi-sector write, then kills the process.
    pub fn tear_next(&self, part: &str) {
        symlink(part, &self.0).expect("no torn write is pending");
    }
}

/// Overrides one node's DNS lookups.
#[derive(Debug)]
pub struct FakeDns(PathBuf);

impl FakeDns {
    /// Preloads the library into the node. This takes effect on the node's next start.
    pub fn install(node: &mut Node) -> Self {
        Self(preload(node, include_str!("names.c"), "NAMES_FILE"))
    }

    /// Sets the latency and result of the lookup of each name: comma-separated addresses, or `None` to fail.
    pub fn set(&self, names: &[(&str, Duration, Option<&str>)]) {
        let lines = names
            .iter()
            .map(|(name, time, ip)| format!("{name} {} {}\n", time.as_millis(), ip.unwrap_or("-")));
        let new = self.0.with_extension("new");
        fs::write(&new, lines.collect::<String>())
            .and_then(|()| fs::rename(new, &self.0))
            .expect("write the control file");
    }
}

/// Makes the node's next processes abort if they run static destructors. RocksDB's own crash only now and then, when
/// another thread still uses it.
pub fn forbid_static_destructors(node: &mut Node) {
    preload(
        node,
        "#include <stdlib.h>\n__attribute__((destructor)) static void end(void) { abort(); }\n",
        "UNUSED",
    );
}

/// Compiles `code` and preloads it into `node`, replacing any earlier library. Returns the path of the control file,
/// which the library reads from the environment variable `variable`.
fn preload(node: &mut Node, code: &str, variable: &str) -> PathBuf {
    let [source, library, control] = ["preload.c", "preload.so", "order"].map(|name| node.dir.join(name));
    fs::create_dir_all(&node.dir)
        .and_then(|()| fs::write(&source, code))
        .expect("write to the temporary directory");
    let built = Command::new("cc")
        .args(["-std=gnu23", "-shared", "-fPIC", "-O1", "-o"])
        .arg(&library)
        .arg(&source)
        .output();
    let built = built.expect("run cc");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    node.environment = vec![
        ("LD_PRELOAD".to_string(), library),
        (variable.to_string(), control.clone()),
    ];
    control
}
