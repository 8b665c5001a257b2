//! Decides which blockers delay an export and which fail it, and describes them.

use std::time::Duration;

use bristlecone_proto::EntityKind;
use bristlecone_proto::migration::Options;
pub(super) use bristlecone_proto::node::scanned_runs::Blocker;
use bristlecone_proto::node::scanned_runs::blocker::Kind;

use super::{Error, Result};

/// The most ids that a message names for one kind.
const EXAMPLES_MAX: usize = 5;

/// When a blocker ends by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ends {
    /// Within moments, once no task is dispatched.
    Soon,
    /// When application code finishes.
    Later,
    Never,
}

/// Fails if there are blockers that waiting does not remove, and names them all.
pub(super) fn check_permanent(found: &[Blocker]) -> Result<()> {
    describe(found, |kind| explain(kind).0 == Ends::Never).map_or(Ok(()), |reasons| Err(Error::Permanent(reasons)))
}

/// Describes the blockers that must end before applications are paused, or returns `None` if the drain is complete.
/// Fails if one is permanent, or if they have outlasted the drain's `time_left`.
pub(super) fn of_drain(found: &[Blocker], options: Options, time_left: Duration) -> Result<Option<String>> {
    check_permanent(found)?;
    let is_late = time_left.is_zero();
    match describe(found, |kind| explain(kind).0 == Ends::Later && !(is_late && is_restarted(kind, options))) {
        Some(reason) if is_late => Err(Error::Permanent(format!("--drain-timeout has passed, and {reason}"))),
        reason => Ok(reason),
    }
}

/// Describes the blockers that must end before open runs are copied.
pub(super) fn of_open_runs(found: &[Blocker], options: Options) -> Option<String> {
    describe(found, |kind| !is_restarted(kind, options))
}

/// Fails if `count` open runs cannot be copied within `pause_max`, when each takes `run_time`.
pub(super) fn check_copy_time(count: i64, run_time: Duration, pause_max: Duration) -> Result<()> {
    let shortest = run_time.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
    if shortest > pause_max {
        return Err(Error::Permanent(format!(
            "copying its {count} open runs takes at least {shortest:.1?}, during which calls wait; allow more than \
             that with --max-pause, or let runs finish"
        )));
    }
    Ok(())
}

fn is_restarted(kind: Kind, options: Options) -> bool {
    options.restarts_activities && kind == Kind::RunningActivity
}

fn describe(found: &[Blocker], matters: impl Fn(Kind) -> bool) -> Option<String> {
    let mut kinds: Vec<Kind> = found.iter().map(Blocker::kind).filter(|kind| matters(*kind)).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let sentence = |kind: Kind| {
        let of_kind = found.iter().filter(|blocker| blocker.kind() == kind).take(EXAMPLES_MAX);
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
        Kind::Message => (Ends::Soon, "messages to other workflows are in flight", "check their receivers"),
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
        Kind::Unspecified => (Ends::Never, "a newer node reports an unknown blocker", "finish the upgrade"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn found(kinds: &[Kind]) -> Vec<Blocker> {
        kinds.iter().map(|kind| Blocker { kind: (*kind).into(), encoded_id: "order".into() }).collect()
    }

    fn failure<T: std::fmt::Debug>(outcome: Result<T>) -> String {
        let Err(Error::Permanent(reason)) = outcome else { panic!("{outcome:?}") };
        reason
    }

    #[test]
    fn a_drain_waits_for_activities_until_its_timeout() {
        let (running, options) = (found(&[Kind::RunningActivity]), Options::default());
        let restarting = Options { restarts_activities: true, ..options };
        assert!(of_drain(&running, options, SECOND).unwrap().is_some());
        assert!(of_drain(&running, restarting, SECOND).unwrap().is_some());
        assert!(failure(of_drain(&running, options, Duration::ZERO)).starts_with("--drain-timeout has passed"));
        assert_eq!(of_drain(&running, restarting, Duration::ZERO).unwrap(), None);
        assert_eq!(of_open_runs(&running, restarting), None);
    }

    #[test]
    fn workflow_tasks_and_messages_delay_only_the_copy_of_open_runs() {
        let brief = found(&[Kind::RunningWorkflowTask, Kind::Message]);
        assert_eq!(of_drain(&brief, Options::default(), Duration::ZERO).unwrap(), None);
        assert!(of_open_runs(&brief, Options::default()).is_some());
    }

    #[test]
    fn a_permanent_or_unknown_kind_fails_the_export_at_once() {
        let mixed = found(&[Kind::RunningActivity, Kind::Paused]);
        assert_eq!(
            failure(of_drain(&mixed, Options::default(), SECOND)),
            r#"workflows are paused, which Temporal cannot import, for example in "order"; unpause them"#
        );
        assert!(check_permanent(&[Blocker { kind: i32::MAX, encoded_id: String::new() }]).is_err());
    }

    #[test]
    fn open_runs_must_fit_into_the_pause() {
        assert!(check_copy_time(60, SECOND, 60 * SECOND).is_ok());
        assert!(failure(check_copy_time(61, SECOND, 60 * SECOND)).contains("61 open runs"));
    }
}
