//! UpdateWorkflowExecutionOptions: changes the versioning override, priority and time skipping of an open run.
//!
//! # Contract
//! The update mask selects the options to replace, and the event records the complete result. A request that changes
//! nothing adds no event. No workflow task is scheduled, because only the server uses these options.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use bristlecone_proto::entity::{Rejection, reply::Kind as ReplyKind};
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::enums::v1::VersioningBehavior;
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionOptionsUpdatedEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflow::v1::versioning_override::{
    Override, PinnedOverride, PinnedOverrideBehavior,
};
use bristlecone_proto::temporal::api::workflow::v1::{
    VersioningOverride, WorkflowExecutionOptions, WorkflowExecutionVersioningInfo,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateWorkflowExecutionOptionsRequest, UpdateWorkflowExecutionOptionsResponse,
};
use bristlecone_proto::time::timestamp;

use crate::entity::Run;
use crate::entity::draft::{Draft, normal_queue};
use crate::versioning::{legacy_string, of_override, parse_legacy, version_string};
use crate::workflow::{routing, time_skipping};
use crate::{Step, start_queue, validate};

const TIME_SKIPPING_PATH: &str = "time_skipping_config";

/// Handles UpdateWorkflowExecutionOptions.
pub(crate) fn update_workflow_options(mut draft: Draft<'_>, request: &UpdateWorkflowExecutionOptionsRequest) -> Step {
    let run_id = match validate_request(&draft, request) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let options = request.workflow_execution_options.clone().unwrap_or_default();
    let paths = request
        .update_mask
        .as_ref()
        .map_or_default(|mask| mask.paths.as_slice());
    match apply(&mut draft, &run_id, options, paths, &request.identity) {
        Ok((options, changed)) => {
            let response = UpdateWorkflowExecutionOptionsResponse {
                workflow_execution_options: Some(options),
                update_time: changed.then(|| timestamp(draft.now())),
            };
            let reply = reply::of(ReplyKind::WorkflowOptions(response));
            if changed {
                draft.finish(reply)
            } else {
                draft.unchanged(reply)
            }
        }
        Err(rejection) => draft.reject(rejection),
    }
}

/// Validates the request and returns the id of the open run that it targets.
fn validate_request(draft: &Draft<'_>, request: &UpdateWorkflowExecutionOptionsRequest) -> Result<String, Rejection> {
    if request
        .workflow_execution
        .as_ref()
        .is_none_or(|execution| execution.workflow_id.is_empty())
    {
        return Err(reply::invalid_argument("WorkflowId is not set on request."));
    }
    let Some(mask) = &request.update_mask else {
        return Err(reply::invalid_argument("UpdateMask is required"));
    };
    let Some(options) = &request.workflow_execution_options else {
        return Err(reply::invalid_argument("WorkflowExecutionOptions is required"));
    };
    if let Some(error) = unknown_path_error(&mask.paths) {
        return Err(reply::invalid_argument(format!("error parsing UpdateMask: {error}")));
    }
    validate::priority(options.priority.as_ref()).map_err(reply::invalid_argument)?;
    let ctx = draft.ctx();
    let mut config = options.time_skipping_config.clone();
    time_skipping::check_config(config.as_mut(), ctx.limits)?;
    draft.find_running(request.workflow_execution.as_ref())
}

