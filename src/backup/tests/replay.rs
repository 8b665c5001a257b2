//! Chunks from different moments and overlapping log segments restore the same rows as applying the log in order.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Step {
    Commit {
        changes: Vec<Change>,
        is_stale: bool,
    },
    /// Copies the next chunk, or once the base is complete, ships the log with some overlap and takes a point.
    Backup {
        chunk_bytes: usize,
        overlap: usize,
    },
}

/// An operation on the rows of a few slots. Each kind has its own keys, as in the real tables.
#[derive(Debug, Clone)]
enum Change {
    Put(u8, u8),
    Delete(u8),
    Add(u8, i8),
    /// Puts the row if it is absent, and otherwise removes it with a single delete.
    Toggle(u8),
    DeleteRange(u8, u8),
}

fn step() -> impl Strategy<Value = Step> {
    let change = prop_oneof![
        4 => (0..8_u8, any::<u8>()).prop_map(|(slot, value)| Change::Put(slot, value)),
        1 => (0..8_u8).prop_map(Change::Delete),
        4 => (0..8_u8, any::<i8>()).prop_map(|(slot, amount)| Change::Add(slot, amount)),
        3 => (0..8_u8).prop_map(Change::Toggle),
        1 => (0..8_u8, 1..6_u8).prop_map(|(slot, slots)| Change::DeleteRange(slot, slots)),
    ];
    prop_oneof![
        2 => (vec(change, 0..6), proptest::bool::weighted(0.1))
            .prop_map(|(changes, is_stale)| Step::Commit { changes, is_stale }),
        1 => (1..60_usize, 0..4_usize).prop_map(|(chunk_bytes, overlap)| Step::Backup { chunk_bytes, overlap }),
    ]
}

fn batch(source: &Source, changes: &[Change]) -> Batch {
    let mut batch = BatchBuilder::new();
    let mut may_be_changed = false;
    for change in changes {
        match *change {
            Change::Put(slot, value) => batch.put(&[0, slot, 1], &[value]),
            Change::Delete(slot) => batch.delete(&[0, slot, 1]),
            Change::Add(slot, amount) => batch.add(&[0, slot, 2], amount.into()),
            // The store does not show what earlier operations of this batch did to the row.
            Change::Toggle(_) if may_be_changed => {}
            Change::Toggle(slot) => {
                may_be_changed = true;
                match source.store.get(&[0, slot, 3]).unwrap() {
                    Some(_) => batch.single_delete(&[0, slot, 3]),
                    None => batch.put(&[0, slot, 3], &[]),
                }
            }
            Change::DeleteRange(slot, slots) => {
                may_be_changed = true;
                batch.delete_range(&KeyRange::new(vec![0, slot, 2], vec![0, slot + slots, 2]));
            }
        }
    }
    batch.finish().unwrap()
}

async fn check(before: &[Change], steps: &[Step]) {
    let mut source = Source::new(None);
    source.commit(&batch(&source, before), false);
    let mut upload = Some(source.start_base());
    let mut base = None;
    let mut shipped = 1_usize;
    let mut points = Vec::new();
    let finish = [
        Step::Backup {
            chunk_bytes: CHUNK_BYTES,
            overlap: 0,
        },
        Step::Backup {
            chunk_bytes: 0,
            overlap: 9,
        },
    ];
    for step in steps.iter().chain(&finish) {
        match (step, &mut upload) {
            (Step::Commit { changes, is_stale }, _) => source.commit(&batch(&source, changes), *is_stale),
            (Step::Backup { chunk_bytes, .. }, Some(upload)) => source.copy_chunk(upload, *chunk_bytes).await,
            (Step::Backup { overlap, .. }, None) => {
                source
                    .ship(shipped.saturating_sub(*overlap).max(1), source.log.len())
                    .await;
                shipped = source.log.len();
                source.advance(SECOND);
                points.push(source.put_point(&source.current_point(base.as_ref().unwrap())).await);
            }
        }
        if let Some(upload) = upload.take_if(|upload| upload.is_complete) {
            base = Some(source.finish_base(upload).await);
        }
    }
    for point in &points {
        source.assert_restores(point).await;
    }
    let verified = source.verify_all().await;
    assert_eq!(
        (verified.fault_count, verified.restorable.len()),
        (0, points.len()),
        "{verified:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_point_restores_the_rows_of_its_moment(steps in vec(step(), 0..50)) {
        let before: Vec<Change> = (0..8).flat_map(|slot| [Change::Put(slot, 0), Change::Add(slot, 1)]).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(check(&before, &steps));
    }
}
