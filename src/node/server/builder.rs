//! Collects the settings of an embedded server, which is a node that an application runs in its own process.
//!
//! # Contract
//! The builder fills in the same [`Settings`] as the flags of `bristlecone start`, so both have the same defaults and
//! the same validation. It reads no environment variables.

use std::future::poll_fn;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_api::auth::{AuthOptions, Authorizer, ClaimMapper, ClaimMapperWrapper};
use bristlecone_base::tls::{ClientAuth, TlsOptions};
use bristlecone_base::traces::Protocol;
use bristlecone_runtime::compute;
use tokio::runtime::Handle;

use super::files::StartSettings;
use super::settings::Settings;
use super::{Error, Server};
use crate::{NodeConfig, PeerTlsOptions, RequestedNamespace, Role};

/// The CLI's default is the control group's whole memory limit, or half of the machine's memory, which could leave too
/// little for the application.
const MEMORY_LIMIT_DEFAULT: &str = "1GiB";

/// The settings of a [`Server`]. Each method corresponds to the flag of `bristlecone start` with the same name, and
/// [`ServerBuilder::start`] checks them all. Either a data directory or [`ServerBuilder::in_memory`] is required.
#[derive(Debug, Clone, Default)]
#[must_use = "nothing runs until `start` is called"]
pub struct ServerBuilder {
    settings: Settings,
    file: Option<PathBuf>,
    in_memory: bool,
    namespaces: Vec<String>,
    /// The claim mapper, wrapper and authorizer that the application supplies. The paths of the auth files are in
    /// `settings`.
    auth: AuthOptions,
}

impl ServerBuilder {
    /// Validates the settings, and starts the node in the background on the current tokio runtime, which must have I/O
    /// and time enabled. Use [`Server::ready`] to wait for the node. Blocks briefly to read the configuration file and
    /// to resolve the listen addresses.
    ///
    /// # Errors
    /// [`Error::Config`] if the settings are invalid, or if there is no runtime.
    pub fn start(self) -> Result<Server, Error> {
        let runtime = Handle::try_current().context("a server must be started inside a tokio runtime");
        let runtime = runtime.map_err(|error| Error::config(&error))?;
        let (server, mut supervisor) = Server::new(self.into_config().map_err(|error| Error::config(&error))?);
        // The supervisor uses files directly, so each poll first hands the thread's tasks to another thread.
        runtime.spawn(poll_fn(move |context| compute(|| supervisor.as_mut().poll(context))));
        Ok(server)
    }

    /// Reads settings from a TOML file, as `--config` does. The other methods override the file, whatever their order.
    pub fn config_file(self, path: impl Into<PathBuf>) -> Self {
        Self {
            file: Some(path.into()),
            ..self
        }
    }

