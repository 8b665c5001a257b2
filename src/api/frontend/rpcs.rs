//! The types that describe an RPC. The RPCs themselves are declared in `rpcs/table.rs`.

mod disabled;
mod table;
mod targets;

use std::any::Any;

use bristlecone_base::memory::Priority;
use bristlecone_base::token::Tokens;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::{API_DESCRIPTORS, Message, Name};
use bytes::Bytes;
use prost_types::FileDescriptorSet;

use super::admission::AdmittedCall;
use super::authorization::Target;
use super::encoded::EncodedResponse;
use super::rates::Quota;
use super::{Call, Frontend, Result};
use crate::auth::{Method, Requirement};

pub use table::all;
pub(super) use targets::UnhandledRequest;

/// Full protobuf name of the workflow service.
pub(crate) const WORKFLOW_SERVICE: &str = "temporal.api.workflowservice.v1.WorkflowService";
/// Full protobuf name of the operator service.
pub(crate) const OPERATOR_SERVICE: &str = "temporal.api.operatorservice.v1.OperatorService";

/// How completely this server supports an RPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RpcStatus {
    /// Fully supported.
    Served,
    /// Supported, with the given limitation.
    Partly(&'static str),
    /// Responds as a Temporal server does when the feature is disabled.
    Off,
    /// Returns `UNIMPLEMENTED`.
    Unimplemented,
}

/// One RPC of Temporal's API.
#[derive(Debug)]
pub struct Rpc {
    /// Full protobuf name of the service.
    pub service: &'static str,
    /// Name of the method, such as `StartWorkflowExecution`.
    pub name: &'static str,
    /// How far the method is implemented.
    pub status: RpcStatus,
    /// The requirement for its callers.
    pub requirement: Requirement,
    pub(super) while_held: WhileHeld,
    pub(super) action: Action,
}

impl Rpc {
    /// Returns whether a call may wait for a task, an event or a worker, which makes its latency meaningless.
    pub(super) fn may_wait(&self) -> bool {
        matches!(&self.action, Action::Handle(policy, _) if policy.long_poll != LongPoll::Never)
    }

    /// Returns what authorization needs to know about the RPC.
    pub fn method(&self) -> Method {
        Method { service: self.service, name: self.name, requirement: self.requirement }
    }
}

/// How a held cluster treats an RPC that needs the write role in a namespace; see `hold.rs`. It serves all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WhileHeld {
    /// The default, for the work of applications.
    Rejected,
    /// A worker's result or heartbeat. If the hold does not accept it, it waits briefly for the hold to end.
    Waits,
    /// A poll, or a change with which an operator prepares the cluster.
    Accepted,
}

/// How the server handles a call of an RPC.
#[derive(Debug)]
pub(super) enum Action {
    /// Admits the call under the policy and runs the handler. The function is the entry point for encoded requests.
    Handle(Policy, EncodedHandler),
    /// Rejects the call. Its request is read only to authorize it. The function takes the name of the RPC.
    Reject(fn(&str) -> Rejection),
}

/// Decodes a request of one RPC and passes it to [`AdmittedCall::handle`].
pub(super) type EncodedHandler = fn(AdmittedCall, Bytes) -> EncodedResponse;

/// The admission rules of an RPC.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    /// The rate limit that calls count against.
    pub quota: Quota,
    /// How early calls are shed when memory is short.
    pub priority: Priority,
    pub metadata: MetadataAccess,
    pub long_poll: LongPoll,
}

/// How current the node's copy of the cluster metadata must be for an RPC; see `freshness.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MetadataAccess {
    /// Uses the local copy. Passes a read barrier only to confirm that a namespace is missing or in the wrong state.
    Cached,
    /// Returns metadata or parses a query with it. Passes a read barrier first, and falls back to the local copy if
    /// the barrier fails.
    Read,
    /// Changes metadata based on what it reads. Passes a read barrier first, and fails if the barrier fails.
    Write,
}

