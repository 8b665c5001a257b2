//! Calls to one object store, with validation, limits, timeouts, retries and metrics. Backups and archives get a
//! [`Store`] from [`crate::Stores::open`]. It passes each call to a *backend*: a cloud bucket, a directory or the
//! simulated store.

mod create;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::fair_queue::FairQueue;
use bristlecone_base::memory::Tenant;
use bristlecone_base::platform::mounts::Verdict;
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::retry::RetryPolicy;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, timeout};

pub use self::create::Creation;
use super::backend::{Backend, DIRS_MAX, PAGE_OBJECTS, PAGE_OBJECTS_MAX};
use super::{BlobUri, Error, OutageRetry, key};

/// The size of the largest object that can be written or read.
pub const OBJECT_BYTES_MAX: u64 = 256 << 20;

/// The most calls in flight to one URI and its children. Further calls wait.
const CALLS_MAX: usize = 64;
/// Further calls, for tenants that have none in flight, because the transfers of another tenant may take minutes.
const CALLS_RESERVED: usize = 16;
/// Timeout of a request that transfers no object. It also limits how long a call waits because of [`CALLS_MAX`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The slowest transfer that does not time out.
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// Timeout of a whole [`Store::probe`] or [`Store::check_create`]. It is short, because an operator is waiting.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of [`Store::judge_storage`], which only resolves paths.
const JUDGE_TIMEOUT: Duration = Duration::from_secs(3);
/// These retries cover a dropped connection or a throttled request, but not an outage. An attempt that has timed out is
/// not retried.
const RETRY: RetryPolicy =
    RetryPolicy::exponential("object_store", Duration::from_millis(200), Duration::from_millis(400))
        .with_attempts(3)
        .with_time_limit(Duration::from_secs(5));

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The key, relative to the store that was listed. It includes the listed directory.
    pub key: String,
    /// The object's size.
    pub bytes: u64,
    /// When the object was written, by the store's clock. Some stores round it to seconds.
    pub modified: UnixNanos,
}

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Writes an object.
    Put,
    /// Reads an object or a part of it.
    Get,
    /// Deletes an object.
    Delete,
    /// Lists objects or directories.
    List,
}

/// The objects below one URI. Cheap to clone.
///
/// A key is relative to the URI. It has at most 760 bytes, in segments of 1 to 255 characters of `[A-Za-z0-9._-]` that
/// are separated by `/`. A key must not also be the directory of another key. A `dir` argument is empty for the whole
/// store, and may end with `/`.
///
/// Some servers list a directory `a/` before its siblings `a-1` and `a.x`, although it sorts after them. On those
/// servers, [`Store::list`] fails if it finds such names. Use [`Store::list_dirs`] on a level where they can occur.
#[derive(Debug, Clone)]
pub struct Store {
    uri: BlobUri,
    backend: Arc<dyn Backend>,
    /// The backend's path of the URI that was opened. Empty, or ends with `/`.
    root: String,
    /// The path that [`Store::child`] has appended. Empty, or ends with `/`. It is validated with each key.
    dir: String,
    turns: FairQueue,
    tenant: Tenant,
    outage_retry: Option<Arc<OutageRetry>>,
}

impl Operation {
    fn label(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Delete => "delete",
            Self::List => "list",
        }
    }

    fn verb(self) -> &'static str {
        match self {
            Self::Put => "write",
            Self::Get => "read",
            Self::Delete => "delete",
            Self::List => "list",
        }
    }
}

impl Store {
    /// Returns the store's location.
    pub fn uri(&self) -> &BlobUri {
        &self.uri
    }

    /// Returns the store of the objects in `dir`. If `dir` is not a valid key, every call to that store fails.
    pub fn child(&self, dir: &str) -> Self {
        let dir = key::dir_prefix(dir);
        Self {
            uri: self.uri.join(&dir),
            dir: format!("{}{dir}", self.dir),
            ..self.clone()
        }
    }

    /// Makes the calls to this store and its children count as those of `tenant`, when they have to wait for others.
    #[must_use]
    pub fn with_tenant(self, tenant: Tenant) -> Self {
        Self { tenant, ..self }
    }

    /// Makes the calls to this store and its children wait for the end of an outage, instead of retrying briefly. If
    /// the store already has an [`OutageRetry`], it is kept, so the time limit of the outermost caller applies.
    pub fn with_outage_retry(self, retry: OutageRetry) -> Self {
        Self {
            outage_retry: self.outage_retry.or_else(|| Some(Arc::new(retry))),
            ..self
        }
    }

