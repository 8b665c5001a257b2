//! What other nodes ask of this one: the handler behind the internal port.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::{
    ClaimResult, Done, JoinReply, NodeStatus, Notice, Request, Response, StatusReply, StopPhase, meta_call, notice,
    request, response, shard_control,
};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::Cluster;
use super::route::{Ask, unavailable};
use crate::memory::{self, Priority};
use crate::metadata::META_GROUP;
use crate::shard::Shard;
use crate::transport::{Handler, Lane, PeerIdentity};
use bristlecone_raft::Lane as RaftLane;

/// How long a request without a time limit may take.
const DEFAULT_TIME: Duration = Duration::from_secs(30);
/// Notices that are kept while the node starts.
const EARLY_MAX: usize = 20_000;

/// Answers peers once the node is put together; before that it says that it is starting.
#[derive(Debug, Default, Clone)]
pub struct Server {
    cluster: Arc<OnceLock<Cluster>>,
    groups: Arc<OnceLock<super::GroupsHandle>>,
    /// What came before the node was put together, and from whom: polls and offers are not repeated for ten seconds,
    /// and the start of a task that was delivered to a poll of the process before has to be taken back.
    early: Arc<Mutex<Vec<(u64, notice::Kind)>>>,
}

impl Server {
    /// From now on Raft messages are taken.
    pub fn set_groups(&self, groups: super::GroupsHandle) {
        // It is set once, while the node is put together.
        drop(self.groups.set(groups));
    }

    /// From now on everything is answered.
    pub fn set_cluster(&self, cluster: Cluster) {
        // Held until it is set, so that nothing overtakes what came before.
        let mut early = self.early.lock();
        for (from, kind) in std::mem::take(&mut *early) {
            cluster.take_notice(from, kind);
        }
        drop(self.cluster.set(cluster));
    }
}

impl Handler for Server {
    fn request(&self, from: PeerIdentity, request: Request) -> BoxFuture<'static, Response> {
        let Some(cluster) = self.cluster.get().cloned() else {
            let starting = response::Kind::Failed(unavailable("the node is starting"));
            return async { Response { kind: Some(starting) } }.boxed();
        };
        async move {
            let time = if request.timeout_ms == 0 { DEFAULT_TIME } else { Duration::from_millis(request.timeout_ms) };
            let failed =
                |exhausted: memory::Exhausted| Response { kind: Some(response::Kind::Failed(exhausted.into())) };
            let tenant = request.kind.as_ref().and_then(tenant_of);
            let is_of_client = tenant.is_some();
            if let Some((namespace_id, priority)) = tenant
                && let Err(exhausted) = memory::assign(namespace_id, Some(priority))
            {
                return failed(exhausted);
            }
            let kind = match request.kind {
                Some(kind) => cluster.answer(&from, kind, Instant::now() + time).await,
                None => response::Kind::Failed(reply::invalid_argument("an empty request")),
            };
            let response = Response { kind: Some(kind) };
            match is_of_client.then(|| memory::charge_response(response.encoded_len())) {
                Some(Err(exhausted)) => failed(exhausted),
                Some(Ok(())) | None => response,
            }
        }
        .boxed()
    }

    fn notice(&self, from: &PeerIdentity, notice: Notice) {
        let Some(kind) = notice.kind else { return };
        if let Some(cluster) = self.cluster.get() {
            return cluster.take_notice(from.node_id, kind);
        }
        let mut early = self.early.lock();
        match self.cluster.get() {
            Some(cluster) => cluster.take_notice(from.node_id, kind),
            // The time is told again soon, and what was told a while ago is wrong.
            None if matches!(kind, notice::Kind::Clock(_)) || early.len() >= EARLY_MAX => {}
            None => early.push((from.node_id, kind)),
        }
    }

    fn raft(&self, from: &PeerIdentity, lane: Lane, message: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        let Some(groups) = self.groups.get() else {
            return async { Err("the node is starting".to_string()) }.boxed();
        };
        // What a frame is about stands in the frame; the lane was for the transport.
        let _ = lane;
        groups.0.handle(from.node_id, RaftLane::Control, message).map(Ok).boxed()
    }
}