/// Applies the options selected by `paths` to an open run. Returns the resulting options and whether they changed.
/// Leaves the run untouched if they did not.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    run_id: &str,
    mut requested: WorkflowExecutionOptions,
    paths: &[String],
    identity: &str,
) -> Result<(WorkflowExecutionOptions, bool), Rejection> {
    validate::versioning_override(requested.versioning_override.as_ref(), draft.ctx().limits)
        .map_err(reply::invalid_argument)?;
    validate::priority(requested.priority.as_ref()).map_err(reply::invalid_argument)?;
    time_skipping::check_config(requested.time_skipping_config.as_mut(), draft.ctx().limits)?;
    let workflow_id = draft.id().encoded_id.clone();
    let run = draft.run(run_id);
    default_pinned_version(run, &workflow_id, &mut requested)?;
    if let Some(versioning_override) = &requested.versioning_override {
        check_override(draft, versioning_override, normal_queue(run))?;
    }
    let current = current_options(run);
    let merged = merged(current.clone(), &requested, paths)
        .map_err(|error| reply::invalid_argument(format!("error applying update_options: {error}")))?;
    // A *fast-forward* skips a duration that counts from the current time. So repeating one is a change, even if the
    // options are equal.
    let fast_forwards = paths.iter().any(|path| path == TIME_SKIPPING_PATH)
        && merged
            .time_skipping_config
            .as_ref()
            .is_some_and(|config| config.fast_forward_config.is_some());
    if merged == current && !fast_forwards {
        return Ok((merged, false));
    }
    draft.begin_transition(run_id);
    let attributes = WorkflowExecutionOptionsUpdatedEventAttributes {
        versioning_override: merged.versioning_override.as_ref().and_then(for_event),
        unset_versioning_override: merged.versioning_override.is_none(),
        identity: identity.to_owned(),
        priority: merged.priority.clone(),
        time_skipping_config: merged.time_skipping_config.clone(),
        time_skipping_config_updated: fast_forwards || merged.time_skipping_config != current.time_skipping_config,
        ..WorkflowExecutionOptionsUpdatedEventAttributes::default()
    };
    draft.add_ignorable(
        run_id,
        Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(attributes),
    );
    start_queue::follow_priority(draft, run_id);
    Ok((merged, true))
}

/// Returns the run's current options.
fn current_options(run: &Run) -> WorkflowExecutionOptions {
    WorkflowExecutionOptions {
        versioning_override: run
            .head
            .versioning
            .as_ref()
            .and_then(|versioning| versioning.versioning_override.clone()),
        priority: run.head.priority.clone(),
        time_skipping_config: time_skipping::config(run).cloned(),
    }
}

