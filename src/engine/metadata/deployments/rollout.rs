//! Changes a deployment's current version, its ramp and its manager.
//!
//! The meta group's leader calls these functions through `deployments::change`. The *manager* is Temporal's
//! `ManagerIdentity`: while it is set, only that identity may change the routing.
//!
//! # Contract
//! If the identity that made the last change repeats it, the request succeeds without a check of its conflict token.
//! This makes retries idempotent. The revision number increases only when the routing changes.

use bristlecone_machine::versioning;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::deployment_change::{ConfirmRouting, Route};
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::deployment::v1::{RoutingConfig, WorkerDeploymentVersion};
use bristlecone_proto::temporal::api::enums::v1::WorkerDeploymentVersionStatus as Status;
use bristlecone_proto::time::timestamp;

use super::draft::Draft;
use super::{conflict_token, errors, versions};

/// Makes a version current, or makes unversioned workers current if the change has no build id. If the ramp led to the
/// same workers, the ramp ends.
pub(super) fn set_current(draft: &mut Draft<'_>, route: &Route) -> Result<(), Rejection> {
    let before = routing(draft, route)?;
    let target = target(draft);
    let is_same = before.current_deployment_version == target;
    if is_same && is_last_modifier(draft) {
        return Ok(());
    }
    check_conflict_token(draft)?;
    admit_target(draft, route)?;
    if !is_same {
        check_queues(draft, route, &before, "current")?;
        let now = Some(timestamp(draft.now));
        let mut after = before.clone();
        let has_ramp = before.ramping_deployment_version.is_some() || before.ramping_version_percentage > 0.0;
        if has_ramp && before.ramping_deployment_version == target {
            after.ramping_deployment_version = None;
            after.ramping_version_percentage = 0.0;
            after.ramping_version_changed_time = now;
            after.ramping_version_percentage_changed_time = now;
        }
        after.current_deployment_version = target.clone();
        after.current_version_changed_time = now;
        reroute(draft, after, [before.current_deployment_version, target])?;
    }
    record_modifier(draft)
}

/// Sets the ramp. Without a build id, the ramp leads to unversioned workers, or ends if its percentage is 0.
pub(super) fn set_ramping(draft: &mut Draft<'_>, route: &Route) -> Result<(), Rejection> {
    let before = routing(draft, route)?;
    let target = target(draft);
    let percentage = route.percentage;
    let percentage_before = before.ramping_version_percentage;
    let is_same_target = before.ramping_deployment_version == target
        && (target.is_some() || (percentage > 0.0) == (percentage_before > 0.0));
    let is_same = is_same_target && percentage == percentage_before;
    if is_same && is_last_modifier(draft) {
        return Ok(());
    }
    check_conflict_token(draft)?;
    if target == before.current_deployment_version && (target.is_some() || percentage > 0.0) {
        let name = versioning::legacy_string(target.as_ref());
        return Err(reply::failed_precondition(format!(
            "requested ramping version {name} is already current"
        )));
    }
    admit_target(draft, route)?;
    if !is_same {
        let now = Some(timestamp(draft.now));
        let mut after = before.clone();
        if !is_same_target {
            check_queues(draft, route, &before, "ramping")?;
            after.ramping_deployment_version = target.clone();
            after.ramping_version_changed_time = now;
        }
        after.ramping_version_percentage = percentage;
        after.ramping_version_percentage_changed_time = now;
        reroute(draft, after, [before.ramping_deployment_version, target])?;
    }
    record_modifier(draft)
}

/// Sets or clears the manager. Any identity may do that, so a deployment cannot be locked permanently.
pub(super) fn set_manager(draft: &mut Draft<'_>, manager: &str) -> Result<(), Rejection> {
    if draft.existing()?.manager_identity == manager && is_last_modifier(draft) {
        return Ok(());
    }
    check_conflict_token(draft)?;
    manager.clone_into(&mut draft.existing()?.manager_identity);
    record_modifier(draft)
}

/// Records that every shard uses a revision of the routing.
pub(super) fn confirm(draft: &mut Draft<'_>, confirm: &ConfirmRouting) {
    if let Some(deployment) = draft
        .deployment
        .as_mut()
        .filter(|known| known.create_time == confirm.create_time)
    {
        deployment.propagated_revision = deployment.propagated_revision.max(confirm.revision);
    }
}

