//! Computes a step's row changes by comparing the draft with the entity's previous state. The *draft* is the step's
//! working copy of the entity, and calls this module when the step ends.
//!
//! A *backlog row* is a stored task that waits for a worker.
//!
//! # Contract
//! Unchanged rows are not written. Backlog and visibility rows are pure functions of the state, so their changes are
//! found by deriving them from both versions and comparing the results.

use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_proto::{Feature, record};

use super::{Draft, PendingHistory};
use crate::entity::row::Row;
use crate::entity::rows::Rows;
use crate::entity::{Due, DueKind, Run, Schedule};
use crate::entity::{archival, calls, deadline, permits, tasks, usage, visibility};
use crate::{Usage, activity, nexus, schedule};

impl Draft<'_> {
    /// Returns the step's row changes.
    pub(super) fn rows(&mut self) -> Vec<Row> {
        let mut rows = Vec::with_capacity(8);
        self.align_record();
        self.make_closed_runs_due();
        self.list_priorities();
        self.record_written_times();
        rows.extend(
            Some(self.count_usage())
                .filter(|change| !change.is_zero())
                .map(Row::Usage),
        );
        for (run_id, writing) in core::mem::take(&mut self.writing) {
            self.index_due(&run_id);
            self.run_rows(&run_id, writing, &mut rows);
        }
        for run_id in core::mem::take(&mut self.purged) {
            self.purge_rows(run_id, &mut rows);
        }
        self.schedule_rows(&mut rows);
        self.callback_rows(&mut rows);
        rows.extend(self.entity.sends.writes().map(|(sequence, send)| Row::Send {
            sequence: *sequence,
            send,
        }));
        rows.extend(self.entity.receipts.writes().map(|(key, receipt)| Row::Receipt {
            key: key.clone(),
            receipt,
        }));
        self.deadline_rows(&mut rows);
        self.drop_empty_record();
        if self.entity.record != self.before.record {
            if let Some(record) = &mut self.entity.record {
                record.is_test_format = self.ctx.has_feature(Feature::TestOnly);
            }
            rows.push(Row::Entity(self.entity.record.clone()));
            let before = self
                .before
                .record
                .as_ref()
                .and_then(|record| record.dirty_marker.as_ref());
            let marker = self
                .entity
                .record
                .as_ref()
                .and_then(|record| record.dirty_marker.as_ref());
            rows.extend((before != marker).then(|| Row::DirtyMarker(marker.cloned())));
        }
        if self.drops_run_counts {
            rows.extend([Row::DropRunCounts, Row::DropUsage]);
        }
        rows
    }

    /// Copies into the entity record the fields of the current run that are needed without loading the run.
    fn align_record(&mut self) {
        let Some(record) = &mut self.entity.record else { return };
        if record.current_run_id.is_empty() {
            record.request_ids.clear();
            return;
        }
        let Some(run) = self.entity.runs.get(&record.current_run_id) else {
            return;
        };
        record.current_status = run.head.status;
        if !run.is_running() {
            record.last_task_id = run.last_task_id();
        }
        if run.head.import_id != 0 {
            // The source's clock may be ahead, but a time in the future would mean that the entity needs adjusting.
            record.current_start_time = Some(timestamp(run.real_time(run.start_time).min(self.ctx.now).0));
        } else if !self.before.runs.contains_key(&run.id) {
            record.current_start_time = Some(timestamp(self.ctx.now.0));
        }
        if record.request_ids != run.head.request_ids {
            record.request_ids.clone_from(&run.head.request_ids);
        }
    }

    /// Makes the runs that this step closed due for archival, however they closed.
    fn make_closed_runs_due(&mut self) {
        if !self.ctx.namespace.archives.any() {
            return;
        }
        let is_new = |id: &&String| self.was_running(id) && self.get(id).is_some_and(|run| !run.is_running());
        let closed: Vec<String> = self.writing.keys().filter(is_new).cloned().collect();
        for run_id in closed {
            if archival::needs_archival(self, &run_id) {
                archival::make_due(self, &run_id);
            }
        }
    }

    /// Copies the priority key and fairness key of each changed run into its head, from which its visibility record is
    /// derived.
    fn list_priorities(&mut self) {
        for run_id in self.writing.keys() {
            let Some(run) = self.entity.runs.get_mut(run_id) else {
                continue;
            };
            let (priority, fairness) = visibility::priority_keys(run);
            if run.head.listed_priority_key != priority || run.head.listed_fairness_key != fairness {
                let keys = (priority, String::from(fairness));
                let head = &mut *Arc::make_mut(run).head;
                (head.listed_priority_key, head.listed_fairness_key) = keys;
            }
        }
    }

    /// Records the step's time in the head of each changed run and schedule. A time in the future stays until
    /// `entity/adjust.rs` has handled it.
    fn record_written_times(&mut self) {
        let now = self.ctx.now.0;
        for run_id in self.writing.keys() {
            if let Some(run) = self.entity.runs.get_mut(run_id)
                && run.head.written_time < now
            {
                Arc::make_mut(run).head.written_time = now;
            }
        }

        let before = self.before.schedule.as_ref();
        if let Some(schedule) = &mut self.entity.schedule
            && before.is_none_or(|before| before.head != schedule.head)
            && schedule.head.written_time.is_none_or(|written| nanos(&written) < now)
        {
            schedule.head.written_time = Some(timestamp(now));
        }
    }

    /// Records the size of each changed run and schedule in its head, and returns the change of the namespace's usage
    /// counters.
    fn count_usage(&mut self) -> Usage {
        let of = |run: Option<&Arc<Run>>| run.map_or_default(|run| Usage::of_run(&run.head));
        let mut change = Usage::default();
        for run_id in self.writing.keys().filter(|run_id| !self.purged.contains(run_id)) {
            let Some(run) = self.entity.runs.get_mut(run_id) else {
                continue;
            };
            Arc::make_mut(run).head.counted_bytes = usage::run_bytes(&run.head);
            change += of(Some(run)) - of(self.before.runs.get(run_id));
        }
        for run_id in &self.purged {
            change = change - of(self.before.runs.get(run_id));
        }
        let callback_bytes = usage::callback_bytes(&self.entity, &self.callback_results);
        if let Some(record) = &mut self.entity.record {
            record.counted_bytes = callback_bytes;
            change += Usage::of_entity(record);
        }
        change = change - self.before.record.as_ref().map_or_default(Usage::of_entity);
        let before = self.before.schedule.as_ref();
        if let Some(now) = &mut self.entity.schedule
            && before.is_none_or(|old| {
                (&old.head, &old.result, &old.definition) != (&now.head, &now.result, &now.definition)
            })
        {
            now.head.counted_bytes = usage::schedule_bytes(now);
        }
        let of = |schedule: Option<&Schedule>| schedule.map_or_default(|schedule| Usage::of_schedule(&schedule.head));
        change + of(self.entity.schedule.as_ref()) - of(before)
    }

    /// Updates the run's index of due times for the activities, timers and Nexus operations that changed.
    pub(super) fn index_due(&mut self, run_id: &str) {
        let Some(run) = self.entity.runs.get_mut(run_id) else {
            return;
        };
        let activities = run.activities.changes().map(|(id, before, now)| {
            let due = |activity: &record::Activity| activity::due(activity);
            (DueKind::Activity, *id, before.and_then(due), now.and_then(due))
        });
        let timers = run.timers.changes().map(|(id, before, now)| {
            let due = |timer: &record::Timer| timer.due.as_ref().map(nanos);
            (DueKind::Timer, *id, before.and_then(due), now.and_then(due))
        });
        let operations = run.nexus_operations.changes().map(|(id, before, now)| {
            (
                DueKind::NexusOperation,
                *id,
                before.and_then(nexus::due),
                now.and_then(nexus::due),
            )
        });
        let changed: Vec<_> = activities
            .chain(timers)
            .chain(operations)
            .filter(|(.., before, now)| before != now)
            .collect();
        if changed.is_empty() {
            return;
        }
        let due = &mut Arc::make_mut(run).due;
        for (kind, event_id, before, now) in changed {
            if let Some(at) = before {
                due.remove(&Due { at, kind, event_id });
            }
            if let Some(at) = now {
                due.put(Due { at, kind, event_id }, ());
            }
        }
    }

    fn run_rows(&self, run_id: &str, writing: PendingHistory, rows: &mut Vec<Row>) {
        let Some(run) = self.entity.runs.get(run_id) else {
            return;
        };
        let before = self.before.runs.get(run_id).map(|run| &**run);
        self.own_rows(run, writing, rows);
        let call = |operation| nexus::pending_call(run, operation);
        for (operation_before, operation) in visible_changes(&run.nexus_operations, before.is_none()) {
            calls::change(operation_before.and_then(call), operation.and_then(call), rows);
        }
        // Call rows are in real time, so a new lead moves them. Its step changes no operation.
        if let Some(before) = before
            && before.head.clock_lead != run.head.clock_lead
        {
            for (_, operation) in run.nexus_operations.iter() {
                calls::change(nexus::pending_call(before, operation), call(operation), rows);
            }
        }
        self.task_rows(before, run, rows);
        permits::change(before, run, rows);
        self.visibility_row(before, run, rows);
        archive_due_rows(
            &run.id,
            before.map_or(0, |run| run.head.archive_due),
            run.head.archive_due,
            rows,
        );
    }

    /// Adds the changes of the run's history and state, without the rows that are derived from them.
    pub(super) fn own_rows(&self, run: &Run, writing: PendingHistory, rows: &mut Vec<Row>) {
        let run_id = run.id.as_str();
        let before = self.before.any_run(&run.id);
        for events in writing.finished {
            let first_event_id = events.first().map_or(0, |event| event.event_id);
            rows.push(Row::History {
                run_id: run_id.to_string(),
                first_event_id,
                events,
            });
        }
        let run_id = || run_id.to_string();
        rows.push(Row::Head {
            run_id: run_id(),
            head: Some(run.head.share()),
        });
        // Most runs have no memo or search attributes, and get no row for them.
        let stored = before.map_or_default(|before| Arc::clone(&before.fields));
        if !Arc::ptr_eq(&stored, &run.fields) && stored != run.fields {
            rows.push(Row::Fields {
                run_id: run_id(),
                fields: Some(run.fields.clone()),
            });
        }
        for (id, activity) in run.activities.writes() {
            rows.push(Row::Activity {
                run_id: run_id(),
                scheduled_event_id: *id,
                activity,
            });
        }
        for (id, timer) in run.timers.writes() {
            rows.push(Row::Timer {
                run_id: run_id(),
                started_event_id: *id,
                timer,
            });
        }
        for (id, child) in run.children.writes() {
            rows.push(Row::Child {
                run_id: run_id(),
                initiated_event_id: *id,
                child,
            });
        }
        for (id, external) in run.external_signals.writes() {
            rows.push(Row::ExternalSignal {
                run_id: run_id(),
                initiated_event_id: *id,
                external,
            });
        }
        for (id, external) in run.external_cancels.writes() {
            rows.push(Row::ExternalCancel {
                run_id: run_id(),
                initiated_event_id: *id,
                external,
            });
        }
        for (id, operation) in run.nexus_operations.writes() {
            rows.push(Row::NexusOperation {
                run_id: run_id(),
                scheduled_event_id: *id,
                operation,
            });
        }
        for (arrival, event) in run.buffered.writes() {
            rows.push(Row::Buffered {
                run_id: run_id(),
                arrival: *arrival,
                event,
            });
        }
        for (request_id, request) in run.signal_requests.writes() {
            let request_id = request_id.clone();
            rows.push(Row::SignalRequest {
                run_id: run_id(),
                request_id,
                request: request.as_deref().copied(),
            });
        }
        for (update_id, update) in run.updates.writes() {
            rows.push(Row::Update {
                run_id: run_id(),
                update_id: update_id.clone(),
                update,
            });
        }
        for (number, callback) in run.callbacks.writes() {
            rows.push(Row::Callback {
                run_id: run_id(),
                number: *number,
                callback,
            });
        }
        rows.extend(writing.cold);
    }

    fn task_rows(&self, before: Option<&Run>, now: &Run, rows: &mut Vec<Row>) {
        let workflow_id = &self.entity.id.encoded_id;
        let task = |run: &Run| tasks::of_workflow(workflow_id, run);
        tasks::change(before.and_then(task), task(now), rows);
        let shared = |run: &Run| (run.is_changing_version(), run.waits_for_limit(), run.head.clock_lead);
        if let Some(before) = before
            && (before.key_version(), shared(before)) != (now.key_version(), shared(now))
        {
            return rerouted_activity_rows(workflow_id, before, now, rows);
        }
        // Otherwise only changed activities need to be compared. Pausing the run, unpausing it or changing its
        // priority also affects the backlog rows, but each of those operations modifies every offered activity.
        for (activity_before, activity) in visible_changes(&now.activities, before.is_none()) {
            let offer = |run: &Run, activity: &record::Activity| tasks::of_activity(workflow_id, run, activity);
            let offered_before = activity_before.and_then(|activity| offer(before.unwrap_or(now), activity));
            tasks::change(offered_before, activity.and_then(|activity| offer(now, activity)), rows);
        }
    }

    fn visibility_row(&self, before: Option<&Run>, now: &Run, rows: &mut Vec<Row>) {
        // An open workflow's record changes only with its status, memo, search attributes, priority or reasons for
        // being stuck. For a standalone activity, the start delay and task queue can change too.
        let same = |before: &Run| {
            (before.head.status, &before.head.stuck) == (now.head.status, &now.head.stuck)
                && before.head.listed_priority_key == now.head.listed_priority_key
                && before.head.listed_fairness_key == now.head.listed_fairness_key
                && Arc::ptr_eq(&before.fields, &now.fields)
                && now.is_running()
        };
        if now.head.standalone.is_none() && before.is_some_and(same) {
            return;
        }
        let before = before.map(|run| visibility::of(&self.entity.id, run));
        let record = visibility::of(&self.entity.id, now);
        if before.as_ref() != Some(&record) {
            rows.push(Row::Visibility {
                run_id: now.id.clone(),
                before,
                now: Some(record),
            });
        }
    }

    fn purge_rows(&self, run_id: String, rows: &mut Vec<Row>) {
        if let Some(run) = self.before.runs.get(&run_id) {
            let workflow_id = &self.entity.id.encoded_id;
            tasks::change(tasks::of_workflow(workflow_id, run), None, rows);
            for (_, activity) in run.activities.iter() {
                tasks::change(tasks::of_activity(workflow_id, run, activity), None, rows);
            }
            for (_, operation) in run.nexus_operations.iter() {
                calls::change(nexus::pending_call(run, operation), None, rows);
            }
            permits::free_all(run, rows);
            archive_due_rows(&run_id, run.head.archive_due, 0, rows);
            rows.push(Row::Visibility {
                run_id: run_id.clone(),
                before: Some(visibility::of(&self.entity.id, run)),
                now: None,
            });
        }
        rows.push(Row::PurgeRun { run_id });
    }

    fn schedule_rows(&self, rows: &mut Vec<Row>) {
        let before = self.before.schedule.as_ref();
        let now = self.entity.schedule.as_ref();
        let Some(run_id) = now.or(before).map(|schedule| schedule.definition.run_id.clone()) else {
            return;
        };
        // A schedule that was deleted and recreated in one step is treated as new.
        let before = before.filter(|before| now.is_none_or(|now| now.definition.run_id == before.definition.run_id));
        let is_shared = before
            .zip(now)
            .is_some_and(|(before, now)| Arc::ptr_eq(&before.definition, &now.definition));
        let new_definition = !is_shared && before.map(|s| &s.definition) != now.map(|s| &s.definition);
        if new_definition {
            rows.push(Row::Schedule(now.map(|s| s.definition.clone())));
        }
        let new_head = before.map(|s| &s.head) != now.map(|s| &s.head);
        if new_head {
            rows.push(Row::ScheduleHead(now.map(|s| s.head.share())));
        }
        if before.map(|s| &s.result) != now.map(|s| &s.result) {
            rows.push(Row::ScheduleResult(now.map(|s| s.result.share())));
        }
        if !new_definition && !new_head {
            return;
        }
        let record_of = |schedule: &Schedule| schedule::visibility_record_charged(self, schedule);
        let before = before.map(record_of);
        let now = now.map(record_of);
        if before != now {
            rows.push(Row::Visibility { run_id, before, now });
        }
    }

    /// Deletes the entity record if the entity has nothing else: no run, staged run, schedule, quarantine, dirty marker
    /// (`import/dirty_marker.rs`), outbox message, receipt or due callback.
    fn drop_empty_record(&mut self) {
        let entity = &mut self.entity;
        let empty = |record: &record::Entity| {
            let is_in_use = record.staging.is_some() || record.dirty_marker.is_some();
            record.current_run_id.is_empty() && record.quarantined.is_empty() && !is_in_use
        };
        if entity.schedule.is_none()
            && entity.sends.is_empty()
            && entity.receipts.is_empty()
            && entity.due_callbacks.is_empty()
            && entity.record.as_ref().is_some_and(empty)
        {
            entity.record = None;
        }
    }

    /// Updates the deadline row. The time in the row may be earlier than the entity's real deadline, but never later.
    ///
    /// To save writes, the time changes only if the deadline became earlier, the row's time has passed, or a wake found
    /// nothing due. The row is deleted if there is no deadline.
    fn deadline_rows(&mut self, rows: &mut Vec<Row>) {
        let earliest = deadline::durable(&self.entity);
        let Some(record) = &mut self.entity.record else { return };
        let is_open = matches!(record.current_status(), Status::Running | Status::Paused);
        let current = &record.current_run_id;
        // The open run is not loaded, so its deadline is unknown. Leave the row as it is.
        if is_open && !current.is_empty() && !self.entity.runs.contains_key(current) {
            return;
        }
        // In `row` and `due`, 0 means that there is no deadline row.
        let row = record.deadline_row;
        let now = self.ctx.now.0;
        let due = match earliest {
            None => 0,
            Some(due) if row == 0 || due < row || row <= now || self.rewrite_deadline => due,
            Some(_) => row,
        };
        if due == row && !self.continues {
            return;
        }
        if row != 0 {
            rows.push(Row::Deadline { due: row, armed: false });
        }
        if due != 0 {
            rows.push(Row::Deadline { due, armed: true });
        }
        record.deadline_row = due;
    }
}

