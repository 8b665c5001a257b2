//! Parsers for flags that take a duration. The syntax is Go's, with the extra unit `d` for days.

use std::time::Duration;

use bristlecone_proto::time::{Units, parse_duration};

/// Parses a duration that is not negative.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    let nanos = parse_duration(text, Units::GoAndDays).and_then(|nanos| u64::try_from(nanos).ok());
    nanos
        .map(Duration::from_nanos)
        .ok_or("expected a duration such as 30s, 12h or 7d")
}

/// Parses a positive number of whole seconds.
pub(crate) fn seconds(text: &str) -> Result<u64, &'static str> {
    let whole = parse(text)
        .ok()
        .filter(|duration| !duration.is_zero() && duration.subsec_nanos() == 0);
    whole
        .map(|duration| duration.as_secs())
        .ok_or("expected a positive number of whole seconds, such as 90s, 6h or 7d")
}

/// Parses a duration of at most a day.
pub(crate) fn up_to_a_day(text: &str) -> Result<Duration, &'static str> {
    let duration = parse(text)
        .ok()
        .filter(|duration| *duration <= Duration::from_secs(86_400));
    duration.ok_or("expected a duration of at most 24h, such as 30s or 10m")
}

/// Parses the value of `--timeout`: from a second to a day.
pub(crate) fn timeout(text: &str) -> Result<Duration, &'static str> {
    let duration = up_to_a_day(text).ok().filter(|duration| duration.as_secs() > 0);
    duration.ok_or("expected a duration from 1s to 24h, such as 30s or 10m")
}
