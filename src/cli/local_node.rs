//! How commands find the node on their own machine or in their own container.
//!
//! # Contract
//! `bristlecone start` describes its node in the file `local.toml` of the data directory. The file has paths, and no
//! secrets. A command reads it from `BRISTLECONE_DATA_DIR`, or else from the data directory of the image and the
//! package, and uses it only for what the command's own flags leave open. The next start reads it too, so that
//! a forgotten flag cannot admit anonymous callers.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, read_to_string};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, ensure};
use bristlecone_base::listen::host_of;
use bristlecone_base::platform::host_name;
use bristlecone_base::tls::ClientAuth;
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
    /// What [`check_protections_kept`] requires of the next start.
    protections: Vec<Protection>,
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
        let mut protections = Protection::ALL.to_vec();
        protections.retain(|protection| protection.is_on(config));
        Ok(Self {
            address,
            internal_address,
            hosts: hosts(settings, config),
            tls,
            uses_node_tls: config.has_peer_tls(),
            has_inline_token: matches!(config.peer_tls, Some(PeerTlsOptions::JoinToken(_))),
            admin_key_file: config.auth.admin_key_file.as_deref().map(path::absolute).transpose()?,
            settings: table,
            protections,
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

/// Checks that `config` keeps the protections of the last `bristlecone start` in its data directory. A caller that has
/// `--insecure` may proceed despite an error.
///
/// A node may listen on loopback without any. It would then rejoin its secured cluster, and let every user of the
/// machine create an admin key that all nodes accept.
///
/// # Errors
/// A protection would be turned off, and the message names the settings that the previous start had. Or TLS or
/// authorization is off, and the previous start's description cannot be read.
pub(crate) fn check_protections_kept(config: &NodeConfig) -> anyhow::Result<()> {
    // Such a node admits no anonymous caller, whether or not it requires client certificates.
    if config.tls.is_some() && config.auth.is_enabled() {
        return Ok(());
    }
    let Some(data_dir) = &config.data_dir else {
        return Ok(());
    };
    let path = data_dir.join(FILE);
    let previous = PreviousStart::read(&path).with_context(|| {
        format!(
            "cannot read {}, which says whether this node last started with TLS and authorization. Run this command \
             as the node's user, with --secrets-dir or the other security settings of its cluster. If the cluster has \
             none, pass --insecure",
            path.display()
        )
    })?;

    let mut lost = Vec::new();
    let mut previous_flags = BTreeSet::new();
    for protection in &previous.protections {
        if !protection.is_on(config) {
            lost.push(protection.name());
            previous_flags.extend(previous.flags(protection.settings()));
        }
    }
    ensure!(
        lost.is_empty(),
        "this node last started with {}, which these settings would turn off. Run `bristlecone start` with its \
         previous settings, including {}. To open the cluster's data to everybody who can reach this node, pass \
         --insecure",
        lost.join(" and "),
        Vec::from_iter(previous_flags).join(" ")
    );
    Ok(())
}

/// A defense of the API port that a restart must not lose by accident.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Protection {
    Tls,
    Authorization,
    ClientCertificates,
}

impl Protection {
    const ALL: [Self; 3] = [Self::Tls, Self::Authorization, Self::ClientCertificates];

    fn is_on(self, config: &NodeConfig) -> bool {
        match self {
            Self::Tls => config.tls.is_some(),
            Self::Authorization => config.auth.is_enabled(),
            Self::ClientCertificates => config
                .tls
                .as_ref()
                .is_some_and(|tls| tls.client_ca.is_some() && tls.client_auth == ClientAuth::Required),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Tls => "TLS",
            Self::Authorization => "authorization",
            Self::ClientCertificates => "required client certificates",
        }
    }

    /// Returns the keys of the settings that turn it on.
    fn settings(self) -> &'static [&'static str] {
        match self {
            Self::Tls => &["secrets-dir", "tls-dir", "tls-cert", "tls-key"],
            Self::Authorization => &["secrets-dir", "admin-key-file", "auth-config"],
            Self::ClientCertificates => &["tls-client-ca", "tls-client-auth"],
        }
    }
}

/// The part of `local.toml` that the next start reads. It ignores the rest, which another version may have written.
#[derive(Default, Deserialize)]
struct PreviousStart {
    protections: Vec<Protection>,
    settings: Table,
}