    /// Judges whether the objects can last as long as the data in `data_dir`, which is `None` for a node that keeps its
    /// data in memory. Writes nothing. A bucket and a simulated store are always fine.
    ///
    /// # Errors
    /// `Unavailable` if the file system hangs.
    pub fn judge_storage(&self, data_dir: Option<&Path>) -> BoxFuture<'_, Result<Verdict, Error>> {
        let verdict = self.backend.judge_storage(data_dir.map(Path::to_path_buf));
        Box::pin(within(JUDGE_TIMEOUT, verdict))
    }

    /// Creates or replaces an object, atomically and durably.
    ///
    /// # Errors
    /// `Invalid` if `body` exceeds [`OBJECT_BYTES_MAX`]. After `Unavailable`, the object may still appear.
    pub fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move { self.put_path(&self.path(key)?, body).await })
    }

    /// Reads an object.
    ///
    /// # Errors
    /// `NotFound` if it does not exist, and `Invalid` if it exceeds [`OBJECT_BYTES_MAX`].
    pub fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move { self.get_at_most(key, OBJECT_BYTES_MAX).await })
    }

    /// Reads an object of at most `bytes_max` bytes.
    ///
    /// # Errors
    /// `NotFound` if it does not exist, and `Invalid` if it is larger. No memory is allocated for it then.
    pub fn get_at_most<'a>(&'a self, key: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            self.get_path(&self.path(key)?, None, bytes_max.min(OBJECT_BYTES_MAX))
                .await
        })
    }

    /// Reads the part of an object that is in `range`. The result is shorter, or empty, if the object ends earlier.
    ///
    /// # Errors
    /// `NotFound` if the object does not exist. An empty range is not sent to the store, and always succeeds.
    pub fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let path = self.path(key)?;
            if range.is_empty() {
                return Ok(Bytes::new());
            }
            let bytes_max = (range.end - range.start).min(OBJECT_BYTES_MAX);
            self.get_path(&path, Some(range), bytes_max).await
        })
    }

    /// Deletes an object. Succeeds if it does not exist.
    ///
    /// # Errors
    /// After `Unavailable`, the object may still disappear.
    pub fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move { self.delete_path(&self.path(key)?).await })
    }

    /// Lists the objects in `dir` and all directories below it, sorted by the bytes of their keys. The listing starts
    /// after the key `after`, which includes `dir` and need not exist. Returns fewer than `limit` objects only if there
    /// are no more. Objects whose names are not valid keys are skipped.
    ///
    /// # Errors
    /// The store cannot be listed. A directory that does not exist is empty.
    pub fn list<'a>(
        &'a self,
        dir: &'a str,
        after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<Object>, Error>> {
        Box::pin(async move {
            let base = self.base();
            let prefix = self.prefix(dir)?;
            let mut after = after.map(|after| format!("{base}{after}"));

            let mut objects = Vec::new();
            while objects.len() < limit {
                let wanted = (limit - objects.len()).min(self.backend.page_objects_max());
                let page = self.list_page(&prefix, after.as_deref(), wanted).await?;
                let is_last = page.len() < wanted;
                after = page.last().map(|object| object.key.clone());
                objects.extend(page.into_iter().filter_map(|object| {
                    let key = object
                        .key
                        .strip_prefix(&base)
                        .filter(|key| key::is_valid(key))?
                        .to_string();
                    Some(Object { key, ..object })
                }));
                if is_last {
                    break;
                }
            }

            objects.truncate(limit);
            Ok(objects)
        })
    }

    /// Like [`Store::list`], but returns all objects as a stream that fetches one page at a time.
    ///
    /// The first page is small, because many callers stop early. The pages then double in size, because a directory
    /// store reads all its names for each page.
    pub fn list_all(&self, dir: &str, after: Option<String>) -> BoxStream<'static, Result<Object, Error>> {
        let first = NextPage {
            store: self.clone(),
            dir: dir.to_owned(),
            after,
            limit: PAGE_OBJECTS,
        };
        stream::try_unfold(Some(first), fetch_page)
            .map_ok(|page| stream::iter(page).map(Ok))
            .try_flatten()
            .boxed()
    }

    /// Returns the sorted names, without `dir` or a `/`, of the directories directly in `dir` that hold objects.
    /// Some servers include directories that have just become empty.
    ///
    /// # Errors
    /// The store cannot be listed, or `dir` has more than 100,000 directories.
    pub fn list_dirs<'a>(&'a self, dir: &'a str) -> BoxFuture<'a, Result<Vec<String>, Error>> {
        Box::pin(async move {
            let prefix = self.prefix(dir)?;
            let attempt = || async {
                // The backend may need several requests for this, so it gets more time.
                let names = within(3 * REQUEST_TIMEOUT, self.backend.list_dirs(&prefix)).await?;
                if names.len() > DIRS_MAX {
                    return Err(Error::Invalid(format!(
                        "it has more than {DIRS_MAX} directories; check the URI"
                    )));
                }
                Ok(names)
            };

            let mut names = self.call(Operation::List, &prefix, attempt).await?;
            names.retain(|name| key::is_valid(name));
            names.sort_unstable();
            names.dedup();
            Ok(names)
        })
    }

    /// Checks the URI, the credentials and their permissions, by listing, writing and reading a small object that
    /// [`Store::list`] does not show. It is then deleted, if the store permits that. Takes at most 15 s.
    ///
    /// # Errors
    /// The first step that failed. Never `NotFound`.
    pub fn probe(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let prefix = self.prefix("")?;
            let path = format!("{prefix}{}probe-{:016x}", key::RESERVED, self.backend.unique_number());
            let content = Bytes::from_static(b"Written by Bristlecone to check its access. Safe to delete.\n");
            let lost = || {
                Error::Invalid(format!(
                    "{} does not return what was written to it; check the endpoint",
                    self.uri
                ))
            };

            let steps = async {
                // Listing comes first, because it has the clearest errors for a missing bucket or a wrong region.
                self.list_page(&format!("{path}/"), None, 1).await?;
                self.put_path(&path, content.clone()).await?;
                let read = match self.get_path(&path, None, 1 << 10).await {
                    Ok(found) if found == content => Ok(()),
                    Ok(_) | Err(Error::NotFound(_)) => Err(lost()),
                    Err(error) => Err(error),
                };
                drop(self.delete_path(&path).await);
                read
            };

            let outcome = timeout(PROBE_TIMEOUT, steps).await;
            outcome.unwrap_or_else(|_| Err(timed_out(PROBE_TIMEOUT).context(&format!("cannot reach {}", self.uri))))
        })
    }

    /// Creates a store whose objects are below `root` in `backend`.
    pub(super) fn new(uri: BlobUri, backend: Arc<dyn Backend>, root: String) -> Self {
        Self {
            uri,
            backend,
            root,
            dir: String::new(),
            turns: FairQueue::new("object_store_calls", CALLS_MAX).with_reserve(CALLS_RESERVED),
            tenant: Tenant::NONE,
            outage_retry: None,
        }
    }

    pub(super) fn backend(&self) -> Arc<dyn Backend> {
        Arc::clone(&self.backend)
    }

    async fn put_path(&self, path: &str, body: Bytes) -> Result<(), Error> {
        let bytes = body.len() as u64;
        let attempt = || async {
            check_size(bytes, OBJECT_BYTES_MAX)?;
            within(transfer_timeout(bytes), self.backend.put(path, body.clone())).await
        };
        self.call(Operation::Put, path, attempt).await?;
        self.count_bytes(Operation::Put, bytes);
        Ok(())
    }

    async fn get_path(&self, path: &str, range: Option<Range<u64>>, bytes_max: u64) -> Result<Bytes, Error> {
        let attempt = || self.download(path, range.clone(), bytes_max);
        self.call(Operation::Get, path, attempt).await
    }

    /// Makes one attempt to read an object.
    async fn download(&self, path: &str, range: Option<Range<u64>>, bytes_max: u64) -> Result<Bytes, Error> {
        let download = within(REQUEST_TIMEOUT, self.backend.get(path, range)).await?;
        check_size(download.bytes, bytes_max)?;
        let body = within(transfer_timeout(download.bytes), download.body).await?;
        self.count_bytes(Operation::Get, body.len() as u64);
        Ok(body)
    }

    async fn delete_path(&self, path: &str) -> Result<(), Error> {
        match self
            .call(Operation::Delete, path, || {
                within(REQUEST_TIMEOUT, self.backend.delete(path))
            })
            .await
        {
            Err(Error::NotFound(_)) => Ok(()),
            outcome => outcome,
        }
    }

    async fn list_page(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Object>, Error> {
        self.call(Operation::List, prefix, || {
            within(REQUEST_TIMEOUT, self.backend.list(prefix, after, limit))
        })
        .await
    }

    /// Runs `attempt` with retries, records the metrics of the call, and adds the operation and the key to its error.
    async fn call<T, F>(&self, operation: Operation, path: &str, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let began = Instant::now();
        let outcome = match &self.outage_retry {
            Some(outage) => outage.run(|| self.in_turn(&attempt)).await,
            None => {
                self.in_turn(|| {
                    RETRY
                        .begin()
                        .run(&attempt, |error| matches!(error, Error::Unavailable(_)))
                })
                .await
            }
        };

        let scheme = self.uri.scheme().as_str();
        let name = operation.label();
        let result = outcome.as_ref().map_or_else(Error::label, |_| "ok");
        metrics::counter!("object_store_requests", "scheme" => scheme, "operation" => name, "outcome" => result)
            .increment(1);
        metrics::histogram!("object_store_latency", "scheme" => scheme, "operation" => name).record(began.elapsed());

        outcome.map_err(|error| {
            let verb = operation.verb();
            error.context(&match path.strip_prefix(&self.base()).unwrap_or(path) {
                "" => format!("cannot {verb} {}", self.uri),
                key if key.starts_with(key::RESERVED) && key.ends_with('/') => format!("cannot {verb} {}", self.uri),
                key if key.starts_with(key::RESERVED) => format!("cannot {verb} a test object in {}", self.uri),
                key => format!("cannot {verb} {key} in {}", self.uri),
            })
        })
    }

    /// Waits for the tenant's turn among the [`CALLS_MAX`] calls in flight, and then runs `work`.
    async fn in_turn<T, F>(&self, work: impl FnOnce() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let Ok(Ok(_turn)) = timeout(REQUEST_TIMEOUT, self.turns.acquire(self.tenant)).await else {
            return Err(Error::Unavailable(format!(
                "the store is slow: {CALLS_MAX} earlier calls have not finished"
            )));
        };
        work().await
    }

    fn count_bytes(&self, operation: Operation, bytes: u64) {
        let scheme = self.uri.scheme().as_str();
        metrics::counter!("object_store_bytes", "scheme" => scheme, "operation" => operation.label()).increment(bytes);
    }

    /// Returns the backend's path of this store.
    fn base(&self) -> String {
        format!("{}{}", self.root, self.dir)
    }

    /// Validates `key`, and returns its path in the backend.
    fn path(&self, key: &str) -> Result<String, Error> {
        let key = format!("{}{key}", self.dir);
        key::check(&key)?;
        Ok(format!("{}{key}", self.root))
    }

    /// Validates `dir`, and returns the backend's prefix of the objects in it.
    fn prefix(&self, dir: &str) -> Result<String, Error> {
        let dir = format!("{}{}", self.dir, key::dir_prefix(dir));
        dir.strip_suffix('/').map_or(Ok(()), key::check)?;
        Ok(format!("{}{dir}", self.root))
    }
}

