//! The errors of this crate, grouped by what the caller can do about them.
//!
//! To *flush* is to write the state store's recent rows from memory to disk.

use bristlecone_storage::fatal::FatalError;

use crate::{GroupId, NodeId};

/// An error from opening, creating, removing or managing a group.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The settings are inconsistent. The operator must correct them.
    #[error("invalid Raft configuration: {0}")]
    Config(String),
    /// This node has no replica of the group.
    #[error("group {0} is not on this node")]
    NoSuchGroup(GroupId),
    /// This node already has a replica of the group.
    #[error("group {0} is already on this node")]
    AlreadyExists(GroupId),
    /// Another group on this node owns part of the extent.
    #[error("group {0} on this node already holds some of these slots")]
    ExtentTaken(GroupId),
    /// This node is not the leader. Retry on the leader.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        hint: Option<NodeId>,
    },
    /// A temporary condition, such as another change in progress or a shutdown. Retry later.
    #[error("temporarily unavailable: {0}")]
    Busy(String),
    /// The disk has no space for the unflushed rows. Nothing has changed, so retry once there is space.
    #[error("temporarily unavailable: no space left to flush the state store")]
    NoRoom,
    /// The request is not valid in the group's current state.
    #[error("rejected: {0}")]
    Rejected(String),
    /// The operation did not finish in time. It may still take effect.
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
    /// Storage failed. The node must stop.
    #[error("storage: {0}")]
    Storage(FatalError),
    /// The state store is missing rows that the log cannot supply. The store must be rebuilt ([`crate::Rebuild`]).
    #[error("the data directory is corrupt: {0}")]
    RowsLost(String),
    /// A stored group needs a newer binary. The node must stop.
    #[error("group {0}: {1}")]
    Unsupported(GroupId, UnsupportedLevel),
    /// The group has stopped, because of a shutdown or a failure that was reported to [`crate::Observer::fatal`].
    #[error("the group has stopped")]
    Stopped,
}

impl Error {
    /// Converts a failure of the log, the state store or a file.
    pub(crate) fn storage(error: impl std::error::Error + 'static) -> Self {
        Self::Storage(FatalError::of(&error))
    }

    /// Returns whether the cause is a full disk.
    pub fn is_disk_full(&self) -> bool {
        matches!(
            self,
            Self::NoRoom | Self::Storage(FatalError { is_disk_full: true, .. })
        )
    }
}

impl From<Error> for FatalError {
    fn from(error: Error) -> Self {
        Self {
            message: error.to_string(),
            is_disk_full: error.is_disk_full(),
        }
    }
}

/// Data was written at a feature level that this node does not understand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "it was written at feature level {level}, but this node supports no level above {max}: use a newer version, \
     without a lower --feature-level-max"
)]
pub struct UnsupportedLevel {
    level: u32,
    max: u32,
}

impl UnsupportedLevel {
    /// Fails if `level` is above `max`.
    pub(crate) fn check(level: u32, max: u32) -> Result<(), Self> {
        if level > max { Err(Self { level, max }) } else { Ok(()) }
    }
}

/// Why a proposal was not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The entry was not appended. The epoch has ended; retry on the leader.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        hint: Option<NodeId>,
    },
    /// The entry is too large and was not appended. The epoch is still valid and the sequence number is still unused.
    #[error("a write of {bytes} bytes exceeds the limit of {max} bytes for a Raft entry")]
    TooLarge {
        /// Size of the mutations in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// Nothing was written. The entry was committed as a no-op, for example because of a stale epoch or a wrong
    /// sequence number, or it was a split that is invalid or has to wait for a change of voters.
    #[error("the write was not applied, because it is not valid in the current state of the Raft group")]
    Rejected,
    /// The entry may have been applied, or may be applied later. The epoch has ended.
    #[error("the outcome is unknown: the write was not confirmed, but may still be applied")]
    Unknown,
}

/// Why a read barrier failed. The read must not be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node is not the leader, or the caller's epoch has ended.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        hint: Option<NodeId>,
    },
    /// No quorum confirmed the leadership in time.
    #[error("cannot confirm the read: no quorum responded")]
    NoQuorum,
    /// The group has stopped.
    #[error("the group has stopped")]
    Stopped,
}
