//! Runs one test for cargo-nextest: isolates it as its declaration asks, and records its output, outcome and cost.
//!
//! Nextest starts `xtask wrap PROGRAM ARGUMENTS…` for each test, because it is configured as cargo's target runner.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::declaration::{Class, Test};
use crate::parts::Kind;
use crate::records::{COSTS_VARIABLE, LOGS_VARIABLE, Outcome, Records};
use crate::workspace::{Workspace, text_of};

const ISOLATE_VARIABLE: &str = "BRISTLECONE_TEST_ISOLATE";
const CONCURRENT_VARIABLE: &str = "BRISTLECONE_TEST_CONCURRENT";
const VERBOSE_VARIABLE: &str = "BRISTLECONE_TEST_VERBOSE";

const MEMORY_DIRECTORY: &str = "/dev/shm";
/// Containers often limit the memory directory to 64 MiB, which a node would treat as a full disk.
const MEMORY_KIB_MIN: u64 = 4 << 20;

/// The wrapper's settings. The runner passes them in environment variables, because nextest starts the wrapper.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Whether this machine can create network and mount namespaces.
    pub can_isolate: bool,
    /// Whether several tests run at the same time.
    pub is_concurrent: bool,
    /// Whether output goes to the terminal instead of a log.
    pub is_verbose: bool,
}

impl Settings {
    /// Makes nextest start each test through `own_program`, with these settings.
    pub fn install(self, workspace: &mut Workspace, own_program: &Path) -> Result<()> {
        let host = cargo::compiler_property(workspace, "host")?
            .to_uppercase()
            .replace('-', "_");
        workspace.set(
            &format!("CARGO_TARGET_{host}_RUNNER"),
            format!("{} wrap --", own_program.display()),
        );
        workspace.set(ISOLATE_VARIABLE, self.can_isolate.to_string());
        workspace.set(CONCURRENT_VARIABLE, self.is_concurrent.to_string());
        workspace.set(VERBOSE_VARIABLE, self.is_verbose.to_string());
        Ok(())
    }

    fn from_environment() -> Result<Self> {
        Ok(Self {
            can_isolate: variable(ISOLATE_VARIABLE)?.parse()?,
            is_concurrent: variable(CONCURRENT_VARIABLE)?.parse()?,
            is_verbose: variable(VERBOSE_VARIABLE)?.parse()?,
        })
    }
}

/// Fails if the test fails.
pub fn run(program: &Path, arguments: &[String]) -> Result<()> {
    let Some(test) = named_test(program, arguments)? else {
        // Nextest also lists the tests through the wrapper.
        return Err(Command::new(program).args(arguments).exec().into());
    };
    let settings = Settings::from_environment()?;
    let records = Records {
        logs: variable(LOGS_VARIABLE)?.into(),
        costs: variable(COSTS_VARIABLE)?.into(),
    };

    let mut command = command_for(&test, program, settings);
    command.args(arguments);
    let has_passed = if settings.is_verbose {
        records.run_measured(&test.name, &mut command)?
    } else {
        records.run_logged(&test.name, &mut command)?
    };

    let outcome = if !has_passed {
        Outcome::Failed
    } else if test.part.kind == Kind::Python {
        Outcome::SuiteFinished
    } else {
        Outcome::Passed
    };
    records.add(outcome, test.part.name, &test.name, "")?;
    ensure!(has_passed, "{} failed", test.name);
    Ok(())
}

/// Returns the test that follows `--exact` in libtest's arguments. Cargo names a test program `NAME-HASH`.
fn named_test(program: &Path, arguments: &[String]) -> Result<Option<Test>> {
    let Some(path) = arguments.iter().skip_while(|argument| *argument != "--exact").nth(1) else {
        return Ok(None);
    };
    let file_name = program
        .file_name()
        .context("the test program has no name")?
        .to_string_lossy();
    let (name, _hash) = file_name
        .rsplit_once('-')
        .context("the name of the test program has no hash")?;
    Test::parse(name, path)
}

fn command_for(test: &Test, program: &Path, settings: Settings) -> Command {
    let mut command = if settings.can_isolate && test.class != Class::Background {
        isolated(program)
    } else {
        Command::new(program)
    };

    command.env("BRISTLECONE_TEST_PART", test.part.name);
    // Nextest adds the directory of the prebuilt RocksDB. Its other libraries must not reach the programs of a test.
    command.env_remove("LD_LIBRARY_PATH");
    if test.is_in_memory && free_memory_kib().is_some_and(|free| free >= MEMORY_KIB_MIN) {
        command.env("TMPDIR", MEMORY_DIRECTORY);
    }
    // The full load takes a whole core, so a test that shares the machine generates half of it.
    if settings.is_concurrent && test.class != Class::Alone && env::var_os("BRISTLECONE_THIN").is_none() {
        command.env("BRISTLECONE_THIN", "2");
    }
    command
}

/// The network namespace keeps concurrent tests from racing for ports. It also keeps pending packets from leaking to
/// the machine's default route after a test deletes its virtual network. The mount namespace keeps concurrent tests
/// from holding each other's disks open.
fn isolated(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command
        .args([
            "--net",
            "--mount",
            "sh",
            "-c",
            r#"ip link set lo up && exec "$@""#,
            "sh",
        ])
        .arg(program);
    command
}

fn free_memory_kib() -> Option<u64> {
    let table = text_of(
        Command::new("df")
            .args(["-k", "--output=avail", MEMORY_DIRECTORY])
            .stderr(Stdio::null()),
    )
    .ok()?;
    table.split_whitespace().last()?.parse().ok()
}

fn variable(name: &str) -> Result<String> {
    env::var(name).with_context(|| format!("{name} is not set: run the tests with scripts/test"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_the_run_of_a_test_from_a_listing() {
        let program = Path::new("out/api_fuzz-0123abcd");
        let run = ["--exact", "hostile::tier_ci::alone", "--nocapture"].map(String::from);
        let list = ["--list", "--format", "terse"].map(String::from);
        assert_eq!(named_test(program, &run).unwrap().unwrap().name, "api_fuzz/hostile");
        assert_eq!(named_test(program, &list).unwrap(), None);
    }
}
