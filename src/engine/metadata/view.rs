//! This node's copy of the cluster metadata, decoded and indexed.
//!
//! A [`MetaView`], or *view*, is what all other code reads the metadata through. `service.rs` builds the next view from
//! each entry that the meta group applies.
//!
//! # Contract
//! A view is immutable, and each change produces a new view. Its namespaces are authoritative as of its log index. Its
//! shard leaders and slot ranges are only hints, because each shard's own Raft group decides them.
//!
//! A call must not hold a view while it waits for long. Otherwise each waiting call could keep another copy of the
//! metadata in memory. It may hold a [`NamespaceEntry`], which is charged to its namespace once it has been replaced.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use bristlecone_base::memory::{Account, Charge, Tenant, weigh};
use bristlecone_base::prometheus;
use bristlecone_config::InheritedDefaults;
use bristlecone_machine as machine;
use bristlecone_machine::versioning::Route;
use bristlecone_proto::backup::ClusterDescription;
use bristlecone_proto::node::{QueueKey, TaskKind};
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::enums::v1::{ArchivalState, NamespaceState};
use bristlecone_proto::temporal::api::nexus::v1::Endpoint;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueueConfig;
use bristlecone_proto::time::{RealTime, duration_nanos};
use bristlecone_proto::{Message, backup, record};
use bristlecone_storage::state::keys::{self, Key, META_SLOT, SLOTS, Slot};
use bristlecone_storage::state::{Batch, Direction, Op, Read};

use super::concurrency::ConcurrencyLimits;
use super::deployments::{Deployments, QueueRouting, is_in_ramp};
use super::hold::HoldKind;
use super::namespaces::{FrozenNamespaces, Namespaces};
use super::size::ORDINARY_BYTES;
use super::{DELETED_INFIX, grace, ownership, rules};

/// A snapshot of the cluster metadata.
#[derive(Debug, Clone, Default)]
pub struct MetaView {
    /// Index of the meta group's last applied entry.
    pub index: u64,
    /// The cluster-wide record.
    pub cluster: record::Cluster,
    /// Join tokens and the progress of a CA rotation.
    pub peer_credentials: Arc<record::PeerCredentials>,
    /// Backup settings and progress.
    pub backup: Arc<backup::State>,
    /// What this node has learned from the owner log or from its peers. Unlike the rest, it is not replicated.
    pub seen_ownership: Option<Arc<record::Ownership>>,
    members: BTreeMap<u64, Arc<record::Member>>,
    shards: BTreeMap<u64, Arc<record::Shard>>,
    namespaces: Arc<Namespaces>,
    node_requests: BTreeMap<String, u64>,
    api_keys: Arc<BTreeMap<String, Arc<record::ApiKey>>>,
    pub(super) deployments: Deployments,
    queue_configs: QueueConfigs,
    concurrency_limits: ConcurrencyLimits,
    endpoints: Endpoints,
    endpoint_callers: Arc<BTreeMap<String, record::EndpointCallers>>,
}

/// The task queue configurations that operators have set, by namespace id, queue kind and queue name.
pub type QueueConfigs = Arc<BTreeMap<(String, i32, String), Arc<TaskQueueConfig>>>;
/// Nexus endpoints by id, in their stored form.
pub type Endpoints = Arc<BTreeMap<String, Arc<Endpoint>>>;

/// A namespace, in its stored form and in the form that the state machine uses.
#[derive(Debug)]
pub struct NamespaceEntry {
    /// The stored record.
    pub record: record::Namespace,
    /// The settings and compiled rules that the state machine reads.
    pub for_machine: machine::Namespace,
    /// The namespace's metrics. Their series end when the last `NamespaceEntry` that holds them is dropped. A deleted
    /// namespace uses the metrics of `_unknown_` instead.
    pub metrics: Arc<prometheus::Namespace>,
    /// The account of the calls that may hold this entry, once there has been such a call.
    account: OnceLock<Account>,
    /// The charge for this entry, once a newer one has replaced it.
    charge: OnceLock<Charge>,
}

