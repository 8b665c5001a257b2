//! The deployments in a metadata view, and the index from task queues to their routing.
//!
//! The view (`view.rs`) applies each deployment row here. A queue's *routing* says which versions receive its tasks.
//!
//! # Contract
//! The maps are copy-on-write, so successive views share everything that a change does not touch. Applying a row copies
//! only the maps that contain it, and recomputes the routing only for the queues that it can affect. Lookups do not
//! allocate.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use bristlecone_base::memory::weigh;
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::temporal::api::deployment::v1::worker_deployment_version_info::VersionTaskQueueInfo;
use bristlecone_proto::temporal::api::deployment::v1::{WorkerDeploymentVersion, WorkerDeploymentVersionInfo};
use bristlecone_proto::{Message, Required, record};

use super::routing::QueueRouting;
use crate::metadata::MetaView;

/// An estimate of the memory that the index needs for one task queue of a version, besides the queue's name.
const QUEUE_INDEX_BYTES: usize = 128;

/// The deployments of all namespaces, by namespace id.
#[derive(Debug, Clone, Default)]
pub(in crate::metadata) struct Deployments(Arc<BTreeMap<Arc<str>, Arc<NamespaceDeployments>>>);

/// The deployments of one namespace.
#[derive(Debug, Clone, Default)]
pub struct NamespaceDeployments {
    by_name: BTreeMap<Arc<str>, Arc<DeploymentEntry>>,
    /// By `TaskKind`, and then by queue name.
    queues: BTreeMap<i32, Arc<QueueIndex>>,
    bytes: usize,
}

type QueueIndex = BTreeMap<Arc<str>, Arc<QueueEntry>>;

/// A deployment and its versions.
#[derive(Debug, Clone, Default)]
pub struct DeploymentEntry {
    /// The stored record.
    pub record: record::Deployment,
    versions: BTreeMap<Arc<str>, Arc<VersionEntry>>,
}

/// A version of a deployment: `record::DeploymentVersion`, decoded so that its required fields are not `Option`s.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct VersionEntry {
    /// The deployment name and the build id.
    pub version: WorkerDeploymentVersion,
    /// The version's state. Its task queues are sorted by name and type.
    pub info: WorkerDeploymentVersionInfo,
    pub(super) create_request_id: String,
    pub(super) compute_request_id: String,
}

#[derive(Debug, Clone, Default)]
struct QueueEntry {
    /// The number of versions that have this queue, by deployment name.
    versions: BTreeMap<String, usize>,
    routing: QueueRouting,
}

impl MetaView {
    /// Returns the routing of a task queue, or `None` if no version has the queue. Queries use the workflow queue.
    pub fn queue_routing(&self, namespace_id: &str, kind: TaskKind, queue: &str) -> Option<&QueueRouting> {
        Some(&self.deployments(namespace_id)?.queue(kind, queue)?.routing)
    }

    /// Returns whether a worker of `version` has polled a task queue since the version was created.
    pub fn version_has_queue(
        &self,
        namespace_id: &str,
        version: &WorkerDeploymentVersion,
        kind: TaskKind,
        queue: &str,
    ) -> bool {
        self.deployment_version(namespace_id, version)
            .is_some_and(|entry| entry.has_queue(kind, queue))
    }

    /// Returns the versions that have a task queue, ordered by deployment name and build id.
    pub fn queue_versions(&self, namespace_id: &str, kind: TaskKind, queue: &str) -> Vec<&VersionEntry> {
        let Some(all) = self.deployments(namespace_id) else {
            return Vec::new();
        };
        let names = all
            .queue(kind, queue)
            .into_iter()
            .flat_map(|entry| entry.versions.keys());
        let versions = names
            .filter_map(|name| all.get(name))
            .flat_map(DeploymentEntry::versions);
        versions.filter(|version| version.has_queue(kind, queue)).collect()
    }

