//! `bristlecone cluster invite`: prints the settings with which a new node joins the cluster of the local node.
//!
//! The output is a file of environment variables, which both systemd and Compose read.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use bristlecone_base::listen::{host_of, own_host};
use bristlecone_base::platform::host_name;
use bristlecone_node::server::container::PACKAGED_DATA_DIR;
use bristlecone_objects::{BlobUri, Scheme};
use serde_json::json;
use toml::Value;

use super::Output;
use crate::Outcome;
use crate::cert::secrets_dir;
use crate::local_node::{LocalNode, is_path};
use crate::output::{self, print_json, print_line};

/// The settings that describe one node, or how its cluster was created. A new node gets all others.
const OWN_SETTINGS: [&str; 16] = [
    "advertise",
    "audit-log",
    "bootstrap",
    "bootstrap-expect",
    "container",
    "data-dir",
    "internal-advertise",
    "join",
    "locality",
    "memory-limit",
    "namespaces",
    "node-name",
    "replication-factor",
    "standby-of",
    "test-shards",
    "ui-ip",
];
/// Docker and Podman name a container's host after this many digits of its id.
const CONTAINER_ID_DIGITS: usize = 12;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Data directory of the node on this machine.
    #[arg(long, env = "BRISTLECONE_DATA_DIR", default_value = PACKAGED_DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// The settings of a new node by their keys, and what else the operator must do.
#[derive(Debug, Default)]
struct Invitation {
    settings: BTreeMap<String, String>,
    notes: Vec<String>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Outcome> {
    let node = LocalNode::load(&args.data_dir)?;
    let mut invitation = Invitation::new(&node)?;
    if let Some(dir) = node.setting("secrets-dir") {
        let secrets = secrets_dir::pack(Path::new(dir), |path| node.read_secret(path))?;
        invitation.settings.insert("shared-secrets".to_string(), secrets);
        output::note("These settings give full access to the cluster, so keep them secret.");
    }

    let mut variables = BTreeMap::new();
    for (key, value) in invitation.settings {
        variables.insert(format!("BRISTLECONE_{}", key.to_uppercase().replace('-', "_")), value);
    }
    match args.output {
        Output::Json => print_json(&json!(variables)),
        Output::Table => {
            let lines: anyhow::Result<Vec<String>> = variables.iter().map(|(name, value)| line(name, value)).collect();
            print_line(lines?.join("\n"));
        }
    }
    invitation.notes.iter().for_each(output::warn);
    Ok(Outcome::Done)
}

impl Invitation {
    fn new(node: &LocalNode) -> anyhow::Result<Self> {
        let mut invitation = Self::default();
        invitation.check_seed(node)?;
        for (key, value) in &node.settings {
            if !OWN_SETTINGS.contains(&key.as_str()) {
                invitation.share(key, text_of(value));
            }
        }

        let mut seeds = vec![node.internal_address.clone()];
        for seed in node
            .settings
            .get("join")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
        {
            let seed = text_of(seed);
            if !seeds.contains(&seed) {
                seeds.push(seed);
            }
        }
        invitation.settings.insert("join".to_string(), seeds.join(","));
        // This overrides the package's configuration file.
        invitation.settings.insert("bootstrap".to_string(), "false".to_string());

        if node.has_inline_token {
            let note = "also set BRISTLECONE_JOIN_TOKEN, to the output of `bristlecone cluster token create`";
            invitation.notes.push(note.to_string());
        }
        if node.settings.contains_key("locality") {
            let note = "also set BRISTLECONE_LOCALITY, to where the new node runs";
            invitation.notes.push(note.to_string());
        }
        Ok(invitation)
    }

    /// Gives the new node one of this node's settings.
    fn share(&mut self, key: &str, mut value: String) {
        match key {
            "listen" | "internal-listen" if !is_loopback(&value) => value = on_all_interfaces(&value),
            "backup-to" | "archival-uri" => self.notes.push(advice_on_store(&value)),
            "secrets-dir" => {}
            _ if is_path(key) => self
                .notes
                .push(format!("copy {value} to the same path on the new node")),
            _ => {}
        }
        self.settings.insert(key.to_string(), value);
    }

