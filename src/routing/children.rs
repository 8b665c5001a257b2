//! Reads a closed child's outcome for a parent that was reset (see `src/machine/workflow/child/after_reset.rs`).

use bristlecone_machine::reply;
use bristlecone_proto::entity::{ChildOutcome, EntityId};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use prost::Message;
use tokio::time::Instant;

use super::{Cluster, Result};

impl Cluster {
    /// Fills in the close event that `outcome` points to. It stays empty if the run has been deleted meanwhile.
    ///
    /// # Errors
    /// The history is unavailable for now; the delivery is retried.
    pub(super) async fn read_child_outcome(
        &self,
        child: &EntityId,
        outcome: &mut ChildOutcome,
        deadline: Instant,
    ) -> Result<()> {
        if outcome.close_event_id == 0 {
            return Ok(());
        }
        let attributes = match self.read_event(child, &outcome.run_id, outcome.close_event_id, deadline).await {
            Err(rejection) if rejection.code == reply::code::NOT_FOUND => None,
            read => read?,
        };
        outcome.close_event = HistoryEvent { attributes, ..HistoryEvent::default() }.encode_to_vec().into();
        Ok(())
    }
}
