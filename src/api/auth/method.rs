//! The access requirement that each method of the API declares.

use std::fmt;

use super::{Access, Permission, Scope};

/// The requirement that the callers of a method must meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requirement {
    /// Nothing. Invalid credentials are ignored.
    Open,
    /// Valid credentials, with or without roles.
    Authenticated,
    /// Read access to the namespace that the call acts on.
    NamespaceRead,
    /// Write access to that namespace.
    NamespaceWrite,
    /// Admin access to that namespace.
    NamespaceAdmin,
    /// Read access to the cluster.
    ClusterRead,
    /// Admin access to the cluster.
    ClusterAdmin,
}

/// An RPC or an HTTP route.
#[derive(Debug, Clone, Copy)]
pub struct Method {
    /// Full protobuf name of the service.
    pub service: &'static str,
    /// Name of the method, such as `StartWorkflowExecution`.
    pub name: &'static str,
    /// The requirement for its callers.
    pub requirement: Requirement,
}

impl Requirement {
    /// Returns whether read access is enough, so that the call changes nothing.
    pub fn is_read(self) -> bool {
        matches!(self, Self::NamespaceRead | Self::ClusterRead)
    }

    /// Returns the permission to ask the authorizer for, or `None` if the authorizer is not asked.
    pub fn permission(self) -> Option<Permission> {
        let (scope, access) = match self {
            Self::Open | Self::Authenticated => return None,
            Self::NamespaceRead => (Scope::Namespace, Access::Read),
            Self::NamespaceWrite => (Scope::Namespace, Access::Write),
            Self::NamespaceAdmin => (Scope::Namespace, Access::Admin),
            Self::ClusterRead => (Scope::Cluster, Access::Read),
            Self::ClusterAdmin => (Scope::Cluster, Access::Admin),
        };
        Some(Permission { scope, access })
    }

    /// Returns whether a call can be authorized only once its namespace is known.
    pub fn needs_namespace(self) -> bool {
        self.permission().is_some_and(|permission| permission.scope == Scope::Namespace)
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Open => "none",
            Self::Authenticated => "any credentials",
            Self::NamespaceRead => "namespace read",
            Self::NamespaceWrite => "namespace write",
            Self::NamespaceAdmin => "namespace admin",
            Self::ClusterRead => "cluster read",
            Self::ClusterAdmin => "cluster admin",
        })
    }
}

impl Method {
    /// Returns whether allowed calls are recorded in the audit log, because they are administrative or destructive.
    pub fn is_audited(&self) -> bool {
        let destroys = || {
            let is_named = ["Terminate", "Delete", "Reset"].iter().any(|verb| self.name.starts_with(verb));
            (is_named && self.name != "ResetStickyTaskQueue") || self.name.ends_with("BatchOperation")
        };
        self.requirement.permission().is_some_and(|permission| match permission.access {
            Access::Read => false,
            Access::Write => destroys(),
            Access::Admin => true,
        })
    }

    /// Returns whether a call is recorded only for some requests: a start that would terminate a run to make room for
    /// its own, or a change of a concurrency limit.
    pub fn may_be_audited(&self) -> bool {
        matches!(
            self.name,
            "StartWorkflowExecution"
                | "SignalWithStartWorkflowExecution"
                | "ExecuteMultiOperation"
                | "UpdateTaskQueueConfig"
        )
    }

    /// Returns the path of the method's gRPC requests.
    pub fn path(&self) -> String {
        format!("/{}/{}", self.service, self.name)
    }
}
