//! Checks that an erasure leaves no deleted value in any file.

use std::time::SystemTime;

use super::*;

/// The sizes of a value in a table file, and of one in a blob file.
const SIZES: [usize; 2] = [3 << 10, 16 << 10];
const ROWS: u32 = 100;

#[test]
fn an_erasure_waits_for_older_views_and_removes_only_deleted_values() {
    let subject = with_rows();
    let view = subject.store().view();
    delete_first_rows(&subject);

    let mut progress = subject.store().erase().expect("the erasure begins");
    wait_for(&mut progress, ErasureProgress::WaitingForReaders);
    assert_eq!(deleted_values_on_disk(&subject), 2);
    drop(view);
    wait_for(&mut progress, ErasureProgress::Finished);

    assert_eq!(deleted_values_on_disk(&subject), 0);
    for number in 2..ROWS {
        let stored = subject.store().get(&row_key(number)).expect("the read succeeds");
        assert_eq!(stored, Some(Bytes::from(row_value(number))));
    }
}

#[test]
fn an_idle_store_erases_itself_after_the_interval() {
    let mut subject = with_rows();
    delete_first_rows(&subject);
    assert_eq!(deleted_values_on_disk(&subject), 2);

    subject.store = None;
    let long_ago = SystemTime::now() - ERASURE_INTERVAL;
    crate::state::rocks::erasure::record(&subject.state(), long_ago).expect("the time is recorded");
    subject.open();
    wait_until("no erasure has finished", || {
        let began = crate::state::rocks::erasure::last_began(&subject.state());
        began.elapsed().is_ok_and(|age| age < ERASURE_INTERVAL / 2)
    });
    assert_eq!(deleted_values_on_disk(&subject), 0);
}

fn row_key(number: u32) -> Vec<u8> {
    Key::history("00000000-0000-7000-8000-000000000000", number.into()).encode(1)
}

/// Returns a value that no compression changes.
fn row_value(number: u32) -> Vec<u8> {
    noise(number, SIZES[number as usize % 2])
}

/// Returns a store with so many rows that deleting two of them justifies no compaction.
fn with_rows() -> DiskSubject {
    let subject = DiskSubject::new();
    let rows = batch(|batch| (0..ROWS).for_each(|number| batch.put(&row_key(number), &row_value(number))));
    subject.store().write(&[rows]).expect("the write succeeds");
    subject.store().flush().expect("the flush succeeds");
    subject
}

fn delete_first_rows(subject: &DiskSubject) {
    let deletions = batch(|batch| (0..2).for_each(|number| batch.delete(&row_key(number))));
    subject.store().write(&[deletions]).expect("the write succeeds");
    subject.store().flush().expect("the flush succeeds");
}

fn deleted_values_on_disk(subject: &DiskSubject) -> usize {
    let entries = std::fs::read_dir(subject.state()).expect("the directory exists");
    let files: Vec<Vec<u8>> = entries
        .flatten()
        .flat_map(|entry| std::fs::read(entry.path()))
        .collect();
    let is_on_disk = |number: &u32| {
        let value = row_value(*number);
        let piece = &value[1_000..1_016];
        files
            .iter()
            .any(|file| file.windows(piece.len()).any(|window| window == piece))
    };
    (0..2).filter(is_on_disk).count()
}

fn wait_for(progress: &mut watch::Receiver<ErasureProgress>, wanted: ErasureProgress) {
    wait_until("the erasure does not advance", || {
        *progress.borrow_and_update() == wanted
    });
}
