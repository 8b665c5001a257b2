//! `bristlecone version`: prints the version and the commit.

use bristlecone_node::COMMIT;
use bristlecone_proto::{FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN};
use serde_json::json;

use super::Outcome;
use super::cluster::Output;
use super::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Outcome> {
    let version = bristlecone_node::VERSION;
    match args.output {
        Output::Table => print_line(format_args!("bristlecone {version} (commit {COMMIT})")),
        Output::Json => {
            print_json(&json!({
                "name": "bristlecone",
                "version": version,
                "commit": COMMIT,
                "feature_level_min": FEATURE_LEVEL_MIN,
                "feature_level_max": FEATURE_LEVEL_MAX,
            }));
        }
    }
    Ok(Outcome::Done)
}
