//! Scans the shards for an export to Temporal (`src/migrate`). It lists a namespace's runs, the state that is not in
//! their histories, and the blockers.
//!
//! # Contract
//! Closed runs are listed by close time, and the caller keeps a *cursor* with its position in each slot. A shard's time
//! is never set back during an export, so a run that closes later never sorts before its slot's cursor. A caller that
//! keeps the cursors therefore sees each closed run once, and the runs of one workflow id in the order in which they
//! closed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bristlecone_machine::{Run, execution_expiration, run_expiration};
use bristlecone_proto::entity::{EntityId, SlotRange};
use bristlecone_proto::node::scan_runs::{Cursor, Part};
use bristlecone_proto::node::scanned_runs::blocker::Kind;
use bristlecone_proto::node::scanned_runs::{self, Blocker};
use bristlecone_proto::node::{ScanRuns, ScannedRuns, request, response};
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::common::v1::SearchAttributes;
use bristlecone_proto::temporal::api::common::v1::callback::Variant;
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::time::{NANOS_PER_MS, duration_nanos, nanos};
use bristlecone_proto::{EntityKind, Message, record};
use bristlecone_storage::state::keys::{self, Attribute, Id, IndexValue, Key, OPEN, Slot};
use bristlecone_storage::state::{Direction, Error, Read};
use tokio::time::Instant;

use super::MigrationScanner;
use crate::loader::{self, LoadError};
use crate::metadata::slots;
use crate::routing::Result;
use crate::routing::errors::unexpected_response;
use crate::routing::fan_out::{divide, fan_out, owned_slots};

/// The most runs of one slot that a scan returns.
pub const RUNS_PER_SLOT: usize = 8;
/// A shard adds no further run to a response of this size.
const RESPONSE_BYTES: usize = 256 << 10;
const BLOCKERS_PER_KIND: usize = 5;
/// Temporal's default limits, above which it terminates a run.
const TEMPORAL_EVENTS_MAX: i64 = 50 << 10;
const TEMPORAL_HISTORY_BYTES_MAX: i64 = 50 << 20;
/// The activity that runs for as long as a session of the Go SDK is open.
const SESSION_ACTIVITY_TYPE: &str = "internalSessionCreationActivity";
/// An activity's next attempt must start with a margin before its timeout. The margin is half of the timeout, but at
/// most this many nanoseconds.
const START_MARGIN_MAX: i64 = 30_000 * NANOS_PER_MS;
/// Far longer than it takes from closing a run until its rows are applied, in nanoseconds.
const COMMIT_TIME_MAX: i64 = 60_000 * NANOS_PER_MS;
/// The prefix of the workflow types of batch jobs.
pub const BATCH_JOB_TYPE: &str = "temporal-sys-batch-workflow";

/// Reads one slot.
struct Scan<'a> {
    rows: &'a dyn Read,
    slot: Slot,
    namespace_id: &'a str,
    search_attributes: &'a [String],
    /// Every run that closes before this Unix time in nanoseconds is in `rows`.
    past: i64,
}

impl MigrationScanner {
    /// Returns the next runs of all slots after their `cursors`, or the blockers of an export. Each shard is read
    /// after a read barrier.
    ///
    /// # Errors
    /// `UNAVAILABLE` or `DEADLINE_EXCEEDED` if a shard does not respond, or `DATA_LOSS` if a run is corrupt.
    pub async fn scan_runs(
        &self,
        namespace_id: &str,
        part: Part,
        cursors: &BTreeMap<u32, Cursor>,
        deadline: Instant,
    ) -> Result<ScannedRuns> {
        let namespace = if part == Part::Blockers {
            self.router.meta().namespace_by_id(namespace_id).cloned()
        } else {
            None
        };

        let mut all = ScannedRuns::default();
        let take = |of_shard: ScannedRuns| -> Result<()> {
            all.runs.extend(of_shard.runs);
            all.blockers.extend(of_shard.blockers);
            Ok(())
        };
        let ask = |asked: Range<Slot>| {
            let cursors = cursors.range(u32::from(asked.start)..u32::from(asked.end));
            let scan = ScanRuns {
                // `scan_shard` sets this.
                group_id: 0,
                namespace_id: namespace_id.to_owned(),
                slots: Some(slots::to_message(&asked)),
                part: part.into(),
                cursors: cursors.map(|(slot, cursor)| (*slot, cursor.clone())).collect(),
                search_attributes: namespace
                    .iter()
                    .flat_map(|entry| entry.record.search_attributes.keys())
                    .cloned()
                    .collect(),
            };
            self.scan_shard(asked.start, scan, deadline)
        };
        fan_out(divide(&self.router.meta(), slots::ALL), usize::MAX, ask, take).await?;
        Ok(all)
    }

