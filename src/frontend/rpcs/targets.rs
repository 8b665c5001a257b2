//! The [`Target`] of each RPC whose request says more about what it acts on than a namespace name.
//!
//! The `target` column of the RPC table names one of these functions, which adds to the request's namespace field.

use bristlecone_proto::entity::{ActivityTaskToken, NexusTaskToken, QueryTaskToken, WorkflowTaskToken};
use bristlecone_proto::temporal::api::command::v1::{Command, command::Attributes};
use bristlecone_proto::temporal::api::nexus::v1::EndpointSpec;
use bristlecone_proto::temporal::api::operatorservice::v1::{
    AddSearchAttributesRequest, CreateNexusEndpointRequest, DeleteNamespaceRequest, DeleteNexusEndpointRequest,
    RemoveSearchAttributesRequest, UpdateNexusEndpointRequest,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNamespaceRequest, RespondWorkflowTaskCompletedRequest,
};

use crate::frontend::authorization::Target;
use crate::token::Tokens;

/// The start of a request to an RPC that has no handler. Every such RPC that needs a namespace role has this field.
#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::frontend) struct UnhandledRequest {
    #[prost(string, tag = "1")]
    pub namespace: String,
}

impl prost::Name for UnhandledRequest {
    const NAME: &'static str = "Request";
    const PACKAGE: &'static str = "bristlecone.unhandled";
}

// An invalid token yields no id. The handler then rejects the call without acting on anything.

pub(super) fn workflow_task<'a>(token: &[u8], tokens: &Tokens) -> Target<'a> {
    Target { id: tokens.open::<WorkflowTaskToken>(token).ok().map(|token| token.namespace_id), ..Target::default() }
}

pub(super) fn activity_task<'a>(token: &[u8], tokens: &Tokens) -> Target<'a> {
    Target { id: tokens.open::<ActivityTaskToken>(token).ok().map(|token| token.namespace_id), ..Target::default() }
}

pub(super) fn query_task<'a>(token: &[u8], tokens: &Tokens) -> Target<'a> {
    Target { id: tokens.open::<QueryTaskToken>(token).ok().map(|token| token.namespace_id), ..Target::default() }
}

pub(super) fn nexus_task<'a>(token: &[u8], tokens: &Tokens) -> Target<'a> {
    Target { id: tokens.open::<NexusTaskToken>(token).ok().map(|token| token.namespace_id), ..Target::default() }
}

pub(super) fn commands<'a>(request: &'a RespondWorkflowTaskCompletedRequest, tokens: &Tokens) -> Target<'a> {
    let commands = request.commands.iter().filter_map(command_target).filter(|(name, _)| !name.is_empty()).collect();
    Target { commands, ..workflow_task(&request.task_token, tokens) }
}

pub(super) fn describe_namespace<'a>(request: &'a DescribeNamespaceRequest, _: &Tokens) -> Target<'a> {
    Target { id: (!request.id.is_empty()).then(|| request.id.clone()), ..Target::default() }
}

pub(super) fn delete_namespace<'a>(request: &'a DeleteNamespaceRequest, _: &Tokens) -> Target<'a> {
    let id = (!request.namespace_id.is_empty()).then(|| request.namespace_id.clone());
    Target { audit_ids: id.iter().map(|id| ("namespace_id", id.clone())).collect(), id, ..Target::default() }
}

pub(super) fn added_attributes<'a>(request: &'a AddSearchAttributesRequest, _: &Tokens) -> Target<'a> {
    let names: Vec<&str> = request.search_attributes.keys().map(String::as_str).collect();
    audited([("search_attributes", names.join(","))])
}

pub(super) fn removed_attributes<'a>(request: &'a RemoveSearchAttributesRequest, _: &Tokens) -> Target<'a> {
    audited([("search_attributes", request.search_attributes.join(","))])
}

pub(super) fn created_endpoint<'a>(request: &'a CreateNexusEndpointRequest, _: &Tokens) -> Target<'a> {
    audited([endpoint_name(request.spec.as_ref())])
}

pub(super) fn updated_endpoint<'a>(request: &'a UpdateNexusEndpointRequest, _: &Tokens) -> Target<'a> {
    audited([("id", request.id.clone()), endpoint_name(request.spec.as_ref())])
}

pub(super) fn deleted_endpoint<'a>(request: &'a DeleteNexusEndpointRequest, _: &Tokens) -> Target<'a> {
    audited([("id", request.id.clone())])
}

/// Returns the namespace that a command names, and the RPC with the same effect. Like the state machine, this goes by
/// the command's attributes and not by its type field.
#[expect(deprecated, reason = "these fields are the only way to name another namespace")]
fn command_target(command: &Command) -> Option<(&str, &'static str)> {
    match command.attributes.as_ref()? {
        Attributes::StartChildWorkflowExecutionCommandAttributes(child) => {
            Some((&child.namespace, "StartWorkflowExecution"))
        }
        Attributes::SignalExternalWorkflowExecutionCommandAttributes(signal) => {
            Some((&signal.namespace, "SignalWorkflowExecution"))
        }
        Attributes::RequestCancelExternalWorkflowExecutionCommandAttributes(cancel) => {
            Some((&cancel.namespace, "RequestCancelWorkflowExecution"))
        }
        _ => None,
    }
}

fn endpoint_name(spec: Option<&EndpointSpec>) -> (&'static str, String) {
    ("name", spec.map(|spec| spec.name.clone()).unwrap_or_default())
}

fn audited<'a, const N: usize>(ids: [(&'static str, String); N]) -> Target<'a> {
    Target { audit_ids: ids.into(), ..Target::default() }
}
