//! Writes, reads and searches the archived runs of a namespace. `docs/reference/formats.md` specifies the format.
//!
//! An archive keeps the histories and visibility records of closed runs in an object store, beyond their retention. The
//! [`archiver`] writes to it, and the API and the `archive` commands read it.
//!
//! # Contract
//! Every write is idempotent, and only [`Archive::delete`] deletes. To archive runs:
//! 1. Call [`Archive::write_namespace`] for each URI, at least once for each version of the namespace.
//! 2. Call [`Archive::write_history`] for each run, or [`Archive::write_part`] for each part of a large one.
//! 3. Call [`Archive::write_records`] for many runs at once, after their histories are written.
//!
//! Readers check each object against its checksums and against the name under which they found it. Compression and
//! decoding run off the runtime's threads. Readers charge their buffers to the current call, if there is one; writers
//! leave that to the caller.

pub mod archiver;
mod candidates;
mod delete;
mod history;
pub mod locations;
mod names;
mod namespaces;
mod object;
mod records;
mod scope;
mod search;
#[cfg(test)]
mod tests;
mod timelines;
mod verify;
mod write;

pub use bristlecone_proto::archive::{HistoryLocation, Record, Run};
use bristlecone_runtime::Tasks;
pub use delete::Deletion;
pub use history::{Batch, History};
pub use namespaces::Description;
pub use records::run_of;
pub use search::{Hit, Page, Position, Search};
pub use timelines::mark_if_discarded;
pub use verify::Verified;
pub use write::HistoryUpload;

use bristlecone_base::memory::Exhausted;
use bristlecone_objects as objects;
use bristlecone_objects::{Keys, Store};

/// Maximum concurrent requests of one operation.
const REQUESTS_MAX: usize = 16;

/// The part of an object store that holds one namespace's archive. Cheap to create and to clone.
#[derive(Debug, Clone)]
pub struct Archive {
    store: Store,
    tasks: Tasks,
    namespace_id: String,
    keys: Option<Keys>,
}

/// Why an archive could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store failed.
    #[error(transparent)]
    Store(#[from] objects::Error),
    /// An object is damaged, or is not what its name says.
    #[error("archived object {key} is corrupt: {reason}")]
    Corrupt {
        /// The object's key, relative to the archive's URI.
        key: String,
        /// A description of the defect.
        reason: String,
    },
    /// An intact object has a format that this version does not know.
    #[error("archived object {key} has format version {version}; read it with a newer version of Bristlecone")]
    NewerFormat {
        /// The object's key, relative to the archive's URI.
        key: String,
        /// The object's format version.
        version: u32,
    },
    /// The key that an object is encrypted with is missing.
    #[error("cannot decrypt archived object {key}: {reason}")]
    Key {
        /// The object's key, relative to the archive's URI.
        key: String,
        /// Which key is missing.
        reason: String,
    },
    /// The request cannot succeed, however often it is retried. For example, a history to be written has a gap.
    #[error("{0}")]
    Invalid(String),
    /// The current call has no memory for a buffer.
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
}

/// The result of an operation on an archive.
pub type Result<T> = std::result::Result<T, Error>;

impl Archive {
    /// Opens the archive of a namespace. `store` is the store at the namespace's archival URI.
    pub fn new(store: Store, tasks: Tasks, namespace_id: &str) -> Self {
        Self {
            store,
            tasks,
            namespace_id: namespace_id.to_owned(),
            keys: None,
        }
    }

    /// Encrypts new objects with `keys`, and decrypts those that are encrypted. Unencrypted objects stay readable.
    #[must_use]
    pub fn with_keys(self, keys: Option<Keys>) -> Self {
        Self { keys, ..self }
    }

    /// Returns the id of the namespace.
    pub fn namespace_id(&self) -> &str {
        &self.namespace_id
    }
}

impl Error {
    fn corrupt(key: &str, reason: impl Into<String>) -> Self {
        Self::Corrupt {
            key: key.to_owned(),
            reason: reason.into(),
        }
    }
}

/// Turns the error for a missing object into `None`. An operator's lifecycle rule may remove an object at any time.
fn unless_missing<T>(outcome: std::result::Result<T, objects::Error>) -> Result<Option<T>> {
    match outcome {
        Ok(found) => Ok(Some(found)),
        Err(objects::Error::NotFound(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
