//! Parses durations such as `1h30m`, as they are written in visibility queries and in the dynamic configuration.

use bristlecone_proto::time::{self, Units};

const SECOND: i64 = 1_000_000_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;

/// Parses a duration into nanoseconds. Accepts an integer number of nanoseconds, Go's syntax with the extra unit `d`
/// (`1d2h30m`), or `hh:mm:ss`.
pub fn parse_duration(text: &str) -> Option<i64> {
    text.parse()
        .ok()
        .or_else(|| time::parse_duration(text, Units::GoAndDays))
        .or_else(|| parse_clock(text))
}

/// Parses `hh:mm:ss` into nanoseconds.
fn parse_clock(text: &str) -> Option<i64> {
    let mut parts = text.split(':').map(|part| part.parse::<i64>().ok());
    let hours = parts.next()??;
    let minutes = parts.next()??;
    let seconds = parts.next()??;
    let below_sixty = |value: i64| (0..60).contains(&value);
    if parts.next().is_some() || hours < 0 || !below_sixty(minutes) || !below_sixty(seconds) {
        return None;
    }
    hours
        .checked_mul(HOUR)?
        .checked_add(minutes * MINUTE + seconds * SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_three_duration_notations() {
        let cases = [
            ("1500", 1500),
            ("1h30m", 90 * MINUTE),
            ("-1.5h", -90 * MINUTE),
            ("1d2h", 26 * HOUR),
            ("300ms", 300_000_000),
            ("2µs", 2_000),
            (".5s", SECOND / 2),
            ("01:02:03", HOUR + 2 * MINUTE + 3 * SECOND),
            ("100:00:00", 100 * HOUR),
        ];
        for (text, nanos) in cases {
            assert_eq!(parse_duration(text), Some(nanos), "{text}");
        }
        for bad in [
            "",
            "-",
            "h",
            "1x",
            "1",
            "1h-2m",
            "1:60:00",
            "1:2",
            "1:2:3:4",
            "-1:00:00",
            "99999999999d",
        ] {
            assert_eq!(parse_duration(bad), if bad == "1" { Some(1) } else { None }, "{bad}");
        }
    }
}