/// The kind of long poll that an RPC may be. This decides how the wait ends when the namespace is deleted.
/// The handler of an RPC that may wait runs through `long_poll.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LongPoll {
    /// The call does not wait.
    Never,
    /// A client waits for an event or for a worker's response. Deletion ends the wait with `NOT_FOUND`.
    Event,
    /// A worker waits for a task. Deletion ends the wait with an empty response, so the worker polls again immediately
    /// and finds a new namespace of the same name, if there is one.
    Task,
}

/// The part of [`RpcRequest`] that can be a trait object.
pub trait Targeted: Any + Sync {
    /// Returns the request's namespace field, which may be empty, or `None` if the RPC concerns the whole cluster.
    fn target_namespace(&self) -> Option<&str>;

    /// Returns what the call must be authorized for.
    fn target(&self, tokens: &Tokens) -> Target<'_>;
}

/// The request message of an RPC that has a handler. Implemented by the RPC table.
pub trait RpcRequest: Targeted + Name + Default {
    /// The response message.
    type Response: Message + Default + 'static;
    /// Name of the RPC.
    const RPC: &'static str;

    /// Runs the handler. Transports call [`AdmittedCall::handle`] instead.
    fn handle(self, frontend: Frontend, call: Call) -> impl Future<Output = Result<Self::Response>> + Send;
}

/// Returns the name (`Service.Method`) and status of every RPC, in the order in which the API defines them.
pub fn rpc_table() -> Vec<(String, RpcStatus)> {
    let row = |(service, method): (String, String)| {
        let rpc = all().find(|rpc| rpc.service == service && rpc.name == method);
        let name = format!("{}.{method}", service.rsplit('.').next().unwrap_or_default());
        (name, rpc.map_or(RpcStatus::Unimplemented, |rpc| rpc.status))
    };
    api_methods().into_iter().map(row).collect()
}

/// Returns the full service name and the method name of every RPC in the API's descriptors.
fn api_methods() -> Vec<(String, String)> {
    let set = FileDescriptorSet::decode(API_DESCRIPTORS).expect("the descriptors are generated at build time");
    let mut methods = Vec::new();
    for file in &set.file {
        for service in &file.service {
            let full_name = format!("{}.{}", file.package(), service.name());
            if [WORKFLOW_SERVICE, OPERATOR_SERVICE].contains(&full_name.as_str()) {
                methods.extend(service.method.iter().map(|method| (full_name.clone(), method.name().to_owned())));
            }
        }
    }
    methods
}

