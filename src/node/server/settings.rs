//! Builds a `NodeConfig` from the flags, environment variables and configuration file of `bristlecone start`, or from
//! the same settings given to a `ServerBuilder`.
//!
//! # Contract
//! Flags override `BRISTLECONE_*` variables, which override the file. Conflicting settings are rejected with a message
//! that says how to fix them.

mod alternatives;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_api::console::ConsoleOptions;
use bristlecone_base::config_file::read_file;
use bristlecone_base::listen::{host_of, own_host};
use bristlecone_base::memory::Plan;
use bristlecone_base::tls::{ClientAuth, TlsOptions, TlsVersion};
use bristlecone_base::traces::{Protocol, TraceOptions};
use bristlecone_config as config;
use bristlecone_objects::{BlobUri, Keys};
use bristlecone_proto::FeatureLevels;
use bristlecone_proto::time::{Units, parse_duration};
use serde::{Deserialize, Serialize};

pub use self::alternatives::ALTERNATIVES;
use super::archival_flags::{ArchivalFlags, ArchivePart};
use super::console_flags::{ConsoleFlags, parse_ip};
use super::membership;
use super::namespace_flags;
use super::peer_tls_flags::Token;
use super::tls_flags::TlsFlags;
use super::trace_flags::{OtelVariables, TraceFlags};
use crate::config::REPLACE_AFTER_DEFAULT;
use crate::{NodeConfig, RequestedNamespace};

pub(super) const API_PORT_DEFAULT: u16 = 7233;
pub(super) const HTTP_PORT_DEFAULT: u16 = 7243;
const LISTEN_DEFAULT: &str = "127.0.0.1:7233";
const LOG_LEVEL_DEFAULT: &str = "info";
/// Cap on the state store's memory if neither the operator nor a cgroup sets a limit, because the machine may be
/// shared.
const STORE_BYTES_UNLIMITED: usize = 256 << 20;

