//! Builds a schedule's `DescribeSchedule` response and its visibility record.
//!
//! An *action* is one start of the schedule's workflow. A *probe* is the unit in which a search for a schedule's times
//! counts its work (`schedule/spec.rs`).

use alloc::string::ToString;
use alloc::vec::Vec;

use bristlecone_proto::entity::send::State;
use bristlecone_proto::entity::{EntityId, ScheduleDescription, reply::Kind};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::{Payload, WorkflowExecution};
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_proto::temporal::api::schedule::v1::{
    Schedule as ApiSchedule, ScheduleInfo, ScheduleListInfo, ScheduleSpec,
};
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeScheduleResponse;
use bristlecone_proto::time::{UnixNanos, nanos, timestamp};
use bristlecone_proto::{Message, record};
use bytes::Bytes;
use jiff::Timestamp;

use super::started::end_of_stretch;
use super::{
    NAMESPACE_DIVISION, READ_PROBES, Spec, advance, complete_ranges, conflict_token, is_paused, not_found, seed,
    seed_of, spend, start_workflow, waiting,
};
use crate::entity::Schedule;
use crate::entity::draft::Draft;
use crate::validate::INTERNAL_TASK_QUEUE;
use crate::validate::search_attributes::with_registered_types;
use crate::workflow::time_skipping;
use crate::{Step, payload, stuck};

/// The memo field of the visibility record that holds the encoded `ScheduleListInfo`.
pub const LIST_INFO: &str = "ScheduleInfo";
/// The workflow type in a schedule's visibility record.
pub const WORKFLOW_TYPE: &str = "temporal-sys-scheduler-workflow";
/// The `Datetime` search attribute with the time of the next action. Queries omit the prefix `Temporal` from this name
/// and from the next three. The stored names have the prefix so that they cannot collide with custom attributes.
pub const NEXT_ACTION_TIME: &str = "TemporalScheduleNextActionTime";
/// The `Datetime` search attribute with the time at which an idle schedule will be removed.
pub const IDLE_CLOSE_TIME: &str = "TemporalScheduleIdleCloseTime";
/// The `Int` search attribute with the number of open workflows.
pub const RUNNING_WORKFLOWS: &str = "TemporalScheduleRunningWorkflowCount";
/// The `Int` search attribute with the number of actions that wait to start.
pub const BUFFERED_STARTS: &str = "TemporalScheduleBufferedStartsCount";
/// A search attribute that is present if the visibility record has only a part of the spec.
pub const PARTIAL_SPEC: &str = "TemporalScheduleSpecIsPartial";

const FUTURE_TIMES: usize = 10;
const LISTED_TIMES: usize = 5;
const LISTED_ACTIONS: usize = 5;
/// A visibility record lists at most this many calendars, this many intervals and this many exclusions.
const LISTED_SPECS: usize = 10;
/// Search budget for the future times in a visibility record. Every step that changes a schedule runs two searches.
const LISTED_PROBES: usize = 10_000;
/// Search budget for [`refresh_listed_times`]. One page of a list can need a thousand such searches.
const REFRESH_PROBES: usize = 1_000;

/// The result of a search for a schedule's next action times.
#[derive(Debug, Default)]
pub(super) struct FutureTimes {
    pub times: Vec<UnixNanos>,
    /// The time that the search reached, if it exhausted its budget.
    pub stopped_at: Option<UnixNanos>,
    pub probes: usize,
}

/// Handles `DescribeSchedule`.
pub(crate) fn describe(draft: Draft<'_>) -> Step {
    let Some(schedule) = &draft.entity().schedule else {
        let rejection = not_found(&draft);
        return draft.reject(rejection);
    };
    let definition = &schedule.definition;
    let head = &schedule.head;
    let mut spec = definition.spec.clone().unwrap_or_default();
    complete_ranges(&mut spec);
    // `processed` is the latest time that the schedule has handled, and the search starts there unless `after` is
    // later. A paused schedule does not advance `processed` on its own, so skip the times that have passed.
    let after = if advance::takes_actions(schedule) {
        0
    } else {
        draft.now()
    };
    let FutureTimes { times, probes, .. } =
        future_times(schedule, &seed(&draft, schedule), after, FUTURE_TIMES, READ_PROBES);
    spend(&draft, probes);
    let execution = |run: &record::ScheduleRunning| WorkflowExecution {
        workflow_id: run.workflow_id.clone(),
        run_id: run.first_run_id.clone(),
    };
    let info = ScheduleInfo {
        action_count: head.action_count,
        missed_catchup_window: head.missed_catchup_window,
        overlap_skipped: head.overlap_skipped,
        buffer_dropped: head.buffer_dropped,
        buffer_size: buffer_size(head),
        state_size_bytes: count(definition.encoded_len() + head.encoded_len() + schedule.result.encoded_len()),
        running_workflows: head.running.iter().map(execution).collect(),
        recent_actions: head.recent_actions.clone(),
        future_action_times: times.into_iter().map(timestamp).collect(),
        create_time: head.create_time,
        update_time: head.update_time,
        invalid_schedule_error: schedule.spec.as_ref().err().cloned().unwrap_or_default(),
        time_skipping_info: head
            .time_skipping
            .as_deref()
            .map(|skipping| time_skipping::info(skipping, draft.now())),
    };
    let response = DescribeScheduleResponse {
        schedule: Some(ApiSchedule {
            spec: Some(spec),
            action: definition.action.clone(),
            policies: definition.policies,
            state: head.state.clone(),
        }),
        info: Some(info),
        memo: definition.memo.clone(),
        search_attributes: definition.search_attributes.clone(),
        conflict_token: conflict_token(head.conflict_token),
    };
    // The frontend asks again for a while if the schedule is waiting for replies that will change this description.
    let unsettled = waiting::in_flight(&draft).any(|(_, state)| state != State::Blocked)
        || head.running.iter().any(|run| run.asked);
    let description = ScheduleDescription {
        response: Some(response),
        unsettled,
    };
    draft.unchanged(reply::of(Kind::Schedule(description.into())))
}

