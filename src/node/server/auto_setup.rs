//! Translates the environment variables of Temporal's container images, `temporalio/auto-setup` and
//! `temporalio/server`, into the settings of a node. `docs/reference/auto-setup.md` has the table for users.
//!
//! # Contract
//! Each of their variables that is set is applied, refused, or logged as unused. A variable that turns on TLS or
//! authorization is never merely logged. Only names are logged, because values may be passwords. As in their images, an
//! empty variable counts as unset.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use bristlecone_base::listen::{host_of, own_wildcard};
use bristlecone_base::tls::{ClientAuth, TlsVersion};
use bristlecone_engine::metadata::SYSTEM_NAMESPACE;
use bristlecone_proto::time::{Units, duration, parse_duration};

use super::console_flags::parse_ip;
use super::namespace_flags::{SAMPLE_ATTRIBUTES, search_attribute};
use super::settings::{API_PORT_DEFAULT, HTTP_PORT_DEFAULT, Settings};
use crate::RequestedNamespace;

/// The working directory of Temporal's images, against which they resolve relative paths.
const HOME: &str = "/etc/temporal";
/// The dynamic configuration that their images contain, and read by default. It sets nothing.
const DYNAMIC_CONFIG_DEFAULT: &str = "/etc/temporal/config/dynamicconfig/docker.yaml";
/// Where users mount their own static configuration for Temporal.
const CONFIG_TEMPLATE: &str = "/etc/temporal/config/config_template.yaml";

/// Keeps auto-setup's attributes from using up an application's share: it adds at most two of one type. Every node gets
/// this, so that the limit is the same on nodes that join without the first node's variables.
const EXTRA_ATTRIBUTES: &str = "bristlecone.extraSearchAttributes=2";
/// With Elasticsearch, Temporal has no limit for each type.
const EXTRA_ATTRIBUTES_WITH_ELASTICSEARCH: &str = "bristlecone.extraSearchAttributes=100";

/// The variables that become settings.
const APPLIED: [&str; 16] = [
    "DEFAULT_NAMESPACE",
    "DEFAULT_NAMESPACE_RETENTION",
    "SKIP_DEFAULT_NAMESPACE_CREATION",
    "SKIP_ADD_CUSTOM_SEARCH_ATTRIBUTES",
    "ENABLE_ES",
    "DYNAMIC_CONFIG_FILE_PATH",
    "BIND_ON_IP",
    "FRONTEND_GRPC_PORT",
    "FRONTEND_HTTP_PORT",
    "PROMETHEUS_ENDPOINT",
    "LOG_LEVEL",
    "TEMPORAL_TLS_FRONTEND_CERT",
    "TEMPORAL_TLS_FRONTEND_KEY",
    "TEMPORAL_TLS_CLIENT1_CA_CERT",
    "TEMPORAL_TLS_CLIENT2_CA_CERT",
    "TEMPORAL_TLS_REQUIRE_CLIENT_AUTH",
];

/// Groups of variables that may protect Temporal and cannot be translated, each with its replacement.
const REFUSED: [(&[&str], &str); 5] = [
    (
        &["TEMPORAL_AUTH_AUTHORIZER", "TEMPORAL_AUTH_CLAIM_MAPPER"],
        "name the issuer of your JWTs in the file of BRISTLECONE_AUTH_CONFIG",
    ),
    (
        &["TEMPORAL_TLS_FRONTEND_CERT_DATA", "TEMPORAL_TLS_FRONTEND_KEY_DATA"],
        "name PEM files in BRISTLECONE_TLS_CERT and BRISTLECONE_TLS_KEY",
    ),
    (
        &["TEMPORAL_TLS_CLIENT1_CA_CERT_DATA", "TEMPORAL_TLS_CLIENT2_CA_CERT_DATA"],
        "name a PEM file with the clients' CAs in BRISTLECONE_TLS_CLIENT_CA",
    ),
    (
        &[
            "TEMPORAL_TLS_SERVER_CERT",
            "TEMPORAL_TLS_SERVER_KEY",
            "TEMPORAL_TLS_SERVER_CERT_DATA",
            "TEMPORAL_TLS_SERVER_KEY_DATA",
        ],
        "turn on TLS between nodes with BRISTLECONE_JOIN_TOKEN, or with BRISTLECONE_PEER_CERT",
    ),
    (
        &["TEMPORAL_SERVER_CONFIG_FILE_PATH"],
        "move the file's settings, including any for TLS and authorization, to the file of BRISTLECONE_CONFIG",
    ),
];

