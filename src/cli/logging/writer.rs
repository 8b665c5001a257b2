//! Passes formatted log lines to standard error, with limits on their length and rate.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use bristlecone_api::auth::AUDIT_TARGET;
use bristlecone_base::stdio::{self, Urgency};
use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::LogFormat;

/// Longer lines are truncated. The limit leaves enough space for a backtrace.
const LINE_BYTES_MAX: usize = 64 << 10;
/// Lines that one log statement may write per [`WINDOW`]. Clients can trigger some statements at will, including
/// warnings of the HTTP/2 library.
const WINDOW_LINES_MAX: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// Creates the writer for each log line.
#[derive(Debug)]
pub(super) struct Lines {
    format: LogFormat,
    /// The start of each log statement's window and its line count. Bounded by the number of statements in the program.
    windows: Mutex<HashMap<Identifier, (Instant, u32)>>,
}

/// Writes one log line, which must be passed in a single `write` call.
#[derive(Debug)]
pub(super) struct Line {
    format: LogFormat,
    /// `None` if the line exceeds the rate limit and is dropped.
    urgency: Option<Urgency>,
}

impl Lines {
    pub(super) fn new(format: LogFormat) -> Self {
        Self {
            format,
            windows: Mutex::default(),
        }
    }

    /// Counts a line of this log statement, and returns whether it is within the rate limit.
    fn admit(&self, statement: &Metadata<'_>) -> bool {
        // Debug and configuration lines are triggered only by the operator, who needs all of them.
        if *statement.level() >= Level::DEBUG || statement.target().starts_with("bristlecone_config") {
            return true;
        }
        // The audit log has its own limits.
        if statement.target() == AUDIT_TARGET {
            return true;
        }
        let now = Instant::now();
        let mut windows = self.windows.lock();
        let (start, lines) = windows.entry(statement.callsite()).or_insert((now, 0));
        if now - *start >= WINDOW {
            *start = now;
            *lines = 0;
        }
        *lines = lines.saturating_add(1);
        *lines <= WINDOW_LINES_MAX
    }
}

impl MakeWriter<'_> for Lines {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        Line {
            format: self.format,
            urgency: Some(Urgency::Normal),
        }
    }

    fn make_writer_for(&self, statement: &Metadata<'_>) -> Line {
        let is_administrative = statement.target() == AUDIT_TARGET && *statement.level() == Level::INFO;
        let urgency = if *statement.level() == Level::ERROR || is_administrative {
            Urgency::High
        } else {
            Urgency::Normal
        };
        Line {
            format: self.format,
            urgency: self.admit(statement).then_some(urgency),
        }
    }
}

impl io::Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match self.urgency {
            Some(urgency) => stdio::stderr().push(&truncate(line, self.format), urgency),
            None => stdio::stderr().count_rate_limited(),
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Truncates a line that is too long. A JSON line stays valid JSON.
fn truncate(line: &[u8], format: LogFormat) -> Cow<'_, [u8]> {
    let Some((head, cut)) = line.split_at_checked(LINE_BYTES_MAX).filter(|(_, cut)| !cut.is_empty()) else {
        return line.into();
    };
    let head = String::from_utf8_lossy(head);
    let text = match format {
        LogFormat::Pretty => format!("{head}... truncated_bytes={}\n", cut.len()),
        LogFormat::Json => format!(
            "{}\n",
            serde_json::json!({ "message": head, "truncated_bytes": cut.len() })
        ),
    };
    text.into_bytes().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_line_stays_valid() {
        let huge = format!("{{\"message\":\"{}\"}}\n", "é".repeat(1 << 20));
        let pretty = truncate(huge.as_bytes(), LogFormat::Pretty);
        assert!(pretty.len() < LINE_BYTES_MAX + 100 && pretty.ends_with(b"\n"));
        let json: serde_json::Value =
            serde_json::from_slice(&truncate(huge.as_bytes(), LogFormat::Json)).expect("JSON");
        assert_eq!(json["truncated_bytes"], huge.len() - LINE_BYTES_MAX);
        assert_eq!(&*truncate(b"short\n", LogFormat::Json), b"short\n");
    }

    #[test]
    fn each_statement_has_its_own_rate_limit() {
        let statements = tracing::subscriber::with_default(tracing_subscriber::registry(), || {
            [
                tracing::warn_span!("one"),
                tracing::warn_span!("other"),
                tracing::debug_span!("debug"),
            ]
            .map(|span| span.metadata().expect("enabled"))
        });
        let lines = Lines::new(LogFormat::Pretty);
        let admitted = statements.map(|statement| {
            let mut count = 0;
            for _ in 0..150 {
                if lines.admit(statement) {
                    count += 1;
                }
            }
            count
        });
        assert_eq!(admitted, [100, 100, 150]);
    }
}
