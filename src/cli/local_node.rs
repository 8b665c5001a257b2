//! How commands find the node on their own machine or in their own container.
//!
//! # Contract
//! `bristlecone start` describes its node in the file `local.toml` of the data directory. The file has paths, and no
//! secrets. A command reads it from `BRISTLECONE_DATA_DIR`, or else from the data directory of the image and the
//! package, and uses it only for what the command's own flags leave open.

use std::fs::File;
use std::io::read_to_string;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, ensure};
use bristlecone_base::listen::host_of;
use bristlecone_base::platform::host_name;
use bristlecone_node::server::container::PACKAGED_DATA_DIR;
use bristlecone_node::server::settings::Settings;
use bristlecone_node::{NodeConfig, PeerTlsOptions};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use crate::cert::secrets_dir::CA_FILE;
use crate::cert::write::replace_generated;

const FILE: &str = "local.toml";

/// The contents of `local.toml`. All paths are absolute.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct LocalNode {
    /// Where processes on this machine reach the API.
    pub address: SocketAddr,
    /// Where other nodes reach this node.
    pub internal_address: String,
    /// The node's names, apart from those of the loopback addresses.
    pub hosts: Vec<String>,
    pub tls: LocalTls,
    pub uses_node_tls: bool,
    /// The join token was given as text, so it is in no file.
    pub has_inline_token: bool,
    pub admin_key_file: Option<PathBuf>,
    /// The settings that were given to the node, except for secrets.
    pub settings: Table,
    /// The user and group that own `local.toml`.
    #[serde(skip)]
    owner: (u32, u32),
}

/// How the API port is protected.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LocalTls {
    Off,
    /// The node has issued its certificate with the CA in this file.
    OwnCa(PathBuf),
    /// The operator has supplied the certificate, so its CA and its names are unknown.
    External,
}

impl LocalNode {
    /// Describes the node that is about to start with `config`, which was built from `settings`.
    ///
    /// # Errors
    /// The working directory is gone, or a path is not UTF-8.
    pub fn new(settings: &Settings, config: &NodeConfig) -> anyhow::Result<Self> {
        let tls = match settings.secrets_plan() {
            Some(plan) if plan.certificate.is_some() => LocalTls::OwnCa(path::absolute(plan.dir.join(CA_FILE))?),
            Some(_) | None if config.tls.is_some() => LocalTls::External,
            Some(_) | None => LocalTls::Off,
        };

        let mut address = config.listen;
        if address.ip().is_unspecified() {
            address.set_ip(match address {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }

        let mut table = Table::try_from(settings)?;
        for (key, value) in &mut table {
            if let Value::String(text) = value
                && is_path(key)
            {
                *value = Value::try_from(path::absolute(&*text)?)?;
            }
        }
        let internal_address = match config.internal_advertise.as_str() {
            "" => config.internal_listen.to_string(),
            advertised => advertised.to_string(),
        };
        Ok(Self {
            address,
            internal_address,
            hosts: hosts(settings, config),
            tls,
            uses_node_tls: config.has_peer_tls(),
            has_inline_token: matches!(config.peer_tls, Some(PeerTlsOptions::JoinToken(_))),
            admin_key_file: config.auth.admin_key_file.as_deref().map(path::absolute).transpose()?,
            settings: table,
            owner: (0, 0),
        })
    }

    /// Writes the description. The caller holds the directory's lock.
    ///
    /// # Errors
    /// The file cannot be written, or another program's file has its name.
    pub fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        replace_generated(&data_dir.join(FILE), &toml::to_string(self)?)
    }

    /// Reads the description of the node that last started in `data_dir`.
    ///
    /// # Errors
    /// No node has started there, or this user may not read its files.
    pub fn load(data_dir: &Path) -> anyhow::Result<Self> {
        let path = data_dir.join(FILE);
        let read = || -> anyhow::Result<Self> {
            let file = File::open(&path)?;
            let metadata = file.metadata()?;
            Ok(Self {
                owner: (metadata.uid(), metadata.gid()),
                ..toml::from_str(&read_to_string(file)?)?
            })
        };
        read().with_context(|| {
            format!(
                "cannot read {}; run this command where the node runs, as root or as the node's user, and pass \
                 --data-dir if the node has another",
                path.display()
            )
        })
    }

    /// Returns the node of this machine, if there is one that this user may inspect.
    pub fn find() -> Option<Self> {
        let given = std::env::var_os("BRISTLECONE_DATA_DIR").filter(|dir| !dir.is_empty());
        Self::load(Path::new(&given.unwrap_or_else(|| PACKAGED_DATA_DIR.into()))).ok()
    }

    /// Returns whether `address`, as `HOST:PORT`, names this node.
    pub fn is_at(&self, address: &str) -> bool {
        let Some(host) = address.strip_suffix(&format!(":{}", self.address.port())) else {
            return false;
        };
        ["localhost", "127.0.0.1", "[::1]"].contains(&host) || self.hosts.iter().any(|name| name == host)
    }

    /// Returns a setting whose value is text, by its key in a configuration file.
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key)?.as_str()
    }

    /// Returns the text of the node's admin key file, if it has one.
    ///
    /// # Errors
    /// The file cannot be read, or does not belong to the node's user or group.
    pub fn admin_keys(&self) -> anyhow::Result<Option<String>> {
        let Some(path) = &self.admin_key_file else {
            return Ok(None);
        };
        let text = self
            .read_secret(path)
            .context("pass --api-key, because the node's admin key is unusable")?;
        Ok(Some(text))
    }

    /// Reads a file that the description names. The node's user can edit `local.toml`, and must not get root to
    /// disclose a file that this user cannot read.
    ///
    /// # Errors
    /// The file cannot be read, or does not belong to the node's user or group.
    pub fn read_secret(&self, path: &Path) -> anyhow::Result<String> {
        let read = || -> anyhow::Result<String> {
            // Opening a pipe would block.
            ensure!(path.metadata()?.is_file(), "it is not a file");
            let file = File::open(path)?;
            let metadata = file.metadata()?;
            let (user, group) = self.owner;
            let is_shared = metadata.mode() & 0o004 != 0 || (metadata.gid() == group && metadata.mode() & 0o040 != 0);
            ensure!(metadata.uid() == user || is_shared, "it does not belong to the node");
            Ok(read_to_string(file)?)
        };
        read().with_context(|| format!("cannot read {}", path.display()))
    }
}