/// Node settings. Each flag has a TOML key of the same name and an environment variable prefixed with `BRISTLECONE_`.
#[derive(Debug, Default, Clone, clap::Args, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Settings {
    /// Directory for the node's data. Required.
    #[arg(long, env = "BRISTLECONE_DATA_DIR", value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Use the defaults of the container image, and read the variables of Temporal's auto-setup image. The node then
    /// listens on all addresses, serves the console, keeps its data in /var/lib/bristlecone, and creates a cluster
    /// unless --join is set. Unless --insecure is set, --secrets-dir is `secrets` in the data directory [default:
    /// false].
    #[arg(
        long,
        env = "BRISTLECONE_CONTAINER",
        num_args = 0..=1,
        default_missing_value = "true",
        value_name = "BOOL",
        require_equals = true
    )]
    pub(super) container: Option<bool>,
    /// Name of the node, which must be unique in the cluster [default: "n" followed by the node id].
    #[arg(long, env = "BRISTLECONE_NODE_NAME", value_name = "NAME")]
    pub(super) node_name: Option<String>,
    /// Listen address for the gRPC API [default: 127.0.0.1:7233].
    #[arg(long, env = "BRISTLECONE_LISTEN", value_name = "HOST:PORT")]
    pub(super) listen: Option<String>,
    /// Listen address for traffic between nodes [default: the --listen address with the next port].
    #[arg(long, env = "BRISTLECONE_INTERNAL_LISTEN", value_name = "HOST:PORT")]
    pub(super) internal_listen: Option<String>,
    /// API address to advertise to clients and other nodes [default: the --listen address or, if that is a wildcard,
    /// its port on this machine's host name].
    #[arg(long, env = "BRISTLECONE_ADVERTISE", value_name = "HOST:PORT")]
    pub(super) advertise: Option<String>,
    /// Internal address to advertise to other nodes [default: the --internal-listen address or, if that is a wildcard,
    /// its port on the --advertise host].
    #[arg(long, env = "BRISTLECONE_INTERNAL_ADVERTISE", value_name = "HOST:PORT")]
    pub(super) internal_advertise: Option<String>,
    /// Create a new cluster on this node. With --join, do so only if every listed node responds that it is not in a
    /// cluster. Ignored if the data directory is already initialized [default: false].
    #[arg(
        long,
        env = "BRISTLECONE_BOOTSTRAP",
        num_args = 0..=1,
        default_missing_value = "true",
        value_name = "BOOL",
        require_equals = true
    )]
    pub(super) bootstrap: Option<bool>,
    /// Create a new cluster together with the nodes in --join, once at least N nodes are running and all respond that
    /// they are not in a cluster. If any of them is in a cluster, join that cluster instead. Use the same value on
    /// every node.
    #[arg(long, env = "BRISTLECONE_BOOTSTRAP_EXPECT", value_name = "N")]
    pub(super) bootstrap_expect: Option<u32>,
    /// Number of shards that a new cluster starts with, for tests and benchmarks. Shards split by themselves.
    #[arg(long, env = "BRISTLECONE_TEST_SHARDS", value_name = "N", hide = true)]
    pub(super) test_shards: Option<u32>,
    /// Number of replicas per shard in a new cluster, from 1 to 7. `cluster configure` changes it later [default: 3].
    #[arg(long, env = "BRISTLECONE_REPLICATION_FACTOR", value_name = "N")]
    pub(super) replication_factor: Option<u32>,
    /// Internal addresses at which to look for the cluster: to join it, or to find members that have moved. The list
    /// may include this node, and a name may have several addresses.
    #[arg(long, env = "BRISTLECONE_JOIN", value_delimiter = ',', value_name = "HOST:PORT,...")]
    pub(super) join: Option<Vec<String>>,
    /// Run as a standby: keep loading the continuous backup at this URI, and serve no clients until `bristlecone
    /// cluster take-over`. Use --bootstrap-expect and --join to name the standby's own nodes. Ignored if the node is
    /// already a member of a cluster.
    #[arg(long, env = "BRISTLECONE_STANDBY_OF", value_name = "URI")]
    pub(super) standby_of: Option<String>,
    /// If this node starts with an empty data directory and a member with the same name does not respond, wait this
    /// long, then permanently remove that member and join in its place. A duration such as 5m, or "never" [default:
    /// 30s].
    #[arg(long, env = "BRISTLECONE_REPLACE_AFTER", value_name = "DURATION")]
    replace_after: Option<String>,
    /// Where the node runs, such as region=west,zone=a. The replicas of each shard are spread over regions and zones.
    /// Other labels are only shown by `cluster members`.
    #[arg(
        long,
        env = "BRISTLECONE_LOCALITY",
        value_delimiter = ',',
        value_name = "KEY=VALUE,..."
    )]
    locality: Option<Vec<String>>,
    /// Namespaces to create at every start if they are missing, each with an optional retention and search attributes,
    /// such as `orders:7d:CustomerId=Keyword:Total=Double`. If a namespace exists, its retention is set to the given
    /// value and missing attributes are added. Give every node the same list.
    #[arg(
        long,
        env = "BRISTLECONE_NAMESPACES",
        value_delimiter = ',',
        value_name = "NAMESPACE,..."
    )]
    namespaces: Option<Vec<String>>,
    /// Replaces `default` as the namespaces of a new cluster. Only `auto_setup.rs` fills it in.
    #[arg(skip)]
    #[serde(skip)]
    pub(super) first_namespaces: Option<Vec<RequestedNamespace>>,
    /// Dynamic configuration that `set` overrides key by key. Only `auto_setup.rs` fills it in.
    #[arg(skip)]
    #[serde(skip)]
    pub(super) default_set: Option<Vec<String>>,
    /// Port on the --listen host for the JSON API and the Nexus routes [default: 7243 if it is free and the API's port
    /// is 7233, otherwise disabled].
    #[arg(long, env = "BRISTLECONE_HTTP_PORT", value_name = "PORT")]
    pub(super) http_port: Option<u16>,
    /// Do not open the default HTTP port [default: false].
    #[arg(
        long,
        env = "BRISTLECONE_NO_HTTP",
        num_args = 0..=1,
        default_missing_value = "true",
        value_name = "BOOL",
        require_equals = true
    )]
    pub(super) no_http: Option<bool>,
    /// Port for the web console, which uses the same TLS and authorization as the API [default: disabled].
    #[arg(long, env = "BRISTLECONE_UI_PORT", value_name = "PORT")]
    pub(super) ui_port: Option<u16>,
    /// IP address for the web console [default: the --listen host].
    #[arg(long, env = "BRISTLECONE_UI_IP", value_name = "IP")]
    pub(super) ui_ip: Option<String>,
    /// Path below which the web console is served, such as /temporal behind a proxy [default: /].
    #[arg(long, env = "BRISTLECONE_UI_PUBLIC_PATH", value_name = "PATH")]
    pub(super) ui_public_path: Option<String>,
    /// URL of the codec server with which the web console decodes and encodes payloads.
    #[arg(long, env = "BRISTLECONE_UI_CODEC_ENDPOINT", value_name = "URL")]
    pub(super) ui_codec_endpoint: Option<String>,
    /// What browsers send to the codec server to identify the user: cookies, token, or both [default: nothing].
    #[arg(long, env = "BRISTLECONE_UI_CODEC_AUTH", value_name = "METHOD,...")]
    pub(super) ui_codec_auth: Option<String>,
    /// Do not serve the web console, even if the configuration file or an environment variable sets --ui-port [default:
    /// false].
    #[arg(
        long,
        env = "BRISTLECONE_HEADLESS",
        num_args = 0..=1,
        default_missing_value = "true",
        value_name = "BOOL",
        require_equals = true
    )]
    headless: Option<bool>,
    /// HTTP port on the --listen host for Prometheus metrics (/metrics) and the liveness and readiness probes
    /// (/healthz, /readyz) [default: disabled].
    #[arg(long, env = "BRISTLECONE_METRICS_PORT", value_name = "PORT")]
    pub(super) metrics_port: Option<u16>,
    /// Send traces to the OpenTelemetry collector at this URL, such as `http://localhost:4317` [default: no traces,
    /// unless the standard OTEL_* variables turn them on].
    #[arg(long, env = "BRISTLECONE_OTLP_ENDPOINT", value_name = "URL")]
    pub(super) otlp_endpoint: Option<String>,
    /// Protocol of the collector [default: grpc].
    #[arg(long, env = "BRISTLECONE_OTLP_PROTOCOL", value_enum, value_name = "PROTOCOL")]
    pub(super) otlp_protocol: Option<Protocol>,
    /// Fraction of requests to trace, from 0 to 1. Applies only to requests without a trace context [default: 1].
    #[arg(long, env = "BRISTLECONE_OTLP_SAMPLE_RATIO", value_name = "RATIO")]
    pub(super) otlp_sample_ratio: Option<f64>,
    /// Stop tracing new requests while the node produces more spans per second than this [default: 2000].
    #[arg(long, env = "BRISTLECONE_OTLP_SPANS_PER_SECOND", value_name = "N")]
    pub(super) otlp_spans_per_second: Option<u32>,
    /// Service name in traces [default: bristlecone].
    #[arg(long, env = "BRISTLECONE_OTLP_SERVICE_NAME", value_name = "NAME")]
    pub(super) otlp_service_name: Option<String>,
    /// File with headers for the collector, one NAME=VALUE per line.
    #[arg(long, env = "BRISTLECONE_OTLP_HEADERS_FILE", value_name = "FILE")]
    pub(super) otlp_headers_file: Option<PathBuf>,
    /// PEM file with the CAs of the collector's certificate [default: the system's CAs].
    #[arg(long, env = "BRISTLECONE_OTLP_CA", value_name = "FILE")]
    pub(super) otlp_ca: Option<PathBuf>,
    /// PEM file with a client certificate for the collector.
    #[arg(long, env = "BRISTLECONE_OTLP_CERT", value_name = "FILE")]
    pub(super) otlp_cert: Option<PathBuf>,
    /// PEM file with the private key of --otlp-cert.
    #[arg(long, env = "BRISTLECONE_OTLP_KEY", hide_env_values = true, value_name = "FILE")]
    pub(super) otlp_key: Option<PathBuf>,
    /// The fallback for the `otlp` settings. Only the CLI fills it in.
    #[arg(skip)]
    #[serde(skip)]
    otel_variables: OtelVariables,
    /// Turn on TLS, authorization and TLS between nodes, with the CA, admin key and join token in this directory. The
    /// node creates those that are missing, and issues its own certificate. Settings that name other files take
    /// precedence.
    #[arg(long, env = "BRISTLECONE_SECRETS_DIR", value_name = "DIR")]
    pub(super) secrets_dir: Option<PathBuf>,
    /// The secrets of an existing cluster, from `cluster invite`. The node stores them in --secrets-dir, instead of
    /// creating its own.
    #[arg(
        long,
        env = "BRISTLECONE_SHARED_SECRETS",
        hide_env_values = true,
        value_name = "TEXT"
    )]
    #[serde(skip_serializing)]
    pub(super) shared_secrets: Option<Token>,
    /// Further names and IP addresses for the certificate of --secrets-dir, such as a load balancer's. It always has
    /// the host name, the --advertise host and the loopback addresses.
    #[arg(long, env = "BRISTLECONE_TLS_HOSTS", value_delimiter = ',', value_name = "HOST,...")]
    pub(super) tls_hosts: Option<Vec<String>>,
    /// TOML file with the JWT issuers to trust and the roles of client certificates. Turns authorization on, and is
    /// reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_AUTH_CONFIG", value_name = "FILE")]
    pub(super) auth_config: Option<PathBuf>,
    /// File with keys that have the cluster's admin role, one per line and at least 32 characters long. Turns
    /// authorization on, and is reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_ADMIN_KEY_FILE", value_name = "FILE")]
    pub(super) admin_key_file: Option<PathBuf>,
    /// Back up continuously to this absolute path, or s3://, gs:// or az:// URI, and keep 7 days unless `backup
    /// schedule` says otherwise. Give every node the same value. A node with an empty data directory creates no cluster
    /// while there are backups in that location. Support for gs:// is a preview.
    #[arg(long, env = "BRISTLECONE_BACKUP_TO", value_name = "PATH_OR_URI")]
    pub(super) backup_to: Option<String>,
    /// File with the keys that encrypt backups, from `backup generate-key`. Give every node the same file, and keep a
    /// copy elsewhere. It is read at startup [default: backups are not encrypted].
    #[arg(long, env = "BRISTLECONE_BACKUP_KEY_FILE", value_name = "FILE")]
    pub(super) backup_key_file: Option<PathBuf>,
    /// Archive location for namespaces that do not set their own: s3://, gs://, az:// or file://. A directory must be
    /// shared by all nodes. Support for gs:// is a preview [default: the directory bristlecone-archive next to
    /// --data-dir].
    #[arg(long, env = "BRISTLECONE_ARCHIVAL_URI", value_name = "URI")]
    pub(super) archival_uri: Option<String>,
    /// URI prefixes that namespaces may use as their archive location, in addition to --archival-uri.
    #[arg(
        long,
        env = "BRISTLECONE_ARCHIVAL_ALLOW",
        value_delimiter = ',',
        value_name = "PREFIX,..."
    )]
    pub(super) archival_allow: Option<Vec<String>>,
    /// The data that a new namespace archives if its registration sets no archival state [default: nothing].
    #[arg(
        long,
        env = "BRISTLECONE_ARCHIVAL_DEFAULT",
        value_enum,
        value_delimiter = ',',
        value_name = "PART,..."
    )]
    archival_default: Option<Vec<ArchivePart>>,
    /// File with the keys that encrypt archives, from `backup generate-key`. Give every node the same file, and keep a
    /// copy elsewhere. It is read at startup [default: archives are not encrypted].
    #[arg(long, env = "BRISTLECONE_ARCHIVAL_KEY_FILE", value_name = "FILE")]
    pub(super) archival_key_file: Option<PathBuf>,
    /// Memory limit for the process, as a size (8GiB) or a percentage of available memory (70%). Must be at least
    /// 256MiB [default: the cgroup limit, or half of the machine's memory].
    #[arg(long, env = "BRISTLECONE_MEMORY_LIMIT", value_name = "SIZE")]
    pub(super) memory_limit: Option<String>,
    /// How long a stopping node keeps serving while it fails readiness checks, such as 5s [default:
    /// frontend.shutdownFailHealthCheckDuration, or 0].
    #[arg(long, env = "BRISTLECONE_SHUTDOWN_DELAY", value_name = "DURATION")]
    pub(super) shutdown_delay: Option<String>,
    /// Behave like a version whose highest feature level is N: a new cluster starts at N, and an upgrade cannot be
    /// finalized beyond N [default: the highest level of this version].
    #[arg(long, env = "BRISTLECONE_FEATURE_LEVEL_MAX", value_name = "N")]
    feature_level_max: Option<u32>,
    /// Also support the test-only feature level, and so behave like the next version. For tests of upgrades: a cluster
    /// that reaches this level cannot run without the flag.
    #[arg(
        long,
        env = "BRISTLECONE_TEST_FEATURE_LEVEL",
        num_args = 0..=1,
        default_missing_value = "true",
        value_name = "BOOL",
        require_equals = true,
        hide = true
    )]
    test_feature_level: Option<bool>,
    /// Turn on TLS between nodes with the built-in CA. Give every node the same token, such as one from `cluster token
    /// generate`. Other users of this machine can see command-line flags, so prefer the environment variable or
    /// --join-token-file [default: no node TLS].
    #[arg(
        long,
        env = "BRISTLECONE_JOIN_TOKEN",
        hide_env_values = true,
        allow_hyphen_values = true,
        value_name = "TOKEN"
    )]
    #[serde(skip_serializing)]
    pub(super) join_token: Option<Token>,
    /// File with the join token. Reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_JOIN_TOKEN_FILE", value_name = "FILE")]
    pub(super) join_token_file: Option<PathBuf>,
    /// Turn on TLS between nodes with an external certificate: a PEM file with the certificate and any intermediate
    /// certificates. Reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_PEER_CERT", value_name = "FILE")]
    pub(super) peer_cert: Option<PathBuf>,
    /// PEM file with the private key of --peer-cert. Reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_PEER_KEY", hide_env_values = true, value_name = "FILE")]
    pub(super) peer_key: Option<PathBuf>,
    /// PEM file with the CAs of all nodes' certificates. Reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_PEER_CA", value_name = "FILE")]
    pub(super) peer_ca: Option<PathBuf>,
    /// DNS name or URI that every node's external certificate must have [default: bristlecone-peer].
    #[arg(long, env = "BRISTLECONE_PEER_NAME", value_name = "NAME")]
    pub(super) peer_name: Option<String>,
    /// Log level: trace, debug, info, warn, error, off, or levels per module such as `warn,bristlecone_raft=debug`
    /// [default: info].
    #[arg(long, env = "BRISTLECONE_LOG_LEVEL", value_name = "LEVEL")]
    pub(super) log_level: Option<String>,
    /// File to append audit records to, as JSON lines. It is reopened on SIGHUP [default: with authorization or
    /// --insecure, records go to audit.log in the data directory and to the node's log].
    #[arg(long, env = "BRISTLECONE_AUDIT_LOG", value_name = "FILE")]
    pub(super) audit_log: Option<PathBuf>,
    /// Maximum size of the audit log including its rotated files, such as 10GiB. Setting a size turns the log on even
    /// without authorization. With 0, no audit log is written to the data directory [default: 1GiB, or no rotation if
    /// --audit-log is set].
    #[arg(long, env = "BRISTLECONE_AUDIT_LOG_SIZE", value_name = "SIZE")]
    pub(super) audit_log_size: Option<String>,
    /// Log format [default: pretty].
    #[arg(long, env = "BRISTLECONE_LOG_FORMAT", value_enum, value_name = "FORMAT")]
    pub(super) log_format: Option<LogFormat>,
    /// Set a dynamic configuration key, such as limit.blobSize.error=2097152. May be repeated.
    #[arg(long, env = "BRISTLECONE_SET", value_name = "KEY=VALUE")]
    pub(super) set: Option<Vec<String>>,
    /// Dynamic configuration file in Temporal's YAML format. It overrides --set and is reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_DYNAMIC_CONFIG", value_name = "FILE")]
    pub(super) dynamic_config: Option<PathBuf>,
    /// Directory with server.crt, server.key and optionally client-ca.crt. It replaces the flags for those files.
    #[arg(long, env = "BRISTLECONE_TLS_DIR", value_name = "DIR")]
    pub(super) tls_dir: Option<PathBuf>,
    /// PEM file with the certificate for the API, HTTP, console and metrics ports, followed by any intermediate
    /// certificates. Reloaded when it changes [default: no TLS].
    #[arg(long, env = "BRISTLECONE_TLS_CERT", value_name = "FILE")]
    pub(super) tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key. Reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_TLS_KEY", hide_env_values = true, value_name = "FILE")]
    pub(super) tls_key: Option<PathBuf>,
    /// PEM file with the CAs that client certificates must chain to. Reloaded when it changes.
    #[arg(long, env = "BRISTLECONE_TLS_CLIENT_CA", value_name = "FILE")]
    pub(super) tls_client_ca: Option<PathBuf>,
    /// Whether clients of the API port must present a certificate [default: optional].
    #[arg(long, env = "BRISTLECONE_TLS_CLIENT_AUTH", value_enum, value_name = "MODE")]
    pub(super) tls_client_auth: Option<ClientAuth>,
    /// Oldest TLS version that clients may use [default: 1.3].
    #[arg(long, env = "BRISTLECONE_TLS_MIN_VERSION", value_enum, value_name = "VERSION")]
    pub(super) tls_min_version: Option<TlsVersion>,
    /// Serve the metrics port without TLS or authorization [default: false].
    #[arg(
        long,
        env = "BRISTLECONE_METRICS_INSECURE",
        num_args = 0..=1,
        default_missing_value = "true",
        value_name = "BOOL",
        require_equals = true
    )]
    metrics_insecure: Option<bool>,
    /// Allow listening on non-loopback addresses without TLS, authorization or node TLS, and restarting without the TLS
    /// or authorization of the previous start. Any of these that you have configured stays on [default: false].
    #[arg(
        long,
        env = "BRISTLECONE_INSECURE",
        num_args = 0..=1,
        default_missing_value = "true",
        value_name = "BOOL",
        require_equals = true
    )]
    pub(super) insecure: Option<bool>,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    // `text` is the name in Temporal's CLI.
    #[value(alias = "text")]
    Pretty,
    /// One JSON object per line.
    Json,
}

