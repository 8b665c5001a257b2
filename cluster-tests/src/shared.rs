//! A namespace on a cluster that several tests use at the same time.
//!
//! # Contract
//! The nodes have default settings. A test injects no fault, and neither changes nor asserts anything outside its
//! own namespaces. `BRISTLECONE_SHARED_CLUSTER` holds the line that the program `shared-cluster` prints. Without that
//! variable, the test starts a cluster of its own.

use std::time::Duration;

use bristlecone_proto::temporal::api::workflowservice::v1::RegisterNamespaceRequest;
use tonic::Code;

use crate::api::Api;
use crate::{Cluster, needs};

/// The size of the shared cluster.
pub const NODES: usize = 3;
const RETENTION: Duration = Duration::from_secs(86_400);

/// One test's access to the shared cluster.
#[derive(Debug)]
pub struct SharedCluster {
    /// The test's namespace.
    pub namespace: String,
    /// The API addresses of the nodes.
    pub addresses: Vec<String>,
    /// Set if the test had to start the cluster itself.
    _own: Option<Cluster>,
}

impl SharedCluster {
    /// Registers a new namespace whose name begins with `name`. Panics unless the test has the class `shared`.
    pub async fn with_namespace(name: &str) -> Self {
        needs::assert_name_has("shared", "add the class `shared` to");
        let (addresses, own) = match std::env::var("BRISTLECONE_SHARED_CLUSTER") {
            Ok(line) => (line.split(',').map(String::from).collect(), None),
            Err(_) => {
                let cluster = Cluster::start(name, NODES).await;
                (cluster.addresses(), Some(cluster))
            }
        };
        let shared = Self {
            namespace: format!("{name}-{:08x}", rand::random::<u32>()),
            addresses,
            _own: own,
        };
        shared.register().await;
        shared
    }

    /// Returns a client for the test's namespace.
    pub fn api(&self) -> Api {
        Api::new(&self.addresses).in_namespace(&self.namespace)
    }

    async fn register(&self) {
        let request = RegisterNamespaceRequest {
            namespace: self.namespace.clone(),
            workflow_execution_retention_period: RETENTION.try_into().ok(),
            ..Default::default()
        };
        let api = self.api();
        let outcome = api.call(request, |mut client, request| async move {
            client.register_namespace(request).await
        });
        // A retry returns ALREADY_EXISTS if the first attempt succeeded.
        if let Err(status) = outcome.await {
            assert_eq!(
                status.code(),
                Code::AlreadyExists,
                "cannot register {}: {status}",
                self.namespace
            );
        }
    }
}
