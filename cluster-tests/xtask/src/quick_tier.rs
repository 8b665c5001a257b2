//! Builds and runs the quick tier.
//!
//! This tier does not use cargo-nextest. Only conda-forge has that prebuilt, and the README's test command must work
//! without micromamba.

use std::time::Instant;

use anyhow::{Context, Result};

use crate::cargo::{self, Artifact};
use crate::records::Outcome;
use crate::repeat;
use crate::run::{Run, concurrently};

/// The test programs that are parts of their own. All others belong to the part `unit`.
const NAMED_PROGRAMS: [&str; 3] = ["tidy", "fuzz", "sim"];
const JOURNEY: &str = "journey";

pub fn run(run: &Run) -> Result<()> {
    let targets = cargo_targets(run);
    if targets.is_empty() {
        return Ok(());
    }

    run.announce("building the quick tier");
    let install_sdk = || {
        if has_part(run, JOURNEY) {
            // Installing mostly waits for the network. If it fails, the journey tries again and reports the failure.
            run.workspace.clone().need("python_sdk").ok();
        }
        Ok(())
    };
    let mut programs = concurrently(install_sdk, || cargo::build(&run.workspace, &targets))?;
    programs.retain(|artifact| artifact.is_test);

    run.announce("running the quick tier");
    // The journey mostly waits for its nodes, and the other tests run beside it at a lower priority.
    repeat::rounds(run.options.repeat, &run.records, || {
        concurrently(
            || run_journey(run),
            || programs.iter().try_for_each(|program| run_program(run, program)),
        )
    })
}

fn has_part(run: &Run, part: &str) -> bool {
    !run.selection.quick_filters_of(part).is_empty()
}

fn cargo_targets(run: &Run) -> Vec<&'static str> {
    let mut targets = Vec::new();
    if has_part(run, "unit") {
        targets.push("--tests");
    } else {
        for program in NAMED_PROGRAMS {
            if has_part(run, program) {
                targets.extend(["--test", program]);
            }
        }
    }
    if has_part(run, JOURNEY) {
        targets.extend(["--bin", "bristlecone"]);
    }
    targets
}

fn run_program(run: &Run, program: &Artifact) -> Result<()> {
    let name = program.name.as_str();
    let part = if NAMED_PROGRAMS.contains(&name) { name } else { "unit" };
    let filters = run.selection.quick_filters_of(part);
    if filters.is_empty() {
        return Ok(());
    }

    let mut command = run.workspace.command("nice");
    command
        .args(["-n", &run.niceness(10)])
        .arg(&program.path)
        .args(["--skip", "::tier_ci", "--skip", "::tier_long"])
        .args(&filters);
    if name == "fuzz" {
        // The fuzzers count the allocations of the whole process.
        command.arg("--test-threads=1");
    }
    let began = Instant::now();
    let has_passed = run.records.run_logged(name, &mut command)?;

    let passed_tests = match count_passed(&run.records.read_log(name)?) {
        Some(count) => count,
        // A program with its own `main` is a single test, which ignores the filter.
        None => usize::from(has_passed && filters.iter().any(|filter| name.contains(filter))),
    };
    for _ in 0..passed_tests {
        run.records.add(Outcome::Passed, part, name, "")?;
    }
    if !has_passed {
        run.records.add(Outcome::Failed, part, name, "")?;
    }
    print_progress(has_passed, began, &format!("{name} ({passed_tests} tests)"));
    Ok(())
}

/// Reads the number of passed tests from libtest's summary. Their names are not used, because a test's own output can
/// interrupt the line that names it.
fn count_passed(output: &str) -> Option<usize> {
    let summary = output
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("test result: "))?;
    summary.split_whitespace().nth(1)?.parse().ok()
}

fn run_journey(run: &Run) -> Result<()> {
    if !has_part(run, JOURNEY) {
        return Ok(());
    }
    let mut workspace = run.workspace.clone();
    if workspace.need("python_sdk").is_err() {
        return run.records.add(
            Outcome::Failed,
            JOURNEY,
            JOURNEY,
            "the Python SDK could not be installed",
        );
    }

    let python = workspace
        .variable("BRISTLECONE_PYTHON")
        .context("BRISTLECONE_PYTHON is not set")?;
    let mut command = workspace.command(python);
    command
        .args([
            "-u",
            "-m",
            "harness",
            "-v",
            "cluster-tests/programs/test_journey.py",
            "cluster-tests/programs/test_json_output.py",
        ])
        .env("BRISTLECONE_BIN", workspace.target.join("debug/bristlecone"))
        .env("BRISTLECONE_TEST_PART", JOURNEY)
        .env("BRISTLECONE_TIERS", "quick")
        .env("PYTHONPATH", "cluster-tests");
    let began = Instant::now();
    let has_passed = run.records.run_logged(JOURNEY, &mut command)?;

    if !has_passed {
        run.records.add(Outcome::Failed, JOURNEY, JOURNEY, "")?;
    }
    print_progress(has_passed, began, JOURNEY);
    Ok(())
}

fn print_progress(has_passed: bool, began: Instant, name: &str) {
    let outcome = if has_passed { Outcome::Passed } else { Outcome::Failed };
    eprintln!("{} {:4} s  {name}", outcome.word(), began.elapsed().as_secs());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_the_passed_tests_of_the_last_summary() {
        assert_eq!(
            count_passed("test a ... ok\ntest result: ok. 12 passed; 0 failed\n"),
            Some(12)
        );
        assert_eq!(
            count_passed("test result: ok. 1 passed\ntest result: FAILED. 3 passed; 1 failed\n"),
            Some(3)
        );
        assert_eq!(count_passed("test a ... ok\nSegmentation fault\n"), None);
    }
}
