//! Server-generated payloads, encoded the way the SDKs' default data converters encode them.

use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads};
use bytes::Bytes;

use crate::validate::json::{Value, parse};

/// Encodes a string as a JSON payload.
pub(crate) fn text(text: &str) -> Payload {
    json(quoted(text))
}

/// Encodes a string as a list of one JSON payload.
pub(crate) fn texts(single: &str) -> Payloads {
    Payloads {
        payloads: vec![text(single)],
    }
}

/// Encodes a `Keyword` search attribute.
pub(crate) fn keyword(word: &str) -> Payload {
    search_attribute("Keyword", quoted(word))
}

/// Encodes an `Int` search attribute.
pub(crate) fn int(number: i64) -> Payload {
    search_attribute("Int", format!("{number}"))
}

/// Encodes a `KeywordList` search attribute.
pub(crate) fn keyword_list(words: &[&str]) -> Payload {
    let words: Vec<String> = words.iter().map(|word| quoted(word)).collect();
    search_attribute("KeywordList", format!("[{}]", words.join(",")))
}

/// Builds a search attribute from its type name and JSON value.
pub(crate) fn search_attribute(kind: &'static str, value: String) -> Payload {
    let mut payload = json(value);
    payload
        .metadata
        .insert("type".into(), Bytes::from_static(kind.as_bytes()));
    payload
}

/// Returns the encoded size in bytes of one [`keyword_list`] entry, including the comma or bracket after it.
pub(crate) fn list_entry_len(word: &str) -> usize {
    quoted(word).len() + 1
}

/// Decodes a `Keyword` or `KeywordList` search attribute. Values that are not strings are skipped.
pub(crate) fn words(payload: &Payload) -> Vec<String> {
    let word = |value| {
        if let Value::String(word) = value {
            Some(word)
        } else {
            None
        }
    };
    match core::str::from_utf8(&payload.data).ok().and_then(parse) {
        Some(Value::Array(items)) => items.into_iter().filter_map(word).collect(),
        single => single.and_then(word).into_iter().collect(),
    }
}

/// Wraps text that is already JSON in a payload.
pub(crate) fn json(text: String) -> Payload {
    let encoding = (String::from("encoding"), Bytes::from_static(b"json/plain"));
    Payload {
        metadata: [encoding].into_iter().collect(),
        data: text.into(),
        ..Payload::default()
    }
}

fn quoted(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            '\n' => json.push_str("\\n"),
            '\r' => json.push_str("\\r"),
            '\t' => json.push_str("\\t"),
            // Go's encoder escapes these, so that its output can be embedded in HTML.
            '<' | '>' | '&' => json.push_str(&format!("\\u{:04x}", u32::from(c))),
            c if u32::from(c) < 0x20 => json.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => json.push(c),
        }
    }
    json.push('"');
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_escaped() {
        assert_eq!(text("a\"b\\c\nd\u{1}é<").data, "\"a\\\"b\\\\c\\nd\\u0001é\\u003c\"");
        assert_eq!(keyword_list(&["a=1", "b"]).data, r#"["a=1","b"]"#);
        assert_eq!(keyword_list(&[]).data, "[]");
        assert_eq!(words(&keyword_list(&["a", "<b>"])), ["a", "<b>"]);
    }
}
