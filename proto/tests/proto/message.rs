//! Checks that [`Message`] encodes as prost does, and which decoded payloads share their source.

use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::{Message, encode_history};
use bytes::Bytes;

fn payloads() -> Payloads {
    let payload = |data| Payload {
        data: Bytes::from_static(data),
        ..Payload::default()
    };
    Payloads {
        payloads: vec![payload(b"first"), payload(b""), payload(&[7; 300])],
    }
}

#[test]
fn the_encoding_is_that_of_prost() {
    assert_eq!(payloads().encode_to_vec(), prost::Message::encode_to_vec(&payloads()));
    let events: Vec<_> = (0..3)
        .map(|event_id| HistoryEvent {
            event_id,
            ..HistoryEvent::default()
        })
        .collect();
    assert_eq!(
        encode_history(&events),
        prost::Message::encode_to_vec(&History { events })
    );
}

/// The memory budget relies on both: a cached row must not keep its request alive, and a task is not copied.
#[test]
fn payloads_share_a_buffer_and_are_copied_from_a_slice() {
    let encoded = Bytes::from(payloads().encode_to_vec());
    let shares = |decoded: Payloads| {
        assert_eq!(decoded, payloads());
        decoded
            .payloads
            .iter()
            .any(|payload| encoded.as_ptr_range().contains(&payload.data.as_ptr()))
    };
    assert!(shares(Payloads::decode(encoded.clone()).unwrap()));
    assert!(!shares(Payloads::decode(&*encoded).unwrap()));
}

#[test]
fn a_truncated_payload_is_an_error() {
    let encoded = Bytes::from(payloads().encode_to_vec());
    for missing in 1..300 {
        assert!(Payloads::decode(encoded.slice(..encoded.len() - missing)).is_err());
    }
}
