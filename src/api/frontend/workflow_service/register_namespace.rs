//! `RegisterNamespace` creates a namespace. Every live node knows about it when the call returns.

use bristlecone_proto::node::meta_call;
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::workflowservice::v1::{RegisterNamespaceRequest, RegisterNamespaceResponse};
use bristlecone_proto::time::timestamp;

use crate::frontend::archival_settings::Setting;
use crate::frontend::{Call, Frontend, Result, errors, namespaces};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RegisterNamespaceRequest,
) -> Result<RegisterNamespaceResponse> {
    namespaces::check_name(&request.namespace, &frontend.settings().core)?;
    if request.is_global_namespace {
        return Err(reply::invalid_argument(
            "Cannot register global namespace when not enabled",
        ));
    }
    let retention = namespaces::check_retention(request.workflow_execution_retention_period, &frontend.settings())?;
    if frontend.meta().namespace(&request.namespace).is_some() {
        return Err(errors::namespace_already_exists(&request.namespace));
    }
    namespaces::check_clusters(&request.active_cluster_name, &request.clusters)?;
    let defaults = frontend.archive_locations().default_parts();
    let archival = [
        Setting::new(request.history_archival_state(), &request.history_archival_uri).or_default(defaults.history),
        Setting::new(request.visibility_archival_state(), &request.visibility_archival_uri)
            .or_default(defaults.visibility),
    ];
    let mut namespace = record::Namespace {
        id: frontend.new_id(),
        name: request.namespace,
        state: NamespaceState::Registered.into(),
        description: request.description,
        owner_email: request.owner_email,
        retention: Some(retention),
        created: Some(timestamp(frontend.wall())),
        ..record::Namespace::default()
    };
    frontend.add_data(&mut namespace, request.data)?;
    frontend
        .set_archival(&mut namespace, archival, call.work_deadline())
        .await?;
    frontend
        .metadata()
        .call(meta_call::Kind::PutNamespace(namespace), call.work_deadline())
        .await?;
    Ok(RegisterNamespaceResponse {})
}
