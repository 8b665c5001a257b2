//! Serves the requests, notices and Raft messages that other nodes send to the internal port.
//!
//! The transport calls [`PeerHandler`], which exists from the moment the port opens. Once startup has constructed the
//! node's components, the handler passes requests and notices to [`PeerService`], which dispatches them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_backup::agent::BackupAgent;
use bristlecone_base::memory;
use bristlecone_base::node_health::{Clocks, Health, Room};
use bristlecone_base::traces::{self, Tracer};
use bristlecone_diagnostics::doctor::Diagnoser;
use bristlecone_diagnostics::node::ClusterControl;
use bristlecone_engine::matching::{Queues, WorkerRegistry};
use bristlecone_engine::migration::MigrationScanner;
use bristlecone_engine::routing::errors::unavailable;
use bristlecone_engine::routing::router::Ask;
use bristlecone_engine::routing::{HistoryClient, NamespaceData, Router, TaskDispatcher, VisibilityClient};
use bristlecone_machine::input::Properties;
use bristlecone_proto::Required;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::join_reply::Conflict;
use bristlecone_proto::node::{
    AllocateNode, ClaimResult, Condition, Done, JoinReply, JoinRequest, NodeFault, NodeStatus, Notice, Request,
    Response, StatusReply, StopPhase, meta_call, notice, request, response, shard_control,
};
use bristlecone_proto::reply;
use bristlecone_proto::{Message, Priority};
use bristlecone_raft::{Groups, Lane as RaftLane, Rebuild, Wait};
use bristlecone_transport::{Handler, Lane, PeerIdentity};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Timeout of a request that does not specify one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of notices that are buffered while the node starts.
const STARTUP_NOTICES_MAX: usize = 20_000;

/// The handler of the internal port. It exists before the rest of the node, and rejects requests until
/// [`PeerHandler::set_service`] is called.
#[derive(Debug, Default, Clone)]
pub struct PeerHandler {
    service: Arc<OnceLock<Arc<PeerService>>>,
    groups: Arc<OnceLock<Groups>>,
    repairing: Arc<OnceLock<Repairing>>,
    /// Notices received during startup, with their senders. They are kept for two reasons. A lost poll or offer is
    /// resent only after ten seconds. Also, a notice may deliver a task to a poll that ended when this node restarted,
    /// and the start of that task has to be undone.
    startup_notices: Arc<Mutex<Vec<(u64, notice::Kind)>>>,
}

/// The handler that replaces a node's groups and its service while it repairs its state store.
#[derive(Debug)]
struct Repairing {
    rebuild: Rebuild,
    node_id: u64,
    health: Arc<Health>,
}

impl Repairing {
    fn status(&self) -> StatusReply {
        let unready_reason = self.health.unready_reason().unwrap_or_default();
        let node = NodeStatus {
            node_id: self.node_id,
            unready_reason,
            condition: Some(repairing_condition()),
            ..NodeStatus::default()
        };
        StatusReply {
            node: Some(node),
            repair: Some(self.health.repair.status()),
            ..StatusReply::default()
        }
    }
}

/// Returns the condition of a node that repairs its state store. Such a node runs no health monitor.
pub(crate) fn repairing_condition() -> Condition {
    Condition {
        faults: vec![NodeFault::Repairing.into()],
        // The node takes no entries, so its disk must not make a shard reject work.
        room: Room::AMPLE.0,
        declines_leadership: true,
    }
}

impl PeerHandler {
    /// Starts to report that this node is repairing its state store, and to accept the transfers for that.
    pub fn set_repairing(&self, rebuild: Rebuild, node_id: u64, health: Arc<Health>) {
        drop(self.repairing.set(Repairing {
            rebuild,
            node_id,
            health,
        }));
    }

    /// Starts to accept Raft messages. Later calls have no effect.
    pub fn set_groups(&self, groups: Groups) {
        drop(self.groups.set(groups));
    }