/// Returns the names by which clients may call a node, apart from those of the loopback addresses.
pub(crate) fn hosts(settings: &Settings, config: &NodeConfig) -> Vec<String> {
    let mut hosts = settings.secrets_plan().map_or_else(Vec::new, |plan| plan.hosts);
    hosts.extend(host_of(&config.advertise).map(str::to_string));
    hosts.extend(host_name());
    if !config.listen.ip().is_unspecified() {
        hosts.push(config.listen.ip().to_string());
    }
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// Returns whether the setting with this key names a file or a directory.
pub(crate) fn is_path(key: &str) -> bool {
    let suffixes = ["-file", "-dir", "-config", "-cert", "-key", "-ca"];
    key == "audit-log" || suffixes.iter().any(|suffix| key.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Args;

    use super::*;

    #[test]
    fn the_paths_are_the_flags_that_take_a_file_or_a_directory() {
        for flag in Settings::augment_args(clap::Command::new("start")).get_arguments() {
            let key = flag.get_long().unwrap();
            let value = flag.get_value_names().unwrap()[0].as_str();
            assert_eq!(is_path(key), ["FILE", "DIR"].contains(&value), "{key}");
        }
    }

    #[test]
    fn the_file_has_no_secret_and_replaces_only_itself() {
        let secret = "s".repeat(40);
        let text = format!("data-dir = 'd'\nsecrets-dir = 's'\njoin-token = '{secret}'\nshared-secrets = '{secret}'");
        let settings: Settings = toml::from_str(&text).unwrap();
        let node = LocalNode::new(&settings, &settings.clone().into_config().unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);

        node.save(dir.path()).unwrap();
        node.save(dir.path()).unwrap();
        assert!(!fs::read_to_string(&path).unwrap().contains(&secret));
        let loaded = LocalNode::load(dir.path()).unwrap();
        assert!(loaded.is_at("localhost:7233") && !loaded.is_at("localhost:7333") && !loaded.is_at("far:7233"));

        fs::write(&path, "mine").unwrap();
        assert!(node.save(dir.path()).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
    }
}
