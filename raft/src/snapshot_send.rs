//! Sends a snapshot to a replica: an open request, then the chunks, then a done request. A leader does this for a
//! replica that needs purged entries (`snapshot_await.rs`). Any replica does it for a node that is rebuilding its state
//! store.
//!
//! # Contract
//! - The snapshot is *streamed*: each file is exported when the previous one has been sent (`snapshot_export.rs`).
//! - A distant receiver gets several chunks per round trip (`round_trip.rs`), so either side holds at most eight chunks
//!   in memory.
//! - The transfer is throttled (`snapshot_throttle.rs`).
//! - A request without a response is repeated, so the transfer resumes where a network failure interrupted it. The
//!   receiver ignores a request that it has already processed.
//! - A transfer that has begun is a task of its own. It continues after a change of leader, because applied state is
//!   valid from any sender. It ends if the sender's replica stops, or if the receiver leaves the group.
//! - The sender *renews* the transfer every second, so that the receiver can tell a slow sender from a dead one.
//! - The transfer starts over after a longer failure, a restart of either node, or a split.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bristlecone_raft_proto::record::SnapshotProgress;
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_storage::state::SnapshotFile;
use bristlecone_storage::vfs::{VfsFile, read_exact_at};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use crate::NodeId;
use crate::error::Error;
use crate::frame::{
    self, Kind, SnapshotChunk, SnapshotDone, SnapshotFetch, SnapshotFileHead, SnapshotOpen, SnapshotQuery,
    SnapshotReport, SnapshotResponse,
};
use crate::log_store::decode_vote;
use crate::network::Link;
use crate::shared::{AppliedState, LogRetentionGuard};
use crate::snapshot::{HUNG_SOURCE_TIMEOUT, IDLE_TIMEOUT, NO_SUCH_TRANSFER, PATIENCE_MIN};
use crate::snapshot_export::Export;
use crate::snapshot_throttle::Throttle;
use crate::transport::{Lane, TransportError};
use crate::types::{self, Vote};

/// The pause between two renewals of a transfer, and the timeout of each.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
// One lost renewal does not make a transfer look stalled.
const _: () = assert!(RENEW_INTERVAL.as_millis() * 3 < PATIENCE_MIN.as_millis());
/// How long a snapshot waits for other transfers to end. The group's log cannot be purged during the wait, so it is
/// better to give up and let the next attempt begin at a later entry.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Repeats a request that got no response, until the receiver may have evicted the transfer.
const REQUEST_RETRY: RetryPolicy =
    RetryPolicy::constant("raft_snapshot_request", Duration::from_secs(1)).with_time_limit(IDLE_TIMEOUT);

/// A transfer that the receiver has accepted.
struct Opened {
    id: u64,
    export: Export,
    estimated_bytes: u64,
    permit: OwnedSemaphorePermit,
    /// Keeps the entries with which replication resumes, however long the transfer takes.
    kept: LogRetentionGuard,
}

/// Asks a replica which snapshot it is receiving.
pub(crate) async fn query(link: &Link, to: NodeId) -> Result<SnapshotReport, Error> {
    let request = frame::request(Kind::SnapshotQuery, link.shared.group, &SnapshotQuery { transfer: 0 });
    let report = link
        .call(to, Lane::Control, request, link.config.snapshot_chunk_timeout)
        .await;
    report
        .map_err(|error| Error::Busy(error.to_string()))
        .inspect_err(|error| report_failure(link, to, error))
}

/// Sends the group's current rows, waits until the receiver has installed them, and returns the receiver's vote. Once
/// the receiver has accepted the transfer, dropping the future does not end it.
pub(crate) async fn send(link: &Arc<Link>, to: NodeId, vote: Vote) -> Result<Vote, Error> {
    let opened = open_transfer(link, to, vote).await;
    let opened = opened.inspect_err(|error| report_failure(link, to, error))?;
    let transfer = run(Arc::clone(link), to, vote.leader_id.term, opened);
    if planted!(TransferEndsWithLeadership) {
        return transfer.await;
    }
    let task = link.snapshots.tasks.spawn_joined(transfer);
    task.await.unwrap_or(Err(Error::Stopped))
}

