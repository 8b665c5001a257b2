//! Converts between a payload and an HTTP body with its `Content-*` headers.
//!
//! Common encodings map to ordinary media types, so that handlers and callers need no Temporal SDK. Any other payload
//! is sent whole, as `application/x-temporal-payload`. Any other content becomes a payload with the encoding
//! `unknown/nexus-content`, whose metadata holds the headers.

use std::collections::BTreeMap;

use bristlecone_base::memory::shape::decode_nested;
use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::common::v1::Payload;
use bytes::Bytes;
use http::HeaderMap;
use mime::Mime;

use super::Malformed;
use super::header::{self, CONTENT_PREFIX};

const WHOLE_PAYLOAD: &str = "application/x-temporal-payload";
const ENCODING: &str = "encoding";
const MESSAGE_TYPE: &str = "messageType";
const UNKNOWN_CONTENT: &str = "unknown/nexus-content";

/// Returns the payload that stands for an absent value.
pub fn null() -> Payload {
    encoded_as("binary/null", Bytes::new())
}

/// Creates a payload whose only metadata is its encoding.
pub fn encoded_as(encoding: &'static str, data: Bytes) -> Payload {
    let metadata = [(ENCODING.to_owned(), Bytes::from_static(encoding.as_bytes()))].into();
    Payload {
        metadata,
        data,
        ..Payload::default()
    }
}

/// Encodes a message that the server itself sends to an SDK. The metadata entry `__temporal_system_payload` tells the
/// SDK to apply the user's codec to the payloads inside the message, and not to the message.
pub fn system_message(message: &impl Message, full_name: &str) -> Payload {
    let mut payload = encoded_as("binary/protobuf", message.encode_to_vec().into());
    payload
        .metadata
        .insert(MESSAGE_TYPE.into(), full_name.to_owned().into());
    payload
        .metadata
        .insert("__temporal_system_payload".into(), Bytes::from_static(b"true"));
    payload
}

/// Decodes the content of a request or response.
///
/// # Errors
/// The content is declared as a whole payload, but is not one.
pub fn from_content(headers: &HeaderMap, body: Bytes) -> Result<Payload, Malformed> {
    let mut content = header::with_prefix(headers, CONTENT_PREFIX);
    // `Content-Encoding` and `Content-Length` describe the transfer and not the value, so ignore them.
    content.remove("encoding");
    content.remove("length");
    if content.is_empty() && body.is_empty() {
        return Ok(null());
    }

    let media_type = if content.len() == 1 {
        content.get("type").and_then(|text| text.parse::<Mime>().ok())
    } else {
        None
    };
    if media_type
        .as_ref()
        .is_some_and(|media_type| media_type.essence_str() == WHOLE_PAYLOAD)
    {
        return decode_nested(body).map_err(|error| Malformed(format!("invalid payload: {error}")));
    }
    if let Some(payload) = media_type.and_then(|media_type| of_media_type(&media_type, &body)) {
        return Ok(payload);
    }
    let mut payload = encoded_as(UNKNOWN_CONTENT, body);
    payload
        .metadata
        .extend(content.into_iter().map(|(name, value)| (name, Bytes::from(value))));
    Ok(payload)
}

/// Sets the content headers of a payload, and returns the body. An absent payload has neither.
///
/// # Errors
/// The payload holds unknown content whose metadata is not valid in headers.
pub fn to_content(payload: Option<&Payload>, headers: &mut HeaderMap) -> Result<Bytes, Malformed> {
    let Some(payload) = payload else {
        return Ok(Bytes::new());
    };
    match content_headers(payload) {
        Some(content) => header::set_all(headers, CONTENT_PREFIX, &content).map(|()| payload.data.clone()),
        None => header::set(headers, "content-type", WHOLE_PAYLOAD).map(|()| payload.encode_to_vec().into()),
    }
}

fn of_media_type(media_type: &Mime, body: &Bytes) -> Option<Payload> {
    let parameter = |name: &str| media_type.get_param(name).map(|value| value.as_str());
    let protobuf = |encoding| {
        let message_type = parameter("message-type").filter(|name| !name.is_empty())?;
        let mut payload = encoded_as(encoding, body.clone());
        payload
            .metadata
            .insert(MESSAGE_TYPE.into(), Bytes::copy_from_slice(message_type.as_bytes()));
        Some(payload)
    };
    match (media_type.essence_str(), media_type.params().count()) {
        ("application/json", 0) => Some(encoded_as("json/plain", body.clone())),
        ("application/json", 2) if parameter("format") == Some("protobuf") => protobuf("json/protobuf"),
        ("application/x-protobuf", 1) => protobuf("binary/protobuf"),
        ("application/octet-stream", 0) => Some(encoded_as("binary/plain", body.clone())),
        _ => None,
    }
}

/// Returns the content headers without their prefix, or `None` if headers cannot describe the payload without loss.
fn content_headers(payload: &Payload) -> Option<BTreeMap<String, String>> {
    if !payload.external_payloads.is_empty() {
        return None;
    }
    let metadata = &payload.metadata;
    let entry = |key: &str| std::str::from_utf8(metadata.get(key)?).ok();
    let is_plain =
        |name: &&str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_graphic() && !b"\"\\".contains(&b));
    let message_type = || entry(MESSAGE_TYPE).filter(is_plain);
    let content_type = match (entry(ENCODING)?, metadata.len()) {
        (UNKNOWN_CONTENT, _) => {
            let names = metadata.keys().filter(|name| *name != ENCODING);
            return names
                .map(|name| Some((name.clone(), entry(name)?.to_owned())))
                .collect();
        }
        ("binary/null", 1) => return Some(BTreeMap::new()),
        ("binary/plain", 1) => "application/octet-stream".to_owned(),
        ("json/plain", 1) => "application/json".to_owned(),
        ("json/protobuf", 2) => format!(
            "application/json; format=protobuf; message-type=\"{}\"",
            message_type()?
        ),
        ("binary/protobuf", 2) => format!("application/x-protobuf; message-type=\"{}\"", message_type()?),
        _ => return None,
    };
    Some([("type".to_owned(), content_type)].into())
}
