//! Copies an exported namespace's settings to Temporal, along with its worker deployments and the limits of its task
//! queues.
//!
//! The export job calls this. *Routing* is what decides where and how fast tasks are dispatched: workflow rules, worker
//! deployments and task queue settings. It is copied while the namespace is held.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_engine::metadata::deployments::{DeploymentEntry, NamespaceDeployments};
use bristlecone_machine::retention;
use bristlecone_proto::Message;
use bristlecone_proto::Required;
use bristlecone_proto::grpc::is_transient;
use bristlecone_proto::migration::Phase;
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueType;
use bristlecone_proto::temporal::api::enums::v1::WorkerDeploymentVersionStatus::{Current, Draining, Ramping};
use bristlecone_proto::temporal::api::namespace::v1::{
    BadBinaries, BadBinaryInfo, NamespaceConfig, UpdateNamespaceInfo,
};
use bristlecone_proto::temporal::api::operatorservice::v1 as operator;
use bristlecone_proto::temporal::api::taskqueue::v1::{RateLimitConfig, TaskQueue};
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bristlecone_proto::temporal::api::workflowservice::v1::set_worker_deployment_manager_request::NewManagerIdentity;
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::RateLimitUpdate;
use bristlecone_proto::time::{duration, duration_nanos};
use tokio::time::sleep;

use super::target::STAGE_KEY;
use super::{Error, Export, Result};
use crate::temporal::OPERATOR_SERVICE;
use crate::temporal::errors::is_duplicate_rule;

/// The `identity` that the export's requests give to Temporal.
pub(super) const IDENTITY: &str = "bristlecone";
/// Temporal's shortest retention, in nanoseconds.
const RETENTION_MIN: i64 = 3_600_000_000_000;
/// The task queue on which Temporal's worker service runs a namespace's schedules and worker deployments.
const SYSTEM_QUEUE: &str = "temporal-sys-per-ns-tq";
/// How long to wait after a change of the namespace. By default, Temporal's services reload namespaces every two
/// seconds.
const RELOAD_TIME: Duration = Duration::from_secs(3);

/// Returns the namespace's longest retention, because Temporal has a single retention for all closed runs, while this
/// cluster can have one for each close status.
pub(super) fn retention(namespace: &Namespace) -> prost_types::Duration {
    let own = duration_nanos(namespace.retention.as_ref()).max(RETENTION_MIN);
    duration(retention::of_data(&namespace.data).into_values().fold(own, i64::max))
}

