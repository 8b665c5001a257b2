//! After a disk error, nothing is written, retried or acknowledged.

use std::sync::mpsc::channel;
use std::time::Duration;

use super::*;

/// Injects `failure` into the next batch and checks that all later calls fail with an error that satisfies `check`.
fn assert_stops_after(failure: impl Fn(&ModelVfs), check: impl Fn(LogError) -> bool) {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        done(|done| log.append(1, entries(1, 1..2, 10), done)).await.unwrap();
        let results = CallbackResults::default();
        let hook = Arc::clone(&results);
        log.on_poisoned(Box::new(move |error| hook.lock().push((99, Err(error.clone())))));
        failure(&vfs);
        log.append(1, entries(1, 2..3, 10), record_result(&results, 1));
        log.save_vote(1, Bytes::new(), record_result(&results, 2));
        while results.lock().is_empty() {
            log.append(
                2,
                entries(
                    1,
                    log.state(2).last.map_or(1, |last| last.index + 1)
                        ..log.state(2).last.map_or(2, |last| last.index + 2),
                    20_000,
                ),
                record_result(&results, 3),
            );
            tokio::task::yield_now().await;
        }
        let counts = vfs.counts();
        log.save_vote(1, Bytes::new(), record_result(&results, 4));
        log.save_committed(1, Bytes::new());
        log.flush(record_result(&results, 5));
        log.wait_for_capacity().await;
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
        assert_eq!(vfs.counts(), counts, "nothing is retried");
        let results = std::mem::take(&mut *results.lock());
        assert_eq!(
            results.first().map(|(number, _)| *number),
            Some(99),
            "the hook comes first"
        );
        assert!(
            results.iter().all(|(_, result)| result.clone().is_err_and(&check)),
            "{results:?}"
        );
        assert_eq!(results.last().map(|(number, _)| *number), Some(5));
        assert_eq!(log.read(1, 1..2, 99).unwrap(), entries(1, 1..2, 10), "reads still work");
        let late = CallbackResults::default();
        let hook = Arc::clone(&late);
        log.on_poisoned(Box::new(move |error| hook.lock().push((0, Err(error.clone())))));
        assert_eq!(
            late.lock().len(),
            1,
            "a hook registered after the failure runs immediately"
        );
        log.close().await;
    });
}

#[test]
fn failed_sync_stops_the_log() {
    assert_stops_after(ModelVfs::fail_next_sync, |error| matches!(error, LogError::Poisoned(_)));
}

#[test]
fn failed_write_stops_the_log() {
    assert_stops_after(ModelVfs::fail_next_write, |error| {
        matches!(error, LogError::Poisoned(_))
    });
}

#[test]
fn data_recovered_after_a_failed_sync_is_durable() {
    for seed in 0..200 {
        run(async {
            let vfs = ModelVfs::new(seed);
            let sessions = Sessions::default();
            let log = open(&vfs, SMALL, &sessions).await.unwrap();
            done(|done| log.append(1, entries(1, 1..9, 700), done)).await.unwrap();
            vfs.fail_next_sync();
            let failed = done(|done| log.append(1, entries(1, 9..20, 700), done)).await;
            assert!(matches!(failed, Err(LogError::Poisoned(_))), "{failed:?}");
            vfs.kill();
            // The page cache may still hold the whole batch. If recovery sees it, it must make it durable.
            let seen = read_all(&open(&vfs, SMALL, &sessions).await.unwrap()).unwrap();
            vfs.crash();
            assert_eq!(read_all(&open(&vfs, SMALL, &sessions).await.unwrap()).unwrap(), seen);
        });
    }
}

bristlecone_runtime::must_detect!(data_recovered_after_a_failed_sync_is_durable, RecoveredBatchNotSynced);

#[test]
fn full_disk_stops_the_log_but_allows_reopening() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        // Three segments and the sync watermark.
        vfs.set_capacity(3 * SMALL.segment_bytes + (8 << 10));
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        let mut next = 1;
        let error = loop {
            match done(|done| log.append(1, entries(1, next..next + 1, 9_000), done)).await {
                Ok(()) => next += 1,
                Err(error) => break error,
            }
        };
        assert!(matches!(error, LogError::Full(_)), "{error:?}");
        vfs.crash();
        let log = open(&vfs, SMALL, &sessions)
            .await
            .expect("the log opens on a full disk");
        assert_eq!(log.read(1, 1..next, usize::MAX).unwrap(), entries(1, 1..next, 9_000));
        // Purging frees space, provided that the purge record still fits in the last segment.
        log.purge(1, id(1, next - 1));
        flush(&log).await.unwrap();
        done(|done| log.save_vote(1, Bytes::new(), done)).await.unwrap();
        for index in next..next + 40 {
            log.purge(1, id(1, index - 1));
            done(|done| log.append(1, entries(1, index..index + 1, 9_000), done))
                .await
                .unwrap();
        }
    });
}