/// Sends the group's current rows to a node that is rebuilding its state store (`rebuild.rs`). The error is the reason
/// to respond with.
pub(crate) async fn serve_fetch(link: &Link, to: NodeId, fetch: SnapshotFetch) -> Result<(), String> {
    let shared = &link.shared;
    let applied = shared.applied().index();
    if applied < fetch.index_min {
        return Err(format!(
            "the node's replica is at entry {applied}, but entry {} is needed",
            fetch.index_min
        ));
    }
    let _permit = link
        .snapshots
        .sends
        .acquire()
        .await
        .map_err(|_| "the node is stopping")?;
    // Keep the entries that follow the snapshot. If this replica leads, the receiver can then catch up without a second
    // snapshot.
    let _kept = shared.keep_log_after(applied);
    // The receiver cannot tell this step from the wait for a permit, so the time limit must be on this side.
    let prepare = async {
        // Here the estimate only serves to show progress, so the transfer can do without it.
        let estimated_bytes = link.snapshots.estimate_bytes(shared).await.unwrap_or(0);
        Export::open(link).await.map(|export| (export, estimated_bytes))
    };
    let Ok(prepared) = timeout(HUNG_SOURCE_TIMEOUT, prepare).await else {
        return Err("the node's disk does not respond".to_string());
    };
    let (export, estimated_bytes) = prepared.map_err(|error| error.to_string())?;
    let mut transfer = Transfer::new(link, to, fetch.transfer, estimated_bytes);
    // Read the vote after the rows, so that it is at least that of the leader that committed them.
    let vote = stored_vote(link).ok_or("the node's replica has no stored vote")?;

    let open = open_request(link, transfer.id, &vote, &export.applied, estimated_bytes);
    let opened = transfer.step(open, link.config.snapshot_chunk_timeout).await;
    opened.map_err(|error| error.to_string())?;
    transfer.send_rows(export).await.map_err(|error| error.to_string())?;
    transfer.finish();
    Ok(())
}

/// Waits for this node's turn, opens a view of the rows, and offers them to the receiver.
async fn open_transfer(link: &Link, to: NodeId, vote: Vote) -> Result<Opened, Error> {
    let kept = link.shared.keep_log_after(link.shared.applied().index());
    let turn = Arc::clone(&link.snapshots.sends).acquire_owned();
    let Ok(Ok(permit)) = timeout(PERMIT_TIMEOUT, turn).await else {
        return Err(Error::Busy("other snapshots are being sent".to_string()));
    };

    let term = vote.leader_id.term;
    let estimated_bytes = link.snapshots.estimate_bytes(&link.shared).await?;
    let export = Export::open(link).await;
    let export = export.inspect_err(|_| link.stalls.note_failure(term, to))?;
    // The receiver relies on the rows having been committed under `vote` or an earlier one (`inbound.rs`).
    if stored_vote(link).is_none_or(|stored| stored.leader_id != vote.leader_id) {
        return Err(Error::NotLeader { hint: None });
    }

    // Try only once: a receiver that is down must not occupy the permit.
    let id = link.snapshots.new_transfer_id();
    let open = open_request(link, id, &vote, &export.applied, estimated_bytes);
    let outcome = call(link, to, open, link.config.snapshot_chunk_timeout).await;
    let response = decode_response(to, outcome)?;
    if response.is_too_large {
        link.stalls.note_failure(term, to);
    }
    // Any other rejection is not a failure, because the receiver must only finish other work first.
    require_accepted(response)?;
    Ok(Opened {
        id,
        export,
        estimated_bytes,
        permit,
        kept,
    })
}

/// The task of a transfer that the leader of `term` has opened. Returns the receiver's vote.
async fn run(link: Arc<Link>, to: NodeId, term: u64, opened: Opened) -> Result<Vote, Error> {
    let mut is_stopped = link.is_stopped.subscribe();
    let stopped = async move { drop(is_stopped.wait_for(|is_stopped| *is_stopped).await) };
    let sent = tokio::select! {
        biased;
        () = stopped => Err(Error::Stopped),
        () = until_removed(&link, to) => Err(Error::Busy("the receiver has left the group".to_string())),
        sent = send_and_install(&link, to, opened) => sent,
    };

    match &sent {
        Ok(_) => link.shared.meters.snapshots_sent.increment(1),
        Err(error) => {
            link.stalls.note_failure(term, to);
            report_failure(&link, to, error);
        }
    }
    sent
}

async fn send_and_install(link: &Link, to: NodeId, opened: Opened) -> Result<Vote, Error> {
    let _kept = opened.kept;
    let mut transfer = Transfer::new(link, to, opened.id, opened.estimated_bytes);
    transfer.send_rows(opened.export).await?;
    // The rest is the receiver's work. If its disk hangs, this node must still be able to send its replacement's rows.
    drop(opened.permit);

    let done = SnapshotDone { transfer: transfer.id };
    let done = frame::request(Kind::SnapshotDone, link.shared.group, &done);
    link.sending.lock().entry(to).or_default().is_installing = true;
    let (response, _) = transfer.step(done, link.config.install_timeout(transfer.bytes)).await?;
    let vote = response
        .vote
        .as_ref()
        .ok_or_else(|| Error::Rejected("the response has no vote".to_string()))?;
    transfer.finish();
    Ok(types::vote_from(vote))
}

