//! `CreateApiKey` registers the digest of an API key that the caller has generated.

use std::collections::BTreeSet;
use std::sync::Arc;

use bristlecone_engine::metadata::{MetaView, SYSTEM_NAMESPACE};
use bristlecone_proto::admin::{CreateApiKeyRequest, CreateApiKeyResponse};
use bristlecone_proto::node::{CreateApiKey, meta_call};
use bristlecone_proto::record::ApiKey;
use bristlecone_proto::reply;
use bristlecone_proto::time::{duration, duration_nanos};
use tokio::time::Instant;

use super::list_api_keys::describe;
use super::{Admin, Result};
use crate::auth::{Claims, api_key};

const SECOND_NANOS: i64 = 1_000_000_000;
const DAY_NANOS: i64 = 86_400 * SECOND_NANOS;
const TTL_DAYS_DEFAULT: i64 = 90;
const TTL_DAYS_MAX: i64 = 3_650;
const NAME_BYTES_MAX: usize = 128;
const NAMESPACES_MAX: usize = 32;
/// The creator's subject is truncated to this length.
const CREATOR_CHARS_MAX: usize = 256;

pub(crate) async fn create_api_key(
    admin: &Admin,
    request: CreateApiKeyRequest,
    caller: Option<Arc<Claims>>,
    deadline: Instant,
) -> Result<CreateApiKeyResponse> {
    validate(&request).map_err(reply::invalid_argument)?;
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    let namespace_ids: Result<BTreeSet<String>> = request
        .namespaces
        .iter()
        .map(|name| namespace_id(&view, name))
        .collect();
    let key = ApiKey {
        id: request.id,
        name: request.name,
        // Copied, so that the record does not keep the request's buffer alive.
        digest: request.digest.to_vec().into(),
        role: request.role,
        cluster_wide: request.cluster_wide,
        namespace_ids: namespace_ids?.into_iter().collect(),
        created_by: caller.as_deref().map_or_default(creator),
        ..ApiKey::default()
    };
    let ttl = request.ttl.unwrap_or(duration(TTL_DAYS_DEFAULT * DAY_NANOS));
    let change = meta_call::Kind::CreateApiKey(CreateApiKey {
        key: Some(key),
        ttl: Some(ttl),
    });
    let created = admin.meta.call(change, deadline).await?.api_key;
    Ok(CreateApiKeyResponse {
        key: created.map(|key| describe(admin, &view, &key)),
    })
}

fn validate(request: &CreateApiKeyRequest) -> std::result::Result<(), String> {
    if !api_key::is_id(&request.id) || request.digest.len() != size_of::<api_key::Digest>() {
        return Err("the key's id must be 16 hexadecimal digits, and its digest must be 32 bytes".to_string());
    }
    if request.name.is_empty() || request.name.len() > NAME_BYTES_MAX || request.name.contains(char::is_control) {
        return Err(format!(
            "the key's name must be 1 to {NAME_BYTES_MAX} bytes, without control characters"
        ));
    }
    api_key::check_role(&request.role)?;
    if request.cluster_wide != request.namespaces.is_empty() || request.namespaces.len() > NAMESPACES_MAX {
        return Err(format!(
            "an API key must be either for the whole cluster or for 1 to {NAMESPACES_MAX} namespaces"
        ));
    }
    if request.role.eq_ignore_ascii_case("metrics") && !request.cluster_wide {
        return Err("the metrics role is for the whole cluster; pass --cluster".to_string());
    }
    let lifetimes = SECOND_NANOS..=TTL_DAYS_MAX * DAY_NANOS;
    if request.ttl.is_some() && !lifetimes.contains(&duration_nanos(request.ttl.as_ref())) {
        return Err(format!("the key's lifetime must be between 1s and {TTL_DAYS_MAX}d"));
    }
    Ok(())
}

pub(super) fn namespace_id(view: &MetaView, name: &str) -> Result<String> {
    if name == SYSTEM_NAMESPACE {
        return Err(reply::invalid_argument(format!(
            "{name} stands for the whole cluster; use --cluster instead"
        )));
    }
    let namespace = view.namespace(name).filter(|namespace| !namespace.is_deleted());
    namespace
        .map(|namespace| namespace.record.id.clone())
        .ok_or_else(|| reply::namespace_not_found(name))
}

/// Returns how stored records name the caller that wrote them.
pub(super) fn creator(caller: &Claims) -> String {
    let name = format!("{}:{}", caller.method, caller.subject);
    name.chars()
        .filter(|character| !character.is_control())
        .take(CREATOR_CHARS_MAX)
        .collect()
}
