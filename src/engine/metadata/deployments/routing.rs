//! Computes which deployment versions receive a task queue's tasks.
//!
//! The index of deployments (`index.rs`) derives a [`QueueRouting`] for each queue whenever its deployments change.
//! Shards use the result to choose each task's version.
//!
//! # Contract
//! A deployment's current or ramping version applies to a queue only if the version's workers have polled that queue.
//! If versions of several deployments apply, the most recently set version wins. This is how a queue moves between
//! deployments. The current and the ramping version are chosen independently.

use bristlecone_machine::versioning::{Route, Target, version_or_empty};
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::temporal::api::deployment::v1::{RoutingConfig, WorkerDeploymentVersion};
use bristlecone_proto::time::nanos;
use prost_types::Timestamp;

use super::index::DeploymentEntry;

/// Where a task queue sends the tasks that are not pinned to a version. `None` stands for unversioned workers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct QueueRouting {
    /// The version that receives the tasks outside the ramp.
    pub current: Option<WorkerDeploymentVersion>,
    /// The routing revision of the deployment that `current` comes from, or 0 if no deployment applies.
    pub current_revision: i64,
    /// When `current` was set.
    pub current_changed_time: Option<Timestamp>,
    /// The version that receives the tasks inside the ramp.
    pub ramping: Option<WorkerDeploymentVersion>,
    /// The share of workflow ids inside the ramp, from 0 to 100.
    pub ramp_percentage: f32,
    /// The routing revision of the deployment that `ramping` comes from, or 0 if no deployment applies.
    pub ramping_revision: i64,
    /// When `ramping` or its percentage was set.
    pub ramping_changed_time: Option<Timestamp>,
}

impl QueueRouting {
    /// Returns the version that receives the tasks of a workflow id.
    pub fn target(&self, workflow_id: &str) -> Option<&WorkerDeploymentVersion> {
        if is_in_ramp(workflow_id, self.ramp_percentage) {
            self.ramping.as_ref()
        } else {
            self.current.as_ref()
        }
    }

    /// Returns the routing in the form that shards use.
    pub fn route(&self) -> Route {
        Route {
            current: Target {
                version: version_or_empty(self.current.as_ref()),
                revision: self.current_revision,
            },
            ramping: Target {
                version: version_or_empty(self.ramping.as_ref()),
                revision: self.ramping_revision,
            },
            ramp_percentage: self.ramp_percentage,
        }
    }

    /// Returns whether there is a ramp, which may be at 0 % or lead to unversioned workers.
    pub fn is_ramping(&self) -> bool {
        self.ramping.is_some() || self.ramp_percentage > 0.0
    }

    /// Derives the routing of a queue from the deployments that have a version with that queue.
    pub(super) fn derive(deployments: &[&DeploymentEntry], kind: TaskKind, queue: &str) -> Self {
        let current = latest(deployments, |entry, config| {
            let version = config.current_deployment_version.as_ref();
            let applies = version.is_none_or(|version| entry.has_queue(&version.build_id, kind, queue));
            applies.then_some((version.is_some(), nanos(config.current_version_changed_time.as_ref()?)))
        });
        let ramping = latest(deployments, |entry, config| {
            let version = config.ramping_deployment_version.as_ref();
            // A ramp to unversioned workers applies to the queues of the current version.
            let is_ramping = config.ramping_version_percentage > 0.0;
            let source = if is_ramping {
                version.or(config.current_deployment_version.as_ref())
            } else {
                version
            };
            let applies = source.map_or(!is_ramping, |source| entry.has_queue(&source.build_id, kind, queue));
            applies.then_some((
                version.is_some(),
                nanos(config.ramping_version_percentage_changed_time.as_ref()?),
            ))
        });
        Self {
            current: current.and_then(|config| config.current_deployment_version.clone()),
            current_revision: current.map_or(0, |config| config.revision_number),
            current_changed_time: current.and_then(|config| config.current_version_changed_time),
            ramping: ramping.and_then(|config| config.ramping_deployment_version.clone()),
            ramp_percentage: ramping.map_or(0.0, |config| config.ramping_version_percentage),
            ramping_revision: ramping.map_or(0, |config| config.revision_number),
            ramping_changed_time: ramping.and_then(|config| config.ramping_version_percentage_changed_time),
        }
    }
}

/// Returns whether a ramp of `percentage` includes a workflow id.
pub fn is_in_ramp(workflow_id: &str, percentage: f32) -> bool {
    percentage > 0.0 && ramp_threshold(workflow_id) <= f64::from(percentage)
}

/// Returns the routing with the highest rank: whether it names a version, and then its change time. A routing for which
/// `rank` returns `None` does not apply to the queue.
fn latest<'a>(
    deployments: &[&'a DeploymentEntry],
    rank: impl Fn(&DeploymentEntry, &RoutingConfig) -> Option<(bool, i64)>,
) -> Option<&'a RoutingConfig> {
    let ranked = deployments.iter().copied().filter_map(|entry| {
        let config = entry.record.routing.as_ref()?;
        Some((rank(entry, config)?, config))
    });
    ranked.max_by_key(|(rank, _)| *rank).map(|(_, config)| config)
}

/// Returns the percentage, below 100, from which a ramp includes a workflow id. Temporal uses the same hash, so a
/// workflow that moves between the two servers stays on its side of the ramp.
pub fn ramp_threshold(workflow_id: &str) -> f64 {
    100.0 * (f64::from(fingerprint(workflow_id.as_bytes())) / (f64::from(u32::MAX) + 1.0))
}

/// Returns FarmHash's Fingerprint32. The `farmhash` crate reads inputs of up to four bytes as unsigned, whereas the
/// algorithm reads them as signed, so those inputs are hashed here, with the algorithm's own constants.
fn fingerprint(bytes: &[u8]) -> u32 {
    const C1: u32 = 0xcc9e_2d51;
    const C2: u32 = 0x1b87_3593;
    if bytes.len() > 4 {
        return farmhash::fingerprint32(bytes);
    }
    let combine = |word: u32, hash: u32| {
        let word = word.wrapping_mul(C1).rotate_right(17).wrapping_mul(C2);
        (hash ^ word).rotate_right(19).wrapping_mul(5).wrapping_add(0xe654_6b64)
    };
    let (sum, parity) = bytes.iter().fold((0u32, 9u32), |(sum, parity), byte| {
        let sum = sum.wrapping_mul(C1).wrapping_add_signed(byte.cast_signed().into());
        (sum, parity ^ sum)
    });
    let hash = combine(sum, combine(bytes.len() as u32, parity));
    let hash = (hash ^ (hash >> 16)).wrapping_mul(0x85eb_ca6b);
    let hash = (hash ^ (hash >> 13)).wrapping_mul(0xc2b2_ae35);
    hash ^ (hash >> 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are those of Temporal's library, `go-farm`, for each of the algorithm's four classes of length.
    #[test]
    fn the_ramp_hash_is_temporals() {
        let known = [
            ("a", 1_016_544_589),
            ("é", 1_973_972_843),
            ("wf-1", 3_907_881_833),
            ("order-12", 2_609_429_384),
            ("заказ-7", 651_346_994),
            ("order-1234567890-abcd", 845_549_367),
            ("注文-0123456789-注文", 3_056_628_253),
            ("6f1c2b0e-8a57-4c1d-9e3a-0b7d5f4a2c19", 1_978_094_796),
            (&"ÿ".repeat(33), 3_980_321_653),
        ];
        for (workflow_id, hash) in known {
            assert_eq!(fingerprint(workflow_id.as_bytes()), hash, "{workflow_id}");
        }
    }
}
