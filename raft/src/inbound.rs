//! Handles requests from replicas on other nodes. The peer transport passes each request to [`Groups::handle`], which
//! decodes it (`frame.rs`), makes our own safety checks, and passes it on to openraft or to the snapshot receiver.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bristlecone_runtime::planted;
use bristlecone_storage::fatal::FatalError;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::Snapshot;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use prost::Message;
use tokio::time::Instant;

use crate::error::UnsupportedLevel;
use crate::frame::{
    self, AppendResponse, Kind, Request, SnapshotChunk, SnapshotDone, SnapshotOpen, SnapshotQuery, SnapshotResponse,
    Status, Suspension, TransferRequest, TransferResponse,
};
use crate::group::Group;
use crate::groups::{Groups, Node};
use crate::log_store::decode_vote;
use crate::snapshot::{Files, SnapshotData};
use crate::transport::Lane;
use crate::types::{self, LogId, Vote};
use crate::{NodeId, cold_start, sleep, snapshot_send, tombstone};

impl Groups {
    /// Handles a request that `from` sent with [`crate::Transport::call`], and returns the encoded response.
    ///
    /// Requests on one lane are processed in the order of the calls to this function, regardless of the order in
    /// which the futures are polled. Dropping a future discards the response.
    pub fn handle(&self, from: NodeId, _lane: Lane, request: Bytes) -> BoxFuture<'static, Bytes> {
        let node = self.node.clone();
        let mut response = match frame::decode_request(request) {
            Err(status) => return std::future::ready(frame::error_response(status)).boxed(),
            Ok(request) => tokio::task::unconstrained(async move {
                match serve(&node, from, request).await {
                    Ok(response) => response,
                    Err(status) => frame::error_response(status),
                }
            })
            .boxed(),
        };
        // Poll once now: the first poll passes the request to the group's core, which preserves the order.
        match (&mut response).now_or_never() {
            Some(ready) => std::future::ready(ready).boxed(),
            None => response,
        }
    }
}

async fn serve(node: &Arc<Node>, from: NodeId, request: Request) -> Result<Bytes, Status> {
    let group = node.group(request.group).ok_or(Status::NoSuchGroup);
    match request.kind {
        Kind::Append => append(&group?, from, request.body).await,
        Kind::Vote => vote(node, &group?, request.body, false).await,
        Kind::PreVote => vote(node, &group?, request.body, true).await,
        Kind::Transfer => transfer(&group?, request.body).await,
        Kind::SnapshotOpen => snapshot_open(node, &group?, request.body).await,
        Kind::SnapshotChunk => {
            let (chunk, bytes) = frame::decode_sized::<SnapshotChunk>(request.body).ok_or(Status::Malformed)?;
            Ok(snapshot_response(node.snapshots.chunk(group?.id(), chunk, bytes).await))
        }
        Kind::SnapshotDone => snapshot_done(node, &group?, request.body).await,
        Kind::SnapshotQuery => snapshot_query(node, &group?, request.body),
        Kind::Suspension => suspend(&group?, from, request.body),
        Kind::SnapshotFetch => {
            let group = group?;
            let link = &group.inner.link;
            Ok(snapshot_response(
                snapshot_send::serve_fetch(link, from, decode(request.body)?).await,
            ))
        }
        Kind::Pulse => Ok(frame::response(&sleep::serve_pulse(node, from, &decode(request.body)?))),
    }
}

