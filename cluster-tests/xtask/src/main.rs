//! The test runner, behind `cargo xtask` and `scripts/test`.
//!
//! A run builds the test programs, selects tests by their `#[tier]` declarations, installs what those tests need, runs
//! them, and prints a summary. [`quick_tier`] runs its programs directly. [`later_tiers`] leaves the scheduling to
//! cargo-nextest, which starts each test through [`wrapper`]. The installation recipes are in `scripts/needs.sh`,
//! because the scripts for releases and benchmarks use them too.
//!
//! # Contract
//! Every selected test is recorded as passed, failed or skipped. A test that did not run is never reported as passed,
//! and one that failed is never run again. Without the long tier, the same arguments run the same tests with the same
//! seed.

mod areas;
mod cargo;
mod declaration;
mod later_tiers;
mod parts;
mod quick_tier;
mod records;
mod repeat;
mod report;
mod run;
mod selection;
mod workspace;
mod wrapper;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::declaration::Tier;
use crate::run::Run;
use crate::selection::Selection;
use crate::workspace::Workspace;

/// Builds and tests this repository.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Run a tier of the tests, or some of its parts, and print a summary.
    ///
    /// Without a flag, this runs the quick tier: the unit tests, two simulation seeds, and a real SDK on three real
    /// nodes. It needs no root. With a PART, it also runs that part's tests of the second tier. The output of each test
    /// is kept in target/test-logs.
    #[command(after_help = format!("{}\n\n{}", parts::help(), areas::help()))]
    Test(run::Options),
    /// Print the source directory of a dependency.
    SourceOf {
        /// The name of the package.
        package: String,
    },
    /// Run one test for cargo-nextest.
    #[command(hide = true)]
    Wrap {
        program: PathBuf,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

fn main() -> ExitCode {
    // Returning the error would also print its backtrace, below the summary that the reader is looking for.
    match perform(Task::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn perform(task: Task) -> Result<()> {
    match task {
        Task::Test(options) => test(options),
        Task::SourceOf { package } => {
            println!("{}", cargo::source_of(&Workspace::find()?, &package)?.display());
            Ok(())
        }
        Task::Wrap { program, arguments } => wrapper::run(&program, &arguments),
    }
}

fn test(options: run::Options) -> Result<()> {
    let selection = Selection::new(&options.selection)?;
    let mut run = Run::begin(Workspace::find()?, options, selection)?;

    // The quick tier is not divided among machines.
    if run.selection.shard.number == 1 {
        quick_tier::run(&run)?;
    }
    if run.selection.has_tier(Tier::Ci) || run.selection.has_tier(Tier::Long) {
        later_tiers::run(&mut run)?;
    }
    report::finish(&run)
}
