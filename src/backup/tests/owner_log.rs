//! The owner log in a store: races, keys, foreign objects and moves.

use bristlecone_engine::metadata::ownership::{hold, initial, is_newer, is_stop};
use bristlecone_proto::backup::OwnerEntry;
use bristlecone_proto::record::Ownership;

use super::*;
use crate::owner_log::{remedy_for_entry, run_entry, stop_entry};

const HERE: &str = "s3://here";
const THERE: &str = "s3://there";

fn log(blobs: &Stores, keys: Option<Keys>) -> OwnerLog {
    OwnerLog {
        blobs: blobs.clone(),
        keys,
        tasks: Tasks::single_threaded(),
        entropy: Arc::new(Counter),
    }
}

/// Begins the log of cluster a.
async fn begin(log: &OwnerLog) -> Ownership {
    let first = initial("a", HERE, "");
    log.append(&first, run_entry(&first, "a", 0), "a").await.unwrap()
}

#[tokio::test]
async fn a_takeover_and_its_call_off_agree_on_the_winner() {
    let log = log(&Stores::model(ModelBlobs::new()), None);
    let running = begin(&log).await;
    let stopped = log.append(&running, stop_entry(&running, 0), "a").await.unwrap();
    for cluster_id in ["b", "a"] {
        let entry = run_entry(&stopped, cluster_id, 0);
        let after = log.append(&stopped, entry, cluster_id).await.unwrap();
        assert_eq!((after.number, after.owner_id.as_str()), (3, "b"));
    }
}

#[tokio::test]
async fn a_reader_with_a_key_obeys_only_sealed_entries() {
    let blobs = Stores::model(ModelBlobs::new());
    let keys = Keys::parse(&Keys::generate().unwrap()).unwrap();
    let owner = log(&blobs, Some(keys));
    let mut known = begin(&owner).await;
    let unsealed = OwnerEntry {
        key_id: String::new(),
        ..stop_entry(&known, 0)
    };
    log(&blobs, None).append(&known, unsealed, "").await.unwrap();
    assert!(owner.catch_up(&mut known, "a").await.is_err());
    assert!(owner.owner_at(HERE).await.is_err());
    assert!(!is_stop(&known));
}

#[tokio::test]
async fn only_the_new_place_of_a_moved_log_is_read() {
    let log = log(&Stores::model(ModelBlobs::new()), None);
    let mut known = begin(&log).await;
    let entry = OwnerEntry {
        moved_to: THERE.into(),
        ..run_entry(&known, "a", 0)
    };
    let moved = log.append(&known, entry, "a").await.unwrap();
    let left = Ownership {
        uri: HERE.into(),
        ..moved.clone()
    };
    log.append(&left, stop_entry(&left, 0), "").await.unwrap();
    assert!(!log.catch_up(&mut known, "a").await.unwrap());
    assert_eq!(known, moved);

    log.append(&moved, stop_entry(&moved, 0), "").await.unwrap();
    assert!(log.catch_up(&mut known, "a").await.unwrap());
    assert!(is_stop(&known));
}

#[tokio::test]
async fn an_entry_with_an_unknown_key_is_not_to_be_deleted() {
    let blobs = Stores::model(ModelBlobs::new());
    let with_new_key = || log(&blobs, Some(Keys::parse(&Keys::generate().unwrap()).unwrap()));
    let key_id = begin(&with_new_key()).await.key_id;
    let error = with_new_key().owner_at(HERE).await.unwrap_err();
    assert!(error.to_string().contains(&key_id));
    assert!(remedy_for_entry(&error).starts_with("Do not delete"));
}

#[tokio::test]
async fn an_owner_stops_if_its_newest_entry_is_replaced() {
    for (cluster_id, is_stop) in [("b", false), ("a", true)] {
        let log = log(&Stores::model(ModelBlobs::new()), None);
        let first = begin(&log).await;
        let before = log.append(&first, run_entry(&first, "a", 0), "a").await.unwrap();
        let root = log.blobs.open(&HERE.parse().unwrap()).unwrap();
        root.delete("owner/2").await.unwrap();
        let other = OwnerEntry {
            is_stop,
            ..run_entry(&first, cluster_id, 0)
        };
        log.append(&first, other, "b").await.unwrap();

        let mut known = before.clone();
        assert!(log.catch_up(&mut known, "a").await.unwrap());
        assert!(hold(&known, "a").is_some() && is_newer(&known, Some(&before)));
        let stopped = known.clone();
        log.catch_up(&mut known, "a").await.unwrap();
        assert_eq!(known, stopped);
    }
}

#[tokio::test]
async fn an_owner_notices_that_its_place_now_has_an_unrelated_log() {
    let mut known = begin(&log(&Stores::model(ModelBlobs::new()), None)).await;
    let mounted = log(&Stores::model(ModelBlobs::new()), None);
    let other = initial("b", HERE, "");
    mounted.append(&other, run_entry(&other, "b", 0), "b").await.unwrap();

    let error = mounted.catch_up(&mut known, "a").await.unwrap_err();
    assert!(error.to_string().contains("unrelated cluster b"), "{error}");
    assert!(hold(&known, "a").is_none());
    assert!(mounted.omits_at(HERE, "a").await.unwrap());
    assert!(!mounted.omits_at(HERE, "b").await.unwrap());
    assert!(!mounted.omits_at(THERE, "a").await.unwrap());
}

#[tokio::test]
async fn a_log_is_abandoned_until_its_owner_returns() {
    let log = log(&Stores::model(ModelBlobs::new()), None);
    let mut known = begin(&log).await;
    log.abandon(known.clone(), "a", 0).await.unwrap();
    assert!(log.owner_at(HERE).await.unwrap().unwrap().is_abandoned);

    assert!(log.catch_up(&mut known, "a").await.unwrap());
    assert!(!log.catch_up(&mut known, "a").await.unwrap());
    assert_eq!((known.number, known.is_abandoned, hold(&known, "a")), (3, false, None));
}

#[tokio::test]
async fn a_time_belongs_to_the_cluster_that_owned_the_workflows_then() {
    let log = log(&Stores::model(ModelBlobs::new()), None);
    let mut known = begin(&log).await;
    for (cluster_id, time) in [("b", 10), ("a", 20)] {
        known = log
            .append(&known, run_entry(&known, cluster_id, time), "")
            .await
            .unwrap();
    }
    for (time, owner) in [(-1, "a"), (9, "a"), (10, "b"), (19, "b"), (20, "a")] {
        assert_eq!(log.owner_at_time(HERE, time).await.unwrap().as_deref(), Some(owner));
    }
}

#[tokio::test]
async fn the_name_and_content_of_an_entry_are_stable() {
    let blobs = ModelBlobs::new();
    let log = log(&Stores::model(blobs.clone()), None);
    let known = begin(&log).await;
    let entry = OwnerEntry {
        is_stop: true,
        moved_to: THERE.into(),
        has_every_write: true,
        is_abandoned: true,
        ..run_entry(&known, "b", SECOND + 2)
    };
    log.append(&known, entry, "").await.unwrap();

    // The frame is left out, because its compressed bytes may differ between versions of zstd.
    let objects = blobs.objects();
    let content = frame::open("owner/2", &objects["s3://here/owner/2"], None).unwrap();
    let expected: &[u8] =
        b"\x08\x02\x12\x01a\x1a\x01b\x20\x01\x2a\x04\x08\x01\x10\x02\x3a\x0as3://there\x40\x01\xa0\x01\x01";
    assert_eq!(content, expected);
}
