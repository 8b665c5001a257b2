//! `bristlecone doctor --data-dir`: checks this machine for a node that has not been started yet, or that fails to
//! start.
//!
//! # Contract
//! Nothing here changes or locks the data directory, or binds the node's ports, so a node can run or start meanwhile.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow};
use bristlecone_base::tls::reload::Files;
use bristlecone_base::{permissions, platform};
use bristlecone_config::Severity;
use bristlecone_diagnostics::doctor::{self, Inspector, Profile};
use bristlecone_node::server::settings::Settings;
use bristlecone_node::{DataDir, NodeConfig, PeerTlsOptions};
use bristlecone_proto::FeatureLevels;
use bristlecone_proto::diagnostics::certificate::Purpose;
use bristlecone_proto::diagnostics::{Certificate, Measurements, Memory, OpenFiles};
use bristlecone_runtime::Tasks;
use bristlecone_storage::vfs::RealVfs;
use rustix::fs::{Access, access};

use super::node_checks;
use super::report::{Check, Status};
use crate::{config, environment};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The results for this machine.
#[derive(Debug)]
pub(super) struct Examined {
    pub checks: Vec<Check>,
    pub measurements: Measurements,
}

/// The flags and environment variables of `bristlecone start`.
#[derive(Debug, clap::Parser)]
struct StartFlags {
    #[command(flatten)]
    start: crate::start::Args,
}

/// Checks whether a node with the data directory `dir` and the other `flags` could run well here.
///
/// # Errors
/// `bristlecone start` does not have these flags.
pub(super) async fn examine(dir: &Path, flags: &[OsString]) -> anyhow::Result<Examined> {
    let argv = [&["bristlecone start".into(), "--data-dir".into(), dir.into()], flags].concat();
    let (StartFlags { start }, _) = environment::parse(&argv).map_err(|(error, _)| anyhow!("{error}"))?;
    let node = start.settings().and_then(Settings::into_config).ok();
    let supported = node
        .as_ref()
        .map_or(FeatureLevels::SUPPORTED, NodeConfig::feature_levels);
    let holder = platform::lock_holder(&dir.join("LOCK"));
    let mut checks = configuration(config::problems(start));
    checks.push(data_directory(dir, supported, holder));
    checks.push(
        node.as_ref()
            .map_or_else(|| needs_configuration("ports"), |node| ports(node, holder.is_some())),
    );
    checks.push(Check::skipped("clock", "no other clock to compare with"));
    let measurements = measure(dir, node.as_ref()).await;
    checks.extend(node_checks::of_stopped_node(&measurements));
    if node.is_none() {
        checks.extend(["memory", "security"].map(needs_configuration));
    }
    Ok(Examined { checks, measurements })
}

async fn measure(dir: &Path, node: Option<&NodeConfig>) -> Measurements {
    let only_disk = || Profile {
        log_dir: Some(dir.join("log")),
        ..Profile::default()
    };
    let measured = Inspector::new(
        node.map_or_else(only_disk, NodeConfig::profile),
        None,
        Tasks::threaded(),
    )
    .measure()
    .await;
    // A node would have the same limits as this command, but not the same usage, so report only the limits.
    Measurements {
        now: Some(SystemTime::now().into()),
        open_files: measured.open_files.map(|files| OpenFiles { used: None, ..files }),
        memory: node.and(measured.memory).map(|memory| Memory { resident: 0, ..memory }),
        protection: node.and(measured.protection),
        certificates: node.map_or_default(certificates),
        ..measured
    }
}

fn needs_configuration(name: &'static str) -> Check {
    Check::skipped(name, "the configuration is invalid")
}

fn configuration(problems: Vec<(Severity, String)>) -> Vec<Check> {
    let check = |measured| Check::new("configuration", measured, "valid");
    let of_problem = |(severity, text)| match severity {
        Severity::Error => Some(
            check("invalid")
                .raise(Status::Failed, "Correct the setting.")
                .with_error(text),
        ),
        Severity::Warning => Some(
            check("suspicious")
                .raise(Status::Warning, "Check the setting.")
                .with_error(text),
        ),
        Severity::Note => None,
    };
    let checks: Vec<_> = problems.into_iter().filter_map(of_problem).collect();
    if checks.is_empty() {
        vec![check("valid")]
    } else {
        checks
    }
}

