//! The startup configuration of a node.
//!
//! `server/builder.rs` builds it from the flags, and startup reads it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_api::auth::AuthOptions;
use bristlecone_api::console::ConsoleOptions;
use bristlecone_archive::locations::ArchivalOptions;
use bristlecone_base::memory::Plan;
use bristlecone_base::tls::TlsOptions;
use bristlecone_base::traces::TraceOptions;
use bristlecone_config::Settings;
use bristlecone_objects::{BlobUri, Keys};
use bristlecone_proto::node::FileProblems;
use bristlecone_proto::{FEATURE_LEVEL_MAX, FeatureLevels};

use crate::identity::KEYRING_FILE;
use crate::peer_tls::PeerTlsOptions;

/// The default of [`NodeConfig::replace_after`].
pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(30);
/// The most nodes that can create a cluster together. More can join later.
pub const FIRST_MEMBERS_MAX: usize = 64;
/// The file of a secrets directory that has the admin key.
pub const ADMIN_KEY_FILE: &str = "admin-key";
/// The file of a secrets directory that has the join token.
pub const JOIN_TOKEN_FILE: &str = "join-token";
/// The certificate and key of a node with a secrets directory. This file is in the data directory, because nodes can
/// share a secrets directory.
pub(crate) const CERTIFICATE_FILE: &str = "server.pem";

/// Settings of one node.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The data directory. With `None`, everything is kept in memory and lost on exit (for development).
    pub data_dir: Option<PathBuf>,
    /// Display name, unique in the cluster. If empty, it is `n` followed by the node id.
    pub node_name: String,
    /// Listen address of the gRPC API.
    pub listen: SocketAddr,
    /// Listen address of the JSON API and the Nexus routes, on the host of `listen`; `None` disables them.
    pub http_listen: Option<SocketAddr>,
    /// Whether the node starts without its HTTP port if that cannot be bound.
    pub is_http_optional: bool,
    /// The web console; `None` disables it.
    pub console: Option<ConsoleOptions>,
    /// Listen address for other nodes.
    pub internal_listen: SocketAddr,
    /// TLS for the API, HTTP, console and metrics ports; `None` serves them in plaintext.
    pub tls: Option<TlsOptions>,
    /// TLS between nodes. With `None`, a node that has used the built-in CA keeps using it, and others use plaintext.
    pub peer_tls: Option<PeerTlsOptions>,
    /// Authentication and authorization of clients.
    pub auth: AuthOptions,
    /// The value of `--secrets-dir`, which supplied the defaults of `tls`, `peer_tls` and `auth`.
    pub secrets_dir: Option<PathBuf>,
    /// The keys that encrypt backups; `None` leaves them unencrypted.
    pub backup_keys: Option<Keys>,
    /// The file that `backup_keys` were read from.
    pub backup_key_file: Option<PathBuf>,
    /// Where the cluster's backups go. While it has backups, an empty node creates no cluster. `None` leaves the
    /// destination to `backup schedule`.
    pub backup_to: Option<BlobUri>,
    /// The API address (`host:port`) to advertise. If empty, the listen address is used.
    pub advertise: String,
    /// The internal address (`host:port`) to advertise. If empty, the listen address is used.
    pub internal_advertise: String,
    /// How the node gets its identity if the data directory is empty.
    pub role: Role,
    /// Makes a node without an identity a standby of this backup, until it is promoted. The seeds in `role` are the
    /// standby's other nodes.
    pub standby_of: Option<StandbyOf>,
    /// The highest feature level that the node claims to support. A new cluster starts at this level. The value is
    /// above [`FEATURE_LEVEL_MAX`] only in tests.
    pub feature_level_max: u32,
    /// How long a node with an empty data directory waits before it replaces a member that has the same name and does
    /// not respond. With `None`, it waits until an operator removes that member.
    pub replace_after: Option<Duration>,
    /// Labels that say where the node runs. Placement spreads replicas by `region` and `zone`.
    pub locality: BTreeMap<String, String>,
    /// The namespaces that a cluster gets if this node creates it: normally `default`. Later starts do not use them.
    pub first_namespaces: Vec<RequestedNamespace>,
    /// Namespaces to create at every start if they are missing.
    pub namespaces: Vec<RequestedNamespace>,
    /// Listen address for Prometheus metrics and HTTP probes; `None` disables them.
    pub metrics_listen: Option<SocketAddr>,
    /// Serves the metrics port without TLS or authorization, even if the API port has them.
    pub metrics_insecure: bool,
    /// Where the node sends traces; `None` disables them.
    pub tracing: Option<TraceOptions>,
    /// Allows ports that other machines can reach to run without TLS or authorization, and a restart without the
    /// protections of the previous start. TLS and authorization stay on if they are configured.
    pub insecure: bool,
    /// Where namespaces may archive to.
    pub archival: ArchivalOptions,
    /// Settings given at startup.
    pub settings: Settings,
    /// The dynamic configuration file, which overrides `settings` and is reloaded when it changes.
    pub dynamic_config: Option<PathBuf>,
    /// The memory limit and its shares.
    pub memory: Plan,
    /// How long a stopping node reports unready before it drains. `None` uses the dynamic configuration's value.
    pub shutdown_delay: Option<Duration>,
    /// Whether this is a development server, which needs no backups and splits no shard while it is the only member.
    pub is_development: bool,
    /// Serves the SDKs' time-skipping test service. Only for an in-memory node with a single shard.
    pub test_service: Option<TestService>,
    /// Whether the node shares its process with an application.
    pub is_embedded: bool,
    /// Where these settings came from. The node keeps checking that they would let it start again.
    pub source: Option<Arc<dyn ConfigSource>>,
}

