//! The stored bytes, the key file, and what the wrong key does.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bristlecone_proto::FEATURE_LEVEL_TEST;
use ring::digest::{SHA256, digest};

use super::*;

/// Two backups that a separate implementation wrote by following `docs/reference/formats.md`: one plain, and one
/// encrypted with a key of all zeros. Never change them. Their points have neither a current name nor a supported
/// feature level, so the test stores each point again. Release 0.1 reads the other objects, so every version must.
const GOLDEN: &str = include_str!("golden.txt");

#[tokio::test]
async fn golden_backups_restore() {
    for (variant, keys) in [
        ("plain/", None),
        ("encrypted/", Some(Keys::parse(&STANDARD.encode([0; 32])).unwrap())),
    ] {
        let blobs = ModelBlobs::new();
        for (name, object) in GOLDEN
            .lines()
            .filter_map(|line| line.strip_prefix(variant)?.split_once(' '))
        {
            blobs.insert(&format!("{URI}/{name}"), STANDARD.decode(object).unwrap().into());
        }
        let repository = open(&blobs, "golden", keys);
        let seven = 7_i64.to_le_bytes();
        let rows: [(&[u8], &[u8]); 3] = [
            (b"\0\x01a", &seven),
            (b"\0\x02b", &seven),
            (b"\xff\xfd\x60", b"cluster"),
        ];
        let rows = rows.map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        let key = "points/20270101/00/20270101-000001.500-00000d_20270101-000000.000-00000a_0000000e_run.point";
        let old: Point = repository.get_message(key).await.unwrap();
        let upgraded = repository
            .put_point(&Point {
                feature_level: FEATURE_LEVEL_MIN,
                ..old
            })
            .await
            .unwrap();
        assert_eq!(
            (format_time(upgraded.time).as_str(), upgraded.kind()),
            ("2027-01-01T00:00:01.500Z", "run")
        );
        assert_eq!(restore(&repository, &upgraded).await.unwrap(), rows);
    }
}

#[test]
fn the_names_of_points_are_stable() {
    let run = PointRef {
        sequence: Sequence {
            term: 3,
            counter: 1_234,
        },
        id: "20270101-000001.000-00000d".into(),
        time: START + SECOND,
        base_id: "20270101-000000.000-00000a".into(),
        ends_run: true,
        is_inconsistent: false,
        follows_gap: false,
        state: 0xe,
    };
    let continuous = PointRef {
        ends_run: false,
        follows_gap: true,
        ..run.clone()
    };
    let recovered = PointRef {
        is_inconsistent: true,
        ..run.clone()
    };
    for (point, ending) in [
        (run, "_run"),
        (continuous, "-gap_continuous"),
        (recovered, "_recovered"),
    ] {
        let key = format!(
            "points/00000000000000000003-00000000000000001000/00000000000000001234_20270101-000001.000-00000d_\
             20270101-000000.000-00000a_0000000e{ending}.point"
        );
        assert_eq!(point.key(), key);
        assert_eq!(PointRef::parse(&key), Some(point));
    }
}

#[tokio::test]
async fn a_point_at_an_unsupported_level_is_refused() {
    let mut source = Source::new(None);
    let (base, _) = source.backup().await;

    for (feature_level, remedy) in [
        (FEATURE_LEVEL_MIN - 1, "no release supports level 4"),
        (FEATURE_LEVEL_TEST + 1, "use a newer version"),
    ] {
        source.advance(SECOND);
        let point = source
            .put_point(&Point {
                feature_level,
                ..source.current_point(&base)
            })
            .await;

        let error = restore(&source.repository, &point).await.unwrap_err();
        assert!(
            matches!(error, Error::FeatureLevel(_)) && error.to_string().contains(remedy),
            "{error}"
        );
    }
}

