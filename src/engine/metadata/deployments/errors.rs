//! Rejections that concern worker deployments. Most messages match Temporal's.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record;
use bristlecone_proto::reply::{code, exhausted, not_found, plain};
use bristlecone_proto::temporal::api::enums::v1::{ResourceExhaustedCause, ResourceExhaustedScope};

/// Returns `NOT_FOUND` for an unknown deployment.
pub fn deployment_not_found(name: &str) -> Rejection {
    not_found(format!(
        "no Worker Deployment found with name '{name}'; does your Worker Deployment have pollers?"
    ))
}

pub(super) fn version_not_found(name: &str, build_id: &str) -> Rejection {
    not_found(format!("build ID '{build_id}' not found in Worker Deployment '{name}'"))
}

pub(super) fn deployment_exists(known: &record::Deployment) -> Rejection {
    let origin = if known.created_by_poll {
        " (auto-created from worker polls)"
    } else {
        ""
    };
    plain(
        code::ALREADY_EXISTS,
        format!("Worker Deployment with name {:?} already exists{origin}", known.name),
    )
}

pub(super) fn limit_reached(message: String) -> Rejection {
    exhausted(
        ResourceExhaustedCause::WorkerDeploymentLimits,
        ResourceExhaustedScope::Namespace,
        message,
    )
}