    /// Returns `true` only if no deployment has changed between `other` and this view. It takes constant time.
    pub fn shares_deployments(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.deployments.0, &other.deployments.0)
    }

    /// Returns the deployments of a namespace, or `None` if it has none.
    pub fn deployments(&self, namespace_id: &str) -> Option<&NamespaceDeployments> {
        self.deployments.0.get(namespace_id).map(Arc::as_ref)
    }

    /// Returns the id and the deployments of each namespace that has any.
    pub fn all_deployments(&self) -> impl Iterator<Item = (&str, &NamespaceDeployments)> {
        self.deployments.0.iter().map(|(id, all)| (id.as_ref(), all.as_ref()))
    }

    /// Returns a deployment by name.
    pub fn deployment(&self, namespace_id: &str, name: &str) -> Option<&DeploymentEntry> {
        self.deployments(namespace_id)?.get(name)
    }

    /// Returns a version of a deployment.
    pub fn deployment_version(&self, namespace_id: &str, version: &WorkerDeploymentVersion) -> Option<&VersionEntry> {
        self.deployment(namespace_id, &version.deployment_name)?
            .version(&version.build_id)
    }
}

impl NamespaceDeployments {
    /// Returns a deployment by name.
    pub fn get(&self, name: &str) -> Option<&DeploymentEntry> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    /// Returns the deployments, ordered by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &DeploymentEntry> {
        self.by_name.values().map(Arc::as_ref)
    }

    /// Returns an estimate of the memory that the deployments take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn queue(&self, kind: TaskKind, queue: &str) -> Option<&QueueEntry> {
        self.queues.get(&queue_type(kind))?.get(queue).map(Arc::as_ref)
    }

    fn set_deployment(&mut self, name: &str, record: Option<record::Deployment>) {
        let before = self.by_name.remove(name).map(Arc::unwrap_or_clone);
        self.bytes -= before.as_ref().map_or(0, |before| weigh(&before.record));
        let Some(record) = record else { return };
        self.bytes += weigh(&record);
        let before = before.unwrap_or_default();
        let is_rerouted = before.record.routing != record.routing;
        self.by_name.insert(
            name.into(),
            Arc::new(DeploymentEntry {
                record,
                versions: before.versions,
            }),
        );
        if !is_rerouted {
            return;
        }
        let mut affected = Vec::new();
        for (kind, queues) in &self.queues {
            let own = queues.iter().filter(|(_, entry)| entry.versions.contains_key(name));
            affected.extend(own.map(|(queue, _)| (*kind, Arc::clone(queue))));
        }
        for (kind, queue) in affected {
            // The number of versions is unchanged, so this only derives the routing again.
            self.update_queue(name, kind, &queue, 0);
        }
    }

    fn set_version(&mut self, name: &str, build_id: &str, now: Option<Arc<VersionEntry>>) -> anyhow::Result<()> {
        let deployment = self
            .by_name
            .get_mut(name)
            .context("the metadata has a version of a worker deployment that does not exist")?;
        let versions = &mut Arc::make_mut(deployment).versions;
        let before = match &now {
            Some(now) => versions.insert(build_id.into(), Arc::clone(now)),
            None => versions.remove(build_id),
        };
        let before = before.as_deref();
        let now = now.as_deref();
        self.bytes = self.bytes + now.map_or(0, VersionEntry::bytes) - before.map_or(0, VersionEntry::bytes);
        for (these, others, change) in [(before, now, -1), (now, before, 1)] {
            for queue in these.iter().flat_map(|version| &version.info.task_queue_infos) {
                if others.is_none_or(|others| others.find_queue(queue.r#type, &queue.name).is_err()) {
                    self.update_queue(name, queue.r#type, &queue.name, change);
                }
            }
        }
        Ok(())
    }

    /// Adds `change` to the number of a deployment's versions that have a queue, and derives the queue's routing.
    fn update_queue(&mut self, deployment: &str, kind: i32, queue: &str, change: isize) {
        let queues = Arc::make_mut(self.queues.entry(kind).or_default());
        let mut versions = queues.remove(queue).map_or_default(Arc::unwrap_or_clone).versions;
        let count = versions.remove(deployment).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            versions.insert(deployment.to_owned(), count);
        }
        if versions.is_empty() {
            return;
        }
        let deployments: Vec<&DeploymentEntry> = versions
            .keys()
            .filter_map(|name| self.by_name.get(name.as_str()).map(Arc::as_ref))
            .collect();
        let routing = QueueRouting::derive(&deployments, TaskKind::try_from(kind).unwrap_or_default(), queue);
        queues.insert(queue.into(), Arc::new(QueueEntry { versions, routing }));
    }
}

