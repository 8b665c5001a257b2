//! A compact tree representation of requests, which stays small even when the encoding is huge.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::FieldDescriptor;

/// Repetition stops at this encoded size, just under the server's request limit.
const ENCODED_BYTES_MAX: usize = (4 << 20) - (64 << 10);

/// The values of placeholders: the ids and tokens of the current fixture.
pub type Names = BTreeMap<&'static str, Bytes>;

/// The fields of a message that are set.
#[derive(Clone, Default)]
pub struct Fields(pub Vec<(FieldDescriptor, Value)>);

#[derive(Clone)]
pub enum Value {
    Varint(u64),
    Fixed32(u32),
    Fixed64(u64),
    /// A text or byte string, and its repeat count.
    Text(&'static [u8], usize),
    /// One of the [`Names`].
    Named(&'static str),
    /// A UUID that differs each time it is encoded.
    Unique,
    Message(Fields),
    /// An element of a repeated field, and the number of copies.
    Repeated(Box<Value>, usize),
    /// A message that contains itself in this field, and the nesting depth.
    Nested(Fields, usize),
}

impl Fields {
    pub fn encode(&self, names: &Names) -> Vec<u8> {
        let mut out = Vec::new();
        for (field, value) in &self.0 {
            value.encode(field.number(), names, &mut out);
        }
        out
    }

    /// Returns whether the request is small enough to keep for further mutation.
    pub fn is_small(&self) -> bool {
        self.encode(&Names::new()).len() < 64 << 10
    }
}

impl Value {
    fn encode(&self, number: u32, names: &Names, out: &mut Vec<u8>) {
        match self {
            Self::Varint(value) => {
                encode_key(number, WireType::Varint, out);
                encode_varint(*value, out);
            }
            Self::Fixed32(value) => {
                encode_key(number, WireType::ThirtyTwoBit, out);
                out.extend(value.to_le_bytes());
            }
            Self::Fixed64(value) => {
                encode_key(number, WireType::SixtyFourBit, out);
                out.extend(value.to_le_bytes());
            }
            Self::Text(text, times) => delimited(number, &text.repeat(*times), out),
            Self::Named(name) => delimited(number, &names.get(name).cloned().unwrap_or_default(), out),
            Self::Unique => delimited(
                number,
                uuid::Uuid::from_u128(rand::random()).to_string().as_bytes(),
                out,
            ),
            Self::Message(fields) => delimited(number, &fields.encode(names), out),
            Self::Repeated(element, count) => {
                for _ in 0..*count {
                    let before = out.len();
                    element.encode(number, names, out);
                    if out.len() > ENCODED_BYTES_MAX {
                        return out.truncate(before);
                    }
                }
            }
            Self::Nested(fields, depth) => {
                let mut inner = Vec::new();
                for _ in 0..*depth {
                    let level = [fields.encode(names), std::mem::take(&mut inner)].concat();
                    delimited(number, &level, &mut inner);
                }
                out.extend(inner);
            }
        }
    }
}

fn delimited(number: u32, content: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(content.len() as u64, out);
    out.extend_from_slice(content);
}

impl fmt::Debug for Fields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        self.0
            .iter()
            .try_for_each(|(field, value)| write!(f, " {}: {value:?}", field.name()))?;
        f.write_str(" }")
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Varint(value) => write!(f, "{}", value.cast_signed()),
            Self::Fixed32(value) => write!(f, "{value:#x}"),
            Self::Fixed64(value) => write!(f, "{value:#x}"),
            Self::Text(text, 1) => write!(f, "\"{}\"", text.escape_ascii()),
            Self::Text(text, times) => write!(f, "\"{}\" * {times}", text.escape_ascii()),
            Self::Named(name) => write!(f, "<{name}>"),
            Self::Unique => f.write_str("<unique>"),
            Self::Message(fields) => fields.fmt(f),
            Self::Repeated(element, count) => write!(f, "[{element:?}; {count}]"),
            Self::Nested(fields, depth) => write!(f, "{fields:?} nested {depth} deep"),
        }
    }
}
