//! Gives access to the parts of a JSON document as text. `serde_json` validates it, and finds where each part ends.
//! `decode.rs` and `encode.rs` use this to copy a payload's JSON unchanged.

use serde::de::IgnoredAny;
use serde_json::Deserializer;

/// One valid JSON value, without surrounding whitespace.
#[derive(Debug, Clone, Copy)]
pub(super) struct Json<'a>(&'a str);

impl<'a> Json<'a> {
    /// Validates a document.
    ///
    /// # Errors
    /// `bytes` is not exactly one JSON value.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, String> {
        let text = str::from_utf8(bytes).map_err(|error| format!("invalid JSON: {error}"))?;
        match serde_json::from_str::<IgnoredAny>(text) {
            Ok(_) => Ok(Self(text.trim_ascii())),
            // The document is empty or truncated. This is not a syntax error at some position, so none is reported.
            Err(error) if error.is_eof() => Err("unexpected EOF".into()),
            Err(error) => Err(format!("invalid JSON: {error}")),
        }
    }

    pub fn text(self) -> &'a str {
        self.0
    }

    pub fn is_null(self) -> bool {
        self.0 == "null"
    }

    /// Returns the unescaped content, if this is a string.
    pub fn string(self) -> Option<String> {
        serde_json::from_str(self.0).ok()
    }

    /// Returns the elements, if this is an array.
    pub fn elements(self) -> Option<impl Iterator<Item = Self>> {
        self.0.strip_prefix('[').map(values)
    }

    /// Returns the names and values of the members, if this is an object.
    pub fn members(self) -> Option<impl Iterator<Item = (Self, Self)>> {
        let mut values = values(self.0.strip_prefix('{')?);
        Some(std::iter::from_fn(move || Some((values.next()?, values.next()?))))
    }
}

/// Returns the values in `rest`, up to the bracket that closes their array or object.
fn values(mut rest: &str) -> impl Iterator<Item = Json<'_>> {
    std::iter::from_fn(move || {
        rest = rest.trim_start_matches([',', ':', ' ', '\t', '\r', '\n']);
        let mut stream = Deserializer::from_str(rest).into_iter::<IgnoredAny>();
        stream.next()?.ok()?;
        let (value, after) = rest.split_at_checked(stream.byte_offset())?;
        rest = after;
        Some(Json(value))
    })
}
