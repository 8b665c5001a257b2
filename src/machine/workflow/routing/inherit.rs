//! Decides which versioning settings a new run inherits from its parent or from the previous run.
//!
//! # Contract
//! | New run | Pinned override | Pinned version | Auto-upgrade version and revision |
//! |---|---|---|---|
//! | child | yes, and a pending one-time override | yes | yes |
//! | continue-as-new | yes | unless the command asks for an upgrade | yes; also of a pinned run that upgrades |
//! | retry | yes | if the failed run had inherited it | yes |
//! | cron | yes | no | no |
//!
//! Nothing is inherited across namespaces, on a task queue that is not part of the version, or by a child that has an
//! override of its own. The rules are those of Temporal 1.31.

use alloc::boxed::Box;

use bristlecone_proto::entity::InheritedVersioning;
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::temporal::api::deployment::v1::InheritedAutoUpgradeInfo;
use bristlecone_proto::temporal::api::enums::v1::{ContinueAsNewVersioningBehavior as Initial, VersioningBehavior};
use bristlecone_proto::temporal::api::history::v1::{
    StartChildWorkflowExecutionInitiatedEventAttributes, WorkflowExecutionStartedEventAttributes,
};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::VersioningOverride;
use bristlecone_proto::temporal::api::workflow::v1::versioning_override::Override;

use super::effective;
use crate::entity::Run;
use crate::entity::draft::{Draft, normal_queue};
use crate::workflow::options;

/// Returns what a child inherits from `run`, or `None` if that is nothing.
pub(crate) fn for_child(
    draft: &Draft<'_>,
    run: &Run,
    child: &StartChildWorkflowExecutionInitiatedEventAttributes,
) -> Option<Box<InheritedVersioning>> {
    let may_inherit = child.versioning_override.is_none() && child.namespace_id == draft.id().namespace_id;
    if !may_inherit || !is_in_version(draft, run, child.task_queue.as_ref()) {
        return None;
    }
    let inherited = InheritedVersioning {
        versioning_override: override_if(run, |kind| matches!(kind, Override::Pinned(_) | Override::OneTime(_))),
        ..of_behavior(run, Initial::Unspecified)
    };
    (inherited != InheritedVersioning::default()).then(|| Box::new(inherited))
}

/// Returns what the successor of a run that continues as new on `queue` inherits.
pub(crate) fn for_continue_as_new(
    draft: &Draft<'_>,
    run: &Run,
    queue: Option<&TaskQueue>,
    initial: Initial,
) -> InheritedVersioning {
    // A pinned run is told when its queue routes to a newer version, the *target*. If it then continues as new, it has
    // either upgraded or declined to, so the next run inherits that target as declined.
    let routing = run.head.routing.as_deref();
    let declined_upgrade = routing.and_then(|routing| {
        routing
            .notified_target
            .clone()
            .or_else(|| routing.declined_target.clone())
    });
    if !is_in_version(draft, run, queue) {
        return InheritedVersioning {
            declined_upgrade,
            ..InheritedVersioning::default()
        };
    }
    InheritedVersioning {
        versioning_override: pinned_override(run),
        declined_upgrade,
        ..of_behavior(run, initial)
    }
}

/// Returns what the retry of a run inherits.
pub(crate) fn for_retry(run: &Run) -> InheritedVersioning {
    let mut inherited = of_behavior(run, Initial::Unspecified);
    if run.started.inherited_pinned_version.is_none() {
        inherited.pinned_version = None;
    }
    if let (Some(info), Some(versioning)) = (&mut inherited.auto_upgrade, &run.head.versioning) {
        info.continue_as_new_initial_versioning_behavior = versioning.continue_as_new_initial_versioning_behavior;
    }
    let declined_upgrade = run.started.declined_target_version_upgrade.clone();
    InheritedVersioning {
        versioning_override: pinned_override(run),
        declined_upgrade,
        ..inherited
    }
}

/// Returns what the next run of a cron workflow inherits.
pub(crate) fn for_cron(run: &Run) -> InheritedVersioning {
    InheritedVersioning {
        versioning_override: pinned_override(run),
        ..InheritedVersioning::default()
    }
}

/// Records inherited versioning in a run's first event.
pub(crate) fn apply(inherited: InheritedVersioning, started: &mut WorkflowExecutionStartedEventAttributes) {
    started.versioning_override = inherited.versioning_override;
    started.inherited_pinned_version = inherited.pinned_version;
    started.inherited_auto_upgrade_info = inherited.auto_upgrade;
    started.declined_target_version_upgrade = inherited.declined_upgrade;
}

/// Returns the run's version as either a pinned one or the source of an auto-upgrade.
fn of_behavior(run: &Run, initial: Initial) -> InheritedVersioning {
    let revision = run
        .head
        .versioning
        .as_ref()
        .map_or(0, |versioning| versioning.revision_number);
    match effective(run) {
        (VersioningBehavior::Pinned, pinned_version) if initial == Initial::Unspecified => InheritedVersioning {
            pinned_version,
            ..InheritedVersioning::default()
        },
        // Unlike Temporal, keep a request for the ramping version even if the run has no revision. A run that
        // inherited its pinned version has none.
        (VersioningBehavior::Pinned | VersioningBehavior::AutoUpgrade, Some(version))
            if revision != 0 || initial == Initial::UseRampingVersion =>
        {
            let info = InheritedAutoUpgradeInfo {
                source_deployment_version: Some(version),
                source_deployment_revision_number: revision,
                continue_as_new_initial_versioning_behavior: initial.into(),
            };
            InheritedVersioning {
                auto_upgrade: Some(info),
                ..InheritedVersioning::default()
            }
        }
        _ => InheritedVersioning::default(),
    }
}

/// Returns whether `queue` is the run's own task queue or another one of the run's version.
fn is_in_version(draft: &Draft<'_>, run: &Run, queue: Option<&TaskQueue>) -> bool {
    let Some(queue) = queue.filter(|queue| queue.name != normal_queue(run)) else {
        return true;
    };
    let Some(version) = effective(run).1 else { return false };
    let lookup = draft.ctx().namespaces;
    let has_queue = lookup.version_has_queue(&draft.id().namespace_id, &version, TaskKind::Workflow, &queue.name);
    if !has_queue {
        lookup.note_missing();
    }
    has_queue
}

fn pinned_override(run: &Run) -> Option<VersioningOverride> {
    override_if(run, |kind| matches!(kind, Override::Pinned(_)))
}

fn override_if(run: &Run, is_inherited: impl Fn(&Override) -> bool) -> Option<VersioningOverride> {
    let stored = run.head.versioning.as_ref()?.versioning_override.as_ref()?;
    options::for_event(stored).filter(|current| current.r#override.as_ref().is_some_and(is_inherited))
}
