//! Keeps empty nodes from creating a cluster while `--backup-to` has the backups of an earlier one. Such nodes have
//! probably lost their disks, and a new cluster would serve clients as if their workflows had never existed.
//!
//! `launch` calls [`wait_alone`] for a node that bootstraps by itself, and `discovery.rs` asks [`EarlierBackups`]
//! before several nodes create a cluster.
//!
//! # Contract
//! A cluster is created from empty directories only after a listing of the destination has shown neither a restore
//! point nor an owner log. The leftovers of an interrupted first start count as empty. Joining is never delayed by
//! what the destination holds, and restored directories and standbys are not checked.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_backup::owner_log::Contents;
use bristlecone_backup::{IDLE_POINT_INTERVAL, OwnerLog, format_time};
use bristlecone_base::shell::quoted;
use bristlecone_machine::retention::format_period;
use bristlecone_objects::Stores;
use bristlecone_proto::time::SECOND;
use bristlecone_runtime::{Clock, SystemClock, Tasks, UnixNanos};
use bristlecone_storage::vfs::{DirLock, RealVfs};
use tokio::time::{Instant, sleep, timeout};

use crate::identity::DataDir;
use crate::ports::Ports;
use crate::{Env, NodeConfig, Role, SystemEntropy};

/// How long the result of a listing is reused.
const LIST_INTERVAL: Duration = Duration::from_secs(2);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a waiting node looks at its data directory.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// A cluster counts as running for this long after a new restore point has appeared.
const RUNNING_TIME: Duration = Duration::from_nanos(2 * IDLE_POINT_INTERVAL.unsigned_abs());

/// Watches the destination in `--backup-to`.
pub(crate) struct EarlierBackups<'a> {
    config: &'a NodeConfig,
    uri: String,
    log: OwnerLog,
    clock: Arc<dyn Clock>,
    /// When the latest listing ended, and what it found.
    listed: Option<(Instant, Result<Contents, String>)>,
    /// When a listing last found a newer restore point than the listing before it.
    grew_at: Option<Instant>,
    /// When a reason that callers may not see was last logged.
    logged_at: Option<Instant>,
}

/// What a data directory holds before a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Directory {
    Empty,
    UnfinishedRestore,
    /// A node, a standby or a complete restore.
    Filled,
}

/// Waits until a node that bootstraps by itself may open its data directory, and returns the directory's lock. The lock
/// is released meanwhile, so that `backup restore` can fill the directory.
///
/// # Errors
/// The directory is unreadable, or has been filled with data that this version cannot use.
pub(crate) async fn wait_alone(
    config: &NodeConfig,
    ports: &Ports,
    tasks: &Tasks,
    lock: Option<Arc<dyn DirLock>>,
) -> anyhow::Result<Option<Arc<dyn DirLock>>> {
    let (Role::Bootstrap { .. }, Some(dir)) = (&config.role, &config.data_dir) else {
        return Ok(lock);
    };
    let log = OwnerLog {
        blobs: Stores::system(),
        keys: config.backup_keys.clone(),
        tasks: tasks.clone(),
        entropy: Arc::new(SystemEntropy),
    };
    let Some(mut backups) = EarlierBackups::new(config, log, Arc::new(SystemClock)) else {
        return Ok(lock);
    };
    if inspect(dir)? == Directory::Filled {
        return Ok(lock);
    }
    drop(lock);

    ports.report("looking for earlier backups");
    let mut logged: Option<Instant> = None;
    loop {
        let obstacle = match inspect(dir)? {
            Directory::Filled => None,
            Directory::Empty => backups.obstacle().await,
            Directory::UnfinishedRestore => {
                let reason = format!(
                    "the restore into {} has not finished. If it was interrupted, run it again: `{}`",
                    dir.display(),
                    backups.restore_command()
                );
                Some(backups.publish(reason))
            }
        };
        let reason = match obstacle {
            Some(reason) => reason,
            None => match Env::lock(config) {
                Err(error) if is_locked(&error) => format!("{error:#}"),
                locked => return locked,
            },
        };

        let reason = format!("this node has not created a cluster: {reason}");
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!("not starting yet: {reason}");
            logged = Some(Instant::now());
        }
        ports.report_waiting(reason);
        sleep(POLL_INTERVAL).await;
    }
}

impl<'a> EarlierBackups<'a> {
    /// Returns `None` if the node has no `--backup-to`, or is a standby.
    pub fn new(config: &'a NodeConfig, log: OwnerLog, clock: Arc<dyn Clock>) -> Option<Self> {
        if config.standby_of.is_some() {
            return None;
        }
        Some(Self {
            config,
            uri: config.backup_to.as_ref()?.to_string(),
            log,
            clock,
            listed: None,
            grew_at: None,
            logged_at: None,
        })
    }

