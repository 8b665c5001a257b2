//! The simulation keeps its promises, and finds the bugs that are planted for it.
//!
//! `BRISTLECONE_SIM_SEEDS` is how many seeds are run (from 1 on). `BRISTLECONE_SIM_BUG_SEEDS`, if set, has each bug
//! searched in so many seeds from 1 on; otherwise the seed that found it last is tried first.
//!
//! There is no list of seeds that once failed: any change to the server changes what a seed does. A bug that a seed
//! finds is kept as a deterministic test or as a planted bug.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use bristlecone_sim::campaign::{self, Campaign};
use bristlecone_sim::invariants::b5_linear::{Runs, find_order};
use bristlecone_sim::linear::{Answer, Ask, Op};
use bristlecone_sim::scenarios;
use bristlecone_storage::planted::Bug;

fn campaign(first: u64, seeds: u64) -> Campaign {
    let jobs = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let program = PathBuf::from(env!("CARGO_BIN_EXE_sim"));
    Campaign { program, first, seeds, jobs, twice_every: 10, plant: None, quiet: false }
}

fn seeds(variable: &str, usual: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

#[test]
fn no_seed_breaks_a_promise() {
    let summary = campaign(1, seeds("BRISTLECONE_SIM_SEEDS", 20)).run().expect("runs");
    println!("{}", summary.table());
    assert!(summary.is_good(), "{}", summary.table());
}

#[test]
fn one_seed_has_one_trace() {
    let campaign = campaign(7, 1);
    let hashes: Vec<String> = (0..3).map(|_| campaign::one(&campaign, 7).expect("a run").hash).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[test]
fn scenarios_pass_and_detect_their_planted_bugs() {
    for (name, bug) in scenarios::ALL {
        let run = |plant: &[&str]| {
            let output =
                Command::new(env!("CARGO_BIN_EXE_sim")).args(["scenario", "--name", name]).args(plant).output();
            let output = output.expect("the program runs");
            (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
        };
        let (passed, errors) = run(&[]);
        assert!(passed, "{name}: {errors}");
        if let Some(bug) = bug {
            let (_, errors) = run(&["--plant", &bug.name()]);
            assert!(errors.contains("violated"), "{name} does not detect {bug:?}: {errors}");
        }
    }
}

#[test]
fn planted_bugs_are_found() {
    let from_one = std::env::var_os("BRISTLECONE_SIM_BUG_SEEDS").is_some();
    let seeds = seeds("BRISTLECONE_SIM_BUG_SEEDS", 100);
    let mut missed = Vec::new();
    for &bug in Bug::ALL.iter().filter(|bug| scenarios::ALL.iter().all(|(_, detected)| *detected != Some(**bug))) {
        let search = |first, seeds| {
            let campaign = Campaign { plant: Some(bug.name()), twice_every: 0, quiet: true, ..campaign(first, seeds) };
            campaign.run().expect("runs").found
        };
        // What a seed does changes with the product; then the bug is searched from the first seed on.
        let usual = if from_one { None } else { search(usual_finder(bug), 1) };
        match usual.or_else(|| search(1, seeds)) {
            Some((seed, what)) => println!("{bug:?}: found by seed {seed}: {what}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found within {seeds} seeds: {missed:?}");
}

/// The seed that found a bug when all were last searched from 1 on.
fn usual_finder(bug: Bug) -> u64 {
    match bug {
        Bug::VoteNotKept | Bug::DedupOff | Bug::SyncErrorIgnored | Bug::IngestOverOld => 2,
        Bug::CopyAdmitted => 3,
        Bug::RunOwnerUnchecked | Bug::StepNotMeasured | Bug::BrokerKept => 4,
        Bug::OutboxForgotten | Bug::SnapshotCutShort | Bug::ReceiptsLost => 6,
        Bug::RetriedAsNew => 7,
        Bug::OfferedOnce => 8,
        Bug::HoleApplied => 10,
        Bug::StaleMetadataFinal => 12,
        Bug::TermResumed => 14,
        Bug::ShortPages => 16,
        Bug::LostTailAccepted => 39,
        Bug::WallClock => 56,
        Bug::ReadWithoutBarrier => 80,
        _ => 1,
    }
}

// ---------------------------------------------------------------- the oracle itself

fn op(called: u64, returned: u64, ask: Ask, answer: Answer) -> Op {
    Op { called, returned: Some((returned, answer)), ask }
}

fn runs(started: &[&str]) -> Runs {
    Runs { next: BTreeMap::new(), started: started.iter().map(ToString::to_string).collect() }
}

fn described(called: u64, returned: u64, run: &str, running: bool) -> Op {
    let answer = Answer::Described { run: run.into(), running };
    op(called, returned, Ask::Describe { run: None }, answer)
}

fn closed(called: u64, returned: u64, run: &str) -> Op {
    op(called, returned, Ask::Close { run: run.into() }, Answer::Done)
}

fn signal() -> Ask {
    Ask::Signal { request: "s".into() }
}

#[test]
fn a_repeated_signal_is_answered_after_the_close_and_another_is_not() {
    let started = op(1, 2, Ask::Start, Answer::Started("a".into()));
    let lost = Op { called: 3, returned: None, ask: signal() };
    let ops = [started.clone(), lost, closed(4, 5, "a"), op(6, 7, signal(), Answer::Done)];
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
    let ops = [started, closed(4, 5, "a"), op(6, 7, signal(), Answer::Done)];
    assert_eq!(find_order(&ops, &runs(&[])).err(), Some(&ops[2]));
}

#[test]
fn what_overlaps_may_come_in_any_order() {
    let started = op(1, 4, Ask::Start, Answer::Started("a".into()));
    let ops = [started, described(2, 3, "a", true), closed(5, 9, "a"), described(6, 7, "a", true)];
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
}

#[test]
fn a_stale_read_fits_nowhere() {
    let started = op(1, 2, Ask::Start, Answer::Started("a".into()));
    let ops = [started, closed(3, 4, "a"), described(5, 6, "a", true)];
    assert_eq!(find_order(&ops, &runs(&[])).err(), Some(&ops[2]));
    let early = [described(1, 2, "a", true), op(3, 4, Ask::Start, Answer::Started("a".into()))];
    assert_eq!(find_order(&early, &runs(&[])).err(), Some(&early[0]));
}

#[test]
fn two_open_runs_fit_nowhere() {
    let start = |called, run: &str| op(called, called + 1, Ask::Start, Answer::Started(run.into()));
    let ops = [start(1, "a"), start(3, "b")];
    assert_eq!(find_order(&ops, &runs(&[])).err(), Some(&ops[1]));
    let ops = [start(1, "a"), closed(3, 4, "a"), start(5, "b"), op(7, 8, Ask::Start, Answer::Exists)];
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
}

#[test]
fn a_start_of_unknown_outcome_may_have_happened_at_any_time() {
    let lost = Op { called: 1, returned: None, ask: Ask::Start };
    let ops = [lost.clone(), described(5, 6, "a", true), op(7, 8, signal(), Answer::Done)];
    assert_eq!(find_order(&ops, &runs(&["a"])).ok(), Some(true));
    let ops = [lost, op(2, 3, signal(), Answer::NotFound), op(4, 5, signal(), Answer::NotFound)];
    assert_eq!(find_order(&ops, &runs(&["a"])).ok(), Some(true));
}

#[test]
fn many_calls_of_unknown_outcome_are_no_riddle() {
    let mut ops = vec![op(1, 2, Ask::Start, Answer::Started("a".into()))];
    for number in 0..40 {
        let request = format!("s{}", number / 10);
        ops.push(Op { called: 3 + number, returned: None, ask: Ask::Signal { request } });
    }
    for number in 0..4 {
        let at = 50 + 2 * number;
        ops.push(op(at, at + 1, Ask::Signal { request: format!("s{number}") }, Answer::Done));
    }
    ops.push(closed(70, 71, "a"));
    assert_eq!(find_order(&ops, &runs(&[])).ok(), Some(true));
}
