//! Finds the archived namespaces in an object store, and reads their names and search attributes. This lets commands
//! read an archive without a running cluster.

use std::collections::BTreeMap;

use bristlecone_objects::Store;
use bristlecone_proto::archive::NamespaceHeader;
use bristlecone_proto::archive::header::Kind;
use bristlecone_runtime::Tasks;
use futures::{StreamExt, stream};

use super::object::Layout;
use super::{Archive, Error, REQUESTS_MAX, Result, names};

/// The archive has one description for each version of a namespace. These are the most versions that are listed, and
/// how many of the latest are read.
const VERSIONS_LISTED_MAX: usize = 100_000;
const VERSIONS_READ_MAX: usize = 100;

/// An archive's description of its namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Description {
    /// The namespace's name. Empty if no object that holds it can be read.
    pub name: String,
    /// The latest type of each custom search attribute, including those that were removed.
    pub search_attributes: BTreeMap<String, i32>,
}

impl Archive {
    /// Returns the archives of all namespaces in a store, in the order of their ids.
    ///
    /// # Errors
    /// The store failed.
    pub async fn all(store: &Store, tasks: &Tasks) -> Result<Vec<Self>> {
        let mut archives = Vec::new();
        for id in store.list_dirs("").await?.into_iter().filter(|id| names::is_safe(id)) {
            let dirs = store.list_dirs(&id).await?;
            if dirs
                .iter()
                .any(|dir| matches!(dir.as_str(), "namespace" | "workflows" | "records"))
            {
                archives.push(Self::new(store.clone(), tasks.clone(), &id));
            }
        }
        Ok(archives)
    }

    /// Reads the namespace's name and search attributes. It skips corrupt objects, so that they do not keep a reader
    /// from the histories; [`Archive::verify`] reports them.
    ///
    /// # Errors
    /// The store failed, or an object has a newer format.
    pub async fn describe(&self) -> Result<Description> {
        let objects = self
            .store
            .list(&names::namespace_dir(&self.namespace_id), None, VERSIONS_LISTED_MAX)
            .await?;
        let latest = objects.iter().skip(objects.len().saturating_sub(VERSIONS_READ_MAX));
        let reads: Vec<_> = latest.map(|object| self.read_namespace(&object.key)).collect();
        let mut versions = stream::iter(reads).buffered(REQUESTS_MAX);
        let mut description = Description::default();
        while let Some(version) = versions.next().await {
            match version {
                Ok(Some(version)) => {
                    description.name = version.name;
                    description.search_attributes.extend(version.search_attributes);
                }
                Ok(None) | Err(Error::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(description)
    }

    /// Returns whether the archive has any visibility records.
    ///
    /// # Errors
    /// The store failed.
    pub async fn has_records(&self) -> Result<bool> {
        Ok(!self
            .store
            .list_dirs(&names::records_dir(&self.namespace_id))
            .await?
            .is_empty())
    }

    /// Checks that the object at `key` is the version of the namespace that the key names.
    pub(super) fn namespace_header(&self, key: &str, layout: Layout) -> Result<NamespaceHeader> {
        match layout.kind {
            Kind::Namespace(header) if names::namespace_key(&self.namespace_id, header.version) == key => Ok(header),
            _ => Err(Error::corrupt(
                key,
                "it does not describe this version of the namespace",
            )),
        }
    }

    async fn read_namespace(&self, key: &str) -> Result<Option<NamespaceHeader>> {
        self.read_layout(key)
            .await?
            .map(|(layout, _)| self.namespace_header(key, layout))
            .transpose()
    }
}
