//! Calls of the system that go wrong on order: a library that is loaded before a node's program, and a file that steers it.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::node::Node;

/// The wall clock of one node.
#[derive(Debug)]
pub struct Skew(File);

impl Skew {
    /// From the node's next start on. The clock is right until it is told otherwise.
    pub fn install(node: &mut Node) -> Self {
        let path = preload(node, include_str!("skew.c"), "SKEW_FILE");
        let skew = Self(File::create(path).expect("temporary files can be written"));
        skew.set(0);
        skew
    }

    /// From now on the clock is so many seconds ahead.
    pub fn set(&self, seconds: i64) {
        let nanos = seconds * 1_000_000_000;
        self.0.write_all_at(&nanos.to_ne_bytes(), 0).expect("a file of ours");
    }
}

/// The syncs of one node.
#[derive(Debug)]
pub struct SyncFault(PathBuf);

impl SyncFault {
    /// What stands in the node's log when it has synced a file again whose sync failed.
    pub const RETRIED: &str = "synced again after a failure";

    /// From the node's next start on.
    pub fn install(node: &mut Node) -> Self {
        Self(preload(node, include_str!("sync.c"), "SYNC_FAULT"))
    }

    /// The next sync of a file whose path contains `part` fails with EIO.
    pub fn fail_next(&self, part: &str) {
        symlink(part, &self.0).expect("the last one has failed");
    }

    /// Whether that sync is still to come.
    pub fn is_pending(&self) -> bool {
        self.0.is_symlink()
    }
}

/// The writes of one node to its log.
#[derive(Debug)]
pub struct TornWrite(PathBuf);

impl TornWrite {
    /// Which sectors of a write can be lost.
    pub const PARTS: [&str; 3] = ["first", "middle", "last"];

    /// From the node's next start on.
    pub fn install(node: &mut Node) -> Self {
        Self(preload(node, include_str!("tear.c"), "TORN_WRITE"))
    }

    /// The next batch of several sectors loses this one of [`TornWrite::PARTS`], and the process dies before its sync.
    pub fn tear_next(&self, part: &str) {
        symlink(part, &self.0).expect("the last one was torn");
    }
}

/// The name lookups of one node.
#[derive(Debug)]
pub struct Names(PathBuf);

impl Names {
    /// From the node's next start on.
    pub fn install(node: &mut Node) -> Self {
        Self(preload(node, include_str!("names.c"), "NAMES_FILE"))
    }

    /// From now on a lookup of each of these names takes so long, and gives this IP address or fails.
    pub fn set(&self, names: &[(&str, Duration, Option<&str>)]) {
        let lines = names.iter().map(|(name, time, ip)| format!("{name} {} {}\n", time.as_millis(), ip.unwrap_or("-")));
        let new = self.0.with_extension("new");
        fs::write(&new, lines.collect::<String>()).and_then(|()| fs::rename(new, &self.0)).expect("a file of ours");
    }
}

/// Builds a library for a node, which has one at a time. Returns the path that the library finds in `variable`.
fn preload(node: &mut Node, code: &str, variable: &str) -> PathBuf {
    let [source, library, order] = ["preload.c", "preload.so", "order"].map(|name| node.dir.join(name));
    fs::create_dir_all(&node.dir).and_then(|()| fs::write(&source, code)).expect("temporary files can be written");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).output();
    let built = built.expect("cc is there: the program was linked with it");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    node.environment = vec![("LD_PRELOAD".to_string(), library), (variable.to_string(), order.clone())];
    order
}
