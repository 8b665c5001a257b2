//! Generates the messages of Temporal's API from the descriptor set that the crate `temporalio-protos` compiled.

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};
use prost_build::Config;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::source_code_info::Location;
use prost_types::{FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

/// Packages of the descriptor set that this project serves or sends; the rest (the SDKs' own
/// packages, the cloud API) is left out of the generated code and of reflection.
const PACKAGES: [&str; 5] = [
    "temporal.api.",
    "google.api",
    "google.rpc",
    "google.protobuf",
    "nexusannotations.",
];
const LEFT_OUT: [&str; 1] = ["temporal.api.cloud."];
/// Fields of the workflow service's messages that Temporal has released and the crate does not have yet: the message,
/// and the field's name, JSON name, number and type.
const NEWER_FIELDS: [(&str, &str, &str, i32, Type); 1] = [(
    "DescribeTaskQueueResponse",
    "fairness_enabled",
    "fairnessEnabled",
    9,
    Type::Bool,
)];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let path = env::var("DEP_TEMPORALIO_PROTOS_DESCRIPTOR_PATH")?;
    println!("cargo::rerun-if-changed={path}");

    let raw = served_files(&fs::read(path)?)?;
    let descriptors = out.join("api_descriptors.bin");
    fs::write(&descriptors, without_comments(&raw)?)?;
    println!("cargo::metadata=descriptor_path={}", descriptors.display());

    // Payloads are never copied, and ordered maps give equal messages equal encodings.
    let mut config = Config::new();
    config
        .bytes(["."])
        .btree_map(["."])
        .enable_type_names()
        .include_file("api.rs");
    let files = FileDescriptorSet::decode(raw.as_slice())?;
    config.compile_fds(files)?;
    Ok(())
}

/// Returns the encoded files of the set that this project serves.
fn served_files(set: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    const FILE: u32 = 1;
    let mut rest = set;
    let mut kept = Vec::with_capacity(set.len());
    while !rest.is_empty() {
        let (field, _) = decode_key(&mut rest)?;
        let len = usize::try_from(decode_varint(&mut rest)?)?;
        let (file, after) = rest.split_at_checked(len).ok_or("truncated descriptor set")?;
        rest = after;
        let descriptor = FileDescriptorProto::decode(file)?;
        let package = descriptor.package();
        let served =
            PACKAGES.iter().any(|p| package.starts_with(p)) && !LEFT_OUT.iter().any(|p| package.starts_with(p));
        if field == FILE && served {
            let extended = with_newer_fields(descriptor)?;
            let file = extended.as_deref().unwrap_or(file);
            encode_key(FILE, WireType::LengthDelimited, &mut kept);
            encode_varint(file.len() as u64, &mut kept);
            kept.extend_from_slice(file);
        }
    }
    Ok(kept)
}

/// Returns the encoded file with [`NEWER_FIELDS`], or `None` if they belong to another file.
fn with_newer_fields(mut file: FileDescriptorProto) -> Result<Option<Vec<u8>>, Box<dyn Error>> {
    const MESSAGE_TYPE: i32 = 4;
    const FIELD: i32 = 2;
    if file.name() != "temporal/api/workflowservice/v1/request_response.proto" {
        return Ok(None);
    }
    for (message, name, json_name, number, kind) in NEWER_FIELDS {
        let found = file
            .message_type
            .iter_mut()
            .zip(0..)
            .find(|(candidate, _)| candidate.name() == message);
        let (message, index) = found.ok_or("no such message")?;
        if message.field.iter().any(|field| field.number() == number) {
            return Err(format!("temporalio-protos has {name} now; remove it from NEWER_FIELDS").into());
        }
        // The generator looks up the comments of every field, so give the new field an empty source location.
        let path = vec![MESSAGE_TYPE, index, FIELD, i32::try_from(message.field.len())?];
        file.source_code_info.get_or_insert_default().location.push(Location {
            path,
            ..Location::default()
        });
        message.field.push(FieldDescriptorProto {
            name: Some(name.into()),
            json_name: Some(json_name.into()),
            number: Some(number),
            label: Some(Label::Optional.into()),
            r#type: Some(kind.into()),
            ..FieldDescriptorProto::default()
        });
    }
    Ok(Some(file.encode_to_vec()))
}

/// Returns the same set without the source information of its files. That information is half of the set's bytes, which
/// reflection would keep in memory.
fn without_comments(set: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    const SOURCE_CODE_INFO: u32 = 9;
    let mut rest = set;
    let mut kept = Vec::with_capacity(set.len());
    while !rest.is_empty() {
        let (field, wire_type) = decode_key(&mut rest)?;
        let len = usize::try_from(decode_varint(&mut rest)?)?;
        let (mut file, after) = rest.split_at_checked(len).ok_or("truncated descriptor set")?;
        rest = after;
        let mut bare = Vec::with_capacity(len);
        while !file.is_empty() {
            let start = file;
            let (field, wire_type) = decode_key(&mut file)?;
            skip_field(wire_type, field, &mut file, DecodeContext::default())?;
            if field != SOURCE_CODE_INFO {
                bare.extend_from_slice(start.strip_suffix(file).ok_or("a field runs on")?);
            }
        }
        encode_key(field, wire_type, &mut kept);
        encode_varint(bare.len() as u64, &mut kept);
        kept.extend(bare);
    }
    Ok(kept)
}
