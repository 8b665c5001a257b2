//! Converts between Temporal's notation for permissions, `NAMESPACE:ROLE`, and a caller's [`Claims`]. JWTs and the auth
//! configuration use this notation.

use bristlecone_engine::metadata::SYSTEM_NAMESPACE;

use crate::auth::{Claims, Roles};

const ROLE_WORDS: [(&str, Roles); 6] = [
    ("worker", Roles::WORKER),
    ("metrics", Roles::METRICS),
    ("tasks", Roles::TASKS),
    ("read", Roles::READ),
    ("write", Roles::WRITE),
    ("admin", Roles::ADMIN),
];

impl Claims {
    /// Returns the roles as a list of permissions, such as `orders:write` or `temporal-system:admin`.
    #[doc(hidden)]
    pub fn permissions(&self) -> Vec<String> {
        let namespaces = self.namespaces.iter().map(|(name, roles)| (name.as_str(), *roles));
        let mut permissions = Vec::new();
        for (namespace, roles) in std::iter::once((SYSTEM_NAMESPACE, self.system)).chain(namespaces) {
            let words = ROLE_WORDS.iter().filter(|(_, role)| roles.contains(*role));
            permissions.extend(words.map(|(word, _)| format!("{namespace}:{word}")));
        }
        permissions
    }
}

/// Returns the role that `word` names. As in Temporal, case is ignored.
pub(super) fn role_named(word: &str) -> Option<Roles> {
    ROLE_WORDS
        .iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(word))
        .map(|(_, role)| *role)
}

/// Like [`role_named`], for roles that an operator assigns. Rejects `worker`, which would silently allow nothing.
pub(super) fn assignable_role(word: &str) -> Result<Roles, String> {
    match role_named(word) {
        Some(Roles::WORKER) => Err(
            "the worker role allows nothing, as in Temporal; give workers the tasks role, or the write role"
                .to_string(),
        ),
        Some(role) => Ok(role),
        None => Err(format!(
            "{word:?} is not a role; use read, write, admin, tasks or metrics"
        )),
    }
}

/// Adds a role in a namespace. The system namespace stands for the whole cluster.
pub(super) fn grant(claims: &mut Claims, namespace: &str, role: Roles) {
    let roles = match namespace {
        SYSTEM_NAMESPACE => &mut claims.system,
        _ => claims.namespaces.entry(namespace.to_string()).or_default(),
    };
    *roles = *roles | role;
}