/// The namespace whose memory share a request counts against; `None` for the cluster's own requests.
fn tenant_of(request: &request::Kind) -> Option<(&str, Priority)> {
    fn of(entity: Option<&EntityId>, priority: Priority) -> Option<(&str, Priority)> {
        Some((&entity?.namespace_id, priority))
    }
    match request {
        request::Kind::Entity(call) => of(call.entity.as_ref(), Priority::of_input(call.input.as_ref()?)),
        request::Kind::AwaitHistory(head) => of(head.entity.as_ref(), Priority::of_reader(head.wait_after_event_id)),
        request::Kind::History(read) => of(read.entity.as_ref(), Priority::Normal),
        request::Kind::List(list) => Some((&list.namespace_id, Priority::Normal)),
        request::Kind::ListWorkers(list) => Some((&list.namespace_id, Priority::Normal)),
        _ => None,
    }
}

impl Cluster {
    fn take_notice(&self, from: u64, kind: notice::Kind) {
        match kind {
            notice::Kind::Clock(reading) => {
                self.inner.queues.note_stop_phase(from, reading.stop_phase());
                self.inner.clocks.record_reading(from, reading);
            }
            kind => self.inner.queues.notice(from, kind),
        }
    }

    async fn answer(&self, from: &PeerIdentity, kind: request::Kind, deadline: Instant) -> response::Kind {
        match kind {
            request::Kind::Entity(call) => {
                let entity = call.entity.unwrap_or_default();
                self.serve_entity(
                    call.group_id,
                    &entity,
                    Ask::Input(Box::new(call.input.unwrap_or_default())),
                    deadline,
                )
                .await
            }
            request::Kind::AwaitHistory(head) => {
                let entity = head.entity.clone().unwrap_or_default();
                self.serve_entity(head.group_id, &entity, Ask::AwaitHistory(head), deadline).await
            }
            request::Kind::History(read) => match self.read_events_here(&read).await {
                Ok(page) => response::Kind::History(page),
                Err(rejection) => response::Kind::Failed(rejection),
            },
            request::Kind::Claim(claim) => {
                let outcome = self.inner.queues.decide(claim).await;
                response::Kind::Claimed(ClaimResult { outcome: outcome.into(), ..ClaimResult::default() })
            }
            question @ (request::Kind::List(_) | request::Kind::AuditVisibility(_)) => {
                self.serve_rows(question, deadline).await
            }
            request::Kind::Meta(call) => {
                let leads = self.inner.meta.group().leadership().borrow().is_local;
                match call.kind {
                    // A node that has moved may reach this one alone, and the leader looks for it where it was.
                    Some(meta_call::Kind::UpdateMember(member)) if !leads && member.node_id == from.node_id => {
                        match self.meta_call(meta_call::Kind::UpdateMember(member), deadline).await {
                            Ok(reply) => response::Kind::Meta(reply),
                            Err(rejection) => response::Kind::Failed(rejection),
                        }
                    }
                    Some(kind) => self.inner.meta.serve(kind).await,
                    None => response::Kind::Failed(reply::invalid_argument("an empty change")),
                }
            }
            request::Kind::AwaitMetaIndex(index) => {
                self.inner.meta.await_index(index, deadline.saturating_duration_since(Instant::now())).await;
                response::Kind::Done(Done {})
            }
            request::Kind::Join(join) => self.serve_join(from, join, deadline).await,
            request::Kind::Status(_) => response::Kind::Status(self.status_here()),
            request::Kind::DescribeQueue(describe) => {
                response::Kind::Queue(self.inner.queues.describe(&describe.queue.unwrap_or_default()))
            }
            request::Kind::QueryAnswer(answer) => self.serve_query_answer(answer).await,
            request::Kind::ListWorkers(list) => self.serve_list_workers(&list.namespace_id),
            request::Kind::ShutWorker(shut) => {
                self.serve_shut_worker(&shut);
                response::Kind::Done(Done {})
            }
            request::Kind::ShardControl(control) => {
                let Some(shard_control::Kind::TransferTo(to)) = control.kind else {
                    return response::Kind::Failed(reply::invalid_argument("an empty request"));
                };
                match self.hand_over(control.group_id, to).await {
                    Ok(()) => response::Kind::Done(Done {}),
                    Err(rejection) => response::Kind::Failed(rejection),
                }
            }
            request::Kind::WithdrawPolls(_) => {
                self.inner.queues.serve_withdrawal(from.node_id).await;
                response::Kind::Done(Done {})
            }
            request::Kind::FlushDeliveries(_) => {
                self.inner.queues.serve_flush(from.node_id, deadline).await;
                response::Kind::Done(Done {})
            }
            request::Kind::Ping(_) => response::Kind::Done(Done {}),
            request::Kind::Retire(_) => {
                self.inner.health.retire(StopPhase::Drained).await;
                response::Kind::Done(Done {})
            }
            request::Kind::ReadSnapshot(_) => {
                response::Kind::Failed(reply::plain(reply::code::UNIMPLEMENTED, "snapshots come by Raft"))
            }
        }
    }

