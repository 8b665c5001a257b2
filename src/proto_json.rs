//! Converts messages of Temporal's API to protobuf's canonical JSON, which the SDKs and the `temporal` CLI read.

use std::sync::LazyLock;

use bristlecone_proto::API_DESCRIPTORS;
use bytes::Bytes;
use prost::{DecodeError, Name};
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde::Serialize;

/// Built on first use, because it takes several megabytes.
static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(API_DESCRIPTORS).expect("the API's descriptors are valid"));

/// Decodes an `M`, which must be a message of Temporal's API, into a value that `serde_json` writes as canonical JSON.
///
/// # Errors
/// `encoded` is not a valid `M`.
pub fn from_encoded<M: Name>(encoded: Bytes) -> Result<impl Serialize, DecodeError> {
    let descriptor = POOL.get_message_by_name(&M::full_name()).expect("only called with messages of the API");
    DynamicMessage::decode(descriptor, encoded)
}
