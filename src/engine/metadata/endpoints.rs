//! Nexus endpoints: cluster-wide names, each of which targets a namespace's task queue or a URL.
//!
//! The meta group's leader calls the functions that write rows (`decide.rs`). The others read a node's view.
//!
//! # Contract
//! An endpoint is stored as the API's message, except that its target namespace is stored by id, because namespaces are
//! renamed when they are deleted. [`to_api`] converts it to the form that clients see.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::SetEndpointCallers;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::nexus::v1::endpoint_target::{Variant, Worker};
use bristlecone_proto::temporal::api::nexus::v1::{Endpoint, EndpointSpec};
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Id, Key, META_SLOT};

use super::view::MetaView;
use crate::put_row::PutRow;

/// Maximum number of endpoints in a cluster.
const ENDPOINTS_MAX: usize = 10_000;

/// Creates an endpoint and returns it in its API form.
///
/// # Errors
/// Fails if the name is taken, the target namespace does not exist, or the cluster has reached its endpoint limit.
pub fn create(
    view: &MetaView,
    rows: &mut BatchBuilder,
    requested: Endpoint,
    now: UnixNanos,
) -> Result<Endpoint, Rejection> {
    let spec = to_stored(view, requested.spec)?;
    if find(view, &spec.name).is_some() {
        return Err(name_taken("creating", &spec.name));
    }
    if view.endpoints().len() >= ENDPOINTS_MAX {
        let text = format!("the cluster has reached its limit of {ENDPOINTS_MAX} Nexus endpoints; delete unused ones");
        return Err(reply::plain(reply::code::RESOURCE_EXHAUSTED, text));
    }
    let endpoint = Endpoint {
        version: 1,
        url_prefix: format!("/nexus/endpoints/{}/services", requested.id),
        id: requested.id,
        spec: Some(spec),
        created_time: Some(timestamp(now)),
        last_modified_time: None,
    };
    Ok(put(view, rows, &endpoint))
}

/// Replaces an endpoint's spec and returns the endpoint in its API form.
///
/// # Errors
/// Fails if the endpoint or the target namespace does not exist, the version does not match, or the name is taken.
pub fn update(
    view: &MetaView,
    rows: &mut BatchBuilder,
    requested: Endpoint,
    now: UnixNanos,
) -> Result<Endpoint, Rejection> {
    let spec = to_stored(view, requested.spec)?;
    let known = view.endpoints().get(&requested.id).ok_or_else(|| {
        reply::not_found(format!(
            "error updating Nexus endpoint. endpoint ID {} not found",
            requested.id
        ))
    })?;
    if known.version != requested.version {
        return Err(reply::failed_precondition(format!(
            "nexus endpoint version mismatch. received: {} expected {}",
            requested.version, known.version
        )));
    }
    if find(view, &spec.name).is_some_and(|named| named.id != known.id) {
        return Err(name_taken("updating", &spec.name));
    }
    let mut endpoint = Endpoint::clone(known);
    endpoint.version += 1;
    endpoint.spec = Some(spec);
    endpoint.last_modified_time = Some(timestamp(now));
    Ok(put(view, rows, &endpoint))
}

/// Deletes an endpoint.
///
/// # Errors
/// `NOT_FOUND`: no endpoint has this id.
pub fn delete(view: &MetaView, rows: &mut BatchBuilder, id: &str) -> Result<(), Rejection> {
    if !view.endpoints().contains_key(id) {
        return Err(reply::not_found(format!("error deleting nexus endpoint with ID: {id}")));
    }
    rows.delete(&Key::NexusEndpoint { endpoint: Id::new(id) }.encode(META_SLOT));
    if view.endpoint_callers(id).is_some() {
        rows.delete(&Key::EndpointCallers { endpoint: Id::new(id) }.encode(META_SLOT));
    }
    Ok(())
}

