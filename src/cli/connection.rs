//! The flags with which every client command connects and authenticates.
//!
//! # Contract
//! Flags, environment variables and profiles have the same names and meaning as in the Temporal CLI. Flags override the
//! environment, and the environment overrides the profile. An API key or any TLS setting turns TLS on, unless it is
//! explicitly turned off. Without a profile, the default address is that of the node on the command's own machine
//! (`local_node.rs`). A command that calls that node without TLS settings also uses its CA and its admin key.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use bristlecone_base::tls::client::{ApiKey, ClientTls, Connector, Flags, Trust};
use bristlecone_base::tls::pem::{self, Pem};
use bristlecone_base::tls::reload::Files;
use bristlecone_base::tls::{Purpose, unix_now};
use clap::builder::BoolishValueParser;
use serde::Deserialize;

use crate::local_node::{LocalNode, LocalTls};

const ADDRESS_DEFAULT: &str = "127.0.0.1:7233";
/// The heading of these flags in the help.
pub(crate) const HEADING: &str = "Connection";

/// The connection flags that exclude each other, in the form of [`bristlecone_node::server::settings::ALTERNATIVES`].
pub(super) const ALTERNATIVES: &[(&[&str], &[&str])] = &[
    (&["api_key"], &["api_key_file"]),
    (&["tls_ca_path"], &["tls_ca_data"]),
    (&["tls_cert_path"], &["tls_cert_data"]),
    (&["tls_key_path"], &["tls_key_data"]),
    (&["tls_disable_host_verification=true"], &["tls_ca_path", "tls_ca_data"]),
    (
        &["tls=false"],
        &[
            "tls_ca_path",
            "tls_ca_data",
            "tls_cert_path",
            "tls_cert_data",
            "tls_key_path",
            "tls_key_data",
        ],
    ),
    (
        &["tls=false"],
        &["tls_server_name", "tls_disable_host_verification=true"],
    ),
];

/// The credentials and TLS settings of a client command.
#[derive(Clone, Default, clap::Args)]
pub(super) struct ConnectionFlags {
    /// API key or JWT to authenticate with.
    #[arg(long, env = "TEMPORAL_API_KEY", hide_env_values = true, value_name = "KEY", help_heading = HEADING)]
    api_key: Option<String>,
    /// File whose first key is used as --api-key, such as a node's --admin-key-file.
    #[arg(long, env = "BRISTLECONE_API_KEY_FILE", value_name = "FILE", help_heading = HEADING)]
    api_key_file: Option<PathBuf>,
    /// Connect with TLS [default: true if an API key or any other TLS setting is given].
    #[arg(
        long,
        env = "TEMPORAL_TLS",
        num_args = 0..=1,
        default_missing_value = "true",
        require_equals = true,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL",
        help_heading = HEADING
    )]
    tls: Option<bool>,
    /// PEM file with the CAs that the server's certificate must chain to [default: the system's CAs].
    #[arg(long, env = "TEMPORAL_TLS_SERVER_CA_CERT_PATH", value_name = "FILE", help_heading = HEADING)]
    tls_ca_path: Option<PathBuf>,
    #[arg(
        long,
        env = "TEMPORAL_TLS_SERVER_CA_CERT_DATA",
        allow_hyphen_values = true,
        hide = true,
        help_heading = HEADING
    )]
    tls_ca_data: Option<String>,
    /// PEM file with the client certificate.
    #[arg(long, env = "TEMPORAL_TLS_CLIENT_CERT_PATH", value_name = "FILE", help_heading = HEADING)]
    tls_cert_path: Option<PathBuf>,
    #[arg(
        long,
        env = "TEMPORAL_TLS_CLIENT_CERT_DATA",
        allow_hyphen_values = true,
        hide = true,
        help_heading = HEADING
    )]
    tls_cert_data: Option<String>,
    /// PEM file with the client certificate's key. Each --tls-*-path flag has a --tls-*-data variant for PEM text.
    #[arg(long, env = "TEMPORAL_TLS_CLIENT_KEY_PATH", hide_env_values = true)]
    #[arg(value_name = "FILE", help_heading = HEADING)]
    tls_key_path: Option<PathBuf>,
    #[arg(
        long,
        env = "TEMPORAL_TLS_CLIENT_KEY_DATA",
        hide_env_values = true,
        allow_hyphen_values = true,
        hide = true,
        help_heading = HEADING
    )]
    tls_key_data: Option<String>,
    /// Name that the server's certificate must have [default: the host of the address].
    #[arg(long, env = "TEMPORAL_TLS_SERVER_NAME", value_name = "NAME", help_heading = HEADING)]
    tls_server_name: Option<String>,
    /// Accept any server certificate. Anyone on the network can then impersonate the server.
    #[arg(
        long,
        env = "TEMPORAL_TLS_DISABLE_HOST_VERIFICATION",
        num_args = 0..=1,
        default_missing_value = "true",
        require_equals = true,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL",
        help_heading = HEADING
    )]
    tls_disable_host_verification: Option<bool>,
    /// Temporal CLI configuration file [default: temporalio/temporal.toml in the user's configuration directory].
    #[arg(long, env = "TEMPORAL_CONFIG_FILE", value_name = "FILE", help_heading = HEADING)]
    config_file: Option<PathBuf>,
    /// Profile to use from the Temporal CLI configuration file [default: default].
    #[arg(long, env = "TEMPORAL_PROFILE", value_name = "NAME", help_heading = HEADING)]
    profile: Option<String>,
}

