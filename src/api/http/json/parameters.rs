//! Sets the fields of an encoded request from its path and query parameters, as grpc-gateway does.
//!
//! Fields are appended to the encoding, in which a later value replaces an earlier one.

use std::collections::BTreeMap;
use std::num::{IntErrorKind, ParseIntError};
use std::str::FromStr;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::decode::append_leaf;
use super::{append_field, field_named, nested_type};

/// Maximum number of names in a parameter such as `execution.runId`.
const PATH_LENGTH_MAX: usize = 16;

type Result<T> = std::result::Result<T, String>;

/// Sets the string field that a route's path names, such as `execution.workflow_id`.
///
/// # Errors
/// The name is not a path through singular messages.
pub(in crate::http) fn append_path(
    message: &MessageDescriptor,
    name: &str,
    value: &str,
    out: &mut Vec<u8>,
) -> Result<()> {
    let Some((parents, field)) = resolve(message, name)? else {
        return Ok(());
    };
    let mut encoded = Vec::new();
    append_field(&field, value.as_bytes(), &mut encoded);
    out.extend(wrap(&parents, encoded));
    Ok(())
}

/// Sets the fields that a query string names. Returns the names that are not fields, which Temporal ignores.
///
/// # Errors
/// A value does not match the type of its field. The message is for the client.
pub(in crate::http) fn append_query(
    message: &MessageDescriptor,
    query: &[u8],
    out: &mut Vec<u8>,
) -> Result<Vec<String>> {
    let mut unknown = Vec::new();
    let mut parameters: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(query) {
        parameters.entry(name).or_default().push(value.into_owned());
    }
    for (name, values) in parameters {
        let Some((parents, field)) = resolve(message, &name)? else {
            unknown.push(name.into_owned());
            continue;
        };
        if values.len() > 1 && !field.is_list() {
            return Err(format!(
                "too many values for field {:?}: {}",
                field.name(),
                values.join(", ")
            ));
        }
        let mut encoded = Vec::new();
        for value in &values {
            to_json(&field, value)
                .and_then(|json| append_leaf(&field, &json, &mut encoded))
                .map_err(|reason| {
                    format!(
                        "parsing {} {:?}: {reason}",
                        if field.is_list() { "list" } else { "field" },
                        field.name()
                    )
                })?;
        }
        out.extend(wrap(&parents, encoded));
    }
    Ok(unknown)
}

/// Returns the field with a dotted name, after the fields that lead to it, or `None` if there is no such field.
fn resolve(message: &MessageDescriptor, path: &str) -> Result<Option<(Vec<FieldDescriptor>, FieldDescriptor)>> {
    let mut message = message.clone();
    let mut parents = Vec::new();
    let mut rest = path;
    while let Some((name, after)) = rest.split_once('.') {
        let Some(field) = field_named(&message, name) else {
            return Ok(None);
        };
        let is_singular = !field.is_list() && !field.is_map() && parents.len() < PATH_LENGTH_MAX;
        let nested = if is_singular {
            field.kind().as_message().cloned()
        } else {
            None
        };
        message = nested.ok_or_else(|| format!("invalid path: {name:?} is not a message"))?;
        parents.push(field);
        rest = after;
    }
    Ok(field_named(&message, rest).map(|field| (parents, field)))
}

fn wrap(parents: &[FieldDescriptor], encoded: Vec<u8>) -> Vec<u8> {
    parents.iter().rev().fold(encoded, |inner, parent| {
        let mut outer = Vec::new();
        append_field(parent, &inner, &mut outer);
        outer
    })
}

/// Converts the text of a parameter to the JSON value of its field.
fn to_json(field: &FieldDescriptor, text: &str) -> Result<String> {
    if let Some(message) = nested_type(field) {
        return Err(format!("unsupported message type: {:?}", message.full_name()));
    }
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    match field.kind() {
        Kind::Bool => match text {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok("true".into()),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok("false".into()),
            _ => Err(format!("strconv.ParseBool: parsing {text:?}: invalid syntax")),
        },
        Kind::Enum(values) => {
            let value = values
                .get_value_by_name(text)
                .or_else(|| values.get_value(text.parse().ok()?));
            value
                .map(|value| value.number().to_string())
                .ok_or_else(|| format!("{text:?} is not a valid value"))
        }
        Kind::Int32 => integer::<i32>(text),
        Kind::Int64 => integer::<i64>(text),
        // A page token that the client did not escape arrives with spaces in place of its plus signs.
        Kind::Bytes => Ok(quoted(&text.replace(' ', "+"))),
        _ => Ok(quoted(text)),
    }
}

fn integer<N: FromStr<Err = ParseIntError> + ToString>(text: &str) -> Result<String> {
    text.parse::<N>().map(|number| number.to_string()).map_err(|error| {
        let is_overflow = matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow);
        let reason = if is_overflow {
            "value out of range"
        } else {
            "invalid syntax"
        };
        format!("strconv.ParseInt: parsing {text:?}: {reason}")
    })
}
