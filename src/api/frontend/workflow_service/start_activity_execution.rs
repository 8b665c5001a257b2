//! `StartActivityExecution` starts a standalone activity, which belongs to no workflow.

use bristlecone_proto::temporal::api::common::v1::{Link, link};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    StartActivityExecutionRequest, StartActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::starts::Start;
use crate::frontend::{Frontend, Result, activities};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: StartActivityExecutionRequest,
) -> Result<StartActivityExecutionResponse> {
    frontend.check_standalone_activities(&request.namespace)?;
    let namespace = frontend.namespace(&request.namespace)?;
    frontend.check_load()?;
    let start = frontend.admit_start(&request.namespace, &call).await?;
    if request.request_id.is_empty() {
        request.request_id = frontend.new_id();
    }
    let entity = activities::entity(&namespace.record, &request.activity_id);
    let (namespace, activity_id) = (request.namespace.clone(), request.activity_id.clone());
    let response = Start::finish(start, frontend.router().call(&entity, request, call.work_deadline()).await)?;
    let variant = link::Variant::Activity(link::Activity { namespace, activity_id, run_id: response.run_id.clone() });
    Ok(StartActivityExecutionResponse { link: Some(Link { variant: Some(variant) }), ..response })
}
