//! Reactivates the worker deployment version that a versioning override names. The handlers that accept an override
//! call this after they have changed the workflow.
//!
//! # Contract
//! The state machine validates overrides. If one pins a workflow to a drained or inactive version, and reactivation is
//! enabled, the version's status is set back to draining before the call returns. The workflow has changed by then, so
//! a failure is only logged.

use std::time::Duration;

use bristlecone_engine::metadata::deployments::VersionEntry;
use bristlecone_machine::versioning;
use bristlecone_proto::node::deployment_change::{Kind, Reactivate};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::workflow::v1::VersioningOverride;
use tokio::time::{Instant, timeout_at};

use super::version_change;
use crate::frontend::{Frontend, Result, errors};

/// How long a call waits for the reactivation. It is long enough for an election in the meta group.
const REACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);

impl Frontend {
    /// Returns the version to reactivate once a request with this override has succeeded.
    pub(in crate::frontend) fn version_to_reactivate(
        &self,
        namespace: &record::Namespace,
        requested: Option<&VersioningOverride>,
    ) -> Option<WorkerDeploymentVersion> {
        let version = versioning::of_override(requested?)?;
        if !self.settings_of(&namespace.name).deployments.reactivation {
            return None;
        }
        Some(version)
    }

    /// Makes a version drain again if it is drained or inactive.
    pub(in crate::frontend) async fn reactivate(
        &self,
        namespace: &record::Namespace,
        version: Option<WorkerDeploymentVersion>,
    ) {
        let Some(version) = version.filter(|version| self.can_reactivate(namespace, version)) else {
            return;
        };
        let deadline = Instant::now() + REACTIVATION_TIMEOUT;
        // Box the change. It rarely runs, but would otherwise enlarge the future of every start.
        let outcome = Box::pin(timeout_at(
            deadline,
            self.commit_reactivation(namespace, &version, deadline),
        ))
        .await;
        if let Err(rejection) = outcome.unwrap_or_else(|_| Err(errors::deadline_exceeded())) {
            tracing::warn!(
                namespace = namespace.name,
                deployment = version.deployment_name,
                build_id = version.build_id,
                reason = rejection.message,
                "failed to reactivate a deployment version; it may be reported as drained although it has workflows"
            );
        }
    }

    async fn commit_reactivation(
        &self,
        namespace: &record::Namespace,
        version: &WorkerDeploymentVersion,
        deadline: Instant,
    ) -> Result<()> {
        let _turn = self
            .change_locks()
            .enter(&namespace.id, (&version.deployment_name, &version.build_id))
            .await;
        if self.can_reactivate(namespace, version) {
            let change = version_change(version.clone(), String::new(), Kind::Reactivate(Reactivate {}));
            self.change_deployment(namespace, change, deadline).await?;
        }
        Ok(())
    }

    fn can_reactivate(&self, namespace: &record::Namespace, version: &WorkerDeploymentVersion) -> bool {
        self.meta()
            .deployment_version(&namespace.id, version)
            .is_some_and(VersionEntry::can_reactivate)
    }
}
