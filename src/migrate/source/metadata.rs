//! Reads worker deployments and task queue configurations from Temporal, and computes the metadata changes that make
//! this cluster's copies match. Workflow restores compute their changes with the same functions.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_config::DynamicConfig;
use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::deployments::{DeploymentEntry, NamespaceDeployments};
use bristlecone_proto::node::deployment_change::{self, Imported};
use bristlecone_proto::node::{DeploymentChange, QueueKey, UpdateQueueConfig, meta_call};
use bristlecone_proto::record::{self, SourceFinding};
use bristlecone_proto::temporal::api::deployment::v1::worker_deployment_info::WorkerDeploymentVersionSummary;
use bristlecone_proto::temporal::api::deployment::v1::worker_deployment_version_info::VersionTaskQueueInfo;
use bristlecone_proto::temporal::api::deployment::v1::{WorkerDeploymentInfo, WorkerDeploymentVersionInfo};
use bristlecone_proto::temporal::api::enums::v1::TaskQueueType;
use bristlecone_proto::temporal::api::taskqueue::v1::{
    PollerInfo, RateLimit, RateLimitConfig, TaskQueue, TaskQueueConfig,
};
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::RateLimitUpdate;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeTaskQueueRequest, DescribeTaskQueueResponse, DescribeWorkerDeploymentRequest,
    DescribeWorkerDeploymentResponse, DescribeWorkerDeploymentVersionRequest, DescribeWorkerDeploymentVersionResponse,
    ListTaskQueuePartitionsRequest, ListTaskQueuePartitionsResponse, ListWorkerDeploymentsRequest,
    ListWorkerDeploymentsResponse, UpdateTaskQueueConfigRequest,
};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tonic::Code;

use super::accepted::Checks;
use super::handover::undo_lock;
use super::unreadable::{Entity, PROBE_ID};
use super::{Ability, Error, Result, Source, unless_missing, unless_unimplemented};
use crate::blockers::Blocker;
use crate::temporal::errors::is_disabled;

/// The most deployments, versions of one deployment, or task queues that are read at a time.
const READS_MAX: usize = 8;

/// A worker deployment in our form.
#[derive(Debug, Clone)]
pub struct Deployment {
    /// The deployment's record, without a conflict token.
    pub record: record::Deployment,
    /// The versions by build id.
    pub versions: BTreeMap<String, WorkerDeploymentVersionInfo>,
}

/// A task queue of one type.
#[derive(Debug, Clone)]
pub struct Queue {
    /// Its name and type.
    pub key: QueueKey,
    /// The queue's configuration as it was before any lock (see `is_locked`).
    pub config: TaskQueueConfig,
    /// Whether an earlier migration has locked the queue in Temporal, by setting its rate limit to zero.
    pub is_locked: bool,
    /// The workers that have polled it in the last few minutes.
    pub pollers: Vec<PollerInfo>,
}

impl Queue {
    /// Returns whether it has a rate limit or fairness weights.
    pub fn is_configured(&self) -> bool {
        queue_change(self.key.clone(), &TaskQueueConfig::default(), self.config.clone()).is_some()
    }
}