impl Settings {
    /// Reads settings from a TOML file.
    ///
    /// # Errors
    /// The file cannot be read, or has an invalid setting.
    pub fn from_file(path: &Path) -> anyhow::Result<Self> {
        let text = read_file(path).with_context(|| format!("cannot read {}", path.display()))?;
        let parsed = toml::from_str(&text).map_err(|mut error: toml::de::Error| {
            // The parser's message quotes the offending line, so omit the quotation if that line may contain a secret.
            let offset = error
                .span()
                .map_or(0, |span| span.start)
                .min(text.len().saturating_sub(1));
            let number = text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
            let may_be_secret = |line: &str| line.contains("token") || line.contains("secret");
            if text.lines().nth(number).is_none_or(may_be_secret) {
                error.set_input(None);
            }
            error
        });
        parsed.with_context(|| format!("invalid configuration file {}", path.display()))
    }

    /// Fills in each unset setting from `other`, unless one of its [alternatives](ALTERNATIVES) is set.
    pub fn or(self, other: Self) -> Self {
        let other = other.without_alternatives_to(&self);
        // The compiler reports a setting that is missing from the list.
        macro_rules! merge {
            ($($field:ident)*) => {
                Self { $($field: self.$field.or(other.$field),)* otel_variables: self.otel_variables }
            };
        }
        merge! {
            data_dir node_name listen internal_listen advertise internal_advertise bootstrap bootstrap_expect
            test_shards replication_factor join replace_after locality namespaces http_port no_http ui_port ui_ip
            ui_public_path ui_codec_endpoint ui_codec_auth headless metrics_port otlp_endpoint otlp_protocol
            otlp_sample_ratio standby_of container secrets_dir shared_secrets tls_hosts
            first_namespaces default_set backup_to
            otlp_spans_per_second otlp_service_name otlp_headers_file otlp_ca otlp_cert otlp_key auth_config
            admin_key_file backup_key_file archival_uri archival_allow archival_default archival_key_file memory_limit
            shutdown_delay feature_level_max join_token join_token_file peer_cert peer_key peer_ca peer_name log_level
            audit_log audit_log_size log_format set dynamic_config tls_dir tls_cert tls_key tls_client_ca
            tls_client_auth tls_min_version metrics_insecure insecure test_feature_level
        }
    }

