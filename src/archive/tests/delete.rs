//! Deleting runs whose records share objects with those of other runs.

use super::*;
use crate::names;

/// Archives two runs of the workflow `w` and one of `other`, newest first. Two of the records are stored twice.
async fn archived() -> (Fixture, [Run; 3]) {
    let fixture = Fixture::new();
    let runs = [
        run("w", "a", NEW_YEAR + 3),
        run("other", "b", NEW_YEAR + 2),
        run("w", "c", NEW_YEAR + 1),
    ];
    for run in &runs {
        fixture
            .archive
            .write_history(run.clone(), vec![batch(1..2, 0)])
            .await
            .expect("written");
    }
    for count in [2, 3] {
        let records = runs
            .iter()
            .take(count)
            .map(|run| record(run, HistoryLocation::Here))
            .collect();
        fixture
            .archive
            .write_records(&BTreeMap::new(), records)
            .await
            .expect("written");
    }
    (fixture, runs)
}

async fn delete(fixture: &Fixture, run_id: Option<&str>) -> Result<()> {
    fixture
        .archive
        .delete(&fixture.archive.plan_deletion("w", run_id).await?)
        .await
}

async fn listed(fixture: &Fixture) -> Vec<Run> {
    fixture.blobs.set_fault(None);
    fixture.search("", 10, Duration::from_secs(60)).await.expect("listed")
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_deletion_loses_no_other_run_and_can_be_repeated() {
    for allowed in 0.. {
        let (fixture, [deleted, kept @ ..]) = archived().await;
        let mut requests = 0..;
        fixture
            .blobs
            .set_faults(move |_| (requests.next() >= Some(allowed)).then_some(Fault::Deny));
        let is_complete = delete(&fixture, Some("a")).await.is_ok();
        assert!(listed(&fixture).await.ends_with(&kept));
        delete(&fixture, Some("a")).await.expect("deleted");
        assert_eq!(listed(&fixture).await, kept);
        assert_eq!(fixture.archive.find_runs("w", 10).await.expect("listed"), kept[1..]);
        assert!(fixture.archive.is_deleted(&deleted).await.expect("listed"));
        if is_complete {
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_records_object_stays_if_its_replacement_cannot_be_read() {
    let (fixture, runs) = archived().await;
    let old = fixture.blobs.objects();
    fixture.blobs.set_faults(move |call| {
        let is_new = call.name.ends_with(".records") && !old.contains_key(call.name);
        (is_new && call.operation != bristlecone_objects::Operation::Put).then_some(Fault::Deny)
    });
    assert!(matches!(delete(&fixture, None).await, Err(Error::Corrupt { .. })));
    assert_eq!(listed(&fixture).await, runs);
}

#[tokio::test(start_paused = true)]
async fn concurrent_deletions_do_not_bring_back_each_others_records() {
    let (fixture, [_, other, _]) = archived().await;
    fixture.blobs.set_fault(Some(Fault::Delay(Duration::from_millis(10))));
    tokio::try_join!(delete(&fixture, Some("a")), delete(&fixture, Some("c"))).expect("deleted");
    assert_eq!(listed(&fixture).await, [other]);
}

#[tokio::test]
async fn records_are_deleted_although_their_histories_were_removed_by_hand() {
    let (fixture, [first, other, last]) = archived().await;
    for run in [first, last] {
        let key = names::run_key("ns", &run, names::HISTORY).expect("valid");
        fixture.archive.store.delete(&key).await.expect("removed");
    }
    delete(&fixture, None).await.expect("deleted");
    assert_eq!(listed(&fixture).await, [other]);
}

#[tokio::test(start_paused = true)]
async fn an_empty_run_id_does_not_select_every_run() {
    let (fixture, runs) = archived().await;
    assert!(matches!(delete(&fixture, Some("")).await, Err(Error::Invalid(_))));
    assert_eq!(listed(&fixture).await, runs);
}
