//! Receives the body of a request (an *upload*) within the memory budget, for the gRPC, HTTP and console servers. To
//! *evict* an upload is to fail its request, which frees its memory.
//!
//! # Contract
//! A body is charged for its declared length before it is buffered. When memory is short, stalled uploads are evicted,
//! oldest first, so a client that leaves bodies unfinished cannot block other clients. A body must arrive within 30 s.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_base::memory::{Account, Charge, LARGE_BYTES, Tenant};
use bristlecone_proto::Priority;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::{code, plain};
use bytes::Bytes;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;

/// Memory for the HTTP/2 stream and the task of a call that waits for its body.
pub(crate) const STREAM_BYTES: usize = 8 << 10;
/// Age at which an upload counts as stalled and can be evicted. To make space for a small request, uploads that are
/// younger than this may be evicted too.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// Time that a client has to send a body.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(30);

/// The request bodies that a node is receiving.
#[derive(Debug)]
pub(crate) struct Uploads {
    account: Account,
    table: Mutex<Table>,
}

/// Why a body was not received.
#[derive(Debug)]
pub(crate) enum UploadError {
    /// The body exceeds its limit.
    TooLarge,
    /// Memory is short, or the stream failed.
    Rejected(Rejection),
}

#[derive(Debug, Default)]
struct Table {
    last_id: u64,
    /// Uploads in progress by id, oldest first.
    running: BTreeMap<u64, Running>,
}

#[derive(Debug)]
struct Running {
    since: Instant,
    charge: Charge,
    /// Dropping this sender evicts the upload.
    _alive: oneshot::Sender<()>,
}

/// One upload's entry in the table.
pub(crate) struct Upload<'a> {
    uploads: &'a Uploads,
    id: u64,
    evicted: oneshot::Receiver<()>,
    deadline: Instant,
}

impl Uploads {
    /// Creates an empty table whose uploads are charged to `account`.
    pub fn new(account: Account) -> Self {
        Self {
            account,
            table: Mutex::default(),
        }
    }

    /// Reads a whole body of at most `bytes_max` bytes. Its length need not be declared.
    ///
    /// # Errors
    /// See [`UploadError`].
    pub async fn receive(&self, connection: Tenant, mut body: Body, bytes_max: usize) -> Result<Bytes, UploadError> {
        let declared = usize::try_from(http_body::Body::size_hint(&body).lower()).unwrap_or(usize::MAX);
        if declared > bytes_max {
            return Err(UploadError::TooLarge);
        }
        let mut upload = self.begin(connection);
        upload.reserve(STREAM_BYTES + declared)?;
        let mut buffer = Vec::with_capacity(declared);
        while let Some(data) = upload.next_data(&mut body).await? {
            let needed = buffer.len() + data.len();
            if needed > bytes_max {
                return Err(UploadError::TooLarge);
            }
            if needed > buffer.capacity() {
                let capacity = needed.next_power_of_two().min(bytes_max);
                upload.reserve(STREAM_BYTES + capacity)?;
                buffer.reserve_exact(capacity - buffer.len());
            }
            buffer.extend_from_slice(&data);
        }
        Ok(buffer.into())
    }

    /// Registers an upload, for a caller that learns the length from the body itself.
    pub fn begin(&self, connection: Tenant) -> Upload<'_> {
        let (alive, evicted) = oneshot::channel();
        let since = Instant::now();
        let running = Running {
            since,
            charge: self.account.charge(connection, 0),
            _alive: alive,
        };
        let mut table = self.table.lock();
        table.last_id += 1;
        let id = table.last_id;
        table.running.insert(id, running);
        Upload {
            uploads: self,
            id,
            evicted,
            deadline: since + UPLOAD_TIME_MAX,
        }
    }
}

impl Upload<'_> {
    /// Sets this upload's memory charge to `bytes`, evicting older uploads if necessary.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if memory is short.
    pub fn reserve(&self, bytes: usize) -> Result<(), Rejection> {
        let account = &self.uploads.account;
        let mut table = self.uploads.table.lock();
        // The loop ends if this upload has itself been evicted. Its next read then reports the eviction.
        while let Some(own) = table.running.get_mut(&self.id) {
            let Err(exhausted) = own.charge.try_resize(bytes, Priority::Normal) else {
                break;
            };
            let tenant = own.charge.tenant();
            // A connection that already holds more than an eighth of the memory for uploads may evict only its own
            // uploads.
            let is_heavy = account.held(tenant).0 > account.capacity() / 8;
            let evicts_any = bytes <= LARGE_BYTES && !is_heavy;
            let victim = table
                .running
                .range(..self.id)
                .take_while(|(_, other)| evicts_any || other.since.elapsed() >= STALLED_AFTER)
                .find(|(_, other)| !is_heavy || other.charge.tenant() == tenant);
            let victim = victim.map(|(id, _)| *id).ok_or(exhausted)?;
            table.running.remove(&victim);
            metrics::counter!("memory_budget_evictions", "account" => "uploads").increment(1);
        }
        Ok(())
    }

    /// Returns the next part of the body, or `None` at its end.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if the upload was evicted, `DEADLINE_EXCEEDED` if it is too slow, or the stream's own
    /// error.
    pub async fn next_data(&mut self, body: &mut Body) -> Result<Option<Bytes>, Rejection> {
        loop {
            let frame = tokio::select! {
                biased;
                _ = &mut self.evicted => {
                    let message = "the request arrived too slowly while memory was short; retry";
                    return Err(plain(code::RESOURCE_EXHAUSTED, message));
                }
                frame = timeout_at(self.deadline, body.frame()) => {
                    frame.map_err(|_| plain(code::DEADLINE_EXCEEDED, "the request body did not arrive in time; retry"))?
                }
            };
            let Some(frame) = frame else { return Ok(None) };
            let frame = frame.map_err(|status: Status| plain(status.code().into(), status.message()))?;
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
    }

    /// Reads and discards up to `bytes` of the body, instead of resetting the stream. If data keeps arriving for many
    /// streams that were reset, the HTTP/2 library assumes an attack and closes the connection with all its other
    /// calls.
    pub async fn discard(&mut self, body: &mut Body, mut bytes: usize) {
        while let Ok(Some(data)) = self.next_data(body).await
            && let Some(left) = bytes.checked_sub(data.len())
        {
            bytes = left;
        }
    }
}

impl From<Rejection> for UploadError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        self.uploads.table.lock().running.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_base::memory::{Budget, Plan};
    use futures::stream;
    use http_body_util::{Full, StreamBody};

    use super::*;

    #[tokio::test]
    async fn the_limit_applies_whether_or_not_the_length_is_declared() {
        let account = Budget::new(Plan::development()).uploads.clone();
        let uploads = Uploads::new(account.clone());
        let declared = |bytes| Body::new(Full::new(Bytes::from(vec![7; bytes])));
        let chunked = |bytes| {
            let chunk = |_| Ok::<_, Status>(http_body::Frame::data(Bytes::from_static(&[7])));
            Body::new(StreamBody::new(stream::iter((0..bytes).map(chunk))))
        };
        for body in [declared(100), chunked(100)] {
            assert_eq!(
                uploads.receive(Tenant::NONE, body, 100).await.expect("it fits").len(),
                100
            );
        }
        for body in [declared(101), chunked(101)] {
            assert!(matches!(
                uploads.receive(Tenant::NONE, body, 100).await,
                Err(UploadError::TooLarge)
            ));
        }
        assert_eq!(account.used(), 0);
    }
}
