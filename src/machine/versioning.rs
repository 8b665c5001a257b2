//! Deployment versions as strings, and the rule that sends a task to a version.
//!
//! # Contract
//! Inside the server a version is the string `name:build`, and the empty string stands for unversioned workers.
//!
//! Each task has a *key version*, which is part of the key of its *backlog row* (the stored task that waits for a
//! worker). It depends only on the state of the run, so a change to a queue's routing does not rewrite any rows:
//!
//! | Key version | The task goes to |
//! |---|---|
//! | empty | the queue's current or ramping version, chosen by the workflow id |
//! | [`RAMPING_KEY`] | the queue's ramping version if it has one, and otherwise as above |
//! | a version | that version; but an activity whose queue is not part of the version goes as if unpinned |

use alloc::format;
use alloc::string::String;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::deployment::v1::{WorkerDeploymentOptions, WorkerDeploymentVersion};
use bristlecone_proto::temporal::api::enums::v1::WorkerVersioningMode;
use bristlecone_proto::temporal::api::workflow::v1::VersioningOverride;
use bristlecone_proto::temporal::api::workflow::v1::versioning_override::Override;

use crate::context::NamespaceLookup;

/// The name of the unversioned workers in the API's deprecated version strings.
pub const UNVERSIONED: &str = "__unversioned__";
/// The key version of a first workflow task that asked for the ramping version. No version has this form.
pub const RAMPING_KEY: &str = "__ramping__";

/// The versions that receive a set of tasks. The default sends all of them to unversioned workers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Route {
    /// Receives the tasks outside the ramp.
    pub current: Target,
    /// Receives the tasks inside the ramp.
    pub ramping: Target,
    /// The share of workflow ids inside the ramp, from 0 to 100.
    pub ramp_percentage: f32,
}

/// A version that receives tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    /// The version, or empty for unversioned workers.
    pub version: String,
    /// The routing revision that chose the version, or 0 if the task is pinned to it.
    pub revision: i64,
}

impl Route {
    /// Returns the route of a queue's tasks that have `key_version` in their keys.
    pub fn of_tasks(
        lookup: &dyn NamespaceLookup,
        namespace_id: &str,
        kind: TaskKind,
        queue: &str,
        key_version: &str,
    ) -> Self {
        let is_pinned = parse(key_version).is_some_and(|pinned| {
            kind != TaskKind::Activity || lookup.version_has_queue(namespace_id, &pinned, kind, queue)
        });
        // In a start queue, this field names a group of waiting runs (`start_queue::Lane`) instead of a version, so no
        // routing applies.
        if is_pinned || kind == TaskKind::StartQueue {
            return Self::to(Target {
                version: key_version.into(),
                revision: 0,
            });
        }
        let route = lookup.queue_route(namespace_id, kind, queue);
        if key_version == RAMPING_KEY && !route.ramping.version.is_empty() {
            Self::to(route.ramping)
        } else {
            route
        }
    }

    /// Returns the target of a workflow id.
    pub fn target(self, lookup: &dyn NamespaceLookup, workflow_id: &str) -> Target {
        if lookup.is_in_ramp(workflow_id, self.ramp_percentage) {
            self.ramping
        } else {
            self.current
        }
    }

    /// Returns the percentage of workflow ids that go to `version`.
    pub fn percentage_of(&self, version: &str) -> f32 {
        let share = |target: &Target, percentage: f32| if target.version == version { percentage } else { 0.0 };
        share(&self.current, 100.0 - self.ramp_percentage) + share(&self.ramping, self.ramp_percentage)
    }

    fn to(current: Target) -> Self {
        Self {
            current,
            ..Self::default()
        }
    }
}

/// Returns whether a task's claim was rejected only because the poll's version may not start the task now.
pub fn is_misrouted(rejection: &Rejection) -> bool {
    rejection.cause() == reply::Cause::Misrouted
}

/// Formats a version as `name:build`.
pub fn version_string(version: &WorkerDeploymentVersion) -> String {
    format!("{}:{}", version.deployment_name, version.build_id)
}

/// Formats a version as `name:build`, and `None` as the empty string.
pub fn version_or_empty(version: Option<&WorkerDeploymentVersion>) -> String {
    version.map_or_default(version_string)
}

/// Formats a version for the API's deprecated fields: `name.build`, or [`UNVERSIONED`] for `None`.
pub fn legacy_string(version: Option<&WorkerDeploymentVersion>) -> String {
    version.map_or_else(
        || UNVERSIONED.into(),
        |version| format!("{}.{}", version.deployment_name, version.build_id),
    )
}

/// Parses `name:build`. Returns `None` for any other text, which includes the empty string.
pub fn parse(text: &str) -> Option<WorkerDeploymentVersion> {
    text.split_once(':').and_then(of_parts)
}

/// Parses one of the API's deprecated version strings. The name ends at the first `.` or `:`.
pub fn parse_legacy(text: &str) -> Option<WorkerDeploymentVersion> {
    text.split_once(['.', ':']).and_then(of_parts)
}

/// Returns the version to which an override sends a workflow, if it names one. The oldest form, `deployment`, does not
/// count, because Temporal does not look it up either.
pub fn of_override(requested: &VersioningOverride) -> Option<WorkerDeploymentVersion> {
    match &requested.r#override {
        Some(Override::Pinned(pinned)) => pinned.version.clone(),
        Some(Override::OneTime(one_time)) => one_time.target_deployment_version.clone(),
        Some(Override::AutoUpgrade(true)) => None,
        Some(Override::AutoUpgrade(false)) | None => {
            if requested.deployment.is_some() {
                return None;
            }
            parse_legacy(&requested.pinned_version)
        }
    }
}

/// Returns the version of a worker, or `None` if the worker is unversioned.
pub fn of_options(options: Option<&WorkerDeploymentOptions>) -> Option<WorkerDeploymentVersion> {
    let options = options.filter(|options| options.worker_versioning_mode() == WorkerVersioningMode::Versioned)?;
    of_parts((&options.deployment_name, &options.build_id))
}

/// Returns the version with this deployment name and build id, or `None` if either is empty.
pub fn of_parts((name, build_id): (&str, &str)) -> Option<WorkerDeploymentVersion> {
    (!name.is_empty() && !build_id.is_empty()).then(|| WorkerDeploymentVersion {
        deployment_name: name.into(),
        build_id: build_id.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_id_may_contain_the_separators() {
        let version = WorkerDeploymentVersion {
            deployment_name: "shop".into(),
            build_id: "1.2:rc".into(),
        };
        assert_eq!(parse(&version_string(&version)), Some(version.clone()));
        assert_eq!(parse_legacy(&version_string(&version)), Some(version.clone()));
        assert_eq!(parse_legacy(&legacy_string(Some(&version))), Some(version));
        for text in ["", "shop", "shop:", ":1", UNVERSIONED, RAMPING_KEY] {
            assert_eq!((parse(text), parse_legacy(text)), (None, None), "{text}");
        }
    }
}
