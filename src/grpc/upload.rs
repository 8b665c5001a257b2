//! Receives the body of a request within the memory budget.
//!
//! # Contract
//! A body is charged for its declared length before it is buffered. When memory is short, stalled uploads are evicted,
//! oldest first, so a client that leaves bodies unfinished cannot block other clients.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::codec::REQUEST_BYTES_MAX;
use super::status;
use crate::memory::{Account, Charge, Exhausted, LARGE_BYTES, Priority, Tenant};

/// Size of a gRPC message's prefix: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;
/// Memory for the HTTP/2 stream and the task of a call that waits for its body.
const STREAM_BYTES: usize = 8 << 10;
/// Age at which an upload counts as stalled and can be evicted. To make space for a small request, uploads that are
/// younger than this may be evicted too.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// The request bodies that a node is receiving.
#[derive(Debug)]
pub(super) struct Uploads {
    account: Account,
    table: Mutex<Table>,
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
struct Upload<'a> {
    uploads: &'a Uploads,
    id: u64,
    evicted: oneshot::Receiver<()>,
}

impl Uploads {
    /// Creates an empty table whose uploads are charged to `account`.
    pub fn new(account: Account) -> Self {
        Self { account, table: Mutex::default() }
    }

    /// Reads a body that holds one gRPC message. A truncated or oversized message is returned as far as it was read,
    /// and the decoder rejects it. `bytes_max` sets a lower limit than the decoder's.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if memory is short or the upload was evicted, `INVALID_ARGUMENT` if the body holds more
    /// than one message or exceeds that lower limit, or the stream's own error.
    pub async fn receive(&self, connection: Tenant, mut body: Body, bytes_max: usize) -> Result<Bytes, Status> {
        let mut upload = self.begin(connection);
        upload.reserve(STREAM_BYTES).map_err(rejected)?;
        let mut buffer = BytesMut::new();
        let mut declared = None;
        while let Some(data) = upload.next_data(&mut body).await? {
            buffer.extend_from_slice(&data);
            if declared.is_none()
                && let Some([_, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>()
            {
                let length = u32::from_be_bytes(*length) as usize;
                if length > REQUEST_BYTES_MAX {
                    break;
                }
                if length > bytes_max {
                    return Err(Status::invalid_argument(format!("this request may have at most {bytes_max} bytes")));
                }
                let whole = *declared.insert(PREFIX_BYTES + length);
                if let Err(exhausted) = upload.reserve(STREAM_BYTES + whole) {
                    drop((buffer, data));
                    upload.discard(&mut body, whole).await;
                    return Err(rejected(exhausted));
                }
                buffer.reserve(whole.saturating_sub(buffer.len()));
            }
            if declared.is_some_and(|whole| buffer.len() > whole) {
                return Err(Status::invalid_argument("the request has more than one message"));
            }
        }
        Ok(buffer.freeze())
    }

    fn begin(&self, connection: Tenant) -> Upload<'_> {
        let (alive, evicted) = oneshot::channel();
        let running = Running { since: Instant::now(), charge: self.account.charge(connection, 0), _alive: alive };
        let mut table = self.table.lock();
        table.last_id += 1;
        let id = table.last_id;
        table.running.insert(id, running);
        Upload { uploads: self, id, evicted }
    }
}

impl Upload<'_> {
    /// Sets this upload's memory charge to `bytes`, evicting older uploads if necessary.
    fn reserve(&self, bytes: usize) -> Result<(), Exhausted> {
        let account = &self.uploads.account;
        let mut table = self.uploads.table.lock();
        // The loop ends if this upload has itself been evicted. Its next read then reports the eviction.
        while let Some(own) = table.running.get_mut(&self.id) {
            let Err(exhausted) = own.charge.try_resize(bytes, Priority::Normal) else { break };
            let tenant = own.charge.tenant();
            // A connection that already holds a large share may evict only its own uploads.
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

    async fn next_data(&mut self, body: &mut Body) -> Result<Option<Bytes>, Status> {
        loop {
            let frame = tokio::select! {
                biased;
                _ = &mut self.evicted => {
                    return Err(Status::resource_exhausted("the request arrived too slowly while memory was short"));
                }
                frame = body.frame() => frame,
            };
            let Some(frame) = frame else { return Ok(None) };
            if let Ok(data) = frame?.into_data() {
                return Ok(Some(data));
            }
        }
    }

    /// Reads and discards up to `bytes` of the body, instead of resetting the stream. If data keeps arriving for many
    /// streams that were reset, the HTTP/2 library assumes an attack and closes the connection with all its other
    /// calls.
    async fn discard(&mut self, body: &mut Body, mut bytes: usize) {
        while let Ok(Some(data)) = self.next_data(body).await
            && let Some(left) = bytes.checked_sub(data.len())
        {
            bytes = left;
        }
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        self.uploads.table.lock().running.remove(&self.id);
    }
}

fn rejected(exhausted: Exhausted) -> Status {
    status::of(exhausted.into())
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, stream};
    use http_body_util::{BodyStream, Full, StreamBody};
    use tonic::Code;

    use super::*;
    use crate::memory::{Budget, Plan};

    fn message(declared: usize, sent: usize) -> Full<Bytes> {
        let length = u32::try_from(declared).expect("small").to_be_bytes();
        Full::new([&[0], &length[..], &vec![7; sent][..]].concat().into())
    }

    fn unfinished(declared: usize) -> Body {
        Body::new(StreamBody::new(BodyStream::new(message(declared, 1)).chain(stream::pending())))
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_bodies_stay_within_budget_and_block_no_requests() {
        for declared in [10, 100_000, REQUEST_BYTES_MAX] {
            let account = Budget::new(Plan::of(512 << 20).expect("enough")).uploads.clone();
            let uploads = Uploads::new(account.clone());
            let mut stalled = Vec::new();
            for connection in (0..5_000).map(Tenant::numbered) {
                let mut upload = Box::pin(tokio::task::unconstrained(uploads.receive(
                    connection,
                    unfinished(declared),
                    REQUEST_BYTES_MAX,
                )));
                if (&mut upload).now_or_never().is_none() {
                    stalled.push(upload);
                }
                assert!(account.used() <= account.capacity());
            }
            let whole =
                |bytes| uploads.receive(Tenant::of("honest"), Body::new(message(bytes, bytes)), REQUEST_BYTES_MAX);
            assert_eq!(whole(1_000).await.expect("a small upload is admitted immediately").len(), 1_005);
            tokio::time::advance(STALLED_AFTER).await;
            assert_eq!(
                whole(REQUEST_BYTES_MAX).await.expect("stalled uploads are evicted").len(),
                REQUEST_BYTES_MAX + 5
            );
            assert_eq!(stalled.remove(0).await.expect_err("evicted").code(), Code::ResourceExhausted);
            drop(stalled);
            assert_eq!(account.used(), 0);
        }
    }

    #[tokio::test]
    async fn bytes_beyond_the_message_are_rejected() {
        let uploads = Uploads::new(Budget::new(Plan::development()).uploads.clone());
        let rejected =
            uploads.receive(Tenant::NONE, Body::new(message(10, 11)), REQUEST_BYTES_MAX).await.expect_err("too long");
        assert_eq!(rejected.code(), Code::InvalidArgument);
    }
}
