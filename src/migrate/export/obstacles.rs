//! Says what keeps a namespace from moving, and whether waiting helps.

use bristlecone_proto::EntityKind;
pub(super) use bristlecone_proto::node::scanned_runs::Obstacle;
use bristlecone_proto::node::scanned_runs::obstacle::Kind;

use super::{Error, Result};

/// The most ids that a message names for one kind.
const EXAMPLES_MAX: usize = 5;

/// When an obstacle ends by itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Ends {
    /// Within moments, once no task is dispatched.
    Soon,
    /// When application code finishes.
    Later,
    Never,
}

/// Fails if there are obstacles that no waiting removes, and names them all.
pub(super) fn refuse_lasting(found: &[Obstacle]) -> Result<()> {
    describe(found, |kind| explain(kind).0 == Ends::Never).map_or(Ok(()), |reasons| Err(Error::Fatal(reasons)))
}

/// Describes the obstacles that must end before applications are paused.
pub(super) fn slow(found: &[Obstacle], restarts_activities: bool) -> Option<String> {
    describe(found, |kind| explain(kind).0 >= Ends::Later && !(restarts_activities && kind == Kind::RunningActivity))
}

/// Describes the obstacles that must end before open runs are copied.
pub(super) fn all(found: &[Obstacle], restarts_activities: bool) -> Option<String> {
    describe(found, |kind| !(restarts_activities && kind == Kind::RunningActivity))
}

fn describe(found: &[Obstacle], matters: impl Fn(Kind) -> bool) -> Option<String> {
    let mut kinds: Vec<Kind> = found.iter().map(Obstacle::kind).filter(|kind| matters(*kind)).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let sentence = |kind: Kind| {
        let of_kind = found.iter().filter(|obstacle| obstacle.kind() == kind).take(EXAMPLES_MAX);
        let ids: Vec<String> = of_kind.map(|it| format!("{:?}", EntityKind::decode(&it.encoded_id).1)).collect();
        let (_, problem, remedy) = explain(kind);
        format!("{problem}, for example in {}; {remedy}", ids.join(", "))
    };
    Some(kinds.into_iter().map(sentence).collect::<Vec<_>>().join(". Also, ")).filter(|text| !text.is_empty())
}

fn explain(kind: Kind) -> (Ends, &'static str, &'static str) {
    match kind {
        Kind::RunningActivity => (
            Ends::Later,
            "activities are running",
            "allow a longer --drain-timeout, or pass --restart-activities to run them again in Temporal",
        ),
        Kind::NexusOperation => (Ends::Later, "Nexus operations are pending", "let them finish, or cancel them"),
        Kind::Callback => (Ends::Later, "callbacks or Nexus calls have not been delivered", "check their destinations"),
        Kind::RunningWorkflowTask => (Ends::Soon, "workflow tasks are running", "check their workers"),
        Kind::Message => (Ends::Soon, "messages to other workflows are on their way", "check their receivers"),
        Kind::Standalone => {
            (Ends::Never, "standalone activities or Nexus operations are open", "let them finish, or terminate them")
        }
        Kind::BatchJob => (Ends::Never, "batch jobs are running", "let them finish, or stop them"),
        Kind::TimeSkipping => (Ends::Never, "time skipping is used", "delete those workflows or schedules"),
        Kind::OtherNamespace => (
            Ends::Never,
            "open runs have a parent or child in another namespace, or a Nexus caller in this cluster",
            "let them finish",
        ),
        Kind::LargeHistory => (
            Ends::Never,
            "open runs are above Temporal's limits of 51,200 events or 50 MiB",
            "let them continue as new, or finish",
        ),
        Kind::RetryWithStartTimeout => (
            Ends::Never,
            "activities with a schedule-to-start timeout are being retried, and would time out in Temporal",
            "let them finish",
        ),
        Kind::Paused => (Ends::Never, "workflows are paused, which Temporal cannot import", "unpause them"),
        Kind::InheritedChild => (
            Ends::Never,
            "workflows wait for a child from before their reset, which would not report to them in Temporal",
            "let those children finish",
        ),
        Kind::Quarantine => (Ends::Never, "workflows are quarantined", "release or delete them"),
        Kind::Unspecified => (Ends::Never, "a newer node reports an unknown obstacle", "finish the upgrade"),
    }
}
