//! Converts messages of Temporal's API to and from protobuf's canonical JSON, as the SDKs and the `temporal` CLI use
//! it.

use std::cell::Cell;
use std::sync::LazyLock;

use bristlecone_proto::{API_DESCRIPTORS, DecodeError, Name, OWN_DESCRIPTORS};
use bytes::{Buf, Bytes};
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor};
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// The most values in JSON that a client has sent inside opaque bytes. Two bytes of JSON can take 600 bytes of memory
/// once parsed.
const VALUES_MAX: usize = 20_000;

/// Built on first use, which takes about 50 ms. Most commands never need it, and a node builds it when it starts.
static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(API_DESCRIPTORS.chain(OWN_DESCRIPTORS)).expect("the descriptors are valid")
});

/// Returns the descriptors of Temporal's API and of our own messages.
pub fn pool() -> &'static DescriptorPool {
    &POOL
}

/// Decodes an `M`, which must be a message of [`pool`], into a value that `serde_json` writes as canonical JSON.
///
/// # Errors
/// `encoded` is not a valid `M`.
pub fn from_encoded<M: Name>(encoded: Bytes) -> Result<DynamicMessage, DecodeError> {
    DynamicMessage::decode(descriptor_of::<M>(), encoded)
}

/// Converts a message of Temporal's API to its canonical JSON.
///
/// # Errors
/// A field has no JSON form, such as a timestamp that is out of range.
pub fn to_value<M: Name>(message: &M) -> Result<serde_json::Value, String> {
    let dynamic = from_encoded::<M>(message.encode_to_vec().into()).map_err(|error| error.to_string())?;
    serde_json::to_value(dynamic).map_err(|error| error.to_string())
}

/// Parses the JSON form of a message of Temporal's API, ignoring unknown fields.
///
/// # Errors
/// `json` is not a valid `M`, or has too many values.
pub fn from_slice<M: Name + Default>(json: &[u8]) -> Result<M, String> {
    check_values([json])?;
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut parser = serde_json::Deserializer::from_slice(json);
    let dynamic = DynamicMessage::deserialize_with_options(descriptor_of::<M>(), &mut parser, &options);
    let encoded = prost::Message::encode_to_vec(&dynamic.map_err(|error| error.to_string())?);
    M::decode(encoded.as_slice()).map_err(|error| error.to_string())
}

/// Decodes a message that a client has sent in a payload, in binary or JSON form.
///
/// # Errors
/// `data` is not a valid `M`, or would take too much memory.
pub fn decode_nested<M: Name + Default>(data: &Bytes, is_json: bool) -> Result<M, String> {
    // Convert JSON to the binary form, because the check of that form also limits the depth.
    let binary = if is_json {
        from_slice::<M>(data)?.encode_to_vec().into()
    } else {
        data.clone()
    };
    crate::memory::shape::decode_nested(binary)
}

/// Parses JSON from a client.
///
/// # Errors
/// `json` is not a valid `T`, or has too many values.
pub fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    check_values([json])?;
    serde_json::from_slice(json).map_err(|error| error.to_string())
}

/// Checks that some JSON documents are cheap to parse, without allocating. Malformed documents pass, because the real
/// parser reports them.
///
/// # Errors
/// Together they have more than 20,000 values.
pub fn check_values<'a>(documents: impl IntoIterator<Item = &'a [u8]>) -> Result<(), String> {
    let count = Cell::new(0);
    for json in documents {
        drop(Counter(&count).deserialize(&mut serde_json::Deserializer::from_slice(json)));
    }
    if count.get() > VALUES_MAX {
        Err(format!("the JSON has more than {VALUES_MAX} values"))
    } else {
        Ok(())
    }
}

/// Counts the values of a JSON document.
#[derive(Clone, Copy)]
struct Counter<'a>(&'a Cell<usize>);

impl<'de> DeserializeSeed<'de> for Counter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.0.set(self.0.get() + 1);
        deserializer.deserialize_any(self)
    }
}

macro_rules! ignore {
    ($($method:ident($($scalar:ty)?)),*) => {$(
        fn $method<E>(self $(, _: $scalar)?) -> Result<(), E> {
            Ok(())
        }
    )*};
}

impl<'de> Visitor<'de> for Counter<'_> {
    type Value = ();

    ignore!(
        visit_unit(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JSON")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while fields.next_entry_seed(self, self)?.is_some() {}
        Ok(())
    }
}

fn descriptor_of<M: Name>() -> MessageDescriptor {
    POOL.get_message_by_name(&M::full_name())
        .expect("only called with messages of the API")
}
