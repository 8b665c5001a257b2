//! An erasure leaves no purged entry in any file, and loses no other entry wherever it is interrupted.

use super::*;
use crate::vfs::{Open, Vfs, read_exact_at};

const MARKER: &[u8] = b"a deleted payload";

#[test]
fn purged_entries_leave_the_newest_segment_and_the_reused_files() {
    run(async {
        let vfs = ModelVfs::new(1);
        let sessions = Sessions::default();
        let log = with_purged_markers(&vfs, &sessions).await;
        let contents = read_all(&log).unwrap();
        assert!(files_with_marker(&vfs) > 1);

        log.erase().await.unwrap();
        vfs.crash();
        assert_eq!(files_with_marker(&vfs), 0);
        let reopened = open(&vfs, SMALL, &sessions).await.unwrap();
        assert_eq!(read_all(&reopened).unwrap(), contents);
    });
}

#[test]
fn a_power_cut_during_an_erasure_loses_nothing() {
    run(async {
        for changes in 0..1_000 {
            let vfs = ModelVfs::new(changes);
            let sessions = Sessions::default();
            let log = with_purged_markers(&vfs, &sessions).await;
            let contents = read_all(&log).unwrap();

            vfs.cut_power_after(changes);
            let erased = log.erase().await;
            vfs.crash();
            let reopened = open(&vfs, SMALL, &sessions).await.unwrap();
            assert_eq!(read_all(&reopened).unwrap(), contents, "after {changes} changes");
            if erased.is_ok() {
                return;
            }
        }
        panic!("no erasure has finished");
    });
}

#[test]
fn a_nearly_full_disk_keeps_its_spare_files() {
    run(async {
        let vfs = ModelVfs::new(1);
        let log = with_purged_markers(&vfs, &Sessions::default()).await;
        vfs.fill(Some(SMALL.segment_bytes));
        assert!(matches!(log.erase().await, Err(LogError::Rejected(_))));
        done(|done| log.append(2, entries(1, 4..6, 100), done)).await.unwrap();
    });
}

/// Returns a log in which group 1 has filled several segments with purged markers, and group 2 has live entries.
async fn with_purged_markers(vfs: &ModelVfs, sessions: &Sessions) -> Log {
    let log = open(vfs, SMALL, sessions).await.unwrap();
    for index in 1..=40 {
        let marked = LogEntry {
            id: id(1, index),
            bytes: MARKER.repeat(300).into(),
        };
        done(|done| log.append(1, vec![marked], done)).await.unwrap();
        log.purge(1, id(1, index));
    }
    log.append(2, entries(1, 1..4, 300), ignore());
    flush(&log).await.unwrap();
    log
}

fn files_with_marker(vfs: &ModelVfs) -> usize {
    let has_marker = |name: &&String| {
        let file = vfs.open(&dir().join(name), Open::ReadOnly).unwrap();
        let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        read_exact_at(&*file, &mut bytes, 0).unwrap();
        bytes.windows(MARKER.len()).any(|window| window == MARKER)
    };
    vfs.list(&dir()).unwrap().iter().filter(has_marker).count()
}