impl MetaView {
    /// Reads the view from `store`, which has applied the meta group's log up to `index`.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or a row is not valid metadata.
    pub fn load(store: &(impl Read + ?Sized), index: u64) -> anyhow::Result<Self> {
        let mut view = Self {
            index,
            ..Self::default()
        };
        let mut failed = None;
        store.scan(
            &keys::one_slot(META_SLOT),
            Direction::Forward,
            &mut |key, value| match view.put(key, value) {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            },
        )?;
        failed.map_or(Ok(view), Err)
    }

    /// Returns the view that results from applying `batch`, the meta group's entry `index`.
    ///
    /// # Errors
    /// Fails if the batch has a row or an operation that is not valid for metadata.
    pub fn after(&self, index: u64, batch: &Batch) -> anyhow::Result<Self> {
        let mut view = self.clone();
        view.index = index;
        for op in batch {
            match op {
                Op::Put { key, value } => view.put(key, value)?,
                Op::Delete { key } | Op::SingleDelete { key } => view.delete(key)?,
                Op::DeleteRange { .. } => anyhow::bail!("unexpected range deletion in the meta group"),
                Op::Add { .. } => anyhow::bail!("unexpected counter update in the meta group"),
            }
        }
        Ok(view)
    }

    /// Returns whether the cluster has reached the feature level that allows it to use `feature`.
    pub fn has_feature(&self, feature: bristlecone_proto::Feature) -> bool {
        self.cluster.feature_level >= feature.level()
    }

    /// Returns whether the view has the cluster's initial metadata.
    pub fn is_initialized(&self) -> bool {
        !self.cluster.cluster_id.is_empty()
    }

    /// Returns why the cluster is held, if it is.
    pub fn hold(&self) -> Option<HoldKind> {
        let recorded = HoldKind::of(&self.cluster);
        if recorded == Some(HoldKind::Restored) {
            return recorded;
        }
        let seen = self.uncommitted_ownership();
        recorded.max(seen.and_then(|seen| ownership::hold(seen, &self.cluster.cluster_id)))
    }

    /// Returns the newest state of the owner log that this node knows.
    pub fn ownership(&self) -> Option<&record::Ownership> {
        self.uncommitted_ownership().or(self.cluster.ownership.as_deref())
    }

    /// Returns what this node knows of the owner log, if the metadata does not have it yet.
    pub fn uncommitted_ownership(&self) -> Option<&record::Ownership> {
        let seen = self.seen_ownership.as_deref();
        seen.filter(|seen| ownership::is_newer(seen, self.cluster.ownership.as_deref()))
    }

    /// Returns the id of the cluster that has taken over from this one, if any has.
    pub fn replaced_by(&self) -> Option<&str> {
        let owner_id = self.ownership()?.owner_id.as_str();
        (self.hold() == Some(HoldKind::Stopped) && owner_id != self.cluster.cluster_id).then_some(owner_id)
    }

    /// Returns whether the cluster is held, and so does nothing on its own initiative.
    pub fn is_held(&self) -> bool {
        self.hold().is_some()
    }

    /// Returns whether the cluster has stopped so that another one can run its workflows. Clients must go there.
    pub fn is_stopped(&self) -> bool {
        self.hold() > Some(HoldKind::Restored)
    }

    /// Returns the ids of the frozen namespaces (see [`NamespaceEntry::is_frozen`]). Views share the set until it
    /// changes.
    pub fn frozen_namespaces(&self) -> &FrozenNamespaces {
        &self.namespaces.frozen
    }

    /// Returns whether the cluster is a clone that may not reach other systems.
    pub fn is_isolated(&self) -> bool {
        self.cluster
            .restore
            .as_ref()
            .is_some_and(|restore| restore.is_clone && !restore.allows_outbound)
    }

    /// Returns how many rows of a backup's unfinished *base* (its copy of all rows) have been uploaded, or 0 if there
    /// is no such base. A split could make that upload start over.
    pub fn unfinished_base_rows(&self) -> u64 {
        let upload = self
            .backup
            .progress
            .as_ref()
            .and_then(|progress| progress.upload.as_ref());
        upload
            .filter(|upload| upload.finished.is_none())
            .map_or(0, |upload| upload.rows)
    }

    /// Describes the cluster for its restore points.
    pub fn description(&self) -> ClusterDescription {
        let restore = self.cluster.restore.clone().unwrap_or_default();
        ClusterDescription {
            name: self.cluster.name.clone(),
            source_cluster_id: restore.source_cluster_id,
            source_point_id: restore.point_id,
            is_clone: restore.is_clone,
        }
    }

