//! What is decided: the workflow state machine, pure.
//!
//! # Contract
//! ```text
//! step(&Chain, &Input, &Stamp) -> Step     decides; never fails, never blocks, never looks at a clock
//! deadline(&Chain) -> Deadlines            the one timer that the shell keeps per chain
//! check(&Chain) -> Result<(), Violation>   invariants that hold between any two steps
//! ```
//! A *chain* is everything that one workflow id owns: all its runs, the outbox rows that it has sent
//! and the receipts of those that it has received. An [`Input`] touches one chain. Whatever must
//! reach another chain is an outbox row ([`Row::Send`]) written in the same step.
//!
//! A step works on a copy of the chain (cheap: collections are shared until they change) and returns
//! the copy as [`Step::next`] together with the [`Row`]s in which it differs; dropping the step is the
//! rollback. A user's mistake is a reply ([`Reply`] `rejected`), never an error: the core cannot fail.
//!
//! # Depends on
//! The generated messages only. `#![no_std]`: no clock, file, thread, randomness or hash order.
//!
//! # Used by
//! The shard actor (`src/shard`), the simulation, and the scripts in `src/machine/testdata`.

#![no_std]
#![forbid(unsafe_code)]
#![allow(
    deprecated,
    reason = "the API keeps deprecated fields alive, and so have we: old workers send them and old tools show them"
)]

extern crate alloc;

pub mod activity;
pub mod budget;
pub mod context;
mod dispatch;
pub mod entity;
mod payload;
pub mod reply;
pub mod schedule;
pub mod time;
pub mod validate;
pub mod workflow;

use alloc::format;
use alloc::vec::Vec;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::record;

pub use bristlecone_proto::entity::{Input, Reply};
pub use context::{Limits, Namespace, StepContext};
pub use entity::check::{Violation, check};
pub use entity::deadline::{Deadlines, deadline};
pub use entity::outbox::is_for_later;
pub use entity::row::Row;
pub use entity::tasks::waiting as waiting_tasks;
pub use entity::visibility::of as run_visibility;
pub use entity::{Entity, Run, SoftStart};
pub use schedule::listed as schedule_visibility;
pub use workflow::rebuild::rebuild;
pub use workflow::update::{UpdateEvent, UpdateStateChange};

use dispatch::decide;
use entity::draft::Draft;
use entity::{batch, outbox, row};

/// What a decision comes to.
#[derive(Debug, Clone)]
pub struct Step {
    /// The chain from now on ([`Entity::settle`] it); `None`: nothing changed at all.
    pub next: Option<Entity>,
    /// To be written as one atomic batch. Empty when only what is in memory changed.
    pub rows: Vec<Row>,
    /// To be sent when the rows are applied.
    pub reply: Reply,
    /// Tasks that are offered to workers, or no longer, without rows; to be noted before the rows.
    pub offers: Vec<(row::TaskKey, Option<record::Task>)>,
    /// What became of updates, for those who wait: the last word of each counts.
    pub update_changes: Vec<UpdateStateChange>,
    /// Actions that a schedule left out, for metrics: the schedule itself may go in the same step.
    pub missed: Vec<schedule::Missed>,
    /// Work units spent on events, rows and searches (see [`budget`]), also when the input was rejected.
    pub work: usize,
}

impl Step {
    fn unchanged(reply: Reply) -> Self {
        Self {
            next: None,
            rows: Vec::new(),
            reply,
            offers: Vec::new(),
            update_changes: Vec::new(),
            missed: Vec::new(),
            work: 0,
        }
    }
}

/// Decides what an input does to the chain. The runs named by [`load::runs_needed`] must be loaded.
pub fn step(entity: &Entity, input: &Input, ctx: &StepContext<'_>) -> Step {
    let Some(kind) = &input.kind else {
        return Step::unchanged(reply::rejected(reply::invalid_argument("Request is nil.")));
    };
    let quarantined = entity.record.as_ref().map_or("", |record| &record.quarantined);
    if !quarantined.is_empty() && !ends_quarantine(kind) {
        let message = format!("the workflow is quarantined: {quarantined}");
        return Step::unchanged(reply::rejected(reply::failed_precondition(message)));
    }
    let Some(origin) = &input.origin else { return decide(Draft::new(entity, ctx), kind) };
    if origin.batch_job != 0 {
        return batch::once(Draft::new(entity, ctx), origin.batch_job, kind);
    }
    match outbox::answered_before(entity, origin) {
        Some(answer) => Step::unchanged(answer),
        None => outbox::with_receipt(entity, origin, decide(Draft::new(entity, ctx), kind)),
    }
}

/// Rejects an input without deciding it. A message from another entity gets a receipt, so that a redelivery is
/// rejected too.
pub fn reject(entity: &Entity, input: &Input, rejection: Rejection) -> Step {
    let step = Step::unchanged(reply::rejected(rejection));
    match &input.origin {
        Some(origin) if origin.batch_job == 0 => outbox::with_receipt(entity, origin, step),
        _ => step,
    }
}

/// Whether a quarantined entity takes the input: it can only be released or deleted.
pub fn ends_quarantine(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Release(_) | Kind::PurgeEntity(_) | Kind::Delete(_) | Kind::DeleteSchedule(_) | Kind::DeleteStandalone(_)
    )
}