impl DeploymentEntry {
    /// Returns a version by build id.
    pub fn version(&self, build_id: &str) -> Option<&VersionEntry> {
        self.versions.get(build_id).map(Arc::as_ref)
    }

    /// Returns the versions, ordered by build id.
    pub fn versions(&self) -> impl ExactSizeIterator<Item = &VersionEntry> {
        self.versions.values().map(Arc::as_ref)
    }

    pub(super) fn has_queue(&self, build_id: &str, kind: TaskKind, queue: &str) -> bool {
        self.version(build_id)
            .is_some_and(|version| version.has_queue(kind, queue))
    }
}

impl VersionEntry {
    /// Returns whether a worker of this version has polled a task queue.
    pub fn has_queue(&self, kind: TaskKind, queue: &str) -> bool {
        self.find_queue(queue_type(kind), queue).is_ok()
    }

    /// Returns the position of a queue in the sorted list, or else the position at which it belongs.
    pub(super) fn find_queue(&self, queue_type: i32, name: &str) -> Result<usize, usize> {
        self.info
            .task_queue_infos
            .binary_search_by(|queue| (queue.name.as_str(), queue.r#type).cmp(&(name, queue_type)))
    }

    /// Returns an estimate of the memory that the version takes, with its share of the index, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let indexed = |queue: &VersionTaskQueueInfo| QUEUE_INDEX_BYTES + queue.name.len();
        let index: usize = self.info.task_queue_infos.iter().map(indexed).sum();
        index + weigh(&self.info) + weigh(&self.version) + self.create_request_id.len() + self.compute_request_id.len()
    }
}

impl Deployments {
    /// Applies the row of a deployment. `None` deletes it, after the rows of its versions.
    pub(in crate::metadata) fn set_deployment(
        &mut self,
        namespace_id: &str,
        name: &str,
        row: Option<&[u8]>,
    ) -> anyhow::Result<()> {
        let record = row.map(record::Deployment::decode).transpose()?;
        let namespaces = Arc::make_mut(&mut self.0);
        let all = Arc::make_mut(namespaces.entry(namespace_id.into()).or_default());
        all.set_deployment(name, record);
        if all.by_name.is_empty() {
            namespaces.remove(namespace_id);
        }
        Ok(())
    }

    /// Applies the row of a version, after the row of its deployment. `None` deletes it.
    pub(in crate::metadata) fn set_version(
        &mut self,
        namespace_id: &str,
        name: &str,
        build_id: &str,
        row: Option<&[u8]>,
    ) -> anyhow::Result<()> {
        let entry = match row.map(record::DeploymentVersion::decode).transpose()? {
            None => None,
            Some(record) => Some(VersionEntry {
                version: WorkerDeploymentVersion {
                    deployment_name: name.into(),
                    build_id: build_id.into(),
                },
                info: record.info.required("DeploymentVersion.info")?,
                create_request_id: record.create_request_id,
                compute_request_id: record.compute_request_id,
            }),
        };

        let all = Arc::make_mut(&mut self.0)
            .get_mut(namespace_id)
            .context("the metadata has a version of a worker deployment that does not exist")?;
        Arc::make_mut(all).set_version(name, build_id, entry.map(Arc::new))
    }
}

/// Returns the `TaskQueueType` of the queue that carries a kind of task. The two enums use the same numbers.
fn queue_type(kind: TaskKind) -> i32 {
    if kind == TaskKind::Query {
        TaskKind::Workflow.into()
    } else {
        kind.into()
    }
}
