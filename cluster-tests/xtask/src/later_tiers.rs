//! Builds the second and third tiers, installs what their tests need, and has cargo-nextest run them.
//!
//! Two instances of nextest run at the same time. One has the tests that depend on real time. The other has the class
//! `background`, and gets only the CPU time that the first leaves. `.config/nextest.toml` has the scheduling rules.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::declaration::{Class, Test};
use crate::parts::{self, Kind, SUITES_PROGRAM};
use crate::records::{Outcome, Records};
use crate::repeat;
use crate::run::{Run, concurrently};
use crate::workspace::{Workspace, text_of};
use crate::wrapper;

pub fn run(run: &mut Run) -> Result<()> {
    let targets = cargo_targets(run);
    if targets.is_empty() {
        return Ok(());
    }

    run.announce("building the tests of the later tiers");
    run.workspace.need("nextest")?;
    build_tests(run, &targets)?;
    let mut tests = run.selection.select(list_tests(run)?);

    run.announce("building the server, and installing what the tests need");
    prepare(run, &mut tests)?;
    let profile = install_wrapper(run)?;

    run.announce(&format!("running {} tests and suites", tests.len()));
    repeat::rounds(run.options.repeat, &run.records, || {
        let earlier_records = run.records.outcomes()?.len();
        run_tests(run, profile, &tests)?;
        fail_unrecorded(&run.records, earlier_records, &tests)
    })
}

fn cargo_targets(run: &Run) -> Vec<&'static str> {
    let mut programs = BTreeSet::new();
    for part in parts::ALL {
        if run.selection.filters_of(part.name).is_empty() {
            continue;
        }
        programs.extend(match part.kind {
            Kind::QuickOnly | Kind::Seeded => None,
            Kind::Program => Some(part.name),
            Kind::Python | Kind::Checks => Some(SUITES_PROGRAM),
        });
    }
    programs.into_iter().flat_map(|program| ["--test", program]).collect()
}

/// Builds the test programs and saves their description, so that later calls of nextest do not run cargo.
fn build_tests(run: &Run, targets: &[&str]) -> Result<()> {
    let features = run.workspace.script_variable("LATER_TIERS_FEATURES")?;
    cargo::build(&run.workspace, &[targets, &[features, "--bin", "fill-store"]].concat())?;

    let mut metadata = run.workspace.command("cargo");
    metadata.args(["metadata", "--quiet", "--format-version=1", "--no-deps"]);
    fs::write(run.records.logs.join("metadata.json"), text_of(&mut metadata)?)?;

    let mut binaries = run.workspace.command("cargo-nextest");
    binaries.args([
        "nextest",
        "list",
        "--cargo-quiet",
        "--list-type=binaries-only",
        "--message-format=json",
    ]);
    binaries.args(cargo::quick_build(&run.workspace)?);
    binaries.args(targets).arg(features);
    fs::write(run.records.logs.join("binaries.json"), text_of(&mut binaries)?)?;
    Ok(())
}

fn list_tests(run: &Run) -> Result<Vec<Test>> {
    let listing = text_of(nextest(run, "list", 0).arg("--message-format=oneline"))?;
    let mut tests = Vec::new();
    for line in listing.lines() {
        let parsed = line.split_once("::").and_then(|(_package, rest)| rest.split_once(' '));
        let (program, path) = parsed.with_context(|| format!("nextest listed a test in an unknown format: {line}"))?;
        tests.extend(Test::parse(program, path)?);
    }
    Ok(tests)
}

/// Builds the server and meets the tests' needs. A test with an unmet need is recorded as skipped, and removed.
fn prepare(run: &mut Run, tests: &mut Vec<Test>) -> Result<()> {
    let uses_server = tests.iter().any(|test| test.class != Class::Background);
    let builder = run.workspace.clone();
    let mut server = None;
    let build = || {
        if uses_server && builder.variable("BRISTLECONE_BIN").is_none() {
            server = Some(build_server(builder, run.options.selection.full)?);
        }
        Ok(())
    };
    concurrently(build, || {
        skip_unmet(&run.records, tests, |need| run.workspace.need(need).is_ok())
    })?;

    if let Some(server) = server {
        run.workspace.set("BRISTLECONE_BIN", server);
    }
    Ok(())
}

fn build_server(mut workspace: Workspace, is_full: bool) -> Result<PathBuf> {
    if is_full {
        workspace.need("release_build")?;
        return Ok(workspace
            .variable("BRISTLECONE_RELEASE_BIN")
            .context("BRISTLECONE_RELEASE_BIN is not set")?
            .into());
    }

    // The tests of memory limits need the allocator of a release, so this links the quick build's libraries with
    // jemalloc. Only the program goes to another directory.
    let directory = workspace.target.join("tested");
    let mut command = workspace.command("cargo");
    command
        .args(["build", "--workspace", "--bin", "bristlecone"])
        .arg("--target-dir")
        .arg(&directory)
        .env("CARGO_BUILD_BUILD_DIR", &workspace.target);
    ensure!(command.status()?.success(), "cannot build the server");
    Ok(directory.join("debug/bristlecone"))
}

