//! A caller's *claims*: who the caller is, and which roles it has. A claim mapper derives them from the call's
//! credentials, and the authorizer decides by them.

use std::collections::BTreeMap;

/// A set of roles. `worker`, `read`, `write` and `admin` have the same bit values as in Temporal. `tasks` and `metrics`
/// are our own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Roles(u8);

impl Roles {
    /// No role.
    pub const NONE: Self = Self(0);
    /// The `worker` role. As in Temporal, it allows nothing under the default authorizer.
    pub const WORKER: Self = Self(1);
    /// The `read` role.
    pub const READ: Self = Self(2);
    /// The `write` role.
    pub const WRITE: Self = Self(4);
    /// The `admin` role.
    pub const ADMIN: Self = Self(8);
    /// The `tasks` role, which allows only the calls of a worker.
    pub const TASKS: Self = Self(16);
    /// The `metrics` role, which allows only scraping metrics.
    pub const METRICS: Self = Self(32);

    /// Returns these roles, and all that they include.
    pub fn with_included(mut self) -> Self {
        for (role, included) in [
            (Self::ADMIN, Self::WRITE),
            (Self::WRITE, Self::READ | Self::TASKS),
            (Self::READ, Self::METRICS),
        ] {
            if self.contains(role) {
                self = self | included;
            }
        }
        self
    }

    /// Returns as much of these roles as `cap` allows.
    pub fn within(self, cap: Self) -> Self {
        let cap = cap.with_included();
        if cap.contains(self) {
            self
        } else {
            Self(self.with_included().0 & cap.0)
        }
    }

    /// Returns whether every role in `other` is in this set.
    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl std::ops::BitOr for Roles {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// An authenticated caller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claims {
    /// How the caller authenticated, for the audit log: `jwt`, `api-key`, `admin-key` or `certificate`.
    pub method: &'static str,
    /// The caller's name, for the audit log. Never a secret.
    pub subject: String,
    /// Roles for cluster-wide calls. They also apply in every namespace.
    pub system: Roles,
    /// Roles by namespace name.
    pub namespaces: BTreeMap<String, Roles>,
    /// For names in `namespaces` whose roles were granted to one particular namespace, the id of that namespace. A call
    /// then cannot reach another namespace that takes over the name while the call is in flight.
    pub namespace_ids: BTreeMap<String, String>,
}

impl Claims {
    /// Returns the claims of a caller who has no roles yet.
    pub fn new(method: &'static str, subject: impl Into<String>) -> Self {
        Self {
            method,
            subject: subject.into(),
            ..Self::default()
        }
    }
}
