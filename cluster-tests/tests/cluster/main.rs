//! End-to-end tests against clusters of real server processes.

#![allow(clippy::indexing_slicing, reason = "a wrong index is a failed test")]

mod admission;
mod batch;
mod bench;
mod bootstrap;
mod compatibility;
mod configuration;
mod connections;
mod copies;
mod damage;
mod data_directory;
mod durability;
mod isolation;
mod life;
mod listeners;
mod listings;
mod memory;
mod names;
mod quarantine;
mod refusals;
mod release;
mod side_channels;
mod stalls;
mod stopping;

use std::process::Output;

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Asserts that a command succeeded, and returns its standard output.
#[track_caller]
fn done(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(0), "{}{}", stdout(output), stderr(output));
    stdout(output)
}

/// Asserts that a command exited with `code`, and parses its standard output as JSON.
#[track_caller]
fn json(output: &Output, code: i32) -> serde_json::Value {
    assert_eq!(output.status.code(), Some(code), "{}{}", stdout(output), stderr(output));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Asserts that a command exited with code 1 and that its standard error contains `says`.
#[track_caller]
fn refused(output: &Output, says: &str) {
    assert_eq!(output.status.code(), Some(1), "{}{}", stdout(output), stderr(output));
    assert!(stderr(output).contains(says), "{}", stderr(output));
}
