//! Declares every RPC of the admin service, one row each, and adapts its handler to the tonic service.
//!
//! A row has the method's name, its messages, the caller's [`Requirement`], and the handler in `admin_service` with the
//! fields of [`Arguments`] that it takes. `audit` lists the request fields that the audit log records, which must never
//! include a secret, and `created` a function that finds the id of a new object in the response. `settings` is a
//! function that lists nested fields for the audit log. An RPC that needs a role in a namespace is authorized in the
//! one that its audited `namespace` field names. An RPC without a row does not compile, because the service's trait
//! requires all methods.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::traces::{Span, Tracer, propagation};
use bristlecone_proto::admin::admin_service_server::{AdminService, AdminServiceServer, SERVICE_NAME};
use bristlecone_proto::admin::*;
use bristlecone_proto::migration::{
    AbortMigrationRequest, CutOverMigrationRequest, ExportNamespaceRequest, ListMigrationsRequest,
    ListMigrationsResponse, MigrationStatus, StartMigrationRequest, VerifyMigrationRequest,
};
use http_body_util::{BodyExt, Full};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Request, Response, Status};

use super::service::OTHER_REQUEST_BYTES_MAX;
use super::{codec, headers, status};
use crate::auth::{Caller, Claims, Method, Requirement, TargetIds};
use crate::frontend::Frontend;
use crate::frontend::admin_service::{self, Admin};

/// Timeout for calls that have none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// A handler stops waiting this long before the caller's deadline, so that its response arrives in time.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);
/// Room for the largest batch of events.
const RESTORE_BYTES_MAX: usize = 32 << 20;

/// Returns the gRPC admin service of a cluster member.
pub fn admin_server(admin: Admin) -> AdminServiceServer<Admin> {
    AdminServiceServer::new(admin).max_decoding_message_size(RESTORE_BYTES_MAX)
}

/// Returns the maximum size in bytes of a request to an auxiliary service. It is enforced before the request is read.
pub(super) fn bytes_max(path: &str) -> usize {
    let called = path.strip_prefix('/').and_then(|path| path.strip_prefix(SERVICE_NAME));
    if called == Some("/RestoreEntity") { RESTORE_BYTES_MAX } else { OTHER_REQUEST_BYTES_MAX }
}

/// Starts the span of a request, if it is an admin call in a sampled trace. An admin call never starts a trace, because
/// the console and `cluster status --watch` make one every second.
pub(super) fn start_span<B>(tracer: &Tracer, request: &http::Request<B>) -> Option<Span> {
    let caller = tracer.is_on().then(|| propagation::from_headers(request.headers()))??;
    let method = ADMIN_METHODS.iter().find(|method| method.path() == request.uri().path())?;
    Some(tracer.sample(Some(caller))?.serve_grpc(method.service, method.name, Instant::now()))
}

/// Passes on a request whose body has been received, unless it is an admin call that would change something while
/// ignoring a field that this version does not know. A newer CLI may send one.
pub(super) async fn screened(frontend: &Frontend, request: http::Request<Body>) -> Result<http::Request<Body>, Status> {
    let called =
        request.uri().path().strip_prefix('/').and_then(|path| path.strip_prefix(SERVICE_NAME)?.strip_prefix('/'));
    let Some(method) = ADMIN_METHODS.iter().find(|method| called == Some(method.name)) else { return Ok(request) };
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let message = body.slice(codec::PREFIX_BYTES.min(body.len())..);
    // Only one of the packages has the request.
    for package in ["bristlecone.admin.v1", "bristlecone.migration.v1"] {
        let is_strict = !method.requirement.is_read();
        frontend.screen_own(package, method.name, message.clone(), is_strict).map_err(status::of)?;
    }
    Ok(http::Request::from_parts(head, Body::new(Full::new(body))))
}

