//! Pins the format, and feeds the decoders damaged objects.
//!
//! `golden.txt` has a key and the object in hexadecimal for each kind of object. They were encoded from
//! `docs/reference/formats.md` without this code. Never change them: archives with such objects exist.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_objects::Object;
use bristlecone_proto::archive::{Batches, HistoryHeader, header};
use bristlecone_proto::record::Namespace;
use bytes::Bytes;

use super::{Fixture, NEW_YEAR, SECOND, record, run};
use crate::object::{Builder, Layout, decode_block, slice};
use crate::{Archive, Description, Error, HistoryLocation, Result, Run, Verified, names};

const CLOSE_TIME: i64 = NEW_YEAR + (13 * 3_600 + 90) * SECOND;

fn golden() -> Vec<(&'static str, Vec<u8>)> {
    let parse = |text: &'static str| {
        let (key, hex) = text.split_once('\n').expect("a key and an object");
        let hex: String = hex.split_whitespace().collect();
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
        (key, (0..hex.len()).step_by(2).map(byte).collect())
    };
    include_str!("golden.txt").split("\n\n").map(parse).collect()
}

fn golden_archive() -> Fixture {
    let fixture = Fixture::new();
    for (key, object) in golden() {
        fixture.insert(key, object);
    }
    fixture
}

fn golden_run() -> Run {
    run("order", "r1", CLOSE_TIME)
}

fn golden_history() -> (&'static str, Vec<u8>) {
    golden()
        .into_iter()
        .find(|(key, _)| key.ends_with(names::HISTORY))
        .expect("there is one")
}

async fn verify(fixture: &Fixture, key: &str, object: &[u8]) -> Result<Verified> {
    fixture.insert(key, object.to_vec());
    fixture
        .archive
        .verify(
            &Object {
                key: key.into(),
                bytes: object.len() as u64,
                modified: 0,
            },
            None,
        )
        .await
}

/// Replaces the header's checksum with the right one, if the header is complete.
fn reseal(object: &mut [u8]) {
    if let Some(end) = Layout::header_end("", object).ok().filter(|end| *end <= object.len()) {
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&object[..12]), &object[16..end]);
        object[12..16].copy_from_slice(&checksum.to_be_bytes());
    }
}

#[tokio::test]
async fn golden_objects_are_read_and_written_again() {
    let old = golden_archive();
    let search_attributes = BTreeMap::from([("Customer".to_owned(), 2)]);
    let description = Description {
        name: "shop".into(),
        search_attributes: search_attributes.clone(),
    };
    assert_eq!(old.archive.describe().await.expect("intact"), description);
    assert_eq!(
        old.archive.find_run("order", "").await.expect("listed"),
        Some(golden_run())
    );
    for query in ["", "WorkflowId = 'order'"] {
        assert_eq!(
            old.search(query, 10, Duration::ZERO).await.expect("intact"),
            [golden_run()]
        );
    }
    let history = old
        .archive
        .open_history(&golden_run())
        .await
        .expect("intact")
        .expect("exists");
    let batches = history.block(0).await.expect("intact");
    assert_eq!(
        batches.iter().map(|batch| batch.ids.clone()).collect::<Vec<_>>(),
        [1..3, 3..4]
    );
    for (key, object) in golden() {
        let verified = verify(&old, key, &object).await.expect("intact");
        assert!(verified.missing.is_empty() && !verified.is_foreign, "{key}");
    }

    let new = Fixture::new();
    let namespace = Namespace {
        name: "shop".into(),
        version: 7,
        search_attributes,
        ..Namespace::default()
    };
    new.archive.write_namespace(&namespace).await.expect("written");
    let events = batches.into_iter().map(|batch| batch.events).collect();
    new.archive.write_history(golden_run(), events).await.expect("written");
    for (run, history) in [
        (golden_run(), HistoryLocation::Here),
        (run("order", "r2", CLOSE_TIME), HistoryLocation::None),
    ] {
        new.archive
            .write_records(&namespace.search_attributes, vec![record(&run, history)])
            .await
            .expect("written");
    }
    // The blocks are too small to be compressed, so they do not depend on the version of zstd.
    let written = new.blobs.objects();
    for (name, object) in old.blobs.objects() {
        assert_eq!(written.get(&name), Some(&object), "{name}");
    }
}