/// Their other variables. A `*` stands for any ending.
const UNUSED: [&str; 37] = [
    "DB",
    "DBNAME",
    "DB_PORT",
    "KEYSPACE",
    "CASSANDRA_*",
    "MYSQL_*",
    "POSTGRES_*",
    "SQL_*",
    "SQLITE_*",
    "VISIBILITY_*",
    "ES_*",
    "SKIP_DB_CREATE",
    "SKIP_SCHEMA_SETUP",
    "NUM_HISTORY_SHARDS",
    "SERVICES",
    "TEMPORAL_SERVICES",
    "FRONTEND_MEMBERSHIP_PORT",
    "HISTORY_*",
    "MATCHING_*",
    "WORKER_*",
    "INTERNAL_FRONTEND_*",
    "USE_INTERNAL_FRONTEND",
    "PUBLIC_FRONTEND_ADDRESS",
    "CLUSTER_RPC_ADDRESS",
    "CLUSTER_HTTP_ADDRESS",
    "TEMPORAL_BROADCAST_ADDRESS",
    "TEMPORAL_MEMBERSHIP_*",
    "TEMPORAL_ADDRESS",
    "TEMPORAL_CLI_*",
    "TEMPORAL_ALLOW_NO_AUTH",
    "TEMPORAL_AUTH_*",
    "TEMPORAL_JWT_*",
    "TEMPORAL_TLS_*",
    "PPROF_PORT",
    "PROMETHEUS_*",
    "STATSD_ENDPOINT",
    "KAFKA_SEEDS",
];

/// What the variables of Temporal's images mean for this node.
#[derive(Debug)]
pub struct AutoSetup {
    /// The translated settings. Merge them below the flags, the `BRISTLECONE_*` variables and the configuration file.
    pub settings: Settings,
    /// The names of the variables behind `settings`, in alphabetical order.
    applied: Vec<String>,
    /// The names of the variables that are set and have no effect, in alphabetical order.
    unused: Vec<String>,
    has_config_template: bool,
}

/// The variables that are set.
struct Variables {
    /// Those that have not been applied.
    remaining: BTreeMap<String, String>,
    applied: Vec<String>,
}

/// Translates this process's environment.
///
/// # Errors
/// A variable is invalid, or asks for a protection that cannot be translated. The message names its replacement.
pub fn read_environment() -> anyhow::Result<AutoSetup> {
    let variables = std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    // A file that cannot be examined counts as present, so that reading it reports the reason.
    translate(variables.collect(), &|path| path.try_exists().unwrap_or(true))
}

impl AutoSetup {
    /// Logs the names of the variables that are applied, and of those that are not.
    pub fn log(&self) {
        if !self.applied.is_empty() {
            tracing::info!(
                variables = self.applied.join(","),
                "using these variables of Temporal's image as defaults; flags, BRISTLECONE_* variables and the \
                 configuration file override them, and those of the default namespace apply only to a new cluster"
            );
        }
        if !self.unused.is_empty() {
            tracing::warn!(
                variables = self.unused.join(","),
                "these variables of Temporal's image have no effect on the server"
            );
        }
        if self.has_config_template {
            tracing::warn!(
                file = CONFIG_TEMPLATE,
                "Temporal's configuration is not read, including any TLS and authorization that it turns on"
            );
        }
    }
}

/// Translates an environment. `exists` says whether a file exists.
fn translate(mut environment: BTreeMap<String, String>, exists: &dyn Fn(&Path) -> bool) -> anyhow::Result<AutoSetup> {
    // Kubernetes sets variables such as `FRONTEND_HTTP_PORT=tcp://10.0.0.1:80` for each service of a pod's namespace.
    environment.retain(|name, value| is_temporals(name) && !value.is_empty() && !value.starts_with("tcp://"));
    let mut variables = Variables {
        remaining: environment,
        applied: Vec::new(),
    };
    check_refused(&variables)?;

    let mut settings = Settings::default();
    settings.first_namespaces = Some(first_namespaces(&mut variables)?);
    settings.default_set = Some(vec![extra_attributes(&mut variables).to_string()]);
    settings.dynamic_config = dynamic_config(&mut variables, exists)?;
    settings.metrics_port = metrics_port(&mut variables)?;
    settings.log_level = log_level(&mut variables);
    apply_addresses(&mut variables, &mut settings)?;
    apply_tls(&mut variables, &mut settings)?;

    variables.applied.sort();
    Ok(AutoSetup {
        settings,
        applied: variables.applied,
        unused: variables.remaining.into_keys().collect(),
        has_config_template: exists(Path::new(CONFIG_TEMPLATE)),
    })
}

