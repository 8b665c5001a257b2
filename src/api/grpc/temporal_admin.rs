//! Answers calls of Temporal's internal admin service, which `tdbg` and `tctl admin` use.
//!
//! # Contract
//! The two methods with which setup scripts add search attributes are *aliases* of RPCs of the operator service. Only
//! the request is translated. The call is then admitted, authorized, audited and forwarded under that RPC's row of the
//! table. Every other method gets an error that names the equivalent command for this server.

use bristlecone_proto::Message;
use bristlecone_proto::admin::{TemporalAddSearchAttributesRequest, TemporalGetSearchAttributesRequest};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::operatorservice::v1::{AddSearchAttributesRequest, ListSearchAttributesRequest};
use bytes::Bytes;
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
    (&["RemoveSearchAttributes"], "use `temporal operator search-attribute`"),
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

/// A method that is served as an RPC of the operator service. The responses of the two have the same encoding.
#[derive(Debug, Clone, Copy)]
pub(super) enum Alias {
    GetSearchAttributes,
    AddSearchAttributes,
}

impl Alias {
    /// Returns the alias that has this request path, if there is one.
    pub(super) fn of(path: &str) -> Option<Self> {
        match path.strip_prefix(PREFIX)? {
            "GetSearchAttributes" => Some(Self::GetSearchAttributes),
            "AddSearchAttributes" => Some(Self::AddSearchAttributes),
            _ => None,
        }
    }

    /// Returns the request path of the RPC that serves it.
    pub(super) fn served_path(self) -> &'static str {
        match self {
            Self::GetSearchAttributes => "/temporal.api.operatorservice.v1.OperatorService/ListSearchAttributes",
            Self::AddSearchAttributes => "/temporal.api.operatorservice.v1.OperatorService/AddSearchAttributes",
        }
    }

    /// Translates an encoded request into one for that RPC. The caller must limit its size, because decoding it is not
    /// charged to the memory budget.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the request is malformed, or has a field that the translation would drop.
    pub(super) fn translate(self, request: &[u8]) -> Result<Bytes, Rejection> {
        let translated = match self {
            Self::GetSearchAttributes => {
                let TemporalGetSearchAttributesRequest { namespace } = decode_all(request)?;
                let namespace = namespace_or_default(namespace);
                ListSearchAttributesRequest { namespace }.encode_to_vec()
            }
            Self::AddSearchAttributes => {
                let request: TemporalAddSearchAttributesRequest = decode_all(request)?;
                let translated = AddSearchAttributesRequest {
                    search_attributes: request.search_attributes,
                    namespace: namespace_or_default(request.namespace),
                };
                translated.encode_to_vec()
            }
        };
        Ok(translated.into())
    }
}

/// Older versions of tctl send no namespace, because attributes in Elasticsearch belong to the whole cluster.
fn namespace_or_default(namespace: String) -> String {
    if namespace.is_empty() {
        "default".to_string()
    } else {
        namespace
    }
}

/// Decodes a request, and rejects it if it has fields that `M` does not declare.
fn decode_all<M: Message + Default>(encoded: &[u8]) -> Result<M, Rejection> {
    let request = M::decode(encoded).map_err(|error| invalid_argument(error.to_string()))?;
    if request.encoded_len() < encoded.len() {
        return Err(invalid_argument(
            "the request has an unsupported field, such as an Elasticsearch index; leave out tctl's --index",
        ));
    }
    Ok(request)
}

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