/// Where and how to connect.
#[derive(Debug)]
pub(super) struct Connection {
    /// At least one `HOST:PORT`.
    pub addresses: Vec<String>,
    /// The profile's namespace.
    pub namespace: Option<String>,
    pub connector: Connector,
}

/// The Temporal CLI's configuration file. Keys that we have no use for are ignored.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigFile {
    profile: BTreeMap<String, Profile>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Profile {
    address: Option<String>,
    namespace: Option<String>,
    api_key: Option<String>,
    tls: Option<ProfileTls>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ProfileTls {
    disabled: bool,
    server_ca_cert_path: Option<PathBuf>,
    server_ca_cert_data: Option<String>,
    client_cert_path: Option<PathBuf>,
    client_cert_data: Option<String>,
    client_key_path: Option<PathBuf>,
    client_key_data: Option<String>,
    server_name: Option<String>,
    disable_host_verification: Option<bool>,
}

/// PEM text that is given by a pair of flags, `--tls-NAME-path` and `--tls-NAME-data`.
struct PemSetting {
    name: &'static str,
    path: Option<PathBuf>,
    data: Option<String>,
}

impl ConnectionFlags {
    /// Combines the flags with the profile, and loads the certificates. `addresses` override the profile's address.
    ///
    /// # Errors
    /// The profile is missing or invalid, or a certificate or key cannot be used.
    pub(super) fn resolve(&self, addresses: &[String]) -> anyhow::Result<Connection> {
        let mut addresses: Vec<String> = addresses
            .iter()
            .filter(|address| !address.is_empty())
            .cloned()
            .collect();
        let profile = match self.read_profile()? {
            Some(profile) => profile,
            None => self.local_profile(&addresses)?,
        };
        if addresses.is_empty() {
            addresses.push(profile.address.unwrap_or_else(|| ADDRESS_DEFAULT.to_string()));
        }
        let api_key = self.given_api_key()?.or(profile.api_key).filter(|key| !key.is_empty());
        let connector = Connector {
            tls: self.client_tls(profile.tls, api_key.is_some())?,
            api_key: api_key
                .as_deref()
                .map(|key| ApiKey::new(key, Flags::Cluster))
                .transpose()?
                .unwrap_or_default(),
            flags: Flags::Cluster,
        };
        Ok(Connection {
            addresses,
            namespace: profile.namespace,
            connector,
        })
    }

    /// Returns the address of the node on this machine, and how to probe it. A probe sends no key, so it need not know
    /// the node's CA.
    ///
    /// # Errors
    /// A certificate or key cannot be used.
    pub(super) fn resolve_probe(&self) -> anyhow::Result<(String, Connector)> {
        let node = LocalNode::find();
        let tls = node.as_ref().map(|node| ProfileTls {
            disabled: matches!(node.tls, LocalTls::Off),
            disable_host_verification: Some(true),
            ..ProfileTls::default()
        });
        let connector = Connector {
            tls: self.client_tls(tls, false)?,
            ..Connector::default()
        };
        let address = node.map_or_else(|| ADDRESS_DEFAULT.to_string(), |node| node.address.to_string());
        Ok((address, connector))
    }

    /// Returns a profile for the node on this machine, or an empty one if `addresses` name another server.
    fn local_profile(&self, addresses: &[String]) -> anyhow::Result<Profile> {
        let Some(node) = LocalNode::find() else {
            return Ok(Profile::default());
        };
        if !addresses.iter().all(|address| node.is_at(address)) {
            return Ok(Profile::default());
        }

        let mut profile = Profile {
            address: Some(node.address.to_string()),
            ..Profile::default()
        };
        // The admin key is sent only to a server that the node's own CA vouches for, or to a node without TLS.
        if self.has_tls_setting() {
            return Ok(profile);
        }
        let tls = match &node.tls {
            LocalTls::Off => ProfileTls {
                disabled: true,
                ..ProfileTls::default()
            },
            LocalTls::OwnCa(path) => ProfileTls {
                server_ca_cert_path: Some(path.clone()),
                ..ProfileTls::default()
            },
            LocalTls::External => return Ok(profile),
        };
        profile.tls = Some(tls);
        if self.api_key.is_none() && self.api_key_file.is_none() {
            profile.api_key = node.admin_keys()?.as_deref().and_then(first_key);
        }
        Ok(profile)
    }

    fn has_tls_setting(&self) -> bool {
        let paths = [&self.tls_ca_path, &self.tls_cert_path];
        let texts = [&self.tls_ca_data, &self.tls_cert_data, &self.tls_server_name];
        self.tls.is_some()
            || self.tls_disable_host_verification.is_some()
            || paths.iter().any(|path| path.is_some())
            || texts.iter().any(|text| text.is_some())
    }

    fn given_api_key(&self) -> anyhow::Result<Option<String>> {
        let Some(path) = &self.api_key_file else {
            return Ok(self.api_key.clone());
        };
        if self.api_key.is_some() {
            bail!("--api-key (TEMPORAL_API_KEY) and --api-key-file (BRISTLECONE_API_KEY_FILE) cannot be used together");
        }
        read_api_key(path).map(Some)
    }

    fn read_profile(&self) -> anyhow::Result<Option<Profile>> {
        let path = self
            .config_file
            .clone()
            .or_else(|| default_config_file().filter(|path| path.is_file()));
        let mut file = path.as_deref().map(read_config_file).transpose()?.unwrap_or_default();
        let Some(name) = &self.profile else {
            return Ok(file.profile.remove("default"));
        };
        file.profile.remove(name).map(Some).with_context(|| match &path {
            Some(path) => format!("--profile {name} is not in {}", path.display()),
            None => format!("--profile {name} needs a configuration file; pass --config-file"),
        })
    }

    fn client_tls(&self, profile: Option<ProfileTls>, has_api_key: bool) -> anyhow::Result<Option<ClientTls>> {
        let is_enabled = self.tls.or(profile.as_ref().map(|tls| !tls.disabled));
        let profile = profile.unwrap_or_default();
        let ca = PemSetting {
            name: "ca",
            path: self.tls_ca_path.clone(),
            data: self.tls_ca_data.clone(),
        }
        .or(profile.server_ca_cert_path, profile.server_ca_cert_data);
        let cert = PemSetting {
            name: "cert",
            path: self.tls_cert_path.clone(),
            data: self.tls_cert_data.clone(),
        }
        .or(profile.client_cert_path, profile.client_cert_data);
        let key = PemSetting {
            name: "key",
            path: self.tls_key_path.clone(),
            data: self.tls_key_data.clone(),
        }
        .or(profile.client_key_path, profile.client_key_data);
        let server_name = self.tls_server_name.clone().or(profile.server_name);
        let is_unverified = self.tls_disable_host_verification.or(profile.disable_host_verification) == Some(true);
        let has_setting = [&ca, &cert, &key].into_iter().any(PemSetting::is_set) || server_name.is_some();
        if !is_enabled.unwrap_or(has_api_key || has_setting || is_unverified) {
            return Ok(None);
        }
        let files = Files::read(
            [&ca, &cert, &key]
                .into_iter()
                .filter_map(|setting| setting.path.as_ref()),
        )?;
        let trust = match ca.pem(&files)? {
            _ if is_unverified => Trust::Unverified,
            Some(ca) => Trust::Only(ca.authorities(unix_now())?),
            None => Trust::System,
        };
        let identity = match (cert.pem(&files)?, key.pem(&files)?) {
            (Some(cert), Some(key)) => Some(pem::certified_key(&cert, &key, Purpose::Client, unix_now())?),
            (None, None) => None,
            _ => bail!("a client certificate needs both --tls-cert-path and --tls-key-path, or their -data variants"),
        };
        ClientTls::new(trust, identity, server_name.as_deref(), Flags::Cluster).map(Some)
    }
}

impl fmt::Debug for ConnectionFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionFlags").finish_non_exhaustive()
    }
}

