//! Runs random operations and crashes at every write and sync. The recovered log must equal the result of some prefix
//! of the calls that includes all acknowledged ones.

use std::collections::BTreeMap;

use super::*;
use crate::log::files::SEGMENT_EXTENSION;
use crate::log::sector::SECTOR;
use crate::log::state::Phase;
use crate::vfs::{Vfs, read_head};

const GROUPS: u64 = 4;

/// Repeatedly runs, crashes and reopens a log on one disk, comparing it with a reference model.
struct Harness {
    vfs: ModelVfs,
    sessions: Sessions,
    rng: Rng,
    term: u64,
    /// The states that the log may recover to, each with the number of calls completed since the last open. A call
    /// that appends several entries adds one state per entry.
    states: Vec<(u64, Reference)>,
}

impl Harness {
    fn new(seed: u64) -> Self {
        Self {
            vfs: ModelVfs::new(seed),
            sessions: Sessions::default(),
            rng: Rng(seed),
            term: 1,
            states: vec![(0, Reference::default())],
        }
    }

    fn now(&self) -> &Reference {
        &self.states.last().unwrap().1
    }

    /// Reopens the log after a crash and checks that it matches the state after at least `acknowledged` calls.
    async fn reopen(&mut self, acknowledged: u64) -> Log {
        let log = open(&self.vfs, SMALL, &self.sessions)
            .await
            .expect("a crash does not corrupt the log");
        let contents = read_all(&log).unwrap();
        let found = self
            .states
            .iter()
            .position(|(calls, state)| *calls >= acknowledged && *state == contents);
        let Some(found) = found else {
            let earlier = self
                .states
                .iter()
                .rfind(|(_, state)| *state == contents)
                .map(|(calls, _)| calls);
            let nearest = self.states.iter().rfind(|(calls, _)| *calls <= acknowledged);
            panic!(
                "{acknowledged} calls acknowledged, but the log matches call {earlier:?}: {contents:#?} != {nearest:#?}"
            );
        };
        self.states = vec![(0, self.states.swap_remove(found).1)];
        log
    }

    /// Makes up to `calls` calls, stopping at the first failure. Returns the number of the last acknowledged call.
    async fn run_calls(&mut self, log: &Log, calls: u64) -> u64 {
        let results = CallbackResults::default();
        for _ in 0..calls {
            if !matches!(log.owner.shared.state.lock().phase, Phase::Open) {
                break;
            }
            let number = self.states.last().unwrap().0 + 1;
            self.call(log, number, record_result(&results, number));
            for _ in 0..self.rng.below(4) {
                tokio::task::yield_now().await;
            }
            if self.rng.below(40) == 0 && matches!(log.owner.shared.state.lock().phase, Phase::Open) {
                match read_all(log) {
                    Ok(contents) => assert_eq!(contents, *self.now(), "reads include unsynced operations"),
                    Err(error) => assert!(error.to_string().contains("the power is off"), "{error}"),
                }
            }
        }
        if self.rng.below(2) == 0 {
            let _ = flush(log).await;
        }
        let results = results.lock();
        let numbers: Vec<_> = results.iter().map(|(number, _)| *number).collect();
        assert!(numbers.is_sorted(), "callbacks run in order");
        let succeeded = results.iter().take_while(|(_, result)| result.is_ok()).count();
        assert!(
            results.iter().skip(succeeded).all(|(_, result)| result.is_err()),
            "nothing is acknowledged after a failure"
        );
        succeeded.checked_sub(1).map_or(0, |last| results[last].0)
    }

