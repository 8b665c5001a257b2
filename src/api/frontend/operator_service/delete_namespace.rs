//! `DeleteNamespace` marks a namespace as deleted and renames it, which frees its name immediately. It can be undeleted
//! until its delay expires. Deleting it again with a different delay reschedules the removal.
//!
//! The record's `former` field has the earlier name and state, and is set only while the namespace can be undeleted.

use bristlecone_engine::metadata::DELETED_INFIX;
use bristlecone_proto::node::{DeleteNamespace, RenameNamespace, meta_call};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::operatorservice::v1::{DeleteNamespaceRequest, DeleteNamespaceResponse};
use bristlecone_proto::time::{duration, duration_nanos, timestamp};
use bristlecone_runtime::planted;

use crate::frontend::{Call, Frontend, Result, namespaces};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteNamespaceRequest,
) -> Result<DeleteNamespaceResponse> {
    let mut namespace = namespaces::copy(
        &frontend
            .namespace_by_name_or_id(&request.namespace, &request.namespace_id)?
            .record,
    )?;
    let settings = frontend.settings();
    namespaces::check_deletable(&namespace.name, &settings)?;
    let configured_delay_nanos = settings.frontend.delete_delay_ms.saturating_mul(1_000_000);
    let is_final = namespace.deleted.is_some() && namespace.former.is_none();
    if namespace.deleted.is_none() || (namespace.former.is_some() && request.namespace_delete_delay.is_some()) {
        let delay = request
            .namespace_delete_delay
            .unwrap_or_else(|| duration(configured_delay_nanos));
        let now = record::FormerNamespace {
            name: namespace.name.clone(),
            state: namespace.state,
        };
        let former = namespace.former.take().unwrap_or(now);
        namespace.former = (duration_nanos(Some(&delay)) > 0).then_some(former);
        namespace.set_state(NamespaceState::Deleted);
        namespace.deleted = Some(timestamp(frontend.wall()));
        namespace.delete_delay = Some(delay);
    }
    // Send the change even if the namespace is already deleted. If a cluster admin repeats a tenant's deletion, the
    // deletion becomes the admin's, and the tenant can no longer undo it.
    if !is_final {
        let allow_targets = settings.frontend.delete_endpoint_targets;
        let delete = DeleteNamespace {
            namespace: Some(namespace.clone()),
            allow_targets,
            configured_delay_nanos,
        };
        frontend
            .metadata()
            .call(meta_call::Kind::DeleteNamespace(delete), call.work_deadline())
            .await?;
    }
    let meta = frontend.meta();
    let new_name = deleted_name(&namespace, |name| meta.namespace(name).is_some())?;
    if new_name != namespace.name {
        // Before the name is freed, *fence* the shards: each commits never again to use metadata from before the
        // deletion. Otherwise a leader with stale metadata could acknowledge writes to this namespace that are meant
        // for a new namespace of the same name.
        if !planted!(NameFreedEarly) {
            frontend
                .namespace_data()
                .fence_shards(&namespace.id, call.work_deadline())
                .await?;
        }
        let rename = RenameNamespace {
            id: namespace.id,
            new_name: new_name.clone(),
        };
        match frontend
            .metadata()
            .call(meta_call::Kind::RenameNamespace(rename), call.work_deadline())
            .await
        {
            // Ignore NOT_FOUND: the deletion job may remove an empty namespace completely before it is renamed.
            Err(rejection) if rejection.code != reply::code::NOT_FOUND => return Err(rejection),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(DeleteNamespaceResponse {
        deleted_namespace: new_name,
    })
}

/// Returns the name with a suffix from the id that makes it unique. A name that already has the suffix is unchanged.
fn deleted_name(namespace: &record::Namespace, is_taken: impl Fn(&str) -> bool) -> Result<String> {
    const SHORTEST: usize = 5;
    for length in SHORTEST..=namespace.id.len() {
        let suffix = format!("{DELETED_INFIX}{}", namespace.id.get(..length).unwrap_or_default());
        if namespace.name.ends_with(&suffix) {
            return Ok(namespace.name.clone());
        }
        let name = format!("{}{suffix}", namespace.name);
        if !is_taken(&name) {
            return Ok(name);
        }
    }
    let message = format!("unable to generate new name for deleted namespace {}", namespace.name);
    Err(reply::plain(reply::code::INTERNAL, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_namespace_gets_a_unique_name() {
        let id = "32049b68-7872-4094-8e63-d0dd59896a83".to_owned();
        let mut namespace = record::Namespace {
            id,
            name: "shop".into(),
            ..record::Namespace::default()
        };
        let free = deleted_name(&namespace, |_| false).expect("a name");
        assert_eq!(free, "shop-deleted-32049");
        let longer = deleted_name(&namespace, |name| name == free).expect("a name");
        assert_eq!(longer, "shop-deleted-32049b");
        namespace.name = longer;
        assert_eq!(
            deleted_name(&namespace, |_| false),
            Ok("shop-deleted-32049b-deleted-32049".to_owned())
        );
        namespace.name = free.clone();
        assert_eq!(deleted_name(&namespace, |_| false), Ok(free));
    }
}