    /// Checks that other nodes can find this node, also after it has restarted.
    fn check_seed(&mut self, node: &LocalNode) -> anyhow::Result<()> {
        let address = &node.internal_address;
        let host = host_of(address).with_context(|| format!("{address:?} is not HOST:PORT"))?;
        if is_loopback(address) {
            let problem = format!("other machines cannot reach this node at {address}");
            ensure!(
                node.uses_node_tls,
                "{problem}; first restart it with --listen 0.0.0.0:7233 and --secrets-dir. A node on the same machine \
                 needs only --join {address}"
            );
            self.notes
                .push(format!("{problem}; give each new node its own --listen port"));
        }

        let is_container_id = host.len() == CONTAINER_ID_DIGITS && host.chars().all(|c| c.is_ascii_hexdigit());
        // A node whose container id is a number advertises the container's IP address instead.
        let is_chosen = node.setting("advertise").is_some() || node.setting("internal-advertise").is_some();
        let is_container_address = !is_chosen && host_name().is_none() && own_host().as_deref() == Some(host);
        ensure!(
            !is_container_id && !is_container_address,
            "this node's address is {address}, which changes with its container, so other nodes would lose it; first \
             give the container a lasting name, with `hostname:` or BRISTLECONE_ADVERTISE"
        );
        Ok(())
    }
}

fn is_loopback(address: &str) -> bool {
    let parsed = address.parse::<SocketAddr>();
    parsed.is_ok_and(|address| address.ip().is_loopback()) || address.starts_with("localhost:")
}

/// Replaces the host of a listen address, which belongs to this machine, with a wildcard.
fn on_all_interfaces(address: &str) -> String {
    let port = address.rsplit(':').next().unwrap_or(address);
    if address.starts_with('[') {
        format!("[{}]:{port}", Ipv6Addr::UNSPECIFIED)
    } else {
        format!("{}:{port}", Ipv4Addr::UNSPECIFIED)
    }
}

fn advice_on_store(location: &str) -> String {
    if location
        .parse::<BlobUri>()
        .is_ok_and(|uri| uri.scheme() != Scheme::File)
    {
        format!("give the new node the credentials for {location}")
    } else {
        format!("mount {location} on the new node too, or else only this node can write there")
    }
}

/// Returns a setting's value as its environment variable has it.
fn text_of(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text_of).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Formats a variable so that systemd, Compose and a shell read the same value.
fn line(name: &str, value: &str) -> anyhow::Result<String> {
    if value
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/:._-,=@+".contains(c))
    {
        return Ok(format!("{name}={value}"));
    }
    ensure!(
        !value.contains(['\'', '\n']),
        "the value of {name} cannot be written to a file of variables; use --output json"
    );
    Ok(format!("{name}='{value}'"))
}

#[cfg(test)]
mod tests {
    use bristlecone_node::server::settings::Settings;

    use super::*;

    fn invite(file: &str) -> anyhow::Result<Invitation> {
        let settings: Settings = toml::from_str(&format!("data-dir = '/d'\nbootstrap = true\n{file}"))?;
        Invitation::new(&LocalNode::new(&settings, &settings.clone().into_config()?)?)
    }

    #[test]
    fn a_new_node_gets_the_shared_settings_and_none_of_this_nodes_own() {
        let file = "listen = '10.0.0.1:7233'\nnode-name = 'first'\ninsecure = true\nauth-config = '/auth.toml'\n\
                    tls-dir = '/certs'\ntls-min-version = '1.2'\nset = ['limit.blobSize.error=1000']";
        let invitation = invite(file).unwrap();
        let lines: Vec<String> = (invitation.settings.iter())
            .map(|(key, value)| line(key, value).unwrap())
            .collect();
        assert_eq!(
            lines,
            [
                "auth-config=/auth.toml",
                "bootstrap=false",
                "insecure=true",
                "join=10.0.0.1:7234",
                "listen=0.0.0.0:7233",
                "set=limit.blobSize.error=1000",
                "tls-dir=/certs",
                "tls-min-version=1.2",
            ]
        );
        assert_eq!(invitation.notes.len(), 2, "{:?}", invitation.notes);
        assert_eq!(line("A", r#"k={"a": "$b"}"#).unwrap(), r#"A='k={"a": "$b"}'"#);
    }

    #[test]
    fn a_token_that_is_not_in_the_secrets_directory_is_asked_for() {
        let secured = "listen = '10.0.0.1:7233'\nsecrets-dir = '/secrets'";
        assert!(invite(secured).unwrap().notes.is_empty());

        let token = "0123456789abcdefghijklmnopqrstuvwxyzABCD";
        let notes = invite(&format!("{secured}\njoin-token = '{token}'")).unwrap().notes;
        assert!(notes.concat().contains("BRISTLECONE_JOIN_TOKEN"), "{notes:?}");
    }

    #[test]
    fn a_node_that_others_cannot_find_invites_nobody() {
        let in_container = "listen = '0.0.0.0:7233'\ninsecure = true\nadvertise = '3f2a9c1b7d4e:7233'";
        for (file, expected) in [
            ("", "cannot reach this node"),
            (in_container, "changes with its container"),
        ] {
            let error = invite(file).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
