//! Tests of the batch encoding: round trips, concatenation and malformed input.

use proptest::prelude::*;
use prost::Message;

use super::*;

#[derive(Debug, Clone)]
enum OwnedOp {
    Put(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
    SingleDelete(Vec<u8>),
    DeleteRange(Vec<u8>, Vec<u8>),
    Add(Vec<u8>, i64),
}

fn owned_op() -> impl Strategy<Value = OwnedOp> {
    let key = || prop::collection::vec(any::<u8>(), 1..200);
    prop_oneof![
        (key(), prop::collection::vec(any::<u8>(), 0..400)).prop_map(|(key, value)| OwnedOp::Put(key, value)),
        key().prop_map(OwnedOp::Delete),
        key().prop_map(OwnedOp::SingleDelete),
        (key(), any::<i64>()).prop_map(|(key, amount)| OwnedOp::Add(key, amount)),
        (key(), key())
            .prop_filter("the range must not be empty", |(a, b)| a != b)
            .prop_map(|(a, b)| OwnedOp::DeleteRange(a.clone().min(b.clone()), a.max(b))),
    ]
}

fn build(ops: &[OwnedOp]) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for op in ops {
        match op {
            OwnedOp::Put(key, value) => batch.put(key, value),
            OwnedOp::Delete(key) => batch.delete(key),
            OwnedOp::SingleDelete(key) => batch.single_delete(key),
            OwnedOp::Add(key, amount) => batch.add(key, *amount),
            OwnedOp::DeleteRange(start, end) => batch.delete_range(&KeyRange::new(start.clone(), end.clone())),
        }
    }
    batch
}

fn op(owned_op: &OwnedOp) -> Op<'_> {
    match owned_op {
        OwnedOp::Put(key, value) => Op::Put { key, value },
        OwnedOp::Delete(key) => Op::Delete { key },
        OwnedOp::SingleDelete(key) => Op::SingleDelete { key },
        OwnedOp::Add(key, amount) => Op::Add { key, amount: *amount },
        OwnedOp::DeleteRange(start, end) => Op::DeleteRange { start, end },
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn batch_round_trips(ops in prop::collection::vec(owned_op(), 0..12)) {
        let batch = build(&ops).finish().expect("the batch is well-formed");
        prop_assert_eq!(batch.len(), ops.len());
        prop_assert!(batch.iter().eq(ops.iter().map(op)));
        prop_assert_eq!(&Batch::decode(batch.bytes().clone()), &Ok(batch.clone()));
        for op in &batch {
            if let Op::Put { key, value } = op {
                prop_assert_eq!((&batch.share(key)[..], &batch.share(value)[..]), (key, value));
            }
        }
    }

    #[test]
    fn batches_concatenate(a in prop::collection::vec(owned_op(), 0..6), b in prop::collection::vec(owned_op(), 0..6)) {
        let mut joined = build(&a);
        joined.append(&build(&b).finish().expect("the batch is well-formed"));
        let joined = joined.finish().expect("the batch is well-formed");
        prop_assert_eq!(&joined, &build(&[a, b].concat()).finish().expect("the batch is well-formed"));
    }

}

#[test]
fn rejects_truncated_and_unknown_operations() {
    for bytes in [
        &[1, 0xFF, 0xFF, 0xFF, 0x7F, b'k'][..],
        &[1, 1, b'k', 0xFF, 0xFF, 0xFF, 0x7F],
        &[1, 1, b'k', 0xFF, 0xFF, 0xFF, 0xFF, 0x01],
        &[2, 5, b'k'],
        &[1, 1, b'k'],
        &[2],
        &[9, 1, b'k'],
        &[2, 0x81, 0x00, b'k'],
    ] {
        assert_eq!(
            Batch::decode(Bytes::copy_from_slice(bytes)),
            Err(Malformed::Operation { at: 0 }),
            "{bytes:?}"
        );
    }
}

