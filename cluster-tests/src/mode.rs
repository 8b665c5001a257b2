//! How the tests run: in the short or the long form, and what happens to one that cannot run here.

use std::fmt::Display;

/// Whether the long form was asked for (`scripts/test --full`).
pub fn is_full() -> bool {
    std::env::var_os("BRISTLECONE_FULL").is_some()
}

/// Ends a test that this machine or user cannot run.
///
/// The test harness reports it as failed, so that it is never counted as passed. `scripts/test` recognizes the line
/// that this prints, and reports the test as skipped.
pub fn skip(reason: impl Display) -> ! {
    println!("SKIPPED: {reason:#}");
    std::panic::resume_unwind(Box::new("skipped"))
}