/// Which deployments and task queue configurations to read.
#[derive(Debug, Clone, Copy)]
pub enum Metadata<'a> {
    /// The deployments that Temporal lists, the queues that are in use, and every deployment and queue configuration
    /// that this cluster has.
    All,
    /// One deployment, or all if the name is empty.
    Deployment(&'a str),
    /// The task queues of one name.
    Queue(&'a str),
}

/// What was read of a namespace's deployments and task queues.
#[derive(Debug, Default)]
pub struct MetadataRead {
    /// The changes that make our copies equal to Temporal's, in the order in which they must be made. Each comes with
    /// the name that findings have for its deployment or queue.
    pub changes: Vec<(String, meta_call::Kind)>,
    /// The number of Temporal's deployments among those that were asked for.
    pub deployments: usize,
    /// The queues that could be read.
    pub queues: Vec<Queue>,
    /// What cannot be read, or would be rejected here.
    pub blockers: Vec<SourceFinding>,
}

impl Source {
    /// Reads deployments and task queue configurations, checks them against `config`, and compares them with `view`.
    ///
    /// # Errors
    /// A call failed.
    pub async fn read_metadata(
        &self,
        view: &MetaView,
        config: &DynamicConfig,
        part: Metadata<'_>,
    ) -> Result<MetadataRead> {
        let id = self.namespace_id();
        let mut read = MetadataRead::default();
        let mut checks = Checks::default();

        // Temporal's listing lags, so a deployment that is not listed may still exist. Read each of our deployments by
        // name too.
        let ours = view.deployments(id).into_iter().flat_map(NamespaceDeployments::iter);
        let ours: BTreeSet<String> = ours.map(|entry| entry.record.name.clone()).collect();
        let names = match part {
            Metadata::All | Metadata::Deployment("") => &ours | &self.list_deployments().await?,
            Metadata::Deployment(name) => BTreeSet::from([name.to_owned()]),
            Metadata::Queue(_) => BTreeSet::new(),
        };
        let others = ours.difference(&names).count();
        let reads: Vec<_> = names.iter().map(|name| self.read_deployment(name).boxed()).collect();
        let outcomes: Vec<_> = stream::iter(reads).buffered(READS_MAX).collect().await;
        let settings = config.for_namespace(self.client.namespace());
        for (name, outcome) in names.iter().zip(outcomes) {
            let theirs = match unless_invalid(outcome) {
                Err(Error::Refused(blocker)) => {
                    read.deployments += 1;
                    read.blockers.push(blocker);
                    continue;
                }
                outcome => outcome?,
            };
            let is_accepted = match &theirs {
                Some(deployment) => {
                    read.deployments += 1;
                    checks.deployment(deployment, others + read.deployments, &settings)
                }
                None => ours.contains(name),
            };
            if is_accepted {
                for change in deployment_changes(id, name, view.deployment(id, name), theirs.as_ref()) {
                    read.changes.push((Entity::Deployment(name).to_string(), change));
                }
            }
        }

        let (queues, unreadable) = match part {
            Metadata::All => {
                let configured = view
                    .queue_configs()
                    .keys()
                    .filter(|key| key.0 == id)
                    .map(|key| key.2.clone());
                let configured: BTreeSet<String> = configured.collect();
                self.read_queues_in_use(configured).await?
            }
            Metadata::Deployment(_) => (Vec::new(), Vec::new()),
            Metadata::Queue(name) => {
                self.names.add_queue(name);
                self.read_queues(&BTreeSet::from([name.to_owned()])).await?
            }
        };
        for queue in &queues {
            if !checks.queue(queue, self.client.namespace(), config) {
                // Nothing here remembers the queue, and the next sweep must find it again.
                self.names.add_queue(&queue.key.name);
                continue;
            }
            let known = view
                .queue_config(&queue.key)
                .map_or_default(|known| TaskQueueConfig::clone(known));
            if let Some(change) = queue_change(queue.key.clone(), &known, queue.config.clone()) {
                read.changes.push((Entity::Queue(&queue.key.name).to_string(), change));
            }
        }

        read.queues = queues;
        read.blockers.extend(unreadable);
        read.blockers.extend(checks.0);
        Ok(read)
    }

    /// Reads the task queues that are known to be in use, and those with these `names`. Also returns a blocker for each
    /// that cannot be read.
    ///
    /// # Errors
    /// A call failed.
    pub async fn read_queues_in_use(&self, mut names: BTreeSet<String>) -> Result<(Vec<Queue>, Vec<SourceFinding>)> {
        names.extend(self.names.due_queues());
        let (queues, unreadable) = self.read_queues(&names).await?;

        let mut again = names.clone();
        self.names.set_described(names);
        for queue in &queues {
            again.remove(&queue.key.name);
        }
        let polled = queues.iter().filter(|queue| !queue.pollers.is_empty());
        for name in polled.map(|queue| &queue.key.name).chain(&again) {
            self.names.add_queue(name);
        }
        Ok((queues, unreadable))
    }

    pub(super) async fn list_deployments(&self) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        let mut request = ListWorkerDeploymentsRequest {
            namespace: self.name(),
            ..Default::default()
        };
        loop {
            let page: ListWorkerDeploymentsResponse =
                match self.client.workflow("ListWorkerDeployments", &request).await {
                    Err(status) if is_disabled(&status) => break,
                    page => unless_unimplemented(page)?.unwrap_or_default(),
                };
            names.extend(page.worker_deployments.into_iter().map(|summary| summary.name));
            if page.next_page_token.is_empty() {
                break;
            }
            request.next_page_token = page.next_page_token;
        }
        Ok(names)
    }

    pub(super) async fn read_deployment(&self, name: &str) -> Result<Option<Deployment>> {
        let entity = Entity::Deployment(name);
        let [request, probe] = [name, PROBE_ID].map(|name| DescribeWorkerDeploymentRequest {
            namespace: self.name(),
            deployment_name: name.to_owned(),
        });
        let read = self.read_entity(entity, "DescribeWorkerDeployment", &request, &probe);
        let described: Option<DescribeWorkerDeploymentResponse> = unless_missing(read.await)?;
        let Some(described) = described else { return Ok(None) };
        let Some(mut info) = described.worker_deployment_info.filter(|info| info.name == name) else {
            return Err(Blocker::Unreadable.refusal(entity, "Temporal's response does not describe it"));
        };

        let summaries = std::mem::take(&mut info.version_summaries);
        let reads: Vec<_> = summaries
            .into_iter()
            .map(|summary| self.read_version(name, summary).boxed())
            .collect();
        let found: Vec<_> = stream::iter(reads).buffered(READS_MAX).try_collect().await?;
        Ok(Some(Deployment {
            record: deployment_record(info),
            versions: found.into_iter().flatten().collect(),
        }))
    }

    /// Reads one version, and returns it with its build id. The version's status is taken from its summary, which was
    /// read together with the deployment's routing, and so agrees with it.
    async fn read_version(
        &self,
        deployment_name: &str,
        summary: WorkerDeploymentVersionSummary,
    ) -> Result<Option<(String, WorkerDeploymentVersionInfo)>> {
        let request = DescribeWorkerDeploymentVersionRequest {
            namespace: self.name(),
            deployment_version: summary.deployment_version.clone(),
            ..DescribeWorkerDeploymentVersionRequest::default()
        };
        let mut probe = request.clone();
        PROBE_ID.clone_into(&mut probe.deployment_version.get_or_insert_default().deployment_name);
        let entity = Entity::Deployment(deployment_name);
        let read = self.read_entity(entity, "DescribeWorkerDeploymentVersion", &request, &probe);
        let described: Option<DescribeWorkerDeploymentVersionResponse> = unless_missing(read.await)?;
        let Some(described) = described else { return Ok(None) };
        let queues: BTreeSet<(String, i32)> = described
            .version_task_queues
            .into_iter()
            .map(|queue| (queue.name, queue.r#type))
            .collect();
        for (name, _) in &queues {
            self.names.add_queue(name);
        }
        let info = described.worker_deployment_version_info.unwrap_or_default();
        let info = WorkerDeploymentVersionInfo {
            status: summary.status,
            create_time: info.create_time,
            routing_changed_time: info.routing_changed_time,
            current_since_time: summary.current_since_time,
            ramping_since_time: summary.ramping_since_time,
            first_activation_time: summary.first_activation_time,
            last_current_time: summary.last_current_time,
            last_deactivation_time: summary.last_deactivation_time,
            ramp_percentage: info.ramp_percentage,
            task_queue_infos: queues
                .into_iter()
                .map(|(name, r#type)| VersionTaskQueueInfo { name, r#type })
                .collect(),
            drainage_info: summary.drainage_info.filter(|drainage| drainage.status != 0),
            metadata: info.metadata,
            compute_config: info.compute_config,
            last_modifier_identity: info.last_modifier_identity,
            ..WorkerDeploymentVersionInfo::default()
        };
        Ok(Some((summary.deployment_version.unwrap_or_default().build_id, info)))
    }

    /// Returns the queues of all types with these names, and a blocker for each name whose queues cannot be read.
    async fn read_queues(&self, names: &BTreeSet<String>) -> Result<(Vec<Queue>, Vec<SourceFinding>)> {
        let reads: Vec<_> = names.iter().map(|name| self.read_queues_named(name).boxed()).collect();
        let mut outcomes = stream::iter(reads).buffered(READS_MAX);
        let mut queues = Vec::new();
        let mut unreadable = Vec::new();
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Err(Error::Refused(blocker)) => unreadable.push(blocker),
                outcome => queues.extend(outcome?),
            }
        }
        Ok((queues, unreadable))
    }

    async fn read_queues_named(&self, name: &str) -> Result<Vec<Queue>> {
        let mut kinds = vec![TaskQueueType::Workflow, TaskQueueType::Activity];
        if self.has(Ability::QueueConfig) {
            kinds.push(TaskQueueType::Nexus);
        }

        let mut queues = Vec::new();
        for kind in kinds {
            queues.push(self.read_queue(name, kind).await?);
        }
        Ok(queues)
    }

    async fn read_queue(&self, name: &str, kind: TaskQueueType) -> Result<Queue> {
        let mut described = unless_invalid(self.describe_queue(name, kind).await)?;
        // That call described only the root partition. The other partitions forward one idle poll at a time to the
        // root, so they need to be read only if the root has pollers.
        if !described.pollers.is_empty() {
            for partition in unless_invalid(self.other_partitions(name, kind).await)? {
                described
                    .pollers
                    .extend(unless_invalid(self.describe_queue(&partition, kind).await)?.pollers);
            }
        }
        // Our `TaskKind` has the same numbers as Temporal's `TaskQueueType`.
        let key = QueueKey {
            namespace_id: self.namespace_id().to_owned(),
            name: name.to_owned(),
            kind: kind.into(),
        };
        let mut config = described.config.unwrap_or_default();
        Ok(Queue {
            key,
            is_locked: undo_lock(&mut config),
            config,
            pollers: described.pollers,
        })
    }

    async fn other_partitions(&self, name: &str, kind: TaskQueueType) -> Result<Vec<String>> {
        let [request, probe] = [name, PROBE_ID].map(|name| ListTaskQueuePartitionsRequest {
            namespace: self.name(),
            task_queue: Some(TaskQueue {
                name: name.to_owned(),
                ..TaskQueue::default()
            }),
        });
        let read = self.read_entity(Entity::Queue(name), "ListTaskQueuePartitions", &request, &probe);
        let listed: ListTaskQueuePartitionsResponse = read.await?;
        let is_activity = kind == TaskQueueType::Activity;
        let partitions = if is_activity {
            listed.activity_task_queue_partitions
        } else {
            listed.workflow_task_queue_partitions
        };
        Ok(partitions
            .into_iter()
            .map(|partition| partition.key)
            .filter(|key| key != name)
            .collect())
    }

    pub(super) async fn describe_queue(&self, name: &str, kind: TaskQueueType) -> Result<DescribeTaskQueueResponse> {
        let [request, probe] = [name, PROBE_ID].map(|name| DescribeTaskQueueRequest {
            namespace: self.name(),
            task_queue: Some(TaskQueue {
                name: name.to_owned(),
                ..TaskQueue::default()
            }),
            task_queue_type: kind.into(),
            report_config: true,
            ..DescribeTaskQueueRequest::default()
        });
        self.read_entity(Entity::Queue(name), "DescribeTaskQueue", &request, &probe)
            .await
    }
}

/// Treats a name or a feature that Temporal rejects as missing. The name may come from any call that a client made
/// through this cluster, so it need not be valid.
pub(super) fn unless_invalid<T: Default>(outcome: Result<T>) -> Result<T> {
    match outcome {
        Err(Error::Call(status))
            if matches!(status.code(), Code::InvalidArgument | Code::Unimplemented) || is_disabled(&status) =>
        {
            Ok(T::default())
        }
        outcome => outcome,
    }
}

#[expect(deprecated, reason = "our rows do not keep the deprecated names")]
fn deployment_record(info: WorkerDeploymentInfo) -> record::Deployment {
    let mut routing = info.routing_config.unwrap_or_default();
    routing.current_version.clear();
    routing.ramping_version.clear();
    record::Deployment {
        name: info.name,
        create_time: info.create_time,
        // The revision counts as propagated, because the cutover makes every shard catch up with the metadata.
        propagated_revision: routing.revision_number,
        routing: Some(routing),
        last_modifier_identity: info.last_modifier_identity,
        manager_identity: info.manager_identity,
        created_by_poll: true,
        ..record::Deployment::default()
    }
}

/// Returns the metadata changes that make the deployment `ours` equal to `theirs`. `None` means that it does not exist
/// on that side. A deployment is written before its versions, and deleted after them.
pub fn deployment_changes(
    namespace_id: &str,
    name: &str,
    ours: Option<&DeploymentEntry>,
    theirs: Option<&Deployment>,
) -> Vec<meta_call::Kind> {
    let change = |build_id: &str, imported: Imported| {
        meta_call::Kind::Deployment(Box::new(DeploymentChange {
            namespace_id: namespace_id.to_owned(),
            deployment_name: name.to_owned(),
            build_id: build_id.to_owned(),
            kind: Some(deployment_change::Kind::Import(Box::new(imported))),
            ..DeploymentChange::default()
        }))
    };
    let mut changes = Vec::new();
    if let Some(theirs) = theirs {
        let known = ours.map(|entry| record::Deployment {
            conflict_token: 0,
            ..entry.record.clone()
        });
        if known.as_ref() != Some(&theirs.record) {
            changes.push(change(
                "",
                Imported {
                    deployment: Some(theirs.record.clone()),
                    version: None,
                },
            ));
        }
        for (build_id, info) in &theirs.versions {
            if ours
                .and_then(|entry| entry.version(build_id))
                .is_none_or(|known| known.info != *info)
            {
                changes.push(change(
                    build_id,
                    Imported {
                        deployment: None,
                        version: Some(info.clone()),
                    },
                ));
            }
        }
    }
    for known in ours.into_iter().flat_map(DeploymentEntry::versions) {
        // An empty `Imported` deletes the version. With an empty build id, as below, it deletes the deployment.
        if theirs.is_none_or(|theirs| !theirs.versions.contains_key(&known.version.build_id)) {
            changes.push(change(&known.version.build_id, Imported::default()));
        }
    }
    if theirs.is_none() {
        changes.push(change("", Imported::default()));
    }
    changes
}

/// Returns the metadata change that makes the queue configuration `ours` equal to `theirs`, if they differ.
pub fn queue_change(queue: QueueKey, ours: &TaskQueueConfig, theirs: TaskQueueConfig) -> Option<meta_call::Kind> {
    let limit = |config: Option<&RateLimitConfig>| -> Option<RateLimit> { config?.rate_limit };
    let update = |ours: Option<&RateLimitConfig>, theirs: Option<RateLimitConfig>| {
        let rate_limit = limit(theirs.as_ref());
        let reason = theirs.and_then(|config| config.metadata).unwrap_or_default().reason;
        (limit(ours) != rate_limit).then_some(RateLimitUpdate { rate_limit, reason })
    };
    let known = &ours.fairness_weight_overrides;
    let mut weights = theirs.fairness_weight_overrides;
    let removed = known
        .keys()
        .filter(|key| !weights.contains_key(*key))
        .cloned()
        .collect();
    weights.retain(|key, weight| known.get(key) != Some(&*weight));
    let request = UpdateTaskQueueConfigRequest {
        update_queue_rate_limit: update(ours.queue_rate_limit.as_ref(), theirs.queue_rate_limit),
        update_fairness_key_rate_limit_default: update(
            ours.fairness_keys_rate_limit_default.as_ref(),
            theirs.fairness_keys_rate_limit_default,
        ),
        set_fairness_weight_overrides: weights,
        unset_fairness_weight_overrides: removed,
        ..UpdateTaskQueueConfigRequest::default()
    };
    (request != UpdateTaskQueueConfigRequest::default()).then(|| {
        let update = UpdateQueueConfig {
            queue: Some(queue),
            request: Some(request),
            overrides_max: None,
        };
        meta_call::Kind::UpdateQueueConfig(update)
    })
}