    /// Stores the node's data in this directory. While the directory is empty, the node also needs
    /// [`ServerBuilder::bootstrap`], [`ServerBuilder::bootstrap_expect`] or [`ServerBuilder::join`], or it waits for
    /// `bristlecone cluster join`.
    pub fn data_dir(self, dir: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.data_dir = Some(dir.into()))
    }

    /// Backs up continuously to an absolute path, or a URI such as `s3://bucket/path`. While there are backups in that
    /// location, a node with an empty data directory waits for a restore instead of creating a cluster.
    pub fn backup_to(self, location: impl ToString) -> Self {
        self.with(|settings| settings.backup_to = Some(location.to_string()))
    }

    /// Sets where namespaces archive to unless they name a URI, such as `s3://bucket/path`.
    pub fn archival_uri(self, uri: impl ToString) -> Self {
        self.with(|settings| settings.archival_uri = Some(uri.to_string()))
    }

    /// Lets namespaces archive at or below this URI too. May be called several times.
    pub fn archival_allow(self, prefix: impl ToString) -> Self {
        self.with(|settings| settings.archival_allow.get_or_insert_default().push(prefix.to_string()))
    }

    /// Keeps all data in memory, where it is lost when the server stops. Such a node is always a cluster of its own.
    pub fn in_memory(self) -> Self {
        Self {
            in_memory: true,
            ..self
        }
    }

    /// Sets the node's name, which must be unique in its cluster.
    pub fn node_name(self, name: impl Into<String>) -> Self {
        self.with(|settings| settings.node_name = Some(name.into()))
    }

    /// Sets the `host:port` of the gRPC API. The default is `127.0.0.1:7233`, and port 0 selects a free port.
    pub fn listen(self, address: impl ToString) -> Self {
        self.with(|settings| settings.listen = Some(address.to_string()))
    }

    /// Sets the `host:port` for other nodes. The default is the port after the API's, or a free one if that is 0.
    pub fn internal_listen(self, address: impl ToString) -> Self {
        self.with(|settings| settings.internal_listen = Some(address.to_string()))
    }

    /// Sets the `host:port` at which others reach the API, if that is not the listen address.
    pub fn advertise(self, address: impl ToString) -> Self {
        self.with(|settings| settings.advertise = Some(address.to_string()))
    }

    /// Sets the `host:port` at which other nodes reach this node, if that is not the internal listen address.
    pub fn internal_advertise(self, address: impl ToString) -> Self {
        self.with(|settings| settings.internal_advertise = Some(address.to_string()))
    }

    /// Serves the JSON API and the Nexus routes on this port of the API's host. Port 0 selects a free port.
    pub fn http_port(self, port: u16) -> Self {
        self.with(|settings| settings.http_port = Some(port))
    }

    /// Serves the web console on this port of the API's host. Port 0 selects a free port. By default there is none.
    pub fn ui_port(self, port: u16) -> Self {
        self.with(|settings| settings.ui_port = Some(port))
    }

    /// Serves the web console on this IP address instead of the API's.
    pub fn ui_ip(self, ip: impl ToString) -> Self {
        self.with(|settings| settings.ui_ip = Some(ip.to_string()))
    }

    /// Puts all paths of the web console below this prefix, such as `/temporal`.
    pub fn ui_public_path(self, path: impl Into<String>) -> Self {
        self.with(|settings| settings.ui_public_path = Some(path.into()))
    }

    /// Sets the URL of the codec server with which browsers decode and encode payloads.
    pub fn ui_codec_endpoint(self, url: impl Into<String>) -> Self {
        self.with(|settings| settings.ui_codec_endpoint = Some(url.into()))
    }

    /// Sets what browsers send to the codec server to identify the user: `cookies`, `token` or `cookies,token`.
    pub fn ui_codec_auth(self, methods: impl Into<String>) -> Self {
        self.with(|settings| settings.ui_codec_auth = Some(methods.into()))
    }

    /// Serves probes and metrics on this port of the API's host. Installs a process-wide metrics recorder, unless the
    /// application has already installed its own; then only the probes are served.
    pub fn metrics_port(self, port: u16) -> Self {
        self.with(|settings| settings.metrics_port = Some(port))
    }

    /// Sends traces to the OpenTelemetry collector at this URL. The application's own tracer provider is not used.
    pub fn otlp_endpoint(self, url: impl ToString) -> Self {
        self.with(|settings| settings.otlp_endpoint = Some(url.to_string()))
    }

    /// Sets the protocol of the collector. The default is gRPC.
    pub fn otlp_protocol(self, protocol: Protocol) -> Self {
        self.with(|settings| settings.otlp_protocol = Some(protocol))
    }

    /// Sets the share of the requests without a trace context that are traced, from 0 to 1. The default is 1.
    pub fn otlp_sample_ratio(self, ratio: f64) -> Self {
        self.with(|settings| settings.otlp_sample_ratio = Some(ratio))
    }

    /// Traces no further requests while the node produces more spans per second than this. The default is 2,000.
    pub fn otlp_spans_per_second(self, spans: u32) -> Self {
        self.with(|settings| settings.otlp_spans_per_second = Some(spans))
    }

    /// Sets the service name in traces. The default is `bristlecone`.
    pub fn otlp_service_name(self, name: impl Into<String>) -> Self {
        self.with(|settings| settings.otlp_service_name = Some(name.into()))
    }

    /// Sends the headers in this file to the collector. It has one `name=value` per line.
    pub fn otlp_headers_file(self, path: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.otlp_headers_file = Some(path.into()))
    }

    /// Verifies the collector's certificate with the CAs in this PEM file, instead of the system's.
    pub fn otlp_ca(self, path: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.otlp_ca = Some(path.into()))
    }

    /// Presents the certificate and key in these PEM files to the collector.
    pub fn otlp_cert(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.with(|settings| {
            settings.otlp_cert = Some(cert.into());
            settings.otlp_key = Some(key.into());
        })
    }

    /// Creates a new cluster if the data directory is empty.
    pub fn bootstrap(self) -> Self {
        self.with(|settings| settings.bootstrap = Some(true))
    }

    /// Creates one cluster together with the nodes in [`ServerBuilder::join`], once this many nodes are running. If any
    /// of them already has a cluster, joins that cluster instead.
    pub fn bootstrap_expect(self, nodes: u32) -> Self {
        self.with(|settings| settings.bootstrap_expect = Some(nodes))
    }

    /// Joins the cluster of the nodes at these internal addresses, if the data directory is empty.
    pub fn join(self, seeds: impl IntoIterator<Item = impl ToString>) -> Self {
        self.with(|settings| settings.join = Some(seeds.into_iter().map(|seed| seed.to_string()).collect()))
    }

    /// Sets the number of shards that a new cluster starts with, for tests. Shards split by themselves.
    #[doc(hidden)]
    pub fn shards(self, count: u32) -> Self {
        self.with(|settings| settings.test_shards = Some(count))
    }

    /// Sets the number of replicas per shard of a new cluster. The default is 3, which also suits a single node.
    pub fn replication_factor(self, replicas: u32) -> Self {
        self.with(|settings| settings.replication_factor = Some(replicas))
    }

    /// Creates this namespace at every start if it is missing, with a retention of one day. May be repeated. A new
    /// cluster always has `default`.
    pub fn namespace(mut self, name: impl Into<String>) -> Self {
        self.namespaces.push(name.into());
        self
    }

    /// Serves TLS on the API, HTTP, console and metrics ports.
    pub fn tls(self, options: TlsOptions) -> Self {
        self.with(|settings| {
            settings.tls_cert = Some(options.cert);
            settings.tls_key = Some(options.key);
            // `Required` is passed on even without a CA, so that validation rejects it.
            let applies = options.client_ca.is_some() || options.client_auth == ClientAuth::Required;
            settings.tls_client_auth = applies.then_some(options.client_auth);
            settings.tls_client_ca = options.client_ca;
            settings.tls_min_version = Some(options.min_version);
        })
    }

    /// Serves TLS with `server.crt`, `server.key` and, if it exists, `client-ca.crt` from this directory.
    pub fn tls_dir(self, dir: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.tls_dir = Some(dir.into()))
    }

    /// Turns on mutual TLS between nodes, with a join token or with external certificates.
    pub fn peer_tls(self, options: PeerTlsOptions) -> Self {
        self.with(|settings| match options {
            PeerTlsOptions::JoinToken(token) => settings.join_token = Some(token.into()),
            PeerTlsOptions::JoinTokenFile(path) => settings.join_token_file = Some(path),
            PeerTlsOptions::External(files) => {
                settings.peer_cert = Some(files.cert);
                settings.peer_key = Some(files.key);
                settings.peer_ca = Some(files.ca);
                settings.peer_name = Some(files.name);
            }
        })
    }

    /// Allows listening on addresses that other machines can reach without TLS or authorization, and restarting without
    /// the TLS or authorization of the previous start. TLS and authorization stay on if they are configured.
    pub fn insecure(self) -> Self {
        self.with(|settings| settings.insecure = Some(true))
    }

    /// Gives the built-in claim mapper its JWT issuers and certificate roles, and turns authorization on.
    pub fn auth_config(self, path: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.auth_config = Some(path.into()))
    }

    /// Gives the built-in claim mapper keys that have the cluster admin role, and turns authorization on.
    pub fn admin_key_file(self, path: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.admin_key_file = Some(path.into()))
    }

    /// Appends the audit records to this file. By default, a server with authorization writes them to its data
    /// directory, and as `tracing` events.
    pub fn audit_log(self, path: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.audit_log = Some(path.into()))
    }

    /// Replaces the built-in claim mapper, which turns a call's credentials into an identity and roles, and turns
    /// authorization on. API keys, admin keys, JWTs and certificate roles then have no effect;
    /// [`ServerBuilder::wrap_claim_mapper`] keeps them.
    pub fn claim_mapper(mut self, mapper: impl ClaimMapper) -> Self {
        self.auth.claim_mapper = Some(Arc::new(mapper));
        self
    }

    /// Puts `wrapper` in front of the claim mapper, and turns authorization on.
    pub fn wrap_claim_mapper(mut self, wrapper: impl ClaimMapperWrapper) -> Self {
        self.auth.claim_mapper_wrapper = Some(Arc::new(wrapper));
        self
    }

    /// Replaces the built-in authorizer, and turns authorization on. To add to the built-in rules, call
    /// [`DefaultAuthorizer`](bristlecone_api::auth::DefaultAuthorizer) from `authorizer`.
    pub fn authorizer(mut self, authorizer: impl Authorizer) -> Self {
        self.auth.authorizer = Some(Arc::new(authorizer));
        self
    }

    /// Sets a dynamic configuration key, such as `limit.blobSize.error`. May be repeated. Like `--set`, it replaces the
    /// whole `set` list of the configuration file.
    pub fn set(self, key: &str, value: impl std::fmt::Display) -> Self {
        self.with(|settings| settings.set.get_or_insert_default().push(format!("{key}={value}")))
    }

    /// Reads dynamic configuration from this YAML file, which overrides [`ServerBuilder::set`] and is reloaded when it
    /// changes.
    pub fn dynamic_config(self, path: impl Into<PathBuf>) -> Self {
        self.with(|settings| settings.dynamic_config = Some(path.into()))
    }

    /// Sets the node's memory budget in bytes: at least 256 MiB, and 1 GiB by default. It covers neither the
    /// application's memory nor the data of an in-memory node.
    pub fn memory_limit(self, bytes: u64) -> Self {
        self.with(|settings| settings.memory_limit = Some(bytes.to_string()))
    }

    /// Sets how long a stopping node keeps serving while it reports that it is not ready.
    pub fn shutdown_delay(self, delay: Duration) -> Self {
        self.with(|settings| settings.shutdown_delay = Some(format!("{}ms", delay.as_millis())))
    }

    fn with(mut self, change: impl FnOnce(&mut Settings)) -> Self {
        change(&mut self.settings);
        self
    }

    fn into_config(self) -> anyhow::Result<NodeConfig> {
        let file = self.file.as_deref().map(Settings::from_file).transpose()?;
        let mut settings = self.settings.clone().or(file.unwrap_or_default());
        ensure!(
            settings.log_level.is_none() && settings.log_format.is_none(),
            "log-level and log-format have no effect on an embedded server, which logs through the application's \
             tracing subscriber; remove them from the configuration file"
        );
        ensure!(
            settings.container.is_none()
                && settings.secrets_dir.is_none()
                && settings.shared_secrets.is_none()
                && settings.tls_hosts.is_none(),
            "container, secrets-dir, shared-secrets and tls-hosts apply only to `bristlecone start`; remove them from \
             the configuration file"
        );
        ensure!(
            settings.has_data_dir() != self.in_memory,
            "set either a data directory or in_memory, but not both"
        );
        ensure!(
            self.namespaces.iter().all(|name| !name.is_empty()),
            "the name of a namespace must not be empty"
        );
        settings
            .memory_limit
            .get_or_insert_with(|| MEMORY_LIMIT_DEFAULT.to_string());
        if self.in_memory {
            settings.bootstrap = Some(true);
            settings.test_shards.get_or_insert(1);
            settings.replication_factor.get_or_insert(1);
        }
        let source = StartSettings::new(self.settings, self.file, &settings, |mut settings| {
            settings
                .memory_limit
                .get_or_insert_with(|| MEMORY_LIMIT_DEFAULT.to_string());
            settings.resolve().map(drop)
        });
        let source = (!self.in_memory).then(|| Arc::new(source) as _);
        let mut config = settings.resolve()?;
        for namespace in self.namespaces.into_iter().map(RequestedNamespace::named) {
            namespace
                .validate(&config.settings)
                .with_context(|| format!("invalid namespace {:?}", namespace.name))?;
            config.namespaces.push(namespace);
        }
        // The in-memory store can neither send nor receive a snapshot.
        ensure!(
            !self.in_memory
                || matches!(
                    config.role,
                    Role::Bootstrap {
                        replication_factor: 1,
                        ..
                    }
                ),
            "an in-memory node cannot be replicated or join a cluster; give it a data directory"
        );
        let AuthOptions {
            claim_mapper,
            claim_mapper_wrapper,
            authorizer,
            ..
        } = self.auth;
        let auth = AuthOptions {
            claim_mapper,
            claim_mapper_wrapper,
            authorizer,
            ..config.auth
        };
        let config = NodeConfig {
            auth,
            is_embedded: true,
            source,
            ..config
        };
        config.check_exposure()?;
        Ok(config)
    }
}
