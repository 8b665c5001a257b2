//! The calls on each workflow id are linearizable. There must be a total order that places each call between its
//! invocation and its response, and explains every response.
//!
//! # Contract
//! The model of a workflow id consists of its current run, whether that run is open, the signals it accepted, and all
//! earlier runs. The checker processes invocations and responses in time order. At each response, it keeps only the
//! candidate orders that include that call. A call with an unknown outcome may take effect at any time after its
//! invocation, or never.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::schedules::is_scheduled;
use crate::linear::{Call, CallResult, Op};
use crate::world::World;

/// Maximum number of candidate orders for one workflow id. Beyond it, the id counts as unchecked.
const ORDERS_MAX: usize = 20_000;
/// Maximum total number of candidate orders over all steps of the search for one workflow id. Without this limit,
/// checking an id that dozens of clients share takes minutes.
const CARRIED_MAX: usize = 200_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct State {
    current: Option<String>,
    open: bool,
    /// Request ids of the current run's signals.
    accepted_signals: BTreeSet<String>,
    seen: BTreeSet<String>,
}

/// A candidate order: the resulting state, and the in-flight calls that it already includes.
type Order = (State, BTreeSet<usize>);

/// The runs of one workflow id, taken from the final histories.
#[derive(Debug, Default)]
pub struct Runs {
    /// Maps each run that continued as new to its successor.
    pub next: BTreeMap<String, String>,
    /// Runs created by a start call, including calls with an unknown outcome.
    pub started: BTreeSet<String>,
}

/// Checks that the calls on each workflow id are linearizable. Skips child, scheduled and reset workflows, because they
/// are also changed by operations that are not recorded as calls.
pub fn check(world: &World, histories: &BTreeMap<String, Vec<HistoryEvent>>) {
    for (workflow_id, ops) in world.calls.all() {
        let by_others = workflow_id.contains('/') || is_scheduled(&workflow_id);
        let has_unrecorded_calls = by_others || world.ledger.known.lock().reset.contains(&workflow_id);
        if has_unrecorded_calls {
            continue;
        }
        let runs = Runs::of(world, &workflow_id, histories);
        match find_order(&ops, &runs) {
            Ok(true) => world.counters.count("workflow id linearizable"),
            Ok(false) => world.counters.count("workflow id too complex to check"),
            Err(op) => {
                for op in &ops {
                    world.trace.line(&format!("{workflow_id} {op:?}"));
                }
                world.report_violation(format!(
                    "linearizability: the calls on {workflow_id} are not linearizable at {op:?}"
                ));
            }
        }
    }
}

impl Runs {
    fn of(world: &World, workflow_id: &str, histories: &BTreeMap<String, Vec<HistoryEvent>>) -> Self {
        let mut next = BTreeMap::new();
        let mut all = BTreeSet::new();
        let known = world.ledger.known.lock();
        let of = |run: &String| {
            known
                .runs
                .get(run)
                .is_some_and(|known| known.workflow_id == workflow_id)
        };
        for (run, events) in histories.iter().filter(|(run, _)| of(run)) {
            all.insert(run.clone());
            if let Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(a)) =
                events.last().and_then(|event| event.attributes.as_ref())
            {
                next.insert(run.clone(), a.new_execution_run_id.clone());
            }
        }
        all.retain(|run| !next.values().any(|next| next == run));
        Self { next, started: all }
    }
}

/// Searches for a linearization. Returns `true` if one exists, and `false` if the search exceeded its limits.
///
/// # Errors
/// Returns the first call that no order can explain.
pub fn find_order<'a>(ops: &'a [Op], runs: &Runs) -> Result<bool, &'a Op> {
    let mut moments: Vec<(u64, usize, bool)> = Vec::new();
    for (index, op) in ops.iter().enumerate() {
        moments.push((op.called, index, true));
        moments.extend(op.returned.iter().map(|(at, _)| (*at, index, false)));
    }
    moments.sort_unstable();
    let mut in_flight = BTreeSet::new();
    let mut orders: BTreeSet<Order> = BTreeSet::from([Order::default()]);
    let mut carried = 0;
    for (_, index, begins) in moments {
        carried += orders.len();
        if carried > CARRIED_MAX {
            return Ok(false);
        }
        let Some(op) = ops.get(index) else { continue };
        if begins {
            if op.returned.is_some() || can_affect_results(op, ops) {
                in_flight.insert(index);
                orders = orders
                    .into_iter()
                    .map(|order| place_no_ops(order, ops, runs, &in_flight))
                    .collect();
            }
            continue;
        }
        let Some(placed) = place(index, ops, runs, &in_flight, orders) else {
            return Ok(false);
        };
        orders = placed;
        in_flight.remove(&index);
        if orders.is_empty() {
            return Err(op);
        }
    }
    Ok(true)
}

