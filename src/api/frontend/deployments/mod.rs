//! Shared code for the worker deployment RPCs, for registering versioned pollers, and for versioning overrides.
//!
//! # Contract
//! Every change goes through `Frontend::change_deployment`, and the meta group's leader decides it; see
//! [`bristlecone_engine::metadata::deployments`]. This module adds what only brokers and shards know.

pub(super) mod describe;
pub mod job;
mod overrides;
mod queues;
mod registration;
mod rollout;

use std::sync::Arc;

use bristlecone_engine::metadata::NamespaceEntry;
use bristlecone_machine::{validate, versioning};
use bristlecone_proto::node::deployment_change::{Kind, Limits};
use bristlecone_proto::node::{DeploymentChange, DeploymentChanged, meta_call};
use bristlecone_proto::record;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use tokio::time::Instant;

use super::{Frontend, Result, check, errors};
pub(super) use registration::ChangeLocks;
pub(super) use rollout::{RoutingRequest, routing_target};

impl Frontend {
    /// Commits a change to a deployment, under the namespace's limits.
    ///
    /// # Errors
    /// The meta group's rejection, or `UNAVAILABLE` if it or a broker cannot be reached.
    pub(crate) async fn change_deployment(
        &self,
        namespace: &record::Namespace,
        change: DeploymentChange,
        deadline: Instant,
    ) -> Result<DeploymentChanged> {
        let change = self.prepare_change(namespace, change, deadline).await?;
        self.commit_change(change, deadline).await
    }

    /// Resolves a namespace that has worker deployments enabled, and admits the call to it.
    pub(super) fn deployment_namespace(&self, name: &str) -> Result<Arc<NamespaceEntry>> {
        let namespace = self.namespace(name)?;
        self.check_deployments(name).map(|()| namespace)
    }

    /// Validates a deployment's name.
    pub(super) fn check_deployment_name(&self, name: &str) -> Result<()> {
        validate::deployment::deployment_name(name, &self.settings().core).map_err(invalid_argument)
    }

    /// Validates a version's deployment name and build id.
    pub(super) fn check_version(&self, version: &WorkerDeploymentVersion) -> Result<()> {
        validate::deployment::version_names(&version.deployment_name, &version.build_id, &self.settings().core)
            .map_err(invalid_argument)
    }

    /// Returns `request_id`, or a new one if it is empty.
    pub(super) fn request_id_or_new(&self, request_id: String) -> Result<String> {
        self.check_request_id(&request_id)?;
        Ok(if request_id.is_empty() {
            self.new_id()
        } else {
            request_id
        })
    }

    /// Fills in a change's namespace, the configured limits, and the version that the change may delete.
    async fn prepare_change(
        &self,
        namespace: &record::Namespace,
        mut change: DeploymentChange,
        deadline: Instant,
    ) -> Result<DeploymentChange> {
        let settings = self.settings_of(&namespace.name);
        check::identity(&change.identity, &settings.core)?;
        if let Some(Kind::SetManager(manager)) = &change.kind {
            validate::length(manager, "ManagerIdentity", &settings.core).map_err(invalid_argument)?;
        }
        let settings = settings.deployments;
        change.namespace_id.clone_from(&namespace.id);
        change.limits = Some(Limits {
            deployments_max: settings.deployments_max,
            versions_max: settings.versions_max,
            queues_per_version_max: settings.queues_per_version_max,
            versions_per_queue_max: settings.versions_per_queue_max,
        });
        change.unpolled_build_ids = Vec::from_iter(self.version_to_delete(&change, deadline).await?);
        Ok(change)
    }

    async fn commit_change(&self, change: DeploymentChange, deadline: Instant) -> Result<DeploymentChanged> {
        let reply = self
            .metadata()
            .call(meta_call::Kind::Deployment(Box::new(change)), deadline)
            .await?;
        reply
            .deployment
            .map(|changed| *changed)
            .ok_or_else(errors::incomplete_metadata_reply)
    }
}

/// Returns a change to a deployment as a whole.
pub(crate) fn deployment_change(deployment_name: String, identity: String, kind: Kind) -> DeploymentChange {
    DeploymentChange {
        deployment_name,
        identity,
        kind: Some(kind),
        ..DeploymentChange::default()
    }
}

/// Returns a change to one version.
pub(crate) fn version_change(version: WorkerDeploymentVersion, identity: String, kind: Kind) -> DeploymentChange {
    DeploymentChange {
        build_id: version.build_id,
        ..deployment_change(version.deployment_name, identity, kind)
    }
}

/// Returns the version of a request that has no deprecated version string.
pub(super) fn required_version(version: Option<WorkerDeploymentVersion>) -> Result<WorkerDeploymentVersion> {
    let version = version.unwrap_or_default();
    if version.deployment_name.is_empty() {
        return Err(invalid_argument("deployment name cannot be empty"));
    }
    if version.build_id.is_empty() {
        return Err(invalid_argument("build ID cannot be empty"));
    }
    Ok(version)
}

/// Parses a deprecated version string.
pub(super) fn parse_version(text: &str) -> Result<WorkerDeploymentVersion> {
    versioning::parse_legacy(text).ok_or_else(|| {
        invalid_argument(format!(
            "invalid version string {text:?}, expected format is \"<deployment_name>.<build_id>\""
        ))
    })
}
