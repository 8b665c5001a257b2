//! Describes migrations and exports to operators: the summary in `bristlecone migrate status`, the warnings in the
//! cluster's status, and the metrics.
//!
//! A *direct* write or poll reaches Temporal without passing through this cluster.

use bristlecone_base::prometheus::SampledGauges;
use bristlecone_engine::metadata::MetaView;
use bristlecone_proto::migration::finding::Kind;
use bristlecone_proto::migration::{Finding, Migration, Phase};
use bristlecone_proto::time::nanos;
use bristlecone_runtime::UnixNanos;

use super::report::time_of;

/// How long a write that Temporal accepted after the cutover remains a warning: a day.
const LATE_WRITE_NANOS: i64 = 86_400_000_000_000;

/// Says who owns the namespace, and what happens next.
pub fn summary(migration: &Migration) -> String {
    let address = migration.address();
    let is_copied = migration
        .progress
        .as_ref()
        .is_some_and(|progress| progress.is_first_pass_done);
    let is_requested = migration
        .cutover
        .as_ref()
        .is_some_and(|cutover| cutover.finished.is_none());
    let remote = |next: &str| format!("Temporal at {address} owns the namespace. {next}");
    let local = |next: &str| format!("This cluster owns the namespace. {next}");
    match migration.phase() {
        Phase::Copying
            if is_requested
                && migration
                    .findings
                    .iter()
                    .any(|finding| finding.kind() == Kind::DirectWorker) =>
        {
            remote("A cutover was requested, and waits up to 70s to see whether the direct workers have stopped.")
        }
        Phase::Copying if is_requested => remote("A cutover was requested, and begins after a full comparison."),
        Phase::Copying if is_copied => remote(
            "Its calls are forwarded, and the copy follows it. Point all clients and workers at this cluster, and \
             then run `bristlecone migrate cutover`. You can go back until you run `bristlecone migrate lock`.",
        ),
        Phase::Copying => remote("It is being copied. Clients and workers can already use this cluster's address."),
        Phase::Preparing => remote("The cutover is pausing its schedules."),
        Phase::Draining => remote("The cutover is waiting for the workers' polls to end."),
        Phase::Paused | Phase::Sealed => remote("Calls wait while the cutover copies the last changes."),
        Phase::Watching => local(&format!(
            "Temporal at {address} is watched for clients that still write there. {}",
            last_step(migration)
        )),
        Phase::Completed => local(&format!(
            "It was moved from Temporal at {address}. {}",
            last_step(migration)
        )),
        Phase::Returning => format!(
            "The migration was aborted after its cutover. Calls wait until every shard has stopped running the \
             namespace, and then go to Temporal at {address}."
        ),
        Phase::Discarding => remote("The migration was aborted. Calls are forwarded, and the copy is being deleted."),
        Phase::Forwarding => remote(
            "The migration was aborted, but calls are still forwarded. Point all clients and workers at Temporal, \
             and then run `bristlecone migrate abort --stop-forwarding`.",
        ),
        Phase::Suspended if was_returned(migration) => format!(
            "This cluster was restored from a backup taken after an abort had returned the namespace to Temporal at \
             {address}. Its data here is no copy of Temporal's, so the migration cannot continue. Delete the data with \
             `bristlecone migrate abort --stop-forwarding`, and then start a new migration."
        ),
        Phase::Suspended => format!(
            "This cluster was restored from a backup in which Temporal at {address} owned the namespace. If it was cut \
             over later, Temporal is outdated: restore a later point. Otherwise continue with `bristlecone migrate \
             start --after-restore`, or delete the copy with `bristlecone migrate abort --stop-forwarding`."
        ),
        Phase::ExportSuspended => format!(
            "This cluster was restored from a backup taken during an export. If Temporal at {address} has taken over, \
             delete the namespace here with `bristlecone migrate abort --stop-forwarding`. Otherwise serve it here \
             with `bristlecone migrate abort`."
        ),
        Phase::ExportCopying => local(&format!("Its closed runs are being exported to Temporal at {address}.")),
        Phase::ExportDraining | Phase::ExportQuiescing => local("The export is waiting for running tasks to end."),
        Phase::ExportHeld => local("Calls wait while the export copies the open runs."),
        Phase::Exported => remote(&format!(
            "The export is complete. Point all clients and workers at Temporal's namespace {}, and then run \
             `bristlecone migrate abort --stop-forwarding`, which deletes the namespace here.",
            migration.remote_namespace
        )),
        Phase::ExportUndoing => local(&format!("The export is being undone: {}", migration.failure)),
        Phase::ExportStopped => local(&format!("The export has stopped: {}", migration.failure)),
        Phase::Restoring => local("It is held until its restore from a backup is complete."),
        Phase::Unspecified => "This version does not know the migration's phase.".into(),
    }
}

/// Says whether the namespace is locked in Temporal after the cutover, and what the operator can do next.
fn last_step(migration: &Migration) -> &'static str {
    match &migration.lock {
        None => {
            "Once you are sure that you will stay, run `bristlecone migrate lock`, which cannot be undone. Until then, \
             `bristlecone migrate abort` returns the namespace to Temporal, and loses everything since the cutover."
        }
        Some(lock) if lock.finished.is_none() => "The namespace is being locked there.",
        Some(lock) if !lock.failure.is_empty() => {
            "The lock there is incomplete. Fix the cause, and run `bristlecone migrate lock` again."
        }
        Some(_) if migration.phase() == Phase::Watching => "The namespace is locked there.",
        Some(_) => "The namespace is locked there. Revoke the migration's credentials.",
    }
}

