//! Signal handling for a node. `docs/operate/upgrades.md` lists the effect of each signal.
//!
//! # Contract
//! `start` and `start-dev` begin by installing a handler for every catchable signal that would terminate or suspend the
//! process by default. The exception is SIGTSTP (Ctrl-Z), which only `start` ignores. Faults such as SIGSEGV and
//! SIGABRT keep their default action, and Rust ignores SIGPIPE.

use std::sync::Arc;

use anyhow::Context;
use bristlecone_base::platform;
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::{Notify, watch};

/// Exit code after a repeated Ctrl-C, as shells report it.
const INTERRUPTED: i32 = 130;

const IGNORED: &[(Signal, &str)] = &[
    (Signal::USR1, "SIGUSR1"),
    (Signal::USR2, "SIGUSR2"),
    (Signal::ALARM, "SIGALRM"),
    (Signal::VTALARM, "SIGVTALRM"),
    (Signal::PROF, "SIGPROF"),
    (Signal::IO, "SIGIO"),
    (Signal::XCPU, "SIGXCPU"),
    // A write that exceeds the file size limit then fails, and is reported like any other failed write.
    (Signal::XFSZ, "SIGXFSZ"),
    (Signal::TTIN, "SIGTTIN"),
    (Signal::TTOU, "SIGTTOU"),
];

/// Stop and reload requests received as signals.
#[derive(Debug)]
pub(super) struct Signals {
    /// The name of the first signal that asked for a stop.
    stop: watch::Sender<Option<&'static str>>,
    reload: Arc<Notify>,
}

impl Signals {
    /// Installs the handlers. They run on `runtime`'s threads, so they also work while the main thread is blocked.
    ///
    /// # Errors
    /// The operating system rejects a handler.
    pub(super) fn install(runtime: &Runtime) -> anyhow::Result<Self> {
        let _entered = runtime.enter();
        let signals = Self {
            stop: watch::Sender::new(None),
            reload: Arc::default(),
        };
        for (signal, name) in [
            (Signal::TERM, "SIGTERM"),
            (Signal::INT, "SIGINT"),
            (Signal::QUIT, "SIGQUIT"),
        ] {
            let stop = signals.stop.clone();
            on(signal, move || {
                if stop.borrow().is_none() {
                    stop.send_replace(Some(name));
                } else if signal == Signal::INT {
                    tracing::warn!("SIGINT while stopping: exiting immediately");
                    bristlecone_base::stdio::exit(INTERRUPTED);
                } else {
                    // Supervisors repeat SIGTERM, or send it both to the process and to its group, so only SIGINT
                    // forces an exit.
                    tracing::info!(signal = name, "already stopping");
                }
            })?;
        }
        let reload = Arc::clone(&signals.reload);
        on(Signal::HUP, move || reload.notify_one())?;
        for (signal, name) in IGNORED.iter().chain(platform::OWN_SIGNALS) {
            ignore(*signal, name)?;
        }
        // Ignore the real-time signals: Tokio's handler stays installed after its stream is dropped. Errors are
        // expected, because the C library may reserve some of these signals.
        for number in platform::REAL_TIME_SIGNALS {
            drop(unix::signal(SignalKind::from_raw(number)));
        }
        Ok(signals)
    }

    /// Also ignores SIGTSTP (Ctrl-Z), because a suspended member keeps its connections open without responding.
    ///
    /// # Errors
    /// The operating system rejects the handler.
    pub(super) fn forbid_suspension(runtime: &Runtime) -> anyhow::Result<()> {
        let _entered = runtime.enter();
        ignore(Signal::TSTP, "SIGTSTP")
    }

    /// Completes with the signal's name once a stop was requested, even if that was before this call.
    pub(super) async fn stop_requested(&self) -> &'static str {
        // Cannot fail: the sender lives in `self`.
        self.stop
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|name| *name)
            .unwrap_or_default()
    }

    /// Completes at the next SIGHUP, or immediately if one has arrived since the last call.
    pub(super) async fn reload_requested(&self) {
        self.reload.notified().await;
    }
}

/// Ignores a signal. Logs only the first occurrence, because writing the log may itself raise SIGXFSZ or SIGTTOU.
fn ignore(signal: Signal, name: &'static str) -> anyhow::Result<()> {
    let mut is_logged = false;
    on(signal, move || {
        if !std::mem::replace(&mut is_logged, true) {
            tracing::info!(signal = name, "signal ignored");
        }
    })
}

fn on(signal: Signal, mut action: impl FnMut() + Send + 'static) -> anyhow::Result<()> {
    let number = signal.as_raw();
    let mut received =
        unix::signal(SignalKind::from_raw(number)).with_context(|| format!("cannot handle signal {number}"))?;
    tokio::spawn(async move {
        while received.recv().await.is_some() {
            action();
        }
    });
    Ok(())
}
