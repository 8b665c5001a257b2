//! Checks that the simulation's invariants hold, and that they detect the planted bugs.
//!
//! `BRISTLECONE_SIM_SEEDS` sets the number of seeds of the long tier, which begin at `BRISTLECONE_SEED`.
//! `BRISTLECONE_SIM_BUG_SEEDS` sets how many to try for each planted bug that no scenario detects.
//!
//! There is no list of regression seeds, because any change to the server changes what a seed does. A bug found by a
//! seed is preserved as a deterministic test or as a planted bug.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Output};
use std::thread;

use bristlecone_runtime::planted::Bug;
use bristlecone_sim::campaign::{self, Campaign};
use bristlecone_sim::invariants::linearizability::{Runs, find_order};
use bristlecone_sim::linear::{Call, CallResult, Op};
use bristlecone_sim::scenarios;
use bristlecone_tier::tier;
use parking_lot::Mutex;

const PROGRAM: &str = env!("CARGO_BIN_EXE_sim");
/// The number of seeds of the quick tier.
const QUICK_SEEDS: u64 = 2;
/// The bugs that are searched for in runs of takeovers alone, with five times as many seeds.
const TAKEOVER_BUGS: [Bug; 3] = [
    Bug::LaterPointsIgnored,
    Bug::StoreErrorCountsAsCaughtUp,
    Bug::RivalSuccessorIgnored,
];

fn cores() -> u64 {
    thread::available_parallelism().map_or(1, |cores| cores.get() as u64)
}

fn campaign(first: u64, seeds: u64) -> Campaign {
    Campaign {
        program: PROGRAM.into(),
        first,
        seeds,
        jobs: cores(),
        twice_every: 10,
        runs_scenarios: false,
        only_takeovers: false,
        plant: None,
        quiet: false,
    }
}

fn seeds(variable: &str, usual: u64) -> u64 {
    std::env::var(variable)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(usual)
}

#[tier(quick, background, slow)]
fn invariants_hold_for_the_first_seeds() {
    assert_invariants_hold(1, QUICK_SEEDS);
}

#[tier(long, background, slow)]
fn invariants_hold_for_new_seeds() {
    assert_invariants_hold(seeds("BRISTLECONE_SEED", 1), seeds("BRISTLECONE_SIM_SEEDS", 20));
}

fn assert_invariants_hold(first: u64, seeds: u64) {
    // A short campaign would reach few of the scenarios.
    let runs_scenarios = seeds >= scenarios::ALL.len() as u64;
    let summary = Campaign {
        runs_scenarios,
        ..campaign(first, seeds)
    }
    .run()
    .expect("runs");
    println!("{}", summary.table());
    assert!(summary.passed(), "{}", summary.table());
}

/// In the quick tier, this is covered by the campaign, which runs one of its seeds twice.
#[tier(long, background)]
fn same_seed_produces_same_trace() {
    let campaign = campaign(7, 1);
    let hashes: Vec<String> = (0..3)
        .map(|_| campaign::run_seed(&campaign, 7).expect("a run").hash)
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

fn run_scenario(name: &str, flags: &[&str]) -> Output {
    let output = Command::new(PROGRAM)
        .args(["scenario", "--name", name])
        .args(flags)
        .output();
    output.expect("the program runs")
}

/// Checks each case, on all cores, and reports every failure.
fn check_all<T: Send>(cases: impl IntoIterator<Item = T>, failure_of: impl Fn(T) -> Option<String> + Sync) {
    let cases = Mutex::new(Vec::from_iter(cases));
    let next = || cases.lock().pop();
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..cores() {
            scope.spawn(|| {
                while let Some(case) = next() {
                    let failure = failure_of(case);
                    failures.lock().extend(failure);
                }
            });
        }
    });

    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tier(ci, background, slow)]
fn scenarios_pass() {
    let names: BTreeSet<&str> = scenarios::ALL.iter().map(|(name, _)| *name).collect();
    check_all(names, |name| {
        let output = run_scenario(name, &[]);
        (!output.status.success()).then(|| format!("{name}: {}", String::from_utf8_lossy(&output.stderr)))
    });
}

/// Tests the scenarios and not the server.
#[tier(ci, background, slow)]
fn scenarios_detect_their_planted_bugs() {
    let pairs = scenarios::ALL.iter().filter_map(|&(name, bug)| Some((name, bug?)));
    check_all(pairs, |(name, bug)| {
        let output = run_scenario(name, &["--plant", &bug.name()]);
        let errors = String::from_utf8_lossy(&output.stderr);
        (!errors.contains("violated")).then(|| format!("{name} does not detect {bug:?}: {errors}"))
    });
}

#[tier(long, background, slow)]
fn fifty_nodes_settle() {
    let status = Command::new(PROGRAM)
        .args(["scenario", "--name", "fifty-nodes"])
        .status();
    assert!(status.expect("the program runs").success());
}

