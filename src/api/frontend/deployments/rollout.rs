//! Changes a deployment's routing, and propagates it to the shards.
//!
//! # Contract
//! A shard's leader routes tasks by its own copy of the metadata, which may lag. After a change, every shard is
//! therefore fenced: it commits to use metadata that includes the change (see `shard::freshness`). Only then is the
//! revision recorded as propagated. The caller waits for that, for a limited time. If a shard is unavailable, the
//! deployment's update state stays in progress, and the meta group's leader finishes the propagation.

use std::time::Duration;

use bristlecone_engine::metadata::deployments;
use bristlecone_machine::versioning;
use bristlecone_proto::node::DeploymentChange;
use bristlecone_proto::node::deployment_change::{ConfirmRouting, Kind, Route};
use bristlecone_proto::record;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::deployment::v1::{RoutingConfig, WorkerDeploymentVersion};
use bristlecone_runtime::planted;
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::{deployment_change, describe, version_change};
use crate::frontend::{Call, Frontend, Result, errors};

/// How long a call waits for the propagation, measured from the call's arrival. It is long enough for an election.
const PROPAGATION_WAIT: Duration = Duration::from_secs(5);

/// The fields that the requests for the current and the ramping version share.
pub(in crate::frontend) struct RoutingRequest {
    /// An empty build id stands for unversioned workers.
    pub target: WorkerDeploymentVersion,
    /// The percentage of a ramp, or `None` to set the current version.
    pub ramp: Option<f32>,
    pub identity: String,
    pub conflict_token: Bytes,
    pub ignore_missing_task_queues: bool,
    pub allow_no_pollers: bool,
}

impl Frontend {
    /// Sets the current or the ramping version. Returns the previous routing and the new conflict token.
    pub(in crate::frontend) async fn set_routing(
        &self,
        call: &Call,
        namespace: &record::Namespace,
        request: RoutingRequest,
    ) -> Result<(RoutingConfig, Bytes)> {
        let RoutingRequest {
            target,
            ramp,
            identity,
            conflict_token,
            allow_no_pollers,
            ..
        } = request;
        let deadline = call.work_deadline();
        let is_versioned = !target.build_id.is_empty();
        self.check_deployment_name(&target.deployment_name)?;
        if is_versioned && allow_no_pollers {
            self.check_version(&target)?;
        }
        let mut route = Route {
            percentage: ramp.unwrap_or_default(),
            allow_no_pollers,
            queue_check: None,
        };
        if is_versioned && !request.ignore_missing_task_queues {
            route.queue_check = Some(self.check_missing_queues(&namespace.id, &target, deadline).await?);
        }
        let kind = if ramp.is_some() {
            Kind::SetRamping(route)
        } else {
            Kind::SetCurrent(route)
        };
        let change = DeploymentChange {
            conflict_token,
            ..version_change(target, identity, kind)
        };
        let changed = self.change_deployment(namespace, change, deadline).await?;
        let after = changed.after.ok_or_else(errors::incomplete_metadata_reply)?;
        let previous = describe::routing(changed.before.as_ref());
        let routing = describe::routing(Some(&after));
        if routing.revision_number != previous.revision_number {
            log_change(namespace, &after, &routing);
        }
        let until = call.wait_until(PROPAGATION_WAIT);
        // The change has been made, so do not fail the call if its propagation fails. That only shows in the
        // deployment's update state.
        drop(timeout_at(until, self.propagate_routing(namespace, &after, until)).await);
        Ok((previous, deployments::conflict_token(&after)))
    }

    /// Makes every shard use a deployment's routing, or a later one, and records that. Idempotent.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard or the meta group cannot be reached.
    pub(crate) async fn propagate_routing(
        &self,
        namespace: &record::Namespace,
        deployment: &record::Deployment,
        deadline: Instant,
    ) -> Result<()> {
        if deployments::is_propagated(deployment) {
            return Ok(());
        }
        if !planted!(RoutingNotFenced) {
            self.namespace_data().fence_shards(&namespace.id, deadline).await?;
        }
        let revision = deployment.routing.as_ref().map_or(0, |routing| routing.revision_number);
        let confirm = Kind::ConfirmRouting(ConfirmRouting {
            revision,
            create_time: deployment.create_time,
        });
        let change = deployment_change(deployment.name.clone(), String::new(), confirm);
        self.change_deployment(namespace, change, deadline).await.map(drop)
    }
}

/// Returns the version that a routing request names. The deprecated version string takes precedence over the build id.
pub(in crate::frontend) fn routing_target(
    deployment_name: String,
    legacy: &str,
    build_id: String,
) -> Result<WorkerDeploymentVersion> {
    if legacy.is_empty() {
        return Ok(WorkerDeploymentVersion {
            deployment_name,
            build_id,
        });
    }
    let problem = match legacy.split_once(['.', ':']) {
        None if legacy == versioning::UNVERSIONED => {
            return Ok(WorkerDeploymentVersion {
                deployment_name,
                build_id: String::new(),
            });
        }
        None => format!(": expected delimiter ':' or '.' not found in version string {legacy}"),
        Some(("", _)) => format!(": deployment name is empty in version string {legacy}"),
        Some((_, "")) => format!(": build id is empty in version string {legacy}"),
        Some((name, _)) if name != deployment_name => {
            format!(" '{legacy}' does not match deployment name '{deployment_name}'")
        }
        Some((_, build_id)) => {
            return Ok(WorkerDeploymentVersion {
                deployment_name,
                build_id: build_id.to_owned(),
            });
        }
    };
    Err(invalid_argument(format!("invalid version string{problem}")))
}

fn log_change(namespace: &record::Namespace, deployment: &record::Deployment, routing: &RoutingConfig) {
    metrics::counter!("worker_deployment_routing_changes").increment(1);
    tracing::info!(
        namespace = namespace.name,
        deployment = deployment.name,
        current = routing
            .current_deployment_version
            .as_ref()
            .map(|version| version.build_id.as_str()),
        ramping = routing
            .ramping_deployment_version
            .as_ref()
            .map(|version| version.build_id.as_str()),
        percentage = routing.ramping_version_percentage,
        revision = routing.revision_number,
        identity = deployment.last_modifier_identity,
        "changed the routing of a worker deployment"
    );
}