    /// Splits the lists of settings that `--set` and `BRISTLECONE_SET` accept. Do not call this for the configuration
    /// file, in which each entry is one setting.
    pub fn with_set_split(self) -> Self {
        let split = |lists: Vec<String>| lists.iter().flat_map(|list| config::split_list(list)).collect();
        Self {
            set: self.set.map(split),
            ..self
        }
    }

    /// Lets the process's `OTEL_*` variables supply the tracing settings that are not given otherwise.
    pub fn with_otel_variables(self) -> Self {
        Self {
            otel_variables: OtelVariables::of_process(),
            ..self
        }
    }

    /// Removes and returns the values of `--set` and `--dynamic-config`.
    pub fn take_dynamic(&mut self) -> (Option<Vec<String>>, Option<PathBuf>) {
        (self.set.take(), self.dynamic_config.take())
    }

    /// Returns the TLS settings of the API, HTTP and metrics ports, without reading their files.
    ///
    /// # Errors
    /// The settings are incomplete or conflict.
    pub(crate) fn tls_options(&self) -> anyhow::Result<Option<TlsOptions>> {
        let Self {
            tls_dir,
            tls_cert,
            tls_key,
            tls_client_ca,
            tls_client_auth,
            tls_min_version,
            ..
        } = self.clone();
        TlsFlags {
            tls_dir,
            tls_cert,
            tls_key,
            tls_client_ca,
            tls_client_auth,
            tls_min_version,
        }
        .into_options()
    }

