//! Where logs go and how they look, and what a panic leaves behind.

mod writer;

use std::io::IsTerminal;
use std::panic;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

use self::writer::Lines;
use crate::stdio;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum LogFormat {
    /// One line for people.
    #[default]
    #[value(alias = "text")]
    Pretty,
    /// One JSON object a line.
    Json,
}

/// Libraries whose news below warnings is of no use to an operator. openraft warns of every single message to a node that
/// is gone, thousands a second under load; `peer/link.rs` tells of such a node once.
const QUIET: &str = "h2=warn,hyper=warn,hyper_util=warn,tonic=warn,tower=warn,openraft=warn,openraft::core=error,\
                     openraft::engine::handler::replication_handler=error,openraft::replication=error,\
                     openraft::replication::snapshot_transmitter=warn";

/// openraft logs an error for every call that races with the shutdown of a Raft group, which is routine when a node stops
/// or a replica moves. These modules log nothing else that matters: the caller gets the same error as a result, and a
/// group that fails is reported through `Observer::fatal`.
const STOPPED_GROUP: &str =
    "openraft::raft::raft_inner=off,openraft::raft::stream_append=off,openraft::core::heartbeat::worker=off";

/// How long a panicking thread waits for its log line to be written.
const PANIC_WAIT: Duration = Duration::from_millis(200);

/// Starts logging to standard error. Logging never blocks or fails; see [`stdio`].
///
/// `level` is `trace` … `error`, `off` (or `never`), or filter directives such as `info,bristlecone::shard=debug`.
///
/// # Errors
/// The level cannot be read.
pub(super) fn init(level: &str, format: LogFormat) -> anyhow::Result<()> {
    let filter = filter(level)?;
    // Colours are for people: a file would keep their codes.
    let ansi = std::io::stderr().is_terminal();
    let base = tracing_subscriber::fmt().with_env_filter(filter).with_writer(Lines::new(format)).with_ansi(ansi);
    match format {
        LogFormat::Pretty => base.init(),
        LogFormat::Json => base.json().flatten_event(true).init(),
    }
    log_panics();
    Ok(())
}

pub(super) fn filter(level: &str) -> anyhow::Result<EnvFilter> {
    let name = level.to_ascii_lowercase();
    let directives = match name.as_str() {
        "never" | "off" => "off".to_string(),
        "error" | "fatal" => format!("error,{STOPPED_GROUP}"),
        "trace" | "debug" | "info" | "warn" => format!("{name},{QUIET},{STOPPED_GROUP}"),
        _ if level.contains(['=', ',', ':']) || level.starts_with("bristlecone") => level.to_string(),
        // As a directive it would name a module that does not exist, and turn all logging off.
        _ => anyhow::bail!("--log-level {level:?} is not trace, debug, info, warn, error, off or a filter directive"),
    };
    EnvFilter::try_new(&directives).map_err(|error| anyhow::anyhow!("--log-level {level:?}: {error}"))
}

/// A panic fails one request, quarantines one workflow or ends the node; the log is where its reason survives.
fn log_panics() {
    panic::set_hook(Box::new(|info| {
        let backtrace = std::backtrace::Backtrace::force_capture();
        let thread = std::thread::current();
        let message = bristlecone_storage::runtime::panic_message(info.payload());
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        let was_idle = stdio::stderr().is_idle();
        tracing::error!(location, thread = thread.name().unwrap_or_default(), %backtrace, "panic: {message}");
        // A panic that cannot unwind aborts the process next. A log that is already behind is not waited for.
        if was_idle {
            stdio::stderr().wait_until_idle(Instant::now() + PANIC_WAIT);
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_directives_are_understood() {
        assert_eq!(filter("never").expect("known").to_string(), "off");
        assert!(filter("info").expect("known").to_string().contains("openraft=warn"));
        assert_eq!(filter("warn,bristlecone=debug").expect("directives").to_string(), "bristlecone=debug,warn");
        assert!(filter("bristlecone=loud").is_err());
        assert!(filter("verbose").is_err());
        assert_eq!(filter("INFO").expect("known").to_string(), filter("info").expect("known").to_string());
    }
}
