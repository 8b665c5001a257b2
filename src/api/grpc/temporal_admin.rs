//! Answers calls of Temporal's internal admin service, which `tdbg` and `tctl admin` use, with an error that names the
//! equivalent command for this server.

use tonic::Status;

const PREFIX: &str = "/temporal.server.api.adminservice.v1.AdminService/";

/// Groups of methods, each with its replacement.
const REPLACEMENTS: [(&[&str], &str); 15] = [
    (
        &["DescribeMutableState"],
        "use `temporal workflow describe`, or `bristlecone debug rows` for the stored rows",
    ),
    (
        &["GetWorkflowExecutionRawHistory", "GetWorkflowExecutionRawHistoryV2"],
        "use `temporal workflow show`",
    ),
    (
        &["DeleteWorkflowExecution"],
        "use `temporal workflow delete`, which also deletes a damaged workflow",
    ),
    (
        &["RebuildMutableState", "ReapplyEvents"],
        "use `temporal workflow reset`",
    ),
    (
        &["ImportWorkflowExecution"],
        "use `bristlecone workflow restore`, or `bristlecone migrate start` for a live namespace",
    ),
    (
        &[
            "RefreshWorkflowTasks",
            "StartAdminBatchOperation",
            "AddTasks",
            "RemoveTask",
            "ListHistoryTasks",
        ],
        "tasks are written together with their workflow, so they need no repair; to rebuild the visibility index, use \
         `bristlecone visibility rebuild`",
    ),
    (
        &["AddSearchAttributes", "RemoveSearchAttributes", "GetSearchAttributes"],
        "use `temporal operator search-attribute`",
    ),
    (&["GetNamespace"], "use `temporal operator namespace describe`"),
    (&["DescribeCluster", "ListClusters"], "use `bristlecone cluster status`"),
    (
        &["ListClusterMembers", "DescribeHistoryHost"],
        "use `bristlecone cluster members`",
    ),
    (&["DeepHealthCheck"], "use `bristlecone cluster health`"),
    (
        &["GetShard", "CloseShard"],
        "use `bristlecone shard describe` and `bristlecone cluster transfer-leader`",
    ),
    (
        &[
            "GetTaskQueueTasks",
            "DescribeTaskQueuePartition",
            "ForceUnloadTaskQueuePartition",
            "GetTaskQueueUserData",
        ],
        "use `bristlecone task-queue list` and `temporal task-queue describe`",
    ),
    (
        &[
            "GetDLQTasks",
            "PurgeDLQTasks",
            "MergeDLQTasks",
            "DescribeDLQJob",
            "CancelDLQJob",
            "ListQueues",
        ],
        "use `bristlecone quarantine list` and `bristlecone quarantine release`",
    ),
    (
        &["MigrateSchedule"],
        "there is only one kind of schedule; use `temporal schedule`",
    ),
];

/// The advice for all other methods, which belong to replication.
const REPLICATION: &str = "nothing is replicated between clusters; use `bristlecone migrate` to move a namespace, and \
                           `bristlecone backup` for disaster recovery";

/// Returns `UNIMPLEMENTED` with the replacement, if `path` is a method of that service. It reveals nothing about the
/// cluster, so it needs no credentials.
pub(super) fn refusal(path: &str) -> Option<Status> {
    let method = path.strip_prefix(PREFIX)?;
    let known = REPLACEMENTS.iter().find(|(methods, _)| methods.contains(&method));
    let advice = known.map_or(REPLICATION, |(_, advice)| *advice);
    Some(Status::unimplemented(format!(
        "this server is Bristlecone, which does not have Temporal's admin service: {advice}"
    )))
}