    /// Returns `--memory-limit` in bytes, if it is valid and does not depend on the machine.
    pub fn fixed_memory_limit(&self) -> Option<usize> {
        let text = self.memory_limit.as_deref().filter(|text| !text.ends_with('%'))?;
        usize::try_from(memory_bytes(text).ok()?).ok()
    }

    /// Returns whether a data directory is set.
    pub fn has_data_dir(&self) -> bool {
        self.data_dir.is_some()
    }

    /// Returns the log filter, or its default.
    pub fn log_level(&self) -> &str {
        self.log_level.as_deref().unwrap_or(LOG_LEVEL_DEFAULT)
    }

    /// Returns the log format, or its default.
    pub fn log_format(&self) -> LogFormat {
        self.log_format.unwrap_or_default()
    }

    /// Validates the settings and applies defaults.
    ///
    /// # Errors
    /// A setting is missing or invalid, or conflicts with another one.
    pub fn into_config(self) -> anyhow::Result<NodeConfig> {
        ensure!(self.has_data_dir(), "--data-dir is required");
        let config = NodeConfig {
            secrets_dir: self.secrets_dir.clone(),
            ..self.with_secret_files()?.resolve()?
        };
        config.check_exposure()?;
        Ok(config)
    }

    /// Does the work of [`Settings::into_config`], but allows an in-memory node, and leaves the check for unprotected
    /// ports to a caller that may still add authorization.
    pub(super) fn resolve(self) -> anyhow::Result<NodeConfig> {
        let listen = address("--listen", self.listen.as_deref().unwrap_or(LISTEN_DEFAULT))?;
        let internal_listen = match &self.internal_listen {
            Some(text) => address("--internal-listen", text)?,
            None => SocketAddr::new(listen.ip(), port_above(listen.port())?),
        };
        ensure!(
            listen != internal_listen || listen.port() == 0,
            "--listen and --internal-listen are the same address: {listen}"
        );
        let http_listen = self.http_listen(listen)?;
        let console = self.console(listen)?;
        let tls = self.tls_options()?;
        let tracing = self.trace_options()?;
        let role = membership::role(&self)?;
        let standby_of = membership::standby_of(&self, &role)?;
        let backup_to = self.backup_destination()?;
        let peer_tls = self.peer_tls_options()?;
        let mut settings = config::Settings::default();
        for texts in [&self.default_set, &self.set] {
            let given: Result<Vec<config::Setting>, String> = texts.iter().flatten().map(|text| text.parse()).collect();
            config::apply(&mut settings, &given.map_err(anyhow::Error::msg).context("--set")?).context("--set")?;
        }
        let first_namespaces = namespace_flags::first_namespaces(self.first_namespaces, &settings)?;
        let namespace = |text: &String| {
            namespace_flags::namespace(text, &settings).with_context(|| format!("--namespaces {text:?}"))
        };
        let namespaces = self
            .namespaces
            .iter()
            .flatten()
            .map(namespace)
            .collect::<anyhow::Result<Vec<_>>>()?;
        let advertise = self.advertise.or_else(|| {
            let port = listen.port();
            if !listen.ip().is_unspecified() || port == 0 {
                return None;
            }
            Some(format!("{}:{port}", own_host()?))
        });
        let internal_advertise = self.internal_advertise.or_else(|| {
            let host = host_of(advertise.as_deref()?)?;
            let port = internal_listen.port();
            (internal_listen.ip().is_unspecified() && port != 0).then(|| format!("{host}:{port}"))
        });
        let replace_after = match self.replace_after.as_deref() {
            None => Some(REPLACE_AFTER_DEFAULT),
            Some("never") => None,
            Some(text) => Some(duration("--replace-after", text)?),
        };
        let archival = ArchivalFlags {
            uri: self.archival_uri,
            allow: self.archival_allow.unwrap_or_default(),
            default: self.archival_default.unwrap_or_default(),
            key_file: self.archival_key_file,
        };
        Ok(NodeConfig {
            archival: archival.into_options(self.data_dir.as_deref())?,
            data_dir: self.data_dir,
            node_name: self.node_name.unwrap_or_default(),
            advertise: advertised_address("--advertise", advertise, listen)?,
            internal_advertise: advertised_address("--internal-advertise", internal_advertise, internal_listen)?,
            listen,
            http_listen,
            is_http_optional: self.http_port.is_none(),
            console,
            internal_listen,
            tls,
            peer_tls,
            role,
            replace_after,
            standby_of,
            locality: membership::locality(&self.locality.unwrap_or_default())?,
            auth: bristlecone_api::auth::AuthOptions {
                config: self.auth_config,
                admin_key_file: self.admin_key_file,
                is_insecure: self.insecure.unwrap_or(false),
                audit_log: self.audit_log,
                audit_log_bytes: self.audit_log_size.as_deref().map(audit_log_bytes).transpose()?,
                ..Default::default()
            },
            secrets_dir: None,
            backup_keys: self
                .backup_key_file
                .as_deref()
                .map(Keys::load)
                .transpose()
                .context("--backup-key-file")?,
            first_namespaces,
            backup_key_file: self.backup_key_file,
            backup_to,
            namespaces,
            metrics_listen: self.metrics_port.map(|port| SocketAddr::new(listen.ip(), port)),
            metrics_insecure: self.metrics_insecure.unwrap_or(false),
            tracing,
            insecure: self.insecure.unwrap_or(false),
            settings,
            feature_level_max: feature_level_max(self.feature_level_max, self.test_feature_level)?,
            dynamic_config: self.dynamic_config,
            memory: memory_plan(self.memory_limit.as_deref())?,
            shutdown_delay: self
                .shutdown_delay
                .as_deref()
                .map(|text| duration("--shutdown-delay", text))
                .transpose()?,
            is_development: false,
            test_service: None,
            is_embedded: false,
            source: None,
        })
    }

