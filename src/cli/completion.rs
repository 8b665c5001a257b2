//! `bristlecone completion`: generates shell completion scripts.

use clap::CommandFactory;

use super::output::print_text;
use super::{Cli, Outcome};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Shell to generate the script for.
    #[arg(value_enum)]
    shell: clap_complete::Shell,
}

pub(super) fn run(args: &Args) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "bristlecone", &mut script);
    print_text(String::from_utf8_lossy(&script));
    Outcome::Done
}