    async fn serve_join(
        &self,
        from: &PeerIdentity,
        join: bristlecone_proto::node::JoinRequest,
        deadline: Instant,
    ) -> response::Kind {
        use bristlecone_proto::node::AllocateNode;
        let allocate = AllocateNode { member: join.member, request_key: join.request_key };
        tracing::info!(address = %from.address, "a node asks to join");
        match self.meta_call(meta_call::Kind::AllocateNode(allocate), deadline).await {
            Ok(reply) => response::Kind::Join(JoinReply {
                cluster: reply.cluster,
                member: reply.member,
                members: self.meta().present_members().map(|member| (**member).clone()).collect(),
                refused: String::new(),
            }),
            // The joining node retries after `Failed`, and gives up after `refused`.
            Err(rejection) if rejection.code == reply::code::UNAVAILABLE => response::Kind::Failed(rejection),
            Err(rejection) => response::Kind::Join(JoinReply { refused: rejection.message, ..JoinReply::default() }),
        }
    }

    /// This node and its groups, for status.
    pub fn status_here(&self) -> StatusReply {
        let info = &self.inner.info;
        let (data_bytes, free_bytes) = self.inner.disk.usage();
        let unready_reason = self.inner.health.unready_reason();
        let node = NodeStatus {
            node_id: self.inner.me,
            name: info.name.clone(),
            version: info.version.clone(),
            uptime: Some(bristlecone_machine::context::duration(
                i64::try_from(info.started.elapsed().as_nanos()).unwrap_or(i64::MAX),
            )),
            data_bytes,
            free_bytes,
            memory_bytes: crate::process::resident_bytes(),
            ready: unready_reason.is_none(),
            unready_reason: unready_reason.unwrap_or_default(),
            stopping: self.inner.health.is_stopping(),
            shedding: self.inner.health.shedding(),
            polls: self.inner.queues.polls().len() as u64,
            api_address: info.api_address.clone(),
            internal_address: info.internal_address.clone(),
        };
        let groups = self.inner.groups.0.list().iter().map(bristlecone_raft::Group::status).collect();
        let view = self.meta();
        let shards = self.inner.shards.all().iter().filter_map(|shard| shard.status(&view)).collect();
        StatusReply { node: Some(node), groups, shards }
    }

    /// Hands the leadership of a group that this node leads to another replica, without a failed request:
    /// the shard stops deciding, the other catches up, then it is elected.
    pub async fn hand_over(&self, group_id: u64, to: u64) -> super::Result<()> {
        let Some(group) = self.inner.groups.0.group(group_id) else {
            return Err(reply::not_found(format!("group {group_id} has no replica here")));
        };
        // The keeper, which goes by the map, may be quicker.
        let is_done = || group.leadership().borrow().leader == Some(to);
        if is_done() {
            return Ok(());
        }
        if !group.leadership().borrow().is_local {
            return Err(reply::failed_precondition(format!("this node does not lead group {group_id}")));
        }
        if to == self.inner.me {
            return Ok(());
        }
        let transfer = async {
            // The shard goes on meanwhile: it is not stopped for a replica that cannot be reached yet.
            group.wait_following(to).await?;
            let shard = (group_id != META_GROUP).then(|| self.inner.shards.get(group_id)).flatten().map(Stopped);
            if let Some(Stopped(shard)) = &shard {
                shard.set_stopped(true);
                let mut leads = shard.leads();
                // The batch under way ends first; a shard that hangs is handed over all the same.
                drop(tokio::time::timeout(Duration::from_secs(1), leads.wait_for(|leads| !leads)).await);
            }
            group.transfer_leader(to).await
        };
        match transfer.await {
            Err(error) if !is_done() => Err(unavailable(&format!("group {group_id}: {error}"))),
            _ => Ok(()),
        }
    }
}

/// Lets a shard decide again, also when whoever asked for the hand-over is gone.
struct Stopped(Shard);

impl Drop for Stopped {
    fn drop(&mut self) {
        self.0.set_stopped(false);
    }
}