    /// Starts to serve requests and notices, beginning with the buffered notices.
    pub fn set_service(&self, service: PeerService) {
        // Hold the lock until the service is set, so that no new notice overtakes a buffered one.
        let mut startup_notices = self.startup_notices.lock();
        for (from, kind) in std::mem::take(&mut *startup_notices) {
            service.handle_notice(from, kind);
        }
        drop(self.service.set(Arc::new(service)));
    }
}

impl Handler for PeerHandler {
    fn request(&self, from: PeerIdentity, request: Request) -> BoxFuture<'static, Response> {
        let Some(service) = self.service.get().cloned() else {
            let kind = match (self.repairing.get(), request.kind) {
                (Some(repairing), Some(request::Kind::Status(_))) => response::Kind::Status(repairing.status()),
                _ => response::Kind::Failed(unavailable("the node is starting; retry")),
            };
            return async { Response { kind: Some(kind) } }.boxed();
        };
        let span = traces::peer::serve(&service.tracer, from.node_id, &request);
        let response = async move {
            let time = if request.timeout_ms == 0 {
                DEFAULT_TIMEOUT
            } else {
                Duration::from_millis(request.timeout_ms)
            };
            let failed = |exhausted: memory::Exhausted| Response {
                kind: Some(response::Kind::Failed(exhausted.into())),
            };

            let tenant = request.kind.as_ref().and_then(tenant_of);
            let is_client_request = tenant.is_some();
            if let Some((namespace_id, priority)) = tenant
                && let Err(exhausted) = memory::assign(namespace_id, Some(priority))
            {
                return failed(exhausted);
            }

            let kind = match request.kind {
                Some(kind) => service.serve(&from, kind, Instant::now() + time).await,
                None => response::Kind::Failed(reply::not_understood("request")),
            };
            let response = Response { kind: Some(kind) };
            match is_client_request.then(|| memory::charge_response(response.encoded_len())) {
                Some(Err(exhausted)) => failed(exhausted),
                Some(Ok(())) | None => response,
            }
        };
        traces::within(span, response, traces::peer::record_response).boxed()
    }

    fn notice(&self, from: &PeerIdentity, notice: Notice) {
        let Some(kind) = notice.kind else { return };
        if let Some(service) = self.service.get() {
            return service.handle_notice(from.node_id, kind);
        }
        let mut startup_notices = self.startup_notices.lock();
        match self.service.get() {
            Some(service) => service.handle_notice(from.node_id, kind),
            // Drop heartbeats and usage reports. They would be stale by the time they are processed, and new ones
            // arrive soon.
            None if matches!(kind, notice::Kind::Heartbeat(_) | notice::Kind::Usage(_)) => {}
            None if startup_notices.len() >= STARTUP_NOTICES_MAX => {}
            None => startup_notices.push((from.node_id, kind)),
        }
    }

    fn raft(&self, from: &PeerIdentity, _: Lane, message: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        if let Some(repairing) = self.repairing.get() {
            return repairing.rebuild.handle(from.node_id, message).map(Ok).boxed();
        }
        let Some(groups) = self.groups.get() else {
            return async { Err("the node is starting".to_string()) }.boxed();
        };
        // The lane (the class of traffic) matters only to the transport, so any value will do. The message itself says
        // what kind it is.
        groups.handle(from.node_id, RaftLane::Control, message).map(Ok).boxed()
    }
}

