//! Each Nexus operation gets exactly one closing event, however its calls and completions are lost, repeated or
//! delayed. It is started at most once, and no event refers to it after it has closed.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;

/// Checks a history, and returns the names of its operations that are still open.
///
/// # Errors
/// The invariant is violated.
pub fn open_operations(events: &[HistoryEvent]) -> anyhow::Result<Vec<String>> {
    // The name of each open operation, and whether it has started.
    let mut open = BTreeMap::new();
    for event in events {
        let stray = || {
            format!(
                "violated: nexus: event {} belongs to no open operation: {event:?}",
                event.event_id
            )
        };
        let closed = match &event.attributes {
            Some(A::NexusOperationScheduledEventAttributes(a)) => {
                open.insert(event.event_id, (a.operation.clone(), false));
                continue;
            }
            Some(A::NexusOperationStartedEventAttributes(a)) => {
                let (name, has_started) = open.get_mut(&a.scheduled_event_id).with_context(stray)?;
                ensure!(
                    !std::mem::replace(has_started, true),
                    "violated: nexus: operation {name} started twice"
                );
                continue;
            }
            Some(A::NexusOperationCompletedEventAttributes(a)) => a.scheduled_event_id,
            Some(A::NexusOperationFailedEventAttributes(a)) => a.scheduled_event_id,
            Some(A::NexusOperationCanceledEventAttributes(a)) => a.scheduled_event_id,
            Some(A::NexusOperationTimedOutEventAttributes(a)) => a.scheduled_event_id,
            _ => continue,
        };
        open.remove(&closed).with_context(stray)?;
    }
    Ok(open.into_values().map(|(name, _)| name).collect())
}
