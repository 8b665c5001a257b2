//! Lists the fields of a request for its audit record. They come from the request's descriptor, so a new option is
//! recorded without further work.
//!
//! # Contract
//! - A field is named by its path, such as `source.tls`. A list or a map is one value, in JSON.
//! - Numbers and flags are listed even if they are zero or false, because the encoding does not tell that from unset.
//! - [`Treatment::of`] alone decides what is shown of a field. Of secrets, payloads, failures and other bytes, a record
//!   only says that they were set. A test compares all decisions with `audited_fields/fields.txt`, so that each new
//!   field is reviewed.
//! - Each value has a limit of its own, so padding one field cannot hide another. Lists and queries share a larger
//!   limit, because any part of them can select something to act on.
//!
//! The request is read in its encoded form, because a `DynamicMessage` can be a hundred times larger.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bristlecone_base::memory::{self, next_field};
use bristlecone_base::proto_json;
use bristlecone_engine::metadata::authority::RELEASE_KEY;
use bristlecone_machine::retention;
use bristlecone_objects::BlobUri;
use prost::Message;
use prost::encoding::{decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;

use super::Result;
use crate::auth::{ID_BYTES_MAX, TargetIds, bounded, escaped_len};

/// The most bytes of one request's lists and queries together. The largest batch job with ordinary ids needs half.
const WHOLE_BYTES_MAX: usize = 2 << 20;
/// Stands for a value that must not be recorded.
const WITHHELD: &str = "(withheld)";
/// The last element of a list that was cut.
const CUT: &str = "…";

/// The messages that hold an application's data, or copies of stored state.
const DATA_MESSAGES: [&str; 16] = [
    "bristlecone.entity.v1.ImportSchedule",
    "bristlecone.entity.v1.RunState",
    "bristlecone.migration.v1.Migration",
    "google.protobuf.Any",
    "temporal.api.common.v1.Header",
    "temporal.api.common.v1.Memo",
    "temporal.api.common.v1.Payload",
    "temporal.api.common.v1.Payloads",
    "temporal.api.common.v1.SearchAttributes",
    "temporal.api.failure.v1.Failure",
    "temporal.api.history.v1.History",
    "temporal.api.history.v1.HistoryEvent",
    "temporal.api.nexus.v1.Failure",
    "temporal.api.protocol.v1.Message",
    "temporal.api.query.v1.WorkflowQueryResult",
    "temporal.api.sdk.v1.UserMetadata",
];
/// Text is withheld if its field's name contains one of these.
const SECRET_WORDS: [&str; 7] = [
    "api_key",
    "credential",
    "description",
    "password",
    "private",
    "secret",
    "token",
];

/// A request of any type.
pub trait Request: Sync {
    /// Returns the full name of its message type.
    fn type_name(&self) -> String;

    /// Returns the length of its encoding.
    fn encoded_bytes(&self) -> usize;

    /// Returns its encoding, in which only the elements of a list or a map repeat a field's number.
    fn encoded(&self) -> Vec<u8>;
}

/// What a record shows of a field, or of each element of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Treatment {
    /// Its value, or the fields of its message. Text that turns out to be a URI is treated as a `Location`.
    Shown,
    /// An id, exactly as given, so that a search of the log finds it.
    Id,
    /// A query, in full.
    Query,
    /// A URI or an address, without credentials.
    Location,
    /// The keys of a map from text to text. Its values can be anything, such as HTTP headers.
    Keys,
    /// Only that it was set.
    Withheld,
}

/// One occurrence of a field.
#[derive(Clone, Copy)]
enum Encoded<'a> {
    /// The bytes of a number, in the encoding of its type.
    Number(&'a [u8]),
    /// Text, bytes, a message or a packed list of numbers.
    Content(&'a [u8]),
}

/// A value as the record shows it.
enum Shown {
    Text(String),
    /// A number, a flag, an empty message, a list or a map.
    Json(String),
}

/// Reads one request.
struct Reader {
    /// What is left of [`WHOLE_BYTES_MAX`].
    whole_bytes_left: usize,
}

/// Returns the fields to record of `request`, by path.
///
/// # Errors
/// `RESOURCE_EXHAUSTED` if the call has no memory for a copy of its request.
pub(crate) fn of(request: &dyn Request) -> Result<TargetIds> {
    // The request of an RPC without a handler has no descriptor, and no effect.
    let Some(descriptor) = proto_json::pool().get_message_by_name(&request.type_name()) else {
        return Ok(TargetIds::new());
    };
    let _copy = memory::scratch(request.encoded_bytes())?;

    let mut reader = Reader {
        whole_bytes_left: WHOLE_BYTES_MAX,
    };
    let mut fields = Vec::new();
    reader.message(&descriptor, &request.encoded(), "", &mut fields);

    let texts = fields.into_iter().map(|(path, field)| (path.into(), field.into_text()));
    Ok(texts.collect())
}

impl<M: bristlecone_proto::Name> Request for M {
    fn type_name(&self) -> String {
        M::full_name()
    }

    fn encoded_bytes(&self) -> usize {
        bristlecone_proto::Message::encoded_len(self)
    }

    fn encoded(&self) -> Vec<u8> {
        bristlecone_proto::Message::encode_to_vec(self)
    }
}

impl<'a> Encoded<'a> {
    fn bytes(self) -> &'a [u8] {
        let (Self::Number(bytes) | Self::Content(bytes)) = self;
        bytes
    }
}

