//! Sends a snapshot to a replica: an open request, then the chunks, then a done request.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_storage::log::Log;
use bristlecone_storage::state::SnapshotFile;
use bristlecone_storage::vfs::read_exact_at;
use bytes::Bytes;
use tokio::time::timeout;

use crate::NodeId;
use crate::error::Error;
use crate::frame::{
    self, Kind, SnapshotChunk, SnapshotDone, SnapshotFetch, SnapshotFileHead, SnapshotOpen, SnapshotResponse,
};
use crate::log_store::decode_vote;
use crate::network::Link;
use crate::shared::Shared;
use crate::snapshot::Files;
use crate::transport::Lane;
use crate::types::{self, Vote};

/// Assumed minimum rate at which a receiver verifies and installs a snapshot, in bytes per second.
const INSTALL_BYTES_PER_SECOND: u64 = 8 << 20;
/// How often the sender renews its reservation at the receiver while it exports the snapshot. The receiver may evict a
/// reservation that has been idle for a minute.
const RESERVATION_RENEW_INTERVAL: Duration = Duration::from_secs(20);
/// Delay after a failed transfer.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Sends the group's current rows, waits until the receiver has installed them, and returns the receiver's vote.
///
/// Dropping the future aborts the transfer. A partial transfer cannot be resumed.
pub(crate) async fn send(link: &Link, to: NodeId, vote: Vote, shared: &Arc<Shared>) -> Result<Vote, Error> {
    let sent = try_send(link, to, vote, shared).await;
    if let Err(error @ (Error::Rejected(_) | Error::Storage(_))) = &sent {
        // This warning may be the only sign that the receiver's disk is failing, because a replica writes no entries
        // while it waits for a snapshot.
        tracing::warn!(group = shared.group, peer = to, %error, "failed to send a snapshot");
    }
    if sent.is_ok() {
        shared.meters.snapshots_sent.increment(1);
    } else {
        shared.meters.snapshot_send_failures.increment(1);
        // Back off, because each attempt repeats the expensive export.
        tokio::time::sleep(RETRY_DELAY).await;
    }
    sent
}

/// Sends the group's current rows to a node that is rebuilding its state store (`rebuild.rs`). The error is the reason
/// to respond with.
pub(crate) async fn serve_fetch(link: &Link, log: &Log, to: NodeId, fetch: SnapshotFetch) -> Result<(), String> {
    let shared = &link.shared;
    let applied = shared.applied().index();
    if applied < fetch.index_min {
        return Err(format!("its replica is at entry {applied}, but entry {} is needed", fetch.index_min));
    }
    let _permit = link.snapshots.sends.acquire().await.map_err(|_| "it is stopping")?;
    // If this replica leads, the receiver can then catch up without a second snapshot.
    let _kept = shared.keep_log_after(applied);
    let snapshot = link.snapshots.export(shared).await.map_err(|error| error.to_string())?;
    // Read the vote after the rows, so that it is at least that of the leader that committed them.
    let vote = log.state(shared.group).vote.and_then(|bytes| decode_vote(bytes).ok()).ok_or("it has no vote")?;
    send_files(link, to, fetch.transfer, &vote, &snapshot).await.map_err(|error| error.to_string())
}

async fn try_send(link: &Link, to: NodeId, vote: Vote, shared: &Arc<Shared>) -> Result<Vote, Error> {
    let busy = |_| Error::Busy("the node is stopping".to_string());
    let _permit = link.snapshots.sends.acquire().await.map_err(busy)?;
    let chunk_timeout = link.config.snapshot_chunk_timeout;
    // Reserve capacity at the receiver first, so that the export is not wasted.
    let now = shared.applied();
    let (vote_now, state) = (Some(types::vote_to(&vote)), Some(now.to_record()));
    let reservation = SnapshotOpen { vote: vote_now, state, extent: now.extent, ..SnapshotOpen::default() };
    let reservation = frame::request(Kind::SnapshotOpen, shared.group, &reservation);
    step(link, to, reservation.clone(), chunk_timeout).await?;
    let mut export = pin!(link.snapshots.export(shared));
    let snapshot = loop {
        match timeout(RESERVATION_RENEW_INTERVAL, export.as_mut()).await {
            Ok(export) => break export?,
            // Ignore a failed renewal: the next one may succeed.
            Err(_) => drop(step(link, to, reservation.clone(), chunk_timeout).await),
        }
    };
    let transfer = link.snapshots.new_transfer_id();
    send_files(link, to, transfer, &vote, &snapshot).await?;
    let done = frame::request(Kind::SnapshotDone, shared.group, &SnapshotDone { transfer });
    // The receiver verifies all files before it responds, so the timeout grows with their size.
    let bytes: u64 = snapshot.files.iter().map(|file| file.bytes).sum();
    let wait = link.config.snapshot_install_timeout + Duration::from_secs(bytes / INSTALL_BYTES_PER_SECOND);
    let response = step(link, to, done, wait).await?;
    let vote = response.vote.as_ref().ok_or_else(|| Error::Rejected("the response has no vote".to_string()))?;
    Ok(types::vote_from(vote))
}

async fn send_files(link: &Link, to: NodeId, transfer: u64, vote: &Vote, snapshot: &Files) -> Result<(), Error> {
    let group = link.shared.group;
    let open = frame::request(Kind::SnapshotOpen, group, &open_message(transfer, vote, snapshot));
    step(link, to, open, link.config.snapshot_chunk_timeout).await?;
    for (number, file) in (0u32..).zip(&snapshot.files) {
        send_file(link, to, group, transfer, number, file).await?;
    }
    Ok(())
}

async fn send_file(
    link: &Link,
    to: NodeId,
    group: crate::GroupId,
    transfer: u64,
    number: u32,
    file: &SnapshotFile,
) -> Result<(), Error> {
    let open = link.snapshots.open_file(file)?;
    let mut offset = 0;
    while offset < file.bytes {
        let len = (file.bytes - offset).min(link.config.snapshot_chunk_bytes as u64);
        let (source, at) = (open.clone(), offset);
        let read = move || {
            let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
            read_exact_at(&*source, &mut bytes, at).map(|()| bytes)
        };
        let bytes = link.snapshots.blocking(read).await.map_err(|error| Error::Storage(error.to_string()))?;
        let head = SnapshotChunk { transfer, file: number, offset, crc: crc32c::crc32c(&bytes) };
        let request = frame::request_with(Kind::SnapshotChunk, group, &head, &bytes);
        step(link, to, request, link.config.snapshot_chunk_timeout).await?;
        link.shared.meters.snapshot_sent_bytes.increment(len);
        offset += len;
    }
    Ok(())
}

fn open_message(transfer: u64, vote: &Vote, snapshot: &Files) -> SnapshotOpen {
    let head = |file: &SnapshotFile| SnapshotFileHead { bytes: file.bytes, crc: file.crc };
    SnapshotOpen {
        transfer,
        vote: Some(types::vote_to(vote)),
        state: Some(snapshot.applied.to_record()),
        extent: snapshot.applied.extent,
        files: snapshot.files.iter().map(head).collect(),
    }
}

async fn step(link: &Link, to: NodeId, request: Bytes, timeout: Duration) -> Result<SnapshotResponse, Error> {
    let response = link.transport.call(to, Lane::Snapshot, request, timeout).await;
    let raw = response.map_err(|error| Error::Busy(error.to_string()))?;
    let response: SnapshotResponse =
        frame::decode_response(raw).map_err(|status| Error::Busy(format!("node {to} responded with {status:?}")))?;
    if response.rejection.is_empty() { Ok(response) } else { Err(Error::Rejected(response.rejection)) }
}