/// In threaded mode too, the hook runs immediately and before any callback.
#[test]
fn failures_stop_the_threaded_log() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let stopped_by = |stop: &dyn Fn(&ModelVfs, &Log)| {
        let vfs = ModelVfs::new(1);
        let tasks = Tasks::threaded();
        let sessions = Sessions::default();
        let opened = Log::open(Arc::new(vfs.clone()), dir(), SMALL, &tasks, &sessions);
        let log = runtime.block_on(opened).unwrap();
        runtime
            .block_on(done(|done| log.append(1, entries(1, 1..2, 10), done)))
            .unwrap();
        let (sender, receiver) = channel();
        let send = |number| {
            let sender = sender.clone();
            move |result: Result<(), LogError>| sender.send((number, result)).unwrap()
        };
        let expect = |number| {
            let received = receiver
                .recv_timeout(Duration::from_secs(30))
                .expect("the callback runs in time");
            assert!(
                matches!(&received, (id, Err(LogError::Poisoned(_))) if *id == number),
                "{received:?}"
            );
        };
        let hook = send(0);
        log.on_poisoned(Box::new(move |error| hook(Err(error.clone()))));
        stop(&vfs, &log);
        expect(0);
        log.save_vote(1, Bytes::new(), Box::new(send(1)));
        expect(1);
        runtime.block_on(log.close());
    };
    stopped_by(&|vfs, log| {
        vfs.fail_next_sync();
        log.append(1, entries(1, 2..3, 10), ignore());
    });
    stopped_by(&|vfs, log| {
        vfs.fail_next_write();
        log.append(1, entries(1, 2..3, 10), ignore());
    });
    stopped_by(&|_, log| log.flush(Box::new(|_| panic!("a callback panics"))));
}

#[test]
fn no_callback_runs_before_the_hook_finishes() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let vfs = ModelVfs::new(1);
    let tasks = Tasks::threaded();
    let sessions = Sessions::default();
    let log = runtime
        .block_on(Log::open(Arc::new(vfs.clone()), dir(), SMALL, &tasks, &sessions))
        .unwrap();
    let (started_tx, started_rx) = channel();
    let (result_tx, result_rx) = channel();
    let (raced_tx, raced_rx) = channel();
    log.on_poisoned(Box::new(move |_| {
        started_tx.send(()).unwrap();
        raced_tx
            .send(result_rx.recv_timeout(Duration::from_millis(50)).is_ok())
            .unwrap();
    }));
    vfs.fail_next_sync();
    log.append(1, entries(1, 1..2, 10), ignore());
    started_rx
        .recv_timeout(Duration::from_secs(30))
        .expect("the hook is called");
    log.save_vote(1, Bytes::new(), Box::new(move |result| drop(result_tx.send(result))));
    assert!(!raced_rx.recv().unwrap(), "a callback ran before the hook finished");
    runtime.block_on(log.close());
}

/// The first process may have left a segment or the watermark with a name or a first batch that is not durable.
#[test]
fn a_power_loss_after_the_recovery_from_any_earlier_fault_loses_nothing() {
    for (seed, changes) in (0..8).flat_map(|seed| (0..36).map(move |changes| (seed, changes))) {
        run(async {
            let vfs = ModelVfs::new(seed * 100 + changes);
            let sessions = Sessions::default();
            let fill = async |log: &Log, group| {
                for index in 1..4 {
                    done(|done| log.append(group, entries(1, index..index + 1, 25_000), done)).await?;
                }
                Ok::<_, LogError>(())
            };
            vfs.cut_power_after(changes);
            if let Ok(log) = open(&vfs, SMALL, &sessions).await {
                drop(fill(&log, 1).await);
            }
            if seed % 2 == 0 {
                vfs.kill();
            } else {
                vfs.crash();
            }
            let log = open(&vfs, SMALL, &sessions).await.unwrap();
            done(|done| log.append(2, entries(1, 1..2, 25_000), done))
                .await
                .unwrap();
            let seen = read_all(&log).unwrap();
            vfs.crash();
            assert_eq!(read_all(&open(&vfs, SMALL, &sessions).await.unwrap()).unwrap(), seen);
        });
    }
}
