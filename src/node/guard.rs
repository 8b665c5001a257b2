//! Constructs the guard that authenticates, authorizes and records a node's client calls.

use std::sync::Arc;

use bristlecone_storage::runtime::Clock;

use super::NodeConfig;
use crate::auth::{AuditLog, ClaimMapper, DefaultAuthorizer, Guard};

/// Creates the guard that `config` asks for, around the node's claim mapper.
///
/// # Errors
/// The audit log cannot be opened.
pub(super) fn new_guard(
    config: &NodeConfig,
    mapper: Option<Arc<dyn ClaimMapper>>,
    clock: Arc<dyn Clock>,
) -> anyhow::Result<Arc<Guard>> {
    let options = &config.auth;
    let authorizer =
        options.is_enabled().then(|| options.authorizer.clone().unwrap_or_else(|| Arc::new(DefaultAuthorizer)));
    let is_audited = options.is_enabled() || options.audit_log.is_some();
    let audit = is_audited.then(|| AuditLog::open(options.audit_log.as_deref(), clock)).transpose()?;
    if let Some(audit) = &audit {
        audit.set_node(&config.node_name);
    }
    Ok(Arc::new(Guard { mapper, authorizer, audit }))
}
