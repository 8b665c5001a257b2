//! Corrupts each file of a closed log in every supported way. The log must either open with all acknowledged data or
//! fail with an error that names the file.

use std::path::Path;
use std::time::{Duration, Instant};

use super::*;
use crate::log::sync_watermark::{self, Position};
use crate::log::{Expect, sync_watermark_path};
use crate::vfs::corruption::{CorruptionKind, Image};
use crate::vfs::{Open, Vfs};

const DATA: &str = "/data";

async fn reopen(vfs: &ModelVfs, expect: Expect) -> Result<Log, LogError> {
    let tasks = Tasks::single_threaded();
    Log::open_expecting(
        Arc::new(vfs.clone()),
        dir(),
        expect,
        SMALL,
        &tasks,
        &Sessions::default(),
    )
    .await
}

fn image(vfs: &ModelVfs) -> Image {
    Image::capture(vfs, Path::new(DATA)).unwrap()
}

/// Writes one acknowledged batch; about twelve fill a segment. Also purges old entries so that files are reused.
async fn write(log: &Log, round: u64) {
    log.save_vote(2, Bytes::from(format!("vote {round}")), ignore());
    if round > 20 {
        log.purge(1, id(1, round - 20));
    }
    done(|done| log.append(1, entries(1, round..round + 1, 5_000), done))
        .await
        .unwrap();
}

/// Checks that the log either recovers fully or fails the same way on a retry. Returns whether it failed to open.
async fn recovers_or_fails(vfs: &ModelVfs, expect: Expect, path: &Path, contents: &Reference, case: &str) -> bool {
    let before = image(vfs);
    match reopen(vfs, expect).await {
        Ok(log) => {
            assert_eq!(read_all(&log).unwrap(), *contents, "{case}");
            // Write enough to use the spare files.
            let next = log.state(1).last.unwrap().index + 1;
            for round in next..next + 30 {
                write(&log, round).await;
            }
            vfs.crash();
            let log = reopen(vfs, Expect::LogAndWatermark).await.expect(case);
            assert_eq!(log.state(1).last, Some(id(1, next + 29)), "{case}");
            false
        }
        Err(LogError::Corrupt(found)) => {
            assert!(found.file.starts_with(path), "{case}: {found}");
            assert!(image(vfs) == before, "{case}: a failed open must not change any file");
            assert_eq!(
                reopen(vfs, expect).await.unwrap_err(),
                LogError::Corrupt(found),
                "{case}"
            );
            true
        }
        Err(other) => panic!("{case}: {other}"),
    }
}

#[test]
fn corrupting_a_file_or_the_directory_never_silently_loses_an_acknowledged_batch() {
    run(async {
        let vfs = ModelVfs::new(1);
        let log = open(&vfs, SMALL, &Sessions::default()).await.unwrap();
        let mut images = vec![image(&vfs)];
        let mut rejected = 0;
        let mut recovered = 0;
        for round in 1..=62 {
            let head = log.owner.shared.state.lock().head;
            write(&log, round).await;
            let rolled = log.owner.shared.state.lock().head > head;
            if rolled || round % 9 == 1 {
                let contents = read_all(&log).unwrap();
                // Older copies from the previous batch, the previous segment and the empty log.
                let older_images = [
                    &images[images.len() - 1],
                    &images[images.len().saturating_sub(15)],
                    &images[0],
                ];
                for path in image(&vfs).paths().into_iter().chain([dir()]) {
                    for corruption in CorruptionKind::ALL {
                        let copies = if corruption == CorruptionKind::OlderCopy {
                            older_images.len()
                        } else {
                            1
                        };
                        for older in &older_images[..copies] {
                            let killed = vfs.fork(round);
                            killed.kill();
                            corruption.apply(&killed, &path, older).unwrap();
                            let case = format!("{corruption:?} of {} after round {round}", path.display());
                            match recovers_or_fails(&killed, Expect::LogAndWatermark, &path, &contents, &case).await {
                                true => rejected += 1,
                                false => recovered += 1,
                            }
                        }
                    }
                }
            }
            images.push(image(&vfs));
        }
        assert!(
            log.owner.shared.state.lock().segments.first() > Some(2),
            "files were recycled"
        );
        assert!(
            rejected > 300 && recovered > 50,
            "{rejected} rejected, {recovered} recovered"
        );
        println!("{rejected} rejected, {recovered} recovered");
    });
}

