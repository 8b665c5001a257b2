//! Problems found in a configuration.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;

/// How much a problem matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Valid, but without effect here or read in a way that is worth knowing.
    Note,
    /// Probably a mistake. The node starts.
    Warning,
    /// The node rejects the configuration.
    Error,
}

/// One problem with a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub severity: Severity,
    /// Counted from 1; `None` for the command line and for a file as a whole.
    pub line: Option<usize>,
    /// Empty if it concerns no key.
    pub key: String,
    pub message: String,
}

impl Problem {
    /// Cuts key and message to a readable length: both can quote the input.
    pub fn new(severity: Severity, line: Option<usize>, key: &str, message: impl Display) -> Self {
        let cut = |text: &str, chars| text.chars().take(chars).collect();
        Self { severity, line, key: cut(key, 200), message: cut(&message.to_string(), 500) }
    }

    /// Notes are logged as warnings too: an operator who sets a key expects it to act.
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

/// The problems in one line.
pub(super) fn joined(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; ")
}
