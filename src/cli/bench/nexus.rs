//! The endpoint and the handler of the `nexus` scenario of `bristlecone bench`. The handler echoes its input
//! synchronously.

use bristlecone_proto::temporal::api::nexus::v1::start_operation_response::{Sync, Variant};
use bristlecone_proto::temporal::api::nexus::v1::{
    EndpointSpec, EndpointTarget, Response, StartOperationResponse, endpoint_target, request, response,
};
use bristlecone_proto::temporal::api::operatorservice::v1::{CreateNexusEndpointRequest, DeleteNexusEndpointRequest};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollNexusTaskQueueRequest, RespondNexusTaskCompletedRequest,
};
use tonic::{Request, Status};

use super::client::Client;
use super::plan::Plan;
use super::worker::POLL_TIMEOUT;

/// Creates an endpoint that targets the benchmark's task queue, and is named after that queue. Returns the request that
/// deletes the endpoint.
///
/// # Errors
/// The server rejects the endpoint, for example because the caller is not a cluster admin.
pub async fn create_endpoint(client: &Client, plan: &Plan) -> Result<DeleteNexusEndpointRequest, Status> {
    let worker = endpoint_target::Worker {
        namespace: client.namespace(),
        task_queue: plan.queue.clone(),
    };
    let target = EndpointTarget {
        variant: Some(endpoint_target::Variant::Worker(worker)),
    };
    let spec = EndpointSpec {
        name: plan.queue.clone(),
        target: Some(target),
        description: None,
    };
    let created = client
        .operator()
        .create_nexus_endpoint(CreateNexusEndpointRequest { spec: Some(spec) })
        .await?;
    let endpoint = created.into_inner().endpoint.unwrap_or_default();
    Ok(DeleteNexusEndpointRequest {
        id: endpoint.id,
        version: endpoint.version,
    })
}

/// Polls for one Nexus task and responds to it.
///
/// # Errors
/// A call fails. The server then sends the task again.
pub async fn handle_task(client: &Client, plan: &Plan, identity: &str) -> Result<(), Status> {
    let mut poll = Request::new(PollNexusTaskQueueRequest {
        namespace: client.namespace(),
        task_queue: Some(plan.task_queue()),
        identity: identity.to_owned(),
        ..PollNexusTaskQueueRequest::default()
    });
    poll.set_timeout(POLL_TIMEOUT);
    let task = client.service().poll_nexus_task_queue(poll).await?.into_inner();
    let Some(request::Variant::StartOperation(start)) = task.request.and_then(|request| request.variant) else {
        return Ok(());
    };
    let echo = Variant::SyncSuccess(Sync {
        payload: start.payload,
        links: Vec::new(),
    });
    let variant = response::Variant::StartOperation(StartOperationResponse { variant: Some(echo) });
    let request = RespondNexusTaskCompletedRequest {
        namespace: client.namespace(),
        identity: identity.to_owned(),
        task_token: task.task_token,
        response: Some(Response { variant: Some(variant) }),
        ..RespondNexusTaskCompletedRequest::default()
    };
    client.service().respond_nexus_task_completed(request).await.map(drop)
}
