//! `bristlecone start`: runs a cluster node.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bristlecone_node::server::ServerInfo;
use bristlecone_node::server::files::StartSettings;
use bristlecone_node::server::settings::Settings;
use bristlecone_node::{DataDir, Env, KEYRING_FILE, NodeConfig};
use bristlecone_proto::record::Protections;
use bristlecone_storage::vfs::RealVfs;

use super::cert::secrets_dir;
use super::local_node::{self, LocalNode};
use super::signals::Signals;
use super::{Outcome, environment, logging, serve};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// TOML configuration file. Its keys have the same names as the flags.
    #[arg(long, env = "BRISTLECONE_CONFIG", value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    #[command(flatten)]
    pub(super) flags: Settings,
}

impl Args {
    /// Returns the settings from the flags, the environment and the configuration file.
    pub(super) fn settings(&self) -> anyhow::Result<Settings> {
        let file = self.config.as_deref().map(Settings::from_file).transpose()?;
        self.given().or(file.unwrap_or_default()).with_container_defaults()
    }

    fn given(&self) -> Settings {
        self.flags.clone().with_set_split().with_otel_variables()
    }
}

pub(super) fn run(args: Args) -> anyhow::Result<Outcome> {
    let runtime = serve::runtime()?;
    let signals = Signals::install(&runtime)?;
    Signals::forbid_suspension(&runtime)?;
    let settings = args.settings()?;
    logging::init(settings.log_level(), settings.log_format())?;
    environment::log_service_links::<Args>();
    environment::log_unknown_variables::<super::Cli>();
    settings.log_container_variables();
    let source = StartSettings::new(args.given(), args.config, &settings, validate);
    let config = NodeConfig {
        source: Some(Arc::new(source)),
        ..settings.clone().into_config()?
    };
    write_local_files(&settings, &config)?;
    serve::finish(runtime, serve::node(config, &signals, announce))
}

/// Checks the settings as [`run`] does.
pub(super) fn validate(settings: Settings) -> anyhow::Result<()> {
    logging::filter(settings.log_level())?;
    let settings = settings.with_container_defaults()?;
    let secrets = settings.secrets_plan();
    let config = settings.into_config()?;
    // `doctor` and a running node report an unreadable data directory by themselves.
    let previous = previous_protections(&config).unwrap_or_default();
    config.check_protections_kept(&previous)?;
    if let Some(plan) = secrets {
        secrets_dir::check_not_lost(&plan, &previous)?;
        secrets_dir::check(&plan)?;
    }
    Ok(())
}

/// Creates the node's secrets, if it manages them itself, and describes the node for commands on this machine.
fn write_local_files(settings: &Settings, config: &NodeConfig) -> anyhow::Result<()> {
    let data_dir = config.data_dir.as_deref().context("--data-dir is required")?;
    // Change nothing in a directory that another process uses, or that this version or these settings cannot use.
    let _lock = Env::lock(config)?;
    if let Some(plan) = settings.secrets_plan() {
        secrets_dir::check_not_lost(&plan, &previous_protections(config)?)?;
        // Every member of the inviting cluster has a keyring. A package that was started too early has none.
        let is_member = data_dir.join("identity").exists();
        let is_plaintext_member = is_member && !data_dir.join(KEYRING_FILE).exists();
        ensure!(
            plan.shared.is_none() || !is_plaintext_member,
            "--shared-secrets invites this node to a cluster, but {} already belongs to one without TLS between \
             nodes. To join, move that directory's contents away. To secure this node's own cluster, remove \
             --shared-secrets, and give all its nodes copies of one secrets directory",
            data_dir.display()
        );
        // A container that has lost its volume creates secrets before it finds out that it must join instead.
        if !is_member && plan.dir.parent() == Some(data_dir) {
            secrets_dir::set_aside_if_foreign(&plan)?;
        }

        let hosts = local_node::hosts(settings, config);
        secrets_dir::prepare(&plan, &hosts)?;
        if let Some(certificate) = plan.certificate {
            secrets_dir::keep_renewing(plan.dir, certificate, hosts)?;
        }
    }

    // A node must be able to start on a full disk.
    if let Err(error) = LocalNode::new(settings, config).and_then(|node| node.save(data_dir)) {
        tracing::warn!("commands on this machine may need flags to find this node: {error:#}");
    }
    Ok(())
}

fn previous_protections(config: &NodeConfig) -> anyhow::Result<Protections> {
    let data_dir = config.data_dir.as_deref().context("--data-dir is required")?;
    DataDir::existing(Arc::new(RealVfs), data_dir).protections()
}

fn announce(info: &ServerInfo) {
    tracing::info!(
        node = info.node_id,
        name = info.node_name,
        api = info.api_address,
        internal = info.internal_address,
        console = info.console_address.map(tracing::field::display),
        version = bristlecone_node::VERSION,
        cluster_id = info.cluster_id,
        "node started"
    );
    if let Some(notice) = super::version::quick_build_notice() {
        tracing::info!("{notice}");
    }
}
