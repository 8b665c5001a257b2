//! Every file of a log, damaged in every way while the log is closed: it opens with everything that was
//! acknowledged, or refuses and names the file.

use std::path::Path;
use std::time::{Duration, Instant};

use super::*;
use crate::log::mark::{self, Position};
use crate::log::{Expect, mark_path};
use crate::vfs::corruption::{CorruptionKind, Image};
use crate::vfs::{Open, Vfs};

const DATA: &str = "/data";

async fn reopen(vfs: &ModelVfs, expect: Expect) -> Result<Log, LogError> {
    let tasks = Tasks::single_threaded();
    Log::open_expecting(Arc::new(vfs.clone()), dir(), expect, SMALL, &tasks, &Sessions::default()).await
}

fn image(vfs: &ModelVfs) -> Image {
    Image::capture(vfs, Path::new(DATA)).unwrap()
}

/// One acknowledged batch; about twelve of them fill a segment. Purges lag, so that files are recycled.
async fn write(log: &Log, round: u64) {
    log.save_vote(2, Bytes::from(format!("vote {round}")), ignore());
    if round > 20 {
        log.purge(1, id(1, round - 20));
    }
    done(|done| log.append(1, entries(1, round..round + 1, 5_000), done)).await.unwrap();
}

/// Opens the log twice, as a supervisor would. Returns whether it refused.
async fn recovers_or_refuses(vfs: &ModelVfs, expect: Expect, path: &Path, held: &Reference, case: &str) -> bool {
    let before = image(vfs);
    match reopen(vfs, expect).await {
        Ok(log) => {
            assert_eq!(holds(&log).unwrap(), *held, "{case}");
            // Long enough to use the spare files.
            let next = log.state(1).last.unwrap().index + 1;
            for round in next..next + 30 {
                write(&log, round).await;
            }
            vfs.crash();
            let log = reopen(vfs, Expect::LogAndMark).await.expect(case);
            assert_eq!(log.state(1).last, Some(id(1, next + 29)), "{case}");
            false
        }
        Err(LogError::Corrupt(found)) => {
            assert!(found.file.starts_with(path), "{case}: {found}");
            assert!(image(vfs) == before, "{case}: a refusal changes nothing");
            assert_eq!(reopen(vfs, expect).await.unwrap_err(), LogError::Corrupt(found), "{case}");
            true
        }
        Err(other) => panic!("{case}: {other}"),
    }
}

#[test]
fn no_damage_to_one_file_or_to_the_directory_loses_an_acknowledged_batch() {
    run(async {
        let vfs = ModelVfs::new(1);
        let log = open(&vfs, SMALL, &Sessions::default()).await.unwrap();
        let mut images = vec![image(&vfs)];
        let (mut refused, mut recovered) = (0, 0);
        for round in 1..=62 {
            let head = log.owner.shared.state.lock().head;
            write(&log, round).await;
            let rolled = log.owner.shared.state.lock().head > head;
            if rolled || round % 9 == 1 {
                let held = holds(&log).unwrap();
                // From one batch ago, from the previous segment, and from the start.
                let olders = [&images[images.len() - 1], &images[images.len().saturating_sub(15)], &images[0]];
                for path in image(&vfs).paths().into_iter().chain([dir()]) {
                    for damage in CorruptionKind::ALL {
                        let copies = if damage == CorruptionKind::OlderCopy { olders.len() } else { 1 };
                        for older in &olders[..copies] {
                            let killed = vfs.fork(round);
                            killed.kill();
                            damage.apply(&killed, &path, older).unwrap();
                            let case = format!("{damage:?} of {} after round {round}", path.display());
                            match recovers_or_refuses(&killed, Expect::LogAndMark, &path, &held, &case).await {
                                true => refused += 1,
                                false => recovered += 1,
                            }
                        }
                    }
                }
            }
            images.push(image(&vfs));
        }
        assert!(log.owner.shared.state.lock().segments.first() > Some(2), "files were recycled");
        assert!(refused > 300 && recovered > 50, "{refused} refused, {recovered} recovered");
        println!("{refused} refused, {recovered} recovered");
    });
}

