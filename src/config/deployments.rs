//! Settings for worker deployments.

use super::DistributedLimit;

/// The limits of worker deployments, and the pace at which their versions drain.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct DeploymentSettings {
    /// Whether polls register versions, and the deployment RPCs are served (`system.enableDeploymentVersions`).
    pub enabled: bool,
    /// Maximum deployments per namespace (`matching.maxDeployments`).
    pub deployments_max: u64,
    /// Maximum versions per deployment (`matching.maxVersionsInDeployment`).
    pub versions_max: u64,
    /// Maximum task queue names per version (`matching.maxTaskQueuesInDeploymentVersion`).
    pub queues_per_version_max: u64,
    /// Maximum versions per task queue (`matching.maxVersionsInTaskQueue`).
    pub versions_per_queue_max: u64,
    /// Milliseconds for which a version must have no open pinned workflows to be drained
    /// (`matching.wv.VersionDrainageStatusVisibilityGracePeriod`).
    pub drainage_grace_ms: i64,
    /// Milliseconds between the checks of a version that still has such workflows
    /// (`matching.wv.VersionDrainageStatusRefreshInterval`).
    pub drainage_refresh_ms: i64,
    /// Whether pinning a workflow to a drained or inactive version makes it drain again
    /// (`history.enableVersionReactivationSignals`).
    pub reactivation: bool,
    /// Requests per second that describe a deployment or a version
    /// (`frontend.globalNamespaceWorkerDeploymentReadRPS`).
    pub read_rps: DistributedLimit,
}

impl Default for DeploymentSettings {
    fn default() -> Self {
        Self {
            enabled: true,
            deployments_max: 100,
            versions_max: 100,
            queues_per_version_max: 100,
            versions_per_queue_max: 200,
            drainage_grace_ms: 180_000,
            drainage_refresh_ms: 180_000,
            reactivation: false,
            read_rps: DistributedLimit::default(),
        }
    }
}
