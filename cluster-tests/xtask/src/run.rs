//! The options and state that all steps of a test run share.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Result;

use crate::records::{COSTS_VARIABLE, LOGS_VARIABLE, Records};
use crate::selection::{self, Selection};
use crate::workspace::Workspace;

#[derive(Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    pub selection: selection::Arguments,
    /// Fail if this machine cannot run a test. By default, such a test is listed as skipped
    #[arg(long)]
    pub no_skips: bool,
    /// With --no-skips, still allow skipping the tests that have this need, such as cgroups
    #[arg(long, value_name = "NEED", requires = "no_skips")]
    pub except: Option<String>,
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

        workspace.set(LOGS_VARIABLE, &records.logs);
        workspace.set(COSTS_VARIABLE, &records.costs);
        workspace.set("BRISTLECONE_TEST_RECORDS", records.outcomes_file());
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
            own_program,
            began,
        })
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