    /// Returns `--backup-to`. An empty value counts as unset, so that a variable can override the file.
    fn backup_destination(&self) -> anyhow::Result<Option<BlobUri>> {
        let Some(text) = self.backup_to.as_deref().filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        ensure!(
            self.has_data_dir(),
            "--backup-to needs a data directory, because backups cannot be restored into memory"
        );
        ensure!(
            text.starts_with('/') || text.contains("://"),
            "--backup-to: a directory needs an absolute path, such as /var/backups/bristlecone"
        );
        Ok(Some(text.parse::<BlobUri>().context("--backup-to")?))
    }

    /// Returns the address of the HTTP port. The default port applies only next to the API's default port, because
    /// several nodes may share this host.
    fn http_listen(&self, api: SocketAddr) -> anyhow::Result<Option<SocketAddr>> {
        let is_off = self.no_http.unwrap_or(false);
        ensure!(
            !(is_off && self.http_port.is_some()),
            "--no-http and --http-port cannot be used together"
        );
        let default = (!is_off && api.port() == API_PORT_DEFAULT).then_some(HTTP_PORT_DEFAULT);
        Ok(self.http_port.or(default).map(|port| SocketAddr::new(api.ip(), port)))
    }

    fn console(&self, api: SocketAddr) -> anyhow::Result<Option<ConsoleOptions>> {
        if self.headless.unwrap_or(false) {
            return Ok(None);
        }
        let ip = self
            .ui_ip
            .as_deref()
            .map(parse_ip)
            .transpose()
            .map_err(anyhow::Error::msg)
            .context("--ui-ip")?;
        let public_path = self.ui_public_path.clone();
        let codec_endpoint = self.ui_codec_endpoint.clone();
        let codec_auth = self.ui_codec_auth.clone();
        ConsoleFlags {
            port: self.ui_port,
            ip,
            public_path,
            codec_endpoint,
            codec_auth,
        }
        .into_options(api.ip())
    }

