//! The namespaces that a node creates automatically: those of a new cluster, and at startup the *requested* namespaces,
//! which are those in `--namespaces`.
//!
//! # Contract
//! The *first* namespaces (normally `default`) and Temporal's system namespace are part of the cluster's first metadata
//! entry, so they are created exactly once. Requested namespaces and their search attributes are created at every start
//! if they are missing, and any number of nodes may do so concurrently. Nothing is ever removed, and the name of a
//! deleted namespace is not reused while the namespace can still be undeleted.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_api::frontend::Frontend;
use bristlecone_engine::metadata::{Meta, SYSTEM_NAMESPACE};
use bristlecone_engine::routing::new_id;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::enums::v1::{ArchivalState, NamespaceState};
use bristlecone_proto::time::{duration, timestamp};
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{Clock, Entropy, UnixNanos};
use tokio::time::Instant;

use crate::Env;
use crate::config::{NodeConfig, RequestedNamespace};

/// Default retention of the namespaces created here: one day, in nanoseconds. The system namespace gets seven days.
const RETENTION: i64 = 86_400_000_000_000;
const CALL_TIME: Duration = Duration::from_secs(10);
/// How long a start waits for the requested namespaces before it serves without them.
const START_WAIT: Duration = Duration::from_secs(10);
const RETRY: RetryPolicy = RetryPolicy::constant("namespace_creation", Duration::from_millis(200));

/// Returns the namespaces of a new cluster, with the system namespace last.
pub fn initial(first: &[RequestedNamespace], entropy: &dyn Entropy, now: UnixNanos) -> Vec<Namespace> {
    let system = Namespace {
        description: "Temporal internal system namespace".to_string(),
        owner_email: "temporal-core@temporal.io".to_string(),
        retention: Some(duration(7 * RETENTION)),
        // The system namespace has the same id in every cluster.
        ..new_namespace(
            "32049b68-7872-4094-8e63-d0dd59896a83".to_string(),
            SYSTEM_NAMESPACE,
            now,
        )
    };
    let create = |requested: &RequestedNamespace| Namespace {
        retention: Some(requested.retention.unwrap_or(duration(RETENTION))),
        search_attributes: requested.search_attributes.iter().cloned().collect(),
        ..new_namespace(new_id(entropy), &requested.name, now)
    };
    first.iter().map(create).chain([system]).collect()
}

/// The dependencies of the task that creates namespaces.
struct NamespaceContext {
    meta: Meta,
    frontend: Frontend,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
}

/// Creates the configured namespaces and search attributes that are missing. Without a quorum this returns after
/// [`START_WAIT`], and the work is retried in the background.
pub async fn ensure(config: &NodeConfig, env: &Env, meta: Meta, frontend: Frontend) {
    let ctx = NamespaceContext {
        meta,
        frontend,
        clock: Arc::clone(&env.clock),
        entropy: Arc::clone(&env.entropy),
    };
    if config.namespaces.is_empty() {
        return;
    }
    let namespaces = config.namespaces.clone();
    let work = env.tasks.spawn_joined(async move {
        for namespace in &namespaces {
            if let Err(rejection) = RETRY.begin().run(|| ensure_one(&ctx, namespace), is_retryable).await {
                let reason = rejection.message;
                tracing::warn!(namespace = namespace.name, reason, "failed to create the namespace");
            }
        }
    });
    if tokio::time::timeout(START_WAIT, work).await.is_err() {
        tracing::warn!("the requested namespaces are not confirmed yet; retrying in the background");
    }
}

/// `ALREADY_EXISTS` means that an earlier attempt or a client created the namespace first, so retry to set its
/// retention and search attributes.
fn is_retryable(rejection: &Rejection) -> bool {
    bristlecone_proto::reply::is_unavailable(rejection) || rejection.code == code::ALREADY_EXISTS
}

async fn ensure_one(ctx: &NamespaceContext, requested: &RequestedNamespace) -> Result<(), Rejection> {
    let name = requested.name.as_str();
    // After a crash, the local copy of the metadata may not include a recent creation or deletion, so update it first.
    ctx.meta.catch_up().await?;
    let view = ctx.meta.view();
    let existing = view.namespace(name).map(|entry| &entry.record);
    let had_name = |namespace: &Namespace| namespace.former.as_ref().is_some_and(|former| former.name == name);
    if existing.is_none() && view.namespaces().any(|entry| had_name(&entry.record)) {
        tracing::warn!(
            namespace = name,
            "namespace not created: a deleted namespace with this name can still be undeleted"
        );
        return Ok(());
    }
    let mut namespace = existing
        .cloned()
        .unwrap_or_else(|| new_namespace(new_id(&*ctx.entropy), name, ctx.clock.wall()));
    if existing.is_none() {
        ctx.frontend
            .set_default_archival(&mut namespace, Instant::now() + CALL_TIME)
            .await?;
    }
    namespace.retention = requested.retention.or(namespace.retention);
    for (attribute, kind) in &requested.search_attributes {
        if namespace.search_attributes.entry(attribute.clone()).or_insert(*kind) != kind {
            tracing::warn!(
                namespace = name,
                attribute,
                "search attribute not changed: it already exists with another type"
            );
        }
    }
    if existing != Some(&namespace) {
        ctx.meta
            .call(meta_call::Kind::PutNamespace(namespace), Instant::now() + CALL_TIME)
            .await?;
    }
    Ok(())
}

fn new_namespace(id: String, name: &str, now: UnixNanos) -> Namespace {
    Namespace {
        id,
        name: name.to_string(),
        state: NamespaceState::Registered.into(),
        retention: Some(duration(RETENTION)),
        created: Some(timestamp(now)),
        history_archival_state: ArchivalState::Disabled.into(),
        visibility_archival_state: ArchivalState::Disabled.into(),
        ..Namespace::default()
    }
}