async fn append(group: &Group, from: NodeId, body: Bytes) -> Result<Bytes, Status> {
    let (head, entries) = frame::decode_append(body).ok_or(Status::Malformed)?;
    let vote = head.vote.as_ref().map(types::vote_from).ok_or(Status::Malformed)?;
    let previous = head.previous.as_ref().map(types::log_id_from);
    if vote.leader_id.node_id != from || !vote.committed || !consecutive(previous, &entries) {
        return Err(Status::Malformed);
    }
    if group.is_suspended() && !planted!(SuspendedReplicaAcknowledges) {
        return Err(Status::Suspended);
    }

    let leader_log = previous.into_iter().chain(entries.iter().map(|entry| entry.log_id));
    let refuses_entries = !entries.is_empty() && group.inner.refuses_entries.load(Ordering::Relaxed);
    if is_forked(group, &vote, leader_log) || refuses_entries {
        return Err(Status::Stopped);
    }

    // The core may be waiting for a hung state store, and then it does not see this request.
    group.inner.shared.note_vote(vote.leader_id);
    let request = AppendEntriesRequest {
        vote,
        prev_log_id: previous,
        entries,
        leader_commit: head.committed.as_ref().map(types::log_id_from),
    };
    let response = group
        .inner
        .core
        .append_entries(request)
        .await
        .map_err(|_| Status::Stopped)?;

    let (outcome, higher_vote) = match response {
        Ok(_) => (AppendResponse::ACCEPTED, None),
        Err(AppendError::Conflict { log_id: _, hint: _ }) => (AppendResponse::CONFLICT, None),
        Err(AppendError::HigherVote(vote)) => (AppendResponse::HIGHER_VOTE, Some(vote)),
    };
    if higher_vote.is_none() {
        group.inner.leader_contact.append.record();
        group.inner.link.cold_start.end();
        group.inner.shared.set_needed_after(head.needed_after);
    }
    Ok(frame::response(&AppendResponse {
        outcome,
        vote: higher_vote.as_ref().map(types::vote_to),
    }))
}

/// Returns whether this replica is *forked*: it has applied entries that the leader's log cannot contain. `ids` are
/// some log ids of the leader. The caller must then reject the append, because openraft would acknowledge the leader's
/// entries without replacing the applied ones.
fn is_forked(group: &Group, vote: &Vote, mut ids: impl Iterator<Item = LogId>) -> bool {
    let Some(applied) = group.inner.shared.with_applied(|applied| applied.log_id) else {
        return false;
    };
    // Within one log, ids grow with the index. So an id whose order relative to `applied` differs from the order of
    // their indexes belongs to a different log.
    let contradiction = ids.find(|id| id.cmp(&applied) != id.index.cmp(&applied.index));
    // A deposed leader may well have other entries, so ignore a sender whose vote is older than this replica's.
    if let Some(id) = contradiction
        && local_vote(group).0.is_none_or(|own| own.leader_id <= vote.leader_id)
    {
        group.inner.forked_at.get_or_init(|| id.index);
    }
    group.forked_at().is_some()
}

/// Returns whether `entries` follow `previous` without gaps. openraft assumes this without checking.
fn consecutive(previous: Option<LogId>, entries: &[crate::entry::Entry]) -> bool {
    let first = previous.map_or(0, |id| id.index + 1);
    entries
        .iter()
        .zip(first..)
        .all(|(entry, index)| entry.log_id.index == index)
}

async fn vote(node: &Node, group: &Group, body: Bytes, pre: bool) -> Result<Bytes, Status> {
    let rpc: frame::VoteRequest = decode(body)?;
    let candidate = rpc.vote.as_ref().map(types::vote_from).ok_or(Status::Malformed)?;
    let last_log_id = rpc.last.as_ref().map(types::log_id_from);
    // A suspended replica has lost track of what it acknowledged, so it must not grant votes.
    let is_unfit = group.is_suspended() || tombstone::forbids(&group.inner.log, group.id(), last_log_id);
    let (vote, last) = local_vote(group);
    let leadership_transfer_from = rpc.transfer_from.as_ref().map(types::vote_from);
    // A replica refuses votes while it receives pulses, as it does during openraft's lease. The exception is a
    // leadership transfer by the leader that this replica follows.
    let is_transfer = leadership_transfer_from.is_some() && leadership_transfer_from == vote;
    if is_unfit || cold_start::abstains(node, group) || (!is_transfer && group.has_sleeping_leader()) {
        let response = frame::VoteResponse {
            vote: vote.as_ref().map(types::vote_to),
            last,
            ..Default::default()
        };
        return Ok(frame::response(&response));
    }

    let request = VoteRequest {
        vote: candidate,
        last_log_id,
        leadership_transfer_from,
    };
    let core = &group.inner.core;
    let response = if pre {
        core.pre_vote(request).await
    } else {
        core.vote(request).await
    };
    let response = response.map_err(|_| Status::Stopped)?;
    Ok(frame::response(&frame::VoteResponse {
        vote: Some(types::vote_to(&response.vote)),
        last: response.last_log_id.as_ref().map(types::log_id_to),
        granted: response.vote_granted,
        is_cold: group.inner.link.cold_start.is_cold(),
    }))
}