/// Returns the namespace and priority to which a request's memory is charged, or `None` for an internal request.
fn tenant_of(request: &request::Kind) -> Option<(&str, Priority)> {
    fn of(entity: Option<&EntityId>, priority: Priority) -> Option<(&str, Priority)> {
        Some((&entity?.namespace_id, priority))
    }
    match request {
        request::Kind::Entity(call) => of(call.entity.as_ref(), Properties::of(call.input.as_ref()?).priority),
        request::Kind::AwaitHistory(head) => of(head.entity.as_ref(), Priority::of_reader(head.wait_after_event_id)),
        request::Kind::History(read) => of(read.entity.as_ref(), Priority::Normal),
        request::Kind::NexusTaskResult(result) => Some((&result.token.as_ref()?.namespace_id, Priority::Completion)),
        request::Kind::List(list) => Some((&list.namespace_id, Priority::Normal)),
        request::Kind::ListRemains(list) => Some((&list.namespace_id, Priority::Normal)),
        request::Kind::ScanRuns(scan) => Some((&scan.namespace_id, Priority::Normal)),
        request::Kind::ListDirtyMarkers(list) => Some((&list.namespace_id, Priority::Normal)),
        request::Kind::ListBlockedWork(list) => Some((&list.namespace_id, Priority::Normal)),
        request::Kind::ListShardQueues(list) => Some((&list.selection.as_ref()?.namespace_id, Priority::Normal)),
        request::Kind::ListNodeQueues(selection) => Some((&selection.namespace_id, Priority::Normal)),
        request::Kind::ListWorkers(list) => Some((&list.namespace_id, Priority::Normal)),
        request::Kind::DescribeQueue(describe) => Some((&describe.queue.as_ref()?.namespace_id, Priority::Normal)),
        _ => None,
    }
}

/// Dispatches each peer request and notice to the component that serves it.
#[derive(Debug)]
pub struct PeerService {
    /// Serves the calls for entities and for the metadata.
    pub router: Router,
    /// Reads histories.
    pub history: HistoryClient,
    /// Takes the results of queries and Nexus tasks.
    pub dispatcher: TaskDispatcher,
    /// Lists and audits visibility records.
    pub visibility: Arc<VisibilityClient>,
    /// Lists what remains of a deleted namespace.
    pub namespace_data: Arc<NamespaceData>,
    /// Serves the scans of migrations and exports.
    pub migration_scanner: MigrationScanner,
    /// Lists workers, and records their shutdown.
    pub workers: Arc<WorkerRegistry>,
    /// Reports on this node, and controls its groups.
    pub control: Arc<ClusterControl>,
    /// Serves the backup coordinator's calls.
    pub backup: Arc<BackupAgent>,
    /// Measures this node for `bristlecone doctor`.
    pub diagnoser: Arc<Diagnoser>,
    /// Serves the requests and notices of task matching.
    pub queues: Queues,
    /// Records the times in the peers' heartbeats.
    pub clocks: Arc<Clocks>,
    /// Continues the traces of requests.
    pub tracer: Tracer,
}

impl PeerService {
    fn handle_notice(&self, from: u64, kind: notice::Kind) {
        match kind {
            notice::Kind::Heartbeat(mut heartbeat) => {
                self.router.peers().record_heartbeat(from, &heartbeat);
                // Advance the sender's clock reading by the time allowed for the heartbeat's journey.
                let age = self.router.peers().round_trip_to(from).allowance(Wait::Heartbeat);
                heartbeat.wall = heartbeat
                    .wall
                    .saturating_add(i64::try_from(age.as_nanos()).unwrap_or(0));
                self.clocks.record_heartbeat(from, heartbeat);
            }
            notice::Kind::Usage(report) => self.control.quotas().record(report),
            kind => self.queues.notice(from, kind),
        }
    }

