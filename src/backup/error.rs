//! Errors of backups, grouped by what the caller can do about them.

use bristlecone_objects::{self as objects, frame};

/// An error from writing or reading a backup. `object` is a key relative to the store's URI.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store failed. This says nothing about the backup, and a retry may succeed.
    #[error(transparent)]
    Store(#[from] objects::Error),
    /// The node's own rows could not be read.
    #[error(transparent)]
    State(#[from] bristlecone_storage::state::Error),
    /// An object is not what was written. Use a point that does not need it.
    #[error("{object} is corrupt: {reason}")]
    Corrupt {
        /// The corrupt object.
        object: String,
        /// A description of the defect.
        reason: String,
    },
    /// Something that a point needs is not in the store. Use a point that does not need it.
    #[error("the backup is incomplete: missing {0}")]
    Missing(String),
    /// The store refuses to return an object, for example from cold storage. Other objects may be readable.
    #[error(transparent)]
    Refused(objects::Error),
    /// The key file is unreadable, or does not fit an object. The message names the remedy.
    #[error("{0}")]
    Key(String),
    /// A newer version wrote an object.
    #[error("{object} needs a newer version of Bristlecone: {reason}")]
    Unsupported {
        /// The object that cannot be read.
        object: String,
        /// The part that this version does not understand.
        reason: String,
    },
    /// A restore point has a feature level that this version does not support. The message names the remedy.
    #[error("{0}")]
    FeatureLevel(String),
    /// No cluster or point matches the request. The message says what exists.
    #[error("{0}")]
    NoMatch(String),
    /// The call violated its contract, or exceeded a limit. Nothing was written.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Returns whether the error is a fault in the stored backup, as opposed to one in reaching or decrypting it.
    pub fn is_fault_in_backup(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Missing(_))
    }

    pub(super) fn corrupt(object: &str, reason: impl ToString) -> Self {
        Self::Corrupt {
            object: object.to_owned(),
            reason: reason.to_string(),
        }
    }
}

impl From<frame::Error> for Error {
    fn from(error: frame::Error) -> Self {
        match error {
            frame::Error::Corrupt { object, reason } => Self::Corrupt { object, reason },
            frame::Error::Unsupported { object, reason } => Self::Unsupported { object, reason },
            frame::Error::Key(reason) => Self::Key(reason),
            frame::Error::Invalid(reason) => Self::Invalid(reason),
        }
    }
}