/// The backups that a standby follows.
#[derive(Debug, Clone)]
pub struct StandbyOf {
    /// The primary's backup destination.
    pub uri: BlobUri,
}

/// The initial state of the test service's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestService {
    /// No time is skipped until a client unlocks the clock.
    Locked,
    /// Time is skipped whenever the server is idle.
    Unlocked,
}

/// How a node with an empty data directory becomes a member. A node with existing data always restarts from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// Require existing data.
    Restart,
    /// Create a new cluster with this node as its first member.
    Bootstrap {
        /// The number of shards.
        shards: u32,
        /// The desired number of replicas of each shard.
        replication_factor: u32,
    },
    /// Join an existing cluster.
    Join {
        /// Internal addresses of members to ask.
        seeds: Vec<String>,
    },
    /// Join the seeds' cluster. If all seeds respond that they are not in a cluster, create a cluster together with the
    /// seeds whose role is also `JoinOrBootstrap`.
    JoinOrBootstrap {
        /// Internal addresses of the first members, which may include this node. A name may have several addresses.
        seeds: Vec<String>,
        /// The minimum number of first members.
        expect: u32,
        /// The number of shards.
        shards: u32,
        /// The desired number of replicas of each shard.
        replication_factor: u32,
    },
}

impl Role {
    /// Returns the addresses at which the node looks for its cluster.
    pub fn seeds(&self) -> &[String] {
        match self {
            Self::Join { seeds } | Self::JoinOrBootstrap { seeds, .. } => seeds,
            Self::Restart | Self::Bootstrap { .. } => &[],
        }
    }
}

/// A namespace that a node creates at every start. If it exists, the node sets its retention and adds the missing
/// search attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestedNamespace {
    /// The namespace's name.
    pub name: String,
    /// Replaces the current retention. With `None`, a new namespace gets one day, and an existing one keeps its own.
    pub retention: Option<prost_types::Duration>,
    /// Search attributes to add: name to `IndexedValueType`.
    pub search_attributes: Vec<(String, i32)>,
}

impl RequestedNamespace {
    /// Requests only that the namespace exists.
    pub fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            retention: None,
            search_attributes: Vec::new(),
        }
    }
}

impl NodeConfig {
    /// Returns whether the node requires TLS between nodes, because TLS is configured or the node has used TLS before.
    pub fn has_peer_tls(&self) -> bool {
        self.peer_tls.is_some()
            || self
                .data_dir
                .as_ref()
                .is_some_and(|dir| dir.join(KEYRING_FILE).exists())
    }

    /// Returns the feature levels that the node supports.
    pub fn feature_levels(&self) -> FeatureLevels {
        FeatureLevels {
            max: self.feature_level_max.min(FeatureLevels::WITH_TEST_LEVEL.max),
            ..FeatureLevels::SUPPORTED
        }
    }

    /// Returns the configuration of a single in-memory node, for development and tests. Port 0 selects a free port.
    pub fn development(listen: SocketAddr) -> Self {
        Self {
            data_dir: None,
            node_name: "dev".to_string(),
            listen,
            http_listen: None,
            is_http_optional: false,
            console: None,
            internal_listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            tls: None,
            peer_tls: None,
            auth: AuthOptions::default(),
            secrets_dir: None,
            backup_keys: None,
            backup_key_file: None,
            backup_to: None,
            standby_of: None,
            advertise: String::new(),
            internal_advertise: String::new(),
            role: Role::Bootstrap {
                shards: 1,
                replication_factor: 1,
            },
            feature_level_max: FEATURE_LEVEL_MAX,
            replace_after: Some(REPLACE_AFTER_DEFAULT),
            locality: BTreeMap::new(),
            first_namespaces: vec![RequestedNamespace::named("default")],
            namespaces: Vec::new(),
            metrics_listen: None,
            metrics_insecure: false,
            tracing: None,
            insecure: false,
            archival: ArchivalOptions {
                allows_any_directory: true,
                ..ArchivalOptions::default()
            },
            settings: Settings::default(),
            dynamic_config: None,
            memory: Plan::development(),
            shutdown_delay: None,
            is_development: true,
            test_service: None,
            is_embedded: false,
            source: None,
        }
    }
}

/// The flags and files from which a node's configuration was built.
pub trait ConfigSource: Debug + Send + Sync {
    /// Reads and validates the flags and files again, blocking the calling thread. The messages contain no secrets.
    fn check(&self) -> FileProblems;
}