impl PemSetting {
    fn is_set(&self) -> bool {
        self.path.is_some() || self.data.is_some()
    }

    fn or(self, path: Option<PathBuf>, data: Option<String>) -> Self {
        if self.is_set() {
            self
        } else {
            Self { path, data, ..self }
        }
    }

    fn pem<'a>(&'a self, files: &'a Files) -> anyhow::Result<Option<Pem<'a>>> {
        let name = self.name;
        match (&self.path, &self.data) {
            (Some(_), Some(_)) => bail!(
                "--tls-{name}-path and --tls-{name}-data (or the same settings in the profile) cannot be used together"
            ),
            (Some(path), None) => Ok(Some(files.pem(path))),
            (None, data) => Ok(data
                .as_ref()
                .map(|data| Pem::new(format_args!("--tls-{name}-data"), data))),
        }
    }
}

/// Returns the first key in a file, in which blank lines and comments are ignored.
///
/// # Errors
/// The file cannot be read, or has no key.
pub(super) fn read_api_key(path: &Path) -> anyhow::Result<String> {
    let text =
        bristlecone_base::config_file::read_file(path).with_context(|| format!("cannot read {}", path.display()))?;
    first_key(&text).with_context(|| format!("{} contains no key", path.display()))
}

fn first_key(text: &str) -> Option<String> {
    let mut lines = text.lines().map(str::trim);
    let key = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    key.map(str::to_string)
}

