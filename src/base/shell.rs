//! Formats the commands that messages tell an operator to run.

use std::fmt::Display;

/// Quotes a word for a shell, if it needs that.
pub fn quoted(word: impl Display) -> String {
    let word = word.to_string();
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "/:._-%=".contains(c)) {
        return word;
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
