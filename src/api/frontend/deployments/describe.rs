//! Builds the API's descriptions of deployments and versions, with the deprecated fields that older clients read.

#![expect(deprecated, reason = "older clients read the version strings")]

use std::cmp::Reverse;

use bristlecone_engine::metadata::deployments::{self, DeploymentEntry, VersionEntry};
use bristlecone_machine::versioning;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::compute::v1::{
    ComputeConfig, ComputeConfigScalingGroupSummary, ComputeConfigSummary,
};
use bristlecone_proto::temporal::api::deployment::v1::worker_deployment_info::WorkerDeploymentVersionSummary;
use bristlecone_proto::temporal::api::deployment::v1::{
    RoutingConfig, VersionDrainageInfo, WorkerDeploymentInfo, WorkerDeploymentVersion, WorkerDeploymentVersionInfo,
};
use bristlecone_proto::temporal::api::enums::v1::RoutingConfigUpdateState as UpdateState;
use bristlecone_proto::temporal::api::workflowservice::v1::list_worker_deployments_response::WorkerDeploymentSummary;

/// Describes a deployment, with its newest version first.
pub fn deployment(entry: &DeploymentEntry) -> WorkerDeploymentInfo {
    let record = &entry.record;
    let mut versions: Vec<&VersionEntry> = entry.versions().collect();
    versions.sort_by_key(|version| Reverse(version.created()));
    let state = if deployments::is_propagated(record) {
        UpdateState::Completed
    } else {
        UpdateState::InProgress
    };
    let summary = |version: &VersionEntry| WorkerDeploymentVersionSummary {
        drainage_status: version.info.drainage_info.map_or(0, |drainage| drainage.status),
        ..version_summary(version)
    };
    WorkerDeploymentInfo {
        name: record.name.clone(),
        version_summaries: versions.into_iter().map(summary).collect(),
        create_time: record.create_time,
        routing_config: Some(routing(Some(record))),
        last_modifier_identity: record.last_modifier_identity.clone(),
        manager_identity: record.manager_identity.clone(),
        routing_config_update_state: state.into(),
    }
}

/// Returns a deployment's entry in a list.
pub fn deployment_summary(entry: &DeploymentEntry) -> WorkerDeploymentSummary {
    let routing = routing(Some(&entry.record));
    let summary = |version: Option<&WorkerDeploymentVersion>| entry.version(&version?.build_id).map(version_summary);
    WorkerDeploymentSummary {
        name: entry.record.name.clone(),
        create_time: entry.record.create_time,
        latest_version_summary: entry
            .versions()
            .max_by_key(|version| version.created())
            .map(version_summary),
        current_version_summary: summary(routing.current_deployment_version.as_ref()),
        ramping_version_summary: summary(routing.ramping_deployment_version.as_ref()),
        routing_config: Some(routing),
    }
}

/// Describes a version. As in Temporal, only its summary has the times of activation and deactivation.
pub fn version(entry: &VersionEntry) -> WorkerDeploymentVersionInfo {
    WorkerDeploymentVersionInfo {
        version: versioning::legacy_string(Some(&entry.version)),
        deployment_version: Some(entry.version.clone()),
        first_activation_time: None,
        last_current_time: None,
        last_deactivation_time: None,
        ..entry.info.clone()
    }
}

/// Returns a deployment's routing, or that of a new deployment.
pub fn routing(deployment: Option<&record::Deployment>) -> RoutingConfig {
    let mut routing = deployment
        .and_then(|deployment| deployment.routing.clone())
        .unwrap_or_default();
    routing.current_version = versioning::legacy_string(routing.current_deployment_version.as_ref());
    if routing.ramping_deployment_version.is_some() || routing.ramping_version_percentage > 0.0 {
        routing.ramping_version = versioning::legacy_string(routing.ramping_deployment_version.as_ref());
    }
    routing
}

fn version_summary(entry: &VersionEntry) -> WorkerDeploymentVersionSummary {
    let info = &entry.info;
    // Temporal reports when the drainage status of a current version was cleared, so report the time at which the
    // version became current.
    let cleared = info.current_since_time.map(|since| VersionDrainageInfo {
        last_changed_time: Some(since),
        last_checked_time: Some(since),
        ..VersionDrainageInfo::default()
    });
    WorkerDeploymentVersionSummary {
        version: versioning::legacy_string(Some(&entry.version)),
        status: info.status,
        deployment_version: Some(entry.version.clone()),
        create_time: info.create_time,
        drainage_info: info.drainage_info.or(cleared),
        current_since_time: info.current_since_time,
        ramping_since_time: info.ramping_since_time,
        routing_update_time: info.routing_changed_time,
        first_activation_time: info.first_activation_time,
        last_current_time: info.last_current_time,
        last_deactivation_time: info.last_deactivation_time,
        compute_config: info.compute_config.as_ref().map(compute_summary),
        ..WorkerDeploymentVersionSummary::default()
    }
}

fn compute_summary(config: &ComputeConfig) -> ComputeConfigSummary {
    let groups = config.scaling_groups.iter().map(|(id, group)| {
        let provider_type = group
            .provider
            .as_ref()
            .map_or_default(|provider| provider.r#type.clone());
        (
            id.clone(),
            ComputeConfigScalingGroupSummary {
                task_queue_types: group.task_queue_types.clone(),
                provider_type,
                ..Default::default()
            },
        )
    });
    ComputeConfigSummary {
        scaling_groups: groups.collect(),
    }
}
