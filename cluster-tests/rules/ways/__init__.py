"""The rows of the table. Each way is a function that takes a `Cell`, prepares its subject, and returns an `Attempt`.

A name is `RPC`, `command:NAME` or `batch:NAME` as in the API, or `forwarded:WAY`. It may end with `/VARIANT`.
"""

from ways import batches, calls, commands, imports, nexus, resets, schedules

WAYS = {
    name: way for it in (calls, commands, schedules, batches, resets, nexus, imports) for name, way in it.WAYS.items()
}


def _forwarded(way):
    def prepare(cell):
        cell.place(cell.scene.forwarded())
        return way(cell)

    return prepare


# These cross forwarding with the rules. The states in which Temporal owns a namespace forward all other ways too.
WAYS |= {
    f"forwarded:{name}": _forwarded(WAYS[name])
    for name in ("StartWorkflowExecution", "TerminateWorkflowExecution", "command:signal_external_workflow_execution")
}

# The calls that need more than a read role and have no row, by the reason for that.
NOT_WAYS = {
    "changes the state of a namespace, which is a column": """
        RegisterNamespace DeprecateNamespace DeleteNamespace SoftDeleteNamespace RestoreNamespace UndeleteNamespace
        RecreateNamespace CutOverMigration AbortMigration ExportNamespace HoldCluster ResumeCluster
        TakeOver CloneStandby""",
    "changes a setting, which a run reads in a step of another way": """
        UpdateNamespace AddSearchAttributes RemoveSearchAttributes CreateWorkflowRule DeleteWorkflowRule
        UpdateTaskQueueConfig SetConcurrencyLimit UnsetConcurrencyLimit CreateNexusEndpoint UpdateNexusEndpoint
        DeleteNexusEndpoint SetEndpointCallers CreateWorkerDeployment CreateWorkerDeploymentVersion
        SetWorkerDeploymentCurrentVersion SetWorkerDeploymentRampingVersion SetWorkerDeploymentManager
        UpdateWorkerDeploymentVersionMetadata UpdateWorkerDeploymentVersionComputeConfig DeleteWorkerDeploymentVersion
        DeleteWorkerDeployment UnsetInheritedDefaults""",
    "passes a message to or from a worker, or decides which worker gets a task": """
        PollNexusTaskQueue RespondQueryTaskCompleted DispatchByNamespaceAndTaskQueue DispatchByEndpoint
        RecordWorkerHeartbeat ShutdownWorker ResetStickyTaskQueue""",
    "has a row for each of its operations or commands": "StartBatchOperation RespondWorkflowTaskCompleted",
    "lets retention remove closed runs sooner, which has no caller and adds nothing": "ConfirmRetention",
    "ends a quarantine, and leaves the run as it is": "ReleaseWorkflow",
    "is always rejected": """
        UpdateWorkerBuildIdCompatibility UpdateWorkerVersioningRules SetCurrentDeployment UpdateWorkerConfig
        TriggerWorkflowRule RemoveRemoteCluster AddOrUpdateRemoteCluster""",
    "moves the clock of the test server": """
        LockTimeSkipping UnlockTimeSkipping Sleep SleepUntil UnlockTimeSkippingWithSleep""",
    "sets the time of shards back, and adds nothing to a run": "RepairClock",
    "removes from the disks only what is deleted already": "EraseDeleted",
    "only reads": """
        ListClusters GetNexusEndpoint ListNexusEndpoints ListEndpointCallers ListJoinTokens ListApiKeys DescribeCa
        Diagnose CollectDetails CheckReplicas""",
    "changes only Temporal's copy of a namespace that has moved": "LockMigration",
    "compares copies or indexes with their originals": "VerifyMigration CheckVisibility",
    "administers nodes, credentials or object stores": """
        FinalizeUpgrade DrainNode UndrainNode LeaveNode RemoveNode JoinNode SplitShard TransferLeader MoveShard
        ConfigureCluster CreateJoinToken RevokeJoinToken RotateCa CreateApiKey RevokeApiKey RotateTokenKey RunBackup
        ScheduleBackup RelocateArchive""",
}