fn data_directory(dir: &Path, supported: FeatureLevels, holder: Option<u32>) -> Check {
    let check = |measured: String| Check::new("data-directory", measured, "writable, and new or a node's");
    if let Err(error) = require_writable(dir) {
        let remedy =
            "Run this command as the node's user, and make that user the owner of the directory and its contents.";
        return check("not a writable directory".to_string())
            .raise(Status::Failed, remedy)
            .with_error(error);
    }
    let mut measured = match DataDir::existing(Arc::new(RealVfs), dir).inspect(supported) {
        Ok(Some(identity)) => format!("node {} at feature level {}", identity.node_id, identity.feature_level),
        Ok(None) => "no node yet".to_string(),
        Err(error) => {
            let remedy = "Check that this is the right directory, and that its volume is mounted; see \
                          docs/reference/durability.md.";
            return check("a node would refuse it".to_string())
                .raise(Status::Failed, remedy)
                .with_error(error);
        }
    };
    measured.extend(holder.map(|pid| format!("; in use by process {pid}")));
    check(measured).warn_if(
        holder.is_some(),
        "A second node cannot start here. Use --address to check the running node.",
    )
}

/// Fails unless this user may write the directory and the node's entries in it, or create it. Root may write
/// everything, so for root this checks that the directory's owner can use the entries.
fn require_writable(dir: &Path) -> anyhow::Result<()> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    anyhow::ensure!(existing.is_dir(), "{} is not a directory", existing.display());
    let entries = ["LOCK", "log", "log.mark", "state"].map(|name| dir.join(name));
    let belongs_to_root = |path: &&PathBuf| path.metadata().is_ok_and(|found| found.uid() == 0);
    if let Some(owner) = permissions::other_owner(dir)
        && let Some(path) = entries.iter().find(belongs_to_root)
    {
        anyhow::bail!(
            "{} belongs to root, but the data directory to {}; run `chown -R {owner} {}`",
            path.display(),
            permissions::describe_user(owner),
            dir.display()
        );
    }
    for path in entries
        .iter()
        .map(PathBuf::as_path)
        .filter(|path| path.exists())
        .chain([existing])
    {
        access(path, Access::WRITE_OK)
            .map_err(|error| permissions::explained(path, error.into()))
            .with_context(|| path.display().to_string())?;
    }
    Ok(())
}

fn ports(node: &NodeConfig, is_running: bool) -> Check {
    if is_running {
        return Check::skipped("ports", "the node is running");
    }
    let http = if node.is_http_optional { None } else { node.http_listen };
    let console = node.console.as_ref().map(|console| console.listen);
    let addresses = [
        Some(node.listen),
        Some(node.internal_listen),
        http,
        console,
        node.metrics_listen,
    ];
    let problems: Vec<String> = addresses.into_iter().flatten().filter_map(port_problem).collect();
    Check::new(
        "ports",
        if problems.is_empty() {
            "free".to_string()
        } else {
            problems.join("; ")
        },
        "local and free",
    )
    .fail_if(
        !problems.is_empty(),
        "Stop the program that uses the port, or give the node another address.",
    )
}

fn port_problem(address: SocketAddr) -> Option<String> {
    // Bind a free port to test the IP address, and connect to test the port, so that the node's own port is never
    // bound.
    if TcpListener::bind((address.ip(), 0)).is_err() {
        return Some(format!("{} is not an address of this machine", address.ip()));
    }
    TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
        .is_ok()
        .then(|| format!("{address} is in use"))
}

/// Reads the certificate files. The check of the configuration reports unreadable files, so they are skipped here.
fn certificates(node: &NodeConfig) -> Vec<Certificate> {
    let external = match &node.peer_tls {
        Some(PeerTlsOptions::External(files)) => Some(files),
        _ => None,
    };
    let files = [
        (Purpose::Api, node.tls.as_ref().map(|tls| &tls.cert)),
        (
            Purpose::ClientCa,
            node.tls.as_ref().and_then(|tls| tls.client_ca.as_ref()),
        ),
        (Purpose::Node, external.map(|files| &files.cert)),
        (Purpose::NodeCa, external.map(|files| &files.ca)),
    ];
    let read = |(purpose, path): (Purpose, Option<&PathBuf>)| {
        let path = path?;
        let described = Files::read([path]).ok()?.pem(path).describe().ok()?;
        Some(doctor::certificates(purpose, &described))
    };
    files.into_iter().filter_map(read).flatten().collect()
}
