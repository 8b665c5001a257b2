//! The polling interval, timeout and progress output of commands that wait for the cluster to finish a change.

use std::time::Duration;

use tokio::time::Instant;

use super::Output;
use crate::output::print_line;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two reports. While a replica is copied, the text changes with every poll.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The state of one wait.
#[derive(Debug)]
pub(crate) struct Progress {
    output: Output,
    deadline: Instant,
    shown: String,
    next_report: Instant,
}

impl Progress {
    pub(crate) fn new(output: Output, timeout: Duration) -> Self {
        let now = Instant::now();
        Self {
            output,
            deadline: now + timeout,
            shown: String::new(),
            next_report: now,
        }
    }

    /// Shows `text` if it has changed, at most once per `REPORT_INTERVAL` and never with JSON output. Then waits until
    /// the next poll is due. Returns false once the timeout has passed.
    pub(crate) async fn wait(&mut self, text: String) -> bool {
        let now = Instant::now();
        if self.output == Output::Table && text != self.shown && now >= self.next_report {
            print_line(&text);
            self.shown = text;
            self.next_report = now + REPORT_INTERVAL;
        }
        if now >= self.deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        true
    }
}