/// Returns whether a call with an unknown outcome can affect the response to any other call. A read cannot. A signal
/// can only if another attempt to send the same signal was acknowledged.
fn can_affect_results(op: &Op, ops: &[Op]) -> bool {
    match &op.call {
        Call::Start | Call::Close { .. } => true,
        Call::Signal { .. } => {
            let acknowledged =
                |other: &&Op| other.call == op.call && matches!(other.returned, Some((_, CallResult::Done)));
            ops.iter().any(|other| acknowledged(&other))
        }
        Call::Describe { .. } => false,
    }
}

/// Extends an order with every in-flight call that is valid in the order's state and does not change that state. The
/// search does not need to try placing such a call later, because that would never make another order possible.
fn place_no_ops((state, mut done): Order, ops: &[Op], runs: &Runs, in_flight: &BTreeSet<usize>) -> Order {
    for next in in_flight {
        let Some(op) = ops
            .get(*next)
            .filter(|op| op.returned.is_some() && !done.contains(next))
        else {
            continue;
        };
        if next_states(&state, op, runs).first() == Some(&state) {
            done.insert(*next);
        }
    }
    (state, done)
}

/// Returns the in-flight calls that may come next. If several identical calls have unknown outcomes, returns only the
/// first of them.
fn candidates<'a>(done: &BTreeSet<usize>, ops: &'a [Op], in_flight: &BTreeSet<usize>) -> Vec<(usize, &'a Op)> {
    let mut candidates: Vec<(usize, &Op)> = Vec::new();
    for next in in_flight.iter().filter(|next| !done.contains(next)) {
        let Some(op) = ops.get(*next) else { continue };
        let same = |(_, other): &(usize, &Op)| other.returned.is_none() && other.call == op.call;
        if op.returned.is_some() || !candidates.iter().any(same) {
            candidates.push((*next, op));
        }
    }
    candidates
}

/// Returns all extensions of `orders` that include the call at `index`, or `None` if there are too many.
fn place(
    index: usize,
    ops: &[Op],
    runs: &Runs,
    in_flight: &BTreeSet<usize>,
    orders: BTreeSet<Order>,
) -> Option<BTreeSet<Order>> {
    let mut known = orders.clone();
    let mut todo: Vec<Order> = orders.into_iter().collect();
    let mut placed = BTreeSet::new();
    while let Some((state, done)) = todo.pop() {
        if done.contains(&index) {
            let mut done = done;
            done.remove(&index);
            placed.insert((state, done));
            continue;
        }
        for (next, op) in candidates(&done, ops, in_flight) {
            // Defer a call with an unknown outcome if it would have no effect here.
            let changes = |next: &State| op.returned.is_some() || *next != state;
            for successor in next_states(&state, op, runs).into_iter().filter(changes) {
                let mut done = done.clone();
                done.insert(next);
                let order = place_no_ops((successor, done), ops, runs, in_flight);
                if known.insert(order.clone()) {
                    todo.push(order);
                }
            }
            if known.len() > ORDERS_MAX {
                return None;
            }
        }
    }
    Some(placed)
}

/// Returns the states that a call can lead to, or none if its response is impossible in `state`.
fn next_states(state: &State, op: &Op, runs: &Runs) -> Vec<State> {
    let result = op.returned.as_ref().map(|(_, result)| result);
    let begun = |run: &String| {
        let mut seen = state.seen.clone();
        let accepted_signals = BTreeSet::new();
        seen.insert(run.clone()).then(|| State {
            current: Some(run.clone()),
            open: true,
            accepted_signals,
            seen,
        })
    };
    let valid_if = |valid: bool| if valid { vec![state.clone()] } else { Vec::new() };
    match (&op.call, result) {
        // A retried start returns the same run.
        (Call::Start, Some(CallResult::Started(run))) if state.current.as_ref() == Some(run) => vec![state.clone()],
        (Call::Start, Some(CallResult::Started(run))) if !state.open => begun(run).into_iter().collect(),
        (Call::Start, None) if !state.open => runs.started.iter().filter_map(begun).collect(),
        (Call::Start, Some(CallResult::Exists)) => valid_if(state.open),
        (Call::Signal { request }, Some(CallResult::Done)) if state.accepted_signals.contains(request) => {
            vec![state.clone()]
        }
        (Call::Signal { request }, Some(CallResult::Done) | None) if state.open => {
            let mut next = state.clone();
            next.accepted_signals.insert(request.clone());
            vec![next]
        }
        (Call::Signal { .. }, Some(CallResult::NotFound)) => valid_if(!state.open),
        (Call::Close { run }, Some(CallResult::Done) | None) if state.open && state.current.as_ref() == Some(run) => {
            match runs.next.get(run) {
                Some(next) => begun(next).into_iter().collect(),
                None => vec![State {
                    open: false,
                    ..state.clone()
                }],
            }
        }
        (Call::Describe { run: requested_run }, Some(CallResult::Described { run, running })) => {
            let current = state.current.as_ref() == Some(run);
            let there = if requested_run.is_some() {
                state.seen.contains(run)
            } else {
                current
            };
            valid_if(there && *running == (current && state.open))
        }
        (Call::Describe { run: None }, Some(CallResult::NotFound)) => valid_if(state.current.is_none()),
        _ => Vec::new(),
    }
}
