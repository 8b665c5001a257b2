//! The interface that turns credentials into *claims*: the caller's name and roles. `Guard` calls it, and an embedding
//! application can replace or extend the built-in implementation.

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use bristlecone_base::memory::Tenant;
use bristlecone_base::tls::ClientCertificate;
use futures::future::BoxFuture;

use super::Claims;

/// The credentials of a call. This type does not implement `Debug`, so that it cannot be logged by accident.
#[derive(Clone, Copy, Default)]
#[non_exhaustive]
pub struct Credentials<'a> {
    /// The `authorization` header, such as `Bearer <token>`. `Some("")` if it is present but not valid text.
    pub authorization: Option<&'a str>,
    /// The `authorization-extras` header. Only custom claim mappers use it.
    pub extras: Option<&'a str>,
    /// The verified client certificate of the connection.
    pub certificate: Option<&'a ClientCertificate>,
    /// The address that the connection comes from. `None` for an in-process call.
    pub address: Option<IpAddr>,
    /// Whether a node without a quorum may accept an API key that its own copy of the metadata lists as active. Set
    /// only for the console's sign-in and cluster status, for the metrics, and for a long poll that is merely told to
    /// poll again.
    #[doc(hidden)]
    pub allows_stale_key: bool,
}

impl Credentials<'_> {
    /// Returns the tenant as which the call waits for its credentials to be checked.
    pub(crate) fn tenant(&self) -> Tenant {
        self.address.map_or(Tenant::NONE, Tenant::at)
    }
}

/// Why credentials were not accepted. The messages are sent to the caller and logged, so they never contain secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthError {
    /// The credentials are invalid. The call fails with `PERMISSION_DENIED`.
    #[error("{0}")]
    Invalid(String),
    /// The credentials cannot be checked now. The call fails with `UNAVAILABLE`, which clients retry.
    #[error("{0}")]
    Unavailable(String),
}

/// Authenticates callers.
pub trait ClaimMapper: Debug + Send + Sync + 'static {
    /// Returns the caller's claims, or `None` if it presented no credentials. Called for every call, before the request
    /// is read, so it should cache any expensive work.
    fn claims<'a>(&'a self, credentials: Credentials<'a>) -> BoxFuture<'a, Result<Option<Arc<Claims>>, AuthError>>;
}

/// Extends a claim mapper instead of replacing it. The mapper is lent for each call, because the built-in one belongs
/// to a running node and must not outlive it.
pub trait ClaimMapperWrapper: Debug + Send + Sync + 'static {
    /// Like [`ClaimMapper::claims`]. It may handle the credentials itself, or call `inner` and change the result.
    fn claims<'a>(
        &'a self,
        credentials: Credentials<'a>,
        inner: &'a dyn ClaimMapper,
    ) -> BoxFuture<'a, Result<Option<Arc<Claims>>, AuthError>>;
}
