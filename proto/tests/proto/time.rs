//! Tests the parsers of durations and datetimes.

use bristlecone_proto::time::*;

#[test]
fn parses_go_durations() {
    for (text, nanos) in [
        ("0", 0),
        ("1h2m3.5s", 3_723_500_000_000),
        ("+250ms", 250_000_000),
        ("-1.5h", -5_400 * SECOND),
        (".5s1.us", SECOND / 2 + 1_000),
        ("1µs1μs", 2_000),
        ("1.9ns", 1),
        ("9223372036854775807ns", i64::MAX),
    ] {
        assert_eq!(parse_duration(text, Units::Go), Some(nanos), "{text}");
    }
    for text in [
        "", "-", "1", "s", ".s", "1.2.3s", "1x", "1h-2m", "1h2", "1 s", "2562048h", "1d",
    ] {
        assert_eq!(parse_duration(text, Units::Go), None, "{text}");
    }
    assert_eq!(parse_duration("1d2h", Units::GoAndDays), Some(26 * 3_600 * SECOND));
}

#[test]
fn validates_rfc3339_as_go_does() {
    for zone in ["Z", ".1234567890123Z", "+00:00", ".5-24:00", "+23:60"] {
        assert!(is_rfc3339(&["2024-02-29T23:59:59", zone].concat()), "{zone}");
    }
    for zone in [
        "",
        "z",
        ".Z",
        "+25:00",
        "+99:99",
        "+01:61",
        "+01",
        "+0100",
        "+01:00:00",
        "Z[UTC]",
    ] {
        assert!(!is_rfc3339(&["2024-02-29T23:59:59", zone].concat()), "{zone}");
    }
    for text in [
        "2023-02-29T00:00:00Z",
        "2024-01-01T24:00:00Z",
        "2016-12-31T23:59:60Z",
        "2024-01-01t00:00:00Z",
    ] {
        assert!(!is_rfc3339(text), "{text}");
    }
    assert!(is_rfc3339("0000-01-01T00:00:00+01:00") && is_rfc3339("9999-12-31T23:59:59-01:00"));
}

/// Validation once accepted any two digits in an offset, so such values may be stored.
#[test]
fn stored_out_of_range_offsets_keep_their_index_values() {
    assert_eq!(parse_datetime("1970-01-02T01:00:00+25:00"), Some(0));
    assert_eq!(parse_datetime("1970-01-01T00:00:00+99:99"), None);
}