    async fn scan_shard(
        &self,
        first: Slot,
        scan: ScanRuns,
        deadline: Instant,
    ) -> Result<(Option<SlotRange>, ScannedRuns)> {
        let group_id = self.router.owner_of(first)?;
        let scan = ScanRuns { group_id, ..scan };
        let serve = |scan| self.serve_scan(scan);
        match self
            .router
            .ask_leader(group_id, scan, request::Kind::ScanRuns, serve, deadline)
            .await?
        {
            response::Kind::ScannedRuns(scanned) => Ok((scanned.slots, scanned)),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Scans a shard that this node leads.
    pub async fn serve_scan(&self, scan: ScanRuns) -> response::Kind {
        let (shard, asked) = match self.router.confirm_leader_of_slots(scan.group_id, scan.slots).await {
            Ok(led) => led,
            Err(redirect) => return redirect,
        };
        let group_id = shard.group.id();
        let past = shard.wall().saturating_sub(COMMIT_TIME_MAX);
        let scanned = self.store.read(move |store| {
            let view = store.view();
            owned_slots(&*view, group_id, asked)?
                .map(|owned| scan_slots(&*view, owned, &scan, past))
                .transpose()
        });
        match scanned.await {
            Ok(Some(scanned)) => response::Kind::ScannedRuns(scanned),
            Ok(None) => self.router.not_leader(group_id),
            Err(LoadError::Store(error)) => response::Kind::Failed(self.store.read_failed(&error)),
            Err(LoadError::Corrupt(reason)) => response::Kind::Failed(reply::plain(code::DATA_LOSS, reason)),
        }
    }
}

fn scan_slots(
    rows: &dyn Read,
    owned: Range<Slot>,
    request: &ScanRuns,
    past: i64,
) -> std::result::Result<ScannedRuns, LoadError> {
    let mut found = ScannedRuns {
        slots: Some(slots::to_message(&owned)),
        ..ScannedRuns::default()
    };
    let mut bytes = 0;
    let beginning = Cursor::default();
    for slot in owned {
        let scan = Scan {
            rows,
            slot,
            namespace_id: &request.namespace_id,
            search_attributes: &request.search_attributes,
            past,
        };
        if request.part() == Part::Blockers {
            scan.find_blockers(&mut found.blockers)?;
            continue;
        }
        let cursor = request.cursors.get(&u32::from(slot)).unwrap_or(&beginning);
        for (time, run_id) in scan.after(request.part(), cursor, RUNS_PER_SLOT)? {
            let run = scan.describe(time, run_id)?;
            bytes += run.encoded_len();
            found.runs.push(run);
            if bytes >= RESPONSE_BYTES {
                return Ok(found);
            }
        }
    }
    Ok(found)
}

impl Scan<'_> {
    /// Returns the times and ids of up to `limit` runs, oldest first.
    fn after(&self, part: Part, cursor: &Cursor, limit: usize) -> std::result::Result<Vec<(i64, String)>, Error> {
        let all = &Attribute::All;
        let absent = &IndexValue::Absent;
        let range = match part {
            Part::Closed => keys::index_closed(self.slot, self.namespace_id, all, absent, cursor.time, OPEN.0 - 1),
            Part::Open | Part::Blockers => {
                keys::index_started(self.slot, self.namespace_id, all, absent, cursor.time, i64::MAX)
            }
        };
        let mut found = Vec::new();
        self.rows.scan(&range, Direction::Reverse, &mut |key, _| {
            if let Ok((_, Key::Index { close, start, run, .. })) = Key::parse(key) {
                let Reverse(time) = if close == OPEN { start } else { close };
                let run_id = run.to_string();
                if !cursor.run_ids.contains(&run_id) {
                    found.push((time, run_id));
                }
            }
            if found.len() < limit {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        Ok(found)
    }

    fn describe(&self, time: i64, run_id: String) -> std::result::Result<scanned_runs::Run, LoadError> {
        let (id, listed) = self.listing(&run_id)?;
        let mut scanned = scanned_runs::Run {
            slot: self.slot.into(),
            time,
            encoded_id: listed.workflow_id,
            is_batch_job: listed.workflow_type.starts_with(BATCH_JOB_TYPE),
            ..scanned_runs::Run::default()
        };
        if id.kind() == EntityKind::Schedule {
            let schedule = loader::entity(self.rows, self.slot, &id)?.schedule;
            scanned.schedule = schedule
                .as_ref()
                .map(|schedule| record::Schedule::clone(&schedule.definition));
            scanned.schedule_head = schedule
                .as_ref()
                .map(|schedule| record::ScheduleHead::clone(&schedule.head));
        } else if listed.close_time.is_some() {
            let head = loader::head(self.rows, self.slot, &run_id)?
                .ok_or_else(|| unreadable(&id, "its head row is missing or corrupt"))?;
            let record = loader::record(self.rows, self.slot, &id)?;
            let current_run_id = record.map_or_default(|record| record.current_run_id);
            scanned.next_event_id = head.next_event_id;
            scanned.skips_time = head.time_skipping.is_some();
            if head.clock_lead != 0 {
                let current = loader::head(self.rows, self.slot, &current_run_id)?;
                scanned.skips_time |= sorts_too_late(time, current.as_ref(), self.past);
            }
            scanned.restored_time = head.restored_time;
            scanned.lacks_current_run = current_run_id.is_empty();
        } else {
            let run = self.load(&id, &run_id)?;
            scanned.next_event_id = run.head.next_event_id;
            scanned.activities = run
                .activities
                .iter()
                .filter_map(|(_, activity)| if_changed(activity))
                .collect();
            scanned.family_timeout = family_timeout(&run).unwrap_or(0);
        }
        Ok(scanned_runs::Run { run_id, ..scanned })
    }

    fn find_blockers(&self, found: &mut Vec<Blocker>) -> std::result::Result<(), LoadError> {
        let mut add = |kind: Kind, encoded_id: &str, time: i64| add_blocker(found, kind, encoded_id, time);
        let Self {
            rows,
            slot,
            namespace_id,
            ..
        } = *self;
        let waiting = [
            keys::outbox_of_namespace(slot, namespace_id),
            keys::calls_of_namespace(slot, namespace_id),
        ];
        for range in waiting.into_iter().chain([keys::quarantined(slot)]) {
            rows.scan(&range, Direction::Forward, &mut |key, _| {
                match Key::parse(key) {
                    Ok((_, Key::Outbox { workflow, sequence, .. })) => {
                        add(Kind::Message, &workflow, sequence.cast_signed());
                    }
                    Ok((_, Key::Call { workflow, .. })) => add(Kind::Callback, &workflow, 0),
                    Ok((_, Key::Quarantine { namespace, workflow })) if namespace == Id::new(namespace_id) => {
                        add(Kind::Quarantine, &workflow, 0);
                    }
                    _ => {}
                }
                ControlFlow::Continue(())
            })?;
        }
        let mut cursor = Cursor::default();
        loop {
            let page = self.after(Part::Open, &cursor, 256)?;
            if page.is_empty() {
                return Ok(());
            }
            for (time, run_id) in page {
                let (id, listed) = self.listing(&run_id)?;
                for (kind, time) in self.blockers_of(&id, &listed)? {
                    add(kind, &id.encoded_id, time);
                }
                cursor.advance(time, run_id);
            }
        }
    }

    /// Returns the blockers of an open run or a schedule, each with its `Blocker.time`.
    fn blockers_of(
        &self,
        id: &EntityId,
        listed: &record::Visibility,
    ) -> std::result::Result<Vec<(Kind, i64)>, LoadError> {
        let mut kinds = Vec::new();
        let mut timed = Vec::new();
        let mut has_removed_attribute = self.has_removed_attribute(listed.search_attributes.as_ref());
        match id.kind() {
            EntityKind::Activity | EntityKind::NexusOperation => kinds.push(Kind::Standalone),
            EntityKind::Schedule => {
                let Some(schedule) = loader::entity(self.rows, self.slot, id)?.schedule else {
                    return Ok(timed);
                };
                let jitter = duration_nanos(schedule.definition.spec.as_ref().and_then(|spec| spec.jitter.as_ref()));
                let is_paused = schedule.head.state.as_ref().is_some_and(|state| state.paused);
                kinds.extend(schedule.head.time_skipping.is_some().then_some(Kind::TimeSkipping));
                kinds.extend((jitter > 0 && !is_paused).then_some(Kind::ScheduleWithJitter));
                has_removed_attribute = self.has_removed_attribute(schedule.definition.search_attributes.as_ref());
            }
            EntityKind::Workflow => {
                let run = self.load(id, &listed.run_id)?;
                kinds = blockers_of_run(&run, self.namespace_id);
                kinds.extend(self.has_inherited_child(&run)?.then_some(Kind::InheritedChild));
                has_removed_attribute |= self.has_removed_attribute(run.started.search_attributes.as_ref());
                timed.extend(
                    run.activities
                        .iter()
                        .filter_map(|(_, activity)| start_deadline(&run, activity)),
                );
                let started = run
                    .activities
                    .iter()
                    .filter_map(|(_, activity)| activity.started_time.as_ref().map(nanos));
                timed.extend(started.min().map(|time| (Kind::RunningActivity, time)));
                // The retry of a workflow task is no blocker. It has no events, and SDKs let it time out if it fails
                // again. Temporal makes the next attempt.
                let is_retry = run.head.workflow_task.as_ref().is_some_and(|task| task.attempt > 1);
                if (run.has_started_task() && !is_retry) || !run.buffered.is_empty() {
                    // Use the original schedule time, which stays the same while a worker renews the task for a local
                    // activity.
                    let first = run
                        .head
                        .workflow_task
                        .as_ref()
                        .and_then(|task| task.original_scheduled_time.or(task.scheduled_time));
                    timed.push((Kind::RunningWorkflowTask, first.as_ref().map_or(0, nanos)));
                }
            }
        }
        kinds.extend(has_removed_attribute.then_some(Kind::RemovedAttribute));
        Ok(kinds.into_iter().map(|kind| (kind, 0)).chain(timed).collect())
    }

    fn has_removed_attribute(&self, attributes: Option<&SearchAttributes>) -> bool {
        let is_known = |name: &String| self.search_attributes.contains(name) || bristlecone_query::is_reserved(name);
        attributes.is_some_and(|attributes| !attributes.indexed_fields.keys().all(is_known))
    }

    /// Returns whether a run waits for a child from before a reset. That child reports to the run that was reset, and
    /// no event links the old run to the new run.
    fn has_inherited_child(&self, run: &Run) -> std::result::Result<bool, Error> {
        let oldest = run.children.iter().map(|(_, child)| child.initiated_batch_id).min();
        let Some((reset, batch_id)) = run.head.reset_start_time.zip(oldest) else {
            return Ok(false);
        };
        let batch = self.rows.get(&Key::history(&run.id, batch_id).encode(self.slot))?;
        let initiated = batch.and_then(|batch| History::decode(batch).ok()?.events.first()?.event_time);
        Ok(initiated.is_none_or(|time| nanos(&time) < nanos(&reset)))
    }

    fn listing(&self, run_id: &str) -> std::result::Result<(EntityId, record::Visibility), LoadError> {
        let key = Key::Visibility {
            namespace: Id::new(self.namespace_id),
            run: Id::new(run_id),
        };
        let listed = self
            .rows
            .get(&key.encode(self.slot))?
            .and_then(|row| record::Visibility::decode(row).ok());
        let listed = listed.ok_or_else(|| {
            LoadError::Corrupt(format!(
                "run {run_id} has no visibility record; run `bristlecone visibility rebuild`"
            ))
        })?;
        let namespace_id = self.namespace_id.to_owned();
        let encoded_id = listed.workflow_id.clone();
        Ok((
            EntityId {
                namespace_id,
                encoded_id,
                namespace: String::new(),
            },
            listed,
        ))
    }

    fn load(&self, id: &EntityId, run_id: &str) -> std::result::Result<Run, LoadError> {
        match loader::run(self.rows, self.slot, id, run_id) {
            Ok(Some((run, _))) => Ok(run),
            Ok(None) => Err(unreadable(id, "no history")),
            Err(LoadError::Corrupt(reason)) => Err(unreadable(id, &reason)),
            Err(error @ LoadError::Store(_)) => Err(error),
        }
    }
}

/// Keeps the few blockers of each kind that have the lowest times, and one for each entity.
fn add_blocker(found: &mut Vec<Blocker>, kind: Kind, encoded_id: &str, time: i64) {
    let new = || Blocker {
        kind: kind.into(),
        encoded_id: encoded_id.to_owned(),
        time,
    };
    let is_full = found.iter().filter(|known| known.kind() == kind).count() >= BLOCKERS_PER_KIND;
    let rivals = found
        .iter_mut()
        .filter(|known| known.kind() == kind && (is_full || known.encoded_id == encoded_id));
    match rivals.max_by_key(|known| (known.encoded_id == encoded_id, known.time)) {
        Some(rival) if time < rival.time => *rival = new(),
        Some(_) => {}
        None => found.push(new()),
    }
}

/// Returns the time by which the activity's next attempt must start. There is such a time if the run has a timeout, or
/// if the activity has a schedule-to-start or schedule-to-close timeout. Temporal measures those two activity timeouts
/// from the scheduled event.
fn start_deadline(run: &Run, activity: &record::Activity) -> Option<(Kind, i64)> {
    let scheduled = nanos(&activity.first_scheduled_time.or(activity.scheduled_time)?);
    let own = [activity.schedule_to_start_timeout, activity.schedule_to_close_timeout];
    let of_run = run_expiration(run).map(|time| time.saturating_sub(scheduled));
    let timeout = own
        .iter()
        .map(|timeout| duration_nanos(timeout.as_ref()))
        .chain(of_run)
        .filter(|timeout| *timeout > 0)
        .min()?;
    let is_running = activity.started_time.is_some();
    let kind = if is_running {
        Kind::RunningActivityDeadline
    } else {
        Kind::WaitingActivityDeadline
    };
    Some((
        kind,
        scheduled.saturating_add(timeout - (timeout / 2).min(START_MARGIN_MAX)),
    ))
}

fn blockers_of_run(run: &Run, namespace_id: &str) -> Vec<Kind> {
    let is_other = |id: &String| !id.is_empty() && id != namespace_id;
    // A callback without an HTTP URL leads to a Nexus caller in this cluster, which Temporal cannot find.
    let has_local_caller = run
        .started
        .completion_callbacks
        .iter()
        .chain(&run.head.attached_callbacks)
        .any(|callback| !matches!(&callback.variant, Some(Variant::Nexus(nexus)) if nexus.url.starts_with("http")));
    let has_relative_elsewhere = is_other(&run.started.parent_workflow_namespace_id)
        || run.children.iter().any(|(_, child)| is_other(&child.namespace_id));
    // Temporal would measure the schedule-to-start timeout of a retry from the first attempt, and fail the activity
    // immediately.
    let would_time_out = |activity: &record::Activity| {
        let to_start = duration_nanos(activity.schedule_to_start_timeout.as_ref());
        let to_close = duration_nanos(activity.schedule_to_close_timeout.as_ref());
        activity.attempt > 1 && to_start > 0 && (to_close == 0 || to_start < to_close)
    };
    let activities = || run.activities.iter().map(|(_, activity)| activity);
    let is_large = run.head.next_event_id > TEMPORAL_EVENTS_MAX || run.head.history_size > TEMPORAL_HISTORY_BYTES_MAX;
    // The history has the time at which the execution expires. A run timeout that ends at that time, to within a
    // second, therefore stays the same in Temporal, and is no blocker.
    let is_capped = |time: i64| execution_expiration(run).is_some_and(|cap| cap - time < 1_000 * NANOS_PER_MS);
    let checks = [
        (Kind::NexusOperation, !run.nexus_operations.is_empty()),
        (
            Kind::Session,
            activities()
                .any(|activity| activity.started_time.is_some() && activity.activity_type == SESSION_ACTIVITY_TYPE),
        ),
        (Kind::Cron, !run.started.cron_schedule.is_empty()),
        (
            Kind::BatchJob,
            run.started
                .workflow_type
                .as_ref()
                .is_some_and(|workflow_type| workflow_type.name.starts_with(BATCH_JOB_TYPE)),
        ),
        (Kind::TimeSkipping, has_own_clock(&run.head)),
        (Kind::OtherNamespace, has_local_caller || has_relative_elsewhere),
        (Kind::LargeHistory, is_large),
        (Kind::RetryWithStartTimeout, activities().any(would_time_out)),
        (Kind::Paused, run.is_paused()),
        (
            Kind::RunTimeout,
            run_expiration(run).is_some_and(|time| !is_capped(time)),
        ),
    ];
    checks
        .into_iter()
        .filter_map(|(kind, applies)| applies.then_some(kind))
        .collect()
}

/// Returns an activity without its payloads, if its state differs from what its scheduled event implies.
fn if_changed(activity: &record::Activity) -> Option<record::Activity> {
    let has_run = activity.attempt > 1 || activity.started_time.is_some();
    (has_run || activity.paused || activity.original_options.is_some()).then(|| record::Activity {
        heartbeat_details: None,
        last_failure: None,
        ..activity.clone()
    })
}

/// Returns when a run that has a parent or children times out. Returns `None` for any other run, or if it has no
/// timeout.
fn family_timeout(run: &Run) -> Option<i64> {
    let has_family = run.started.parent_workflow_execution.is_some() || !run.children.is_empty();
    if !has_family {
        return None;
    }

    let of_run = Some(duration_nanos(run.started.workflow_run_timeout.as_ref())).filter(|timeout| *timeout > 0);
    let of_chain = run
        .started
        .workflow_execution_expiration_time
        .as_ref()
        .map(nanos)
        .filter(|time| *time > 0);
    let times = of_run
        .map(|timeout| run.start_time.saturating_add(timeout))
        .into_iter()
        .chain(of_chain);
    times.min()
}

fn unreadable(id: &EntityId, reason: &str) -> LoadError {
    LoadError::Corrupt(format!(
        "a run of {:?} cannot be read ({reason}); delete that run so that the export can continue",
        id.business_id()
    ))
}

/// Returns whether an open run's times are, or may get, ahead of real time. Temporal would fire its timers late.
fn has_own_clock(head: &record::Head) -> bool {
    head.time_skipping.is_some() || head.clock_lead != 0
}

/// Returns whether a run that was ahead of a repaired clock cannot be exported, because of the time at which it
/// `closed`. A time that is not before `past` would make a scan skip the runs that close next. A time after that of the
/// `current` run of its id would make Temporal take the wrong run for the current one.
fn sorts_too_late(closed: i64, current: Option<&record::Head>, past: i64) -> bool {
    let current_closed = current.and_then(|head| head.close_time.as_ref()).map(nanos);
    closed >= past || current_closed.is_some_and(|time| time < closed)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::time::timestamp;

    use super::*;

    #[test]
    fn a_run_that_was_ahead_is_exported_once_it_sorts_before_all_later_runs() {
        let current = |closed: Option<i64>| record::Head {
            close_time: closed.map(timestamp),
            ..record::Head::default()
        };
        assert!(sorts_too_late(50, Some(&current(Some(50))), 40), "in the future");
        assert!(sorts_too_late(50, Some(&current(Some(30))), 90), "after its successor");
        for closed in [Some(50), Some(60), None] {
            assert!(!sorts_too_late(50, Some(&current(closed)), 90), "{closed:?}");
        }
    }
}
