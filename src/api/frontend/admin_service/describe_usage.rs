//! `DescribeUsage` returns the stored bytes and the open workflows of namespaces, each with its quota.

use std::sync::Arc;

use bristlecone_engine::metadata::{NamespaceEntry, SYSTEM_NAMESPACE};
use bristlecone_proto::admin::{DescribeUsageRequest, DescribeUsageResponse, NamespaceUsage};

use super::{Admin, Frontend, Result};

pub(crate) async fn describe_usage(
    admin: &Admin,
    frontend: &Frontend,
    request: DescribeUsageRequest,
) -> Result<DescribeUsageResponse> {
    let view = admin.meta.view();
    let describe = |namespace: &Arc<NamespaceEntry>| {
        let (used, quotas) = admin.control.quotas().describe(namespace);
        // `usize::MAX` means that there is no quota.
        let limit = |max: usize| (max != usize::MAX).then_some(max as u64);
        NamespaceUsage {
            namespace: namespace.record.name.clone(),
            stored_bytes: used.stored_bytes.max(0).cast_unsigned(),
            stored_bytes_max: limit(quotas.stored_bytes_max),
            open_workflows: used.open_runs.max(0).cast_unsigned(),
            open_workflows_max: limit(quotas.open_runs_max),
        }
    };
    let mut namespaces: Vec<NamespaceUsage> = match request.namespace.as_str() {
        "" => view
            .namespaces()
            .filter(|entry| entry.record.name != SYSTEM_NAMESPACE)
            .map(describe)
            .collect(),
        name => vec![describe(&frontend.any_namespace(name)?)],
    };
    namespaces.sort_by(|one, other| (other.stored_bytes, &one.namespace).cmp(&(one.stored_bytes, &other.namespace)));
    Ok(DescribeUsageResponse { namespaces })
}
