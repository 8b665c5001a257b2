//! `bristlecone start`: runs a cluster node.

use std::path::PathBuf;
use std::sync::Arc;

use bristlecone_node::NodeConfig;
use bristlecone_node::server::ServerInfo;
use bristlecone_node::server::files::StartSettings;
use bristlecone_node::server::settings::Settings;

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
        Ok(self.given().or(file.unwrap_or_default()))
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
    let source = StartSettings::new(args.given(), args.config, &settings, validate);
    let config = NodeConfig {
        source: Some(Arc::new(source)),
        ..settings.into_config()?
    };
    serve::finish(runtime, serve::node(config, &signals, announce))
}

/// Checks the settings as [`run`] does.
pub(super) fn validate(settings: Settings) -> anyhow::Result<()> {
    logging::filter(settings.log_level())?;
    settings.into_config().map(drop)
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
