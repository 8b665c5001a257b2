//! The components that handlers call, and the accessors through which they reach them.

use std::sync::Arc;

use bristlecone_archive::locations::ArchiveLocations;
use bristlecone_base::live_charts::Statistics;
use bristlecone_base::memory::Budget;
use bristlecone_base::node_health::Health;
use bristlecone_base::token::Tokens;
use bristlecone_base::traces::Tracer;
use bristlecone_config::{DynamicConfig, Settings};
use bristlecone_diagnostics::node::NodeInfo;
use bristlecone_engine::matching::WorkerRegistry;
use bristlecone_engine::metadata::{Meta, MetaView};
use bristlecone_engine::routing::{
    self, HistoryClient, NamespaceData, Router, TaskDispatcher, VisibilityClient, WorkflowClient,
};
use bristlecone_engine::shard::TestClock;
use bristlecone_migrate::temporal::Dialer;
use bristlecone_proto::entity::EntityId;
use bristlecone_runtime::{Clock, Entropy, Tasks};

use super::Frontend;
use super::admin_service::Admin;
use crate::auth::Guard;

/// The arguments of [`Frontend::new`]. Handlers reach each one through an accessor on [`Frontend`].
#[derive(Debug, Clone)]
pub struct Backends {
    /// The components that only the admin service calls.
    pub admin: Admin,
    /// Sends requests to entities.
    pub router: Router,
    /// Reads workflow histories.
    pub history: HistoryClient,
    /// Updates and resets workflows.
    pub workflows: WorkflowClient,
    /// Hands tasks to workers.
    pub dispatcher: TaskDispatcher,
    /// Runs visibility queries.
    pub visibility: Arc<VisibilityClient>,
    /// Reaches a namespace's data on all shards: lists its task queues and blocked work, and makes the shards use
    /// current metadata.
    pub namespace_data: Arc<NamespaceData>,
    /// Checks archival URIs.
    pub archive_locations: Arc<ArchiveLocations>,
    /// Connects to Temporal, for namespaces whose calls are forwarded.
    pub temporal: Arc<dyn Dialer>,
    /// Tracks worker heartbeats.
    pub workers: Arc<WorkerRegistry>,
    /// Reads and changes cluster metadata.
    pub metadata: Meta,
    /// The identity and addresses of this node.
    pub node: NodeInfo,
    /// Signs (*seals*) and verifies (*opens*) task tokens and page tokens.
    pub tokens: Arc<Tokens>,
    /// Authenticates, authorizes and records client calls.
    pub guard: Arc<Guard>,
    /// The dynamic configuration.
    pub dynamic: Arc<DynamicConfig>,
    /// The readiness and load-shedding state of this node.
    pub health: Arc<Health>,
    /// The memory budget of this node.
    pub memory: Arc<Budget>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The clock that the test service controls. `None` unless this is an in-memory development server.
    pub test_clock: Option<Arc<TestClock>>,
    /// Records calls for the console's live charts.
    pub statistics: Arc<Statistics>,
    /// The source of generated ids.
    pub entropy: Arc<dyn Entropy>,
    /// Runs background tasks.
    pub tasks: Tasks,
    /// Samples calls and exports their spans.
    pub tracer: Tracer,
}

impl Frontend {
    /// Returns a new frontend whose calls change each workflow at most once for this batch job; see
    /// [`Router::for_batch_job`].
    pub fn for_batch_job(&self, job: EntityId, job_run_id: &str) -> Self {
        let router = self.router().for_batch_job(job_run_id).initiated_by(job);
        let workflows = self.workflows().with_router(router.clone());
        Self::new(Backends {
            router,
            workflows,
            ..self.backends().clone()
        })
    }

    /// Returns the components of the admin service.
    pub(super) fn admin(&self) -> &Admin {
        &self.backends().admin
    }

    /// Returns the router for requests to entities.
    pub fn router(&self) -> &Router {
        &self.backends().router
    }

    /// Returns the client for history reads.
    pub fn history(&self) -> &HistoryClient {
        &self.backends().history
    }

    /// Returns the client for updates and resets.
    pub fn workflows(&self) -> &WorkflowClient {
        &self.backends().workflows
    }

    /// Returns the task dispatcher.
    pub fn dispatcher(&self) -> &TaskDispatcher {
        &self.backends().dispatcher
    }

    /// Returns the client for visibility queries.
    pub fn visibility(&self) -> &VisibilityClient {
        &self.backends().visibility
    }

    /// Returns the client that reaches a namespace's data on all shards.
    pub fn namespace_data(&self) -> &Arc<NamespaceData> {
        &self.backends().namespace_data
    }

    /// Returns the places to which the cluster may archive.
    pub fn archive_locations(&self) -> &ArchiveLocations {
        &self.backends().archive_locations
    }

    /// Returns the registry of worker heartbeats.
    pub fn workers(&self) -> &WorkerRegistry {
        &self.backends().workers
    }

    /// Returns the metadata service, for changes and read barriers.
    pub fn metadata(&self) -> &Meta {
        &self.backends().metadata
    }

    /// Returns the identity and addresses of this node.
    pub fn node(&self) -> &NodeInfo {
        &self.backends().node
    }

    /// Returns the component that signs and verifies task tokens and page tokens.
    pub fn tokens(&self) -> &Tokens {
        &self.backends().tokens
    }

    /// Returns the guard of client calls.
    pub fn guard(&self) -> &Arc<Guard> {
        &self.backends().guard
    }

    /// Returns the dynamic configuration.
    pub fn dynamic(&self) -> &Arc<DynamicConfig> {
        &self.backends().dynamic
    }

    /// Returns the health of this node.
    pub fn health(&self) -> &Health {
        &self.backends().health
    }

    /// Returns the memory budget of this node.
    pub fn memory(&self) -> &Arc<Budget> {
        &self.backends().memory
    }

    /// Returns the runner of background tasks.
    pub fn tasks(&self) -> &Tasks {
        &self.backends().tasks
    }

    /// Returns the tracer of this node.
    pub fn tracer(&self) -> &Tracer {
        &self.backends().tracer
    }

    /// Returns this node's copy of the metadata, without I/O.
    pub fn meta(&self) -> Arc<MetaView> {
        self.metadata().view()
    }

    /// Returns the settings that apply outside any namespace.
    pub fn settings(&self) -> Arc<Settings> {
        self.dynamic().global()
    }

    /// Returns the settings of a namespace.
    pub fn settings_of(&self, namespace: &str) -> Arc<Settings> {
        self.dynamic().for_namespace(namespace)
    }

    /// Returns by how many bytes a request may exceed its default limit, because a payload limit is raised. A request's
    /// namespace is not known until it has been read, so this is the same for all namespaces.
    pub fn extra_request_bytes(&self) -> usize {
        self.dynamic().extra_payload_bytes()
    }

    /// Returns a random UUID.
    pub fn new_id(&self) -> String {
        routing::new_id(&*self.backends().entropy)
    }

    /// Sets `id` to a random UUID if the caller left it empty.
    pub(super) fn fill_id(&self, id: &mut String) {
        if id.is_empty() {
            *id = self.new_id();
        }
    }

    /// Returns the clock that the test service controls, if this server has that service.
    pub fn test_clock(&self) -> Option<&Arc<TestClock>> {
        self.backends().test_clock.as_ref()
    }

    /// Returns the wall-clock time in Unix nanoseconds.
    pub fn wall(&self) -> i64 {
        self.backends().clock.wall()
    }
}