/// Returns up to `limit` upcoming action times after `after`, ignoring whether the schedule is paused.
pub(super) fn future_times(
    schedule: &Schedule,
    seed: &str,
    after: UnixNanos,
    limit: usize,
    probes: usize,
) -> FutureTimes {
    let Ok(spec) = &schedule.spec else {
        return FutureTimes::default();
    };
    let head = &schedule.head;
    let left = head
        .state
        .as_ref()
        .filter(|state| state.limited_actions)
        .map(|state| state.remaining_actions);
    let limit = left.map_or(limit, |left| limit.min(usize::try_from(left).unwrap_or(0)));
    let updated = head.update_time.as_ref().map_or(i64::MIN, nanos);
    let after = head.processed.as_ref().map_or(0, nanos).max(after);
    let mut search = spec.after(seed, after, probes);
    let mut times = Vec::new();
    while times.len() < limit
        && let Some(next) = search.next()
    {
        if let Some(last) = end_of_stretch(head, next.actual) {
            search.skip_past(last);
        } else if next.actual >= updated {
            times.push(next.actual);
        }
    }
    FutureTimes {
        times,
        stopped_at: search.is_exhausted().then(|| search.searched_until()),
        probes: search.probes(),
    }
}

/// Builds the schedule's visibility record, which presents it as a running workflow of a reserved type.
pub fn visibility_record(entity: &EntityId, schedule: &Schedule) -> record::Visibility {
    record_with(entity, schedule, listed_times(entity, schedule).times)
}

/// Like [`visibility_record`], but charges the search to the step.
pub(crate) fn visibility_record_charged(draft: &Draft<'_>, schedule: &Schedule) -> record::Visibility {
    let future = listed_times(draft.id(), schedule);
    spend(draft, future.probes);
    record_with(draft.id(), schedule, future.times)
}

/// Replaces the past action times in a paused schedule's list entry, which is not rewritten as time passes. If the
/// entry has only a part of the spec ([`PARTIAL_SPEC`]), new times cannot be computed, and the past times are just
/// removed.
pub fn refresh_listed_times(
    info: &mut ScheduleListInfo,
    (namespace_id, schedule_id): (&str, &str),
    is_spec_partial: bool,
    now: UnixNanos,
) {
    let times = &mut info.future_action_times;
    if !info.paused || times.first().is_none_or(|first| nanos(first) > now) {
        return;
    }
    let spec = match &info.spec {
        Some(spec) if !is_spec_partial => Spec::new(spec).ok(),
        _ => None,
    };
    match spec {
        Some(spec) => {
            let seed = seed_of(namespace_id, schedule_id);
            let search = spec.after(&seed, now, REFRESH_PROBES);
            *times = search.take(times.len()).map(|next| timestamp(next.actual)).collect();
        }
        None => times.retain(|time| nanos(time) > now),
    }
}

fn listed_times(entity: &EntityId, schedule: &Schedule) -> FutureTimes {
    let seed = seed_of(&entity.namespace_id, &schedule.definition.schedule_id);
    future_times(schedule, &seed, 0, LISTED_TIMES, LISTED_PROBES)
}

