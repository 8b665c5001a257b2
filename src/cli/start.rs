//! `bristlecone start`: runs a cluster node.

use std::path::PathBuf;

use super::settings::Settings;
use super::signals::Signals;
use super::{Outcome, environment, logging, serve};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// TOML configuration file. Its keys have the same names as the flags.
    #[arg(long, env = "BRISTLECONE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
}

pub(super) fn run(args: Args) -> anyhow::Result<Outcome> {
    let runtime = serve::runtime()?;
    let signals = Signals::install(&runtime)?;
    Signals::forbid_suspension(&runtime)?;
    let file = args.config.as_deref().map(Settings::from_file).transpose()?;
    let settings = args.settings.or(file.unwrap_or_default());
    logging::init(settings.log_level(), settings.log_format())?;
    environment::log_service_links::<Args>();
    let config = settings.into_config()?;
    serve::finish(runtime, async move {
        serve::node(config, &signals, |node| {
            let info = node.info();
            tracing::info!(
                node = info.node_id,
                name = info.name,
                api = node.api_address(),
                internal = node.internal_address(),
                version = crate::node::VERSION,
                cluster_id = node.cluster_id(),
                "node started"
            );
        })
        .await
    })
}