impl Export<'_> {
    /// Copies the settings in the namespace's record, unless Temporal already has them.
    pub(super) async fn copy_settings(&self) -> Result<()> {
        let mut namespace = self.namespace()?;
        let is_live = namespace
            .migration
            .take()
            .is_some_and(|migration| migration.phase() == Phase::ExportCopying);
        if self.state.lock().copied_settings.as_ref() == Some(&namespace) {
            return Ok(());
        }
        self.target.refresh_namespace_cache(&self.rename.to_id).await?;
        self.update_namespace(&namespace)
            .await
            .map_err(|error| error.about("the namespace's settings"))?;
        self.add_search_attributes(&namespace)
            .await
            .map_err(|error| error.about("the search attributes"))?;
        if is_live {
            // Only the frontend's cache can be checked, so give Temporal's other services time to reload the namespace.
            sleep(RELOAD_TIME).await;
        }
        self.retry(|| self.check_search_attributes(&namespace)).await?;
        self.state.lock().copied_settings = Some(namespace);
        Ok(())
    }

    /// Copies workflow rules, the routing of worker deployments, and the settings of task queues.
    pub(super) async fn copy_routing(&self) -> Result<()> {
        let namespace = self.namespace()?;
        for (id, rule) in &namespace.workflow_rules {
            let rule = rule.rule.clone().required("WorkflowRule.rule")?;
            let request = api::CreateWorkflowRuleRequest {
                namespace: self.target.name(),
                spec: rule.spec,
                identity: rule.created_by_identity,
                description: rule.description,
                ..api::CreateWorkflowRuleRequest::default()
            };
            match self.target.workflow::<()>("CreateWorkflowRule", &request).await {
                Err(status) if is_duplicate_rule(&status) => {}
                created => created.map_err(|status| Error::from(status).about(&format!("workflow rule {id:?}")))?,
            }
        }
        let view = self.ctx.meta.view();
        for deployment in view
            .deployments(self.id)
            .into_iter()
            .flat_map(NamespaceDeployments::iter)
        {
            self.copy_deployment(deployment).await?;
        }
        for ((_, kind, queue), config) in view.queue_configs().iter().filter(|((id, _, _), _)| id == self.id) {
            let queue_type = match TaskKind::try_from(*kind) {
                Ok(TaskKind::Activity) => TaskQueueType::Activity,
                Ok(TaskKind::Nexus) => TaskQueueType::Nexus,
                _ => TaskQueueType::Workflow,
            };
            let request = api::UpdateTaskQueueConfigRequest {
                namespace: self.target.name(),
                identity: IDENTITY.into(),
                task_queue: queue.clone(),
                task_queue_type: queue_type.into(),
                update_queue_rate_limit: rate_update(config.queue_rate_limit.as_ref()),
                update_fairness_key_rate_limit_default: rate_update(config.fairness_keys_rate_limit_default.as_ref()),
                set_fairness_weight_overrides: config.fairness_weight_overrides.clone(),
                ..api::UpdateTaskQueueConfigRequest::default()
            };
            self.change(&format!("task queue {queue:?}"), "UpdateTaskQueueConfig", &request)
                .await?;
        }
        let limits = view
            .concurrency_limits()
            .iter()
            .filter(|(id, _, _)| *id == self.id)
            .count();
        self.note("concurrency and workflow limits", "do not apply in Temporal", limits);
        let archives = [&namespace.history_archival_uri, &namespace.visibility_archival_uri];
        let message = "stay where they are, and Temporal cannot read them; use `bristlecone archive export`";
        self.note(
            "archives",
            message,
            usize::from(archives.iter().any(|uri| !uri.is_empty())),
        );
        Ok(())
    }

    /// Checks that Temporal's worker service has found the namespace. Until then, creating a schedule would hang.
    pub(super) async fn check_system_worker(&self) -> Result<()> {
        let request = api::DescribeTaskQueueRequest {
            namespace: self.target.name(),
            task_queue: Some(TaskQueue {
                name: SYSTEM_QUEUE.into(),
                ..TaskQueue::default()
            }),
            task_queue_type: TaskQueueType::Workflow.into(),
            ..api::DescribeTaskQueueRequest::default()
        };
        match self
            .target
            .workflow::<api::DescribeTaskQueueResponse>("DescribeTaskQueue", &request)
            .await
        {
            Ok(queue) if queue.pollers.is_empty() => Err(Error::Transient(
                "Temporal's worker service does not serve the namespace yet".into(),
            )),
            Err(status) if is_transient(&status) => Err(status.into()),
            _ => Ok(()),
        }
    }

    /// Copies the versions that are current, ramping or draining. Temporal registers the other versions when their
    /// workers poll.
    async fn copy_deployment(&self, deployment: &DeploymentEntry) -> Result<()> {
        let name = &deployment.record.name;
        let manager = &deployment.record.manager_identity;
        let subject = format!("worker deployment {name:?}");
        let routing = deployment.record.routing.clone();
        let routing = routing.unwrap_or_default();
        // If an earlier attempt has set the manager, Temporal accepts changes only from that identity.
        let identity = if manager.is_empty() { IDENTITY } else { manager };
        let (in_use, idle): (Vec<_>, Vec<_>) = deployment
            .versions()
            .partition(|entry| matches!(entry.info.status(), Current | Ramping | Draining));
        // Temporal shows a version as draining only if it has been current. So make each draining version current in
        // turn, and the real current version last. Otherwise it would seem safe to stop their workers.
        let draining = in_use.iter().filter(|entry| entry.info.status() == Draining);
        let mut current_in_turn: Vec<String> = draining.map(|entry| entry.version.build_id.clone()).collect();
        if routing.current_deployment_version.is_some() || !current_in_turn.is_empty() {
            current_in_turn.push(routing.current_deployment_version.unwrap_or_default().build_id);
        }
        let is_ramping = routing.ramping_deployment_version.is_some() || routing.ramping_version_percentage > 0.0;
        let exists = is_ramping || !current_in_turn.is_empty();
        for build_id in current_in_turn {
            let request = api::SetWorkerDeploymentCurrentVersionRequest {
                namespace: self.target.name(),
                deployment_name: name.clone(),
                build_id,
                identity: identity.into(),
                ignore_missing_task_queues: true,
                allow_no_pollers: true,
                ..Default::default()
            };
            self.change(&subject, "SetWorkerDeploymentCurrentVersion", &request)
                .await?;
        }
        if is_ramping {
            let request = api::SetWorkerDeploymentRampingVersionRequest {
                namespace: self.target.name(),
                deployment_name: name.clone(),
                build_id: routing.ramping_deployment_version.unwrap_or_default().build_id,
                percentage: routing.ramping_version_percentage,
                identity: identity.into(),
                ignore_missing_task_queues: true,
                allow_no_pollers: true,
                ..Default::default()
            };
            self.change(&subject, "SetWorkerDeploymentRampingVersion", &request)
                .await?;
        }
        for version in in_use {
            let Some(metadata) = version
                .info
                .metadata
                .clone()
                .filter(|metadata| !metadata.entries.is_empty())
            else {
                continue;
            };
            let request = api::UpdateWorkerDeploymentVersionMetadataRequest {
                namespace: self.target.name(),
                deployment_version: Some(version.version.clone()),
                upsert_entries: metadata.entries,
                identity: identity.into(),
                ..Default::default()
            };
            self.change(&subject, "UpdateWorkerDeploymentVersionMetadata", &request)
                .await?;
        }
        if exists && !manager.is_empty() {
            let request = api::SetWorkerDeploymentManagerRequest {
                namespace: self.target.name(),
                deployment_name: name.clone(),
                new_manager_identity: Some(NewManagerIdentity::ManagerIdentity(manager.clone())),
                identity: identity.into(),
                ..Default::default()
            };
            self.change(&subject, "SetWorkerDeploymentManager", &request).await?;
        }
        let message = "are registered again when their workers poll, without their metadata";
        self.note("deployment versions that are inactive or drained", message, idle.len());
        Ok(())
    }

    /// Sends a change of routing until it is accepted. By default, Temporal accepts one change a second after the first
    /// ten.
    async fn change(&self, subject: &str, method: &str, request: &impl Message) -> Result<()> {
        self.retry(|| async {
            self.target
                .send(method, request)
                .await
                .map_err(|error| error.about(subject))
        })
        .await
    }

    async fn update_namespace(&self, namespace: &Namespace) -> Result<()> {
        let mut data = namespace.data.clone();
        data.remove(STAGE_KEY);
        let binaries = namespace.bad_binaries.iter().map(|(checksum, binary)| {
            let reason = binary.reason.clone();
            let operator = binary.operator.clone();
            (
                checksum.clone(),
                BadBinaryInfo {
                    reason,
                    operator,
                    create_time: binary.created,
                },
            )
        });
        let request = api::UpdateNamespaceRequest {
            namespace: self.target.name(),
            update_info: Some(UpdateNamespaceInfo {
                description: namespace.description.clone(),
                owner_email: namespace.owner_email.clone(),
                data,
                ..UpdateNamespaceInfo::default()
            }),
            config: Some(NamespaceConfig {
                workflow_execution_retention_ttl: Some(retention(namespace)),
                bad_binaries: Some(BadBinaries {
                    binaries: binaries.collect(),
                }),
                ..NamespaceConfig::default()
            }),
            ..api::UpdateNamespaceRequest::default()
        };
        self.target.send("UpdateNamespace", &request).await
    }

    async fn add_search_attributes(&self, namespace: &Namespace) -> Result<()> {
        let request = operator::ListSearchAttributesRequest {
            namespace: self.target.name(),
        };
        let known: operator::ListSearchAttributesResponse = self
            .target
            .call(OPERATOR_SERVICE, "ListSearchAttributes", &request)
            .await?;
        let mut missing = BTreeMap::new();
        for (name, kind) in &namespace.search_attributes {
            match known.custom_attributes.get(name) {
                Some(theirs) if theirs == kind => {}
                Some(_) => {
                    return Err(Error::Permanent(format!(
                        "{name} has another type in Temporal; remove it there, and export again"
                    )));
                }
                None => missing.extend([(name.clone(), *kind)]),
            }
        }
        if !missing.is_empty() {
            let add = operator::AddSearchAttributesRequest {
                search_attributes: missing,
                namespace: self.target.name(),
            };
            self.target
                .call::<()>(OPERATOR_SERVICE, "AddSearchAttributes", &add)
                .await?;
        }
        Ok(())
    }

    /// Checks that the frontend's caches have the search attributes. With Elasticsearch, that can take a minute.
    async fn check_search_attributes(&self, namespace: &Namespace) -> Result<()> {
        let tests: Vec<String> = namespace
            .search_attributes
            .keys()
            .map(|name| format!("`{name}` IS NULL"))
            .collect();
        if tests.is_empty() {
            return Ok(());
        }
        let count = api::CountWorkflowExecutionsRequest {
            namespace: self.target.name(),
            query: tests.join(" AND "),
        };
        match self.target.workflow::<()>("CountWorkflowExecutions", &count).await {
            Err(status) if status.code() == tonic::Code::InvalidArgument => Err(Error::Transient(format!(
                "Temporal has not loaded the search attributes yet: {}",
                status.message()
            ))),
            counted => Ok(counted?),
        }
    }
}

fn rate_update(config: Option<&RateLimitConfig>) -> Option<RateLimitUpdate> {
    let config = config.filter(|config| config.rate_limit.is_some())?;
    let reason = config
        .metadata
        .as_ref()
        .map_or_default(|metadata| metadata.reason.clone());
    Some(RateLimitUpdate {
        rate_limit: config.rate_limit,
        reason,
    })
}
