//! Tests of the data directory's files, on a file system that simulates power cuts.

use bristlecone_runtime::Tasks;
use bristlecone_storage::log::LogOptions;
use bristlecone_storage::vfs::{ModelVfs, Open};

use super::*;

fn directory() -> (ModelVfs, DataDir) {
    let vfs = ModelVfs::new(1);
    let dir = DataDir::new(Arc::new(vfs.clone()), Path::new("/data")).expect("an empty disk");
    (vfs, dir)
}

fn bootstrap_role() -> Role {
    Role::Bootstrap {
        shards: 1,
        replication_factor: 3,
    }
}

fn join_role() -> Role {
    Role::Join {
        seeds: vec!["127.0.0.1:7234".into()],
    }
}

#[test]
fn a_replaced_file_survives_every_power_cut() {
    let (vfs, dir) = directory();
    // A power cut keeps a random part of what is not synced.
    for round in 0..32 {
        dir.replace("file", &[round]).expect("written");
        vfs.crash();
        assert_eq!(dir.read(Path::new("/data/file")).expect("readable"), Some(vec![round]));
    }
}

bristlecone_runtime::must_detect!(a_replaced_file_survives_every_power_cut, ReplacedFileNotSynced);

#[test]
fn identity_survives_a_power_cut_and_corruption_is_detected() {
    let (vfs, dir) = directory();
    assert!(dir.identity().expect("readable").is_none());
    dir.prepare(&bootstrap_role(), "").expect("empty");
    let identity = NodeIdentity {
        format: FORMAT,
        cluster_id: "c".into(),
        node_id: 7,
        feature_level: FeatureLevels::SUPPORTED.min,
        ..NodeIdentity::default()
    };
    dir.write_identity(&identity).expect("written");
    vfs.crash();
    assert_eq!(dir.identity().expect("readable"), Some(identity));
    assert!(vfs.flip(Path::new("/data/identity"), 14, 1));
    let error = dir.identity().expect_err("corrupt").to_string();
    assert!(error.contains("identity is corrupt"), "{error}");
}

#[test]
fn refuses_restored_rows_below_the_baseline_and_keeps_them() {
    let (_, dir) = directory();
    let feature_level = FeatureLevels::SUPPORTED.min - 1;
    let old = RestoredData {
        feature_level,
        is_complete: true,
        ..RestoredData::default()
    };
    dir.write_restored(&old).expect("written");
    for outcome in [
        dir.check_stored_level(FeatureLevels::SUPPORTED),
        dir.inspect(FeatureLevels::SUPPORTED).map(drop),
        dir.prepare(&bootstrap_role(), ""),
        dir.begin_restore(&RestoredData::default()),
    ] {
        let error = outcome.expect_err("too old").to_string();
        assert!(
            error.contains("is at feature level 4") && error.contains("no release supports"),
            "{error}"
        );
    }
    assert_eq!(dir.read_restored().expect("readable"), Some(old));
}

#[test]
fn rejects_a_newer_format_and_data_without_an_identity() {
    let (vfs, dir) = directory();
    let identity = NodeIdentity {
        format: FORMAT + 1,
        ..NodeIdentity::default()
    };
    dir.write_identity(&identity).expect("written");
    assert!(
        dir.identity()
            .expect_err("newer")
            .to_string()
            .contains("use a newer version")
    );
    vfs.remove(Path::new("/data/identity")).expect("there");
    vfs.create_dir_all(Path::new("/data/log")).expect("room");
    vfs.open(Path::new("/data/log/1"), Open::Create).expect("room");
    assert!(
        dir.prepare(&bootstrap_role(), "")
            .expect_err("data")
            .to_string()
            .contains("no identity file")
    );
    assert!(dir.prepare(&join_role(), "k").is_err());
    assert!(dir.join_key().is_err());
}

async fn open_log(vfs: &ModelVfs, dir: &DataDir) -> Log {
    let options = LogOptions {
        segment_bytes: 64 << 10,
        ..LogOptions::default()
    };
    let tasks = Tasks::single_threaded();
    Log::open(Arc::new(vfs.clone()), dir.log(), options, &tasks, &crate::SystemEntropy)
        .await
        .expect("a log")
}

#[tokio::test]
async fn a_start_knows_the_latest_incarnation_that_crashed() {
    let (vfs, dir) = directory();
    let log = open_log(&vfs, &dir).await;
    let mut identity = NodeIdentity::default();

    let mut crashed = Vec::new();
    for stops_gracefully in [true, false, true, true, false, true] {
        dir.record_start(&log, &mut identity).await.expect("recorded");
        crashed.push(identity.crashed_incarnation);
        if stops_gracefully {
            record_stop(&log).await;
        }
    }
    assert_eq!(crashed, [0, 0, 2, 2, 2, 5]);
}