/// Returns the policy of the named RPC, or `None` if it has no handler.
#[cfg(test)]
pub(super) fn policy(name: &str) -> Option<Policy> {
    match all().find(|rpc| rpc.name == name)?.action {
        Action::Handle(policy, _) => Some(policy),
        Action::Reject(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn table_declares_every_api_rpc_once() {
        let api: BTreeSet<(String, String)> = api_methods().into_iter().collect();
        let declared: BTreeSet<(String, String)> =
            all().map(|rpc| (rpc.service.to_owned(), rpc.name.to_owned())).collect();
        assert_eq!(declared.len(), all().count(), "an RPC is declared twice");
        assert_eq!(declared.symmetric_difference(&api).collect::<Vec<_>>(), Vec::<&(String, String)>::new());
    }

    #[test]
    fn only_remote_clusters_are_unimplemented() {
        let missing = all().filter(|rpc| rpc.status == RpcStatus::Unimplemented).map(|rpc| rpc.name);
        assert_eq!(missing.collect::<Vec<_>>(), ["AddOrUpdateRemoteCluster"]);
    }

    #[test]
    fn only_namespace_writes_have_a_held_column() {
        for rpc in all().filter(|rpc| rpc.while_held != WhileHeld::Rejected) {
            assert_eq!(rpc.requirement, Requirement::NamespaceWrite, "{}", rpc.name);
        }
    }

    /// A handler gets a task token's namespace from the token, and an RPC without a handler from the first field.
    #[test]
    fn requests_have_the_fields_that_authorization_reads() {
        let set = FileDescriptorSet::decode(API_DESCRIPTORS).expect("valid descriptors");
        let table = concat!(include_str!("rpcs/table/workflows.rs"), include_str!("rpcs/table/operator.rs"));
        for rpc in all() {
            let name = format!("{}Request", rpc.name);
            let files = set.file.iter().filter(|file| rpc.service.starts_with(file.package()));
            let request =
                files.flat_map(|file| &file.message_type).find(|message| message.name() == name).expect(&name);
            let number = |name| {
                request.field.iter().find(|field| field.name() == name).map(prost_types::FieldDescriptorProto::number)
            };
            if matches!(rpc.action, Action::Reject(_)) {
                assert!(rpc.requirement == Requirement::ClusterAdmin || number("namespace") == Some(1), "{name}");
            } else if number("task_token").or(number("namespace_id")).is_some() {
                let row = table.split(&format!(" {name} =>")).nth(1).and_then(|rest| rest.split('}').next());
                assert!(row.is_some_and(|row| row.contains("target:")), "{} needs a target column", rpc.name);
            }
        }
    }

    /// A reference page lists the RPCs between two markers. `BRISTLECONE_REWRITE=1` regenerates that section.
    #[test]
    fn documented_rpc_table_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/rpcs.md");
        let page = std::fs::read_to_string(path).expect("it is in the repository");
        let expected = with_table(&page);
        if std::env::var_os("BRISTLECONE_REWRITE").is_some() {
            std::fs::write(path, expected).expect("the page is writable");
        } else {
            assert!(page == expected, "the RPC table in {path} is out of date; set BRISTLECONE_REWRITE=1");
        }
    }

    fn with_table(page: &str) -> String {
        const BEGIN: &str = "<!-- rpc-table -->";
        const END: &str = "<!-- /rpc-table -->";
        let section = format!("{BEGIN}\n{}\n{END}", table());
        match (page.find(BEGIN), page.find(END)) {
            (Some(begin), Some(end)) if begin < end => {
                let (before, after) = (&page[..begin], &page[end + END.len()..]);
                format!("{before}{section}{after}")
            }
            _ => format!("{}\n\n## RPCs\n\n{section}\n", page.trim_end()),
        }
    }

    fn table() -> String {
        let table = rpc_table();
        let count = |wanted: fn(&RpcStatus) -> bool| table.iter().filter(|(_, status)| wanted(status)).count();
        let missing = count(|status| *status == RpcStatus::Unimplemented);
        let off = count(|status| *status == RpcStatus::Off);
        let mut text = format!(
            "{} of the API's {} RPCs are served. {off} more respond as Temporal does when the feature is disabled \
             (deprecated versioning, remote clusters, triggers of workflow rules); the others return \
             `UNIMPLEMENTED`.\n\n| RPC | Served | [Permission](../operate/authorization.md) |\n\
             | --- | --- | --- |\n",
            table.len() - missing - off,
            table.len()
        );
        for (name, status) in &table {
            let status = match status {
                RpcStatus::Served => "yes".to_owned(),
                RpcStatus::Partly(missing) => format!("partly: {missing}"),
                RpcStatus::Off => "off".to_owned(),
                RpcStatus::Unimplemented => "–".to_owned(),
            };
            let rpc = all().find(|rpc| name.ends_with(&format!(".{}", rpc.name))).expect("it is declared");
            text.push_str(&format!("| {name} | {status} | {} |\n", rpc.requirement));
        }
        text.trim_end().to_owned()
    }

    #[test]
    fn table_is_inserted_or_replaced() {
        let fresh = with_table("# Title\n\nText.\n");
        assert!(fresh.starts_with("# Title\n\nText.\n\n## RPCs\n\n<!-- rpc-table -->\n"), "{fresh}");
        assert_eq!(with_table(&fresh), fresh);
        let outdated = fresh.replace("| WorkflowService.RegisterNamespace", "| WorkflowService.Gone");
        assert_eq!(with_table(&format!("{outdated}\nAfter.")), format!("{fresh}\nAfter."));
    }
}