/// Returns the deployment's routing. Creates the deployment if it is missing and the request sets `allow_no_pollers`.
fn routing(draft: &mut Draft<'_>, route: &Route) -> Result<RoutingConfig, Rejection> {
    let deployment = if route.allow_no_pollers {
        draft.deployment_or_new()?
    } else {
        draft.existing()?
    };
    Ok(deployment.routing.clone().unwrap_or_default())
}

fn target(draft: &Draft<'_>) -> Option<WorkerDeploymentVersion> {
    let deployment_name = draft.change.deployment_name.clone();
    let build_id = draft.change.build_id.clone();
    (!build_id.is_empty()).then_some(WorkerDeploymentVersion {
        deployment_name,
        build_id,
    })
}

fn is_last_modifier(draft: &Draft<'_>) -> bool {
    draft
        .deployment
        .as_ref()
        .is_some_and(|deployment| deployment.last_modifier_identity == draft.change.identity)
}

fn check_conflict_token(draft: &mut Draft<'_>) -> Result<(), Rejection> {
    let current = conflict_token(draft.existing()?);
    let given = &draft.change.conflict_token;
    if given.is_empty() || *given == current {
        Ok(())
    } else {
        Err(reply::caused_by(
            reply::Cause::StaleConflictToken,
            "conflict token mismatch",
        ))
    }
}

/// Checks that the caller may route tasks to the target, and creates the version if it is missing and the request sets
/// `allow_no_pollers`.
fn admit_target(draft: &mut Draft<'_>, route: &Route) -> Result<(), Rejection> {
    let change = draft.change;
    let is_missing = !change.build_id.is_empty() && draft.stored_version(&change.build_id).is_none();
    if is_missing && !route.allow_no_pollers {
        return Err(errors::version_not_found(&change.deployment_name, &change.build_id));
    }
    draft.check_manager()?;
    if is_missing {
        versions::add(draft, Status::Inactive)
    } else {
        Ok(())
    }
}

/// Rejects a target version that is missing task queues in which the current version has work. `role` says whether the
/// target would become the current or the ramping version.
fn check_queues(draft: &Draft<'_>, route: &Route, before: &RoutingConfig, role: &str) -> Result<(), Rejection> {
    let (Some(check), Some(current), Some(target)) =
        (&route.queue_check, &before.current_deployment_version, target(draft))
    else {
        return Ok(());
    };
    if check.current_build_id != current.build_id {
        return Err(reply::plain(
            code::UNAVAILABLE,
            "the deployment's current version has just changed; retry",
        ));
    }
    if !check.misses_active_queues {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "proposed {role} version '{}' is missing active task queues from the current version; these would become \
         unversioned if it is set as the {role} version",
        versioning::version_string(&target)
    )))
}

/// Stores the next revision of the routing, and updates the status of the versions whose role it changes.
fn reroute(
    draft: &mut Draft<'_>,
    mut routing: RoutingConfig,
    affected: [Option<WorkerDeploymentVersion>; 2],
) -> Result<(), Rejection> {
    let now = Some(timestamp(draft.now));
    for version in affected.into_iter().flatten() {
        let Some(info) = draft.version(&version.build_id).map(|entry| &mut entry.info) else {
            continue;
        };
        info.current_since_time = None;
        info.ramping_since_time = None;
        info.ramp_percentage = 0.0;
        info.routing_changed_time = now;
        if routing.current_deployment_version.as_ref() == Some(&version) {
            info.set_status(Status::Current);
            info.current_since_time = now;
            info.last_current_time = now;
        } else if routing.ramping_deployment_version.as_ref() == Some(&version) {
            info.set_status(Status::Ramping);
            info.ramping_since_time = routing.ramping_version_changed_time;
            info.ramp_percentage = routing.ramping_version_percentage;
        } else {
            versions::start_draining(info, now);
            info.last_deactivation_time = now;
            continue;
        }
        info.first_activation_time = info.first_activation_time.or(now);
        info.drainage_info = None;
        info.last_deactivation_time = None;
    }
    routing.revision_number += 1;
    draft.existing()?.routing = Some(routing);
    Ok(())
}

fn record_modifier(draft: &mut Draft<'_>) -> Result<(), Rejection> {
    let change = draft.change;
    let now = draft.now;
    let deployment = draft.existing()?;
    deployment.conflict_token = now;
    deployment.last_modifier_identity.clone_from(&change.identity);
    Ok(())
}