#[test]
fn every_truncation_bit_flip_and_renaming_is_corruption() {
    for keys in [None, Some(new_keys())] {
        let object = frame::seal("c/a", b"some content", keys.as_ref(), 1).unwrap();
        let is_corrupt = |name, bytes: &[u8]| {
            matches!(
                frame::open(name, bytes, keys.as_ref()),
                Err(frame::Error::Corrupt { .. })
            )
        };
        assert_eq!(frame::open("c/a", &object, keys.as_ref()).unwrap(), "some content");
        assert!(is_corrupt("c/b", &object) && is_corrupt("d/a", &object));
        assert!(is_corrupt("c/a", &[&object[..], &[0]].concat()));
        assert!((0..object.len()).all(|length| is_corrupt("c/a", &object[..length])));
        for bit in 0..object.len() * 8 {
            let mut flipped = object.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(is_corrupt("c/a", &flipped), "bit {bit}");
        }
    }
}

/// Changes an object and gives it a valid checksum under `name`, as anyone who can write to the store could.
fn forge(object: &[u8], name: &str, change: impl FnOnce(&mut [u8])) -> Vec<u8> {
    let mut forged = object[..object.len() - 32].to_vec();
    change(&mut forged);
    let checksum = digest(&SHA256, &[name.as_bytes(), &[0], &forged[..]].concat());
    [&forged[..], checksum.as_ref()].concat()
}

#[test]
fn encrypted_objects_cannot_be_forged_or_read() {
    let keys = new_keys();
    let object = frame::seal("c/a", b"some content", Some(&keys), 1).unwrap();
    assert!(!object.windows(4).any(|window| window == b"some"));
    assert!(frame::open("c/a", &forge(&object, "c/a", |_| ()), Some(&keys)).is_ok());
    assert!(frame::open("c/b", &forge(&object, "c/b", |_| ()), Some(&keys)).is_err());
    for at in 0..object.len() - 32 {
        assert!(
            frame::open("c/a", &forge(&object, "c/a", |bytes| bytes[at] ^= 1), Some(&keys)).is_err(),
            "byte {at}"
        );
    }
}

#[test]
fn decompression_is_bounded_and_newer_formats_are_named() {
    let object = frame::seal("c/a", &vec![0; 1 << 20], None, 0).unwrap();
    for claimed in [10, (1 << 20) + 1, u32::MAX] {
        let forged = forge(&object, "c/a", |bytes| {
            bytes[30..34].copy_from_slice(&claimed.to_le_bytes());
        });
        assert!(
            matches!(frame::open("c/a", &forged, None), Err(frame::Error::Corrupt { .. })),
            "{claimed}"
        );
    }
    let newer = forge(&object, "c/a", |bytes| bytes[4] = 2);
    assert!(matches!(
        frame::open("c/a", &newer, None),
        Err(frame::Error::Unsupported { .. })
    ));
}

#[test]
fn key_errors_name_the_key_and_rotation_keeps_old_objects_readable() {
    let old = Keys::generate().unwrap();
    let new = Keys::generate().unwrap();
    let [both, old, new] = [format!("{new}\r\n{old}"), old, new].map(|text| Keys::parse(&text).unwrap());
    assert_eq!(both.ids().collect::<Vec<_>>(), [new.id(), old.id()]);
    let object = frame::seal("c/a", b"content", Some(&old), 1).unwrap();
    assert!(frame::open("c/a", &object, Some(&both)).is_ok());
    for keys in [None, Some(&new)] {
        let error = frame::open("c/a", &object, keys).unwrap_err();
        assert!(
            matches!(&error, frame::Error::Key(text) if text.contains(&old.id().to_string())),
            "{error}"
        );
    }
    let plain = frame::seal("c/a", b"content", None, 1).unwrap();
    assert!(matches!(
        frame::open("c/a", &plain, Some(&both)),
        Err(frame::Error::Key(_))
    ));
}

#[test]
fn key_files_are_validated_and_never_shown() {
    let file = Keys::generate().unwrap();
    let key = file.lines().last().unwrap();
    assert!(!format!("{:?}", Keys::parse(&file).unwrap()).contains(&key[..8]));
    for invalid in [
        String::new(),
        "# comment".into(),
        key[..40].into(),
        format!("{key}\n{key}!"),
    ] {
        let error = Keys::parse(&invalid).unwrap_err().to_string();
        assert!(error.contains("generate-key") && !error.contains(&key[..8]), "{error}");
    }
    assert!(
        Keys::load("/dev/zero".as_ref())
            .unwrap_err()
            .to_string()
            .contains("larger")
    );
}
