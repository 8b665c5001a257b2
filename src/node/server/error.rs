//! Why an embedded server did not start, or has ended.

use std::io;

/// An error of a [`Server`](super::Server), grouped by what the application can do about it. The messages are written
/// for an operator, and name a setting by its flag: `--data-dir` is [`data_dir`](super::ServerBuilder::data_dir).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is missing or invalid, or conflicts with another. Nothing was started.
    #[error("{0}")]
    Config(String),
    /// A port is taken. Use another, or retry once it is free.
    #[error("{0}")]
    AddressInUse(String),
    /// Another server, in this process or another, uses the data directory.
    #[error("{0}")]
    DataDirInUse(String),
    /// Startup failed for another reason, such as an unreadable certificate, corrupt data or a rejected join.
    #[error("{0}")]
    Start(String),
    /// The running server stopped abruptly, for example after a disk error. To the cluster, this is a crash.
    #[error("{0}")]
    Failed(String),
    /// The server stopped gracefully because an operator removed it from its cluster. Its data cannot be used again.
    #[error("the node was removed from its cluster")]
    Removed,
    /// The server was stopped while the caller was waiting for it to start or become ready.
    #[error("the server has been stopped")]
    Stopped,
    /// The server has ended, but some of its work is stuck, usually on a disk that does not respond. Its data directory
    /// stays locked until the process exits, and the exit may abort inside RocksDB.
    #[error(
        "the server has ended, but could not close its storage in time, usually because the disk does not respond; \
         the data directory stays locked until this process exits"
    )]
    NotReleased,
}

impl Error {
    pub(super) fn config(error: &anyhow::Error) -> Self {
        Self::Config(format!("{error:#}"))
    }

    /// Classifies an error of startup by its cause.
    pub(super) fn startup(error: &anyhow::Error) -> Self {
        let message = format!("{error:#}");
        match error
            .chain()
            .find_map(|cause| cause.downcast_ref::<io::Error>())
            .map(io::Error::kind)
        {
            Some(io::ErrorKind::AddrInUse) => Self::AddressInUse(message),
            // Only the lock on the data directory fails with this kind.
            Some(io::ErrorKind::WouldBlock) => Self::DataDirInUse(message),
            _ => Self::Start(message),
        }
    }
}
