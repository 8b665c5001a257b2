//! Copies a namespace's settings, and the routing and limits of its task queues.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_engine::metadata::MetaView;
use bristlecone_machine::retention;
use bristlecone_machine::time::{duration, duration_nanos};
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueType;
use bristlecone_proto::temporal::api::namespace::v1::{
    BadBinaries, BadBinaryInfo, NamespaceConfig, UpdateNamespaceInfo,
};
use bristlecone_proto::temporal::api::operatorservice::v1 as operator;
use bristlecone_proto::temporal::api::taskqueue::v1::RateLimitConfig;
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::RateLimitUpdate;
use tokio::time::sleep;

use super::target::STAGE_KEY;
use super::{Error, Export, Result};
use crate::temporal::OPERATOR_SERVICE;

/// The identity in requests.
pub(super) const IDENTITY: &str = "bristlecone";
/// Temporal's shortest retention, in nanoseconds.
const RETENTION_MIN: i64 = 3_600_000_000_000;
/// Temporal's services reload namespaces every two seconds.
const RELOAD_TIME: Duration = Duration::from_secs(3);

/// A request that sets part of a namespace's routing.
#[derive(Debug)]
pub enum RoutingChange {
    /// Sets a worker deployment's current version.
    Current(api::SetWorkerDeploymentCurrentVersionRequest),
    /// Sets a worker deployment's ramping version.
    Ramping(api::SetWorkerDeploymentRampingVersionRequest),
    /// Sets a task queue's rate limits and fairness weights.
    Queue(api::UpdateTaskQueueConfigRequest),
}

/// Returns the requests that give the namespace named `to` the routing of the one with the id `from`, each with its
/// subject. The other versions of a deployment come back when their workers poll.
pub fn routing_changes(view: &MetaView, from: &str, to: &str) -> Vec<(String, RoutingChange)> {
    let mut changes = Vec::new();
    for deployment in view.deployments(from).into_iter().flat_map(|all| all.iter()) {
        let (name, routing) = (&deployment.record.name, deployment.record.routing.clone().unwrap_or_default());
        let subject = || format!("worker deployment {name:?}");
        if let Some(current) = routing.current_deployment_version {
            let request = api::SetWorkerDeploymentCurrentVersionRequest {
                namespace: to.to_owned(),
                deployment_name: name.clone(),
                build_id: current.build_id,
                identity: IDENTITY.into(),
                ignore_missing_task_queues: true,
                allow_no_pollers: true,
                ..Default::default()
            };
            changes.push((subject(), RoutingChange::Current(request)));
        }
        if routing.ramping_deployment_version.is_some() || routing.ramping_version_percentage > 0.0 {
            let request = api::SetWorkerDeploymentRampingVersionRequest {
                namespace: to.to_owned(),
                deployment_name: name.clone(),
                build_id: routing.ramping_deployment_version.unwrap_or_default().build_id,
                percentage: routing.ramping_version_percentage,
                identity: IDENTITY.into(),
                ignore_missing_task_queues: true,
                allow_no_pollers: true,
                ..Default::default()
            };
            changes.push((subject(), RoutingChange::Ramping(request)));
        }
    }
    for ((_, kind, queue), config) in view.queue_configs().iter().filter(|((id, _, _), _)| id == from) {
        let queue_type = match TaskKind::try_from(*kind) {
            Ok(TaskKind::Activity) => TaskQueueType::Activity,
            Ok(TaskKind::Nexus) => TaskQueueType::Nexus,
            _ => TaskQueueType::Workflow,
        };
        let request = api::UpdateTaskQueueConfigRequest {
            namespace: to.to_owned(),
            identity: IDENTITY.into(),
            task_queue: queue.clone(),
            task_queue_type: queue_type.into(),
            update_queue_rate_limit: rate_update(config.queue_rate_limit.as_ref()),
            update_fairness_key_rate_limit_default: rate_update(config.fairness_keys_rate_limit_default.as_ref()),
            set_fairness_weight_overrides: config.fairness_weight_overrides.clone(),
            ..api::UpdateTaskQueueConfigRequest::default()
        };
        changes.push((format!("task queue {queue:?}"), RoutingChange::Queue(request)));
    }
    changes
}

/// Returns the retention for Temporal, which has one for all outcomes: the longest.
pub(super) fn retention(namespace: &Namespace) -> prost_types::Duration {
    let own = duration_nanos(namespace.retention.as_ref()).max(RETENTION_MIN);
    duration(retention::of_data(&namespace.data).into_values().fold(own, i64::max))
}

