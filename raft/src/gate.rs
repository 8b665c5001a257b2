//! Gates: brief pauses of a group's proposals, with which a coordinator finds a consistent cut across groups.
//!
//! # Contract
//! The backup coordinator pauses all groups to take a restore point. A *consistent cut* is one log position for each
//! group, such that every write in it depends only on other writes in it.
//!
//! A pause closes a gate in front of [`Group::propose`]. The *position* of the pause is the group's state after every
//! proposal that passed the gate earlier. If the pauses of all groups overlap at some instant, their positions are a
//! consistent cut: a write can only depend on writes that were applied before it passed its gate. The cut has every
//! write that was acknowledged before that instant, and none that was proposed after it.
//!
//! A proposal in flight is part of the cut, but the gate reopens without waiting for it. So one group's slow disk does
//! not lengthen the pause of the others.
//!
//! | event | result |
//! | --- | --- |
//! | the pause is not ended in time | the gate opens; the pause has no position if a proposal then passes |
//! | the proposal in flight has an unknown outcome | no position, and no pauses until the next epoch |
//! | another node has led, or this one was elected again | no position |
//! | another pause arrives | the earlier one has no position |

use std::time::Duration;

use bristlecone_raft_proto::record;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cursor::EpochId;
use crate::error::{Error, ProposeError, ReadError};
use crate::group::Group;
use crate::shared::{AppliedState, Shared};
use crate::types::CommittedLeaderId;

/// The state of a group after one committed entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The term in which the entry was appended.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
    /// The position of the last applied batch in its epoch, as of the entry (`cursor.rs`).
    pub cursor: record::Cursor,
    /// The group's slots.
    pub extent: record::Extent,
}

impl Group {
    /// Returns the current position if [`Group::close_gate`] would succeed now. Leadership is not confirmed.
    pub fn settled_position(&self) -> Option<Position> {
        self.settled_leader(&self.inner.gate.state.borrow()).ok()?;
        self.inner.shared.with_applied(position)
    }

    /// Delays new proposals until [`Group::open_gate`] is called with the same `id`, but at most for `limit`.
    ///
    /// # Errors
    /// - [`Error::NotLeader`]: this node does not lead the group.
    /// - [`Error::Busy`]: an earlier entry may still be applied.
    pub fn close_gate(&self, id: u64, limit: Duration) -> Result<(), Error> {
        let mut outcome = Ok(());
        self.inner.gate.state.send_modify(|state| {
            outcome = self.settled_leader(state).map(|leader| {
                let cut = if state.in_flight > 0 {
                    Cut::Pending
                } else {
                    Cut::at(&self.inner.shared)
                };
                let since = Instant::now();
                state.pause = Some(Pause {
                    id,
                    leader,
                    since,
                    until: since + limit,
                    is_reopened: false,
                    cut,
                });
            });
        });
        outcome
    }

    /// Delays new proposals for `time`, whatever pauses come and go meanwhile.
    pub fn pause_proposals(&self, time: Duration) {
        self.inner
            .gate
            .state
            .send_modify(|state| state.paused_until = Some(Instant::now() + time));
    }

    /// Ends a pause, and returns how long it kept the gate closed. Returns `None` if the pause is unknown or has ended.
    pub fn open_gate(&self, id: u64) -> Option<Duration> {
        let mut closed_for = None;
        self.inner.gate.state.send_modify(|state| {
            if let Some(pause) = state
                .pause
                .as_mut()
                .filter(|pause| pause.id == id && !pause.is_reopened)
            {
                pause.is_reopened = true;
                closed_for = Some(Instant::now().min(pause.until) - pause.since);
            }
        });
        closed_for
    }

    /// Returns the position of a pause that has ended, after confirming that this node has led the group since the
    /// pause began.
    ///
    /// # Errors
    /// - [`Error::Rejected`]: the pause expired or was replaced, or the proposal in flight has an unknown outcome.
    /// - [`Error::NotLeader`], [`Error::Timeout`], [`Error::Stopped`]: leadership was lost or could not be confirmed.
    pub async fn gated_position(&self, id: u64) -> Result<Position, Error> {
        let mut gate = self.inner.gate.state.subscribe();
        let of = |state: &State| state.pause.filter(|pause| pause.id == id && pause.is_reopened);
        let is_decided = |state: &State| of(state).is_none_or(|pause| pause.cut != Cut::Pending);
        let decided = timeout(self.inner.config.lease() * 2, gate.wait_for(is_decided)).await;
        let pause = decided.ok().and_then(Result::ok).and_then(|state| of(&state));
        let Some(Pause {
            leader,
            cut: Cut::At(position),
            ..
        }) = pause
        else {
            return Err(Error::Rejected(
                "the pause expired, or a write has an unknown outcome".to_string(),
            ));
        };
        self.read_barrier().await.map_err(|error| match error {
            ReadError::NotLeader { hint } => Error::NotLeader { hint },
            ReadError::NoQuorum => Error::Timeout("a quorum"),
            ReadError::Stopped => Error::Stopped,
        })?;
        // After the barrier, the last applied entry is from the current term.
        if self.has_applied_from(leader) {
            Ok(position)
        } else {
            Err(Error::NotLeader { hint: None })
        }
    }

