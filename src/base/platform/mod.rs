//! Wraps the system calls and `/proc` files that only Linux has. On other systems, a measurement is reported as
//! unknown, and an operation uses a portable substitute.

mod files;
pub mod mounts;
pub mod other_processes;
mod process;

use std::ops::Range;

pub use files::{file_system, lock_holder, reserve, unnamed_file};
pub use process::*;
use rustix::process::Signal;

/// The signals that end a process by default and that POSIX does not define, with their names.
pub const OWN_SIGNALS: &[(Signal, &str)] = &[
    #[cfg(target_os = "linux")]
    (Signal::POWER, "SIGPWR"),
    #[cfg(target_os = "linux")]
    (Signal::STKFLT, "SIGSTKFLT"),
];

/// The numbers of the real-time signals.
pub const REAL_TIME_SIGNALS: Range<i32> = if cfg!(target_os = "linux") { 34..65 } else { 0..0 };

/// Returns the machine's host name in lowercase, or `None` if it has none that DNS could resolve.
pub fn host_name() -> Option<String> {
    let name = rustix::system::uname().nodename().to_str().ok()?.to_ascii_lowercase();
    rustls::pki_types::DnsName::try_from(name.as_str()).ok()?;
    Some(name)
}