fn record_with(entity: &EntityId, schedule: &Schedule, times: Vec<UnixNanos>) -> record::Visibility {
    let definition = &schedule.definition;
    let head = &schedule.head;
    let next = times.first().copied();
    let mut memo = definition.memo.clone().unwrap_or_default();
    memo.fields
        .insert(LIST_INFO.to_string(), bytes_payload(&list_info(schedule, times)));
    let attributes = with_registered_types(definition.search_attributes.as_ref(), &definition.registered_types);
    let mut attributes = attributes.unwrap_or_default();
    let paused = is_paused(head);
    for (name, kind, value) in [
        (
            "TemporalNamespaceDivision",
            "Keyword",
            alloc::format!("{NAMESPACE_DIVISION:?}"),
        ),
        ("TemporalSchedulePaused", "Bool", paused.to_string()),
    ] {
        attributes
            .indexed_fields
            .insert(name.to_string(), payload::search_attribute(kind, value));
    }
    if let Some(listing) = head.listing {
        let progress = [
            (NEXT_ACTION_TIME, if paused { None } else { next.and_then(datetime) }),
            (
                IDLE_CLOSE_TIME,
                listing.idle_close_time.as_ref().map(nanos).and_then(datetime),
            ),
            (
                RUNNING_WORKFLOWS,
                Some(payload::int(
                    count(head.running.len()) + i64::from(head.overlapping_runs),
                )),
            ),
            (BUFFERED_STARTS, Some(payload::int(buffer_size(head)))),
            (
                PARTIAL_SPEC,
                definition
                    .spec
                    .as_ref()
                    .is_some_and(is_listed_in_part)
                    .then(|| payload::int(1)),
            ),
        ];
        attributes.indexed_fields.extend(
            progress
                .into_iter()
                .filter_map(|(name, value)| Some((name.into(), value?))),
        );
    }
    stuck::add_attribute(&stuck::of_schedule(head), &mut attributes);
    record::Visibility {
        workflow_id: entity.encoded_id.clone(),
        run_id: definition.run_id.clone(),
        workflow_type: WORKFLOW_TYPE.to_string(),
        task_queue: INTERNAL_TASK_QUEUE.to_string(),
        status: WorkflowExecutionStatus::Running.into(),
        start_time: head.create_time,
        execution_time: head.create_time,
        memo: Some(memo),
        search_attributes: Some(attributes),
        root_workflow_id: entity.encoded_id.clone(),
        root_run_id: definition.run_id.clone(),
        ..record::Visibility::default()
    }
}

fn list_info(schedule: &Schedule, times: Vec<UnixNanos>) -> ScheduleListInfo {
    let definition = &schedule.definition;
    let head = &schedule.head;
    let requested = definition.spec.as_ref();
    let spec = ScheduleSpec {
        structured_calendar: requested.map_or_else(Vec::new, |spec| first(&spec.structured_calendar)),
        interval: requested.map_or_else(Vec::new, |spec| first(&spec.interval)),
        exclude_structured_calendar: requested.map_or_else(Vec::new, |spec| first(&spec.exclude_structured_calendar)),
        start_time: requested.and_then(|spec| spec.start_time),
        end_time: requested.and_then(|spec| spec.end_time),
        jitter: requested.and_then(|spec| spec.jitter),
        timezone_name: requested.map_or_default(|spec| spec.timezone_name.clone()),
        ..ScheduleSpec::default()
    };
    let state = head.state.as_ref();
    let recent = head.recent_actions.len().saturating_sub(LISTED_ACTIONS);
    ScheduleListInfo {
        spec: Some(spec),
        workflow_type: start_workflow(definition.action.as_ref()).and_then(|workflow| workflow.workflow_type.clone()),
        notes: state.map_or_default(|state| state.notes.clone()),
        paused: state.is_some_and(|state| state.paused),
        recent_actions: head.recent_actions.iter().skip(recent).cloned().collect(),
        future_action_times: times.into_iter().map(timestamp).collect(),
        ..ScheduleListInfo::default()
    }
}

fn is_listed_in_part(spec: &ScheduleSpec) -> bool {
    let longest = spec
        .structured_calendar
        .len()
        .max(spec.interval.len())
        .max(spec.exclude_structured_calendar.len());
    longest > LISTED_SPECS || !spec.timezone_data.is_empty()
}

/// Returns the number of actions that wait, in the buffer or in the outbox.
fn buffer_size(head: &record::ScheduleHead) -> i64 {
    count(head.buffered.len()) + head.listing.map_or(0, |listing| i64::from(listing.waiting_starts))
}

fn count(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn datetime(at: UnixNanos) -> Option<Payload> {
    let at = Timestamp::from_nanosecond(at.into()).ok()?;
    Some(payload::search_attribute("Datetime", alloc::format!("\"{at}\"")))
}

fn first<T: Clone>(all: &[T]) -> Vec<T> {
    all.iter().take(LISTED_SPECS).cloned().collect()
}

fn bytes_payload(message: &impl Message) -> Payload {
    let encoding = ("encoding".to_string(), Bytes::from_static(b"binary/plain"));
    Payload {
        metadata: [encoding].into(),
        data: message.encode_to_vec().into(),
        ..Payload::default()
    }
}