macro_rules! admin_rpcs {
    ($(
        $name:ident($request:ident) -> $response:ident: $requirement:ident,
        $handler:ident($($argument:ident),*) $(, audit [$($audited:ident),*])? $(, created $created:expr)?
        $(, settings $settings:expr)?;
    )*) => {
        /// Every RPC of the admin service.
        pub(super) static ADMIN_METHODS: &[Method] = &[$(
            Method { service: SERVICE_NAME, name: stringify!($name), requirement: Requirement::$requirement },
        )*];

        #[tonic::async_trait]
        impl AdminService for Admin {$(
            async fn $handler(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let ids: TargetIds = vec![$($((stringify!($audited), audit_text(&request.get_ref().$audited))),*)?];
                $(let ids = [ids, $settings(request.get_ref())].concat();)?
                let _caller = request.extensions().get::<Arc<Caller>>().cloned();
                authorize_namespace(_caller.clone(), &ids).await?;
                let _arguments = begin(request, ids).await?;
                let mut outcome = admin_service::$handler(self, $(_arguments.$argument),*).await;
                if Requirement::$requirement.is_read() {
                    outcome = outcome.map_err(bristlecone_base::node_health::quorum::for_read);
                }
                let response = outcome.map_err(status::of)?;
                $(if let (Some(caller), Some(id)) = (_caller, $created(&response)) {
                    caller.note("id", id);
                })?
                Ok(Response::new(response))
            }
        )*}
    };
}