/// Returns once this node has applied the removal of `node` from the group.
async fn until_removed(link: &Link, node: NodeId) {
    let is_member = || {
        link.shared
            .with_applied(|applied| applied.membership.membership().get_node(&node).is_some())
    };
    // A transfer to a new learner can begin before the entry that adds it is applied.
    while !is_member() {
        sleep(RENEW_INTERVAL).await;
    }
    while is_member() {
        sleep(RENEW_INTERVAL).await;
    }
}

fn report_failure(link: &Link, to: NodeId, error: &Error) {
    link.shared.meters.snapshot_send_failures.increment(1);
    if matches!(error, Error::Rejected(_) | Error::Storage(_)) {
        // This warning may be the only sign that the receiver's disk is failing, because a replica writes no entries
        // while it waits for a snapshot.
        tracing::warn!(group = link.shared.group, peer = to, %error, "failed to send a snapshot");
    }
}

fn stored_vote(link: &Link) -> Option<Vote> {
    decode_vote(link.log.state(link.shared.group).vote?).ok()
}

/// The sender's side of one transfer.
struct Transfer<'l> {
    link: &'l Link,
    to: NodeId,
    id: u64,
    throttle: Throttle<'l>,
    /// The number of files that have been sent, and their total size.
    files: u32,
    bytes: u64,
}

impl<'l> Transfer<'l> {
    fn new(link: &'l Link, to: NodeId, id: u64, estimated_bytes: u64) -> Self {
        link.sending.lock().insert(
            to,
            SnapshotProgress {
                sent_bytes: 0,
                estimated_bytes,
                is_installing: false,
            },
        );
        Self {
            link,
            to,
            id,
            throttle: Throttle::new(link),
            files: 0,
            bytes: 0,
        }
    }

    /// Sends all files of a transfer that the receiver has accepted.
    async fn send_rows(&mut self, export: Export) -> Result<(), Error> {
        let renewals = renew(self.link, self.to, self.id);
        tokio::select! {
            biased;
            sent = self.send_files(export) => sent,
            error = renewals => Err(error),
        }
    }

    async fn send_files(&mut self, mut export: Export) -> Result<(), Error> {
        loop {
            let began = Instant::now();
            let part = export.next_part().await?;
            self.throttle.pause(began.elapsed()).await;
            self.send_file(&part.file, part.is_last).await?;
            if part.is_last {
                return Ok(());
            }
        }
    }

    async fn send_file(&mut self, file: &SnapshotFile, is_last_file: bool) -> Result<(), Error> {
        let link = self.link;
        let open = link.snapshots.open_file(file).await?;
        let mut offset = 0;
        while offset < file.bytes {
            let first = offset;
            let window = self.window();
            let mut requests = Vec::new();
            while offset < file.bytes && requests.len() < window {
                let len = (file.bytes - offset).min(link.config.snapshot_chunk_bytes as u64);
                let bytes = read(link, Arc::clone(&*open), offset, len).await?;
                let crc = crc32c::crc32c(&bytes);
                let head = Some(head(file));
                let chunk = SnapshotChunk {
                    transfer: self.id,
                    file: self.files,
                    offset,
                    crc,
                    head,
                    is_last_file,
                };
                requests.push(frame::request_with(
                    Kind::SnapshotChunk,
                    link.shared.group,
                    &chunk,
                    &bytes,
                ));
                offset += len;
            }
            let took = self.send_chunks(requests).await?;
            let len = offset - first;
            link.shared.meters.snapshot_sent_bytes.increment(len);
            link.shared.snapshot_bytes_sent.fetch_add(len, Ordering::Relaxed);
            link.sending.lock().entry(self.to).or_default().sent_bytes = self.bytes + offset;
            self.throttle.pause(took).await;
            if !link.config.snapshot_pause_per_kib.is_zero() {
                sleep(link.config.snapshot_pause_per_kib.mul_f64(len as f64 / 1024.0)).await;
            }
        }
        self.files += 1;
        self.bytes += file.bytes;
        Ok(())
    }

    /// Ends a transfer that has succeeded.
    fn finish(self) {
        self.throttle.finish();
        self.link.stalls.clear(self.to);
    }

    /// Returns how many chunks may be in flight.
    fn window(&self) -> usize {
        self.link.transport.round_trip(self.to).snapshot_window()
    }

