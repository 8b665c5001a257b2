//! Seeded random faults: no message is executed twice, and errors report correctly whether a call may have executed.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::*;

/// The trace of one run, which must be the same for the same seed.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Outcome {
    calls: Vec<Result<String, String>>,
    begun: Vec<String>,
    notices: Vec<u64>,
    nanos: u128,
}

fn run(seed: u64) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build();
    runtime.expect("a runtime").block_on(async {
        let start = tokio::time::Instant::now();
        let model = Model::new(seed);
        let (one, two) = pair(&Net::Model(model.clone())).await;
        let mut rng = Rng(seed);
        let mut calls = Vec::new();
        for number in 0..300u64 {
            let timeout = Duration::from_millis(50 + rng.roll(3_000));
            let padding = if rng.roll(10) == 0 { 600_000 } else { rng.roll(200) };
            calls.push(tokio::spawn(one.peers.call(
                2,
                read(&format!("{number}"), padding),
                timeout,
            )));
            // A rejected notice is never sent; a queued one may be lost.
            let _ = one.peers.notify(2, hint(number));
            match rng.roll(30) {
                0 => model.reset("n1", "n2"),
                1 => model.cut("n1", "n2"),
                2 => model.cut("n2", "n1"),
                3 => model.clog("n2", "n1"),
                4..=9 => model.heal_both("n1", "n2"),
                _ => {}
            }
            tokio::time::sleep(Duration::from_micros(rng.roll(40_000))).await;
        }
        model.heal_both("n1", "n2");
        let mut outcomes = Vec::new();
        for call in calls {
            let answer = call.await.expect("no panic");
            outcomes.push(answer.map(|response| echoed(response).0).map_err(|error| {
                if error.outcome_unknown() {
                    "unknown".into()
                } else {
                    format!("not executed: {error}")
                }
            }));
        }
        eventually(&one, 2, "well again").await;
        let begun = two.handler.begun.borrow().clone();
        let notices = two.handler.notices.borrow().clone();
        Outcome {
            calls: outcomes,
            begun,
            notices,
            nanos: start.elapsed().as_nanos(),
        }
    })
}

#[test]
fn errors_report_the_outcome_correctly() {
    let mut answered = 0;
    let mut unknown = 0;
    let mut refused = 0;
    for seed in 0..60 {
        let Outcome {
            calls, begun, notices, ..
        } = run(seed);
        let mut times = BTreeMap::new();
        for text in &begun {
            *times.entry(text.clone()).or_insert(0) += 1;
        }
        for (number, outcome) in calls.iter().enumerate() {
            let times = times.get(&number.to_string()).copied().unwrap_or(0);
            match outcome {
                Ok(text) => {
                    answered += 1;
                    assert_eq!((text, times), (&number.to_string(), 1), "seed {seed}");
                }
                Err(why) if why == "unknown" => {
                    unknown += 1;
                    assert!(times <= 1, "seed {seed}: call {number} was executed {times} times");
                }
                Err(why) => {
                    refused += 1;
                    assert_eq!(times, 0, "seed {seed}: call {number} was executed despite: {why}");
                }
            }
        }
        assert!(notices.is_sorted_by(|one, next| one < next), "seed {seed}: {notices:?}");
    }
    // Check that the fault rate produces enough of each outcome.
    assert!(
        answered > 1_000 && unknown > 100 && refused > 100,
        "{answered} {unknown} {refused}"
    );
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let trace = |seed| {
        let mut hasher = DefaultHasher::new();
        run(seed).hash(&mut hasher);
        hasher.finish()
    };
    for seed in 100..110 {
        assert_eq!(trace(seed), trace(seed), "seed {seed}");
    }
    assert_ne!(trace(100), trace(101));
}

/// A random number generator for the test's decisions, separate from the network's.
struct Rng(u64);

impl Rng {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides
    }
}
