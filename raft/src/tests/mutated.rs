//! Fuzzes the decoders with corrupted messages and entries. They must not panic, and must not return a decision that
//! differs from the original.

use bristlecone_raft_proto::record;
use bytes::Bytes;
use openraft::entry::RaftEntry;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::cursor::EpochId;
use crate::entry::{Entry, Envelope, Kind as EntryKind, NewPayload, Payload, Proposal};
use crate::frame::{
    self, AppendHead, AppendResponse, Kind, SnapshotChunk, SnapshotOpen, SnapshotResponse, VoteRequest,
};
use crate::types;

/// A way to corrupt a byte string.
#[derive(Debug, Clone)]
enum Mutation {
    Flip { at: usize, bit: u8 },
    Cut { at: usize },
    Insert { at: usize, bytes: Vec<u8> },
    Overwrite { at: usize, bytes: Vec<u8> },
    Double { from: usize, to: usize },
}

fn mutation() -> impl Strategy<Value = Mutation> {
    let at = || any::<prop::sample::Index>().prop_map(|at| at.index(1 << 16));
    prop_oneof![
        (at(), 0..8_u8).prop_map(|(at, bit)| Mutation::Flip { at, bit }),
        at().prop_map(|at| Mutation::Cut { at }),
        (at(), vec(any::<u8>(), 1..20)).prop_map(|(at, bytes)| Mutation::Insert { at, bytes }),
        (at(), vec(any::<u8>(), 1..20)).prop_map(|(at, bytes)| Mutation::Overwrite { at, bytes }),
        (at(), at()).prop_map(|(from, to)| Mutation::Double { from, to }),
    ]
}

fn mutate(bytes: &[u8], changes: &[Mutation]) -> Bytes {
    let mut bytes = bytes.to_vec();
    for mutation in changes {
        let len = bytes.len().max(1);
        match mutation {
            Mutation::Flip { at, bit } => {
                if let Some(byte) = bytes.get_mut(at % len) {
                    *byte ^= 1 << bit;
                }
            }
            Mutation::Cut { at } => bytes.truncate(at % len),
            Mutation::Insert { at, bytes: more } => {
                let at = (at % len).min(bytes.len());
                bytes.splice(at..at, more.iter().copied());
            }
            Mutation::Overwrite { at, bytes: more } => {
                for (place, byte) in bytes.iter_mut().skip(at % len).zip(more) {
                    *place = *byte;
                }
            }
            Mutation::Double { from, to } => {
                let start = (from % len).min(to % len);
                let end = (from % len).max(to % len);
                let part = bytes.get(start..end).unwrap_or_default().to_vec();
                bytes.splice(start..start, part);
            }
        }
    }
    bytes.into()
}

fn envelope() -> impl Strategy<Value = Envelope> {
    (
        any::<bool>(),
        any::<u16>(),
        any::<[u64; 4]>(),
        any::<i64>(),
        vec(any::<u8>(), 0..200),
    )
        .prop_map(
            |(begin, feature_level, [term, restart, number, meta_index], time, mutations)| Envelope {
                kind: if begin { EntryKind::Begin } else { EntryKind::Decision },
                feature_level,
                epoch: EpochId { term, restart },
                number,
                time,
                meta_index,
                mutations: mutations.into(),
            },
        )
}

fn entry(envelope: &Envelope, index: u64) -> Entry {
    let id = types::log_id_from(&record::LogId {
        term: 7,
        node_id: 2,
        index,
    });
    Entry::new(id, NewPayload::Normal(Proposal::new(envelope)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    #[test]
    fn detects_a_corrupt_envelope(envelope in envelope(), changes in vec(mutation(), 1..4)) {
        let Payload::Normal(raw) = entry(&envelope, 9).payload else { panic!("a normal entry") };
        prop_assert_eq!(Envelope::decode(&raw), Ok(envelope.clone()));
        let changed = mutate(&raw, &changes);
        if changed != raw {
            prop_assert!(Envelope::decode(&changed).is_err(), "{:?}", changes);
        }
    }

    #[test]
    fn corrupt_entry_never_yields_a_different_decision(
        envelope in envelope(), index: u64, changes in vec(mutation(), 1..4)
    ) {
        let entry = entry(&envelope, index);
        let decoded = Entry::decode(mutate(&entry.encoded, &changes));
        // The log id is not checked here: the checksums of the log and the transport protect it.
        if let Ok(Entry { payload: Payload::Normal(raw), .. }) = decoded
            && let Ok(found) = Envelope::decode(&raw)
        {
            prop_assert_eq!(found, envelope);
        }
    }

    #[test]
    fn corrupt_append_never_yields_a_different_decision(
        envelopes in vec(envelope(), 0..5), changes in vec(mutation(), 0..4)
    ) {
        let entries: Vec<Entry> = envelopes.iter().zip(1..).map(|(envelope, index)| entry(envelope, index)).collect();
        let vote = record::Vote { term: 7, node_id: 2, committed: true };
        let head = AppendHead { vote: Some(vote), committed: Some(record::LogId::default()), ..AppendHead::default() };
        let bytes = frame::append_request(3, &head, &entries);
        let Ok(request) = frame::decode_request(mutate(&bytes, &changes)) else { return Ok(()) };
        let decoded = frame::decode_append(request.body);
        if changes.is_empty() {
            let (found, found_entries) = decoded.expect("an unchanged request decodes");
            prop_assert_eq!((found, found_entries.len()), (head, entries.len()));
            return Ok(());
        }
        for entry in decoded.into_iter().flat_map(|(_, entries)| entries) {
            if let Payload::Normal(raw) = &entry.payload
                && let Ok(found) = Envelope::decode(raw)
            {
                prop_assert!(envelopes.contains(&found));
            }
        }
    }

    #[test]
    fn corrupt_messages_do_not_panic(
        transfer: u64, tail in vec(any::<u8>(), 0..100), changes in vec(mutation(), 1..5)
    ) {
        let chunk = SnapshotChunk { transfer, file: 1, offset: 77, crc: crc32c::crc32c(&tail), ..Default::default() };
        let vote = Some(record::Vote::default());
        let last = Some(record::LogId::default());
        let rpc = VoteRequest { vote, last, transfer_from: vote };
        let open = SnapshotOpen { transfer, ..SnapshotOpen::default() };
        let requests = [
            frame::request_with(Kind::SnapshotChunk, 3, &chunk, &tail),
            frame::request(Kind::Vote, 3, &rpc),
            frame::request(Kind::SnapshotOpen, 3, &open),
        ];
        for request in &requests {
            let Ok(request) = frame::decode_request(mutate(request, &changes)) else { continue };
            drop(frame::decode_sized::<SnapshotChunk>(request.body.clone()));
            drop(frame::decode_append(request.body));
        }
        let responses = [frame::response(&AppendResponse::default()), frame::error_response(frame::Status::Stopped)];
        for response in &responses {
            drop(frame::decode_response::<AppendResponse>(mutate(response, &changes)));
            drop(frame::decode_response::<SnapshotResponse>(mutate(response, &changes)));
        }
    }
}