admin_rpcs! {
    ClusterStatus(ClusterStatusRequest) -> ClusterStatusResponse: ClusterRead, cluster_status(request);
    UpgradeStatus(UpgradeStatusRequest) -> UpgradeStatusResponse: ClusterRead, upgrade_status();
    FinalizeUpgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse: ClusterAdmin, finalize_upgrade(deadline);
    ResumeCluster(ResumeClusterRequest) -> ResumeClusterResponse: ClusterAdmin,
        resume_cluster(request, deadline), audit [force, allow_outbound];
    HoldCluster(HoldClusterRequest) -> HoldClusterResponse: ClusterAdmin,
        hold_cluster(request, deadline), audit [read_only];
    DrainNode(DrainNodeRequest) -> DrainNodeResponse: ClusterAdmin, drain_node(request, deadline), audit [node_id];
    UndrainNode(UndrainNodeRequest) -> UndrainNodeResponse: ClusterAdmin,
        undrain_node(request, deadline), audit [node_id];
    LeaveNode(LeaveNodeRequest) -> LeaveNodeResponse: ClusterAdmin,
        leave_node(request, deadline), audit [node_id, force];
    RemoveNode(RemoveNodeRequest) -> RemoveNodeResponse: ClusterAdmin,
        remove_node(request, deadline), audit [node_id, force, accept_data_loss];
    CreateJoinToken(CreateJoinTokenRequest) -> CreateJoinTokenResponse: ClusterAdmin,
        create_join_token(request, deadline), audit [ttl_seconds], created token_id;
    ListJoinTokens(ListJoinTokensRequest) -> ListJoinTokensResponse: ClusterAdmin, list_join_tokens();
    RevokeJoinToken(RevokeJoinTokenRequest) -> RevokeJoinTokenResponse: ClusterAdmin,
        revoke_join_token(request, deadline), audit [id];
    DescribeCa(DescribeCaRequest) -> DescribeCaResponse: ClusterAdmin, describe_ca();
    RotateCa(RotateCaRequest) -> RotateCaResponse: ClusterAdmin, rotate_ca(request, deadline), audit [keep_tokens];
    SplitShard(SplitShardRequest) -> SplitShardResponse: ClusterAdmin,
        split_shard(request, deadline), audit [group_id, generation];
    TransferLeader(TransferLeaderRequest) -> TransferLeaderResponse: ClusterAdmin,
        transfer_leader(request, deadline), audit [group_id, node_id];
    MoveShard(MoveShardRequest) -> MoveShardResponse: ClusterAdmin,
        move_shard(request, deadline), audit [group_id, source, target];
    ConfigureCluster(ConfigureClusterRequest) -> ConfigureClusterResponse: ClusterAdmin,
        configure_cluster(request, deadline), settings changed_settings;
    PlanRebalance(PlanRebalanceRequest) -> PlanRebalanceResponse: ClusterRead, plan_rebalance();
    JoinNode(JoinNodeRequest) -> JoinNodeResponse: ClusterAdmin, join_node(), audit [seed];
    CreateApiKey(CreateApiKeyRequest) -> CreateApiKeyResponse: ClusterAdmin,
        create_api_key(request, claims, deadline), audit [id, name, role, cluster_wide, namespaces];
    ListApiKeys(ListApiKeysRequest) -> ListApiKeysResponse: ClusterAdmin, list_api_keys();
    RevokeApiKey(RevokeApiKeyRequest) -> RevokeApiKeyResponse: ClusterAdmin,
        revoke_api_key(request, deadline), audit [id];
    RotateTokenKey(RotateTokenKeyRequest) -> RotateTokenKeyResponse: ClusterAdmin,
        rotate_token_key(request, deadline), audit [keep_seconds];
    SetEndpointCallers(SetEndpointCallersRequest) -> SetEndpointCallersResponse: ClusterAdmin,
        set_endpoint_callers(request, deadline), audit [endpoint, any, namespaces];
    ListEndpointCallers(ListEndpointCallersRequest) -> ListEndpointCallersResponse: ClusterAdmin, list_endpoint_callers();
    RunBackup(RunBackupRequest) -> RunBackupResponse: ClusterAdmin,
        run_backup(request, deadline), audit [destination, full];
    ScheduleBackup(ScheduleBackupRequest) -> ScheduleBackupResponse: ClusterAdmin,
        schedule_backup(request, deadline),
        audit [destination, every_seconds, continuous, keep_seconds, off, force,
            full_every_seconds, verify_every_seconds];
    BackupStatus(BackupStatusRequest) -> BackupStatusResponse: ClusterRead, backup_status();
    Diagnose(DiagnoseRequest) -> DiagnoseResponse: ClusterAdmin, diagnose(deadline);
    CollectDetails(CollectDetailsRequest) -> CollectDetailsResponse: ClusterAdmin,
        collect_details(request, deadline), audit [node_id];
    WhoAmI(WhoAmIRequest) -> WhoAmIResponse: Authenticated, who_am_i(claims);
    CheckReplicas(CheckReplicasRequest) -> CheckReplicasResponse: ClusterAdmin,
        check_replicas(request, deadline), audit [group_id];
    CheckVisibility(CheckVisibilityRequest) -> CheckVisibilityResponse: ClusterAdmin,
        check_visibility(request, deadline), audit [namespace, slot, rebuild];
    ArchiveStatus(ArchiveStatusRequest) -> ArchiveStatusResponse: ClusterRead, archive_status(request), audit [namespace];
    RelocateArchive(RelocateArchiveRequest) -> RelocateArchiveResponse: ClusterAdmin,
        relocate_archive(request, deadline), audit [from_uri, to_uri, allow_empty];
    UndeleteNamespace(UndeleteNamespaceRequest) -> UndeleteNamespaceResponse: ClusterAdmin,
        undelete_namespace(request, deadline), audit [namespace];
    StartMigration(StartMigrationRequest) -> MigrationStatus: ClusterAdmin,
        start_migration(request, deadline), audit [namespace, rate, public_api], settings source_address;
    ListMigrations(ListMigrationsRequest) -> ListMigrationsResponse: ClusterRead,
        list_migrations(request), audit [namespace];
    VerifyMigration(VerifyMigrationRequest) -> MigrationStatus: ClusterAdmin,
        verify_migration(request, deadline), audit [namespace];
    CutOverMigration(CutOverMigrationRequest) -> MigrationStatus: ClusterAdmin,
        cut_over_migration(request, deadline), audit [namespace];
    AbortMigration(AbortMigrationRequest) -> MigrationStatus: ClusterAdmin,
        abort_migration(request, deadline), audit [namespace, stop_forwarding];
    ExportNamespace(ExportNamespaceRequest) -> MigrationStatus: ClusterAdmin,
        export_namespace(request, deadline), audit [namespace, target_namespace], settings target_address;
    RecreateNamespace(RecreateNamespaceRequest) -> RecreateNamespaceResponse: ClusterAdmin,
        recreate_namespace(request, deadline), audit [namespace, finish];
    RestoreEntity(RestoreEntityRequest) -> RestoreEntityResponse: ClusterAdmin,
        restore_entity(request, deadline), audit [namespace, encoded_id];
    ReleaseWorkflow(ReleaseWorkflowRequest) -> ReleaseWorkflowResponse: ClusterAdmin,
        release_workflow(request, deadline), audit [namespace, workflow_id];
    SetConcurrencyLimit(SetConcurrencyLimitRequest) -> SetConcurrencyLimitResponse: NamespaceAdmin,
        set_concurrency_limit(request, claims, deadline),
        audit [namespace, task_queue, workflow_type, queue_max, key_default_max, key_max];
    UnsetConcurrencyLimit(UnsetConcurrencyLimitRequest) -> UnsetConcurrencyLimitResponse: NamespaceAdmin,
        unset_concurrency_limit(request, claims, deadline),
        audit [namespace, task_queue, workflow_type, queue_max, key_default_max, keys, all];
    ListTaskQueues(ListTaskQueuesRequest) -> ListTaskQueuesResponse: NamespaceRead,
        list_task_queues(request, claims, deadline), audit [namespace];
    DescribeUsage(DescribeUsageRequest) -> DescribeUsageResponse: NamespaceRead,
        describe_usage(request), audit [namespace];
    DescribeConcurrencyLimit(DescribeConcurrencyLimitRequest) -> DescribeConcurrencyLimitResponse: NamespaceRead,
        describe_concurrency_limit(request, claims), audit [namespace];
    ListConcurrencyLimits(ListConcurrencyLimitsRequest) -> ListConcurrencyLimitsResponse: NamespaceRead,
        list_concurrency_limits(request, claims), audit [namespace];
}