/// Describes each migration or export that cannot finish.
pub fn warnings(view: &MetaView) -> Vec<String> {
    describe_each(view, blocker)
}

/// Describes each migration whose clients have used Temporal after the cutover, in the day before `now`.
pub fn late_write_warnings(view: &MetaView, now: UnixNanos) -> Vec<String> {
    describe_each(view, |migration| {
        late_write(migration, now).map(|finding| format!("{} {}", finding.subject, finding.message))
    })
}

fn describe_each(view: &MetaView, problem: impl Fn(&Migration) -> Option<String>) -> Vec<String> {
    let namespaces = view.namespaces().filter(|entry| !entry.is_deleted());
    let warnings = namespaces.filter_map(|entry| {
        let problem = problem(entry.record.migration.as_deref()?)?;
        Some(format!("migration of namespace {}: {problem}", entry.record.name))
    });
    warnings.collect()
}

/// Sets the gauges of all migrations in the current round of metric sampling.
pub fn sample(gauges: &mut SampledGauges, view: &MetaView) {
    for entry in view.namespaces().filter(|entry| !entry.is_deleted()) {
        let Some(migration) = entry.record.migration.as_deref() else {
            continue;
        };
        let phase = migration.phase();
        let progress = migration.progress.clone().unwrap_or_default();
        let mut set = |name, value: f64| gauges.max(&entry.metrics, name, [&[], &[]], value);
        if is_unfinished(migration) {
            set("migration_runs", progress.runs_total as f64);
            set("migration_runs_copied", progress.runs_copied as f64);
            set("migration_backlog", progress.backlog as f64);
            set("migration_paused", f64::from(u8::from(phase.pauses_polls())));
        }
    }
}

/// Returns whether this migration was aborted after its cutover. Any runs that remain here may have events that
/// Temporal never had.
pub(super) fn was_returned(migration: &Migration) -> bool {
    let started = migration.started.as_ref().map(nanos);
    started.is_some_and(|started| migration.return_time > started)
}

fn is_unfinished(migration: &Migration) -> bool {
    let phase = migration.phase();
    phase.is_importing()
        || phase.is_exporting()
        || phase.is_suspended()
        || phase == Phase::Returning
        || migration.has_paused_schedules
}

/// Returns the error or the refusal that blocks a migration.
fn blocker(migration: &Migration) -> Option<String> {
    if !is_unfinished(migration) {
        return None;
    }
    if migration.phase().is_suspended() {
        return Some(summary(migration));
    }
    let error = migration
        .progress
        .as_ref()
        .map(|progress| progress.error.clone())
        .filter(|error| !error.is_empty());
    let refused = migration
        .findings
        .iter()
        .find(|finding| finding.kind() == Kind::Refused);
    error.or_else(|| refused.map(|finding| format!("{}: {}", finding.subject, finding.message)))
}

/// Returns a recent direct write that came too late to be copied, or a direct poll after the cutover.
fn late_write(migration: &Migration, now: UnixNanos) -> Option<&Finding> {
    let is_local = matches!(migration.phase(), Phase::Watching | Phase::Completed);
    let since = now.saturating_sub(LATE_WRITE_NANOS);
    migration.findings.iter().find(|finding| {
        is_local && matches!(finding.kind(), Kind::DirectWriter | Kind::DirectWorker) && time_of(finding) > since
    })
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::migration::Progress;
    use bristlecone_proto::time::timestamp;

    use super::*;
    use crate::job::report::new_finding;

    #[test]
    fn a_restored_migration_cannot_continue_if_it_had_returned_the_namespace() {
        let restored = |return_time| Migration {
            phase: Phase::Suspended.into(),
            started: Some(timestamp(10)),
            return_time,
            ..Migration::default()
        };
        assert!(!summary(&restored(11)).contains("--after-restore"));
        // An earlier migration of the namespace has returned it, and its data was deleted.
        assert!(summary(&restored(9)).contains("--after-restore"));
    }

    fn migration(phase: Phase, kind: Kind) -> Migration {
        let findings = vec![new_finding(kind, "workflow a", "reason", Some(1))];
        Migration {
            phase: phase.into(),
            findings,
            ..Migration::default()
        }
    }

    #[test]
    fn an_error_or_a_refusal_blocks_only_an_unfinished_migration() {
        let refused = migration(Phase::Copying, Kind::Refused);
        assert_eq!(blocker(&refused).unwrap(), "workflow a: reason");
        let progress = Some(Progress {
            error: "denied".into(),
            ..Progress::default()
        });
        assert_eq!(blocker(&Migration { progress, ..refused }).unwrap(), "denied");
        assert_eq!(blocker(&migration(Phase::Copying, Kind::DirectWriter)), None);
        assert_eq!(blocker(&migration(Phase::Completed, Kind::Refused)), None);
    }

    #[test]
    fn a_direct_write_is_late_for_a_day_after_the_cutover() {
        let completed = migration(Phase::Completed, Kind::DirectWriter);
        assert!(late_write(&completed, LATE_WRITE_NANOS).is_some());
        assert!(late_write(&completed, LATE_WRITE_NANOS + 1).is_none());
        assert!(late_write(&migration(Phase::Copying, Kind::DirectWriter), 1).is_none());
    }
}
