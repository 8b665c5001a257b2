//! Fuzzes write batches. An accepted input must re-encode to the same bytes.

use bristlecone_storage::state::{Batch, BatchBuilder, KeyRange, Op};
use bytes::Bytes;

use crate::target::{Target, Verdict};

fn corpus() -> Vec<Vec<u8>> {
    let mut all = BatchBuilder::new();
    all.put(b"key", &[0xAA; 200]);
    all.delete(b"other key");
    all.single_delete(b"s");
    all.delete_range(&KeyRange::new(&b"a"[..], &b"b"[..]));
    all.add(b"count", -5);
    let mut one = BatchBuilder::new();
    one.put(b"k", b"");
    [all, one, BatchBuilder::new()]
        .map(|batch| batch.finish().expect("small").bytes().to_vec())
        .into()
}

#[test]
fn batches() {
    let target = Target {
        name: "batches",
        corpus: corpus(),
        dictionary: &[],
        inputs: 100_000,
        bytes: 4 << 10,
    };
    target.run(|input| {
        let batch = match Batch::decode(Bytes::copy_from_slice(input)) {
            Ok(batch) => batch,
            Err(error) => return Verdict::Rejected(error.to_string()),
        };
        let mut again = BatchBuilder::new();
        let mut kinds = String::new();
        for op in &batch {
            kinds.push(match op {
                Op::Put { .. } => 'p',
                Op::Delete { .. } => 'd',
                Op::SingleDelete { .. } => 's',
                Op::Add { .. } => 'a',
                Op::DeleteRange { .. } => 'r',
            });
            match op {
                Op::Put { key, value } => again.put(key, value),
                Op::Delete { key } => again.delete(key),
                Op::SingleDelete { key } => again.single_delete(key),
                Op::Add { key, amount } => again.add(key, amount),
                Op::DeleteRange { start, end } => again.delete_range(&KeyRange::new(start.to_vec(), end.to_vec())),
            }
        }
        let again = again.finish().expect("a decoded batch is within the limits");
        assert_eq!((&again.bytes()[..], again.len()), (input, batch.len()));
        Verdict::Accepted(kinds)
    });
}
