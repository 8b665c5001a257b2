//! Segments are created, freed and reused, and are never pinned indefinitely.

use super::*;

#[test]
fn purged_segments_are_reused() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        for round in 0..400 {
            done(|done| log.append(1, entries(1, round * 5 + 1..round * 5 + 6, 1_000), done))
                .await
                .unwrap();
            log.purge(1, id(1, round * 5));
        }
        let stats = log.stats();
        assert!(
            stats.segments <= 2 && stats.disk_bytes <= 5 * SMALL.segment_bytes,
            "{stats:?}"
        );
        assert!(log.owner.shared.state.lock().head > 25);
        flush(&log).await.unwrap();
        let contents = read_all(&log).unwrap();
        vfs.crash();
        assert_eq!(
            read_all(&open(&vfs, SMALL, &sessions).await.unwrap()).unwrap(),
            contents
        );
    });
}

/// Neither an idle group's vote nor a few old entries keep old segments alive.
#[test]
fn idle_group_does_not_pin_segments() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        log.save_vote(8, Bytes::from_static(b"old vote"), ignore());
        log.append(9, entries(1, 1..30, 300), ignore());
        log.purge(9, id(1, 4));
        for round in 0..600 {
            done(|done| log.append(1, entries(1, round * 5 + 1..round * 5 + 6, 1_000), done))
                .await
                .unwrap();
            log.purge(1, id(1, round * 5));
        }
        let stats = log.stats();
        assert!(stats.segments <= 6, "{stats:?}");
        for restart in 0..3 {
            let log = if restart == 0 {
                log.clone()
            } else {
                open(&vfs, SMALL, &sessions).await.unwrap()
            };
            assert_eq!(log.state(8).vote.as_deref(), Some(b"old vote".as_slice()));
            assert_eq!(log.read(9, 5..99, usize::MAX).unwrap(), entries(1, 5..30, 300));
            flush(&log).await.unwrap();
            vfs.crash();
        }
    });
}

/// Disk usage stays bounded even when live entries are spread over all segments.
#[test]
fn disk_usage_is_bounded_by_live_bytes() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        let mut rng = Rng(5);
        for round in 0..1_500 {
            for group in 1..4 {
                let next = log.state(group).last.map_or(1, |last| last.index + 1);
                log.append(
                    group,
                    entries(1, next..next + 1, 1 + usize::try_from(rng.below(900)).unwrap()),
                    ignore(),
                );
                // Group 1 retains 400 entries and the others retain 2.
                let kept = if group == 1 { 400 } else { 2 };
                if next > kept {
                    log.purge(group, id(1, next - kept));
                }
            }
            flush(&log).await.unwrap();
            let stats = log.stats();
            let bound = 2 * stats.live_bytes + 8 * SMALL.segment_bytes;
            assert!(stats.disk_bytes <= bound, "round {round}: {stats:?}");
        }
        let contents = read_all(&log).unwrap();
        assert_eq!(contents.groups[&1].entries.len(), 400);
        vfs.crash();
        assert_eq!(
            read_all(&open(&vfs, SMALL, &sessions).await.unwrap()).unwrap(),
            contents
        );
    });
}

/// A pending read prevents its segment file from being reused.
#[test]
fn pending_read_pins_its_segment() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        done(|done| log.append(1, entries(1, 1..30, 1_000), done))
            .await
            .unwrap();
        log.release(1, 30);
        let plan = log.plan(1, 1..30, usize::MAX).unwrap();
        assert!(plan.needs_disk());
        for round in 6..200 {
            done(|done| log.append(1, entries(1, round * 5..round * 5 + 5, 1_000), done))
                .await
                .unwrap();
            log.purge(1, id(1, round * 5));
        }
        assert!(log.owner.shared.state.lock().segments.first() > Some(5));
        assert_eq!(plan.run(1).unwrap(), entries(1, 1..30, 1_000));
    });
}

bristlecone_runtime::must_detect!(pending_read_pins_its_segment, SegmentReusedDuringRead);

/// An entry that is replaced while segment GC is reading it is not relocated.
#[test]
fn stale_relocation_is_ignored() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        done(|done| log.append(1, entries(1, 1..3, 10), done)).await.unwrap();
        let location = |index| log.owner.shared.state.lock().groups[&1].index.get(index).unwrap();
        let stale = location(2);
        log.truncate_after(1, Some(id(1, 1)), ignore());
        done(|done| log.append(1, entries(2, 2..3, 10), done)).await.unwrap();
        let syncs = log.stats().syncs;
        let locations = (location(1), location(2));
        log.owner.shared.state.lock().move_entry(1, &entry(1, 2, 10), stale);
        flush(&log).await.unwrap();
        assert_eq!((log.stats().syncs, location(2)), (syncs, locations.1));

        // An entry that is replaced while its relocation is in flight keeps the replacement's location.
        log.owner
            .shared
            .state
            .lock()
            .move_entry(1, &entry(1, 1, 10), locations.0);
        log.owner
            .shared
            .state
            .lock()
            .move_entry(1, &entry(2, 2, 10), locations.1);
        log.truncate_after(1, Some(id(1, 1)), ignore());
        log.append(1, entries(3, 2..3, 10), ignore());
        let newer = location(2);
        assert_eq!(
            location(1),
            locations.0,
            "the old location is used until the copy is synced"
        );
        flush(&log).await.unwrap();
        assert_eq!(location(2), newer);
        assert_ne!(location(1), locations.0);
        vfs.crash();
        let log = open(&vfs, SMALL, &sessions).await.unwrap();
        let want = vec![entry(1, 1, 10), entry(3, 2, 10)];
        assert_eq!(log.read(1, 1..9, usize::MAX).unwrap(), want);
    });
}

#[test]
fn segment_size_can_change_between_restarts() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let mut want = Reference::default();
        for (restart, segment_bytes) in [128 << 10, 64 << 10, 256 << 10, 64 << 10].into_iter().enumerate() {
            let log = open(&vfs, LogOptions { segment_bytes, ..SMALL }, &sessions)
                .await
                .unwrap();
            assert_eq!(read_all(&log).unwrap(), want);
            for _ in 0..30 {
                let next = log.state(1).last.map_or(1, |last| last.index + 1);
                let new = entries(restart as u64, next..next + 10, 2_000);
                want.append(1, &new);
                done(|done| log.append(1, new, done)).await.unwrap();
                log.purge(1, id(restart as u64, next));
                want.purge(1, id(restart as u64, next));
            }
            log.close().await;
        }
    });
}