    /// Makes one random call and applies it to the reference model.
    fn call(&mut self, log: &Log, number: u64, done: Done) {
        let group = 1 + self.rng.below(GROUPS);
        let mut next = self.now().clone();
        let known = next.groups.get(&group).cloned().unwrap_or_default();
        let last = known.last();
        let purged = known.log.purged.map_or(0, |purged| purged.index);
        match self.rng.below(100) {
            0..55 => {
                let count = 1 + self.rng.below(4);
                // Group 1 writes little and is never purged, which forces segment GC to relocate its entries.
                let len = match self.rng.below(4) {
                    _ if group == 1 => self.rng.below(60),
                    0 => 5_000,
                    _ => self.rng.below(600),
                };
                let len = usize::try_from(len).unwrap();
                let new = entries(self.term, last + 1..last + 1 + count, len);
                for entry in &new {
                    next.append(group, std::slice::from_ref(entry));
                    self.states.push((number - 1, next.clone()));
                }
                log.append(group, new, done);
            }
            55..65 => {
                let vote = Bytes::from(format!("vote {}", self.rng.below(1000)));
                next.group(group).log.vote = Some(vote.clone());
                log.save_vote(group, vote, done);
            }
            65..75 => {
                let mark = Bytes::from(format!("mark {}", self.rng.below(1000)));
                next.group(group).log.committed = Some(mark.clone());
                log.save_committed(group, mark);
            }
            75..85 if group > 1 && last > 0 => {
                let to = purged + self.rng.below(last - purged + 2);
                if to > purged {
                    let to = known.entries.get(&to).map_or(id(self.term, to), |entry| entry.id);
                    next.purge(group, to);
                    log.purge(group, to);
                }
            }
            85..93 if last > 0 => {
                self.term += 1;
                let most = if group == 1 { 3 } else { last - purged };
                let to = last - self.rng.below(most.min(last - purged) + 1);
                let to = known.entries.get(&to).map(|entry| entry.id).or(known.log.purged);
                next.truncate_after(group, to);
                log.truncate_after(group, to, done);
            }
            93..95 if group > 1 => {
                let to = id(self.term, last + self.rng.below(9));
                next.reset(group, to);
                log.reset(group, to, done);
            }
            95 if group > 1 => {
                next.groups.remove(&group);
                log.remove_group(group, done);
            }
            _ => log.release(group, last.saturating_sub(self.rng.below(5))),
        }
        self.states.push((number, next));
    }
}

/// The fault that ends a run.
#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut,
    /// The process is killed, and the power fails later.
    Kill,
    /// A sync fails, the process exits, and the power fails later.
    FailedSync,
    FailedWrite,
}

const FAULTS: [Fault; 4] = [Fault::PowerCut, Fault::Kill, Fault::FailedSync, Fault::FailedWrite];

/// Runs until the disk has seen `changes` changes and checks `cuts` different outcomes of a power loss at that point.
/// Then restarts the log three more times, ending each run with `fault`.
fn run_scenario(seed: u64, changes: u64, fault: Fault, cuts: u64) {
    run(async {
        let mut harness = Harness::new(seed);
        harness.vfs.cut_power_after(changes);
        let mut acknowledged = 0;
        if let Ok(log) = open(&harness.vfs, SMALL, &harness.sessions).await {
            acknowledged = harness.run_calls(&log, 250).await;
        }
        for cut in 0..cuts {
            let mut other = Harness {
                vfs: harness.vfs.fork(seed.wrapping_add(cut.wrapping_mul(7919))),
                sessions: Sessions::default(),
                rng: Rng(cut),
                term: harness.term,
                states: harness.states.clone(),
            };
            other.vfs.crash();
            other.reopen(acknowledged).await;
        }
        match fault {
            Fault::PowerCut => harness.vfs.crash(),
            // The power fails later, after the next run has written and synced the same files.
            Fault::Kill | Fault::FailedSync | Fault::FailedWrite => harness.vfs.kill(),
        }
        for _ in 0..3 {
            let log = harness.reopen(acknowledged).await;
            let more = 1 + harness.rng.below(60);
            let calls = 1 + harness.rng.below(120);
            match fault {
                Fault::PowerCut => harness.vfs.cut_power_after(more),
                Fault::Kill | Fault::FailedSync | Fault::FailedWrite => {}
            }
            acknowledged = harness.run_calls(&log, calls).await;
            match fault {
                Fault::PowerCut | Fault::Kill => {}
                Fault::FailedSync => harness.vfs.fail_next_sync(),
                Fault::FailedWrite => harness.vfs.fail_next_write(),
            }
            if !matches!(fault, Fault::PowerCut) {
                acknowledged = acknowledged.max(harness.run_calls(&log, 10).await);
                harness.vfs.kill();
                drop(log);
                // Data that was visible after recovery must survive an immediate power loss.
                drop(harness.reopen(acknowledged).await);
                acknowledged = 0;
            }
            harness.vfs.crash();
        }
        let log = harness.reopen(acknowledged).await;
        flush(&log).await.unwrap();
        assert_eq!(read_all(&log).unwrap(), *harness.now());
    });
}

#[test]
fn recovers_from_power_loss_at_every_disk_operation() {
    for changes in 0..500 {
        run_scenario(changes % 7, changes, Fault::PowerCut, 1);
    }
}

bristlecone_runtime::must_detect!(recovers_from_power_loss_at_every_disk_operation, SegmentNameNotSynced);