    /// Returns this node's leader id, if only proposals in flight can still change the group's rows.
    fn settled_leader(&self, state: &State) -> Result<CommittedLeaderId, Error> {
        let leader = self.local_leader_id().map_err(|_| Error::NotLeader { hint: None })?;
        if !self.has_applied_from(leader) {
            return Err(Error::Busy(
                "the entries of earlier leaders are not applied yet".to_string(),
            ));
        }
        // A proposal with an unknown outcome may still be applied, but only until a later epoch or term begins. After
        // that, the proposal either was applied already or becomes a no-op.
        if state
            .unknown
            .is_some_and(|epoch| epoch.term == leader.term && epoch >= self.inner.shared.epoch())
        {
            return Err(Error::Busy("a write has an unknown outcome".to_string()));
        }
        Ok(leader)
    }

    fn has_applied_from(&self, leader: CommittedLeaderId) -> bool {
        self.inner
            .shared
            .with_applied(|applied| applied.log_id.is_some_and(|id| id.leader_id == leader))
    }
}

/// The gate in front of one group's proposals.
#[derive(Debug, Default)]
pub(crate) struct ProposalGate {
    state: watch::Sender<State>,
}

/// A proposal that has passed the gate. If it is dropped without [`Pass::finish`], its outcome is unknown.
pub(crate) struct Pass<'a> {
    gate: &'a ProposalGate,
    shared: &'a Shared,
    epoch: EpochId,
    is_known: bool,
}

#[derive(Debug, Default)]
struct State {
    in_flight: usize,
    /// The latest epoch in which a proposal ended with an unknown outcome.
    unknown: Option<EpochId>,
    /// The latest pause.
    pause: Option<Pause>,
    /// The end of the delay that [`Group::pause_proposals`] has set. It is independent of `pause`.
    paused_until: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    id: u64,
    leader: CommittedLeaderId,
    since: Instant,
    until: Instant,
    is_reopened: bool,
    cut: Cut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cut {
    /// A proposal that passed the gate before the pause is still in flight.
    Pending,
    At(Position),
    /// The pause has no position, for one of the reasons in the module's contract.
    Broken,
}

impl ProposalGate {
    /// Waits until no pause is in effect.
    pub async fn enter<'a>(&'a self, shared: &'a Shared, epoch: EpochId) -> Pass<'a> {
        while let Some(until) = self.try_enter() {
            let mut state = self.state.subscribe();
            drop(timeout_at(until, state.wait_for(|state| state.closed_until().is_none())).await);
        }
        Pass {
            gate: self,
            shared,
            epoch,
            is_known: false,
        }
    }

    /// Counts a proposal as in flight, or returns when the pause that prevents this expires.
    fn try_enter(&self) -> Option<Instant> {
        let mut closed_until = None;
        self.state.send_if_modified(|state| {
            closed_until = state.closed_until();
            if closed_until.is_some() {
                return false;
            }
            state.in_flight += 1;
            // This proposal passes although the pause has expired without being ended, or has no position yet. The
            // position could then include the proposal, so the pause gets none.
            let overtaken = state
                .pause
                .as_mut()
                .filter(|pause| !pause.is_reopened || pause.cut == Cut::Pending);
            overtaken.map(|pause| pause.cut = Cut::Broken).is_some()
        });
        closed_until
    }
}

impl Pass<'_> {
    /// Records the outcome of the proposal.
    pub fn finish<T>(mut self, outcome: &Result<T, ProposeError>) {
        self.is_known = !matches!(outcome, Err(ProposeError::Unknown));
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.gate.state.send_if_modified(|state| {
            state.in_flight -= 1;
            if !self.is_known {
                state.unknown = state.unknown.max(Some(self.epoch));
            }
            let Some(pause) = state.pause.as_mut().filter(|pause| pause.cut == Cut::Pending) else {
                return false;
            };
            if !self.is_known {
                pause.cut = Cut::Broken;
            } else if state.in_flight == 0 {
                pause.cut = Cut::at(self.shared);
            }
            true
        });
    }
}

impl State {
    fn closed_until(&self) -> Option<Instant> {
        let closed_until = self
            .pause
            .as_ref()
            .filter(|pause| !pause.is_reopened)
            .map(|pause| pause.until);
        closed_until
            .max(self.paused_until)
            .filter(|until| Instant::now() < *until)
    }
}

impl Cut {
    fn at(shared: &Shared) -> Self {
        shared.with_applied(position).map_or(Self::Broken, Self::At)
    }
}

fn position(applied: &AppliedState) -> Option<Position> {
    let id = applied.log_id?;
    Some(Position {
        term: id.leader_id.term,
        index: id.index,
        cursor: applied.cursor,
        extent: applied.extent?,
    })
}
