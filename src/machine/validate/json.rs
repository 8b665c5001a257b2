//! Reads the JSON of search attribute values, using `serde_json` to validate and decode it.
//!
//! # Contract
//! Accepts exactly the grammar of RFC 8259, with arrays nested up to [`DEPTH_MAX`]. Time and memory are linear in the
//! length of the text.
//!
//! `serde_json::Value` is not used, for three reasons:
//! - It rejects unpaired surrogates such as `"\ud83d"`. Temporal accepts them, so stored values may contain them.
//! - It converts numbers, but the type check and the error messages need them as written (`-0` is a valid `Int`).
//! - It builds a map for every object, which can take many times the memory of the text. No attribute type is an
//!   object, so objects are only validated here.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::{self, Display, Formatter};

use serde::Deserializer as _;
use serde::de::{IgnoredAny, Visitor};
use serde_json::Deserializer;

/// Maximum nesting of values; a scalar has depth 1. A valid attribute has depth 1 or 2, and deeper values are read only
/// for error messages. Each level scans its text once more, so this limit also bounds CPU time.
const DEPTH_MAX: usize = 4;

const WHITESPACE: [char; 4] = [' ', '\t', '\n', '\r'];

/// A JSON value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value<'a> {
    Null,
    Bool(bool),
    /// A number, exactly as written.
    Number(&'a str),
    /// A string with its escapes decoded. An unpaired surrogate becomes U+FFFD.
    String(String),
    Array(Vec<Value<'a>>),
    /// An object. Its members are not kept.
    Object,
}

/// Formats the value for Temporal's error messages, in the style of Go's `%v`: no quotes and no commas.
impl Display for Value<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("<nil>"),
            Self::Bool(value) => value.fmt(f),
            Self::Number(text) => f.write_str(text),
            Self::String(text) => f.write_str(text),
            Self::Array(items) => {
                f.write_str("[")?;
                for (index, item) in items.iter().enumerate() {
                    f.write_str(if index == 0 { "" } else { " " })?;
                    item.fmt(f)?;
                }
                f.write_str("]")
            }
            Self::Object => f.write_str("map[…]"),
        }
    }
}

/// Parses `text` as a single JSON value. Returns `None` if it is invalid or nested too deeply.
pub(crate) fn parse(text: &str) -> Option<Value<'_>> {
    let (value, rest) = split_first_value(text)?;
    if rest.is_empty() {
        decode(value, DEPTH_MAX)
    } else {
        None
    }
}

/// Validates the first value in `text`, and returns its text and the remainder, both without leading whitespace.
fn split_first_value(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_start_matches(WHITESPACE);
    let mut values = Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let (value, rest) = text.split_at_checked(values.byte_offset())?;
    Some((value, rest.trim_start_matches(WHITESPACE)))
}

/// Decodes a value that [`split_first_value`] has validated.
fn decode(text: &str, depth_max: usize) -> Option<Value<'_>> {
    let item_depth_max = depth_max.checked_sub(1)?;
    Some(match text.as_bytes().first()? {
        b'n' => Value::Null,
        b't' => Value::Bool(true),
        b'f' => Value::Bool(false),
        b'{' => Value::Object,
        b'"' => Value::String(Deserializer::from_str(text).deserialize_bytes(LossyString).ok()?),
        b'[' => {
            let mut items = Vec::new();
            let mut rest = text
                .strip_prefix('[')?
                .strip_suffix(']')?
                .trim_start_matches(WHITESPACE);
            while !rest.is_empty() {
                let (item, after) = split_first_value(rest)?;
                items.push(decode(item, item_depth_max)?);
                rest = after.strip_prefix(',').unwrap_or(after);
            }
            Value::Array(items)
        }
        _ => Value::Number(text),
    })
}

/// Builds a string from the bytes of a JSON string, replacing each unpaired surrogate with U+FFFD as Go does.
struct LossyString;

impl Visitor<'_> for LossyString {
    type Value = String;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<String, E> {
        /// `serde_json` encodes an unpaired surrogate as three bytes (WTF-8), of which this is the first.
        const SURROGATE_START: u8 = 0xed;
        let mut text = String::with_capacity(bytes.len());
        for chunk in bytes.utf8_chunks() {
            text.push_str(chunk.valid());
            if chunk.invalid().first() == Some(&SURROGATE_START) {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;
    use alloc::string::ToString;
    use alloc::vec;

    #[test]
    fn parses_every_type() {
        assert_eq!(parse(" null "), Some(Value::Null));
        assert_eq!(
            parse(r#""a\"\u00e4\ud83d\ude00\ud83dx""#),
            Some(Value::String("a\"ä😀\u{fffd}x".to_string()))
        );
        assert_eq!(
            parse("[1, true,\"x\"]"),
            Some(Value::Array(vec![
                Value::Number("1"),
                Value::Bool(true),
                Value::String("x".to_string())
            ]))
        );
        assert_eq!(parse("[ ]"), Some(Value::Array(Vec::new())));
        assert_eq!(parse(r#"{"a": {"b": []}, "c": 1}"#), Some(Value::Object));
        assert_eq!(
            parse(r#"{"a": 1, "a": 2}"#),
            Some(Value::Object),
            "duplicate keys are valid"
        );
    }

    #[test]
    fn keeps_numbers_as_written() {
        for text in ["-0.5e+10", "-0", "1.50", "1e999", "123456789012345678901234567890"] {
            assert_eq!(parse(text), Some(Value::Number(text)));
        }
    }

    #[test]
    fn replaces_unpaired_surrogates() {
        for (text, expected) in [
            (r#""\ud83d""#, "\u{fffd}"),
            (r#""\ude00\ud83d\n""#, "\u{fffd}\u{fffd}\n"),
            (r#""\ud83d\ud83d\ude00""#, "\u{fffd}😀"),
            (r#""\ud83d\ud7ff""#, "\u{fffd}\u{d7ff}"),
        ] {
            assert_eq!(parse(text), Some(Value::String(expected.to_string())), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_json() {
        for text in [
            "", "nul", "01", "1.", "+1", ".5", "\"a", "\"\\x\"", "[1,]", "[1 2]", "{\"a\"}", "{a:1}", "1 2",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(parse("\"\n\""), None, "control characters must be escaped");
    }

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let nested = |open: &str, close: &str, depth| format!("{}0{}", open.repeat(depth), close.repeat(depth));
        assert_eq!(
            parse(&nested("[", "]", 3)).map(|value| value.to_string()),
            Some("[[[0]]]".to_string())
        );
        assert_eq!(parse(&"[".repeat(100)), None);
        assert_eq!(parse(&nested("[", "]", 40)), None, "too deep");
        assert_eq!(parse(&nested("[", "]", 100_000)), None, "too deep");
        assert_eq!(parse(&nested("{\"a\":", "}", 100_000)), Some(Value::Object));
    }
}