#[tokio::test]
async fn accepts_a_stale_identity_but_rejects_a_stale_or_foreign_log() {
    let (vfs, dir) = directory();
    let log = open_log(&vfs, &dir).await;
    let mut identity = NodeIdentity {
        cluster_id: "c".into(),
        node_id: 7,
        ..Default::default()
    };
    let empty_disk = vfs.fork(1);
    for _ in 0..5 {
        dir.record_start(&log, &mut identity).await.expect("recorded");
    }
    let empty_log = open_log(&empty_disk, &dir).await;
    let error = dir.record_start(&empty_log, &mut identity).await.expect_err("empty");
    assert!(error.to_string().contains("/data/log is an older copy"), "{error}");

    let older_disk = vfs.fork(1);
    let mut older_identity = identity.clone();
    dir.record_start(&log, &mut identity).await.expect("recorded");
    dir.record_start(&log, &mut older_identity).await.expect("recorded");
    assert_eq!((identity.incarnation, older_identity.incarnation), (6, 7));

    let error = dir
        .record_start(&open_log(&older_disk, &dir).await, &mut identity)
        .await
        .expect_err("older");
    assert!(error.to_string().contains("/data/log is an older copy"), "{error}");
    let error = dir
        .record_start(&log, &mut NodeIdentity { node_id: 8, ..identity })
        .await
        .expect_err("foreign");
    assert!(
        error.to_string().contains("/data/identity belongs to node 8"),
        "{error}"
    );
}

#[test]
fn discards_an_interrupted_first_start_but_keeps_its_join_key() {
    let (vfs, dir) = directory();
    let [first, second] = [1, 2].map(|bits| uuid::Uuid::from_u128(bits).to_string());
    for (role, key) in [
        (join_role(), first.as_str()),
        (join_role(), second.as_str()),
        (bootstrap_role(), ""),
    ] {
        dir.prepare(&role, key).expect("ready");
        vfs.open(&sync_watermark_path(&dir.log()), Open::CreateNew)
            .expect("the last one was removed");
        vfs.create_dir_all(&dir.state()).expect("room");
        vfs.sync_dir(Path::new("/data")).expect("room");
        vfs.open(&dir.state().join("CURRENT"), Open::CreateNew)
            .expect("the last one was removed");
        vfs.sync_dir(&dir.state()).expect("room");
        vfs.crash();
        assert_eq!(dir.join_key().expect("written"), first);
    }
    assert!(
        dir.prepare(&Role::Restart, "")
            .expect_err("empty")
            .to_string()
            .contains("--bootstrap")
    );
}

/// Durably creates an empty file below the data directory.
fn plant(vfs: &ModelVfs, name: &str) -> PathBuf {
    let path = Path::new("/data").join(name);
    vfs.create_dir_all(path.parent().unwrap()).unwrap();
    vfs.open(&path, Open::CreateNew).unwrap();
    vfs.sync_dir(path.parent().unwrap()).unwrap();
    path
}

#[test]
fn a_restore_deletes_nothing_of_a_node_that_has_lost_its_identity_file() {
    for (name, reason) in [
        ("state/CURRENT", "holds data"),
        ("log.mark", "is left from"),
        ("notes", "not empty"),
    ] {
        let (vfs, dir) = directory();
        let path = plant(&vfs, name);
        let error = dir.begin_restore(&RestoredData::default()).expect_err(name).to_string();
        assert!(error.contains(reason) && vfs.exists(&path).unwrap(), "{error}");
    }
}

#[test]
fn an_unfinished_restore_founds_no_cluster() {
    let (_, dir) = directory();
    dir.begin_restore(&RestoredData {
        feature_level: FeatureLevels::SUPPORTED.min,
        ..Default::default()
    })
    .unwrap();
    assert!(
        dir.prepare(&bootstrap_role(), "")
            .unwrap_err()
            .to_string()
            .contains("did not finish")
    );
}

#[test]
fn a_power_cut_brings_back_no_discarded_file() {
    let (vfs, dir) = directory();
    let paths = ["state/CURRENT", "log.mark", "state/.foreign"].map(|name| plant(&vfs, name));
    dir.discard_first_start().unwrap();
    for disk in (0..16).map(|seed| vfs.fork(seed)) {
        disk.crash();
        assert_eq!(
            paths.each_ref().map(|path| disk.exists(path).unwrap()),
            [false, false, true]
        );
    }
}
