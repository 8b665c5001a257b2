//! The test runner, behind `cargo xtask` and `scripts/test`.
//!
//! A run builds the test programs, selects tests by their `#[tier]` declarations, installs what those tests need, runs
//! them, and prints a summary. [`quick_tier`] runs its programs directly. [`later_tiers`] leaves the scheduling to
//! cargo-nextest, which starts each test through [`wrapper`]. The installation recipes are in `scripts/needs.sh`,
//! because the scripts for releases and benchmarks use them too.
//!
//! # Contract
//! Every selected test is recorded as passed, failed or skipped. A test that did not run is never reported as passed.

mod cargo;
mod code_size;
mod declaration;
mod later_tiers;
mod parts;
mod quick_tier;
mod records;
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
    #[command(after_help = parts::help())]
    Test(run::Options),
    /// Check that the quick build compiles no large function twice, and that no crate has grown by over a tenth.
    CodeSize {
        /// Record the present sizes as the new baseline.
        #[arg(long)]
        accept: bool,
    },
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
        Task::CodeSize { accept } => code_size::check(Workspace::find()?, accept),
        Task::SourceOf { package } => {
            println!("{}", cargo::source_of(&Workspace::find()?, &package)?.display());
            Ok(())
        }
        Task::Wrap { program, arguments } => wrapper::run(&program, &arguments),
    }
}

fn test(options: run::Options) -> Result<()> {
    let workspace = Workspace::find()?;
    let selection = Selection::new(&options.selection, workspace.commit_number())?;
    let mut run = Run::begin(workspace, options, selection)?;

    // The quick tier is not divided among machines.
    if run.selection.has_tier(Tier::Quick) && run.selection.shard.number == 1 {
        quick_tier::run(&run)?;
    }
    if run.selection.has_tier(Tier::Ci) || run.selection.has_tier(Tier::Long) {
        later_tiers::run(&mut run)?;
    }
    report::finish(&run)
}
