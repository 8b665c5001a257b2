//! Every kind of *blocker*, with its remedy. A blocker is something in Temporal that prevents a cutover. The plan and
//! the migration job name it, and continue with the rest of the namespace.
//!
//! # Contract
//! A blocking finding is made only from this table. A test compares the table with the one in the guide.

use std::fmt::Display;

use bristlecone_proto::record::SourceFinding;

use crate::source::Error;

/// Declares [`Blocker`] from rows of the form `Variant = "name", "remedy";`.
macro_rules! blockers {
    ($($variant:ident = $name:literal, $remedy:expr;)*) => {
        /// A kind of blocker.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Blocker {
            $($variant,)*
        }

        impl Blocker {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name by which findings and the guide refer to it.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns what the operator must do.
            pub fn remedy(self) -> &'static str {
                match self {
                    $(Self::$variant => $remedy,)*
                }
            }
        }
    };
}

const ALLOW_CROSS_NAMESPACE: &str = "make sure that no workflow sends across the namespace's boundary any more, and \
    pass --allow-cross-namespace to `bristlecone migrate cutover`. Afterwards, what other namespaces send to this one \
    in Temporal is lost, and a command for another namespace fails unless that namespace exists here and \
    system.enableCrossNamespaceCommands is on";

blockers! {
    // The server, and the namespace as a whole.
    NotTemporal = "not-temporal", "give the address of Temporal's frontend";
    AdminServiceClosed = "admin-service-closed", "use credentials with the system admin role, or pass --public-api";
    UntestedVersion = "untested-version", "upgrade Temporal or Bristlecone";
    BasicVisibility = "basic-visibility", "give Temporal an advanced visibility store first";
    ExperimentalUpdates = "experimental-updates",
        "pass --public-api, or turn off frontend.enableUpdateWorkflowExecution";
    SystemNamespace = "system-namespace", "leave it there";
    NamespaceMissing = "namespace-missing", "check its name";
    NamespaceReplaced = "namespace-replaced", "abort the migration, and start it again";
    HandedOver = "handed-over",
        "stop them in that cluster, and then pass --ignore-handover to `bristlecone migrate start`";
    ReplicatedNamespace = "replicated-namespace",
        "remove the other clusters from it with `temporal operator namespace update --cluster`";

    // Settings.
    InvalidSetting = "invalid-setting",
        "change or remove it in Temporal, where an empty value removes a key of the namespace's data. If the problem \
         names a limit, you can instead change that in this cluster, and give `migrate plan` the cluster's \
         --dynamic-config";
    ReservedAttribute = "reserved-attribute", "remove the attribute";

    // Ties to other namespaces.
    CrossNamespace = "cross-namespace", ALLOW_CROSS_NAMESPACE;
    UnknownSender = "unknown-sender", ALLOW_CROSS_NAMESPACE;
    RelativeInOtherNamespace = "relative-in-other-namespace", "let the child close before the cutover";
    NexusEndpoint = "nexus-endpoint",
        "create the endpoint in this cluster. Just before the cutover, either point Temporal's endpoint at the new \
         endpoint's URL, or delete Temporal's endpoint. Temporal retries the requests until the cutover";
    MissingNexusEndpoint = "missing-nexus-endpoint", "create it here";
    DeniedNexusEndpoint = "denied-nexus-endpoint",
        "add the namespace to its callers with `bristlecone auth endpoint set`";
    NexusCaller = "nexus-caller", "let the run close before the cutover";
    PendingNexusOperation = "pending-nexus-operation", "let the operation finish before the cutover";

    // Work that only Temporal can continue.
    BuildIdVersioning = "build-id-versioning", "move its workers to worker deployments, or let the run close";
    RunningStandalone = "running-standalone", "let them finish before the cutover";
    BatchJob = "batch-job", "let it finish, or stop it";
    HiddenWorkflow = "hidden-workflow", "let it close before the cutover";
    FailingCallback = "failing-callback", "repair the callback's receiver, or delete the run";
    RunningBackfill = "running-backfill", "let it finish";
    BufferedActions = "buffered-actions", "let them start before the cutover";
    Stalled = "stalled",
        "run `tdbg workflow refresh-tasks` for the workflow, in case Temporal has lost a task. Otherwise wait until \
         Temporal has finished this work, or terminate the waiting workflow";

    // What cannot be read or imported.
    Unreadable = "unreadable",
        "look for the cause in Temporal's logs, and repair or delete it there. `tdbg workflow delete` also deletes a \
         damaged run, or the workflow behind a schedule or a deployment";
    BadHistory = "bad-history", "reset the run to before the unreadable event, or let it close; then delete it";
    UnknownHistory = "unknown-history", "upgrade Bristlecone, or delete the run";
    UnknownState = "unknown-state", "upgrade Bristlecone, let the run close, or delete it with `tdbg workflow delete`";
    NotImportable = "not-importable",
        "change, reset or delete it. If the problem names a setting, set it to Temporal's value in this cluster \
         instead";
    ReservedId = "reserved-id", "delete it";
    LongNotes = "long-notes", "shorten them";
}

impl Blocker {
    /// Returns the finding. `subject` names the thing in Temporal, such as `schedule nightly`.
    pub fn finding(self, subject: impl Display, problem: impl Display) -> SourceFinding {
        SourceFinding {
            kind: self.name().to_owned(),
            subject: subject.to_string(),
            problem: problem.to_string(),
            remedy: self.remedy().to_owned(),
            is_blocking: true,
        }
    }

    /// Returns the finding as the error of a read.
    pub fn refusal(self, subject: impl Display, problem: impl Display) -> Error {
        Error::Refused(self.finding(subject, problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_has_each_blocker_once_with_the_flags_of_its_remedy() {
        let guide = include_str!("../../docs/reference/migration.md");
        let (_, section) = guide.split_once("## What cannot move\n").unwrap();
        let (section, _) = section.split_once("\n#").unwrap();

        let mut documented = Vec::new();
        for row in section.lines().filter_map(|line| line.strip_prefix("| `")) {
            let (finding, remedy) = row.split_once(" | ").unwrap();
            let names = finding.split(':').next().unwrap();
            for name in names.split(", ").map(|name| name.trim_matches('`')) {
                let blocker = Blocker::ALL.iter().find(|blocker| blocker.name() == name);
                let blocker = blocker.unwrap_or_else(|| panic!("the guide has the unknown blocker {name}"));
                let words = blocker.remedy().split([' ', ',', '`']);
                for flag in words.filter(|word| word.starts_with("--")) {
                    assert!(remedy.contains(flag), "the guide's remedy for {name} lacks {flag}");
                }
                documented.push(name);
            }
        }

        let mut declared: Vec<_> = Blocker::ALL.iter().map(|blocker| blocker.name()).collect();
        declared.sort_unstable();
        documented.sort_unstable();
        assert_eq!(documented, declared);
    }
}