fn skip_unmet(records: &Records, tests: &mut Vec<Test>, mut meet: impl FnMut(&str) -> bool) -> Result<()> {
    let needs: BTreeSet<String> = tests.iter().flat_map(|test| test.needs.clone()).collect();
    for need in needs {
        if meet(&need) {
            continue;
        }
        for test in tests.extract_if(.., |test| test.needs.contains(&need)) {
            records.add(Outcome::Skipped, test.part.name, &test.name, &format!("needs {need}"))?;
        }
    }
    Ok(())
}

/// Sets the variables that the wrapper and the suites read, and returns nextest's profile.
fn install_wrapper(run: &mut Run) -> Result<&'static str> {
    let can_isolate = run.workspace.need("network_namespaces").is_ok();
    // These are profiles of `.config/nextest.toml`.
    let profile = if run.options.verbose {
        "verbose"
    } else if run.options.selection.full {
        "full"
    } else if can_isolate {
        "concurrent"
    } else {
        "default"
    };

    let settings = wrapper::Settings {
        can_isolate,
        is_concurrent: profile == "concurrent",
        is_verbose: run.options.verbose,
    };
    settings.install(&mut run.workspace, &run.own_program)?;
    Ok(profile)
}

fn run_tests(run: &Run, profile: &str, tests: &[Test]) -> Result<()> {
    let background_profile = if run.options.verbose { "verbose" } else { "background" };
    let (background, foreground): (Vec<_>, Vec<_>) = tests.iter().partition(|test| test.class == Class::Background);
    concurrently(
        || run_queue(run, background_profile, 19, &background),
        || run_queue(run, profile, 0, &foreground),
    )
}

fn run_queue(run: &Run, profile: &str, niceness: u8, tests: &[&Test]) -> Result<()> {
    // Without a name, nextest would run every test.
    if tests.is_empty() {
        return Ok(());
    }
    let mut command = nextest(run, "run", niceness);
    command.args(["--profile", profile, "--show-progress=counter"]);
    if run.options.verbose {
        command.arg("--no-capture");
    }
    command
        .args(["--", "--exact"])
        .args(tests.iter().map(|test| &test.path));

    // The exit status is not needed: the wrapper records each outcome, and a test without a record counts as failed.
    command.status()?;
    Ok(())
}

fn nextest(run: &Run, action: &str, niceness: u8) -> Command {
    let mut command = run.workspace.command("nice");
    command.args(["-n", &run.niceness(niceness), "cargo-nextest", "nextest", action]);
    command
        .arg("--binaries-metadata")
        .arg(run.records.logs.join("binaries.json"));
    command
        .arg("--cargo-metadata")
        .arg(run.records.logs.join("metadata.json"));
    command
}

/// Nextest kills a test that hangs, together with the wrapper that would have recorded it.
fn fail_unrecorded(records: &Records, earlier_records: usize, tests: &[Test]) -> Result<()> {
    let outcomes = records.outcomes()?.into_iter().skip(earlier_records);
    let recorded: BTreeSet<String> = outcomes.map(|record| record.name).collect();
    for test in tests.iter().filter(|test| !recorded.contains(&test.name)) {
        records.add(Outcome::Failed, test.part.name, &test.name, "it did not finish")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::records_in;

    #[test]
    fn every_selected_test_gets_exactly_one_outcome() {
        let directory = tempfile::tempdir().unwrap();
        let records = records_in(directory.path());
        let paths = [
            "skips::tier_ci::needs_root::needs_tc",
            "passes::tier_ci::needs_nginx",
            "hangs::tier_ci",
        ];
        let mut tests = Vec::from(paths.map(|path| Test::parse("faults", path).unwrap().unwrap()));

        skip_unmet(&records, &mut tests, |need| need == "nginx").unwrap();
        assert_eq!(tests.len(), 2);
        records.add(Outcome::Passed, "faults", "faults/passes", "").unwrap();
        fail_unrecorded(&records, 0, &tests).unwrap();

        let outcomes = records.outcomes().unwrap();
        let outcomes: Vec<_> = outcomes
            .iter()
            .map(|record| (record.outcome, &*record.name, &*record.reason))
            .collect();
        let expected = [
            (Outcome::Skipped, "faults/skips", "needs root"),
            (Outcome::Passed, "faults/passes", ""),
            (Outcome::Failed, "faults/hangs", "it did not finish"),
        ];
        assert_eq!(outcomes, expected);
    }

    #[test]
    fn a_pass_in_an_earlier_round_does_not_hide_a_hang() {
        let directory = tempfile::tempdir().unwrap();
        let records = records_in(directory.path());
        let tests = [Test::parse("faults", "hangs::tier_ci").unwrap().unwrap()];
        records.add(Outcome::Passed, "faults", "faults/hangs", "").unwrap();

        fail_unrecorded(&records, 1, &tests).unwrap();

        assert_eq!(records.outcomes().unwrap().last().unwrap().outcome, Outcome::Failed);
    }
}