/// If a pinned override names no version, fills in the version that the run is already pinned to.
fn default_pinned_version(
    run: &Run,
    workflow_id: &str,
    requested: &mut WorkflowExecutionOptions,
) -> Result<(), Rejection> {
    let versioning_override = requested
        .versioning_override
        .as_mut()
        .and_then(|requested| requested.r#override.as_mut());
    let Some(Override::Pinned(pinned)) = versioning_override else {
        return Ok(());
    };
    if pinned.behavior() == PinnedOverrideBehavior::Unspecified || pinned.version.is_some() {
        return Ok(());
    }
    let (behavior, version) = routing::effective(run);
    if behavior != VersioningBehavior::Pinned {
        return Err(reply::failed_precondition(format!(
            "must specify a specific pinned override version because workflow with id {workflow_id} has behavior \
             {behavior:?} and is not yet pinned to any version"
        )));
    }
    pinned.version = version;
    Ok(())
}

/// Returns the run's versioning behavior and version, ignoring a move to another version that is in progress. An
/// override takes precedence over the values that the worker reported with its last workflow task.
pub(crate) fn effective(
    versioning: Option<&WorkflowExecutionVersioningInfo>,
) -> (VersioningBehavior, Option<WorkerDeploymentVersion>) {
    let Some(versioning) = versioning else {
        return (VersioningBehavior::Unspecified, None);
    };
    let own = versioning.deployment_version.clone();
    match versioning
        .versioning_override
        .as_ref()
        .map(|requested| in_new_fields(requested).r#override)
    {
        Some(Some(Override::Pinned(pinned))) => (VersioningBehavior::Pinned, pinned.version),
        Some(Some(Override::OneTime(once))) => (VersioningBehavior::Pinned, once.target_deployment_version),
        Some(Some(Override::AutoUpgrade(true))) => (VersioningBehavior::AutoUpgrade, own),
        _ => (versioning.behavior(), own),
    }
}

/// Converts an override that uses deprecated fields to the current `override` field.
pub(crate) fn in_new_fields(requested: &VersioningOverride) -> VersioningOverride {
    let pinned = |deployment_name: &str, build_id: &str| {
        let version = WorkerDeploymentVersion {
            deployment_name: deployment_name.into(),
            build_id: build_id.into(),
        };
        Override::Pinned(PinnedOverride {
            behavior: PinnedOverrideBehavior::Pinned.into(),
            version: Some(version),
        })
    };
    let mut now = requested.r#override.clone();
    if requested.behavior() == VersioningBehavior::AutoUpgrade {
        now = Some(Override::AutoUpgrade(true));
    }
    if let Some(deployment) = &requested.deployment {
        now = Some(pinned(&deployment.series_name, &deployment.build_id));
    }
    if let Some(version) = parse_legacy(&requested.pinned_version) {
        now = Some(pinned(&version.deployment_name, &version.build_id));
    }
    VersioningOverride {
        r#override: now,
        ..VersioningOverride::default()
    }
}

/// Returns the override as events record it, without deprecated fields. Returns `None` if it overrides nothing.
pub(crate) fn for_event(sent: &VersioningOverride) -> Option<VersioningOverride> {
    let current = sent.r#override.clone().or_else(|| in_new_fields(sent).r#override)?;
    Some(VersioningOverride {
        r#override: Some(current),
        ..VersioningOverride::default()
    })
}

/// Returns the versioning info for a describe response, including the deprecated fields that older clients read.
pub(crate) fn for_description(stored: &WorkflowExecutionVersioningInfo) -> WorkflowExecutionVersioningInfo {
    let text = |version: &WorkerDeploymentVersion| legacy_string(Some(version));
    let mut info = stored.clone();
    if info.version.is_empty()
        && let Some(version) = &info.deployment_version
    {
        info.version = text(version);
    }
    if let Some(transition) = &mut info.version_transition {
        transition.version = legacy_string(transition.deployment_version.as_ref());
    }
    // A run that began below the lowest feature level that is still supported may store the override exactly as it was
    // sent, with deprecated fields. So convert it here too.
    info.versioning_override = stored.versioning_override.as_ref().and_then(for_event);
    if let Some(shown) = &mut info.versioning_override {
        match &shown.r#override {
            Some(Override::Pinned(pinned)) => {
                shown.pinned_version = pinned.version.as_ref().map_or_default(text);
                shown.behavior = VersioningBehavior::Pinned.into();
            }
            Some(Override::AutoUpgrade(true)) => shown.behavior = VersioningBehavior::AutoUpgrade.into(),
            _ => {}
        }
    }
    info
}

/// Checks an override for a run on `queue`.
///
/// # Errors
/// `INVALID_ARGUMENT` if it is malformed, and `FAILED_PRECONDITION` if its version has never polled the queue.
pub(crate) fn check_override(draft: &Draft<'_>, requested: &VersioningOverride, queue: &str) -> Result<(), Rejection> {
    let ctx = draft.ctx();
    check_override_fields(requested).map_err(reply::invalid_argument)?;
    let version = of_override(requested);
    let namespace_id = &draft.id().namespace_id;
    let missing = version.filter(|version| {
        !ctx.namespaces
            .version_has_queue(namespace_id, version, TaskKind::Workflow, queue)
    });
    let Some(version) = missing.as_ref().map(version_string) else {
        return Ok(());
    };
    ctx.namespaces.note_missing();
    let message = format!("Pinned version '{version}' is not present in task queue '{queue}' of type 'Workflow'");
    Err(reply::caused_by(reply::Cause::VersionNotInQueue, message))
}

/// Returns whether [`check_override`] rejected a version because it has never polled the queue.
pub(crate) fn is_version_not_in_queue(rejection: &Rejection) -> bool {
    rejection.cause() == reply::Cause::VersionNotInQueue
}

/// Checks that an override is complete and consistent.
pub(crate) fn check_override_fields(requested: &VersioningOverride) -> Result<(), String> {
    match &requested.r#override {
        Some(Override::OneTime(once)) if once.target_deployment_version.is_none() => {
            return Err("must provide target deployment version if override is one-time.".into());
        }
        Some(Override::Pinned(pinned)) if pinned.version.is_none() => {
            return Err("must provide version if override is pinned.".into());
        }
        Some(Override::Pinned(pinned)) if pinned.behavior() == PinnedOverrideBehavior::Unspecified => {
            return Err("must specify pinned override behavior if override is pinned.".into());
        }
        Some(Override::Pinned(_) | Override::OneTime(_) | Override::AutoUpgrade(true)) => return Ok(()),
        _ => {}
    }
    let deployment = requested.deployment.as_ref();
    let version = requested.pinned_version.as_str();
    match VersioningBehavior::try_from(requested.behavior) {
        Ok(VersioningBehavior::Pinned) => match deployment {
            Some(deployment) if deployment.series_name.is_empty() => Err("deployment name cannot be empty".into()),
            Some(deployment) if deployment.series_name.contains(['.', ':']) => {
                Err("deployment name cannot contain '.' or ':'".into())
            }
            Some(deployment) if deployment.build_id.is_empty() => Err("deployment build ID cannot be empty".into()),
            Some(_) => Ok(()),
            None if version.is_empty() => {
                Err("must provide deployment (deprecated) or pinned version if behavior is 'PINNED'".into())
            }
            None if parse_legacy(version).is_none() => Err(format!(
                "invalid version string {version:?}, expected format is \"<deployment_name>.<build_id>\""
            )),
            None => Ok(()),
        },
        Ok(VersioningBehavior::AutoUpgrade) if deployment.is_some() => {
            Err("only provide deployment if behavior is 'PINNED'".into())
        }
        Ok(VersioningBehavior::AutoUpgrade) if !version.is_empty() => {
            Err("only provide pinned version if behavior is 'PINNED'".into())
        }
        Ok(VersioningBehavior::AutoUpgrade) => Ok(()),
        Ok(VersioningBehavior::Unspecified) => Err("override behavior is required".into()),
        Err(_) => Err(format!("override behavior {} not recognized", requested.behavior)),
    }
}

