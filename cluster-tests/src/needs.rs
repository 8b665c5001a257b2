//! Checks that a test has declared what it needs from the machine.
//!
//! # Contract
//! The runner leaves out the tests whose `#[tier(…, needs(…))]` the machine does not meet. A test that runs never skips
//! itself, so a missing capability is a failure. `cluster-tests/tier` lists the capabilities.

use std::path::PathBuf;
use std::process::Command;

/// Panics if the running test has not declared `need`.
///
/// The declaration is part of the test's name, which is known only if the process runs a single test, as it does under
/// nextest. Otherwise nothing is checked.
#[track_caller]
pub fn assert_declared(need: &str) {
    let segment = format!("needs_{need}");
    let mut names = std::env::args().filter(|argument| argument.contains("::tier_"));
    let (Some(name), None) = (names.next(), names.next()) else {
        return;
    };
    if std::env::args().any(|argument| argument == "--exact") {
        assert!(
            name.split("::").any(|present| present == segment),
            "add `needs({need})` to the `#[tier]` of {name}"
        );
    }
}

/// Returns a command for `program`. Panics if it is not on the path, or the test has not declared `need`.
#[track_caller]
pub fn program(need: &str, program: &str) -> Command {
    assert_declared(need);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = std::env::split_paths(&path).any(|dir| dir.join(program).exists());
    assert!(
        is_installed,
        "{program} is not on the path: run the test with scripts/test"
    );
    Command::new(program)
}

/// Returns the path in an environment variable. Panics if that is not set, or the test has not declared `need`.
#[track_caller]
pub fn path(need: &str, variable: &str) -> PathBuf {
    assert_declared(need);
    let Some(path) = std::env::var_os(variable) else {
        panic!("{variable} is not set: run the test with scripts/test")
    };
    path.into()
}
