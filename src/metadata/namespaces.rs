//! The namespaces of a view, indexed by id and by name.
//!
//! # Contract
//! Views share one set until a namespace changes. That change copies the indexes, but no name, id or record.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::view::NamespaceEntry;

/// All namespaces, including deleted ones.
#[derive(Debug, Clone, Default)]
pub(super) struct Namespaces {
    by_id: BTreeMap<Arc<str>, Arc<NamespaceEntry>>,
    /// By the name in the record, and then by id.
    by_name: BTreeMap<(Arc<str>, Arc<str>), Arc<NamespaceEntry>>,
    /// The rows that map names to ids.
    ids: BTreeMap<Arc<str>, Arc<str>>,
}

impl Namespaces {
    /// Returns the namespace with this id.
    pub fn by_id(&self, id: &str) -> Option<&Arc<NamespaceEntry>> {
        self.by_id.get(id)
    }

    /// Returns the namespace that this name maps to.
    pub fn by_name(&self, name: &str) -> Option<&Arc<NamespaceEntry>> {
        self.by_id(self.ids.get(name)?)
    }

    /// Returns all namespaces, ordered by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<NamespaceEntry>> {
        self.by_name.values()
    }

    /// Adds or replaces a namespace.
    pub fn put(&mut self, entry: NamespaceEntry) {
        let (id, entry) = (Arc::<str>::from(entry.record.id.as_str()), Arc::new(entry));
        self.remove(&id);
        self.by_name.insert((entry.record.name.as_str().into(), Arc::clone(&id)), Arc::clone(&entry));
        self.by_id.insert(id, entry);
    }

    /// Removes a namespace, but not the row that maps its name.
    pub fn remove(&mut self, id: &str) {
        if let Some((id, entry)) = self.by_id.remove_entry(id) {
            self.by_name.remove(&(entry.record.name.as_str().into(), id));
        }
    }

    /// Maps a name to an id, or frees it if `id` is `None`.
    pub fn set_name(&mut self, name: &str, id: Option<&str>) {
        match id {
            Some(id) => self.ids.insert(name.into(), id.into()),
            None => self.ids.remove(name),
        };
    }

    /// Returns whether a namespace has been deleted or removed since `before`. That includes one that was both
    /// registered and deleted in between.
    pub fn has_deletion_since(&self, before: &Self) -> bool {
        let is_newly_deleted = |(id, entry): (&Arc<str>, &Arc<NamespaceEntry>)| {
            entry.is_deleted() && before.by_id(id).is_none_or(|known| !known.is_deleted())
        };
        // Both sets are ordered by id, so one pass finds every id that is still there.
        let mut ids = self.by_id.keys();
        let mut live_before = before.by_id.iter().filter(|(_, entry)| !entry.is_deleted());
        self.by_id.iter().any(is_newly_deleted) || live_before.any(|(id, _)| !ids.any(|known| known == id))
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::record;
    use bristlecone_proto::temporal::api::enums::v1::NamespaceState;

    use super::*;

    fn with(before: &Namespaces, id: &str, name: &str, state: NamespaceState) -> Namespaces {
        let mut namespaces = before.clone();
        let record = record::Namespace { id: id.into(), name: name.into(), state: state.into(), ..Default::default() };
        namespaces.put(NamespaceEntry::new(record));
        namespaces
    }

    #[test]
    fn renames_keep_the_order_and_only_deletions_are_reported() {
        let one = with(&Namespaces::default(), "2", "a", NamespaceState::Registered);
        let two = with(&one, "1", "b", NamespaceState::Registered);
        let deleted = with(&two, "2", "c", NamespaceState::Deleted);
        let mut removed = deleted.clone();
        removed.remove("2");
        let names = |all: &Namespaces| all.iter().map(|entry| entry.record.name.clone()).collect::<String>();
        assert_eq!([&two, &deleted, &removed].map(names), ["ab", "bc", "b"]);
        assert!(!two.has_deletion_since(&one) && !removed.has_deletion_since(&deleted));
        assert!(deleted.has_deletion_since(&two) && removed.has_deletion_since(&two));
        assert!(deleted.has_deletion_since(&Namespaces::default()));
    }
}
