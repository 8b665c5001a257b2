//! Distinguishes the inputs that the server sends to itself (outbox messages and batch operations) from clients' calls.

use crate::entity::{Input, Origin};

impl Input {
    /// Returns the origin of an outbox message or of a batch job's operation, or `None` for any other input.
    pub fn internal_origin(&self) -> Option<&Origin> {
        self.origin
            .as_ref()
            .filter(|origin| origin.sender.is_some() || origin.batch_job != 0)
    }
}
