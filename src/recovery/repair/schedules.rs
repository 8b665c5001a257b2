//! Makes each schedule check the workflows that it waits for, which may have been lost or may have closed unnoticed.

use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{EntityId, ScheduledWatch};
use bristlecone_proto::record::ScheduleHead;
use bristlecone_storage::state::keys::{EntityRow, Key};
use bytes::Bytes;
use prost::Message;

use super::{Repair, Result, slot_of};
use crate::loader;

impl Repair<'_> {
    /// Repairs the schedule, if this is the row of a schedule's head.
    pub(super) fn check_schedule(&mut self, key: Key<'_>, value: Bytes) -> Result {
        let Key::Entity { namespace, workflow, row: EntityRow::ScheduleHead } = &key else { return Ok(()) };
        let id = self.id(&namespace.to_string(), workflow);
        let Ok(mut head) = ScheduleHead::decode(value) else { return Ok(()) };
        for running in &mut head.running {
            // The overlap policy sends these again if it still needs them.
            (running.cancel_sent, running.terminate_sent) = (false, false);
            if !std::mem::replace(&mut running.asked, true) {
                self.watch(&id, &running.workflow_id, running.first_run_id.clone())?;
            }
        }
        // The reply to a start may name a run that has already closed. The watch is delivered after the start.
        for starting in &head.starting {
            let target = self.id(&id.namespace_id, &starting.workflow_id);
            if let Some(record) = loader::record(&*self.rows, slot_of(&target), &target)? {
                self.watch(&id, &starting.workflow_id, record.first_run_id)?;
            }
        }
        self.put(slot_of(&id), &key, &head);
        Ok(())
    }

    fn watch(&mut self, schedule: &EntityId, workflow_id: &str, first_run_id: String) -> Result {
        let target = self.id(&schedule.namespace_id, workflow_id);
        self.send(schedule, "", &target, Kind::ScheduledWatch(ScheduledWatch { first_run_id }))
    }
}
