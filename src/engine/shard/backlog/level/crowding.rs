//! Keeps a fairness key that is at its rate limit from blocking the *overflow flow*, which is the list of tasks shared
//! by all keys that have no list (flow) of their own.
//!
//! The overflow flow offers its oldest tasks regardless of their keys. Tasks that cannot start would use up the flow's
//! offers for as long as their key has a backlog, so a key that crowds it is moved to a flow of its own.

use std::collections::BTreeMap;

use super::{FLOWS_EXTENDED_MAX, FlowId, Level, OFFERED_SHARE_MIN};

impl Level {
    /// If the overflow flow on one side of the ramp has more tasks than it can offer, separates the key that has the
    /// most tasks on offer in it. Returns whether it did, in which case there is room for more offers.
    pub fn separate_crowding_key(&mut self, is_ramped: bool) -> bool {
        // A read in flight has already assigned its rows to flows, so the flows must not change until it ends.
        if self.is_reading() || self.flows.len() >= FLOWS_EXTENDED_MAX {
            return false;
        }
        let overflow_id = FlowId { is_ramped, key: None };
        let Some(key) = self.crowding_key(&overflow_id) else {
            return false;
        };
        let Some(mut overflow) = self.flows.remove(&overflow_id) else {
            return false;
        };
        let id = FlowId {
            is_ramped,
            key: Some(key.as_str().into()),
        };
        let share = self.shares().waiting(&id);
        let own = self.flows.entry(id.clone()).or_default();
        for positions in [&mut overflow.offered, &mut overflow.waiting] {
            positions.retain(|position| {
                let Some(held) = self.held.get_mut(position).filter(|held| held.task.fairness_key == key) else {
                    return true;
                };
                held.flow = id.clone();
                own.waiting.insert(position.clone());
                false
            });
        }
        if let Some(frontier) = &overflow.unread {
            own.leave_unread(frontier.clone());
        }
        while own.waiting.len() > share
            && let Some(position) = own.waiting.pop_last()
        {
            if let Some(held) = self.held.remove(&position) {
                self.unread.add(&held.task.workflow_id);
            }
            own.leave_unread(position);
        }
        if !overflow.is_empty() {
            self.flows.insert(overflow_id, overflow);
        }
        true
    }

    /// Returns the key with the most offered tasks in a flow whose window is full, unless every key has only a few.
    fn crowding_key(&self, id: &FlowId) -> Option<String> {
        let flow = self.flows.get(id).filter(|flow| !flow.waiting.is_empty())?;
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for held in flow.offered.iter().filter_map(|position| self.held.get(position)) {
            *counts.entry(&held.task.fairness_key).or_default() += 1;
        }
        let (key, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        (count > OFFERED_SHARE_MIN).then(|| key.to_owned())
    }
}
