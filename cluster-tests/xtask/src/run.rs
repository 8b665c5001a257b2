//! The options and state that all steps of a test run share.

use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};

use crate::declaration::Tier;
use crate::records::{COSTS_VARIABLE, LOGS_VARIABLE, Records};
use crate::selection::{self, Selection};
use crate::workspace::Workspace;

/// Tests derive their random choices from this variable.
pub const SEED_VARIABLE: &str = "BRISTLECONE_SEED";
const GATE_SEED: u32 = 1;

#[derive(Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    pub selection: selection::Arguments,
    /// Fail if this machine cannot run a test. By default, such a test is listed as skipped
    #[arg(long)]
    pub no_skips: bool,
    /// Run the tests N times while every core is kept busy, and stop at the first failure
    #[arg(long, value_name = "N")]
    pub repeat: Option<NonZeroU32>,
    /// Run the tests of the later tiers one at a time, without a time limit, and show their output
    #[arg(long)]
    pub verbose: bool,
}

#[derive(Debug)]
pub struct Run {
    pub workspace: Workspace,
    pub options: Options,
    pub selection: Selection,
    pub records: Records,
    pub seed: u32,
    /// The path of this program. It is read early, because a build may replace the file.
    pub own_program: PathBuf,
    began: Instant,
}

impl Run {
    /// Deletes the logs of the previous run, sets the variables that tests read, and installs the build tools.
    pub fn begin(mut workspace: Workspace, options: Options, selection: Selection) -> Result<Self> {
        let began = Instant::now();
        let own_program = std::env::current_exe()?;

        let logs = workspace.target.join("test-logs");
        let costs = match workspace.variable(COSTS_VARIABLE) {
            Some(path) => path.into(),
            None => logs.join("costs"),
        };
        let records = Records { logs, costs };
        records.reset()?;

        let seed = choose_seed(&workspace, &selection)?;
        workspace.set(SEED_VARIABLE, seed.to_string());
        workspace.set("PROPTEST_RNG_SEED", seed.to_string());

        workspace.set(LOGS_VARIABLE, &records.logs);
        workspace.set(COSTS_VARIABLE, &records.costs);
        workspace.set("BRISTLECONE_TEST_RECORDS", records.outcomes_file());
        workspace.set("BRISTLECONE_TEST_FILTERS", selection.filter_lines());
        workspace.set("BRISTLECONE_TOOLS", workspace.target.join("tools"));
        // Trades memory for the CPU time of Go's compiler, and of the Go programs that tests run, such as Temporal.
        workspace.set_default("GOGC", "400");
        if options.selection.full {
            workspace.set("BRISTLECONE_FULL", "1");
            workspace.set_default("BRISTLECONE_SIM_SEEDS", "2000");
            workspace.set_default("BRISTLECONE_RAFT_SEEDS", "12");
            workspace.set_default("BRISTLECONE_ROUNDS", "20");
        }
        workspace.need("build_tools")?;

        Ok(Self {
            workspace,
            options,
            selection,
            records,
            seed,
            own_program,
            began,
        })
    }

    /// Returns the `nice` value for tests that usually leave the CPU to others. Under load they would starve.
    pub fn niceness(&self, usual: u8) -> String {
        if self.options.repeat.is_some() { 0 } else { usual }.to_string()
    }

    /// Prints the heading of the next step.
    pub fn announce(&self, step: &str) {
        eprintln!("\n== {step} ({} since the start)", self.elapsed());
    }

    /// Returns the time since the start, in minutes and seconds.
    pub fn elapsed(&self) -> String {
        let seconds = self.began.elapsed().as_secs();
        format!("{} min {} s", seconds / 60, seconds % 60)
    }
}

/// The gate always has the same seed, and the long tier a new one, unless the user has chosen it.
fn choose_seed(workspace: &Workspace, selection: &Selection) -> Result<u32> {
    if let Some(text) = workspace.variable(SEED_VARIABLE) {
        let seed = text.to_string_lossy().parse();
        return seed.with_context(|| format!("{SEED_VARIABLE} must be a number from 0 to {}", u32::MAX));
    }
    if !selection.has_tier(Tier::Long) {
        return Ok(GATE_SEED);
    }

    let seed = u32::try_from(RandomState::new().hash_one(()) % 1_000_000_000)?;
    eprintln!("this run has {SEED_VARIABLE}={seed}");
    Ok(seed)
}

/// Runs two steps at the same time, and waits for both even if one fails.
pub fn concurrently<T>(
    background: impl FnOnce() -> Result<()> + Send,
    foreground: impl FnOnce() -> Result<T>,
) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(background);
        let result = foreground();
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        result
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::selection::tests::selection;

    fn seed(variable: &str, arguments: &str) -> Result<u32> {
        let mut workspace = Workspace::find()?;
        workspace.set(SEED_VARIABLE, variable);
        choose_seed(&workspace, &selection(arguments)?)
    }

    #[test]
    fn the_seed_is_fixed_in_the_gate_and_varies_in_the_long_tier() {
        for gate in ["", "--ci", "cluster"] {
            assert_eq!(seed("", gate).unwrap(), GATE_SEED);
        }
        assert_ne!(seed("", "--long").unwrap(), seed("", "--long").unwrap());
        assert_eq!(seed("77", "--long").unwrap(), 77);
        assert!(seed("seven", "--long").is_err());
    }
}
