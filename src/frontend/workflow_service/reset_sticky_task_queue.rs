//! ResetStickyTaskQueue: the next workflow task goes to the normal queue.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetStickyTaskQueueRequest, ResetStickyTaskQueueResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Frontend, Result, check, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ResetStickyTaskQueueRequest,
) -> Result<ResetStickyTaskQueueResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let execution = check::execution(request.execution.as_ref(), &frontend.cluster().settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    match frontend.cluster().call(&entity, input::Kind::ResetSticky(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(ResetStickyTaskQueueResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
