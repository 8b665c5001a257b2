//! State store errors, grouped by what the caller can do about them.

/// The result of a state store operation.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from the state store.
///
/// Except for `Invalid` and `Unsupported`, an error means that the store, or the file named in the error, can no
/// longer be used. A failure to write snapshot files affects only that export.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The disk is full and the store is poisoned. Free some space, then reopen it.
    #[error("no space left for the state store: {0}")]
    Full(String),
    /// A checksum or data structure is invalid. No corrupt data was returned, and other rows remain readable. To
    /// recover, discard the store and fetch its groups from other replicas.
    #[error("{file} is corrupt: {detail}")]
    Corrupt {
        /// The corrupt file.
        file: String,
        /// Description of the problem.
        detail: String,
    },
    /// A file system operation failed and the store is poisoned.
    #[error("I/O error in the state store: {0}")]
    Io(String),
    /// The store stopped after the given earlier error and rejects all operations.
    #[error("the state store has stopped: {0}")]
    Poisoned(Box<Error>),
    /// The call violated its contract and had no effect.
    #[error("invalid use of the state store: {0}")]
    Invalid(String),
    /// This implementation does not support the operation. The call had no effect.
    #[error("not supported by this state store: {0}")]
    Unsupported(&'static str),
}
