//! Converts between the JSON of Temporal's HTTP API and encoded protobuf messages.
//!
//! # Contract
//! - The JSON is protobuf's canonical form, with two extensions of Temporal's: payloads may be written as plain JSON
//!   values (*shorthand*), and a request may name enum values in camel case.
//! - The JSON text of a shorthand payload is copied, never parsed and printed again, so no number loses precision.
//! - This module follows the nesting of messages, and leaves all other values to `prost-reflect`. It builds no tree of
//!   a whole message, which could take hundreds of times the memory of its JSON.

mod decode;
mod encode;
mod parameters;
#[cfg(test)]
mod tests;
mod text;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

pub(super) use decode::decode;
pub(super) use encode::encode;
pub(super) use parameters::{append_path, append_query};

/// Full name of the message with one payload.
pub(super) const PAYLOAD: &str = "temporal.api.common.v1.Payload";
/// Full name of the message with a list of payloads.
pub(super) const PAYLOADS: &str = "temporal.api.common.v1.Payloads";
/// The member of a shorthand payload that names the message type of its protobuf JSON.
const MESSAGE_TYPE_MEMBER: &str = "_protoMessageType";
/// Payload metadata keys, and the encodings that have a shorthand.
const ENCODING: &str = "encoding";
const MESSAGE_TYPE: &str = "messageType";
const NULL: &str = "binary/null";
const PLAIN_JSON: &str = "json/plain";
const PROTOBUF_JSON: &str = "json/protobuf";

/// A variant of the JSON format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Format {
    pub is_pretty: bool,
    pub has_shorthand: bool,
}

impl Format {
    pub const DEFAULT: Self = Self {
        is_pretty: false,
        has_shorthand: true,
    };
    /// Protobuf's canonical JSON, in which every payload is spelled out.
    pub const CANONICAL: Self = Self {
        is_pretty: false,
        has_shorthand: false,
    };

    /// Returns the variant that a media type selects, unless that is the default.
    pub fn named(media_type: &str) -> Option<Self> {
        [(true, true), (false, false), (true, false)]
            .map(|(is_pretty, has_shorthand)| Self {
                is_pretty,
                has_shorthand,
            })
            .into_iter()
            .find(|format| format.media_type() == media_type)
    }

    pub fn media_type(self) -> &'static str {
        match (self.is_pretty, self.has_shorthand) {
            (false, true) => "application/json",
            (true, true) => "application/json+pretty",
            (false, false) => "application/json+no-payload-shorthand",
            (true, false) => "application/json+pretty+no-payload-shorthand",
        }
    }
}

/// Returns the type of a field, or of its elements, if that is a message whose JSON is an object of its fields.
pub(super) fn nested_type(field: &FieldDescriptor) -> Option<MessageDescriptor> {
    match field.kind() {
        Kind::Message(message) if message.package_name() != "google.protobuf" => Some(message),
        _ => None,
    }
}

fn field_named(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message
        .get_field_by_json_name(name)
        .or_else(|| message.get_field_by_name(name))
}

/// Appends a length-delimited field to an encoded message.
fn append_field(field: &FieldDescriptor, content: &[u8], out: &mut Vec<u8>) {
    prost::encoding::encode_key(field.number(), prost::encoding::WireType::LengthDelimited, out);
    prost::encoding::encode_varint(content.len() as u64, out);
    out.extend_from_slice(content);
}
