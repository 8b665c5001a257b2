//! Converts messages of Temporal's API to and from protobuf's canonical JSON, as the SDKs and the `temporal` CLI use it.

use std::sync::LazyLock;

use bristlecone_proto::{API_DESCRIPTORS, OWN_DESCRIPTORS};
use bytes::{Buf, Bytes};
use prost::{DecodeError, Name};
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor};

/// Built on first use, because it takes several megabytes.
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
/// `json` is not a valid `M`.
pub fn from_slice<M: Name + Default>(json: &[u8]) -> Result<M, String> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut parser = serde_json::Deserializer::from_slice(json);
    let dynamic = DynamicMessage::deserialize_with_options(descriptor_of::<M>(), &mut parser, &options);
    dynamic.map_err(|error| error.to_string())?.transcode_to().map_err(|error| error.to_string())
}

fn descriptor_of<M: Name>() -> MessageDescriptor {
    POOL.get_message_by_name(&M::full_name()).expect("only called with messages of the API")
}