impl PreviousStart {
    /// Reads the file. Before the first start there is none, which counts as a start without settings.
    fn read(path: &Path) -> anyhow::Result<Self> {
        match fs::read_to_string(path) {
            Ok(text) => Ok(toml::from_str(&text)?),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns those of the settings `keys` that the node was given, each as a flag with its value.
    fn flags(&self, keys: &[&str]) -> Vec<String> {
        let flag = |key: &&str| {
            let value = self.settings.get(*key)?.as_str()?;
            Some(format!("--{key} {value}"))
        };
        keys.iter().filter_map(flag).collect()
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
    use clap::Args;

    use super::*;

    fn parse(data_dir: &Path, text: &str) -> (Settings, NodeConfig) {
        let settings: Settings = toml::from_str(&format!("data-dir = '{}'\n{text}", data_dir.display())).unwrap();
        (settings.clone(), settings.into_config().unwrap())
    }

    #[test]
    fn the_paths_are_the_flags_that_take_a_file_or_a_directory() {
        for flag in Settings::augment_args(clap::Command::new("start")).get_arguments() {
            let key = flag.get_long().unwrap();
            let value = flag.get_value_names().unwrap()[0].as_str();
            assert_eq!(is_path(key), ["FILE", "DIR"].contains(&value), "{key}");
        }
    }

    #[test]
    fn a_restart_keeps_its_protections() {
        let dir = tempfile::tempdir().unwrap();
        let tls = "tls-cert = '/c'\ntls-key = '/k'";
        let mutual_tls = "tls-cert = '/c'\ntls-key = '/k'\ntls-client-ca = '/ca'\ntls-client-auth = 'required'";
        let cases = [
            ("", "", None),
            ("", "secrets-dir = '/s'", None),
            (mutual_tls, "secrets-dir = '/s'", None),
            (mutual_tls, mutual_tls, None),
            (
                mutual_tls,
                "tls-cert = '/c'\ntls-key = '/k'\ntls-client-ca = '/ca'",
                Some((
                    "required client certificates",
                    "--tls-client-auth required --tls-client-ca /ca",
                )),
            ),
            ("secrets-dir = '/s'", "tls-dir = '/t'\nauth-config = '/a'", None),
            (
                "secrets-dir = '/s'",
                "",
                Some(("TLS and authorization", "--secrets-dir /s")),
            ),
            ("secrets-dir = '/s'", tls, Some(("authorization", "--secrets-dir /s"))),
            (
                "secrets-dir = '/s'",
                "admin-key-file = '/a'",
                Some(("TLS", "--secrets-dir /s")),
            ),
            (tls, "", Some(("TLS", "--tls-cert /c --tls-key /k"))),
            (
                "admin-key-file = '/a'",
                "",
                Some(("authorization", "--admin-key-file /a")),
            ),
            ("auth-config = '/a'", "", Some(("authorization", "--auth-config /a"))),
        ];
        for (before, after, refusal) in cases {
            let (settings, config) = parse(dir.path(), before);
            LocalNode::new(&settings, &config).unwrap().save(dir.path()).unwrap();

            let checked = check_protections_kept(&parse(dir.path(), after).1);
            let Some((lost, flags)) = refusal else {
                checked.unwrap();
                continue;
            };
            let message = checked.expect_err(before).to_string();
            assert!(message.contains(&format!("started with {lost}, which")), "{message}");
            assert!(message.contains(&format!("including {flags}. ")), "{message}");
        }
    }

    #[test]
    fn an_unreadable_file_refuses_a_start_that_could_lose_a_protection() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let check = |text| check_protections_kept(&parse(dir.path(), text).1);
        let assert_refuses_unprotected = || {
            for text in ["", "admin-key-file = '/a'", "tls-cert = '/c'\ntls-key = '/k'"] {
                let message = check(text).expect_err(text).to_string();
                assert!(
                    message.starts_with(&format!("cannot read {}", path.display())),
                    "{message}"
                );
            }
            check("secrets-dir = '/s'").unwrap();
        };
        check("").unwrap();

        for contents in [&b""[..], b"\xff\0", b"[settings]\nsecrets-dir = '/"] {
            fs::write(&path, contents).unwrap();
            assert_refuses_unprotected();
        }

        fs::write(&path, "field-of-a-later-version = 1\nprotections = []\n[settings]").unwrap();
        check("").unwrap();

        // Root can read a file with any mode, but nobody can read a directory as a file.
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_refuses_unprotected();
    }

    #[test]
    fn no_truncation_of_the_file_hides_a_protection() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let (settings, config) = parse(dir.path(), "secrets-dir = '/s'");
        LocalNode::new(&settings, &config).unwrap().save(dir.path()).unwrap();
        let contents = fs::read(&path).unwrap();

        let (_, unprotected) = parse(dir.path(), "");
        for length in 0..contents.len() {
            fs::write(&path, &contents[..length]).unwrap();
            assert!(check_protections_kept(&unprotected).is_err(), "{length} bytes");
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
