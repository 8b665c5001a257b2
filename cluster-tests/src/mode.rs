//! Selects the short or full form of the tests.

use std::str::FromStr;

/// Returns whether the full form was requested (`scripts/test --full`).
pub fn is_full() -> bool {
    std::env::var_os("BRISTLECONE_FULL").is_some()
}

/// Returns the value of an environment variable, or `default` if it is not set. Panics if it is invalid.
pub fn setting<T: FromStr>(variable: &str, default: T) -> T {
    let parse = |text: String| text.parse().ok().unwrap_or_else(|| panic!("{variable} is invalid"));
    std::env::var(variable).map_or(default, parse)
}
