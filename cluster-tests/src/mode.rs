//! Selects the short or full form of the tests, and skips tests that the host cannot run.

use std::fmt::Display;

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