impl Shown {
    fn into_text(self) -> String {
        let (Self::Text(text) | Self::Json(text)) = self;
        text
    }

    fn into_json(self) -> String {
        match self {
            Self::Text(text) => Value::String(text).to_string(),
            Self::Json(json) => json,
        }
    }

    fn withheld() -> Self {
        Self::Text(WITHHELD.to_owned())
    }
}

impl Treatment {
    fn of(field: &FieldDescriptor) -> Self {
        match field.kind() {
            Kind::Bytes => Self::Withheld,
            Kind::String => Self::of_text(field),
            Kind::Message(entry) if field.is_map() => {
                let value = entry.map_entry_value_field();
                match value.kind() {
                    Kind::String => Self::Keys,
                    _ => Self::of(&value),
                }
            }
            Kind::Message(message) if DATA_MESSAGES.contains(&message.full_name()) => Self::Withheld,
            _ => Self::Shown,
        }
    }

    fn of_text(field: &FieldDescriptor) -> Self {
        let name = field.name();
        let is_credential = match field.parent_message().full_name() {
            // This message exists to hold credentials, so its text is secret unless it is known not to be.
            "bristlecone.record.v1.TemporalEndpoint" => !matches!(name, "address" | "tls_server_name"),
            // A webhook often has its secret in the path of its URL.
            "temporal.api.common.v1.Callback.Nexus" => true,
            _ => false,
        };
        if is_credential || SECRET_WORDS.iter().any(|word| name.contains(word)) {
            return Self::Withheld;
        }

        match name.rsplit('_').next() {
            Some("id") => Self::Id,
            Some("query") => Self::Query,
            Some("address" | "destination" | "forget" | "seed" | "uri" | "url") => Self::Location,
            _ => Self::Shown,
        }
    }
}

impl Reader {
    /// Adds the fields of a message to `fields`. `prefix` is the path to the message, with a final dot.
    fn message(&mut self, message: &MessageDescriptor, bytes: &[u8], prefix: &str, fields: &mut Vec<(String, Shown)>) {
        let encoded_fields = split_fields(bytes);
        for field in message.fields() {
            let encoded = encoded_fields.get(&field.number()).copied().unwrap_or_default();
            let mut occurrences = occurrences(encoded).peekable();
            let path = || format!("{prefix}{}", field.name());
            let Some(&first) = occurrences.peek() else {
                fields.extend(zero(&field).map(|zero| (path(), zero)));
                continue;
            };

            let treatment = Treatment::of(&field);
            match (field.kind(), first) {
                _ if treatment == Treatment::Withheld => fields.push((path(), Shown::withheld())),
                (Kind::Message(entry), _) if field.is_map() => {
                    fields.push((path(), self.map(&entry, treatment, occurrences)));
                }
                (kind, _) if field.is_list() => fields.push((path(), self.list(&kind, treatment, occurrences))),
                (Kind::Message(inner), Encoded::Content(content)) if time(&inner, content).is_none() => {
                    let count = fields.len();
                    self.message(&inner, content, &format!("{}.", path()), fields);
                    if fields.len() == count {
                        fields.push((path(), Shown::Json("{}".to_owned())));
                    }
                }
                (kind, _) => fields.push((path(), self.value(&kind, treatment, first))),
            }
        }
    }

