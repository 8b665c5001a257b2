//! Folds timer, signal, search attribute and memo events.
//!
//! A *back-link* records which event a signal's request id produced.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::{Memo, Payload, SearchAttributes};
use bristlecone_proto::temporal::api::history::v1::{
    HistoryEvent, TimerStartedEventAttributes, UpsertWorkflowSearchAttributesEventAttributes,
    WorkflowExecutionSignaledEventAttributes, WorkflowPropertiesModifiedEventAttributes,
};
use bristlecone_proto::time::{NANOS_PER_MS, duration_nanos, nanos, timestamp};

use super::BUFFERED_EVENT_ID;
use crate::context::Limits;
use crate::entity::Run;

/// Adds a pending timer.
pub fn timer_started(run: &mut Run, event: &HistoryEvent, a: &TimerStartedEventAttributes, limits: &Limits) {
    let started = event.event_time.as_ref().map_or(0, nanos);
    let length_min = limits.timer_ms_min.saturating_mul(NANOS_PER_MS);
    let due = started.saturating_add(duration_nanos(a.start_to_fire_timeout.as_ref()).max(length_min));
    let timer = record::Timer {
        timer_id: a.timer_id.clone(),
        started_event_id: event.event_id,
        due: Some(timestamp(due)),
    };
    run.timer_ids.put(a.timer_id.clone(), event.event_id);
    run.timers.put(event.event_id, timer);
}

/// Removes a timer that has fired or was canceled.
pub fn timer_closed(run: &mut Run, started_event_id: i64) {
    // During a rebuild, the timer id may already belong to a newer timer, if the workflow reused the id while this
    // event was buffered. So remove the id only if it still refers to this timer.
    if let Some(timer) = run.timers.remove(&started_event_id)
        && run.timer_ids.get(&timer.timer_id) == Some(&started_event_id)
    {
        run.timer_ids.remove(&timer.timer_id);
    }
}

/// Counts the signal and records its request id, for deduplication and back-links.
pub fn signaled(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionSignaledEventAttributes, limits: &Limits) {
    run.head.signal_count += 1;
    if !a.request_id.is_empty() {
        // The stored id is 0 if back-links are off. An event whose own id is 0 is still buffered.
        let event_id = match event.event_id {
            _ if !limits.signal_backlinks => 0,
            0 => BUFFERED_EVENT_ID,
            id => id,
        };
        run.signal_requests
            .put(a.request_id.clone(), record::SignalRequest { event_id });
    }
}

/// Completes the back-link of a signal that was buffered.
pub fn signal_numbered(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionSignaledEventAttributes) {
    if run
        .signal_requests
        .get(&a.request_id)
        .is_some_and(|request| request.event_id == BUFFERED_EVENT_ID)
    {
        run.signal_requests.put(
            a.request_id.clone(),
            record::SignalRequest {
                event_id: event.event_id,
            },
        );
    }
}

/// Merges upserted search attributes into the run's.
pub fn search_attributes(run: &mut Run, a: &UpsertWorkflowSearchAttributesEventAttributes) {
    let Some(upserted) = &a.search_attributes else { return };
    let fields = Arc::make_mut(&mut run.fields);
    let current = fields.search_attributes.get_or_insert_with(SearchAttributes::default);
    merge(&mut current.indexed_fields, &upserted.indexed_fields);
}

/// Returns one of the run's search attributes.
pub fn attribute<'a>(run: &'a Run, name: &str) -> Option<&'a Payload> {
    run.fields.search_attributes.as_ref()?.indexed_fields.get(name)
}

/// Sets a search attribute, or removes it if `value` is `None`. The run's fields are copied only if they change.
pub fn set_attribute(run: &mut Run, name: &str, value: Option<Payload>) {
    if attribute(run, name) == value.as_ref() {
        return;
    }
    let attributes = Arc::make_mut(&mut run.fields).search_attributes.get_or_insert_default();
    match value {
        Some(value) => attributes.indexed_fields.insert(name.into(), value),
        None => attributes.indexed_fields.remove(name),
    };
}

/// Merges upserted memo fields into the run's.
pub fn memo(run: &mut Run, a: &WorkflowPropertiesModifiedEventAttributes) {
    let Some(upserted) = &a.upserted_memo else { return };
    let fields = Arc::make_mut(&mut run.fields);
    let current = fields.memo.get_or_insert_with(Memo::default);
    merge(&mut current.fields, &upserted.fields);
}

/// Inserts each upserted payload under its name. A nil payload removes the entry instead.
pub(crate) fn merge(current: &mut BTreeMap<String, Payload>, upserted: &BTreeMap<String, Payload>) {
    for (name, payload) in upserted {
        if is_nil(payload) {
            current.remove(name);
        } else {
            current.insert(name.clone(), payload.clone());
        }
    }
}

/// Returns whether the payload means "no value": its data is empty or an empty JSON list.
pub(crate) fn is_nil(payload: &Payload) -> bool {
    payload.data.is_empty() || *payload.data == *b"[]"
}