async fn transfer(group: &Group, body: Bytes) -> Result<Bytes, Status> {
    let rpc: TransferRequest = decode(body)?;
    let from = rpc.from.as_ref().map(types::vote_from).ok_or(Status::Malformed)?;
    let rejection = if group.is_suspended() {
        "the replica is suspended".to_string()
    } else {
        let request = TransferLeaderRequest::new(from, rpc.to, rpc.last.as_ref().map(types::log_id_from));
        let response = group
            .inner
            .core
            .handle_transfer_leader(request)
            .await
            .map_err(|_| Status::Stopped)?;
        response.err().map_or_default(|error| error.to_string())
    };
    Ok(frame::response(&TransferResponse { rejection }))
}

fn snapshot_query(node: &Node, group: &Group, body: Bytes) -> Result<Bytes, Status> {
    let SnapshotQuery { transfer } = decode(body)?;
    if group.is_suspended() {
        return Err(Status::Suspended);
    }
    node.snapshots.renew(group.id(), transfer);
    let mut report = node.snapshots.report(group.id(), group.applied(), &group.inner.config);
    // An installation may have ended meanwhile. A report that showed neither it nor its result would cost a transfer.
    report.applied = group.applied();
    Ok(frame::response(&report))
}

async fn snapshot_open(node: &Node, group: &Group, body: Bytes) -> Result<Bytes, Status> {
    let open: SnapshotOpen = decode(body)?;
    if group.is_suspended() {
        return Err(Status::Suspended);
    }
    let level = open
        .state
        .as_ref()
        .and_then(|state| state.cursor)
        .map_or(0, |cursor| cursor.feature_level);
    // Stop before the transfer, while the replica's rows and log are untouched.
    if let Err(error) = UnsupportedLevel::check(level, group.inner.config.feature_level_max) {
        let error = FatalError::other(format!("snapshot of group {}: {error}", group.id()));
        group.inner.shared.observer.fatal(Some(group.id()), &error);
        return Err(Status::Stopped);
    }
    // A deposed leader may finish its transfer, but must not replace that of its successor.
    let vote = open.vote.as_ref().map(types::vote_from).ok_or(Status::Malformed)?;
    let is_deposed = local_vote(group).0.is_some_and(|own| own.leader_id > vote.leader_id);
    if is_deposed && !planted!(DeposedLeaderOpensTransfer) {
        return Ok(snapshot_response(Err("the sender no longer leads".to_string())));
    }
    if let Err(rejection) = node.snapshots.require_room_to_receive(open.estimated_bytes).await {
        return Ok(frame::response(&SnapshotResponse {
            rejection,
            vote: None,
            is_too_large: true,
        }));
    }
    Ok(snapshot_response(node.snapshots.open(group.id(), &open).await))
}

async fn snapshot_done(node: &Arc<Node>, group: &Group, body: Bytes) -> Result<Bytes, Status> {
    let SnapshotDone { transfer } = decode(body)?;
    let host = Arc::clone(node);
    let replica = group.clone();
    let install = async move {
        install_snapshot(&host, &replica, transfer)
            .await
            .unwrap_or_else(frame::error_response)
    };
    node.snapshots
        .install_once(group.id(), transfer, install)
        .await
        .ok_or(Status::Stopped)
}

