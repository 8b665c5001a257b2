//! The script commands and arguments for deployment versions, which are written as `name:build`.
//!
//! - `current shop:1 revision=1 [queue=q]`, `ramp shop:2 percent=100 revision=2 [queue=q]`: set a queue's routing.
//!   `unversioned` stands for unversioned workers.
//! - `not-polled shop:1 queue=other`: removes a queue from a version.
//! - `versions`: prints the versioning state of the current run.
//! - `version=shop:1` gives the worker's version in `take`, `take-activity`, `complete` and an eager `start`. With
//!   `complete`, add the behavior: `pinned` or `auto-upgrade`.
//! - `pin=shop.1`, `once=shop:1` or `auto-upgrade` gives an override in `start`, `options` and `child`.
//! - `upgrade` or `use-ramp` gives the initial behavior in `continue-as-new`.

use bristlecone_machine::versioning::{self, Target};
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentOptions;
use bristlecone_proto::temporal::api::enums::v1::{
    ContinueAsNewVersioningBehavior, VersioningBehavior, WorkerVersioningMode,
};
use bristlecone_proto::temporal::api::workflow::v1::VersioningOverride;
use bristlecone_proto::temporal::api::workflow::v1::versioning_override::{
    OneTimeOverride, Override, PinnedOverride, PinnedOverrideBehavior,
};

use super::standalone::entity_of;
use super::{Commands, Line};
use crate::shell::print;

impl Commands {
    /// Executes one of this module's commands and returns its output.
    pub fn versions(&mut self, line: &Line) -> String {
        let lookup = &mut self.shell.lookup;
        let queue = line.or("queue", "q");
        let version = if line.arg() == "unversioned" { "" } else { line.arg() };
        let target = Target {
            version: version.into(),
            revision: line.number("revision").unwrap_or(0),
        };
        match line.name() {
            "current" => lookup.routes.entry(queue).or_default().current = target,
            "ramp" => {
                let route = lookup.routes.entry(queue).or_default();
                route.ramping = target;
                route.ramp_percentage = line.number("percent").unwrap_or(0) as f32;
            }
            "not-polled" => drop(lookup.missing_queues.insert((target.version, queue))),
            _ => return self.print_versions(line),
        }
        "set\n".into()
    }

    fn print_versions(&self, line: &Line) -> String {
        let run = self
            .shell
            .entity(&entity_of(line))
            .and_then(|entity| entity.current())
            .expect("a current run");
        let info = run
            .head
            .versioning
            .as_ref()
            .map_or_else(|| "unversioned".into(), print::compact);
        let sticky = run.head.sticky.as_ref().map_or("none", |sticky| &sticky.queue);
        let confirmations = self.shell.lookup.confirmations.take();
        format!(
            "{info}\nkey version {:?}, sticky {sticky}, metadata confirmations {confirmations}\n",
            run.key_version()
        )
    }
}

/// Returns the deployment options of the worker that `version=` names.
pub fn worker_options(line: &Line) -> Option<WorkerDeploymentOptions> {
    let version = versioning::parse(line.value("version")?)?;
    Some(WorkerDeploymentOptions {
        deployment_name: version.deployment_name,
        build_id: version.build_id,
        worker_versioning_mode: WorkerVersioningMode::Versioned.into(),
    })
}

pub fn behavior(line: &Line) -> VersioningBehavior {
    match (line.has("pinned"), line.has("auto-upgrade")) {
        (true, _) => VersioningBehavior::Pinned,
        (_, true) => VersioningBehavior::AutoUpgrade,
        _ => VersioningBehavior::Unspecified,
    }
}

pub fn initial_behavior(line: &Line) -> ContinueAsNewVersioningBehavior {
    match (line.has("upgrade"), line.has("use-ramp")) {
        (true, _) => ContinueAsNewVersioningBehavior::AutoUpgrade,
        (_, true) => ContinueAsNewVersioningBehavior::UseRampingVersion,
        _ => ContinueAsNewVersioningBehavior::Unspecified,
    }
}

pub fn versioning_override(line: &Line) -> Option<VersioningOverride> {
    let pinned = line.value("pin").map(|text| {
        let behavior = PinnedOverrideBehavior::Pinned.into();
        Override::Pinned(PinnedOverride {
            behavior,
            version: versioning::parse_legacy(text),
        })
    });
    let once = |text| {
        Override::OneTime(OneTimeOverride {
            target_deployment_version: versioning::parse(text),
        })
    };
    let upgrade = line.has("auto-upgrade").then_some(Override::AutoUpgrade(true));
    let kind = pinned.or(line.value("once").map(once)).or(upgrade)?;
    Some(VersioningOverride {
        r#override: Some(kind),
        ..VersioningOverride::default()
    })
}
