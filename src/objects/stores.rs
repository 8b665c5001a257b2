//! Opens object stores, and keeps their clients for reuse.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use super::backend::Backend;
use super::cloud::Cloud;
use super::directory::Directory;
use super::{BlobUri, Error, Store};

/// The most stores that are kept open. An evicted store stays usable for those who hold it.
const OPEN_STORES_MAX: usize = 256;

/// A process's access to object stores. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Stores {
    /// The most recently used first.
    open: Arc<Mutex<VecDeque<Store>>>,
    #[cfg(any(test, feature = "simulation"))]
    model: Option<super::ModelBlobs>,
}

impl Stores {
    /// Uses real stores, with the endpoints and credentials that the process's environment names.
    pub fn system() -> Self {
        Self {
            open: Arc::default(),
            #[cfg(any(test, feature = "simulation"))]
            model: None,
        }
    }

    /// Keeps the objects of every URI in `model`.
    #[cfg(any(test, feature = "simulation"))]
    pub fn model(model: super::ModelBlobs) -> Self {
        Self {
            model: Some(model),
            ..Self::system()
        }
    }

    /// Returns the store at `uri`. Does no I/O, so call [`Store::probe`] to learn whether the store works.
    ///
    /// # Errors
    /// `Invalid` if the environment variables for this kind of store are incomplete or contradictory.
    pub fn open(&self, uri: &BlobUri) -> Result<Store, Error> {
        let mut open = self.open.lock();
        let position = open.iter().position(|store| store.uri() == uri);
        let store = match position.and_then(|position| open.remove(position)) {
            Some(store) => store,
            None => self
                .create(uri, &open)
                .map_err(|error| error.context(&format!("cannot use {uri}")))?,
        };
        open.push_front(store.clone());
        open.truncate(OPEN_STORES_MAX);
        Ok(store)
    }

    fn create(&self, uri: &BlobUri, open: &VecDeque<Store>) -> Result<Store, Error> {
        #[cfg(any(test, feature = "simulation"))]
        if let Some(model) = &self.model {
            return Ok(Store::new(
                uri.clone(),
                Arc::new(model.clone()),
                super::ModelBlobs::prefix_of(uri),
            ));
        }
        if let Some(root) = uri.directory() {
            return Ok(Store::new(uri.clone(), Arc::new(Directory::new(root)), String::new()));
        }
        // Stores in one bucket share connections and temporary credentials.
        let backend: Arc<dyn Backend> = match open.iter().find(|store| store.uri().has_same_bucket(uri)) {
            Some(store) => store.backend(),
            None => Arc::new(Cloud::new(uri)?),
        };
        Ok(Store::new(uri.clone(), backend, uri.prefix().to_string()))
    }
}
