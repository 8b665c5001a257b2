//! The authentication and authorization settings of a node.

use std::path::PathBuf;
use std::sync::Arc;

use super::{Authorizer, ClaimMapper, ClaimMapperWrapper};

/// How a node authenticates and authorizes its clients. By default, every call is allowed.
#[derive(Debug, Clone, Default)]
pub struct AuthOptions {
    /// TOML file that configures JWT issuers and the roles of client certificates. Reloaded when it changes.
    pub config: Option<PathBuf>,
    /// File with keys that have the cluster-wide admin role, one per line. Reloaded when it changes.
    pub admin_key_file: Option<PathBuf>,
    /// File that audit records are appended to. With `None`, they go to the node's log.
    pub audit_log: Option<PathBuf>,
    /// Replaces the built-in claim mapper.
    pub claim_mapper: Option<Arc<dyn ClaimMapper>>,
    /// Runs in front of the claim mapper.
    pub claim_mapper_wrapper: Option<Arc<dyn ClaimMapperWrapper>>,
    /// Replaces the built-in authorizer.
    pub authorizer: Option<Arc<dyn Authorizer>>,
}

impl AuthOptions {
    /// Returns whether calls need authorization.
    pub fn is_enabled(&self) -> bool {
        self.config.is_some()
            || self.admin_key_file.is_some()
            || self.claim_mapper.is_some()
            || self.claim_mapper_wrapper.is_some()
            || self.authorizer.is_some()
    }
}