/// Iterates over the changed rows as `(old value, new value)`. For a run that has just become visible, all rows are
/// new, even those that were stored while it was staged.
fn visible_changes<V: Clone>(rows: &Rows<i64, V>, is_new: bool) -> impl Iterator<Item = (Option<&V>, Option<&V>)> {
    let all = is_new.then(|| rows.iter().map(|(_, row)| (None, Some(row))));
    let changed = (!is_new).then(|| rows.changes().map(|(_, before, now)| (before, now)));
    all.into_iter().flatten().chain(changed.into_iter().flatten())
}

/// Compares the backlog rows of all activities, after a change of the run that affects each of them.
fn rerouted_activity_rows(workflow_id: &str, before: &Run, now: &Run, rows: &mut Vec<Row>) {
    let added = now.activities.iter().filter(|(id, _)| !before.activities.contains(id));
    for (id, _) in before.activities.iter().chain(added) {
        let offer = |run: &Run| tasks::of_activity(workflow_id, run, run.activities.get(id)?);
        tasks::change(offer(before), offer(now), rows);
    }
}

/// Moves the row that marks a run as due for archival from the time `before` to the time `now`. A time of 0 means that
/// there is no row.
fn archive_due_rows(run_id: &str, before: i64, now: i64, rows: &mut Vec<Row>) {
    for (due, is_due) in [(before, false), (now, true)] {
        if due != 0 && before != now {
            rows.push(Row::ArchiveDue {
                run_id: run_id.to_string(),
                due,
                is_due,
            });
        }
    }
}
