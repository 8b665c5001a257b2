//! `ListTaskQueuePartitions` reports a single partition, because task queues are not partitioned here.

use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueuePartitionMetadata;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListTaskQueuePartitionsRequest, ListTaskQueuePartitionsResponse,
};

use crate::frontend::{Call, Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: ListTaskQueuePartitionsRequest,
) -> Result<ListTaskQueuePartitionsResponse> {
    // Check that the namespace is usable, and admit the call to it.
    frontend.namespace(&request.namespace)?;
    let queue = check::task_queue(request.task_queue.as_ref(), &frontend.settings().core)?;
    let whole = vec![TaskQueuePartitionMetadata {
        key: queue.name,
        owner_host_name: frontend.node().name.clone(),
    }];
    Ok(ListTaskQueuePartitionsResponse {
        activity_task_queue_partitions: whole.clone(),
        workflow_task_queue_partitions: whole,
    })
}