/// Returns a log with two segments, its contents, and the path of the newer segment.
async fn two_segments(vfs: &ModelVfs) -> (Log, Reference, PathBuf) {
    let log = open(vfs, SMALL, &Sessions::default()).await.unwrap();
    for round in 1..=18 {
        write(&log, round).await;
    }
    let newest = log.owner.shared.state.lock().segments.file(2).unwrap().path.clone();
    let contents = read_all(&log).unwrap();
    (log, contents, newest)
}

#[test]
fn watermark_covers_the_newest_segment_after_a_power_loss() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (_log, contents, newest) = two_segments(&vfs).await;
        for seed in 0..20 {
            for corruption in [
                CorruptionKind::ZeroStart,
                CorruptionKind::ZeroAll,
                CorruptionKind::TruncateEnd,
                CorruptionKind::Remove,
            ] {
                let cut = vfs.fork(seed);
                cut.crash();
                corruption.apply(&cut, &newest, &Image::default()).unwrap();
                assert!(
                    recovers_or_fails(
                        &cut,
                        Expect::LogAndWatermark,
                        &newest,
                        &contents,
                        &format!("{corruption:?}")
                    )
                    .await
                );
            }
        }
    });
}

#[test]
fn watermark_is_exact_after_a_clean_close() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (log, contents, newest) = two_segments(&vfs).await;
        log.close().await;
        for seed in 0..20 {
            let cut = vfs.fork(seed);
            cut.crash();
            CorruptionKind::ZeroEnd.apply(&cut, &newest, &Image::default()).unwrap();
            assert!(recovers_or_fails(&cut, Expect::LogAndWatermark, &newest, &contents, "closed").await);
        }
    });
}

#[test]
fn watermark_is_synced_in_the_background() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let vfs = ModelVfs::new(1);
        let tasks = Tasks::threaded();
        let sessions = Sessions::default();
        let log = Log::open(Arc::new(vfs.clone()), dir(), SMALL, &tasks, &sessions)
            .await
            .unwrap();
        let after_power_cut = |seed| -> Position {
            let cut = vfs.fork(seed);
            cut.crash();
            sync_watermark::read(&cut, &sync_watermark_path(&dir()), Open::Existing, true)
                .unwrap()
                .unwrap()
        };
        // The first round may be covered by the sync that a new segment causes.
        for round in 1..=2 {
            write(&log, round).await;
            let synced = log.owner.shared.state.lock().synced;
            let deadline = Instant::now() + Duration::from_secs(60);
            while (0..20).any(|seed| after_power_cut(seed).batch != synced) {
                assert!(
                    Instant::now() < deadline,
                    "timed out waiting for the watermark to be synced"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        log.close().await;
    });
}

#[test]
fn lost_segments_are_detected_while_the_watermark_is_rebuilt() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (_log, contents, newest) = two_segments(&vfs).await;
        vfs.kill();
        vfs.remove(&sync_watermark_path(&dir())).unwrap();
        vfs.open(&sync_watermark_path(&dir()), Open::CreateNew)
            .unwrap()
            .write_at(b"rebuild\n", 0)
            .unwrap();
        for (corruption, path) in [(CorruptionKind::ZeroStart, &newest), (CorruptionKind::Remove, &dir())] {
            let corrupt = vfs.fork(1);
            corruption.apply(&corrupt, path, &Image::default()).unwrap();
            assert!(
                recovers_or_fails(
                    &corrupt,
                    Expect::LogAndWatermark,
                    path,
                    &contents,
                    &format!("{corruption:?}")
                )
                .await
            );
        }
        assert!(!recovers_or_fails(&vfs, Expect::LogAndWatermark, &dir(), &contents, "intact").await);
    });
}

#[test]
fn operator_can_rebuild_a_lost_watermark() {
    run(async {
        let vfs = ModelVfs::new(1);
        let (_log, contents, _) = two_segments(&vfs).await;
        vfs.kill();
        let path = sync_watermark_path(&dir());
        vfs.remove(&path).unwrap();
        assert!(recovers_or_fails(&vfs, Expect::LogAndWatermark, &path, &contents, "removed").await);
        vfs.open(&path, Open::CreateNew)
            .unwrap()
            .write_at(b"rebuild\n", 0)
            .unwrap();
        assert!(!recovers_or_fails(&vfs, Expect::LogAndWatermark, &path, &contents, "rebuilt").await);
        assert!(
            sync_watermark::read(&vfs, &path, Open::Existing, true)
                .unwrap()
                .is_some()
        );
    });
}
