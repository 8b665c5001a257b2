//! UpdateActivityOptions: timeouts, queue, priority and retries of a pending activity change.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateActivityOptionsRequest, UpdateActivityOptionsResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Frontend, Result, check, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UpdateActivityOptionsRequest,
) -> Result<UpdateActivityOptionsResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let execution = check::operated(&mut request.execution, &frontend.cluster().settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    match frontend.cluster().call(&entity, input::Kind::UpdateActivityOptions(request), call.answer_by()).await? {
        reply::Kind::ActivityOptions(response) => Ok(response),
        _ => Err(errors::unexpected_reply()),
    }
}
