//! `StartActivityExecution` starts a standalone activity, which belongs to no workflow.

use bristlecone_proto::temporal::api::common::v1::{Link, link};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    StartActivityExecutionRequest, StartActivityExecutionResponse,
};

use crate::frontend::starts::Start;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: StartActivityExecutionRequest,
) -> Result<StartActivityExecutionResponse> {
    let entity = frontend.activity_entity(&request.namespace, &request.activity_id)?;
    frontend.check_accepts_starts(&request.namespace)?;
    let start = frontend.admit_start(&request.namespace, &call).await?;
    frontend.fill_id(&mut request.request_id);
    let namespace = request.namespace.clone();
    let activity_id = request.activity_id.clone();
    let response = Start::finish(
        start,
        frontend
            .dispatcher()
            .start_activity(&entity, request, call.work_deadline())
            .await,
    )?;
    let variant = link::Variant::Activity(link::Activity {
        namespace,
        activity_id,
        run_id: response.run_id.clone(),
    });
    Ok(StartActivityExecutionResponse {
        link: Some(Link { variant: Some(variant) }),
        ..response
    })
}