/// Installs a complete transfer, and responds with the replica's vote.
///
/// openraft accepts a snapshot only with the vote of the current leader. The rows were committed under the sender's
/// vote or an earlier one, so every later leader has their entries, and could have sent the same snapshot. If the
/// sender has been deposed, the snapshot is therefore installed with the vote of the leader that this replica follows.
async fn install_snapshot(node: &Node, group: &Group, transfer: u64) -> Result<Bytes, Status> {
    // Complete the transfer first, or it could be evicted as idle while it waits.
    let (mut vote, files) = match node.snapshots.done(group.id(), transfer).await {
        Ok(complete) => complete,
        Err(rejection) => return Ok(snapshot_response(Err(rejection))),
    };
    let files = Arc::new(files);
    let config = &group.inner.config;
    let mut first_refusal = None;
    loop {
        let own = match offer_snapshot(node, group, vote, &files).await? {
            Ok(own) => own,
            Err(rejection) => return Ok(snapshot_response(Err(rejection))),
        };
        if own == vote {
            return Ok(frame::response(&SnapshotResponse {
                vote: Some(types::vote_to(&own)),
                ..Default::default()
            }));
        }

        if own.committed && own.leader_id.node_id != group.inner.me {
            vote = own;
        } else if first_refusal.get_or_insert_with(Instant::now).elapsed() < config.snapshot_install_timeout {
            // An election is in progress.
            tokio::time::sleep(config.heartbeat).await;
        } else {
            return Ok(snapshot_response(Err("the receiver follows no leader".to_string())));
        }
    }
}

/// Passes a snapshot to openraft, and returns the replica's vote, which differs from `vote` if openraft has refused it.
///
/// Installations run one at a time. When this one's turn comes, it is rejected if another group has some of its slots
/// or there is no room for the flush that an installation begins with. The inner error is the reason.
async fn offer_snapshot(
    node: &Node,
    group: &Group,
    vote: Vote,
    files: &Arc<Files>,
) -> Result<Result<Vote, String>, Status> {
    let _installing = node.snapshots.installing.lock().await;
    let room = node.require_room_to_flush().await;
    let free = node.snapshots.require_free(group.id(), &files.applied);
    if let Err(rejection) = room.map_err(|error| error.to_string()).and(free) {
        return Ok(Err(rejection));
    }

    let snapshot = Snapshot {
        meta: files.applied.meta(),
        snapshot: SnapshotData::Files(Arc::clone(files)),
    };
    let installed = group.inner.core.install_full_snapshot(vote, snapshot).await;
    Ok(Ok(installed.map_err(|_| Status::Stopped)?.vote))
}

fn suspend(group: &Group, from: NodeId, body: Bytes) -> Result<Bytes, Status> {
    let notice: Suspension = decode(body)?;
    let vote = notice.vote.as_ref().map(types::vote_from).ok_or(Status::Malformed)?;
    // Only the current leader may suspend a replica, so ignore a notice with an outdated vote.
    let (known, last) = local_vote(group);
    if vote.leader_id.node_id == from && vote.committed && known.is_none_or(|known| known.leader_id <= vote.leader_id) {
        if !group.is_suspended() {
            tracing::error!(
                group = group.id(),
                leader = from,
                "this replica lost entries and is now suspended"
            );
            // The suspension flag is lost on restart, so persist the last acknowledged log id, which keeps restricting
            // this replica's votes (`tombstone.rs`).
            tombstone::raise(&group.inner.log, group.id(), notice.acknowledged, Box::new(drop));
        }
        group.suspend();
    }
    Ok(frame::response(&Suspension {
        vote: known.as_ref().map(types::vote_to),
        acknowledged: last,
    }))
}

fn local_vote(group: &Group) -> (Option<Vote>, Option<bristlecone_raft_proto::record::LogId>) {
    let state = group.inner.log.state(group.id());
    (state.vote.and_then(|bytes| decode_vote(bytes).ok()), state.last)
}

pub(crate) fn snapshot_response(result: Result<(), String>) -> Bytes {
    frame::response(&SnapshotResponse {
        rejection: result.err().unwrap_or_default(),
        ..SnapshotResponse::default()
    })
}

pub(crate) fn decode<M: Message + Default>(body: Bytes) -> Result<M, Status> {
    M::decode(body).map_err(|_| Status::Malformed)
}
