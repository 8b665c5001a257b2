//! The datetime notation of queries.

use bristlecone_proto::time::{self};

/// Parses an RFC 3339 datetime into Unix nanoseconds, clamped to the range of `i64`.
pub fn parse_datetime(text: &str) -> Option<i64> {
    time::parse_datetime(text).map(saturate)
}

/// Clamps Unix nanoseconds to the range of `i64`, which covers the years 1678 to 2262.
pub(super) fn saturate(nanos: i128) -> i64 {
    i64::try_from(nanos).unwrap_or(if nanos < 0 { i64::MIN } else { i64::MAX })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn datetime_requires_an_offset() {
        assert_eq!(parse_datetime("1970-01-01T00:00:01Z"), Some(SECOND));
        assert_eq!(parse_datetime("1970-01-01T01:00:00.5+01:00"), Some(SECOND / 2));
        assert_eq!(parse_datetime("9999-12-31T23:59:59Z"), Some(i64::MAX));
        for bad in [
            "",
            "1970-01-01",
            "1970-01-01T00:00:01",
            "1970-01-01 00:00:01Z",
            "1970-01-01T00:00:01Z[UTC]",
            "now",
        ] {
            assert_eq!(parse_datetime(bad), None, "{bad}");
        }
    }
}