    /// Returns whether the cluster was restored as a copy for testing, which must not use any archive.
    pub fn is_clone(&self) -> bool {
        self.cluster.restore.as_ref().is_some_and(|restore| restore.is_clone)
    }

    /// Returns a member by node id, even if it was removed.
    pub fn member(&self, node_id: u64) -> Option<&Arc<record::Member>> {
        self.members.get(&node_id)
    }

    /// Returns how messages refer to a node, such as `node 3 (n3)`.
    pub fn node_label(&self, node_id: u64) -> String {
        node_label(node_id, self.member(node_id).map_or("", |member| member.name.as_str()))
    }

    /// Returns the state of a member, or `Unspecified` if the node is unknown.
    pub fn state_of(&self, node_id: u64) -> record::member::State {
        self.member(node_id).map_or_default(|member| member.state())
    }

    /// Returns whether a node is a member that is not leaving.
    pub fn keeps_replicas(&self, node_id: u64) -> bool {
        matches!(
            self.state_of(node_id),
            record::member::State::Active | record::member::State::Draining
        )
    }

    /// Returns all members, including removed ones.
    pub fn members(&self) -> impl Iterator<Item = &Arc<record::Member>> {
        self.members.values()
    }

    /// Returns the members that have not been removed, including those that are joining.
    pub fn present_members(&self) -> impl Iterator<Item = &Arc<record::Member>> {
        self.members()
            .filter(|member| member.state() != record::member::State::Removed)
    }

    /// Returns the node ids of [`MetaView::present_members`].
    pub fn present_nodes(&self) -> impl Iterator<Item = u64> {
        self.present_members().map(|member| member.node_id)
    }

    /// Returns all shards, ordered by group id.
    pub fn shards(&self) -> impl Iterator<Item = &Arc<record::Shard>> {
        self.shards.values()
    }

    /// Returns a shard by its Raft group id.
    pub fn shard(&self, group_id: u64) -> Option<&Arc<record::Shard>> {
        self.shards.get(&group_id)
    }

    /// Like [`MetaView::shard`], but for the child of a split in progress returns its parent, which has the same nodes.
    pub fn shard_or_parent(&self, group_id: u64) -> Option<&Arc<record::Shard>> {
        let parent = || {
            self.shards().find(|shard| {
                shard
                    .current_split
                    .is_some_and(|split| split.child_group_id == group_id)
            })
        };
        self.shard(group_id).or_else(parent)
    }

    /// Returns the shard that owns a slot, or `None` if there is no shard map yet.
    pub fn shard_of(&self, slot: Slot) -> Option<&Arc<record::Shard>> {
        let slot = u32::from(slot % SLOTS);
        self.shards
            .values()
            .find(|shard| shard.first_slot <= slot && slot < shard.end_slot)
    }

    /// Returns the namespace that currently has this name. It may be in the deleted state.
    pub fn namespace(&self, name: &str) -> Option<&Arc<NamespaceEntry>> {
        self.namespaces.by_name(name)
    }

    /// Returns a namespace by id. It may be in the deleted state.
    pub fn namespace_by_id(&self, id: &str) -> Option<&Arc<NamespaceEntry>> {
        self.namespaces.by_id(id)
    }

    /// Returns all namespaces, including deleted ones, ordered by name.
    pub fn namespaces(&self) -> impl Iterator<Item = &Arc<NamespaceEntry>> {
        self.namespaces.iter()
    }

    /// Returns the number of namespaces, including deleted ones.
    pub(super) fn namespace_count(&self) -> usize {
        self.namespaces.count()
    }