/// An argument that a handler can take after the service itself.
pub(super) struct Arguments<Q> {
    pub request: Q,
    /// When the handler must stop waiting.
    deadline: Instant,
    /// `None` if authorization is off.
    claims: Option<Arc<Claims>>,
}

/// Authorizes a call that needs a role in a namespace. All other calls were authorized before their request was read.
async fn authorize_namespace(caller: Option<Arc<Caller>>, ids: &TargetIds) -> Result<(), Status> {
    let Some(caller) = caller.filter(|caller| caller.method().requirement.needs_namespace()) else { return Ok(()) };
    let namespace = ids.iter().find(|(field, _)| *field == "namespace").map_or("", |(_, name)| name.as_str());
    caller.authorize(namespace).await.map_err(|refusal| status::of(refusal.into()))
}

/// Begins the call's audit record, and unpacks the call.
pub(super) async fn begin<Q>(request: Request<Q>, mut ids: TargetIds) -> Result<Arguments<Q>, Status> {
    let (caller, deadline) = (request.extensions().get::<Arc<Caller>>().cloned(), work_deadline(&request));
    if let Some(caller) = &caller {
        let namespace = ids.iter().position(|(field, _)| *field == "namespace").map(|index| ids.remove(index).1);
        caller.begin(&namespace.unwrap_or_default(), ids).await.map_err(status::of)?;
    }
    let claims = caller.and_then(|caller| caller.claims().cloned());
    Ok(Arguments { deadline, claims, request: request.into_inner() })
}

fn token_id(response: &CreateJoinTokenResponse) -> Option<String> {
    response.info.as_ref().map(|info| info.id.clone())
}

fn source_address(request: &StartMigrationRequest) -> TargetIds {
    request.source.iter().map(|source| ("temporal_address", source.address.clone())).collect()
}

fn target_address(request: &ExportNamespaceRequest) -> TargetIds {
    request.target.iter().map(|target| ("temporal_address", target.address.clone())).collect()
}

fn changed_settings(request: &ConfigureClusterRequest) -> TargetIds {
    let change = request.change.clone().unwrap_or_default();
    let settings = [
        ("replication_factor", change.replication_factor.map(|factor| factor.to_string())),
        ("is_frozen", change.is_frozen.map(|is_frozen| is_frozen.to_string())),
        ("preferred_region", change.preferred_region),
        ("rebuild_after_seconds", change.rebuild_after.map(|time| time.seconds.to_string())),
    ];
    settings.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Formats a request field for the audit log. Anything but a string is formatted as JSON.
fn audit_text(field: &impl serde::Serialize) -> String {
    match serde_json::to_value(field).unwrap_or_default() {
        serde_json::Value::String(text) => text,
        other => other.to_string(),
    }
}

/// Returns when the handler must stop waiting, shortly before the caller's deadline.
fn work_deadline<T>(request: &Request<T>) -> Instant {
    let now = Instant::now();
    let deadline = headers::timeout(request.metadata().as_ref()).and_then(|timeout| now.checked_add(timeout));
    let deadline = deadline.unwrap_or(now + TIMEOUT_DEFAULT);
    deadline.checked_sub(RESPONSE_MARGIN).map_or(now, |deadline| deadline.max(now))
}
