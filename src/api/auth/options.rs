//! The authentication and authorization settings of a node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{AuditDestination, Authorizer, ClaimMapper, ClaimMapperWrapper};

/// The name and the default size of the audit log in the data directory.
const AUDIT_FILE: &str = "audit.log";
const AUDIT_BYTES_DEFAULT: u64 = 1 << 30;

/// How a node authenticates and authorizes its clients. By default, every call is allowed.
#[derive(Debug, Clone, Default)]
pub struct AuthOptions {
    /// TOML file that configures JWT issuers and the roles of client certificates. Reloaded when it changes.
    pub config: Option<PathBuf>,
    /// File with keys that have the cluster-wide admin role, one per line. Reloaded when it changes.
    pub admin_key_file: Option<PathBuf>,
    /// File that audit records are appended to. With `None`, they go to the data directory and the node's log.
    pub audit_log: Option<PathBuf>,
    /// The size of the audit log with its rotated files, in bytes. With 0, the node neither rotates `audit_log` nor
    /// keeps a file in the data directory. With `None`, it does not rotate `audit_log`, and the file in the data
    /// directory has the default size.
    pub audit_log_bytes: Option<u64>,
    /// Whether other machines may call the node without authorization (`--insecure`). It then keeps an audit log too.
    pub is_insecure: bool,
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

    /// Returns whether the node writes audit records.
    pub fn is_audited(&self) -> bool {
        self.is_enabled()
            || self.audit_log.is_some()
            || self.audit_log_bytes.map_or(self.is_insecure, |bytes| bytes > 0)
    }

    /// Returns the audit file of a node with this data directory, if it keeps one.
    pub fn audit_destination(&self, data_dir: Option<&Path>) -> Option<AuditDestination> {
        if let Some(path) = self.audit_log.clone() {
            let bytes_max = self.audit_log_bytes.filter(|bytes| *bytes > 0);
            return Some(AuditDestination {
                path,
                bytes_max,
                is_also_logged: false,
            });
        }
        let path = data_dir?.join(AUDIT_FILE);
        let bytes = self.audit_log_bytes.unwrap_or(AUDIT_BYTES_DEFAULT);
        let destination = AuditDestination {
            path,
            bytes_max: Some(bytes),
            is_also_logged: true,
        };
        (self.is_audited() && bytes > 0).then_some(destination)
    }
}
