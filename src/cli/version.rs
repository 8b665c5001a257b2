//! `bristlecone version`: prints the version, the commit and the kind of build. A *quick* build compiles faster than a
//! release build, but runs slower.

use std::sync::LazyLock;

use bristlecone_node::{BUILD, COMMIT, VERSION};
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
    match args.output {
        Output::Table => {
            print_line(format_args!("bristlecone {}", summary()));
            quick_build_notice().into_iter().for_each(print_line);
        }
        Output::Json => {
            print_json(&json!({
                "name": "bristlecone",
                "version": VERSION,
                "commit": COMMIT,
                "build": BUILD,
                "feature_level_min": FEATURE_LEVEL_MIN,
                "feature_level_max": FEATURE_LEVEL_MAX,
            }));
        }
    }
    Ok(Outcome::Done)
}

/// Returns what `version` and `--version` print after the program's name.
pub(super) fn summary() -> &'static str {
    static SUMMARY: LazyLock<String> = LazyLock::new(|| format!("{VERSION} (commit {COMMIT}, {BUILD} build)"));
    &SUMMARY
}

/// Returns a sentence for the user of a quick build, and `None` in a release build.
pub(crate) fn quick_build_notice() -> Option<&'static str> {
    (BUILD == "quick").then_some(
        "This is a quick build. It needs several times the CPU of a release build, so do not use it for benchmarks or \
         in production.",
    )
}