    /// Sends the chunks without waiting between them, and returns how long that took. If a chunk gets no response, it
    /// and all later chunks are sent again one at a time, because the receiver rejects the chunks that follow a lost
    /// chunk.
    async fn send_chunks(&self, requests: Vec<Bytes>) -> Result<Duration, Error> {
        let began = Instant::now();
        let wait = self.link.config.snapshot_chunk_timeout;
        let mut responses = Vec::new();
        // Each chunk waits behind the earlier ones, so its timeout grows with its place in the queue.
        for (request, place) in requests.iter().zip(1_u32..) {
            responses.push(
                self.link
                    .transport
                    .call(self.to, Lane::Snapshot, request.clone(), wait * place),
            );
        }
        let mut acknowledged = 0;
        for response in responses {
            let Ok(Ok(response)) = timeout(wait, response).await else {
                break;
            };
            accepted(self.to, Ok(response))?;
            acknowledged += 1;
        }
        // The throttle pauses in proportion to the returned time, so leave out the wait for a lost response.
        let mut took = if acknowledged == requests.len() {
            began.elapsed()
        } else {
            Duration::ZERO
        };
        for request in requests.into_iter().skip(acknowledged) {
            took += self.step(request, wait).await?.1;
        }
        Ok(took)
    }

    /// Repeats a request until it gets a response, or until the receiver may have evicted the transfer. Returns the
    /// response and the duration of the last attempt.
    async fn step(&self, request: Bytes, wait: Duration) -> Result<(SnapshotResponse, Duration), Error> {
        let group = self.link.shared.group;
        // An installation can take minutes, so count from the first failure and not from the first attempt.
        let mut retries = None;
        loop {
            let began = Instant::now();
            let outcome = call(self.link, self.to, request.clone(), wait).await;
            if let Err(error) = &outcome {
                let retries = retries.get_or_insert_with(|| {
                    tracing::info!(group, peer = self.to, %error, "snapshot transfer interrupted; will resume");
                    REQUEST_RETRY.begin()
                });
                if retries.has_next() {
                    retries.pause().await;
                    continue;
                }
            }
            return Ok((accepted(self.to, outcome)?, began.elapsed()));
        }
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.link.sending.lock().remove(&self.to);
    }
}

/// Renews a transfer until the receiver no longer has it. So even a sender with a hung disk learns of that.
async fn renew(link: &Link, to: NodeId, transfer: u64) -> Error {
    let request = frame::request(Kind::SnapshotQuery, link.shared.group, &SnapshotQuery { transfer });
    loop {
        sleep(RENEW_INTERVAL).await;
        // Ignore a lost renewal: the next one may arrive.
        let Ok(raw) = link
            .transport
            .call(to, Lane::Control, request.clone(), RENEW_INTERVAL)
            .await
        else {
            continue;
        };
        let report = frame::decode_response::<SnapshotReport>(raw).ok();
        let incoming = report.and_then(|report| report.incoming);
        if incoming.is_none_or(|incoming| incoming.transfer != transfer) {
            return Error::Rejected(NO_SUCH_TRANSFER.to_string());
        }
    }
}

async fn read(link: &Link, file: Arc<dyn VfsFile>, offset: u64, len: u64) -> Result<Vec<u8>, Error> {
    let read = move || {
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
        read_exact_at(&*file, &mut bytes, offset).map(|()| bytes)
    };
    link.snapshots.tasks.blocking(read).await.map_err(Error::storage)
}

fn open_request(link: &Link, transfer: u64, vote: &Vote, applied: &AppliedState, estimated_bytes: u64) -> Bytes {
    let open = SnapshotOpen {
        transfer,
        vote: Some(types::vote_to(vote)),
        state: Some(applied.to_record()),
        extent: applied.extent,
        estimated_bytes,
    };
    frame::request(Kind::SnapshotOpen, link.shared.group, &open)
}

fn head(file: &SnapshotFile) -> SnapshotFileHead {
    SnapshotFileHead {
        bytes: file.bytes,
        crc: file.crc,
    }
}

async fn call(link: &Link, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, TransportError> {
    link.transport.call(to, Lane::Snapshot, request, wait).await
}

/// Decodes the outcome of a call, and fails unless the receiver has accepted the request.
fn accepted(to: NodeId, outcome: Result<Bytes, TransportError>) -> Result<SnapshotResponse, Error> {
    require_accepted(decode_response(to, outcome)?)
}

fn decode_response(to: NodeId, outcome: Result<Bytes, TransportError>) -> Result<SnapshotResponse, Error> {
    let raw = outcome.map_err(|error| Error::Busy(error.to_string()))?;
    frame::decode_response(raw).map_err(|status| Error::Busy(format!("node {to} responded with {status:?}")))
}

fn require_accepted(response: SnapshotResponse) -> Result<SnapshotResponse, Error> {
    if response.rejection.is_empty() {
        Ok(response)
    } else {
        Err(Error::Rejected(response.rejection))
    }
}
