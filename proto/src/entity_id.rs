//! Entity kinds, and how a kind and a business id are encoded in one string.
//!
//! # Contract
//! An entity is identified by its namespace, its [`EntityKind`] and its business id, which is the workflow id, activity
//! id, Nexus operation id or schedule id that the user chose. Keys, slots, tokens and visibility records hold the kind
//! and the business id as one *encoded id*: the kind's prefix followed by the business id. The prefixes are part of the
//! storage and wire formats and must never change. No other file names them.
//!
//! Workflows have the empty prefix, so a workflow's encoded id is its workflow id. In turn, a user-supplied workflow id
//! that starts with another kind's prefix addresses an entity of that kind, and no workflow can be started under it.

use crate::entity::EntityId;

/// The kind of an entity, which determines the inputs that it accepts.
///
/// Match on it exhaustively, so that adding a kind makes the compiler list every decision that depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntityKind {
    /// All runs of one workflow id. Batch jobs are workflows too.
    Workflow,
    /// All runs of one standalone activity id. An activity that a workflow schedules belongs to that workflow's entity.
    Activity,
    /// A schedule.
    Schedule,
    /// All runs of one standalone Nexus operation id. An operation that a workflow schedules belongs to that workflow.
    NexusOperation,
}

impl EntityKind {
    /// Every kind, in the order in which decoding tries them. `Workflow` is last because its prefix matches any id.
    pub const ALL: [Self; 4] = [Self::Activity, Self::Schedule, Self::NexusOperation, Self::Workflow];

    /// Returns the encoded id of the entity with this kind and business id.
    ///
    /// Encoding preserves order and prefixes within a kind, so it can also be applied to the bounds of a query.
    pub fn encode(self, business_id: &str) -> String {
        [self.prefix(), business_id].concat()
    }

    /// Splits an encoded id into its kind and business id.
    pub fn decode(encoded_id: &str) -> (Self, &str) {
        let split = |kind: Self| Some((kind, encoded_id.strip_prefix(kind.prefix())?));
        Self::ALL
            .into_iter()
            .find_map(split)
            .unwrap_or((Self::Workflow, encoded_id))
    }

    /// Returns the kind of an encoded id.
    pub fn of(encoded_id: &str) -> Self {
        Self::decode(encoded_id).0
    }

    /// Returns the business id in `encoded_id`, or `None` if it names an entity of another kind.
    pub fn business_id_in(self, encoded_id: &str) -> Option<&str> {
        let (kind, business_id) = Self::decode(encoded_id);
        (kind == self).then_some(business_id)
    }

    /// Returns whether the activities in an entity of this kind are standalone, rather than scheduled by a workflow.
    pub const fn is_standalone_activity(self) -> bool {
        match self {
            Self::Activity => true,
            Self::Workflow | Self::Schedule | Self::NexusOperation => false,
        }
    }

    const fn prefix(self) -> &'static str {
        match self {
            Self::Workflow => "",
            Self::Activity => "temporal-sys-activity:",
            Self::Schedule => "temporal-sys-scheduler:",
            Self::NexusOperation => "temporal-sys-nexus-operation:",
        }
    }
}

impl EntityId {
    /// Creates the id of an entity. `namespace` is the namespace's name, which is used only in messages.
    pub fn new(namespace_id: &str, namespace: &str, kind: EntityKind, business_id: &str) -> Self {
        Self {
            namespace_id: namespace_id.to_owned(),
            encoded_id: kind.encode(business_id),
            namespace: namespace.to_owned(),
        }
    }

    /// Returns the entity's kind.
    pub fn kind(&self) -> EntityKind {
        EntityKind::of(&self.encoded_id)
    }

    /// Returns the workflow id, activity id, operation id or schedule id that the user chose.
    pub fn business_id(&self) -> &str {
        EntityKind::decode(&self.encoded_id).1
    }
}