#[tokio::test]
async fn every_flipped_bit_and_wrong_size_is_detected() {
    for (key, object) in golden() {
        let fixture = golden_archive();
        let flip = |bit: usize| {
            let mut flipped = object.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        };
        let cut = (0..object.len()).map(|length| object[..length].to_vec());
        for damaged in (0..object.len() * 8)
            .map(flip)
            .chain(cut)
            .chain([[object.as_slice(), &[0]].concat()])
        {
            let verified = verify(&fixture, key, &damaged).await;
            assert!(
                matches!(verified, Err(Error::Corrupt { .. })),
                "{verified:?} for {}",
                damaged.escape_ascii()
            );
        }
    }
}

#[tokio::test]
async fn damage_with_valid_checksums_causes_no_panic() {
    for (key, object) in golden() {
        let fixture = golden_archive();
        for (at, byte) in (0..object.len()).flat_map(|at| [0, 1, 0x7f, 0x80, 0xff].map(|byte| (at, byte))) {
            let mut damaged = object.clone();
            damaged[at] = byte;
            reseal(&mut damaged);
            drop(verify(&fixture, key, &damaged).await);
            drop(fixture.search("", 10, Duration::ZERO).await);
        }
    }
    let (key, object) = golden_history();
    let fixture = Fixture::new();
    let layout = || Layout::parse(key, &fixture.archive, &object).expect("intact");
    let (block, range) = layout().blocks.remove(0);
    let stored = slice(&Bytes::from(object.clone()), &range).expect("complete");
    let intact: Batches = decode_block(key, &fixture.archive, &block, &stored).expect("intact");
    for (at, byte) in (0..intact.batches[0].len()).flat_map(|at| [0, 3, 0x7f, 0xff].map(|byte| (at, byte))) {
        let mut first = intact.batches[0].to_vec();
        first[at] = byte;
        let mut builder = Builder::new(&fixture.archive);
        builder
            .push(
                &Batches {
                    batches: vec![first.into(), intact.batches[1].clone()],
                },
                1,
            )
            .expect("small");
        drop(verify(&fixture, key, &builder.finish(layout().kind).expect("small")).await);
    }
}

#[tokio::test]
async fn an_object_under_another_name_is_rejected() {
    let fixture = golden_archive();
    let (_, object) = golden_history();
    for other in [
        run("other", "r1", CLOSE_TIME),
        run("order", "r9", CLOSE_TIME),
        run("order", "r1", CLOSE_TIME + 1),
    ] {
        fixture.insert(
            &names::run_key("ns", &other, names::HISTORY).expect("valid"),
            object.clone(),
        );
        assert!(
            matches!(fixture.archive.open_history(&other).await, Err(Error::Corrupt { .. })),
            "{other:?}"
        );
    }
    let other = Archive {
        namespace_id: "other".into(),
        ..fixture.archive
    };
    assert!(matches!(
        Layout::parse("key", &other, &object),
        Err(Error::Corrupt { .. })
    ));
}

#[tokio::test]
async fn a_history_that_names_no_run_is_corrupt() {
    let fixture = Fixture::new();
    let run = run("order", "r1", CLOSE_TIME);
    let key = names::run_key("ns", &run, names::HISTORY).expect("valid");
    let object = Builder::new(&fixture.archive).finish(header::Kind::History(HistoryHeader::default()));
    fixture.insert(&key, object.expect("encoded").to_vec());

    let opened = fixture.archive.open_history(&run).await;
    assert!(matches!(opened, Err(Error::Corrupt { reason, .. }) if reason.contains("HistoryHeader.run")));
}

#[test]
fn a_newer_format_is_not_reported_as_corruption() {
    let (key, mut object) = golden_history();
    object[7] = 3;
    reseal(&mut object);
    assert!(matches!(
        Layout::parse(key, &Fixture::new().archive, &object),
        Err(Error::NewerFormat { version: 3, .. })
    ));
}