fn is_temporals(name: &str) -> bool {
    let refused = REFUSED.iter().flat_map(|(names, _)| names.iter());
    let mut patterns = APPLIED.iter().chain(refused).chain(&UNUSED);
    patterns.any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == *pattern,
    })
}

fn check_refused(variables: &Variables) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for (names, remedy) in REFUSED {
        let mut set = names.to_vec();
        set.retain(|name| variables.get(name).is_some());
        if !set.is_empty() {
            problems.push(format!("remove {}, and {remedy}", set.join(" and ")));
        }
    }
    ensure!(
        problems.is_empty(),
        "cannot apply some variables of Temporal's image, and ignoring them could leave the server unprotected: {}",
        problems.join("; ")
    );

    // Where each of Temporal's services has its own container, each container would create a separate cluster.
    for name in ["SERVICES", "TEMPORAL_SERVICES"] {
        if let Some(services) = variables.get(name) {
            ensure!(
                services.contains("frontend"),
                "{name} does not include the frontend, but every node runs all services: replace the frontend's \
                 container, and delete those of Temporal's other services"
            );
        }
    }
    Ok(())
}

/// Returns the namespace that auto-setup would register, if any.
fn first_namespaces(variables: &mut Variables) -> anyhow::Result<Vec<RequestedNamespace>> {
    let is_skipped = variables.take_is_true("SKIP_DEFAULT_NAMESPACE_CREATION");
    if is_skipped || variables.get("DEFAULT_NAMESPACE") == Some(SYSTEM_NAMESPACE) {
        return Ok(Vec::new());
    }

    let name = variables.take("DEFAULT_NAMESPACE");
    let mut namespace = RequestedNamespace::named(name.as_deref().unwrap_or("default"));
    if let Some(text) = variables.take("DEFAULT_NAMESPACE_RETENTION") {
        // The older images pass the value to tctl, which reads a number without a unit as days.
        let nanos = parse_duration(&text, Units::GoAndDays)
            .or_else(|| parse_duration(&format!("{text}d"), Units::GoAndDays))
            .with_context(|| format!("DEFAULT_NAMESPACE_RETENTION {text:?} is not a duration such as 72h or 30d"))?;
        namespace.retention = Some(duration(nanos));
    }
    if !variables.take_is_true("SKIP_ADD_CUSTOM_SEARCH_ATTRIBUTES") {
        for text in SAMPLE_ATTRIBUTES {
            let attribute = search_attribute(text).map_err(anyhow::Error::msg)?;
            namespace.search_attributes.push(attribute);
        }
    }
    Ok(vec![namespace])
}

fn extra_attributes(variables: &mut Variables) -> &'static str {
    if variables.take_is_true("ENABLE_ES") {
        EXTRA_ATTRIBUTES_WITH_ELASTICSEARCH
    } else {
        EXTRA_ATTRIBUTES
    }
}

fn dynamic_config(variables: &mut Variables, exists: &dyn Fn(&Path) -> bool) -> anyhow::Result<Option<PathBuf>> {
    const NAME: &str = "DYNAMIC_CONFIG_FILE_PATH";
    let path = Path::new(HOME).join(variables.get(NAME).unwrap_or(DYNAMIC_CONFIG_DEFAULT));
    if exists(&path) {
        variables.take(NAME);
        return Ok(Some(path));
    }
    ensure!(
        path == Path::new(DYNAMIC_CONFIG_DEFAULT),
        "{NAME} names {}, which does not exist; mount the file there, or remove the variable",
        path.display()
    );
    Ok(None)
}

fn metrics_port(variables: &mut Variables) -> anyhow::Result<Option<u16>> {
    const NAME: &str = "PROMETHEUS_ENDPOINT";
    let Some(endpoint) = variables.get(NAME) else {
        return Ok(None);
    };
    // Our metrics port is on the API's host, so it would expose what Temporal served only on loopback.
    if host_of(endpoint).is_some_and(|host| parse_ip(host).is_ok_and(|ip| ip.is_loopback())) {
        return Ok(None);
    }
    let port = endpoint
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse::<u16>().ok())
        .with_context(|| format!("{NAME} {endpoint:?} is not HOST:PORT"))?;
    variables.take(NAME);
    Ok(Some(port))
}

