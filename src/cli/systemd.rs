//! Reports the state of a node to systemd, for a unit with `Type=notify`.
//!
//! # Contract
//! `READY=1` ends `systemctl start`. It is sent when the node serves, or when the node has waited for other nodes or an
//! operator for [`WAIT_MAX`], because that wait may never end. The status line tells the two apart. The node's own
//! work, such as replaying its log, delays it without a limit.

use std::convert::Infallible;
use std::time::Duration;

use bristlecone_node::server::Server;
use sd_notify::NotifyState;
use tokio::time::{Instant, sleep};

use super::signals::Signals;

/// How long a node that waits for others delays `systemctl start` and the boot.
const WAIT_MAX: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Sends the node's state whenever it changes. Does nothing unless systemd has asked for it.
pub(super) async fn report(server: &Server, signals: &Signals) -> Infallible {
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        tokio::select! {
            biased;
            _ = signals.stop_requested() => notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]),
            never = report_progress(server) => match never {},
        }
    }
    std::future::pending().await
}

/// Sets the line that `systemctl status` shows.
pub(super) fn set_status(status: &str) {
    // A line break would begin another field of the message.
    notify(&[NotifyState::Status(&status.replace('\n', " "))]);
}

async fn report_progress(server: &Server) -> Infallible {
    let mut last_status = String::new();
    let mut waiting_since = None;
    let mut has_sent_ready = false;
    loop {
        let reason = server.unready_reason();
        let status = reason.as_deref().unwrap_or("serving");
        if status != last_status {
            set_status(status);
            last_status = status.to_owned();
        }

        if !has_sent_ready {
            if waiting_since.is_none() && server.depends_on_others() {
                waiting_since = Some(Instant::now());
            }
            if reason.is_none() || waiting_since.is_some_and(|since| since.elapsed() >= WAIT_MAX) {
                notify(&[NotifyState::Ready]);
                has_sent_ready = true;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot report the node's state to systemd");
    }
}