    async fn serve(&self, from: &PeerIdentity, kind: request::Kind, deadline: Instant) -> response::Kind {
        match kind {
            request::Kind::Entity(call) => {
                let entity = match call.entity.required("EntityCall.entity") {
                    Ok(entity) => entity,
                    Err(missing) => return response::Kind::Failed(missing.into()),
                };
                let input = match call.input.required("EntityCall.input") {
                    Ok(input) => Ask::Input(Box::new(input)),
                    Err(missing) => return response::Kind::Failed(missing.into()),
                };
                self.router.serve_entity(call.group_id, &entity, input, deadline).await
            }
            request::Kind::AwaitHistory(head) => {
                let entity = match head.entity.clone().required("AwaitHistory.entity") {
                    Ok(entity) => entity,
                    Err(missing) => return response::Kind::Failed(missing.into()),
                };
                self.router
                    .serve_entity(head.group_id, &entity, Ask::AwaitHistory(head), deadline)
                    .await
            }
            request::Kind::History(read) => self.history.serve_read(&read).await,
            request::Kind::Claim(claim) => {
                let outcome = self.queues.decide(claim).await;
                response::Kind::Claimed(ClaimResult {
                    outcome: outcome.into(),
                    ..ClaimResult::default()
                })
            }
            request::Kind::ClaimBatch(batch) => {
                response::Kind::ClaimOutcomes(self.queues.serve_claims(from.node_id, batch).await)
            }
            request::Kind::CheckDeliveries(check) => {
                self.queues.serve_delivery_check(from.node_id, check.deliveries);
                response::Kind::Done(Done {})
            }
            request::Kind::List(list) => self.visibility.serve_list(list, deadline).await,
            request::Kind::AuditVisibility(audit) => self.visibility.serve_audit(audit, deadline).await,
            request::Kind::ListRemains(list) => self.namespace_data.serve_remains(list).await,
            request::Kind::FindOutboxMessage(find) => self.namespace_data.serve_find_outbox_message(find).await,
            request::Kind::CountUnfinishedTasks(count) => self.namespace_data.serve_unfinished_tasks(count).await,
            request::Kind::ListDirtyMarkers(list) => self.migration_scanner.serve_dirty_markers(list).await,
            request::Kind::ScanRuns(scan) => self.migration_scanner.serve_scan(scan).await,
            request::Kind::ListBlockedWork(list) => self.namespace_data.serve_blocked_work(list).await,
            request::Kind::RepairShardClock(repair) => self.namespace_data.serve_shard_clock(repair).await,
            request::Kind::ListShardQueues(list) => self.namespace_data.serve_queues(list).await,
            request::Kind::ListNodeQueues(selection) => response::Kind::QueuePage(self.queues.list(selection)),
            request::Kind::Backup(call) => self.backup.serve(*call).await,
            request::Kind::Meta(call) => {
                let leads = self.router.metadata().group().leadership().borrow().is_local;
                let authority = call.authority();
                match call.kind {
                    // Forward the member's update to the leader. A node whose address has changed may be able to reach
                    // only this node, and the leader cannot contact it because the leader still has its old address.
                    Some(meta_call::Kind::UpdateMember(member)) if !leads && member.node_id == from.node_id => {
                        match self
                            .router
                            .metadata()
                            .call(meta_call::Kind::UpdateMember(member), deadline)
                            .await
                        {
                            Ok(reply) => response::Kind::Meta(reply),
                            Err(rejection) => response::Kind::Failed(rejection),
                        }
                    }
                    Some(kind) => self.router.metadata().serve(kind, authority).await,
                    None => response::Kind::Failed(reply::not_understood("metadata call")),
                }
            }
            request::Kind::AwaitMetaIndex(index) => {
                self.router
                    .metadata()
                    .await_index(index, deadline.saturating_duration_since(Instant::now()))
                    .await;
                response::Kind::Done(Done {})
            }
            request::Kind::AskMigrationProxy(ask) => {
                response::Kind::MigrationProxy(self.router.metadata().serve_migration_proxy(ask, deadline).await)
            }
            request::Kind::Join(join) => self.serve_join(from, join, deadline).await,
            request::Kind::Promise(_) | request::Kind::Standby(_) => {
                response::Kind::Failed(unavailable("the node is in a cluster already"))
            }
            request::Kind::Status(status) => response::Kind::Status(self.control.serve_status(status)),
            request::Kind::DescribeQueue(describe) => match self.queues.describe(describe) {
                Ok(description) => response::Kind::Queue(description),
                Err(missing) => response::Kind::Failed(missing.into()),
            },
            request::Kind::DescribeLimits(describe) => response::Kind::Limits(self.queues.describe_limits(&describe)),
            request::Kind::QueryTaskResult(answer) => self.dispatcher.serve_query_result(answer).await,
            request::Kind::NexusTaskResult(result) => self.dispatcher.serve_nexus_result(*result),
            request::Kind::ListWorkers(list) => self.workers.serve_list_workers(&list.namespace_id),
            request::Kind::WorkerShutdown(shut) => {
                self.workers.serve_worker_shutdown(&shut);
                response::Kind::Done(Done {})
            }
            request::Kind::ShardControl(control) => {
                let Some(shard_control::Kind::TransferTo(to)) = control.kind else {
                    return response::Kind::Failed(reply::not_understood("shard control request"));
                };
                match self.control.transfer_local_leader(control.group_id, to).await {
                    Ok(()) => response::Kind::Done(Done {}),
                    Err(rejection) => response::Kind::Failed(rejection),
                }
            }
            request::Kind::LockFeatureLevel(level) => match self.control.node().levels.lock(level).await {
                Ok(()) => response::Kind::Done(Done {}),
                Err(rejection) => response::Kind::Failed(rejection),
            },
            request::Kind::WithdrawPolls(_) => {
                self.queues.serve_withdrawal(from.node_id).await;
                response::Kind::Done(Done {})
            }
            request::Kind::FlushDeliveries(_) => {
                self.queues.serve_flush(from.node_id, deadline).await;
                response::Kind::Done(Done {})
            }
            request::Kind::CheckArchive(check) => self.control.archives().serve_check(check).await,
            // Boxed, so that these rare requests do not enlarge the future of every other one.
            request::Kind::Measure(_) => {
                response::Kind::Measurements(Box::new(self.diagnoser.local_measurements().boxed().await))
            }
            request::Kind::Collect(_) => response::Kind::Details(self.diagnoser.local_details().boxed().await),
            request::Kind::Ping(_) => response::Kind::Done(Done {}),
            request::Kind::Retire(_) => {
                self.control.retire_local(StopPhase::Drained).await;
                response::Kind::Done(Done {})
            }
            // A node with TLS serves this request before it gets here (`node/peer_tls`).
            request::Kind::FetchAuthority(_) => {
                response::Kind::Failed(reply::failed_precondition("this node does not use the built-in CA"))
            }
            request::Kind::HashRows(hash) => self.control.serve_hash_rows(hash).await,
            request::Kind::RepairReplica(repair) => self.control.serve_repair_replica(repair),
            request::Kind::EraseDeleted(id) => response::Kind::ErasureStatus(self.control.serve_erasure(id)),
            request::Kind::ReadSnapshot(_) => response::Kind::Failed(reply::plain(
                reply::code::UNIMPLEMENTED,
                "snapshots are sent through Raft",
            )),
        }
    }

