//! Tells the sender of a message that its deliveries keep failing, so that the sender is listed as stuck.

use std::time::Duration;

use bristlecone_machine::reply::{self, code};
use bristlecone_proto::Message;
use bristlecone_proto::entity::delivery_blocked::Obstacle;
use bristlecone_proto::entity::rejection::Cause;
use bristlecone_proto::entity::{DeliveryBlocked, EntityId, Rejection, input};
use bristlecone_proto::temporal::api::enums::v1::ResourceExhaustedCause;
use bristlecone_proto::temporal::api::errordetails::v1::ResourceExhaustedFailure;
use tokio::time::Instant;

use crate::shard::mailbox::{Mailbox, ShardMessage};

/// The time until the first report of an obstacle that usually needs an operator.
const LASTING_DELAY: Duration = Duration::from_secs(3);
/// The time until any other report. It outlasts an election or a burst of load.
const INTERVAL: Duration = Duration::from_secs(60);

/// The reports about one message.
pub(super) struct BlockedReports<'a> {
    sender: &'a EntityId,
    run_id: &'a str,
    sequence: u64,
    /// The time of the last report, or of the first attempt.
    since: Instant,
    has_reported: bool,
}

impl<'a> BlockedReports<'a> {
    pub fn new(sender: &'a EntityId, run_id: &'a str, sequence: u64) -> Self {
        Self { sender, run_id, sequence, since: Instant::now(), has_reported: false }
    }

    /// Records a failed attempt, and sends a report if one is due.
    pub fn failed(&mut self, rejection: &Rejection, mailbox: &Mailbox) {
        let obstacle = obstacle(rejection);
        let is_urgent = !self.has_reported && matches!(obstacle, Obstacle::Quota | Obstacle::Quarantine);
        // A schedule has no run. Its waiting actions show that it is stuck.
        if self.run_id.is_empty() || self.since.elapsed() < if is_urgent { LASTING_DELAY } else { INTERVAL } {
            return;
        }
        (self.since, self.has_reported) = (Instant::now(), true);
        let report = DeliveryBlocked { sequence: self.sequence, run_id: self.run_id.into(), obstacle: obstacle.into() };
        // The next report makes up for one that is shed.
        drop(mailbox.push(ShardMessage::one_way(self.sender.clone(), input::Kind::DeliveryBlocked(report))));
    }
}

fn obstacle(rejection: &Rejection) -> Obstacle {
    let detail = rejection.detail.as_ref().filter(|_| rejection.code == code::RESOURCE_EXHAUSTED);
    let exhausted = detail.and_then(|detail| ResourceExhaustedFailure::decode(&*detail.value).ok());
    match exhausted.map(|failure| failure.cause()) {
        Some(ResourceExhaustedCause::BusyWorkflow) => Obstacle::Rejected,
        _ if rejection.cause() == Cause::NoRoom => Obstacle::Quota,
        _ if rejection.cause() == Cause::Quarantined => Obstacle::Quarantine,
        _ if reply::is_transient(rejection) => Obstacle::Unavailable,
        _ => Obstacle::Rejected,
    }
}