impl Export<'_> {
    /// Copies the settings in the namespace's record, unless Temporal already has them.
    pub(super) async fn copy_settings(&self) -> Result<()> {
        let namespace = Namespace { migration: None, ..self.namespace()? };
        if self.state.lock().copied_settings.as_ref() == Some(&namespace) {
            return Ok(());
        }
        self.update_namespace(&namespace).await.map_err(|error| error.about("the namespace's settings"))?;
        self.add_search_attributes(&namespace).await.map_err(|error| error.about("the search attributes"))?;
        // Until then, Temporal may not know the attributes, or take the name for that of a deleted namespace.
        sleep(RELOAD_TIME).await;
        self.state.lock().copied_settings = Some(namespace);
        Ok(())
    }

    /// Copies workflow rules, the routing of worker deployments, and the settings of task queues.
    pub(super) async fn copy_routing(&self) -> Result<()> {
        let namespace = self.namespace()?;
        for (id, rule) in &namespace.workflow_rules {
            let rule = rule.rule.clone().unwrap_or_default();
            let request = api::CreateWorkflowRuleRequest {
                namespace: self.target.name(),
                spec: rule.spec,
                identity: rule.created_by_identity,
                description: rule.description,
                ..api::CreateWorkflowRuleRequest::default()
            };
            match self.target.workflow::<()>("CreateWorkflowRule", &request).await {
                Err(status) if status.message().contains("already exists") => {}
                created => created.map_err(|status| Error::from(status).about(&format!("workflow rule {id:?}")))?,
            }
        }
        let view = self.job.meta.view();
        for (subject, change) in routing_changes(&view, self.id, &self.target.name()) {
            let sent = match change {
                RoutingChange::Current(it) => self.target.send("SetWorkerDeploymentCurrentVersion", &it).await,
                RoutingChange::Ramping(it) => self.target.send("SetWorkerDeploymentRampingVersion", &it).await,
                RoutingChange::Queue(it) => self.target.send("UpdateTaskQueueConfig", &it).await,
            };
            sent.map_err(|error| error.about(&subject))?;
        }
        let limits = view.concurrency_limits().iter().filter(|(id, _, _)| *id == self.id).count();
        self.note("concurrency and workflow limits", "do not apply in Temporal", limits);
        let archives = [&namespace.history_archival_uri, &namespace.visibility_archival_uri];
        let message = "stay where they are, and Temporal cannot read them; use `bristlecone archive export`";
        self.note("archives", message, usize::from(archives.iter().any(|uri| !uri.is_empty())));
        Ok(())
    }

    async fn update_namespace(&self, namespace: &Namespace) -> Result<()> {
        let mut data = namespace.data.clone();
        data.remove(STAGE_KEY);
        let binaries = namespace.bad_binaries.iter().map(|(checksum, it)| {
            let (reason, operator) = (it.reason.clone(), it.operator.clone());
            (checksum.clone(), BadBinaryInfo { reason, operator, create_time: it.created })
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
                bad_binaries: Some(BadBinaries { binaries: binaries.collect() }),
                ..NamespaceConfig::default()
            }),
            ..api::UpdateNamespaceRequest::default()
        };
        self.target.send("UpdateNamespace", &request).await
    }

    async fn add_search_attributes(&self, namespace: &Namespace) -> Result<()> {
        let request = operator::ListSearchAttributesRequest { namespace: self.target.name() };
        let known: operator::ListSearchAttributesResponse =
            self.target.call(OPERATOR_SERVICE, "ListSearchAttributes", &request).await?;
        let mut missing = BTreeMap::new();
        for (name, kind) in &namespace.search_attributes {
            match known.custom_attributes.get(name) {
                Some(theirs) if theirs == kind => {}
                Some(_) => return Err(Error::Fatal(format!("{name} has another type in Temporal; remove it there"))),
                None => missing.extend([(name.clone(), *kind)]),
            }
        }
        if !missing.is_empty() {
            let add =
                operator::AddSearchAttributesRequest { search_attributes: missing, namespace: self.target.name() };
            self.target.call::<()>(OPERATOR_SERVICE, "AddSearchAttributes", &add).await?;
        }
        Ok(())
    }
}

fn rate_update(config: Option<&RateLimitConfig>) -> Option<RateLimitUpdate> {
    let config = config.filter(|config| config.rate_limit.is_some())?;
    let reason = config.metadata.as_ref().map(|metadata| metadata.reason.clone()).unwrap_or_default();
    Some(RateLimitUpdate { rate_limit: config.rate_limit, reason })
}
