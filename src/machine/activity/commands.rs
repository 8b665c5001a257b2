//! Finds the running activities that a step has canceled, so that the shard can notify their workers immediately with a
//! *worker command*.
//!
//! A worker's *control queue* is the task queue on which it receives worker commands.
//!
//! # Contract
//! A worker command is only an optimization, because the response to the next heartbeat reports the cancellation too.
//! Commands are therefore not stored, and may be lost.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::{ActivityStarted, ActivityTaskToken};
use bristlecone_proto::record;

use super::{is_started, start};
use crate::Entity;
use crate::entity::draft::Draft;

/// Returns the tokens of the attempts that a step canceled, or abandoned by closing their workflow, by the control
/// queue of their worker. `after` is [`crate::Step::next`], before [`Entity::settle`] has discarded its list of
/// changes.
pub fn canceled(before: &Entity, after: &Entity) -> BTreeMap<String, Vec<ActivityTaskToken>> {
    let mut tokens: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for run in before
        .runs
        .values()
        .filter(|run| run.is_running() && run.head.standalone.is_none())
    {
        let activities: Vec<&record::Activity> = match after.runs.get(&run.id).filter(|run| run.is_running()) {
            Some(open) => {
                let changes = open.activities.changes().filter_map(|(_, before, now)| before.zip(now));
                changes
                    .filter(|(before, now)| now.cancel_requested && !before.cancel_requested)
                    .map(|(_, now)| now)
                    .collect()
            }
            None => run.activities.iter().map(|(_, activity)| activity).collect(),
        };
        for activity in activities
            .into_iter()
            .filter(|activity| is_started(activity) && !activity.control_queue.is_empty())
        {
            tokens
                .entry(activity.control_queue.clone())
                .or_default()
                .push(start::token(&before.id, &run.id, activity));
        }
    }
    tokens
}

/// Records the control queue of the worker that received these activities eagerly.
pub(crate) fn set_queue(draft: &mut Draft<'_>, run_id: &str, started: &[ActivityStarted], queue: &str) {
    for token in started.iter().filter_map(|started| started.token.as_ref()) {
        if let Some(activity) = draft.run_mut(run_id).activities.get_mut(&token.scheduled_event_id) {
            activity.control_queue = queue.into();
        }
    }
}
