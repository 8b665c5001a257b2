//! The fuzzing harness: runs one decoder on many inputs, with time and memory limits.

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

use crate::mutate::mutated;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Allocations are counted per process, so only one target may run at a time.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

/// Maximum number of inputs kept for further mutation.
const KEPT_MAX: usize = 4_000;
/// Time limit per input, generous enough for a busy machine.
const TIME_MAX: Duration = Duration::from_secs(5);
/// An input that runs this long is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// Allocation allowed per input byte, in bytes.
const ALLOCATION_PER_BYTE: usize = 2_000;

/// The fuzzing parameters for one decoder.
pub struct Target {
    pub name: &'static str,
    /// Valid inputs, all of which the decoder must accept.
    pub corpus: Vec<Vec<u8>>,
    /// Dictionary of tokens that mutations insert.
    pub dictionary: &'static [&'static str],
    /// Number of inputs in the long form of the tests, chosen to take a few seconds. The default is a quarter of it.
    pub inputs: u64,
    /// Allocation allowed regardless of the input's size, in bytes.
    pub bytes: usize,
}

/// A decoder's result, with a text that distinguishes kinds of results.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Accepted(String),
    Rejected(String),
}

impl Target {
    /// Runs `decode` on all inputs. It should panic if a property is violated.
    pub fn run(self, mut decode: impl FnMut(&[u8]) -> Verdict) {
        let _exclusive = EXCLUSIVE.lock();
        let seed = number("BRISTLECONE_SEED").unwrap_or(1);
        let usual = if std::env::var_os("BRISTLECONE_FULL").is_some() {
            self.inputs
        } else {
            self.inputs / 4
        };
        let inputs = number("BRISTLECONE_FUZZ_INPUTS").unwrap_or(usual);
        let trial = Trial::new(&self, seed);
        let mut kept = self.corpus.clone();
        let mut verdicts = BTreeSet::new();
        for corpus in &self.corpus {
            let verdict = trial.one(corpus, &mut decode);
            assert!(
                matches!(verdict, Verdict::Accepted(_)),
                "{}: {verdict:?} to {}",
                self.name,
                corpus.escape_ascii()
            );
            verdicts.insert(kind(&verdict));
        }
        let mut rng = Rng::of(seed, self.name);
        let mut accepted = 0;
        for _ in 0..inputs {
            // Mutate a valid input half of the time, and any kept input otherwise.
            let from = if rng.per_mille(500) { &self.corpus } else { &kept };
            let input = mutated(&mut rng, from, self.dictionary);
            let verdict = trial.one(&input, &mut decode);
            accepted += u64::from(matches!(verdict, Verdict::Accepted(_)));
            if verdicts.insert(kind(&verdict)) && kept.len() < KEPT_MAX {
                kept.push(input);
            }
        }
        let kinds = verdicts.len();
        let slowest = trial.slowest.get();
        println!(
            "{}: {inputs} inputs, seed {seed}, {accepted} accepted, {kinds} distinct results, slowest {slowest:.1?}",
            self.name
        );
    }
}

/// Strips numbers and quoted names from a result, so that similar results compare equal.
fn kind(verdict: &Verdict) -> Verdict {
    let plain = |text: &String| -> String {
        let prefix = text.chars().take_while(|c| !matches!(c, '\'' | '"' | '`'));
        prefix.filter(|c| !c.is_ascii_digit()).take(60).collect()
    };
    match verdict {
        Verdict::Accepted(text) => Verdict::Accepted(plain(text)),
        Verdict::Rejected(text) => Verdict::Rejected(plain(text)),
    }
}

/// Runs inputs one by one. Each input is first saved to a file, so that it can be inspected even if the process aborts.
struct Trial {
    name: &'static str,
    seed: u64,
    bytes: usize,
    path: PathBuf,
    file: File,
    tried: Arc<AtomicU64>,
    /// Dropping this stops the watchdog thread.
    _watched: Sender<()>,
    slowest: Cell<Duration>,
}

impl Trial {
    fn new(target: &Target, seed: u64) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-{}", target.name));
        let file = File::create(&path).expect("the target directory is writable");
        let tried = Arc::default();
        let _watched = watch(target.name, Arc::clone(&tried), path.clone());
        Self {
            name: target.name,
            seed,
            bytes: target.bytes,
            path,
            file,
            tried,
            _watched,
            slowest: Cell::default(),
        }
    }

    fn one(&self, input: &[u8], decode: &mut impl FnMut(&[u8]) -> Verdict) -> Verdict {
        self.tried.fetch_add(1, Ordering::Relaxed);
        self.file
            .set_len(0)
            .and_then(|()| self.file.write_all_at(input, 0))
            .expect("a file can be written");
        let reporter = PanicReporter { trial: self, input };
        let started_at = Instant::now();
        let memory = Region::new(ALLOCATOR);
        let verdict = decode(input);
        let allocated = memory.change().bytes_allocated;
        let took = started_at.elapsed();
        let most = self.bytes + input.len() * ALLOCATION_PER_BYTE;
        assert!(
            allocated <= most,
            "{allocated} bytes were allocated for an input of {}",
            input.len()
        );
        assert!(took <= TIME_MAX, "an input of {} bytes took {took:?}", input.len());
        self.slowest.set(self.slowest.get().max(took));
        drop(reporter);
        verdict
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            drop(std::fs::remove_file(&self.path));
        }
    }
}

/// Prints the current input if dropped during a panic.
struct PanicReporter<'a> {
    trial: &'a Trial,
    input: &'a [u8],
}

impl Drop for PanicReporter<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Trial { name, seed, path, .. } = self.trial;
            eprintln!(
                "{name}, seed {seed}, in {}: {}",
                path.display(),
                self.input.escape_ascii()
            );
        }
    }
}

/// Starts a watchdog that aborts the process if an input hangs. It stops when the returned sender is dropped.
fn watch(name: &'static str, tried: Arc<AtomicU64>, path: PathBuf) -> Sender<()> {
    let (watched, ended) = mpsc::channel();
    std::thread::spawn(move || {
        let mut last = 0;
        while ended.recv_timeout(HANG_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            let now = tried.load(Ordering::Relaxed);
            if now == last {
                eprintln!("{name}: the input in {} hangs", path.display());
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