    /// Returns why an empty node must not create a cluster now, as a text that any caller may see.
    pub async fn obstacle(&mut self) -> Option<String> {
        let reason = self.describe_obstacle().await?;
        Some(self.publish(reason))
    }

    /// Returns what to tell callers, who are not authenticated. If the node has authorization, `reason` goes only to
    /// its log, because it has the location of the backups and the store's errors.
    fn publish(&mut self, reason: String) -> String {
        if !self.config.auth.is_enabled() {
            return reason;
        }
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!("this node waits: {reason}");
            self.logged_at = Some(Instant::now());
        }
        "it has no data, and --backup-to may have the backups of an earlier cluster. The node's log says how to \
         restore them with `bristlecone backup restore`, or to start afresh"
            .to_string()
    }

    /// Returns why an empty node must not create a cluster now, with the operator's choices.
    async fn describe_obstacle(&mut self) -> Option<String> {
        if self.listed.as_ref().is_none_or(|(at, _)| at.elapsed() >= LIST_INTERVAL) {
            self.list().await;
        }

        let uri = &self.uri;
        let afresh = "To start afresh, move everything out of that location, which this node notices by itself, or \
                      set --backup-to to another one";
        match &self.listed.as_ref()?.1 {
            Ok(Contents::Nothing) => None,
            Ok(Contents::OwnerLog) => Some(format!(
                "its data directory is empty, but {uri} has the owner log of an earlier cluster, without a restore \
                 point. {} {afresh}",
                self.join_advice()
            )),
            Ok(Contents::Backups { cluster_id, newest }) => Some(format!(
                "its data directory is empty, but {uri} has backups of cluster {cluster_id}, whose newest restore \
                 point is from {} ({} ago). {} {} {afresh}",
                format_time(*newest),
                format_age(self.clock.wall().saturating_sub(*newest)),
                self.join_advice(),
                self.restore_advice()
            )),
            Err(error) => Some(format!(
                "its data directory is empty, and it cannot tell whether {uri} has backups of an earlier cluster: \
                 {error}. It keeps trying; make that location readable, or change --backup-to"
            )),
        }
    }

    async fn list(&mut self) {
        let found = match timeout(LIST_TIMEOUT, self.log.contents_at(&self.uri)).await {
            Ok(found) => found.map_err(|error| error.to_string()),
            Err(_) => Err("the store did not respond in time".to_string()),
        };
        if let Some((_, Ok(Contents::Backups { newest: before, .. }))) = &self.listed
            && let Ok(Contents::Backups { newest, .. }) = &found
            && newest > before
        {
            self.grew_at = Some(Instant::now());
        }
        self.listed = Some((Instant::now(), found));
    }

    fn join_advice(&self) -> String {
        let situation = if self.grew_at.is_some_and(|at| at.elapsed() < RUNNING_TIME) {
            "That cluster is still running, because new restore points keep arriving. To return to it"
        } else {
            "If its disk is only unmounted, mount it. If other nodes of that cluster still run"
        };
        format!(
            "{situation}, restart this node with --join and the address of one of that cluster's nodes, or with \
             the output of `bristlecone cluster invite` there."
        )
    }

    fn restore_advice(&self) -> String {
        let command = self.restore_command();
        if matches!(self.config.role, Role::Bootstrap { .. }) {
            format!(
                "To restore the backups, run `{command}` while this node waits, and then `bristlecone cluster \
                 take-over`."
            )
        } else {
            format!(
                "To restore the backups, stop all waiting nodes, run `{command}` on each with its own data directory, \
                 start them again, and then run `bristlecone cluster take-over`."
            )
        }
    }

    fn restore_command(&self) -> String {
        let mut command = format!("bristlecone backup restore --from {}", quoted(&self.uri));
        for (flag, path) in [
            ("--data-dir", &self.config.data_dir),
            ("--key-file", &self.config.backup_key_file),
        ] {
            if let Some(path) = path {
                // The operator's working directory is not the node's.
                let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                command = format!("{command} {flag} {}", quoted(path.display()));
            }
        }
        command
    }
}

fn inspect(dir: &Path) -> anyhow::Result<Directory> {
    let data = DataDir::existing(Arc::new(RealVfs), dir);
    if data.identity()?.is_some() || data.standby()?.is_some() {
        return Ok(Directory::Filled);
    }
    Ok(match data.restored()? {
        Some(restored) if restored.is_complete => Directory::Filled,
        Some(_) => Directory::UnfinishedRestore,
        None => Directory::Empty,
    })
}

fn is_locked(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// Rounds a duration down to seconds, minutes, hours or days.
fn format_age(age: UnixNanos) -> String {
    let age = age.max(SECOND);
    let units = [86_400 * SECOND, 3_600 * SECOND, 60 * SECOND];
    let unit = units.into_iter().find(|unit| age >= 2 * unit).unwrap_or(SECOND);
    format_period(age - age % unit)
}
