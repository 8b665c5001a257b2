//! Compares the buffer and its overlay with applying each operation in turn.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use proptest::prelude::*;

use super::*;
use crate::state::{BatchBuilder, Direction, KeyRange};

/// For each key, the values that have not been removed, as RocksDB keeps them: a single delete removes only the last.
#[derive(Debug, Clone, Default)]
struct Versions(BTreeMap<Vec<u8>, Vec<Vec<u8>>>);

impl Versions {
    fn apply<'a>(&mut self, ops: impl Iterator<Item = Op<'a>>) {
        for op in ops {
            let versions = self.0.entry(op.first_key().to_vec()).or_default();
            match op {
                Op::Put { value, .. } => versions.push(value.to_vec()),
                Op::Delete { .. } => versions.clear(),
                Op::SingleDelete { .. } => drop(versions.pop()),
                Op::Add { amount, .. } => {
                    let sum = batch::sum(versions.last().map(Vec::as_slice), [amount]).unwrap();
                    versions.push(sum.to_le_bytes().to_vec());
                }
                Op::DeleteRange { .. } => unreachable!("this test deletes no ranges"),
            }
        }
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.get(key)?.last().cloned().map(Bytes::from)
    }

    fn rows(&self, range: &KeyRange, direction: Direction) -> Vec<(Vec<u8>, Bytes)> {
        let keys = self.0.keys().filter(|key| range.contains(key));
        let mut rows: Vec<_> = keys.filter_map(|key| Some((key.clone(), self.get(key)?))).collect();
        if direction == Direction::Reverse {
            rows.reverse();
        }
        rows
    }
}

/// Keys of several slots and pseudo-slots. Those that end in 1 are put once and removed by a single delete.
const KEYS: [&[u8]; 8] = [
    &[0],
    &[0, 0, 1],
    &[0, 0, 2],
    &[0, 1],
    &[3, 0xFF, 1],
    &[3, 0xFF, 2],
    &[0xFF, 0xFD, 1],
    &[0xFF, 0xFE, 2],
];

/// A key, a kind of operation and a number.
type Choice = (usize, u8, i64);

fn choices() -> impl Strategy<Value = Vec<Choice>> {
    prop::collection::vec((0..KEYS.len(), 0u8..3, -1i64..2), 0..24)
}

/// Applies valid operations to `rows`, and appends them to `buffer`.
fn write(rows: &mut Versions, buffer: &mut Buffer, choices: &[Choice]) {
    for (key, kind, number) in choices {
        let key = KEYS[*key];
        let mut batch = BatchBuilder::new();
        match (key.ends_with(&[1]), kind) {
            (true, _) if rows.get(key).is_some() => batch.single_delete(key),
            (true, _) | (false, 0) => batch.put(key, &number.to_le_bytes()),
            (false, 1) => batch.add(key, *number),
            (false, _) => batch.delete(key),
        }
        let batch = batch.finish().unwrap();
        rows.apply(batch.iter());
        buffer.append(&batch);
    }
}

fn buffered(rows: &mut Versions, choices: &[Choice]) -> Buffer {
    let mut buffer = Buffer::with_capacity(0);
    write(rows, &mut buffer, choices);
    buffer
}

proptest! {
    #[test]
    fn coalescing_preserves_the_rows(drains in prop::collection::vec(choices(), 1..6)) {
        let mut expected = Versions::default();
        let mut stored = Versions::default();
        let all = KeyRange::all();
        for choices in drains {
            let buffer = buffered(&mut expected, &choices);
            assert!(buffer.coalesced().map(|op| op.first_key()).is_sorted());
            stored.apply(buffer.coalesced());
            assert_eq!(stored.rows(&all, Direction::Forward), expected.rows(&all, Direction::Forward));
        }
    }

    #[test]
    fn an_overlay_shows_the_rows_at_its_creation(
        writes in [choices(), choices(), choices(), choices()],
        bounds in (0..KEYS.len(), 0..KEYS.len()),
        limit in 1usize..9,
    ) {
        let mut expected = Versions::default();
        buffered(&mut expected, &writes[0]);
        let stored = expected.clone();
        let older = Arc::new(RwLock::new(buffered(&mut expected, &writes[1])));
        let newer = Arc::new(RwLock::new(buffered(&mut expected, &writes[2])));
        let overlay = Overlay::new(Some(&older), &newer);
        write(&mut expected.clone(), &mut newer.write(), &writes[3]);

        for key in KEYS {
            assert_eq!(overlay.get(key, || Ok(stored.get(key))), Ok(expected.get(key)));
        }
        let some = KeyRange::new(KEYS[bounds.0], KEYS[bounds.1]);
        let is_touched = writes[1..3].iter().flatten().any(|(key, ..)| some.contains(KEYS[*key]));
        assert_eq!(overlay.touches(&some), is_touched);
        for range in [some, KeyRange::all()] {
            for direction in [Direction::Forward, Direction::Reverse] {
                let mut found = Vec::new();
                let mut visit = |key: &[u8], value: &[u8]| {
                    found.push((key.to_vec(), Bytes::copy_from_slice(value)));
                    if found.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                };
                let scanned = overlay.scan(&range, direction, &mut visit, |visit| {
                    let _ = stored.rows(&range, direction).iter().try_for_each(|(key, value)| visit(key, value));
                    Ok(())
                });
                assert_eq!(scanned, Ok(()));
                assert_eq!(found, expected.rows(&range, direction).into_iter().take(limit).collect::<Vec<_>>());
            }
        }
    }
}
