//! `StartNexusOperationExecution` starts a standalone Nexus operation, which belongs to no workflow.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    StartNexusOperationExecutionRequest, StartNexusOperationExecutionResponse,
};

use crate::frontend::starts::Start;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: StartNexusOperationExecutionRequest,
) -> Result<StartNexusOperationExecutionResponse> {
    let entity = frontend.operation_entity(&request.namespace, &request.operation_id)?;
    frontend.check_accepts_starts(&request.namespace)?;
    let start = frontend.admit_start(&request.namespace, &call).await?;
    frontend.fill_id(&mut request.request_id);
    Start::finish(
        start,
        frontend.router().call(&entity, request, call.work_deadline()).await,
    )
}