fn read_config_file(path: &Path) -> anyhow::Result<ConfigFile> {
    let text =
        bristlecone_base::config_file::read_file(path).with_context(|| format!("cannot read {}", path.display()))?;
    // The parser's own error text quotes the line, which may hold an API key. So report only the line's number.
    toml::from_str(&text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let line = text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
        anyhow!("{}:{line} is not valid: {}", path.display(), error.message())
    })
}

/// Returns where the Temporal CLI keeps its profiles.
fn default_config_file() -> Option<PathBuf> {
    let directory = if cfg!(target_os = "macos") {
        std::env::home_dir()?.join("Library/Application Support")
    } else {
        let given = std::env::var_os("XDG_CONFIG_HOME").filter(|directory| !directory.is_empty());
        given
            .map(PathBuf::from)
            .or_else(|| Some(std::env::home_dir()?.join(".config")))?
    };
    Some(directory.join("temporalio/temporal.toml"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_supply_what_the_flags_leave_unset() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = "[profile.default]\naddress = 'a:1'\n[profile.prod]\naddress = 'b:2'\napi_key = 'canary'\n\
                    [profile.plain]\napi_key = 'canary'\ntls.disabled = true";
        std::fs::write(&file, text).expect("written");
        let flags = |profile: Option<&str>, tls| ConnectionFlags {
            config_file: Some(file.path().into()),
            profile: profile.map(str::to_string),
            tls,
            ..ConnectionFlags::default()
        };
        let resolved = |profile, tls, addresses: &[String]| {
            let connection = flags(profile, tls).resolve(addresses).expect("valid");
            assert!(!format!("{connection:?}").contains("canary"));
            (connection.addresses.join(","), connection.connector.tls.is_some())
        };
        assert_eq!(resolved(None, None, &[]), ("a:1".into(), false));
        assert_eq!(resolved(Some("prod"), None, &[]), ("b:2".into(), true));
        assert_eq!(
            resolved(Some("prod"), Some(false), &["c:3".into()]),
            ("c:3".into(), false)
        );
        assert_eq!(resolved(Some("plain"), None, &[]), (ADDRESS_DEFAULT.into(), false));
        assert!(flags(Some("missing"), None).resolve(&[]).is_err());

        std::fs::write(&file, "[profile.default]\napi_key = canary").expect("written");
        let error = format!("{:#}", flags(None, None).resolve(&[]).expect_err("not TOML"));
        assert!(
            error.contains(":2 is not valid") && !error.contains("canary"),
            "{error}"
        );
    }
}
