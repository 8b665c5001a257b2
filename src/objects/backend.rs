//! The interface that each kind of object store implements: a cloud bucket, a directory, and the simulated store.
//! [`super::Store`] adds validation, limits, timeouts, retries and metrics.

use std::fmt::Debug;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::LazyLock;

use bristlecone_base::platform::mounts::Verdict;
use bristlecone_runtime::BlockingPool;
use bytes::Bytes;
use futures::future::BoxFuture;

use super::{Error, Object};

/// The most names that [`Backend::list_dirs`] returns.
pub(super) const DIRS_MAX: usize = 100_000;
/// The usual size of a page of a listing. It is the most that all three clouds return for one request.
pub(super) const PAGE_OBJECTS: usize = 1_000;
/// The size of the largest page of a listing.
pub(super) const PAGE_OBJECTS_MAX: usize = 32_000;

/// The threads on which all stores use files. They are apart from a node's own, so that the node keeps working if a
/// shared volume hangs.
pub(super) static FILE_THREADS: LazyLock<BlockingPool> = LazyLock::new(|| BlockingPool::new("object-files"));

/// The result of one attempt.
pub(super) type Attempt<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// One bucket or directory. Paths are relative to it, and a `prefix` is empty or ends with `/`.
pub(super) trait Backend: Debug + Send + Sync + 'static {
    /// Creates or replaces an object, atomically and durably.
    fn put<'a>(&'a self, path: &'a str, body: Bytes) -> Attempt<'a, ()>;

    /// Like [`Backend::put`], but only if the object is absent. Returns whether the store accepted the write. A refusal
    /// does not prove that the object exists, because some stores also refuse while another write is in flight.
    fn create<'a>(&'a self, path: &'a str, body: Bytes) -> Attempt<'a, bool>;

    /// Starts to read an object, or the part of it that is in `range`, which is not empty.
    fn get<'a>(&'a self, path: &'a str, range: Option<Range<u64>>) -> Attempt<'a, Download>;

    /// Deletes an object. It may return [`Error::NotFound`] or succeed if there is none.
    fn delete<'a>(&'a self, path: &'a str) -> Attempt<'a, ()>;

    /// Returns the objects whose paths start with `prefix` and sort after `after`, in order. Returns fewer than `limit`
    /// only if there are no more.
    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>, limit: usize) -> Attempt<'a, Vec<Object>>;

    /// Returns the most objects to ask for in one call of [`Backend::list`].
    fn page_objects_max(&self) -> usize {
        PAGE_OBJECTS
    }

    /// Returns the names of the directories in `prefix` that hold objects, in any order. May stop once it has more than
    /// [`DIRS_MAX`].
    fn list_dirs<'a>(&'a self, prefix: &'a str) -> Attempt<'a, Vec<String>>;

    /// Judges whether the objects can last as long as the data in `data_dir`. Only a real directory can fail that.
    fn judge_storage(&self, _data_dir: Option<PathBuf>) -> Attempt<'_, Verdict> {
        Box::pin(std::future::ready(Ok(Verdict::Fine)))
    }

    /// Returns a number that no other process uses at the same time.
    fn unique_number(&self) -> u64 {
        rand::random()
    }
}

/// A read whose size is known, and for whose content no memory has been allocated yet.
pub(super) struct Download {
    pub bytes: u64,
    pub body: Attempt<'static, Bytes>,
}

impl Download {
    /// Wraps content that is in memory already.
    pub fn ready(body: Bytes) -> Self {
        Self {
            bytes: body.len() as u64,
            body: Box::pin(std::future::ready(Ok(body))),
        }
    }
}

/// Returns the part of `range` that lies in an object of `size` bytes. `None` selects the whole object.
pub(super) fn clip(range: Option<Range<u64>>, size: u64) -> Range<u64> {
    range.map_or(0..size, |range| range.start.min(size)..range.end.min(size))
}

/// The error for an object that does not exist.
pub(super) fn no_such_object() -> Error {
    Error::NotFound("the object does not exist".to_string())
}
