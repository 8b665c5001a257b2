//! The interface that decides whether a caller may make a call. `Guard` asks the authorizer, and an embedding
//! application can replace the default one.

use std::fmt::Debug;

use futures::future::BoxFuture;

use super::{Claims, Roles};

/// The scope of an RPC: one namespace or the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// One namespace.
    Namespace,
    /// The whole cluster.
    Cluster,
}

/// How much an RPC can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// It only reads.
    Read,
    /// It changes workflows or takes their tasks.
    Write,
    /// It changes namespaces or the cluster.
    Admin,
}

/// The permission that an RPC declares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Permission {
    /// The scope of the RPC.
    pub scope: Scope,
    /// How much it can change.
    pub access: Access,
}

/// The call to authorize.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct CallTarget<'a> {
    /// Full protobuf name of the service.
    pub service: &'a str,
    /// Name of the method, such as `StartWorkflowExecution`.
    pub method: &'a str,
    /// The namespace that the call acts on. Empty if there is none.
    pub namespace: &'a str,
    /// The permission that the RPC declares.
    pub permission: Permission,
    /// A role that may make this call even without `permission`, such as the `tasks` role for a worker's poll.
    pub narrow_role: Option<Roles>,
}

/// The result of authorization.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// The call proceeds.
    Allow,
    /// The call fails with `PERMISSION_DENIED`. The reason is sent to the caller.
    Deny(String),
}

/// Decides whether a caller may make a call.
///
/// It is not asked about health checks and `GetSystemInfo`. It can be asked several times about one call: once for each
/// namespace that the call acts on. The namespace may not exist.
pub trait Authorizer: Debug + Send + Sync + 'static {
    /// Decides on one call. `claims` is `None` if the caller presented no credentials.
    fn authorize<'a>(&'a self, claims: Option<&'a Claims>, target: CallTarget<'a>) -> BoxFuture<'a, Decision>;

    /// Returns whether [`Authorizer::authorize`] can allow a call without credentials. If not, such calls are rejected
    /// before their request is read, so that they use no memory.
    fn may_allow_anonymous(&self) -> bool {
        true
    }
}
