//! The errors, warnings and notes that checking a configuration produces. Nodes log them, and commands print them.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;

/// How serious a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The input is valid, but has no effect here or is interpreted in a way that the operator should know about.
    Note,
    /// Probably a mistake. The node still starts.
    Warning,
    /// The node rejects the configuration.
    Error,
}

/// One problem with a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// How serious the problem is.
    pub severity: Severity,
    /// Line number, from 1. `None` for the command line, or if the problem concerns the whole file.
    pub line: Option<usize>,
    /// The affected key. Empty if the problem does not concern a key.
    pub key: String,
    /// A description for the operator.
    pub message: String,
}

impl Problem {
    /// Creates a problem. Truncates the key and the message, because both may quote the input.
    pub fn new(severity: Severity, line: Option<usize>, key: &str, message: impl Display) -> Self {
        let truncate = |text: &str, chars| text.chars().take(chars).collect();
        Self {
            severity,
            line,
            key: truncate(key, 200),
            message: truncate(&message.to_string(), 500),
        }
    }

    /// Logs the problem as a warning. This includes notes, because an operator who sets a key expects an effect.
    pub(super) fn log(&self, source: &str) {
        tracing::warn!(source, "dynamic configuration: {self}");
    }
}

impl Display for Problem {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.message)
    }
}

/// Formats the problems as a single line.
pub(super) fn joined(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; ")
}
