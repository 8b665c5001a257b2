//! Replay: running the script over a history reproduces the commands of every completed workflow task.

use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use crate::world::World;
use crate::{ledger, script};

/// Replays each completed task, and checks that its commands and its started event are unchanged.
pub fn check(world: &World, workflow_id: &str, run_id: &str, events: &[HistoryEvent]) {
    for completed in events {
        let Some(Attributes::WorkflowTaskCompletedEventAttributes(a)) = &completed.attributes else {
            continue;
        };
        let Some(past) = usize::try_from(a.started_event_id)
            .ok()
            .and_then(|end| events.get(..end))
        else {
            continue;
        };
        let commands = script::decide(workflow_id, past);
        let commands: Vec<String> = commands.iter().map(script::command_summary).collect();
        let recorded = events
            .iter()
            .filter_map(script::event_summary)
            .filter(|(task, _)| *task == completed.event_id);
        let recorded: Vec<String> = recorded.map(|(_, word)| word).collect();
        if commands != recorded {
            world.report_violation(format!(
                "replay: task {} of {workflow_id} {run_id} produces {commands:?}, but the history has {recorded:?}",
                a.started_event_id
            ));
        }
        let known = world.ledger.known.lock();
        let seen = known
            .tasks
            .get(&(run_id.to_string(), a.started_event_id))
            .map(|accepted| accepted.started);
        drop(known);
        if let (Some(seen), Some(now)) = (seen, past.last().map(ledger::hash))
            && seen != now
        {
            world.report_violation(format!(
                "replay: the Started event {} of {run_id} was rewritten",
                a.started_event_id
            ));
        }
    }
}
