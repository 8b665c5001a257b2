//! Reads the stored rows of pending outbound calls (callbacks and Nexus requests), for the scheduler. Every function
//! blocks on the disk.
//!
//! A *floor* is a lower bound on the due times of one destination's calls in one slot. Scans begin at the floor. In a
//! destination's *turn*, the scheduler starts some of the calls to that destination.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bristlecone_engine::shard::{Destination, Floors};
use bristlecone_machine::entity::calls::{CallKey, CallKind};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Direction, Error, KeyRange, StateStore};

/// Destinations, each with the earliest due time of its rows in one slot.
type Found = Vec<(Destination, UnixNanos)>;

/// The stored row of a pending call.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueCall {
    pub slot: Slot,
    /// The encoded id of the calling entity.
    pub encoded_id: String,
    pub key: CallKey,
}

/// The calls that one turn of a destination may start.
#[derive(Debug)]
pub(super) struct Wanted {
    /// Calls that are due after this time are left for a later turn.
    pub horizon: UnixNanos,
    pub count: usize,
    /// The calls that are being attempted already.
    pub running: BTreeSet<DueCall>,
}

/// Reads the wanted calls to a destination, from the slots with the oldest floors. Also returns the floors of the
/// remaining rows.
pub(super) fn due_calls(
    store: &dyn StateStore,
    destination: &Destination,
    floors: &Floors,
    wanted: &Wanted,
) -> Result<(Vec<DueCall>, Floors), Error> {
    let mut calls = Vec::new();
    let mut rest = Floors::default();
    for (floor, slot) in floors.oldest_first() {
        if calls.len() == wanted.count || floor > wanted.horizon {
            rest.lower(slot, floor);
            continue;
        }
        let range = keys::calls_from(slot, &destination.namespace_id, &destination.name, floor);
        store.scan(&range, Direction::Forward, &mut |key, _| {
            match parse(key).filter(|call| !wanted.running.contains(call)) {
                Some(call) if calls.len() == wanted.count || call.key.due > wanted.horizon => {
                    rest.lower(slot, call.key.due);
                    return ControlFlow::Break(());
                }
                call => calls.extend(call),
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok((calls, rest))
}

/// Finds up to `limit` destinations in `range`, which is in one slot. Reads only the first row of each destination.
/// Also returns the rest of the range, or `None` if the scan has reached its end.
pub(super) fn destinations(
    store: &dyn StateStore,
    mut range: KeyRange,
    limit: usize,
) -> Result<(Found, Option<KeyRange>), Error> {
    let mut found = Vec::new();
    while found.len() < limit {
        let mut first = None;
        store.scan(&range, Direction::Forward, &mut |key, _| match Key::parse(key) {
            Ok((
                slot,
                Key::Call {
                    namespace,
                    destination,
                    due,
                    ..
                },
            )) => {
                first = Some((slot, Destination::new(&namespace.to_string(), &destination), due));
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        })?;
        let Some((slot, destination, due)) = first else {
            return Ok((found, None));
        };
        range.start = keys::calls_from(slot, &destination.namespace_id, &destination.name, due).end;
        found.push((destination, due));
    }
    Ok((found, Some(range)))
}

fn parse(key: &[u8]) -> Option<DueCall> {
    let Ok((
        slot,
        Key::Call {
            destination,
            due,
            run,
            kind,
            number,
            workflow,
            ..
        },
    )) = Key::parse(key)
    else {
        return None;
    };
    let destination = destination.into_owned();
    let run_id = run.to_string();
    let kind = CallKind::from_tag(kind)?;
    Some(DueCall {
        slot,
        encoded_id: workflow.into_owned(),
        key: CallKey {
            destination,
            due,
            run_id,
            kind,
            number,
        },
    })
}
