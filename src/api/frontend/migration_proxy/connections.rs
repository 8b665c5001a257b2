//! A node's connections to Temporal: one for each namespace whose calls it forwards. The migration proxy gets its
//! connection here for each forwarded call.

use std::collections::HashMap;
use std::sync::Arc;

use bristlecone_engine::metadata::MetaView;
use bristlecone_migrate::temporal::Temporal;
use bristlecone_proto::migration::Phase;
use bristlecone_proto::record::{self, TemporalEndpoint};
use bristlecone_proto::reply::{code, plain};
use parking_lot::Mutex;

use crate::frontend::{Frontend, Result};

/// The connections by namespace id, each with the endpoint that it was made for. Clones share them.
#[derive(Clone, Default)]
pub struct Connections(Arc<Mutex<HashMap<String, Connection>>>);

type Connection = (TemporalEndpoint, Arc<dyn Temporal>);

impl Frontend {
    /// Returns the connection for a forwarded namespace.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the endpoint has become unusable, such as by an expired certificate.
    pub(super) fn connection_to_temporal(&self, namespace: &record::Namespace) -> Result<Arc<dyn Temporal>> {
        let unusable = |why: &str| plain(code::UNAVAILABLE, format!("cannot forward the call to Temporal: {why}"));
        let endpoint = endpoint_of(namespace).ok_or_else(|| unusable("the migration has no address"))?;
        let mut known = self.connections().0.lock();
        if let Some((_, connection)) = known.get(&namespace.id).filter(|(made_for, _)| made_for == endpoint) {
            return Ok(Arc::clone(connection));
        }
        let connection = self
            .backends()
            .temporal
            .dial(endpoint)
            .map_err(|status| unusable(status.message()))?;
        known.insert(namespace.id.clone(), (endpoint.clone(), Arc::clone(&connection)));

        // Drop the connection once the namespace no longer uses this endpoint, so that the credentials do not stay in
        // memory for longer than they are needed.
        let connections = self.connections().clone();
        let mut view = self.metadata().watch();
        let id = namespace.id.clone();
        let endpoint = endpoint.clone();
        self.tasks().spawn(async move {
            let is_used = |view: &MetaView| {
                view.namespace_by_id(&id).and_then(|entry| endpoint_of(&entry.record)) == Some(&endpoint)
            };
            drop(view.wait_for(|view| !is_used(view)).await);
            connections
                .0
                .lock()
                .retain(|other, (made_for, _)| *other != id || *made_for != endpoint);
        });
        Ok(connection)
    }
}

fn endpoint_of(namespace: &record::Namespace) -> Option<&TemporalEndpoint> {
    let migration = namespace.migration.as_ref()?;
    if namespace.is_forwarded() || migration.phase() == Phase::Watching {
        migration.endpoint.as_ref()
    } else {
        None
    }
}