/// Copies the options selected by `paths` from `requested` to `into`. Fails if the mask is invalid.
fn merged(
    mut into: WorkflowExecutionOptions,
    requested: &WorkflowExecutionOptions,
    paths: &[String],
) -> Result<WorkflowExecutionOptions, String> {
    if let Some(error) = unknown_path_error(paths) {
        return Err(error);
    }
    let named = |name: &str| paths.iter().any(|path| path == name);
    let parts = (
        named("versioning_override.deployment"),
        named("versioning_override.behavior"),
    );
    if parts.0 != parts.1 {
        return Err("versioning_override fields must be updated together".into());
    }
    if named("versioning_override") || parts.0 {
        into.versioning_override.clone_from(&requested.versioning_override);
    }
    if named("priority") {
        into.priority.clone_from(&requested.priority);
    }
    let given = requested.priority.clone().unwrap_or_default();
    if named("priority.priority_key") {
        into.priority.get_or_insert_default().priority_key = given.priority_key;
    }
    if named("priority.fairness_key") {
        into.priority
            .get_or_insert_default()
            .fairness_key
            .clone_from(&given.fairness_key);
    }
    if named("priority.fairness_weight") {
        into.priority.get_or_insert_default().fairness_weight = given.fairness_weight;
    }
    if paths.iter().any(|path| path.starts_with("time_skipping_config.")) {
        return Err("time_skipping_config doesn't support partial update".into());
    }
    if named(TIME_SKIPPING_PATH) {
        into.time_skipping_config.clone_from(&requested.time_skipping_config);
    }
    Ok(into)
}

