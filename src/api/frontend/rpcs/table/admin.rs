//! The RPCs of the admin service, which our CLI and the console call. The parent module describes the columns. The
//! number in `Execution` is the call's priority in the rate limits, where 0 is the most urgent. The number in
//! `Reserved` is the memory in bytes that is charged for the response in advance.

use bristlecone_proto::admin::*;
use bristlecone_proto::migration::{
    AbortMigrationRequest, CutOverMigrationRequest, ExportNamespaceRequest, ListMigrationsRequest,
    ListMigrationsResponse, LockMigrationRequest, MigrationStatus, StartMigrationRequest, VerifyMigrationRequest,
};

use super::*;

rpcs! {
    ADMIN_SERVICE in admin_service {
        ClusterStatus {
            types: ClusterStatusRequest => ClusterStatusResponse,
            handler: cluster_status(request), status: Served, moving: Local,
            permission: ClusterRead, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        UpgradeStatus {
            types: UpgradeStatusRequest => UpgradeStatusResponse,
            handler: upgrade_status(), status: Served, moving: Local,
            permission: ClusterRead, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        FinalizeUpgrade {
            types: FinalizeUpgradeRequest => FinalizeUpgradeResponse,
            handler: finalize_upgrade(deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ResumeCluster {
            types: ResumeClusterRequest => ResumeClusterResponse,
            handler: resume_cluster(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        StandbyStatus {
            types: StandbyStatusRequest => StandbyStatusResponse,
            handler: standby_status(), status: Served, moving: Local,
            permission: ClusterRead, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        TakeOver {
            types: TakeOverRequest => TakeOverResponse,
            handler: take_over(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        CloneStandby {
            types: CloneStandbyRequest => CloneStandbyResponse,
            handler: clone_standby(), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        HoldCluster {
            types: HoldClusterRequest => HoldClusterResponse,
            handler: hold_cluster(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RepairClock {
            types: RepairClockRequest => RepairClockResponse,
            handler: repair_clock(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        DrainNode {
            types: DrainNodeRequest => DrainNodeResponse,
            handler: drain_node(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        UndrainNode {
            types: UndrainNodeRequest => UndrainNodeResponse,
            handler: undrain_node(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        LeaveNode {
            types: LeaveNodeRequest => LeaveNodeResponse,
            handler: leave_node(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RemoveNode {
            types: RemoveNodeRequest => RemoveNodeResponse,
            handler: remove_node(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        CreateJoinToken {
            types: CreateJoinTokenRequest => CreateJoinTokenResponse,
            handler: create_join_token(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ListJoinTokens {
            types: ListJoinTokensRequest => ListJoinTokensResponse,
            handler: list_join_tokens(), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RevokeJoinToken {
            types: RevokeJoinTokenRequest => RevokeJoinTokenResponse,
            handler: revoke_join_token(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        DescribeCa {
            types: DescribeCaRequest => DescribeCaResponse,
            handler: describe_ca(), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RotateCa {
            types: RotateCaRequest => RotateCaResponse,
            handler: rotate_ca(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        SplitShard {
            types: SplitShardRequest => SplitShardResponse,
            handler: split_shard(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        TransferLeader {
            types: TransferLeaderRequest => TransferLeaderResponse,
            handler: transfer_leader(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        MoveShard {
            types: MoveShardRequest => MoveShardResponse,
            handler: move_shard(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ConfigureCluster {
            types: ConfigureClusterRequest => ConfigureClusterResponse,
            handler: configure_cluster(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        PlanRebalance {
            types: PlanRebalanceRequest => PlanRebalanceResponse,
            handler: plan_rebalance(), status: Served, moving: Local,
            permission: ClusterRead, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        JoinNode {
            types: JoinNodeRequest => JoinNodeResponse,
            handler: join_node(), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        CreateApiKey {
            types: CreateApiKeyRequest => CreateApiKeyResponse,
            handler: create_api_key(request, claims, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ListApiKeys {
            types: ListApiKeysRequest => ListApiKeysResponse,
            handler: list_api_keys(), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RevokeApiKey {
            types: RevokeApiKeyRequest => RevokeApiKeyResponse,
            handler: revoke_api_key(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RotateTokenKey {
            types: RotateTokenKeyRequest => RotateTokenKeyResponse,
            handler: rotate_token_key(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        SetEndpointCallers {
            types: SetEndpointCallersRequest => SetEndpointCallersResponse,
            handler: set_endpoint_callers(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ListEndpointCallers {
            types: ListEndpointCallersRequest => ListEndpointCallersResponse,
            handler: list_endpoint_callers(), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RunBackup {
            types: RunBackupRequest => RunBackupResponse,
            handler: run_backup(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ScheduleBackup {
            types: ScheduleBackupRequest => ScheduleBackupResponse,
            handler: schedule_backup(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        BackupStatus {
            types: BackupStatusRequest => BackupStatusResponse,
            handler: backup_status(), status: Served, moving: Local,
            permission: ClusterRead, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        Diagnose {
            types: DiagnoseRequest => DiagnoseResponse,
            handler: diagnose(deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        CollectDetails {
            types: CollectDetailsRequest => CollectDetailsResponse,
            handler: collect_details(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        WhoAmI {
            types: WhoAmIRequest => WhoAmIResponse,
            handler: who_am_i(claims), status: Served, moving: Local,
            permission: Authenticated, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        CheckReplicas {
            types: CheckReplicasRequest => CheckReplicasResponse,
            handler: check_replicas(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        EraseDeleted {
            types: EraseDeletedRequest => EraseDeletedResponse,
            handler: erase_deleted(request), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        CheckVisibility {
            types: CheckVisibilityRequest => CheckVisibilityResponse,
            handler: check_visibility(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ArchiveStatus {
            types: ArchiveStatusRequest => ArchiveStatusResponse,
            handler: archive_status(request), status: Served, moving: Local,
            permission: ClusterRead, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RelocateArchive {
            types: RelocateArchiveRequest => RelocateArchiveResponse,
            handler: relocate_archive(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        UndeleteNamespace {
            types: UndeleteNamespaceRequest => UndeleteNamespaceResponse,
            handler: undelete_namespace(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        UnsetInheritedDefaults {
            types: UnsetInheritedDefaultsRequest => InheritedDefaultsResponse,
            handler: unset_inherited_defaults(frontend, request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        StartMigration {
            types: StartMigrationRequest => MigrationStatus,
            handler: start_migration(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ListMigrations {
            types: ListMigrationsRequest => ListMigrationsResponse,
            handler: list_migrations(request), status: Served, moving: Local,
            permission: ClusterRead, audit: Never, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        VerifyMigration {
            types: VerifyMigrationRequest => MigrationStatus,
            handler: verify_migration(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        CutOverMigration {
            types: CutOverMigrationRequest => MigrationStatus,
            handler: cut_over_migration(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        LockMigration {
            types: LockMigrationRequest => MigrationStatus,
            handler: lock_migration(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        AbortMigration {
            types: AbortMigrationRequest => MigrationStatus,
            handler: abort_migration(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ExportNamespace {
            types: ExportNamespaceRequest => MigrationStatus,
            handler: export_namespace(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        RecreateNamespace {
            types: RecreateNamespaceRequest => RecreateNamespaceResponse,
            handler: recreate_namespace(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        // The size limit fits the largest batch of history events.
        RestoreEntity {
            types: RestoreEntityRequest => RestoreEntityResponse,
            handler: restore_entity(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual, request_bytes_max: 32 << 20,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ReleaseWorkflow {
            types: ReleaseWorkflowRequest => ReleaseWorkflowResponse,
            handler: release_workflow(request, deadline), status: Served, moving: Local,
            permission: ClusterAdmin, audit: Always, response: Actual,
            scope: Cluster, quota: Operator, priority: Completion, metadata: Cached, long_poll: Never,
        }
        ListBlockedWork {
            types: ListBlockedWorkRequest => ListBlockedWorkResponse,
            handler: list_blocked_work(frontend, request, deadline), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Reserved(1 << 20),
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Cached, long_poll: Never,
        }
        DescribeWorkflowProblems {
            types: DescribeWorkflowProblemsRequest => DescribeWorkflowProblemsResponse,
            handler: describe_workflow_problems(frontend, request, deadline), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Actual,
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Cached, long_poll: Never,
        }
        RetryWorkflowTask {
            types: RetryWorkflowTaskRequest => RetryWorkflowTaskResponse,
            handler: retry_workflow_task(frontend, request, deadline), status: Served, moving: Local,
            permission: NamespaceWrite, audit: Always, response: Actual,
            scope: Namespace, quota: Execution(2), priority: Normal, metadata: Cached, long_poll: Never,
            held: Accepted,
        }
        PreviewSchedule {
            types: PreviewScheduleRequest => PreviewScheduleResponse,
            handler: preview_schedule(frontend, request), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Actual,
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Cached, long_poll: Never,
        }
        SetConcurrencyLimit {
            types: SetConcurrencyLimitRequest => SetConcurrencyLimitResponse,
            handler: set_concurrency_limit(frontend, request, claims, deadline), status: Served, moving: Local,
            permission: NamespaceAdmin, audit: Always, response: Actual,
            scope: Namespace, quota: Execution(0), priority: Normal, metadata: Write, long_poll: Never,
        }
        UnsetConcurrencyLimit {
            types: UnsetConcurrencyLimitRequest => UnsetConcurrencyLimitResponse,
            handler: unset_concurrency_limit(frontend, request, claims, deadline), status: Served, moving: Local,
            permission: NamespaceAdmin, audit: Always, response: Actual,
            scope: Namespace, quota: Execution(0), priority: Normal, metadata: Write, long_poll: Never,
        }
        PreviewRetention {
            types: PreviewRetentionRequest => PreviewRetentionResponse,
            handler: preview_retention(frontend, request, deadline), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Actual,
            scope: Namespace, quota: Visibility, priority: Normal, metadata: Read, long_poll: Never,
        }
        ConfirmRetention {
            types: ConfirmRetentionRequest => ConfirmRetentionResponse,
            handler: confirm_retention(frontend, request, deadline), status: Served, moving: Local,
            permission: NamespaceAdmin, audit: Always, response: Actual,
            scope: Namespace, quota: Metadata, priority: Normal, metadata: Write, long_poll: Never,
        }
        ListTaskQueues {
            types: ListTaskQueuesRequest => ListTaskQueuesResponse,
            handler: list_task_queues(frontend, request, deadline), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Reserved(1 << 20),
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Read, long_poll: Never,
        }
        ParseFilter {
            types: ParseFilterRequest => ParseFilterResponse,
            handler: parse_filter(frontend, request), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Actual,
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Read, long_poll: Never,
        }
        PreviewBatch {
            types: PreviewBatchRequest => PreviewBatchResponse,
            handler: preview_batch(frontend, request, deadline), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Reserved(1 << 20), request_bytes_max: 4 << 20,
            scope: Namespace, quota: Visibility, priority: Normal, metadata: Read, long_poll: Never,
        }
        ListInheritedDefaults {
            types: ListInheritedDefaultsRequest => InheritedDefaultsResponse,
            handler: list_inherited_defaults(frontend, request), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Actual,
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Cached, long_poll: Never,
        }
        DescribeUsage {
            types: DescribeUsageRequest => DescribeUsageResponse,
            handler: describe_usage(frontend, request), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Actual,
            scope: Optional, quota: Execution(3), priority: Normal, metadata: Cached, long_poll: Never,
        }
        DescribeConcurrencyLimit {
            types: DescribeConcurrencyLimitRequest => DescribeConcurrencyLimitResponse,
            handler: describe_concurrency_limit(frontend, request), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Actual,
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Read, long_poll: Never,
        }
        ListConcurrencyLimits {
            types: ListConcurrencyLimitsRequest => ListConcurrencyLimitsResponse,
            handler: list_concurrency_limits(frontend, request), status: Served, moving: Local,
            permission: NamespaceRead, audit: Never, response: Reserved(512 << 10),
            scope: Namespace, quota: Execution(3), priority: Normal, metadata: Read, long_poll: Never,
        }
    }
}
