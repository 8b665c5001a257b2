//! The built-in authorizer, with the role semantics of Temporal's default authorizer.

use bristlecone_engine::metadata::SYSTEM_NAMESPACE;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{Access, Authorizer, CallTarget, Claims, Decision, Roles, Scope};

/// The reason that a caller without credentials is given.
pub(super) const NO_CREDENTIALS: &str =
    "the call has no credentials; send an API key or a JWT, or connect with a client certificate that has a role";

/// Allows a call if the caller has the role that the RPC declares, or a higher one: `admin` includes `write`, and
/// `write` includes `read`. System roles apply to the cluster and to every namespace. The `worker` role allows nothing.
/// The roles `tasks` and `metrics` allow only the methods that have them as their `narrow_role` in the RPC table.
#[derive(Debug, Clone, Copy, Default)]
pub struct DefaultAuthorizer;

impl Authorizer for DefaultAuthorizer {
    fn authorize<'a>(&'a self, claims: Option<&'a Claims>, target: CallTarget<'a>) -> BoxFuture<'a, Decision> {
        std::future::ready(decide(claims, target)).boxed()
    }

    fn may_allow_anonymous(&self) -> bool {
        false
    }
}

fn decide(claims: Option<&Claims>, target: CallTarget<'_>) -> Decision {
    let Some(claims) = claims else {
        return Decision::Deny(NO_CREDENTIALS.to_owned());
    };
    let (needed, role) = match target.permission.access {
        Access::Read => (Roles::READ, "read"),
        Access::Write => (Roles::WRITE, "write"),
        Access::Admin => (Roles::ADMIN, "admin"),
    };
    let namespace =
        Some(target.namespace).filter(|name| target.permission.scope == Scope::Namespace && !name.is_empty());
    let held = claims.system
        | namespace
            .and_then(|name| claims.namespaces.get(name))
            .copied()
            .unwrap_or_default();
    if held.with_included().contains(needed) || target.narrow_role.is_some_and(|role| held.contains(role)) {
        return Decision::Allow;
    }
    let place = match (namespace, target.permission.scope) {
        (Some(name), _) => format!("in namespace {name:?}"),
        (None, Scope::Namespace) => "in the namespace, and the request names none".to_owned(),
        (None, Scope::Cluster) => format!("for the whole cluster ({SYSTEM_NAMESPACE}:{role})"),
    };
    let hint = if held.contains(Roles::WORKER) {
        "; as in Temporal, the worker role allows nothing"
    } else {
        ""
    };
    Decision::Deny(format!("{} needs the {role} role {place}{hint}", target.method))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Requirement;

    fn allows(claims: &Claims, requirement: Requirement, namespace: &str) -> bool {
        let permission = requirement.permission().expect("it needs a role");
        decide(
            Some(claims),
            CallTarget {
                service: "S",
                method: "M",
                namespace,
                permission,
                narrow_role: None,
            },
        ) == Decision::Allow
    }

    #[test]
    fn lower_roles_do_not_add_up_to_a_higher_one() {
        let namespaces = [("shop".to_owned(), Roles::WORKER | Roles::WRITE)].into();
        let claims = Claims {
            system: Roles::READ,
            namespaces,
            ..Claims::default()
        };
        assert!(allows(&claims, Requirement::NamespaceWrite, "shop"));
        assert!(allows(&claims, Requirement::NamespaceRead, "bank"));
        assert!(!allows(&claims, Requirement::NamespaceWrite, "bank"));
        assert!(!allows(&claims, Requirement::NamespaceAdmin, "shop"));
    }

    #[test]
    fn namespace_roles_never_apply_to_the_cluster() {
        let namespaces = ["", "shop", SYSTEM_NAMESPACE]
            .map(|name| (name.to_owned(), Roles::ADMIN))
            .into();
        let claims = Claims {
            namespaces,
            ..Claims::default()
        };
        for name in ["", "shop", SYSTEM_NAMESPACE] {
            assert!(!allows(&claims, Requirement::ClusterRead, name));
        }
        assert!(!allows(&claims, Requirement::NamespaceRead, ""));
        assert!(!allows(&claims, Requirement::NamespaceRead, "Shop"));
    }
}