/// Returns the error message for the first unknown path, if there is one.
fn unknown_path_error(paths: &[String]) -> Option<String> {
    const KNOWN: &[&str] = &[
        "versioning_override",
        "versioning_override.behavior",
        "versioning_override.deployment",
        "versioning_override.deployment.series_name",
        "versioning_override.deployment.build_id",
        "versioning_override.pinned_version",
        "versioning_override.pinned",
        "versioning_override.pinned.behavior",
        "versioning_override.pinned.version",
        "versioning_override.pinned.version.deployment_name",
        "versioning_override.pinned.version.build_id",
        "versioning_override.auto_upgrade",
        "versioning_override.one_time",
        "versioning_override.one_time.target_deployment_version",
        "priority",
        "priority.priority_key",
        "priority.fairness_key",
        "priority.fairness_weight",
        TIME_SKIPPING_PATH,
        "time_skipping_config.enabled",
        "time_skipping_config.fast_forward_config",
        "time_skipping_config.fast_forward_config.id",
        "time_skipping_config.fast_forward_config.duration",
        "time_skipping_config.disable_propagation",
        "time_skipping_config.max_session_skip_count",
    ];
    let wrong = paths.iter().find(|path| !KNOWN.contains(&path.as_str()))?;
    Some(format!(
        "proto: invalid path {wrong:?} for message \"temporal.api.workflow.v1.WorkflowExecutionOptions\""
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;
    use bristlecone_proto::temporal::api::common::v1::Priority;
    use bristlecone_proto::temporal::api::deployment::v1::Deployment;

    fn paths(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| String::from(*name)).collect()
    }

    fn pinned(name: &str, build_id: &str) -> Option<Override> {
        let version = WorkerDeploymentVersion {
            deployment_name: name.into(),
            build_id: build_id.into(),
        };
        let behavior = PinnedOverrideBehavior::Pinned.into();
        Some(Override::Pinned(PinnedOverride {
            behavior,
            version: Some(version),
        }))
    }

    #[test]
    fn merges_only_masked_fields() {
        let requested = WorkflowExecutionOptions {
            versioning_override: Some(VersioningOverride {
                r#override: pinned("d", "1"),
                ..Default::default()
            }),
            priority: Some(Priority {
                priority_key: 2,
                fairness_key: "k".into(),
                fairness_weight: 3.0,
            }),
            ..WorkflowExecutionOptions::default()
        };
        let nothing = WorkflowExecutionOptions::default;
        let merge = |names: &[&str]| merged(nothing(), &requested, &paths(names));
        assert_eq!(merge(&[]), Ok(nothing()));
        assert_eq!(merge(&["priority"]).map(|m| m.priority), Ok(requested.priority.clone()));
        let key = Some(Priority {
            priority_key: 2,
            ..Priority::default()
        });
        assert_eq!(merge(&["priority.priority_key"]).map(|m| m.priority), Ok(key));
        assert_eq!(
            merge(&["versioning_override"]).map(|m| m.versioning_override),
            Ok(requested.versioning_override)
        );
        let apart = "versioning_override fields must be updated together";
        assert_eq!(
            merged(nothing(), &nothing(), &paths(&["versioning_override.behavior"])),
            Err(apart.into())
        );
        let unknown = merged(nothing(), &nothing(), &paths(&["priorities"])).expect_err("no such path");
        assert!(unknown.starts_with("proto: invalid path \"priorities\""), "{unknown}");
    }

    #[test]
    fn deprecated_fields_appear_in_descriptions_but_not_events() {
        let behavior = VersioningBehavior::Pinned.into();
        let old = VersioningOverride {
            behavior,
            pinned_version: "d.1".into(),
            ..Default::default()
        };
        let new = VersioningOverride {
            r#override: pinned("d", "1"),
            ..Default::default()
        };
        let both = VersioningOverride {
            r#override: pinned("d", "1"),
            ..old.clone()
        };
        for sent in [old, new.clone(), both.clone()] {
            assert_eq!(for_event(&sent), Some(new.clone()));
            let stored = WorkflowExecutionVersioningInfo {
                versioning_override: Some(sent),
                ..Default::default()
            };
            assert_eq!(for_description(&stored).versioning_override, Some(both.clone()));
        }
        assert_eq!(for_event(&VersioningOverride::default()), None);
    }

    #[test]
    fn converts_deprecated_override_fields() {
        let deployment = Some(Deployment {
            series_name: "d".into(),
            build_id: "1".into(),
        });
        let behavior = VersioningBehavior::Pinned.into();
        let by_deployment = VersioningOverride {
            behavior,
            deployment,
            ..Default::default()
        };
        let by_text = VersioningOverride {
            behavior,
            pinned_version: "d.1".into(),
            ..Default::default()
        };
        for old in [by_deployment, by_text] {
            assert_eq!(check_override_fields(&old), Ok(()));
            assert_eq!(in_new_fields(&old).r#override, pinned("d", "1"));
        }
        let upgrade = VersioningOverride {
            behavior: VersioningBehavior::AutoUpgrade.into(),
            ..Default::default()
        };
        assert_eq!(in_new_fields(&upgrade).r#override, Some(Override::AutoUpgrade(true)));
        let nothing = VersioningOverride::default();
        assert_eq!(
            check_override_fields(&nothing),
            Err("override behavior is required".into())
        );
    }
}
