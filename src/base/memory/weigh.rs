//! Estimates the heap size of a decoded message. The encoded length is not enough: two bytes can decode to a kilobyte.

use bristlecone_proto::Name;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::schema::{Content, SCHEMA, Shape};

/// The decoder's recursion limit.
const DEPTH_MAX: usize = 100;

/// Estimates the bytes that a message takes in memory. This encodes the message, so it takes time linear in its size.
pub fn weigh<M: Name>(message: &M) -> usize {
    weigh_encoded::<M>(&message.encode_to_vec())
}

/// Estimates the bytes that an encoded message will take once decoded. This assumes that the decoded message does not
/// keep a buffer alive that is larger than `bytes`.
pub fn weigh_encoded<M: Name>(bytes: &[u8]) -> usize {
    let shape = SCHEMA.named(M::PACKAGE, M::NAME).unwrap_or(&SCHEMA.opaque);
    size_of::<M>() + bytes.len() + containers(shape, bytes, 0)
}

/// Returns the overhead of vectors, maps and boxes beyond their encoded content. Stops at malformed bytes.
fn containers(shape: &Shape, mut rest: &[u8], depth: usize) -> usize {
    let mut bytes = 0;
    let mut previous = 0;
    while !rest.is_empty()
        && let Some((number, content)) = next_field(&mut rest)
    {
        let Some(field) = shape.field(number) else { continue };
        bytes += if number == previous {
            field.next_bytes
        } else {
            field.first_bytes
        };
        previous = number;
        bytes += match (field.content, content) {
            (Content::Message(inner), Some(content)) if depth < DEPTH_MAX => {
                containers(SCHEMA.shape(inner), content, depth + 1)
            }
            (Content::Number, Some(packed)) => packed.len() * size_of::<u64>(),
            _ => 0,
        };
    }
    bytes
}

/// Consumes one field. Returns its number and, if it is length-delimited, its content; `None` if it is malformed.
pub fn next_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (number, wire_type) = decode_key(rest).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, rest, DecodeContext::default()).ok()?;
        return Some((number, None));
    }
    let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
    let (content, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some((number, Some(content)))
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::Message;
    use bristlecone_proto::record::Visibility;
    use bristlecone_proto::temporal::api::common::v1::{Memo, Payload, Payloads};

    use super::*;

    #[test]
    fn counts_the_overhead_of_empty_elements() {
        let many = Payloads {
            payloads: vec![Payload::default(); 10_000],
        };
        assert!(weigh(&many) >= 10_000 * size_of::<Payload>());
        let fields = (0..1_000).map(|key| (key.to_string(), Payload::default())).collect();
        let own_type = Visibility {
            memo: Some(Memo { fields }),
            ..Visibility::default()
        };
        assert!(weigh(&own_type) >= 1_000 * size_of::<(String, Payload)>());
    }

    #[test]
    fn payload_data_weighs_its_length_whatever_it_contains() {
        let data = Payloads {
            payloads: vec![Payload::default(); 100_000],
        }
        .encode_to_vec();
        let length = data.len();
        assert!((length..length + 1_000).contains(&weigh(&Payload {
            data: data.into(),
            ..Payload::default()
        })));
    }
}
