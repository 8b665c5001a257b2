//! [`FatalError`], the error that makes a node stop. It records whether the cause was a full disk.
//!
//! # Contract
//! A node restarts by itself after a write to a full disk, and exits after any other fatal error. So always convert an
//! error with [`FatalError::of`], which recognizes a full disk. Building a [`FatalError`] from the error's text would
//! lose that information.

use std::error::Error;
use std::io;

use crate::log::LogError;
use crate::state;

/// Why a node, or its storage, cannot continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct FatalError {
    /// The reason, for the operator.
    pub message: String,
    /// Whether the cause is a full disk or an exhausted disk quota, so that a restart can succeed once there is space.
    pub is_disk_full: bool,
}

impl FatalError {
    /// Takes the message of `error`, and records whether its cause is a full disk.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        Self {
            message: error.to_string(),
            is_disk_full: is_disk_full(error),
        }
    }

    /// Creates an error that has nothing to do with disk space.
    pub fn other(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            is_disk_full: false,
        }
    }

    /// Puts `context` before the message.
    pub fn context(self, context: &str) -> Self {
        Self {
            message: format!("{context}: {}", self.message),
            ..self
        }
    }
}

/// Returns whether `error`, or any of its causes, is a full disk or an exhausted disk quota.
pub fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        // `io::Error::source` skips the error that it wraps, so use `get_ref`.
        return matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            || error.get_ref().is_some_and(|inner| is_disk_full(inner));
    }
    if let Some(state::Error::Poisoned(first)) = error.downcast_ref() {
        return is_disk_full(&**first);
    }
    matches!(error.downcast_ref(), Some(state::Error::Full(_)))
        || matches!(error.downcast_ref(), Some(LogError::Full(_)))
        || matches!(error.downcast_ref(), Some(FatalError { is_disk_full: true, .. }))
        || error.source().is_some_and(is_disk_full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_recognized_by_its_kind_and_not_by_its_text() {
        let poisoned = state::Error::Poisoned(Box::new(state::Error::Full(String::new())));
        assert!(is_disk_full(&io::Error::from(io::ErrorKind::QuotaExceeded)));
        assert!(is_disk_full(&io::Error::other(LogError::Full("".into()))));
        assert!(is_disk_full(&io::Error::other(
            FatalError::of(&poisoned).context("cannot apply")
        )));
        let text = "no space left: the disk is full";
        assert!(!is_disk_full(&io::Error::other(text)) && !is_disk_full(&FatalError::other(text)));
        assert!(!is_disk_full(&state::Error::Poisoned(Box::new(state::Error::Io(
            text.into()
        )))));
    }
}