/// Sets the namespaces that may call an endpoint.
///
/// # Errors
/// The endpoint does not exist.
pub(super) fn set_callers(view: &MetaView, rows: &mut BatchBuilder, set: &SetEndpointCallers) -> Result<(), Rejection> {
    if !view.endpoints().contains_key(&set.endpoint_id) {
        return Err(reply::not_found(
            "cannot set the callers: the Nexus endpoint was deleted",
        ));
    }
    let row = Key::EndpointCallers {
        endpoint: Id::new(&set.endpoint_id),
    };
    match &set.callers {
        Some(callers) => rows.put_row(META_SLOT, &row, callers),
        None => rows.delete(&row.encode(META_SLOT)),
    }
    Ok(())
}

/// Returns whether a namespace may start operations on an endpoint.
pub fn allows(view: &MetaView, endpoint_id: &str, namespace_id: &str) -> bool {
    view.endpoint_callers(endpoint_id)
        .is_none_or(|callers| callers.namespace_ids.iter().any(|id| id == namespace_id))
}

/// Checks that no endpoint targets a namespace, before that namespace is deleted.
///
/// # Errors
/// `FAILED_PRECONDITION`: an endpoint targets the namespace.
pub fn check_no_target(view: &MetaView, namespace_id: &str) -> Result<(), Rejection> {
    let targets_namespace = |endpoint: &&Endpoint| {
        let target = endpoint.spec.as_ref().and_then(|spec| spec.target.as_ref());
        matches!(target.and_then(|target| target.variant.as_ref()),
            Some(Variant::Worker(worker)) if worker.namespace == namespace_id)
    };
    match view.endpoints().values().map(AsRef::as_ref).find(targets_namespace) {
        Some(endpoint) => Err(reply::failed_precondition(format!(
            "cannot delete a namespace that is a target of a Nexus endpoint {}",
            name(endpoint)
        ))),
        None => Ok(()),
    }
}

/// Returns the endpoint with this name, in its stored form.
pub fn find<'a>(view: &'a MetaView, wanted: &str) -> Option<&'a Endpoint> {
    view.endpoints()
        .values()
        .map(AsRef::as_ref)
        .find(|endpoint| name(endpoint) == wanted)
}

/// Converts a stored endpoint to its API form. If the target namespace was removed, its id is shown instead of a name.
pub fn to_api(view: &MetaView, stored: &Endpoint) -> Endpoint {
    let mut endpoint = stored.clone();
    if let Some(worker) = endpoint.spec.as_mut().and_then(worker_of)
        && let Some(namespace) = view.namespace_by_id(&worker.namespace)
    {
        worker.namespace.clone_from(&namespace.record.name);
    }
    endpoint
}

/// Replaces the name of the spec's target namespace with its id. Fails if the namespace is missing or deleted.
fn to_stored(view: &MetaView, spec: Option<EndpointSpec>) -> Result<EndpointSpec, Rejection> {
    let mut spec = spec.unwrap_or_default();
    if let Some(worker) = worker_of(&mut spec) {
        let namespace = view.namespace(&worker.namespace).map(|namespace| &namespace.record);
        let namespace = namespace
            .filter(|record| record.state() != NamespaceState::Deleted)
            .ok_or_else(|| {
                let reason = reply::namespace_not_found(&worker.namespace).message;
                let text = format!("could not verify namespace referenced by target exists: {reason}");
                reply::failed_precondition(text)
            })?;
        worker.namespace.clone_from(&namespace.id);
    }
    Ok(spec)
}

fn worker_of(spec: &mut EndpointSpec) -> Option<&mut Worker> {
    match spec.target.as_mut()?.variant.as_mut()? {
        Variant::Worker(worker) => Some(worker),
        Variant::External(_) => None,
    }
}

fn name(endpoint: &Endpoint) -> &str {
    endpoint.spec.as_ref().map_or("", |spec| &spec.name)
}

fn name_taken(doing: &str, name: &str) -> Rejection {
    let text = format!("error {doing} Nexus endpoint. Endpoint with name {name} already registered");
    reply::plain(reply::code::ALREADY_EXISTS, text)
}

