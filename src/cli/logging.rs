//! Sets up logging: the level filter, the output format and the panic hook.

mod writer;

use std::io::IsTerminal;
use std::panic;
use std::time::{Duration, Instant};

use bristlecone_api::auth::AUDIT_TARGET;
use bristlecone_base::stdio;
use bristlecone_diagnostics::doctor::warnings::Recorder;
use bristlecone_node::server::settings::LogFormat;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::writer::Lines;

/// Filter directives for noisy libraries. openraft warns about every message to an unreachable node, which is thousands
/// per second under load; the transport logs each outage once instead.
///
/// `openraft::raft` warns when a reply or an I/O completion has no receiver, which is routine when a group stops.
/// `openraft::proposer::leader` warns about late responses, which are routine when a replica moves.
const QUIET: &str = "h2=warn,hyper=warn,hyper_util=warn,tonic=warn,tower=warn,openraft=warn,openraft::core=error,\
                     openraft::engine::handler::replication_handler=error,openraft::replication=error,\
                     openraft::raft=error,openraft::raft::api=warn,openraft::proposer::leader=error,\
                     openraft::replication::snapshot_transmitter=warn";

/// openraft logs an error for every call that races with the shutdown of a Raft group, which is routine when a node
/// stops or a replica moves. These modules log nothing else that matters: the caller gets the same error as its return
/// value, and a group that fails is reported through `Observer::fatal`.
const STOPPED_GROUP: &str =
    "openraft::raft::raft_inner=off,openraft::raft::stream_append=off,openraft::core::heartbeat::worker=off";

/// How long a panicking thread waits for its log line to be written.
const PANIC_WAIT: Duration = Duration::from_millis(200);

/// Starts logging to standard error. Logging never blocks or fails; see [`stdio`].
///
/// `level` is `trace` … `error`, `off` (or `never`), or filter directives such as
/// `info,bristlecone_engine::shard=debug`.
///
/// # Errors
/// The level is invalid.
pub(super) fn init(level: &str, format: LogFormat) -> anyhow::Result<()> {
    let filter = filter(level)?;
    // Use colors only on a terminal, to keep escape codes out of log files.
    let ansi = std::io::stderr().is_terminal();
    let base = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Lines::new(format))
        .with_ansi(ansi);
    match format {
        LogFormat::Pretty => base.finish().with(Recorder::global()).init(),
        LogFormat::Json => base.json().flatten_event(true).finish().with(Recorder::global()).init(),
    }
    log_panics();
    Ok(())
}

/// Builds the log filter for a `--log-level` value. Audit records are silenced only by `off`, or by a directive for the
/// audit target.
pub(super) fn filter(level: &str) -> anyhow::Result<EnvFilter> {
    let name = level.to_ascii_lowercase();
    let directives = match name.as_str() {
        "never" | "off" => "off".to_string(),
        "error" | "fatal" => format!("error,{AUDIT_TARGET}=info,{STOPPED_GROUP}"),
        "trace" | "debug" | "info" | "warn" => format!("{name},{AUDIT_TARGET}=info,{QUIET},{STOPPED_GROUP}"),
        _ if level.contains(['=', ',', ':']) || level.starts_with("bristlecone") => {
            format!("{AUDIT_TARGET}=info,{level}")
        }
        // Reject any other word: the filter would read it as the name of an unknown module, and log nothing.
        _ => anyhow::bail!(
            "--log-level {level:?} is not valid; use trace, debug, info, warn, error, off (or never), or levels per \
             module such as `warn,bristlecone_raft=debug`"
        ),
    };
    EnvFilter::try_new(&directives).map_err(|error| anyhow::anyhow!("--log-level {level:?}: {error}"))
}

/// Logs panics with a backtrace. A panic fails one request or job, quarantines one workflow or stops the node, and only
/// the log records why.
fn log_panics() {
    panic::set_hook(Box::new(|info| {
        let backtrace = std::backtrace::Backtrace::force_capture();
        let thread = std::thread::current();
        let message = bristlecone_runtime::panic_message(info.payload());
        let location = info.location().map_or_default(ToString::to_string);
        let was_idle = stdio::stderr().is_idle();
        tracing::error!(location, thread = thread.name().unwrap_or_default(), %backtrace, "panic: {message}");
        // A panic that cannot unwind aborts the process next, so wait for the line unless earlier lines are still
        // waiting to be written.
        if was_idle {
            stdio::stderr().wait_until_idle(Instant::now() + PANIC_WAIT);
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_levels_and_directives() {
        assert_eq!(filter("never").expect("known").to_string(), "off");
        assert!(filter("info").expect("known").to_string().contains("openraft=warn"));
        assert_eq!(
            filter("warn,bristlecone=debug").expect("directives").to_string(),
            "bristlecone=debug,audit=info,warn"
        );
        assert_eq!(
            filter("warn,audit=off").expect("directives").to_string(),
            "audit=off,warn"
        );
        assert!(filter("bristlecone=loud").is_err());
        assert!(filter("verbose").is_err());
        assert_eq!(
            filter("INFO").expect("known").to_string(),
            filter("info").expect("known").to_string()
        );
    }
}
