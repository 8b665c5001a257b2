//! Checks, while the node runs, that its files would let it start again.
//!
//! # Contract
//! A running node keeps the last good state of a file that becomes invalid, and reads other files only once. Such a
//! file makes the cluster unhealthy, which stops a rolling restart. It does not make the node unready: nodes share
//! their files, so all would leave the load balancer together.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_base::config::{HUNG_READS_MAX, read_with_timeout};
use bristlecone_base::node_health::Health;
use bristlecone_proto::node::FileProblems;
use bristlecone_storage::log::Log;
use bristlecone_storage::vfs::Vfs;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::peer_tls::NodeTls;
use super::{DataDir, Env, NodeConfig};

const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The pause after a check is this many times its duration, so that large files do not occupy a core.
const PAUSE_FACTOR: u32 = 50;
/// The most problems of each kind that a node reports.
const PROBLEMS_MAX: usize = 8;

/// The flags and files from which a node's configuration was built.
pub trait ConfigSource: Debug + Send + Sync {
    /// Reads and validates them again, blocking the calling thread. The messages contain no secrets.
    fn check(&self) -> FileProblems;
}

/// Keeps the node's report on its files up to date; runs until the node stops.
pub(super) async fn watch(config: NodeConfig, env: Env, node_id: u64, tls: NodeTls, health: Arc<Health>, log: Log) {
    let Some(source) = config.source.clone() else { return };
    let data = config
        .data_dir
        .as_ref()
        .map(|dir| Arc::new(DataDir::existing(Arc::clone(&env.vfs), dir)));
    let files = data.as_ref().map(|data| data.needed_files()).unwrap_or_default();
    let threads = Arc::new(Semaphore::new(HUNG_READS_MAX));
    loop {
        let began = Instant::now();
        let source = Arc::clone(&source);
        let data = data.clone();
        let files = files.clone();
        let log = log.clone();
        let vfs = Arc::clone(&env.vfs);
        let check = move || {
            let mut found = source.check();
            let own = data.and_then(|data| check_data(&data, &*vfs, &files, &log).err());
            found.errors.extend(own.map(|error| format!("{error:#}")));
            Ok(found)
        };
        let (mut found, pause) = match read_with_timeout(&env.tasks, &threads, check).await {
            Ok(found) => (found, began.elapsed() * PAUSE_FACTOR),
            Err(hung) => (
                FileProblems {
                    errors: vec![hung],
                    ignored: Vec::new(),
                },
                INTERVAL_MIN,
            ),
        };
        found
            .errors
            .extend(tls.check_named_node(node_id).err().map(|error| error.to_string()));
        found.errors.truncate(PROBLEMS_MAX);
        found.ignored.truncate(PROBLEMS_MAX);
        metrics::gauge!("restart_blocked").set(u8::from(!found.errors.is_empty()));
        health.set_file_problems(found);
        sleep(pause.clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

fn check_data(data: &DataDir, vfs: &dyn Vfs, files: &[PathBuf], log: &Log) -> anyhow::Result<()> {
    for file in files {
        ensure!(
            vfs.exists(file)?,
            "{} is missing from the data directory",
            file.display()
        );
    }
    for file in log.segment_paths() {
        // The log may have freed the segment meanwhile.
        let is_missing = !vfs.exists(&file)? && log.segment_paths().contains(&file);
        ensure!(!is_missing, "{} is missing from the data directory", file.display());
    }
    data.identity()?;
    data.keyring().map(drop)
}
