//! One decoder under many inputs.

use std::alloc::System;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use bristlecone_sim::rng::Rng;
use parking_lot::Mutex;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use crate::change::changed;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Memory is counted for the whole process: one target at a time.
static ALONE: Mutex<()> = Mutex::new(());

/// Inputs that are kept to be changed further.
const KEPT_MAX: usize = 4_000;
/// Far above what any input takes, on a machine that does other things too.
const TIME_MAX: Duration = Duration::from_secs(5);
/// After this an input is taken for one that never ends.
const HANG: Duration = Duration::from_secs(60);
/// Bytes that may be allocated for each byte of an input.
const BYTES_EACH: usize = 2_000;

/// A decoder, and what it is tried with.
pub struct Target {
    pub name: &'static str,
    /// What the project's own encoders make; all of it is taken.
    pub own: Vec<Vec<u8>>,
    /// Words of its language.
    pub words: &'static [&'static str],
    /// How many inputs it gets unless told otherwise: a few seconds' worth.
    pub inputs: u64,
    /// Bytes that may be allocated whatever the input is.
    pub bytes: usize,
}

/// What a decoder said, in words that tell one kind of answer from another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    Taken(String),
    Refused(String),
}

impl Target {
    /// Tries all inputs. `decode` panics when something does not hold.
    pub fn run(self, mut decode: impl FnMut(&[u8]) -> Answer) {
        let _alone = ALONE.lock();
        let seed = number("BRISTLECONE_FUZZ_SEED").unwrap_or(1);
        let inputs = number("BRISTLECONE_FUZZ_INPUTS").unwrap_or(self.inputs);
        let trial = Trial::new(&self, seed);
        let mut kept = self.own.clone();
        let mut answers = BTreeSet::new();
        for own in &self.own {
            let answer = trial.one(own, &mut decode);
            assert!(matches!(answer, Answer::Taken(_)), "{}: {answer:?} to {}", self.name, own.escape_ascii());
            answers.insert(kind(&answer));
        }
        let mut rng = Rng::of(seed, self.name);
        let mut taken = 0;
        for _ in 0..inputs {
            // As often from what is whole as from what is broken already.
            let from = if rng.per_mille(500) { &self.own } else { &kept };
            let input = changed(&mut rng, from, self.words);
            let answer = trial.one(&input, &mut decode);
            taken += u64::from(matches!(answer, Answer::Taken(_)));
            if answers.insert(kind(&answer)) && kept.len() < KEPT_MAX {
                kept.push(input);
            }
        }
        let (kinds, slowest) = (answers.len(), trial.slowest.get());
        println!(
            "{}: {inputs} inputs of seed {seed}, {taken} taken, {kinds} kinds of answers, {slowest:.1?} at most",
            self.name
        );
    }
}

/// Of an answer what does not change with every number and name.
fn kind(answer: &Answer) -> Answer {
    let plain = |text: &String| -> String {
        let words = text.chars().take_while(|c| !matches!(c, '\'' | '"' | '`'));
        words.filter(|c| !c.is_ascii_digit()).take(60).collect()
    };
    match answer {
        Answer::Taken(text) => Answer::Taken(plain(text)),
        Answer::Refused(text) => Answer::Refused(plain(text)),
    }
}

/// The input that is tried now stands in a file: whatever ends the process, it is known.
struct Trial {
    name: &'static str,
    seed: u64,
    bytes: usize,
    path: PathBuf,
    file: File,
    tried: Arc<AtomicU64>,
    /// Its watcher ends with it.
    _watched: Sender<()>,
    slowest: Cell<Duration>,
}

impl Trial {
    fn new(target: &Target, seed: u64) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-{}", target.name));
        let file = File::create(&path).expect("the build's directory can be written");
        let tried = Arc::default();
        let _watched = watch(target.name, Arc::clone(&tried), path.clone());
        Self { name: target.name, seed, bytes: target.bytes, path, file, tried, _watched, slowest: Cell::default() }
    }

    fn one(&self, input: &[u8], decode: &mut impl FnMut(&[u8]) -> Answer) -> Answer {
        self.tried.fetch_add(1, Ordering::Relaxed);
        self.file.set_len(0).and_then(|()| self.file.write_all_at(input, 0)).expect("a file can be written");
        let told = Told { trial: self, input };
        let (begun, memory) = (Instant::now(), Region::new(ALLOCATOR));
        let answer = decode(input);
        let (allocated, took) = (memory.change().bytes_allocated, begun.elapsed());
        let most = self.bytes + input.len() * BYTES_EACH;
        assert!(allocated <= most, "{allocated} bytes were allocated for an input of {}", input.len());
        assert!(took <= TIME_MAX, "an input of {} bytes took {took:?}", input.len());
        self.slowest.set(self.slowest.get().max(took));
        drop(told);
        answer
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            drop(std::fs::remove_file(&self.path));
        }
    }
}

/// Tells the input when it was too much.
struct Told<'a> {
    trial: &'a Trial,
    input: &'a [u8],
}

impl Drop for Told<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Trial { name, seed, path, .. } = self.trial;
            eprintln!("{name}, seed {seed}, in {}: {}", path.display(), self.input.escape_ascii());
        }
    }
}

/// Ends the process when it is at one input for too long, until what it returns is dropped.
fn watch(name: &'static str, tried: Arc<AtomicU64>, path: PathBuf) -> Sender<()> {
    let (watched, ended) = mpsc::channel();
    std::thread::spawn(move || {
        let mut last = 0;
        while ended.recv_timeout(HANG) == Err(RecvTimeoutError::Timeout) {
            let now = tried.load(Ordering::Relaxed);
            if now == last {
                eprintln!("{name}: the input in {} takes for ever", path.display());
                std::process::abort();
            }
            last = now;
        }
    });
    watched
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}