fn put(view: &MetaView, rows: &mut BatchBuilder, endpoint: &Endpoint) -> Endpoint {
    rows.put_row(
        META_SLOT,
        &Key::NexusEndpoint {
            endpoint: Id::new(&endpoint.id),
        },
        endpoint,
    );
    to_api(view, endpoint)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::node::{DeleteNamespace, MetaReply, RenameNamespace, meta_call};
    use bristlecone_proto::record;
    use bristlecone_proto::reply::code;
    use bristlecone_proto::temporal::api::nexus::v1::EndpointTarget;
    use bristlecone_proto::temporal::api::nexus::v1::endpoint_target::External;

    use super::*;
    use crate::metadata::decide::decide;

    /// A view to which changes are applied as the meta group would apply them.
    struct Registry(MetaView);

    impl Registry {
        /// Creates a registry with the namespace `shop`, whose id is `1`.
        fn new() -> Self {
            let mut registry = Self(MetaView::default());
            registry
                .call(meta_call::Kind::PutNamespace(shop(0, NamespaceState::Registered)))
                .expect("a namespace");
            registry
        }

        fn call(&mut self, call: meta_call::Kind) -> Result<MetaReply, (i32, String)> {
            let index = self.0.index + 1;
            let (rows, reply) = decide(&self.0, call, index.cast_signed()).map_err(|no| (no.code, no.message))?;
            self.0 = self
                .0
                .after(index, &rows.finish().expect("small"))
                .expect("rows of the metadata");
            Ok(reply)
        }

        fn create(&mut self, id: &str, spec: EndpointSpec) -> Result<Endpoint, (i32, String)> {
            let requested = Endpoint {
                id: id.into(),
                spec: Some(spec),
                ..Endpoint::default()
            };
            self.call(meta_call::Kind::CreateEndpoint(requested))
                .map(|reply| reply.endpoint.expect("an endpoint"))
        }

        fn update(&mut self, id: &str, version: i64, spec: EndpointSpec) -> Result<Endpoint, (i32, String)> {
            let requested = Endpoint {
                id: id.into(),
                version,
                spec: Some(spec),
                ..Endpoint::default()
            };
            self.call(meta_call::Kind::UpdateEndpoint(requested))
                .map(|reply| reply.endpoint.expect("an endpoint"))
        }

        fn delete_shop(&mut self, allow_targets: bool) -> Result<(), (i32, String)> {
            let namespace = Some(shop(1, NamespaceState::Deleted));
            self.call(meta_call::Kind::DeleteNamespace(DeleteNamespace {
                namespace,
                allow_targets,
                ..Default::default()
            }))
            .map(|_| ())
        }

        /// Returns the endpoint as a client would see it.
        fn get(&self, id: &str) -> Option<Endpoint> {
            self.0.endpoints().get(id).map(|endpoint| to_api(&self.0, endpoint))
        }
    }

    fn shop(version: u64, state: NamespaceState) -> record::Namespace {
        let id = "1".into();
        let name = "shop".into();
        record::Namespace {
            id,
            name,
            version,
            state: state.into(),
            ..record::Namespace::default()
        }
    }

    fn spec(name: &str, variant: Variant) -> EndpointSpec {
        let target = Some(EndpointTarget { variant: Some(variant) });
        EndpointSpec {
            name: name.into(),
            target,
            ..EndpointSpec::default()
        }
    }

    fn queue(name: &str, namespace: &str) -> EndpointSpec {
        spec(
            name,
            Variant::Worker(Worker {
                namespace: namespace.into(),
                task_queue: "q".into(),
            }),
        )
    }

    fn url(name: &str) -> EndpointSpec {
        spec(
            name,
            Variant::External(External {
                url: "https://example.com".into(),
            }),
        )
    }

    #[test]
    fn creates_updates_and_deletes_an_endpoint() {
        let mut registry = Registry::new();
        let created = registry.create("a", queue("pay", "shop")).expect("created");
        assert_eq!(
            (created.version, created.spec.as_ref()),
            (1, Some(&queue("pay", "shop")))
        );
        assert_eq!(created.url_prefix, "/nexus/endpoints/a/services");
        assert!(created.created_time.is_some() && created.last_modified_time.is_none());
        assert_eq!(registry.get("a"), Some(created.clone()));

        let updated = registry.update("a", 1, url("pay")).expect("updated");
        assert!(updated.last_modified_time.is_some());
        let expected = Endpoint {
            version: 2,
            spec: Some(url("pay")),
            last_modified_time: None,
            ..created
        };
        assert_eq!(
            Endpoint {
                last_modified_time: None,
                ..updated.clone()
            },
            expected
        );
        assert_eq!(registry.get("a"), Some(updated));
        let stale = "nexus endpoint version mismatch. received: 1 expected 2".to_owned();
        assert_eq!(
            registry.update("a", 1, url("pay")),
            Err((code::FAILED_PRECONDITION, stale))
        );

        let mut delete = || registry.call(meta_call::Kind::DeleteEndpoint("a".into())).map(|_| ());
        assert_eq!(delete(), Ok(()));
        assert_eq!(
            delete(),
            Err((code::NOT_FOUND, "error deleting nexus endpoint with ID: a".into()))
        );
        assert_eq!(registry.get("a"), None);
        let unknown = "error updating Nexus endpoint. endpoint ID a not found".to_owned();
        assert_eq!(registry.update("a", 2, url("pay")), Err((code::NOT_FOUND, unknown)));
        assert!(registry.create("b", url("pay")).is_ok(), "the name is free again");
    }

    #[test]
    fn names_are_unique() {
        let mut registry = Registry::new();
        registry.create("a", url("pay")).expect("created");
        registry.create("b", url("ship")).expect("created");
        let taken = |doing: &str| {
            let text = format!("error {doing} Nexus endpoint. Endpoint with name pay already registered");
            Err((code::ALREADY_EXISTS, text))
        };
        assert_eq!(registry.create("c", url("pay")), taken("creating"));
        assert_eq!(registry.update("b", 1, url("pay")), taken("updating"));
        assert!(
            registry.update("a", 1, url("pay")).is_ok(),
            "an endpoint may keep its name"
        );
        assert!(registry.update("a", 2, url("bill")).is_ok());
        assert!(registry.update("b", 1, url("pay")).is_ok());
    }

    #[test]
    fn deleting_a_target_namespace_needs_an_override() {
        let mut registry = Registry::new();
        registry.create("a", queue("pay", "shop")).expect("created");
        let stored = "cannot delete a namespace that is a target of a Nexus endpoint pay".to_owned();
        assert_eq!(registry.delete_shop(false), Err((code::FAILED_PRECONDITION, stored)));
        assert_eq!(registry.delete_shop(true), Ok(()));
        let text = "could not verify namespace referenced by target exists: Namespace shop is not found.";
        assert_eq!(
            registry.create("b", queue("ship", "shop")),
            Err((code::FAILED_PRECONDITION, text.into()))
        );

        let target = |registry: &Registry| registry.get("a").and_then(|endpoint| endpoint.spec);
        let rename = RenameNamespace {
            id: "1".into(),
            new_name: "shop-deleted-1".into(),
        };
        registry
            .call(meta_call::Kind::RenameNamespace(rename))
            .expect("renamed");
        assert_eq!(target(&registry), Some(queue("pay", "shop-deleted-1")));
        registry
            .call(meta_call::Kind::RemoveNamespace("1".into()))
            .expect("removed");
        assert_eq!(target(&registry), Some(queue("pay", "1")));
    }

    #[test]
    fn a_delayed_update_does_not_recreate_a_namespace() {
        let mut registry = Registry::new();
        registry.delete_shop(false).expect("deleted");
        registry
            .call(meta_call::Kind::RemoveNamespace("1".into()))
            .expect("removed");
        assert!(
            registry
                .call(meta_call::Kind::PutNamespace(shop(1, NamespaceState::Registered)))
                .is_err()
        );
    }

    #[test]
    fn a_namespace_without_endpoints_is_deleted() {
        let mut registry = Registry::new();
        registry.create("a", url("pay")).expect("created");
        assert_eq!(registry.delete_shop(false), Ok(()));
    }
}