    fn trace_options(&self) -> anyhow::Result<Option<TraceOptions>> {
        let given = self.clone();
        let flags = TraceFlags {
            otlp_endpoint: given.otlp_endpoint,
            otlp_protocol: given.otlp_protocol,
            otlp_sample_ratio: given.otlp_sample_ratio,
            otlp_spans_per_second: given.otlp_spans_per_second,
            otlp_service_name: given.otlp_service_name,
            otlp_headers_file: given.otlp_headers_file,
            otlp_ca: given.otlp_ca,
            otlp_cert: given.otlp_cert,
            otlp_key: given.otlp_key,
        };
        flags.into_options(given.otel_variables)
    }
}

/// Resolves HOST:PORT to the address to listen on.
fn address(flag: &str, text: &str) -> anyhow::Result<SocketAddr> {
    let resolved = text.to_socket_addrs().map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidInput => anyhow::anyhow!("{flag} {text:?} is not HOST:PORT: {error}"),
        _ => anyhow::anyhow!("{flag} {text:?}: the name lookup failed: {error}"),
    })?;
    resolved
        .into_iter()
        .next()
        .with_context(|| format!("{flag} {text:?} does not resolve to any address"))
}

fn duration(flag: &str, text: &str) -> anyhow::Result<Duration> {
    let nanos = parse_duration(text, Units::GoAndDays).and_then(|nanos| u64::try_from(nanos).ok());
    nanos
        .map(Duration::from_nanos)
        .with_context(|| format!("{flag} {text:?} is not a duration such as 5s"))
}

