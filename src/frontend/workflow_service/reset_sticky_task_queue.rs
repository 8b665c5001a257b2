//! ResetStickyTaskQueue: the next workflow task goes to the normal queue.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetStickyTaskQueueRequest, ResetStickyTaskQueueResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Edge, Result, check, errors};

pub async fn handle(
    edge: Edge,
    call: Call,
    request: ResetStickyTaskQueueRequest,
) -> Result<ResetStickyTaskQueueResponse> {
    let namespace = edge.namespace(&request.namespace)?;
    let execution = check::execution(request.execution.as_ref(), &edge.cluster().settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    match edge.cluster().call(&entity, input::Kind::ResetSticky(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(ResetStickyTaskQueueResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
