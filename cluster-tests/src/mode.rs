//! Selects the short or full form of the tests, and skips tests that the host cannot run.

use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

/// Returns whether the full form was requested (`scripts/test --full`).
pub fn is_full() -> bool {
    std::env::var_os("BRISTLECONE_FULL").is_some()
}

/// Ends a test that this machine or user cannot run.
///
/// Rust's test runner reports the test as failed, so that it is never counted as passed. `scripts/test` recognizes the
/// line that this function prints, and reports the test as skipped.
pub fn skip(reason: impl Display) -> ! {
    println!("SKIPPED: {reason:#}");
    std::panic::resume_unwind(Box::new("skipped"))
}

/// Returns the path that `scripts/test` has put in an environment variable, or skips the test.
pub fn tool(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| skip(format!("{variable} is not set: run the test with scripts/test"))).into()
}

/// Returns the value of an environment variable, or `default` if it is not set. Panics if it is invalid.
pub fn setting<T: FromStr>(variable: &str, default: T) -> T {
    let parse = |text: String| text.parse().ok().unwrap_or_else(|| panic!("{variable} is invalid"));
    std::env::var(variable).map_or(default, parse)
}
