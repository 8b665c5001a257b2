//! Reads a call's metadata from its gRPC headers, for admission. The JSON API uses it too.

use std::time::Duration;

use http::HeaderMap;

use crate::frontend::CallMetadata;

/// Returns the metadata in a request's headers. Headers that are not visible ASCII are treated as absent.
pub(crate) fn metadata(headers: &HeaderMap) -> CallMetadata<'_> {
    let header = |name| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    CallMetadata {
        client_name: header("client-name"),
        client_version: header("client-version"),
        supported_features: header("supported-features"),
        supported_server_versions: header("supported-server-versions"),
        timeout: timeout(headers),
        polls_end: None,
        headers: Some(headers),
    }
}

/// Parses the `grpc-timeout` header: up to eight digits, followed by a unit.
pub(super) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn parses_timeout_units() {
        for (text, expected) in [
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("70S", Some(Duration::from_secs(70))),
            ("1500m", Some(Duration::from_millis(1500))),
            ("99999999u", Some(Duration::from_micros(99_999_999))),
            ("7n", Some(Duration::from_nanos(7))),
            ("123456789S", None),
            ("S", None),
            ("", None),
            ("5", None),
            ("-5S", None),
            ("5x", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", HeaderValue::from_static(text));
            assert_eq!(metadata(&headers).timeout, expected, "{text}");
        }
    }
}
