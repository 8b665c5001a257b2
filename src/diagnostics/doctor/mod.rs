//! Measures a node and its machine for `bristlecone doctor`, and keeps the node's recent warnings.
//!
//! # Contract
//! This module only measures. The CLI compares the results with its thresholds, so nodes of different versions are
//! judged by the same rules. Nothing runs until it is asked for, except the recording of warnings.
//!
//! The results end up in *support bundles*, which are files that operators share with others. So text is included only
//! if it is on an allow-list, and is otherwise replaced by [`OMITTED`]. Redaction never relies on searching for
//! patterns that look secret.

mod disk;
mod labels;
mod members;
pub mod settings;
pub mod warnings;

pub use members::Diagnoser;

use std::path::PathBuf;
use std::sync::Arc;

use bristlecone_base::listen::FileBudget;
use bristlecone_base::platform;
use bristlecone_base::tls::{CertificateInfo, ServerTls};
use bristlecone_config::DynamicConfig;
use bristlecone_proto::diagnostics::certificate::Purpose;
use bristlecone_proto::diagnostics::{Certificate, Details, Measurements, Memory, OpenFiles, Protection, Setting};
use bristlecone_runtime::Tasks;
use prost_types::Timestamp;
use tokio::sync::Mutex;

use self::disk::DiskProbe;

/// Replaces text that may hold a secret or an application's data.
pub const OMITTED: &str = "<omitted>";

/// The most certificates that are reported for one purpose. A CA bundle can have hundreds.
const CERTIFICATES_MAX: usize = 256;

/// The facts about a node that follow from its startup settings.
#[derive(Debug, Clone, Default)]
pub struct Profile {
    /// The directory of the Raft log, which need not exist yet. `None` for an in-memory node.
    pub log_dir: Option<PathBuf>,
    /// The memory limit, in bytes.
    pub memory_limit: u64,
    /// The protections that are turned on.
    pub protection: Protection,
    /// The settings that may be shown.
    pub settings: Vec<Setting>,
}

/// Takes the measurements that need no other node.
#[derive(Debug)]
pub struct Inspector {
    profile: Profile,
    disk: Option<DiskProbe>,
    /// `None` if no node is running.
    running: Option<Running>,
    tasks: Tasks,
    /// Held while a blocking thread formats settings or metrics, so that callers cannot occupy many threads.
    formatting: Arc<Mutex<()>>,
}

/// The state of a running node.
#[derive(Debug)]
pub struct Running {
    /// The dynamic configuration.
    pub dynamic: Arc<DynamicConfig>,
    /// The certificates of the API port, if it has TLS.
    pub tls: Option<ServerTls>,
    /// Returns the metrics in Prometheus's text format, or `None` if the node records none. It may block.
    pub render_metrics: fn() -> Option<String>,
}

impl Inspector {
    /// Creates an inspector for a node that is `running`, or else for the machine on which one would run.
    pub fn new(profile: Profile, running: Option<Running>, tasks: Tasks) -> Self {
        let disk = profile.log_dir.clone().map(|dir| DiskProbe::new(dir, tasks.clone()));
        Self {
            profile,
            disk,
            running,
            tasks,
            formatting: Arc::default(),
        }
    }

    /// Measures everything except the time, the peers and the certificates for node TLS. A disk that hangs delays the
    /// result by at most three seconds.
    pub async fn measure(&self) -> Measurements {
        let disk = futures::future::OptionFuture::from(self.disk.as_ref().map(DiskProbe::measure));
        let limit = self.profile.memory_limit;
        let dynamic = self.running.as_ref().map(|node| Arc::clone(&node.dynamic));
        let rest = self.format(move || Measurements {
            open_files: Some(OpenFiles {
                limit: FileBudget::current().limit as u64,
                used: platform::open_files(),
            }),
            memory: Some(Memory {
                limit,
                cgroup_limit: platform::cgroup_memory_bytes(),
                physical: platform::physical_memory_bytes(),
                resident: platform::resident_bytes(),
            }),
            dynamic_config: dynamic.as_deref().map_or_default(settings::dynamic),
            ..Measurements::default()
        });
        let (disk, rest) = futures::join!(disk, rest);
        let tls = self.running.as_ref().and_then(|node| node.tls.as_ref());
        let (chain, client_cas) = tls.map_or_default(ServerTls::certificates);
        Measurements {
            disk,
            certificates: [
                certificates(Purpose::Api, &chain),
                certificates(Purpose::ClientCa, &client_cas),
            ]
            .concat(),
            protection: Some(self.profile.protection),
            settings: self.profile.settings.clone(),
            ..rest
        }
    }

    /// Returns the metrics and the recent warnings, without the names and messages that applications choose.
    pub async fn collect(&self) -> Details {
        let render = self.running.as_ref().map(|node| node.render_metrics);
        let metrics = self
            .format(move || render.and_then(|render| render()).map(|text| labels::scrub(&text)))
            .await;
        let warnings = warnings::recent();
        Details {
            metrics_truncated: metrics.as_ref().is_some_and(|metrics| metrics.is_truncated),
            metrics: metrics.map(|metrics| metrics.text),
            keeps_warnings: warnings.is_some(),
            warnings: warnings.unwrap_or_default(),
        }
    }

    async fn format<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        // The closure owns the lock, because it keeps running if the caller gives up.
        let turn = Arc::clone(&self.formatting).lock_owned().await;
        self.tasks
            .without_disk(move || {
                let _turn = turn;
                work()
            })
            .await
    }
}

/// Describes certificates by their validity alone, because their names may identify people.
pub fn certificates(purpose: Purpose, certificates: &[CertificateInfo]) -> Vec<Certificate> {
    let describe = |info: &CertificateInfo| Certificate {
        purpose: purpose.into(),
        not_before: Some(Timestamp {
            seconds: info.not_before,
            nanos: 0,
        }),
        not_after: Some(Timestamp {
            seconds: info.not_after,
            nanos: 0,
        }),
        renews_itself: false,
    };
    certificates.iter().take(CERTIFICATES_MAX).map(describe).collect()
}