/// A log of two segments, its content, and the file of the newer segment.
async fn two_segments(vfs: &ModelVfs) -> (Log, Reference, PathBuf) {
    let log = open(vfs, SMALL, &Sessions::default()).await.unwrap();
    for round in 1..=18 {
        write(&log, round).await;
    }
    let newest = log.owner.shared.state.lock().segments.file(2).unwrap().path.clone();
    let held = holds(&log).unwrap();
    (log, held, newest)
}

#[test]
fn after_a_power_cut_the_mark_still_knows_the_newest_segment() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (_log, held, newest) = two_segments(&vfs).await;
        for seed in 0..20 {
            for damage in [
                CorruptionKind::ZeroStart,
                CorruptionKind::ZeroAll,
                CorruptionKind::TruncateEnd,
                CorruptionKind::Remove,
            ] {
                let cut = vfs.fork(seed);
                cut.crash();
                damage.apply(&cut, &newest, &Image::default()).unwrap();
                assert!(recovers_or_refuses(&cut, Expect::LogAndMark, &newest, &held, &format!("{damage:?}")).await);
            }
        }
    });
}

#[test]
fn a_clean_close_makes_the_mark_exact() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (log, held, newest) = two_segments(&vfs).await;
        log.close().await;
        for seed in 0..20 {
            let cut = vfs.fork(seed);
            cut.crash();
            CorruptionKind::ZeroEnd.apply(&cut, &newest, &Image::default()).unwrap();
            assert!(recovers_or_refuses(&cut, Expect::LogAndMark, &newest, &held, "closed").await);
        }
    });
}

#[test]
fn the_mark_is_synced_in_the_background() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let (vfs, tasks, sessions) = (ModelVfs::new(1), Tasks::threaded(), Sessions::default());
        let log = Log::open(Arc::new(vfs.clone()), dir(), SMALL, &tasks, &sessions).await.unwrap();
        let after_power_cut = |seed| -> Position {
            let cut = vfs.fork(seed);
            cut.crash();
            mark::read(&cut, &mark_path(&dir()), true).unwrap().unwrap()
        };
        // The first round may be covered by the sync that a new segment causes.
        for round in 1..=2 {
            write(&log, round).await;
            let synced = log.owner.shared.state.lock().synced;
            let deadline = Instant::now() + Duration::from_secs(60);
            while (0..20).any(|seed| after_power_cut(seed).batch != synced) {
                assert!(Instant::now() < deadline, "the mark is never synced");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        log.close().await;
    });
}

#[test]
fn a_log_from_before_the_mark_opens_and_gets_one() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (_log, held, newest) = two_segments(&vfs).await;
        vfs.kill();
        vfs.remove(&mark_path(&dir())).unwrap();
        for (damage, path) in [(CorruptionKind::ZeroStart, &newest), (CorruptionKind::Remove, &dir())] {
            let damaged = vfs.fork(1);
            damage.apply(&damaged, path, &Image::default()).unwrap();
            assert!(recovers_or_refuses(&damaged, Expect::Log, path, &held, &format!("{damage:?}")).await);
        }
        assert!(!recovers_or_refuses(&vfs, Expect::Log, &dir(), &held, "intact").await);
    });
}

#[test]
fn an_operator_can_have_a_lost_mark_rebuilt() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (_log, held, _) = two_segments(&vfs).await;
        vfs.kill();
        let path = mark_path(&dir());
        vfs.remove(&path).unwrap();
        assert!(recovers_or_refuses(&vfs, Expect::LogAndMark, &path, &held, "removed").await);
        vfs.open(&path, Open::CreateNew).unwrap().write_at(b"rebuild\n", 0).unwrap();
        assert!(!recovers_or_refuses(&vfs, Expect::LogAndMark, &path, &held, "rebuilt").await);
        assert!(mark::read(&vfs, &path, true).unwrap().is_some());
    });
}