fn feature_level_max(given: Option<u32>, has_test_level: Option<bool>) -> anyhow::Result<u32> {
    let supported = if has_test_level == Some(true) {
        FeatureLevels::WITH_TEST_LEVEL
    } else {
        FeatureLevels::SUPPORTED
    };
    let level = given.unwrap_or(supported.max);
    ensure!(
        supported.contains(level),
        "--feature-level-max {level}: this version supports {supported}"
    );
    Ok(level)
}

fn port_above(port: u16) -> anyhow::Result<u16> {
    match port {
        0 => Ok(0),
        port => port
            .checked_add(1)
            .context("--listen uses the highest port; set --internal-listen explicitly"),
    }
}

/// Validates an advertised address. Returns an empty string to advertise the listen address, which must then not be a
/// wildcard.
fn advertised_address(flag: &str, given: Option<String>, listening: SocketAddr) -> anyhow::Result<String> {
    match given {
        Some(address) => {
            membership::check_address(flag, &address)?;
            Ok(address)
        }
        None => {
            ensure!(
                !listening.ip().is_unspecified(),
                "cannot advertise the wildcard {listening}; set {flag} HOST:PORT"
            );
            Ok(String::new())
        }
    }
}

/// Plans the node's memory use from `--memory-limit`, or else from the cgroup limit or the machine's memory.
fn memory_plan(limit: Option<&str>) -> anyhow::Result<Plan> {
    let plan = |bytes: u64| Plan::of(usize::try_from(bytes).unwrap_or(usize::MAX));
    match (limit, bristlecone_base::platform::cgroup_memory_bytes()) {
        (Some(text), cgroup) => {
            let bytes = memory_bytes(text)?;
            if let Some(cgroup_bytes) = cgroup.filter(|cgroup| *cgroup < bytes) {
                tracing::warn!(
                    cgroup_bytes,
                    "--memory-limit {text} exceeds the control group's limit; using the control group's limit instead"
                );
                return plan(cgroup_bytes).context("the control group's memory limit");
            }
            plan(bytes).with_context(|| format!("--memory-limit {text}"))
        }
        (None, Some(cgroup)) => plan(cgroup).context("the control group's memory limit"),
        (None, None) => {
            let plan = match bristlecone_base::platform::machine_memory_bytes() {
                // The machine's memory size is unknown.
                0 => plan(Plan::development().limit as u64)?,
                machine => plan(machine / 2).context("half of the machine's memory; set --memory-limit")?,
            };
            Ok(Plan {
                store: plan.store.min(STORE_BYTES_UNLIMITED),
                ..plan
            })
        }
    }
}

fn memory_bytes(text: &str) -> anyhow::Result<u64> {
    let bad = || format!("--memory-limit {text:?} is neither a size in KiB, MiB or GiB nor a percentage such as 70%");
    let percent = text
        .strip_suffix('%')
        .and_then(|digits| digits.parse::<u64>().ok())
        .filter(|count| *count <= 100);
    let share = percent.map(|count| bristlecone_base::platform::machine_memory_bytes() / 100 * count);
    share.or_else(|| size_bytes(text)).with_context(bad)
}

fn audit_log_bytes(text: &str) -> anyhow::Result<u64> {
    let bytes = size_bytes(text).filter(|bytes| *bytes == 0 || *bytes >= 1 << 20);
    bytes.with_context(|| format!("--audit-log-size {text:?} is neither 0 nor a size of at least 1MiB, such as 10GiB"))
}

/// Parses a number of bytes, KiB, MiB or GiB.
fn size_bytes(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let count: u64 = digits.parse().ok()?;
    match text.get(digits.len()..) {
        Some("") => Some(count),
        Some("KiB") => count.checked_mul(1 << 10),
        Some("MiB") => count.checked_mul(1 << 20),
        Some("GiB") => count.checked_mul(1 << 30),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