/// Temporal ignores a level that it does not know, such as the common `debug,info`.
fn log_level(variables: &mut Variables) -> Option<String> {
    let level = match variables.get("LOG_LEVEL")?.to_ascii_lowercase().as_str() {
        "debug" => "debug",
        "info" => "info",
        "warn" => "warn",
        "error" | "dpanic" | "panic" | "fatal" => "error",
        _ => return None,
    };
    variables.take("LOG_LEVEL");
    Some(level.to_string())
}

fn apply_addresses(variables: &mut Variables, settings: &mut Settings) -> anyhow::Result<()> {
    let ip = variables.take("BIND_ON_IP").map(|text| parse_ip(&text));
    let ip = ip.transpose().map_err(anyhow::Error::msg).context("BIND_ON_IP")?;
    let port = variables.take_port("FRONTEND_GRPC_PORT")?;
    if ip.is_some() || port.is_some() {
        let ip = ip.unwrap_or_else(own_wildcard);
        settings.listen = Some(SocketAddr::new(ip, port.unwrap_or(API_PORT_DEFAULT)).to_string());
    }

    match variables.take_port("FRONTEND_HTTP_PORT")? {
        Some(0) => settings.no_http = Some(true),
        Some(http_port) => settings.http_port = Some(http_port),
        // Temporal's default HTTP port does not depend on its gRPC port, but ours does.
        None if port.is_some_and(|port| port != API_PORT_DEFAULT) => settings.http_port = Some(HTTP_PORT_DEFAULT),
        None => {}
    }
    Ok(())
}

fn apply_tls(variables: &mut Variables, settings: &mut Settings) -> anyhow::Result<()> {
    settings.tls_cert = variables.take_path("TEMPORAL_TLS_FRONTEND_CERT");
    settings.tls_key = variables.take_path("TEMPORAL_TLS_FRONTEND_KEY");
    if settings.tls_cert.is_some() {
        // Temporal accepts TLS 1.2, so existing clients may depend on it.
        settings.tls_min_version = Some(TlsVersion::V1_2);
    }

    let first_ca = variables.take_path("TEMPORAL_TLS_CLIENT1_CA_CERT");
    let second_ca = variables.take_path("TEMPORAL_TLS_CLIENT2_CA_CERT");
    settings.tls_client_ca = match (first_ca, second_ca) {
        (Some(first), Some(second)) if first != second => bail!(
            "TEMPORAL_TLS_CLIENT1_CA_CERT and TEMPORAL_TLS_CLIENT2_CA_CERT name two files, but a node reads one; put \
             both CAs into one file, and name it in BRISTLECONE_TLS_CLIENT_CA instead"
        ),
        (first, second) => first.or(second),
    };

    if let Some(text) = variables.take("TEMPORAL_TLS_REQUIRE_CLIENT_AUTH") {
        // The value ends up in a YAML file, so it has YAML's spellings.
        match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => settings.tls_client_auth = Some(ClientAuth::Required),
            "false" | "no" | "off" => {}
            _ => bail!("TEMPORAL_TLS_REQUIRE_CLIENT_AUTH {text:?} is neither true nor false"),
        }
    }
    Ok(())
}

impl Variables {
    /// Returns a variable's value, without counting it as applied.
    fn get(&self, name: &str) -> Option<&str> {
        self.remaining.get(name).map(String::as_str)
    }

    /// Returns a variable's value, and counts it as applied.
    fn take(&mut self, name: &str) -> Option<String> {
        let (name, value) = self.remaining.remove_entry(name)?;
        self.applied.push(name);
        Some(value)
    }

    /// auto-setup's script treats every value but `true` as false.
    fn take_is_true(&mut self, name: &str) -> bool {
        self.take(name).is_some_and(|value| value == "true")
    }

    fn take_path(&mut self, name: &str) -> Option<PathBuf> {
        self.take(name).map(|path| Path::new(HOME).join(path))
    }

    fn take_port(&mut self, name: &str) -> anyhow::Result<Option<u16>> {
        let Some(text) = self.take(name) else {
            return Ok(None);
        };
        let port = text.parse::<u16>();
        port.map(Some).with_context(|| format!("{name} {text:?} is not a port"))
    }
}
