//! The results of `doctor`'s checks, and how they are printed.
//!
//! # Contract
//! The JSON form is that of [`Report`]. `docs/reference/stable.txt` lists its stable fields.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;

use crate::cluster::table;

/// The table cuts a longer measurement. The list of findings below it has the whole text.
const CELL_CHARS_MAX: usize = 64;

/// All results.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Report {
    /// No check has failed, and the cluster is healthy if one was checked.
    pub healthy: bool,
    pub checks: Vec<Check>,
}

/// The result of one check.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Check {
    /// For a problem of the cluster, its kind.
    pub name: String,
    /// The name of the node. `None` for the cluster as a whole, and for a check of this machine.
    pub node: Option<String>,
    pub status: Status,
    /// The measured value, or why the check was skipped.
    pub measured: String,
    /// The condition for [`Status::Ok`].
    pub threshold: String,
    /// Empty unless the status is a warning or a failure.
    pub remedy: String,
    /// An error message, which may quote the operator's input. A bundle leaves it out.
    pub error: String,
}

/// The verdict of a check, in order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Skipped,
    Ok,
    Warning,
    Failed,
}

impl Report {
    pub fn new(checks: Vec<Check>) -> Self {
        Self {
            healthy: checks.iter().all(|check| check.status != Status::Failed),
            checks,
        }
    }
}

impl Check {
    /// Returns a check that has passed so far.
    pub fn new(name: &str, measured: impl Into<String>, threshold: impl Into<String>) -> Self {
        let measured = measured.into();
        let threshold = threshold.into();
        Self {
            name: name.to_string(),
            node: None,
            status: Status::Ok,
            measured,
            threshold,
            remedy: String::new(),
            error: String::new(),
        }
    }

    pub fn skipped(name: &str, reason: &str) -> Self {
        Self {
            status: Status::Skipped,
            ..Self::new(name, reason, "")
        }
    }

    /// Turns the check into a warning if `condition` holds, unless it has an earlier warning or a failure.
    pub fn warn_if(self, condition: bool, remedy: &str) -> Self {
        if condition {
            self.raise(Status::Warning, remedy)
        } else {
            self
        }
    }

    /// Turns the check into a failure if `condition` holds, unless it has an earlier failure.
    pub fn fail_if(self, condition: bool, remedy: &str) -> Self {
        if condition {
            self.raise(Status::Failed, remedy)
        } else {
            self
        }
    }

    /// Sets the status and the remedy, unless the check is already as severe.
    pub fn raise(self, status: Status, remedy: &str) -> Self {
        if status > self.status {
            Self {
                status,
                remedy: remedy.to_string(),
                ..self
            }
        } else {
            self
        }
    }

    pub fn with_error(self, error: impl Display) -> Self {
        Self {
            error: format!("{error:#}"),
            ..self
        }
    }

    fn write_finding(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let place = self
            .node
            .as_deref()
            .map_or_default(|node| format!(" on {}", printable(node)));
        writeln!(
            f,
            "\n{}: {}{place}: {}",
            self.status,
            self.name,
            printable(&self.measured)
        )?;
        let lines = [
            ("error", &self.error),
            ("expected", &self.threshold),
            ("remedy", &self.remedy),
        ];
        let mut lines = lines.into_iter().filter(|(_, text)| !text.is_empty());
        lines.try_for_each(|(label, text)| writeln!(f, "  {label}: {}", printable(text)))
    }
}

/// Writes a table of all checks, then each finding with its remedy, failures first, and then the totals.
impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut shown = table(&["STATUS", "CHECK", "NODE", "MEASURED", "THRESHOLD"]);
        for Check {
            name,
            node,
            status,
            measured,
            threshold,
            ..
        } in &self.checks
        {
            shown.add_row(
                [
                    status.to_string().as_str(),
                    name.as_str(),
                    node.as_deref().unwrap_or("-"),
                    measured.as_str(),
                    threshold.as_str(),
                ]
                .map(cell),
            );
        }
        writeln!(f, "{}", shown.trim_fmt())?;
        let with = |status| self.checks.iter().filter(move |check| check.status == status);
        with(Status::Failed)
            .chain(with(Status::Warning))
            .try_for_each(|check| check.write_finding(f))?;
        let totals = [Status::Ok, Status::Warning, Status::Failed, Status::Skipped];
        write!(
            f,
            "\n{}",
            totals
                .map(|status| format!("{status} {}", with(status).count()))
                .join(", ")
        )
    }
}

impl Display for Status {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Skipped => "skipped",
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Failed => "failed",
        })
    }
}

/// Formats microseconds as milliseconds.
pub(super) fn milliseconds(microseconds: u64) -> String {
    match microseconds {
        ..10_000 => format!("{:.1}ms", microseconds as f64 / 1e3),
        _ => format!("{}ms", microseconds / 1_000),
    }
}

fn cell(text: &str) -> String {
    let text = printable(text);
    if text.chars().count() <= CELL_CHARS_MAX {
        return text;
    }
    text.chars()
        .take(CELL_CHARS_MAX - "...".len())
        .chain("...".chars())
        .collect()
}

/// Replaces control characters, so that a name or a message cannot send commands to the terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