/// The position of [`Store::list_all`] in its listing.
struct NextPage {
    store: Store,
    dir: String,
    after: Option<String>,
    limit: usize,
}

/// Fetches a page, and returns it with the position of the following page, if there may be one.
async fn fetch_page(page: Option<NextPage>) -> Result<Option<(Vec<Object>, Option<NextPage>)>, Error> {
    let Some(page) = page else { return Ok(None) };
    let objects = page.store.list(&page.dir, page.after.as_deref(), page.limit).await?;

    let last_of_full_page = objects.get(page.limit - 1);
    let next = last_of_full_page.map(|last| NextPage {
        after: Some(last.key.clone()),
        limit: (2 * page.limit).min(PAGE_OBJECTS_MAX),
        ..page
    });
    Ok(Some((objects, next)))
}

async fn within<T>(limit: Duration, attempt: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    timeout(limit, attempt).await.unwrap_or_else(|_| Err(timed_out(limit)))
}

fn timed_out(limit: Duration) -> Error {
    Error::Unavailable(format!(
        "timed out after {} s; check the store and the network path to it",
        limit.as_secs()
    ))
}

fn transfer_timeout(bytes: u64) -> Duration {
    REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
}

fn check_size(bytes: u64, bytes_max: u64) -> Result<(), Error> {
    if bytes > bytes_max {
        return Err(Error::Invalid(format!(
            "the object has {bytes} bytes, and the limit is {bytes_max}"
        )));
    }
    Ok(())
}