    fn list<'a>(&mut self, kind: &Kind, treatment: Treatment, occurrences: impl Iterator<Item = Encoded<'a>>) -> Shown {
        let elements = occurrences.flat_map(|encoded| unpacked(kind, encoded));
        let json = self.join(elements, &format!("\"{CUT}\""), |reader, element| {
            reader.value(kind, treatment, element).into_json()
        });
        Shown::Json(format!("[{json}]"))
    }

    fn map<'a>(
        &mut self,
        entry: &MessageDescriptor,
        treatment: Treatment,
        entries: impl Iterator<Item = Encoded<'a>>,
    ) -> Shown {
        let json = self.join(entries, &format!("\"{CUT}\":null"), |reader, encoded| {
            let encoded_fields = split_fields(encoded.bytes());
            let mut read = |field: FieldDescriptor, treatment| {
                // An entry omits a key or a value that is zero or empty.
                let encoded = encoded_fields.get(&field.number()).copied().unwrap_or_default();
                let value = occurrences(encoded).next().unwrap_or(Encoded::Content(&[]));
                reader.value(&field.kind(), treatment, value)
            };

            let key = read(entry.map_entry_key_field(), Treatment::Id).into_text();
            let value = if treatment == Treatment::Keys && !is_setting(&key) {
                Shown::withheld()
            } else {
                read(entry.map_entry_value_field(), Treatment::Shown)
            };
            format!("{}:{}", Value::String(key), value.into_json())
        });
        Shown::Json(format!("{{{json}}}"))
    }

    /// Joins the JSON of `items` with commas. If the limit is reached, `cut` replaces the remaining items.
    fn join<T>(&mut self, items: impl Iterator<Item = T>, cut: &str, show: impl Fn(&mut Self, T) -> String) -> String {
        let mut joined = String::new();
        for item in items {
            if !joined.is_empty() {
                joined.push(',');
            }
            let bytes_left = self.whole_bytes_left;
            if bytes_left == 0 {
                joined.push_str(cut);
                break;
            }

            // A list inside the item has counted its own bytes, which must not count twice.
            let json = show(self, item);
            self.whole_bytes_left = bytes_left.saturating_sub(escaped_len(&json) + 1);
            joined.push_str(&json);
        }
        joined
    }

    fn value(&mut self, kind: &Kind, treatment: Treatment, encoded: Encoded<'_>) -> Shown {
        let bytes = encoded.bytes();
        match kind {
            Kind::String => Shown::Text(self.text(treatment, &String::from_utf8_lossy(bytes))),
            Kind::Message(message) => time(message, bytes).map_or_else(|| self.object(message, bytes), Shown::Text),
            _ => number(kind, bytes),
        }
    }

    /// Shows a message that is an element of a list or a map.
    fn object(&mut self, message: &MessageDescriptor, bytes: &[u8]) -> Shown {
        let mut fields = Vec::new();
        self.message(message, bytes, "", &mut fields);
        let members: Vec<String> = fields
            .into_iter()
            .map(|(path, field)| format!("\"{path}\":{}", field.into_json()))
            .collect();
        Shown::Json(format!("{{{}}}", members.join(",")))
    }

    fn text(&mut self, treatment: Treatment, text: &str) -> String {
        let printable = |text: &str| bounded(text, ID_BYTES_MAX).replace(char::is_control, "?");
        match treatment {
            Treatment::Query => self.query(text),
            Treatment::Location => printable(&without_credentials(text)),
            Treatment::Shown if text.contains("://") && !text.contains(' ') => printable(&without_credentials(text)),
            Treatment::Shown | Treatment::Id => printable(text),
            Treatment::Keys | Treatment::Withheld => WITHHELD.to_owned(),
        }
    }

    fn query(&mut self, query: &str) -> String {
        let mut shown = String::new();
        for character in query.chars() {
            let bytes = escaped_len(character.encode_utf8(&mut [0; 4]));
            let Some(bytes_left) = self.whole_bytes_left.checked_sub(bytes) else {
                shown.push_str(CUT);
                break;
            };
            self.whole_bytes_left = bytes_left;
            shown.push(character);
        }
        shown
    }
}

/// Returns the encoding of each field of a message, by number. The elements of a list follow each other.
fn split_fields(message: &[u8]) -> BTreeMap<u32, &[u8]> {
    let mut fields = BTreeMap::new();
    let mut rest = message;
    while let Some((number, _)) = next_field(&mut &*rest) {
        let start = rest;
        let mut after = rest;
        while next_field(&mut after).is_some_and(|(next, _)| next == number) {
            rest = after;
        }
        fields.insert(number, consumed(start, rest));
    }
    fields
}

/// Returns the occurrences in the encoding of one field.
fn occurrences(mut field: &[u8]) -> impl Iterator<Item = Encoded<'_>> {
    std::iter::from_fn(move || {
        let mut after_key = field;
        decode_key(&mut after_key).ok()?;
        let (_, content) = next_field(&mut field)?;
        Some(content.map_or_else(|| Encoded::Number(consumed(after_key, field)), Encoded::Content))
    })
}

/// Returns the part of `bytes` before `rest`, which is their end.
fn consumed<'a>(bytes: &'a [u8], rest: &[u8]) -> &'a [u8] {
    bytes.get(..bytes.len() - rest.len()).unwrap_or_default()
}

