//! Checks the model of the takeover protocol, `cluster-tests/model/takeover.pml`, with Spin. It starts no server.

use std::fs;
use std::path::Path;
use std::process::Command;

use bristlecone_cluster_tests::needs;
use bristlecone_tier::tier;

use super::{assert_success, stdout};

const MODEL: &str = include_str!("../../model/takeover.pml");
/// Ends a search that has outgrown this many MiB, which fails the test.
const MEMORY_LIMIT: &str = "-DMEMLIM=4000";

#[tier(long, background, slow, needs(spin))]
fn the_promises_hold_in_every_order_of_steps() {
    for options in ["", "WRITES=2 COMMANDS=2", "COLD", "OFFLINE"] {
        assert_eq!(counterexample(options, &["-O1"]), None, "with {options:?}");
    }
}

#[tier(long, background, slow, needs(spin))]
fn removing_any_rule_breaks_a_promise() {
    for options in [
        "NO_RUN_ENTRY ENTRIES=3 ONLY=OneRuns",
        "NO_CONDITION ENTRIES=3 ONLY=OneRuns",
        "NO_FINAL_NUMBER",
        "NO_DURABLE_STOP ENTRIES=3 ONLY=NoSilentLoss",
        "NO_OWNER_CHECK",
        "NO_RECHECK",
        "NO_RECHECK_OF_FINAL OFFLINE COMMANDS=2",
        "NO_OFFLINE_SKIP OFFLINE",
    ] {
        assert_has_counterexample(options);
    }
}

/// The promises would also hold in a model in which nothing happens.
#[tier(long, background, needs(spin))]
fn the_model_reaches_each_outcome() {
    for outcome in ["TwoLossless", "CalledOff", "TakenBack", "TwoRun"] {
        assert_has_counterexample(&format!("COMMANDS=2 ONLY=Never{outcome}"));
    }
}

/// Searches breadth first, which finds a counterexample sooner.
fn assert_has_counterexample(options: &str) {
    let found = counterexample(&format!("{options} SHORTEST"), &["-O0", "-DBFS"]);
    assert!(found.is_some(), "no invariant fails with {options:?}");
}

/// Returns the steps that break an invariant, or `None` after an exhaustive search. `options` are the model's macros,
/// separated by spaces.
fn counterexample(options: &str, compiler_flags: &[&str]) -> Option<String> {
    let dir = std::env::temp_dir().join(format!("bristlecone-model-{:08x}", rand::random::<u32>()));
    fs::create_dir_all(&dir).expect("write to the temporary directory");
    fs::write(dir.join("model.pml"), MODEL).expect("write the model");
    let macros: Vec<String> = options.split_whitespace().map(|name| format!("-D{name}")).collect();
    let spin = |arguments: &[&str]| {
        let mut command = needs::program("spin", "spin");
        command.current_dir(&dir).args(&macros).args(arguments).arg("model.pml");
        command.output().expect("run Spin")
    };

    assert_success(&spin(&["-a"]));
    let compile = ["-w", "-DSAFETY", "-DNOREDUCE", MEMORY_LIMIT, "pan.c", "-o", "pan"];
    run(Command::new("gcc").args(compiler_flags).args(compile), &dir);
    let report = run(Command::new(dir.join("pan")).args(["-n", "-w24"]), &dir);

    let steps = if report.contains("assertion violated 0") {
        Some(stdout(&spin(&["-T", "-B", "-t"])))
    } else {
        let is_cut_short = report.contains("not completed") || report.contains("too small");
        assert!(report.contains("errors: 0") && !is_cut_short, "{options}: {report}");
        None
    };
    drop(fs::remove_dir_all(&dir));
    steps
}

fn run(command: &mut Command, dir: &Path) -> String {
    assert_success(&command.current_dir(dir).output().expect("start the program"))
}