    async fn serve_join(&self, from: &PeerIdentity, join: JoinRequest, deadline: Instant) -> response::Kind {
        let token_id = from.credential.token_id.clone();
        let allocate = AllocateNode {
            member: join.member,
            request_key: join.request_key,
            token_id,
        };
        tracing::info!(address = %from.address, "received a join request");
        match self
            .router
            .metadata()
            .call(meta_call::Kind::AllocateNode(allocate), deadline)
            .await
        {
            Ok(reply) => response::Kind::Join(JoinReply {
                cluster: reply.cluster,
                member: reply.member,
                members: self
                    .router
                    .meta()
                    .present_members()
                    .map(|member| (**member).clone())
                    .collect(),
                ..JoinReply::default()
            }),
            // The joining node retries after `Failed`, and gives up after `refused` unless there is a conflict.
            Err(rejection) if rejection.code == reply::code::UNAVAILABLE => response::Kind::Failed(rejection),
            Err(rejection) => {
                let is_taken = rejection.code == reply::code::ALREADY_EXISTS;
                let conflict = if is_taken {
                    Conflict::InUse
                } else {
                    Conflict::Unspecified
                }
                .into();
                response::Kind::Join(JoinReply {
                    refused: rejection.message,
                    conflict,
                    ..JoinReply::default()
                })
            }
        }
    }
}
