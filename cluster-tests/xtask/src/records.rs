//! The logs, outcomes and costs of a run.
//!
//! Several processes append to the same two files: the runner, its wrapper around each test, the pytest plugin
//! (`cluster-tests/harness/plugin.py`) and the shell scripts. Each writes whole lines of tab-separated fields.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use wait4::Wait4;

/// Names the directory of the logs.
pub const LOGS_VARIABLE: &str = "BRISTLECONE_TEST_LOGS";
/// Names the file of costs. `.ci/run` sets it, so that its last summary covers both tiers.
pub const COSTS_VARIABLE: &str = "BRISTLECONE_COSTS";

#[derive(Debug)]
pub struct Records {
    /// The directory that has the output of each test, and the file of outcomes.
    pub logs: PathBuf,
    /// Has a line for each crate, installation and test: its user, system and elapsed seconds, and its name.
    pub costs: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed,
    Skipped,
    /// A Python suite has ended without a failure. It is not counted, because each of its tests has its own record.
    SuiteFinished,
}

/// The outcome of one test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub outcome: Outcome,
    pub part: String,
    pub name: String,
    /// Why the test failed or was skipped. May be empty.
    pub reason: String,
}

#[derive(Debug)]
pub struct Cost {
    pub name: String,
    pub cpu_seconds: f64,
    pub elapsed_seconds: f64,
}

impl Records {
    /// Deletes the logs and outcomes of the previous run.
    pub fn reset(&self) -> Result<()> {
        if self.logs.exists() {
            fs::remove_dir_all(&self.logs)?;
        }
        fs::create_dir_all(&self.logs)?;
        append(&self.outcomes_file(), "")?;
        append(&self.costs, "")
    }

    /// Has a line for each test: its outcome, part, name and reason.
    pub fn outcomes_file(&self) -> PathBuf {
        self.logs.join("records")
    }

    pub fn log_file(&self, test: &str) -> PathBuf {
        self.logs.join(format!("{}.log", test.replace(['/', ':'], ".")))
    }

    pub fn read_log(&self, test: &str) -> Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.log_file(test))?).into_owned())
    }

    /// Runs a command with its output in the log of `name`, records its cost, and returns whether it succeeded.
    pub fn run_logged(&self, name: &str, command: &mut Command) -> Result<bool> {
        let log = File::create(self.log_file(name))?;
        self.run_measured(name, command.stdout(log.try_clone()?).stderr(log))
    }

    /// Runs a command, records its cost, and returns whether it succeeded.
    pub fn run_measured(&self, name: &str, command: &mut Command) -> Result<bool> {
        let began = Instant::now();
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        let exit = child.wait4()?;

        let user = exit.rusage.utime.as_secs_f64();
        let system = exit.rusage.stime.as_secs_f64();
        let elapsed = began.elapsed().as_secs_f64();
        append(&self.costs, &format!("{user:.3}\t{system:.3}\t{elapsed:.3}\t{name}\n"))?;
        Ok(exit.status.success())
    }

    pub fn add(&self, outcome: Outcome, part: &str, name: &str, reason: &str) -> Result<()> {
        append(
            &self.outcomes_file(),
            &format!("{}\t{part}\t{name}\t{reason}\n", outcome.word()),
        )
    }

    /// Fails on a malformed line, because it might stand for a failed test.
    pub fn outcomes(&self) -> Result<Vec<Record>> {
        fs::read_to_string(self.outcomes_file())?
            .lines()
            .map(Record::parse)
            .collect()
    }

    /// Ignores malformed lines. Bash writes its notice of a killed process to this file.
    pub fn costs(&self) -> Result<Vec<Cost>> {
        Ok(fs::read_to_string(&self.costs)?
            .lines()
            .filter_map(Cost::parse)
            .collect())
    }
}

impl Outcome {
    const ALL: [Self; 4] = [Self::Passed, Self::Failed, Self::Skipped, Self::SuiteFinished];

    pub fn word(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::Skipped => "skipped",
            Self::SuiteFinished => "finished",
        }
    }
}

impl Record {
    pub fn parse(line: &str) -> Result<Self> {
        let fields: Vec<&str> = line.split('\t').collect();
        let [word, part, name, reason] = fields[..] else {
            bail!("the record of a test does not have four fields: {line}");
        };
        let Some(outcome) = Outcome::ALL.into_iter().find(|outcome| outcome.word() == word) else {
            bail!("the record of a test has an unknown outcome: {line}");
        };
        Ok(Self {
            outcome,
            part: part.into(),
            name: name.into(),
            reason: reason.into(),
        })
    }
}

impl Cost {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split('\t').collect();
        let [user, system, elapsed, name] = fields[..] else {
            return None;
        };
        Some(Self {
            name: name.into(),
            cpu_seconds: user.parse::<f64>().ok()? + system.parse::<f64>().ok()?,
            elapsed_seconds: elapsed.parse().ok()?,
        })
    }
}

/// Appends with a single write, so that the lines of concurrent processes do not interleave.
fn append(path: &Path, text: &str) -> Result<()> {
    let mut file = File::options().create(true).append(true).open(path)?;
    Ok(file.write_all(text.as_bytes())?)
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn records_in(directory: &Path) -> Records {
        let records = Records {
            logs: directory.join("logs"),
            costs: directory.join("costs"),
        };
        records.reset().unwrap();
        records
    }

    #[test]
    fn a_failed_or_killed_command_is_logged_and_is_no_success() {
        let directory = tempfile::tempdir().unwrap();
        let records = records_in(directory.path());
        for (ending, succeeds) in [("true", true), ("exit 3", false), ("kill -9 $$", false)] {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("echo out; echo err >&2; {ending}")]);
            assert_eq!(
                records.run_logged("a/b::c", &mut command).unwrap(),
                succeeds,
                "{ending}"
            );
            assert_eq!(records.read_log("a/b::c").unwrap(), "out\nerr\n");
        }
        assert_eq!(records.costs().unwrap().len(), 3);
    }

    #[test]
    fn a_malformed_outcome_is_an_error() {
        assert!(Record::parse("failed\tunit").is_err());
        assert!(Record::parse("crashed\tunit\tname\t").is_err());
    }
}