    /// Returns the deleted namespaces that had this name, and are still stored.
    pub(super) fn deleted_namespaces(&self, name: &str) -> impl Iterator<Item = &NamespaceEntry> + use<'_> {
        self.namespaces.deleted(name)
    }

    /// Returns `id`, and the ids of the other namespaces, deleted or not, with the same original name. They share their
    /// quotas, so that deleting a namespace and registering it again does not renew any quota.
    pub fn namesakes<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a str> {
        let name = self.namespace_by_id(id).map_or("", |entry| entry.original_name());
        let live = self
            .namespace(name)
            .map(|entry| &**entry)
            .filter(|entry| entry.record.deleted.is_none());
        let all = self
            .deleted_namespaces(name)
            .chain(live)
            .map(|entry| entry.record.id.as_str());
        all.filter(move |other| *other != id).chain([id])
    }

    /// Returns the namespaces whose calls a migration forwards, queues or refuses, or may soon do so.
    pub fn moving_namespaces(&self) -> impl Iterator<Item = &Arc<NamespaceEntry>> {
        self.namespaces.moving.iter().filter_map(|id| self.namespace_by_id(id))
    }

    /// Returns whether a namespace has been deleted or removed since the view `before`.
    pub(super) fn has_deletion_since(&self, before: &Self) -> bool {
        !Arc::ptr_eq(&self.namespaces, &before.namespaces) && self.namespaces.has_deletion_since(&before.namespaces)
    }

    /// Returns the inherited defaults of the namespaces that have any and are not deleted, by name.
    pub(super) fn inherited_defaults(&self) -> BTreeMap<String, InheritedDefaults> {
        let records = self.namespaces.inheriting.values().map(|entry| &entry.record);
        records
            .map(|record| (record.name.clone(), record.inherited_defaults.clone()))
            .collect()
    }

    /// Returns whether [`MetaView::inherited_defaults`] may have changed since the view `before`.
    pub(super) fn may_inherit_differently(&self, before: &Self) -> bool {
        !Arc::ptr_eq(&self.namespaces.inheriting, &before.namespaces.inheriting)
    }

    /// Returns all task queue configurations.
    pub fn queue_configs(&self) -> &QueueConfigs {
        &self.queue_configs
    }

    /// Returns a task queue's configuration, if an operator has set one.
    pub fn queue_config(&self, queue: &QueueKey) -> Option<&Arc<TaskQueueConfig>> {
        self.queue_configs
            .get(&(queue.namespace_id.clone(), queue.kind, queue.name.clone()))
    }

    /// Returns the concurrency limits of all task queues.
    pub fn concurrency_limits(&self) -> &ConcurrencyLimits {
        &self.concurrency_limits
    }

    /// Returns the API keys by id, including expired and revoked keys that have not been deleted yet.
    pub fn api_keys(&self) -> &BTreeMap<String, Arc<record::ApiKey>> {
        &self.api_keys
    }

    /// Returns all Nexus endpoints.
    pub fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    /// Returns the namespaces that may call an endpoint, or `None` if all may.
    pub fn endpoint_callers(&self, endpoint_id: &str) -> Option<&record::EndpointCallers> {
        self.endpoint_callers.get(endpoint_id)
    }

    /// Returns the node id that was allocated for a join request, which makes joining idempotent.
    pub fn node_for_request(&self, request_key: &str) -> Option<u64> {
        self.node_requests.get(request_key).copied()
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> anyhow::Result<()> {
        let (_, parsed) = Key::parse(key).context("metadata row")?;
        match parsed {
            Key::Cluster => self.cluster = record::Cluster::decode(value)?,
            Key::PeerCredentials => self.peer_credentials = Arc::new(record::PeerCredentials::decode(value)?),
            Key::Backup => self.backup = Arc::new(backup::State::decode(value)?),
            // There can be very many, so the backup coordinator reads them from the store.
            Key::BackupChunk { .. } => {}
            Key::Member { node } => {
                let member = record::Member::decode(value)?;
                record::member::State::try_from(member.state)
                    .with_context(|| format!("unknown state of node {node}"))?;
                self.members.insert(node, Arc::new(member));
            }
            Key::Shard { group } => {
                self.shards.insert(group, Arc::new(record::Shard::decode(value)?));
            }
            Key::Namespace { .. } => {
                let record = record::Namespace::decode(value)?;
                Arc::make_mut(&mut self.namespaces).put(NamespaceEntry::new(record));
            }
            Key::NamespaceName { name } => {
                Arc::make_mut(&mut self.namespaces).set_name(&name, Some(std::str::from_utf8(value)?));
            }
            Key::NodeRequest { request } => {
                let node = value.try_into().map(u64::from_be_bytes).context("node id")?;
                self.node_requests.insert(request.into_owned(), node);
            }
            Key::Deployment { namespace, name } => {
                self.deployments
                    .set_deployment(&namespace.to_string(), &name, Some(value))?;
            }
            Key::DeploymentVersion { namespace, name, build } => {
                self.deployments
                    .set_version(&namespace.to_string(), &name, &build, Some(value))?;
            }
            Key::ConcurrencyLimit { namespace, queue } => {
                let limit = record::ConcurrencyLimit::decode(value)?;
                self.concurrency_limits
                    .put(namespace.to_string(), queue.into_owned(), limit);
            }
            Key::ApiKey { id } => {
                Arc::make_mut(&mut self.api_keys).insert(id.into_owned(), Arc::new(record::ApiKey::decode(value)?));
            }
            Key::NexusEndpoint { endpoint } => {
                let stored = Arc::new(Endpoint::decode(value)?);
                Arc::make_mut(&mut self.endpoints).insert(endpoint.to_string(), stored);
            }
            Key::EndpointCallers { endpoint } => {
                let callers = record::EndpointCallers::decode(value)?;
                Arc::make_mut(&mut self.endpoint_callers).insert(endpoint.to_string(), callers);
            }
            Key::QueueConfig { namespace, kind, queue } => {
                let key = (namespace.to_string(), i32::from(kind), queue.into_owned());
                Arc::make_mut(&mut self.queue_configs).insert(key, Arc::new(TaskQueueConfig::decode(value)?));
            }
            _ => anyhow::bail!("unexpected kind of row in the meta group"),
        }
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> anyhow::Result<()> {
        let (_, parsed) = Key::parse(key).context("metadata row")?;
        match parsed {
            Key::NamespaceName { name } => {
                Arc::make_mut(&mut self.namespaces).set_name(&name, None);
            }
            Key::Namespace { namespace } => {
                Arc::make_mut(&mut self.namespaces).remove(&namespace.to_string());
            }
            Key::Shard { group } => {
                self.shards.remove(&group);
            }
            Key::NodeRequest { request } => {
                self.node_requests.remove(request.as_ref());
            }
            Key::Deployment { namespace, name } => {
                self.deployments.set_deployment(&namespace.to_string(), &name, None)?;
            }
            Key::DeploymentVersion { namespace, name, build } => {
                self.deployments
                    .set_version(&namespace.to_string(), &name, &build, None)?;
            }
            Key::ConcurrencyLimit { namespace, queue } => {
                self.concurrency_limits.remove(&namespace.to_string(), &queue);
            }
            Key::ApiKey { id } => {
                Arc::make_mut(&mut self.api_keys).remove(id.as_ref());
            }
            Key::NexusEndpoint { endpoint } => {
                Arc::make_mut(&mut self.endpoints).remove(&endpoint.to_string());
            }
            Key::EndpointCallers { endpoint } => {
                Arc::make_mut(&mut self.endpoint_callers).remove(&endpoint.to_string());
            }
            Key::QueueConfig { namespace, kind, queue } => {
                let key = (namespace.to_string(), i32::from(kind), queue.into_owned());
                Arc::make_mut(&mut self.queue_configs).remove(&key);
            }
            Key::BackupChunk { .. } => {}
            _ => anyhow::bail!("unexpected deletion of a permanent metadata row"),
        }
        Ok(())
    }
}

/// Returns how messages refer to a node, such as `node 3 (n3)`. `name` may be empty.
pub fn node_label(node_id: u64, name: &str) -> String {
    if name.is_empty() {
        format!("node {node_id}")
    } else {
        format!("node {node_id} ({name})")
    }
}

impl NamespaceEntry {
    /// Returns whether the namespace is deleted, even if only softly, or if it can still be undeleted.
    pub fn is_deleted(&self) -> bool {
        matches!(
            self.record.state(),
            NamespaceState::Deleted | NamespaceState::SoftDeleted
        )
    }

    /// Returns whether the namespace's timers, outbound calls and retention are stopped.
    pub fn is_frozen(&self) -> bool {
        grace::is_frozen(&self.record)
    }

    /// Returns whether a migration or a restore holds the namespace, so that only imports change it.
    pub fn is_held(&self) -> bool {
        self.for_machine.is_held
    }

    /// Returns whether the namespace is soft-deleted, or would be again if it were undeleted.
    pub fn is_soft_deleted(&self) -> bool {
        let state = self
            .record
            .former
            .as_ref()
            .map_or(self.record.state(), record::FormerNamespace::state);
        state == NamespaceState::SoftDeleted
    }

    /// Returns the name without the suffix that a deletion adds. Settings and quotas go by this name.
    pub fn original_name(&self) -> &str {
        let record::Namespace {
            id,
            name,
            deleted,
            former,
            ..
        } = &self.record;
        match (former, deleted.and_then(|_| name.rsplit_once(DELETED_INFIX))) {
            (Some(former), _) => &former.name,
            (None, Some((original, part))) if id.starts_with(part) => original,
            (None, _) => name,
        }
    }

    /// Returns whether the namespace is deleted but still has its original name.
    pub fn awaits_rename(&self) -> bool {
        let record::Namespace { id, name, deleted, .. } = &self.record;
        let has_suffix = || {
            name.rsplit_once(DELETED_INFIX)
                .is_some_and(|(_, part)| id.starts_with(part))
        };
        deleted.is_some() && !has_suffix()
    }

    /// Notes that a call may hold this entry. If it does so after the entry has been replaced, `account` pays for it.
    pub fn note_call(&self, account: &Account) {
        self.account.get_or_init(|| account.clone());
    }

    /// Charges this entry to its namespace until it is dropped, because a newer one replaces it.
    pub(super) fn charge_as_replaced(&self) {
        let Some(account) = self.account.get() else { return };
        let bytes = weigh(&self.record);
        if bytes > ORDINARY_BYTES {
            // `for_machine` repeats much of the record.
            self.charge
                .get_or_init(|| account.charge(Tenant::of(&self.record.id), 2 * bytes));
        }
    }

    pub(super) fn new(record: record::Namespace) -> Self {
        let reason_of = |(checksum, binary): (&String, &record::BadBinary)| (checksum.clone(), binary.reason.clone());
        let for_machine = machine::Namespace {
            id: record.id.clone(),
            name: record.name.clone(),
            bad_binaries: record.bad_binaries.iter().map(reason_of).collect(),
            search_attributes: record.search_attributes.clone(),
            retention: duration_nanos(record.retention.as_ref()),
            retention_by_outcome: machine::retention::of_data(&record.data),
            retention_grace: record.retention_grace.clone(),
            archives: machine::ArchiveParts {
                history: record.history_archival_state() == ArchivalState::Enabled,
                visibility: record.visibility_archival_state() == ArchivalState::Enabled,
            },
            rules: record.workflow_rules.values().filter_map(rules::read).collect(),
            is_held: record.migration_phase().is_held(),
            is_deprecated: record.state() == NamespaceState::Deprecated,
        };
        let metrics = match record.deleted {
            None => prometheus::register_namespace(&record.id, &record.name),
            Some(_) => prometheus::unknown_namespace(),
        };
        Self {
            record,
            for_machine,
            metrics,
            account: OnceLock::new(),
            charge: OnceLock::new(),
        }
    }
}

impl machine::context::NamespaceLookup for MetaView {
    fn id_of(&self, name: &str) -> Option<String> {
        let entry = self.namespace(name)?;
        (!entry.is_deleted()).then(|| entry.record.id.clone())
    }

    fn by_id(&self, id: &str) -> Option<&machine::Namespace> {
        self.namespace_by_id(id).map(|entry| &entry.for_machine)
    }

    fn timeouts_postponed_until(&self, namespace_id: &str, now: RealTime) -> Option<RealTime> {
        grace::timeouts_postponed_until(self, namespace_id, now.0).map(RealTime)
    }

    fn queue_route(&self, namespace_id: &str, kind: TaskKind, queue: &str) -> Route {
        self.queue_routing(namespace_id, kind, queue)
            .map_or_default(QueueRouting::route)
    }

    fn is_in_ramp(&self, workflow_id: &str, percentage: f32) -> bool {
        is_in_ramp(workflow_id, percentage)
    }

    fn version_has_queue(
        &self,
        namespace_id: &str,
        version: &WorkerDeploymentVersion,
        kind: TaskKind,
        queue: &str,
    ) -> bool {
        Self::version_has_queue(self, namespace_id, version, kind, queue)
    }
}
