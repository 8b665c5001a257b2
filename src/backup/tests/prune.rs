//! Pruning deletes expired objects, and never one that a kept point needs.

use std::time::Duration;

use bristlecone_objects::{Fault, Operation};

use super::*;

async fn prune(source: &Source, keep_hours: u64, dry_run: bool) -> Result<Pruned, Error> {
    let options = PruneOptions {
        now: source.clock.wall(),
        keep: Duration::from_secs(keep_hours * 3_600),
        dry_run,
        limits: ReadLimits::default(),
    };
    source.repository.prune(options, &FromStart, no_progress()).await
}

/// Takes three bases with two points each, a day apart, and lets another day pass.
async fn three_days() -> (Source, Vec<PointRef>) {
    let mut source = Source::new(None);
    let mut points = Vec::new();
    for _ in 0..3 {
        let (base, first) = source.backup().await;
        points.extend([first, source.round(&base).await]);
        source.advance(24 * HOUR);
    }
    (source, points)
}

async fn assert_all_points_restore(source: &Source) -> Vec<PointRef> {
    let points = source.repository.all_points().await.unwrap();
    for point in &points {
        source.assert_restores(point).await;
    }
    points
}

#[tokio::test]
async fn old_backups_go_but_never_the_newest_point_or_a_foreign_file() {
    let (source, points) = three_days().await;
    source
        .blobs
        .insert(&format!("{URI}/c/bases/{}/notes.txt", points[0].base_id), Bytes::new());
    let before = source.blobs.objects();
    let planned = prune(&source, 36, true).await.unwrap();
    assert_eq!(source.blobs.objects(), before);
    let expired = async |count_max| {
        source
            .repository
            .expired_points(points[3].time, count_max)
            .await
            .unwrap()
    };
    assert_eq!((&expired(u64::MAX).await, expired(2).await.count), (&planned.points, 2));
    assert_eq!(prune(&source, 36, false).await.unwrap(), planned);
    assert_eq!((planned.points.count, planned.bases), (3, 1));
    assert_eq!(planned.objects as usize, before.len() - source.blobs.objects().len());
    assert_eq!(
        assert_all_points_restore(&source).await,
        points[3..],
        "the start of the retention stays restorable"
    );

    prune(&source, 0, false).await.unwrap();
    assert_eq!(assert_all_points_restore(&source).await, points[5..]);
    assert_eq!(
        [".log", ".manifest", "notes.txt"].map(|part| source.names(part).len()),
        [3, 1, 1]
    );
    assert_eq!(prune(&source, 0, false).await.unwrap().objects, 0);
}

bristlecone_runtime::must_detect!(
    old_backups_go_but_never_the_newest_point_or_a_foreign_file,
    NeededBasePruned
);

#[tokio::test(start_paused = true)]
async fn an_interruption_leaves_no_point_without_its_data() {
    for deletes in 0.. {
        let (source, _) = three_days().await;
        let mut left: i32 = deletes;
        source.blobs.set_faults(move |call| {
            left -= i32::from(call.operation == Operation::Delete);
            (left < 0).then_some(Fault::Deny)
        });
        let is_complete = prune(&source, 0, false).await.is_ok();
        source.blobs.set_fault(None);
        assert_all_points_restore(&source).await;
        prune(&source, 0, false).await.unwrap();
        assert_eq!(
            [".point", ".log", ".manifest"].map(|part| source.names(part).len()),
            [1, 3, 1]
        );
        if is_complete {
            break;
        }
    }
}

#[tokio::test]
async fn a_stalled_backup_is_kept_until_a_later_one_starts() {
    let (mut source, _) = three_days().await;
    let mut abandoned = source.start_base();
    source.copy_chunk(&mut abandoned, 1).await;
    source.advance(SECOND);
    let mut stalled = source.start_base();
    source.copy_chunk(&mut stalled, 1).await;
    source.work();
    source.ship(source.log.len(), source.log.len()).await;
    assert_eq!(prune(&source, 0, false).await.unwrap().unfinished_bases_kept, 1);
    assert_eq!(source.names(&abandoned.id).len(), 1);

    source.advance(100 * HOUR);
    assert_eq!(prune(&source, 0, false).await.unwrap().bases, 1);
    assert!(source.names(&abandoned.id).is_empty());
    let base = source.finish_base(stalled).await;
    let point = source.round(&base).await;
    source.assert_restores(&point).await;
}