#[test]
fn enforces_limits_when_building_and_decoding() {
    let long = vec![7; KEY_BYTES_MAX + 1];
    let mut batch = BatchBuilder::new();
    batch.put(&long, b"");
    assert_eq!(
        batch.finish(),
        Err(Malformed::KeyLength {
            bytes: KEY_BYTES_MAX + 1
        })
    );

    let mut batch = BatchBuilder::new();
    batch.delete(b"");
    batch.put(b"k", b"v");
    assert_eq!(batch.finish(), Err(Malformed::KeyLength { bytes: 0 }));

    let mut batch = BatchBuilder::new();
    batch.delete_range(&KeyRange::new(&b"b"[..], &b"a"[..]));
    assert_eq!(batch.finish(), Err(Malformed::EmptyRange));

    assert_eq!(
        Batch::decode(Bytes::from_static(&[2, 0])),
        Err(Malformed::KeyLength { bytes: 0 })
    );
    assert_eq!(
        Batch::decode(Bytes::from_static(&[4, 1, b'a', 1, b'a'])),
        Err(Malformed::EmptyRange)
    );

    let mut batch = BatchBuilder::new();
    batch.put(b"k", &vec![0; BATCH_BYTES_MAX]);
    assert!(matches!(batch.finish(), Err(Malformed::TooLong { .. })));
    assert!(matches!(
        Batch::decode(Bytes::from(vec![0; BATCH_BYTES_MAX + 1])),
        Err(Malformed::TooLong { .. })
    ));
}

#[test]
fn keys_are_checked_against_ranges() {
    let low = KeyRange::new(&b"a"[..], &b"c"[..]);
    let high = KeyRange::new(&b"x"[..], &b"z"[..]);
    let mut batch = BatchBuilder::new();
    batch.put(b"a", b"1");
    batch.delete(b"bzz");
    batch.single_delete(b"y");
    batch.delete_range(&KeyRange::new(&b"x"[..], &b"z"[..]));
    let within = batch.clone().finish().expect("the batch is well-formed");
    assert!(within.is_within(&[low.clone(), high.clone()]));
    assert!(!within.is_within(std::slice::from_ref(&low)));
    assert!(Batch::default().is_within(&[]));

    batch.delete_range(&KeyRange::new(&b"b"[..], &b"c\0"[..]));
    assert!(
        !batch
            .finish()
            .expect("the batch is well-formed")
            .is_within(&[low.clone(), high.clone()])
    );
    let mut batch = BatchBuilder::new();
    batch.put(b"c", b"the end is exclusive");
    assert!(
        !batch
            .finish()
            .expect("the batch is well-formed")
            .is_within(&[low, high])
    );
}

#[test]
fn rows_are_encoded_in_place() {
    use crate::state::keys::{GROUP_SLOT, GroupRow, group_state};
    use bristlecone_raft_proto::record::{Cursor, GroupState};

    let state = GroupState {
        cursor: Some(Cursor {
            number: 7,
            ..Cursor::default()
        }),
        ..GroupState::default()
    };
    let key = Key::Group {
        group: 9,
        row: GroupRow::State,
    };
    let mut batch = BatchBuilder::new();
    batch
        .put_zeroed(GROUP_SLOT, &key, state.encoded_len())
        .copy_from_slice(&state.encode_to_vec());
    batch.delete_row(GROUP_SLOT, &key);
    let batch = batch.finish().expect("the batch is well-formed");
    let expected = [
        Op::Put {
            key: &group_state(9),
            value: &state.encode_to_vec(),
        },
        Op::Delete { key: &group_state(9) },
    ];
    assert!(batch.iter().eq(expected));
    assert_eq!(Batch::decode(batch.bytes().clone()), Ok(batch));
}

#[test]
fn encoding_is_stable() {
    let mut batch = BatchBuilder::new();
    batch.put(b"key", &[0xAA; 200]);
    batch.delete(b"d");
    batch.single_delete(b"s");
    batch.delete_range(&KeyRange::new(&b"a"[..], &b"b"[..]));
    let batch = batch.finish().expect("the batch is well-formed");
    let expected = [
        &b"\x01\x03key\xC8\x01"[..],
        &[0xAA; 200],
        b"\x02\x01d",
        b"\x03\x01s",
        b"\x04\x01a\x01b",
    ]
    .concat();
    assert_eq!(batch.bytes()[..], expected[..]);
}