#[test]
fn recovers_from_a_kill_at_every_disk_operation() {
    for changes in 0..60 {
        run_scenario(changes, changes, Fault::Kill, 0);
    }
}

#[test]
fn recovers_from_random_faults() {
    for seed in 100..400 {
        let fault = FAULTS[usize::try_from(seed % 4).unwrap()];
        run_scenario(seed, 20 + Rng(seed).below(900), fault, 0);
    }
}

#[test]
fn torn_tails_lose_no_acknowledged_data() {
    for seed in 1_000..1_040 {
        run_scenario(seed, 30 + Rng(seed).below(500), Fault::PowerCut, 40);
    }
}

/// If the file came back after a second power loss, it and its replacement would both claim the same segment.
#[test]
fn a_segment_whose_first_batch_is_torn_stays_discarded() {
    let first_sectors = |vfs: &ModelVfs| -> BTreeMap<String, Vec<u8>> {
        let segments = vfs
            .list(&dir())
            .unwrap()
            .into_iter()
            .filter(|name| name.ends_with(SEGMENT_EXTENSION));
        let read = |name: String| (name.clone(), read_head(vfs, &dir().join(name), SECTOR).unwrap());
        segments
            .map(read)
            .filter(|(_, sector)| sector.iter().any(|byte| *byte != 0))
            .collect()
    };
    run(async {
        let mut discarded = 0;
        for seed in 0..600 {
            let vfs = ModelVfs::new(seed);
            let sessions = Sessions::default();
            let log = open(&vfs, SMALL, &sessions).await.unwrap();
            done(|done| log.append(1, entries(1, 1..2, 40_000), done))
                .await
                .unwrap();
            // This entry begins the next segment.
            vfs.cut_power_after(seed % 10);
            drop(done(|done| log.append(1, entries(1, 2..3, 40_000), done)).await);
            vfs.crash();
            let found = first_sectors(&vfs);
            drop(open(&vfs, SMALL, &sessions).await.unwrap());
            let recovered = first_sectors(&vfs);
            vfs.crash();
            let after = first_sectors(&vfs);
            for name in found.keys().filter(|name| !recovered.contains_key(*name)) {
                assert!(!after.contains_key(name), "seed {seed}: {name} is back");
                discarded += 1;
            }
        }
        assert!(discarded >= 10, "only {discarded} segments were torn");
    });
}

/// After each crash the same batch number is written again, over the remains of the previous torn attempt.
#[test]
fn sectors_from_different_torn_writes_are_never_combined() {
    run(async {
        let mut torn = 0;
        for seed in 0..400 {
            let vfs = ModelVfs::new(seed);
            let sessions = Sessions::default();
            let log = open(&vfs, SMALL, &sessions).await.unwrap();
            done(|done| log.append(1, entries(1, 1..2, 10), done)).await.unwrap();
            drop(log);
            vfs.crash();
            for term in 2..5 {
                let log = open(&vfs, SMALL, &sessions).await.unwrap();
                let last = log.state(1).last.unwrap();
                // The write succeeds and the sync fails.
                vfs.cut_power_after(1);
                let new = entries(term, last.index + 1..last.index + 4, 900);
                let failed = done(|done| log.append(1, new.clone(), done)).await;
                assert!(matches!(failed, Err(LogError::Poisoned(_))));
                vfs.crash();
                let log = open(&vfs, SMALL, &sessions)
                    .await
                    .expect("a crash does not corrupt the log");
                let found = log.read(1, last.index + 1..u64::MAX, usize::MAX).unwrap();
                assert!(found.is_empty() || found == new);
                torn += u32::from(found.is_empty());
            }
        }
        assert!(torn > 500, "{torn} torn");
    });
}

/// Checks the coverage of the random workload itself.
#[test]
fn random_workload_rolls_compacts_and_frees_segments() {
    run(async {
        let mut harness = Harness::new(3);
        let log = open(&harness.vfs, SMALL, &harness.sessions).await.unwrap();
        harness.run_calls(&log, 3_000).await;
        flush(&log).await.unwrap();
        let state = log.owner.shared.state.lock();
        assert!(state.head > 20, "{} segments begun", state.head);
        assert!(
            state.segments.first().unwrap() > 5,
            "the first live segment is {:?}",
            state.segments.first()
        );
        let mut locations = BTreeMap::new();
        for (index, location) in state.groups[&1].index.iter() {
            locations.insert(index, location.segment);
        }
        assert!(
            !locations.values().is_sorted(),
            "entries of the group that is never purged were moved"
        );
    });
}
