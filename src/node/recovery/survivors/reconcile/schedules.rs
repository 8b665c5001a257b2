//! After `cluster recover` has read the surviving disks, makes each schedule check the workflows that it waits for,
//! which may have been lost or may have closed unnoticed. To *list* a schedule is to add it to the recovery's report.

use bristlecone_engine::loader;
use bristlecone_proto::Message;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{EntityId, ScheduledWatch};
use bristlecone_proto::record::ScheduleHead;
use bristlecone_proto::time::nanos;
use bristlecone_storage::state::keys::{EntityRow, Key};
use bytes::Bytes;

use super::{Reconciliation, Result, slot_of};
use crate::recovery::survivors::report::Problem;

impl Reconciliation<'_> {
    /// Reconciles the schedule, if this is the row of a schedule's head.
    pub(super) fn check_schedule(&mut self, key: Key<'_>, value: Bytes) -> Result {
        let Key::Entity {
            namespace,
            workflow,
            row: EntityRow::ScheduleHead,
        } = &key
        else {
            return Ok(());
        };
        let id = self.id(&namespace.to_string(), workflow);
        let Ok(mut head) = ScheduleHead::decode(value) else {
            return Ok(());
        };
        self.guarded(&id, |this| this.list_lost_runs(&id, &head))?;
        for running in &mut head.running {
            // The cancellation or termination may have been lost. Clear the flags, so that the overlap policy sends it
            // again if it is still needed.
            running.cancel_sent = false;
            running.terminate_sent = false;
            if !std::mem::replace(&mut running.asked, true) {
                self.watch(&id, &running.workflow_id, running.first_run_id.clone())?;
            }
        }
        // The reply to a pending start may name a run that has already closed, so watch that run too. The watch is
        // delivered after the start.
        for starting in &head.starting {
            let target = self.id(&id.namespace_id, &starting.workflow_id);
            if let Some(record) = loader::record(&*self.rows, slot_of(&target), &target)? {
                self.watch(&id, &starting.workflow_id, record.first_run_id)?;
            }
        }
        self.put(slot_of(&id), &key, &head);
        Ok(())
    }

    /// Lists the schedule for each of its recent actions whose workflow is lost. The schedule will not repeat those
    /// actions.
    fn list_lost_runs(&mut self, schedule: &EntityId, head: &ScheduleHead) -> Result {
        for action in &head.recent_actions {
            let (Some(started), Some(time)) = (&action.start_workflow_result, &action.actual_time) else {
                continue;
            };
            let id = self.id(&schedule.namespace_id, &started.workflow_id);
            if self.may_have_missed(&id, nanos(time)) && !self.has_chain(&id, &started.run_id)? {
                self.list(schedule, Problem::ScheduledRunLost, &started.workflow_id);
            }
        }
        Ok(())
    }

    fn watch(&mut self, schedule: &EntityId, workflow_id: &str, first_run_id: String) -> Result {
        let target = self.id(&schedule.namespace_id, workflow_id);
        self.send(
            schedule,
            "",
            &target,
            Kind::ScheduledWatch(ScheduledWatch { first_run_id }),
        )
    }
}