#[tokio::test]
async fn a_point_from_a_wrong_clock_does_not_displace_the_current_backup() {
    let mut source = Source::new(None);
    source.advance(1_000 * HOUR);
    let (_, future) = source.backup().await;
    source.advance(-1_000 * HOUR);
    let (_, current) = source.backup().await;
    source.advance(48 * HOUR);
    prune(&source, 1, false).await.unwrap();
    assert_eq!(assert_all_points_restore(&source).await, [future, current]);

    // Nor does it hide that the current one is incomplete.
    let base = source.repository.all_points().await.unwrap().pop().unwrap().base_id;
    source.blobs.remove(&source.names(&format!("{base}/2-")).remove(0));
    assert!(matches!(prune(&source, 1, false).await, Err(Error::Missing(_))));
}

#[tokio::test]
async fn nothing_is_deleted_if_the_newest_point_is_incomplete() {
    let (source, _) = three_days().await;
    source.blobs.remove(source.names(".chunk").last().unwrap());
    let before = source.blobs.objects();
    assert!(matches!(prune(&source, 0, false).await, Err(Error::Missing(_))));
    assert_eq!(source.blobs.objects(), before);
}

#[tokio::test]
async fn the_log_of_a_kept_backup_with_an_unknown_key_is_kept() {
    let (mut source, points) = three_days().await;
    source.repository = open(&source.blobs, "c", Some(new_keys()));
    source.backup().await;
    assert!(prune(&source, 36, false).await.unwrap().log_kept_because.is_some());
    source.repository = open(&source.blobs, "c", None);
    source.assert_restores(&points[5]).await;
}

#[tokio::test]
async fn nothing_is_deleted_unless_its_replacement_reads_back() {
    for part in [".chunk", ".log", ".manifest", ".point"] {
        let (source, _) = three_days().await;
        source.corrupt(source.names(part).last().unwrap());
        let before = source.blobs.objects();
        assert!(
            matches!(prune(&source, 0, false).await, Err(Error::Corrupt { .. })),
            "{part}"
        );
        assert_eq!(source.blobs.objects(), before);
    }
}

#[tokio::test]
async fn an_earlier_point_stands_in_for_a_damaged_one_at_the_start_of_the_retention() {
    let (source, points) = three_days().await;
    let chunk_of = |point: &PointRef| source.names(&format!("{}/2-", point.base_id)).remove(0);
    source.corrupt(&chunk_of(&points[3]));
    source.corrupt(&chunk_of(&points[5]));
    assert!(prune(&source, 36, false).await.is_err(), "no later point is restorable");
    // The second change undoes the first.
    source.corrupt(&chunk_of(&points[5]));
    assert_eq!(
        prune(&source, 36, false).await.unwrap().oldest_kept.as_ref(),
        Some(&points[1])
    );
    source.assert_restores(&points[1]).await;
}

#[tokio::test]
async fn a_recovered_point_replaces_no_regular_one() {
    let (mut source, _) = three_days().await;
    let (base, regular) = source.backup().await;
    source.advance(HOUR);
    let recovered = source
        .put_point(&Point {
            is_inconsistent: true,
            ..source.current_point(&base)
        })
        .await;
    let shown = source
        .repository
        .expired_points(source.clock.wall(), u64::MAX)
        .await
        .unwrap();
    assert_eq!(prune(&source, 0, false).await.unwrap().points, shown);
    assert_eq!(assert_all_points_restore(&source).await, [regular, recovered]);
}

#[tokio::test]
async fn a_lease_protects_a_reader_until_it_expires() {
    let (source, points) = three_days().await;
    let read = async |pause| {
        source.advance(pause);
        prune(&source, 0, false).await.unwrap();
        restore(&source.repository, &points[1]).await
    };
    source
        .repository
        .with_lease(&points[1], read(0), Result::is_err)
        .await
        .unwrap()
        .unwrap();
    assert!(source.names(".lease").is_empty());
    let error = source
        .repository
        .with_lease(&points[1], read(HOUR), Result::is_err)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("was pruned"), "{error}");
}

bristlecone_runtime::must_detect!(a_lease_protects_a_reader_until_it_expires, LeasedPointPruned);

#[tokio::test]
async fn an_intact_point_at_the_start_of_the_retention_does_not_excuse_an_incomplete_newest_one() {
    let (source, _) = three_days().await;
    source.blobs.remove(source.names(".chunk").last().unwrap());
    assert!(matches!(prune(&source, 36, false).await, Err(Error::Missing(_))));
}