/// Returns the elements in one occurrence of a list: several if they are packed numbers, and otherwise one.
fn unpacked<'a>(kind: &Kind, encoded: Encoded<'a>) -> impl Iterator<Item = Encoded<'a>> {
    let (single, mut packed) = match (kind, encoded) {
        (Kind::String | Kind::Bytes | Kind::Message(_), _) | (_, Encoded::Number(_)) => (Some(encoded), &[][..]),
        (_, Encoded::Content(packed)) => (None, packed),
    };
    let fixed_bytes = match kind {
        Kind::Double | Kind::Fixed64 | Kind::Sfixed64 => Some(8),
        Kind::Float | Kind::Fixed32 | Kind::Sfixed32 => Some(4),
        _ => None,
    };
    let numbers = std::iter::from_fn(move || {
        let length = match fixed_bytes {
            Some(length) => length,
            // The last byte of a varint has no high bit.
            None => packed.iter().position(u8::is_ascii)? + 1,
        };
        packed.split_off(..length).map(Encoded::Number)
    });
    single.into_iter().chain(numbers)
}

/// Shows a number, a flag or an enum. Empty `bytes` stand for zero.
fn number(kind: &Kind, bytes: &[u8]) -> Shown {
    let varint = decode_varint(&mut &*bytes).unwrap_or(0);
    let four = bytes.try_into().unwrap_or([0; 4]);
    let eight = bytes.try_into().unwrap_or([0; 8]);
    let json = match kind {
        Kind::Enum(values) => match values.get_value(varint as i32) {
            Some(value) => return Shown::Text(value.name().to_owned()),
            None => Value::from(varint as i32),
        },
        Kind::Bool => Value::from(varint != 0),
        Kind::Int32 | Kind::Int64 => Value::from(varint.cast_signed()),
        Kind::Uint32 | Kind::Uint64 => Value::from(varint),
        Kind::Sint32 | Kind::Sint64 => Value::from((varint >> 1).cast_signed() ^ -(varint & 1).cast_signed()),
        Kind::Fixed32 => Value::from(u32::from_le_bytes(four)),
        Kind::Sfixed32 => Value::from(i32::from_le_bytes(four)),
        Kind::Fixed64 => Value::from(u64::from_le_bytes(eight)),
        Kind::Sfixed64 => Value::from(i64::from_le_bytes(eight)),
        Kind::Float => Value::from(f32::from_le_bytes(four)),
        Kind::Double => Value::from(f64::from_le_bytes(eight)),
        Kind::String | Kind::Bytes | Kind::Message(_) => return Shown::withheld(),
    };
    Shown::Json(json.to_string())
}

/// Shows a field that is missing from the encoding, if the caller may have set it to zero.
fn zero(field: &FieldDescriptor) -> Option<Shown> {
    if field.supports_presence() || field.is_list() {
        return None;
    }
    match field.kind() {
        Kind::String | Kind::Bytes | Kind::Message(_) => None,
        Kind::Enum(values) if values.default_value().name().ends_with("_UNSPECIFIED") => None,
        kind => Some(number(&kind, &[])),
    }
}

/// Shows a duration or a timestamp. Returns `None` for any other message, and for an invalid timestamp.
fn time(message: &MessageDescriptor, bytes: &[u8]) -> Option<String> {
    match message.full_name() {
        "google.protobuf.Duration" => {
            let mut duration = prost_types::Duration::decode(bytes).ok()?;
            // Formatting overflows for the most negative values.
            duration.seconds = duration.seconds.max(i64::MIN / 2);
            Some(duration.to_string())
        }
        "google.protobuf.Timestamp" => {
            let time = prost_types::Timestamp::decode(bytes).ok()?;
            Some(jiff::Timestamp::new(time.seconds, time.nanos).ok()?.to_string())
        }
        _ => None,
    }
}

/// Returns whether a key of a namespace's data is one of our settings.
fn is_setting(key: &str) -> bool {
    key == RELEASE_KEY || retention::outcome_of(key).is_some()
}

/// Returns a URI or an address without its user, password, query and fragment. Refused calls are recorded too, so it
/// may be malformed.
fn without_credentials(location: &str) -> String {
    // The URI of an object store cannot hold a secret, and its query selects the server.
    if BlobUri::from_uri(location).is_ok() {
        return location.to_owned();
    }

    let (scheme, rest) = match location.split_once("://") {
        Some((scheme, rest)) if scheme.chars().all(char::is_alphanumeric) => (format!("{scheme}://"), rest),
        _ => (String::new(), location),
    };
    let (before_query, query) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
    // A password with a question mark cannot be told from a query with an at sign.
    if query.contains('@') {
        return format!("{scheme}{WITHHELD}");
    }
    let host_and_path = before_query.rsplit('@').next().unwrap_or(before_query);
    format!("{scheme}{host_and_path}")
}
