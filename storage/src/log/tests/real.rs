//! Tests on the real file system, with the writer and GC threads running.

use std::sync::mpsc;
use std::time::Duration;

use super::*;
use crate::vfs::RealVfs;

fn threads() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

async fn open_real(dir: &std::path::Path, options: LogOptions) -> Log {
    let tasks = Tasks::threaded();
    Log::open(
        Arc::new(RealVfs),
        dir.join("log"),
        options,
        &tasks,
        &Sessions::default(),
    )
    .await
    .unwrap()
}

#[test]
fn concurrent_writers_share_syncs_and_survive_reopening() {
    const OPTIONS: LogOptions = LogOptions {
        segment_bytes: 256 << 10,
        ..SMALL
    };
    let dir = tempfile::tempdir().unwrap();
    threads().block_on(async {
        let log = open_real(dir.path(), OPTIONS).await;
        assert!(log.was_created());
        let mut writers = Vec::new();
        for group in 1..=16 {
            let log = log.clone();
            writers.push(tokio::spawn(async move {
                for index in 1..=100 {
                    log.wait_for_capacity().await;
                    done(|done| log.append(group, entries(1, index..index + 1, 300), done))
                        .await
                        .unwrap();
                    if group > 1 && index > 10 {
                        log.purge(group, id(1, index - 10));
                    }
                }
            }));
        }
        for writer in writers {
            writer.await.unwrap();
        }
        flush(&log).await.unwrap();
        let stats = log.stats();
        assert!(stats.syncs < 1_600, "{stats:?}");
        let contents = read_all(&log).unwrap();
        assert_eq!(contents.groups[&1].entries.len(), 100);
        assert_eq!(contents.groups[&2].entries.len(), 10);
        log.close().await;
        drop(log);

        let log = open_real(dir.path(), OPTIONS).await;
        assert!(!log.was_created());
        assert_eq!(read_all(&log).unwrap(), contents);
        assert_eq!(log.fetch(1, 1..500, usize::MAX).await.unwrap(), entries(1, 1..101, 300));
        log.close().await;
    });
}

/// Callbacks run on the writer thread and do not depend on a tokio runtime.
#[test]
fn callbacks_run_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = threads();
    let log = runtime.block_on(open_real(dir.path(), SMALL));
    let (sender, receiver) = mpsc::channel();
    for index in 1..=500 {
        let sender = sender.clone();
        let done = move |result: Result<(), LogError>| sender.send((index, result)).unwrap();
        log.append(1, entries(1, index..index + 1, 100), Box::new(done));
    }
    for index in 1..=500 {
        let received = receiver
            .recv_timeout(Duration::from_secs(30))
            .expect("the callback runs in time");
        assert_eq!(received, (index, Ok(())));
    }
    runtime.block_on(log.close());
}

/// The GC thread compacts and reuses old segments while writes continue.
#[test]
fn old_segments_are_emptied_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    threads().block_on(async {
        let log = open_real(dir.path(), SMALL).await;
        log.append(9, entries(1, 1..30, 300), ignore());
        for round in 0..400 {
            done(|done| log.append(1, entries(1, round * 5 + 1..round * 5 + 6, 1_000), done))
                .await
                .unwrap();
            log.purge(1, id(1, round * 5));
        }
        let mut rounds = 0;
        while log.owner.shared.state.lock().segments.first() < Some(10) {
            done(|done| log.save_vote(1, Bytes::new(), done)).await.unwrap();
            rounds += 1;
            assert!(rounds < 20_000, "{:?}", log.stats());
        }
        assert_eq!(log.read(9, 1..99, usize::MAX).unwrap(), entries(1, 1..30, 300));
        let contents = read_all(&log).unwrap();
        log.close().await;
        drop(log);
        assert_eq!(read_all(&open_real(dir.path(), SMALL).await).unwrap(), contents);
    });
}