/// Tests the invariants and not the server.
#[tier(long, background, slow)]
fn planted_bugs_are_found() {
    let seeds = seeds("BRISTLECONE_SIM_BUG_SEEDS", 100);
    let mut missed = Vec::new();
    for &bug in Bug::ALL
        .iter()
        .filter(|bug| scenarios::ALL.iter().all(|(_, detected)| *detected != Some(**bug)))
    {
        let only_takeovers = TAKEOVER_BUGS.contains(&bug);
        let seeds = if only_takeovers { 5 * seeds } else { seeds };
        let search = Campaign {
            only_takeovers,
            plant: Some(bug.name()),
            twice_every: 0,
            quiet: true,
            ..campaign(1, seeds)
        };
        match search.run().expect("runs").found {
            Some((seed, what)) => println!("{bug:?}: found by seed {seed}: {what}"),
            None => missed.push((bug, seeds)),
        }
    }
    assert!(missed.is_empty(), "not found within these numbers of seeds: {missed:?}");
}

// Tests of the linearizability checker.

fn op(called: u64, returned: u64, call: Call, result: CallResult) -> Op {
    Op {
        called,
        returned: Some((returned, result)),
        call,
    }
}

fn runs(started: &[&str]) -> Runs {
    Runs {
        next: BTreeMap::new(),
        started: started.iter().map(ToString::to_string).collect(),
    }
}

fn described(called: u64, returned: u64, run: &str, running: bool) -> Op {
    let result = CallResult::Described {
        run: run.into(),
        running,
    };
    op(called, returned, Call::Describe { run: None }, result)
}

fn closed(called: u64, returned: u64, run: &str) -> Op {
    op(called, returned, Call::Close { run: run.into() }, CallResult::Done)
}

fn signal() -> Call {
    Call::Signal { request: "s".into() }
}

#[test]
fn only_a_retried_signal_succeeds_after_close() {
    let started = op(1, 2, Call::Start, CallResult::Started("a".into()));
    let lost = Op {
        called: 3,
        returned: None,
        call: signal(),
    };
    let ops = [
        started.clone(),
        lost,
        closed(4, 5, "a"),
        op(6, 7, signal(), CallResult::Done),
    ];
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
    let ops = [started, closed(4, 5, "a"), op(6, 7, signal(), CallResult::Done)];
    assert_eq!(find_order(&ops, &runs(&[])).err(), Some(&ops[2]));
}

#[test]
fn overlapping_calls_may_be_reordered() {
    let started = op(1, 4, Call::Start, CallResult::Started("a".into()));
    let ops = [
        started,
        described(2, 3, "a", true),
        closed(5, 9, "a"),
        described(6, 7, "a", true),
    ];
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
}

#[test]
fn stale_read_is_not_linearizable() {
    let started = op(1, 2, Call::Start, CallResult::Started("a".into()));
    let ops = [started, closed(3, 4, "a"), described(5, 6, "a", true)];
    assert_eq!(find_order(&ops, &runs(&[])).err(), Some(&ops[2]));
    let early = [
        described(1, 2, "a", true),
        op(3, 4, Call::Start, CallResult::Started("a".into())),
    ];
    assert_eq!(find_order(&early, &runs(&[])).err(), Some(&early[0]));
}

#[test]
fn two_open_runs_are_not_linearizable() {
    let start = |called, run: &str| op(called, called + 1, Call::Start, CallResult::Started(run.into()));
    let ops = [start(1, "a"), start(3, "b")];
    assert_eq!(find_order(&ops, &runs(&[])).err(), Some(&ops[1]));
    let ops = [
        start(1, "a"),
        closed(3, 4, "a"),
        start(5, "b"),
        op(7, 8, Call::Start, CallResult::Exists),
    ];
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
}

#[test]
fn start_with_unknown_outcome_may_take_effect_at_any_time() {
    let lost = Op {
        called: 1,
        returned: None,
        call: Call::Start,
    };
    let ops = [
        lost.clone(),
        described(5, 6, "a", true),
        op(7, 8, signal(), CallResult::Done),
    ];
    assert_eq!(find_order(&ops, &runs(&["a"])).ok(), Some(true));
    let ops = [
        lost,
        op(2, 3, signal(), CallResult::NotFound),
        op(4, 5, signal(), CallResult::NotFound),
    ];
    assert_eq!(find_order(&ops, &runs(&["a"])).ok(), Some(true));
}

#[test]
fn many_unknown_outcomes_stay_within_search_limits() {
    let mut ops = vec![op(1, 2, Call::Start, CallResult::Started("a".into()))];
    for number in 0..40 {
        let request = format!("s{}", number / 10);
        ops.push(Op {
            called: 3 + number,
            returned: None,
            call: Call::Signal { request },
        });
    }
    for number in 0..4 {
        let at = 50 + 2 * number;
        ops.push(op(
            at,
            at + 1,
            Call::Signal {
                request: format!("s{number}"),
            },
            CallResult::Done,
        ));
    }
    ops.push(closed(70, 71, "a"));
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
}
