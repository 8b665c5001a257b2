//! Lists the fields and enum values of all stored and peer messages, and the layouts of keys.

use std::fs;
use std::path::Path;

use bristlecone_proto::{API_DESCRIPTORS, Message, OWN_DESCRIPTORS};
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use regex::Regex;
use xxhash_rust::xxh3::xxh3_64;

use super::{API_DIGEST, Items, root};

pub(super) fn items() -> Items {
    // The admin service is neither stored nor used between nodes.
    let mut items = described(OWN_DESCRIPTORS, |package| !package.starts_with("bristlecone.admin."));
    // Rows and peer calls embed the API's messages, so a newer API is a format change.
    let api = described(API_DESCRIPTORS, |package| package.starts_with("temporal.api."));
    let api: String = api.iter().map(|(name, text)| format!("{name} = {text}\n")).collect();
    items.insert(API_DIGEST.to_string(), format!("{:016x}", xxh3_64(api.as_bytes())));
    for dir in ["raft/src", "src"] {
        add_derived_messages(&root().join(dir), &mut items);
    }
    add_key_layouts(&mut items);
    items
}

/// Lists the messages and enums in the selected packages of an encoded `FileDescriptorSet`.
fn described(descriptors: &[u8], is_selected: impl Fn(&str) -> bool) -> Items {
    let mut items = Items::new();
    let files = FileDescriptorSet::decode(descriptors)
        .expect("the build wrote them")
        .file;
    for file in files.iter().filter(|file| is_selected(file.package())) {
        add_scope(file.package(), &file.message_type, &file.enum_type, &mut items);
    }
    items
}

fn add_scope(scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto], items: &mut Items) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        for field in &message.field {
            items.insert(format!("{name} #{:03}", field.number()), definition(message, field));
        }
        add_scope(&name, &message.nested_type, &message.enum_type, items);
    }
    for enumeration in enums {
        for value in &enumeration.value {
            items.insert(
                format!("{scope}.{} #{:03}", enumeration.name(), value.number()),
                value.name().to_string(),
            );
        }
    }
}

fn definition(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let label = match field
        .oneof_index
        .and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?))
    {
        _ if field.proto3_optional() => "optional ".to_string(),
        Some(oneof) => format!("oneof {}: ", oneof.name()),
        None if field.label() == Label::Repeated => "repeated ".to_string(),
        None => String::new(),
    };
    let kind = match field.type_name().strip_prefix('.') {
        Some(name) => name.to_string(),
        None => format!("{:?}", field.r#type()).to_lowercase(),
    };
    format!("{label}{kind} {}", field.name())
}

/// Adds the messages that are defined in Rust instead of a `.proto` file, such as Raft's frames and page tokens.
fn add_derived_messages(dir: &Path, items: &mut Items) {
    let pattern = r#"\bstruct (?<struct>\w+)|#\[prost\((?<kind>.*), tag = "(?<tag>\d+)"\)\]\s*(pub\S* )?(?<field>.*),"#;
    let pattern = Regex::new(pattern).expect("a valid pattern");
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for path in fs::read_dir(dir)
            .expect("readable")
            .map(|entry| entry.expect("readable").path())
        {
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            let source = fs::read_to_string(path).unwrap_or_default();
            let code = source
                .split("\nmod tests {")
                .next()
                .filter(|code| code.contains("#[prost("));
            let mut message = "";
            for found in pattern.captures_iter(code.unwrap_or_default()) {
                match found.name("struct") {
                    Some(name) => message = name.as_str(),
                    None => {
                        let name = format!("derived {message} #{:0>3}", &found["tag"]);
                        let replaced = items.insert(name, format!("[{}] {}", &found["kind"], &found["field"]));
                        assert!(replaced.is_none(), "two derived messages are named {message}");
                    }
                }
            }
        }
    }
}

/// Adds the tag and fields of each table, row kind and index attribute.
fn add_key_layouts(items: &mut Items) {
    let source = fs::read_to_string(root().join("storage/src/state/keys.rs")).expect("readable");
    let pattern = Regex::new(r"pub enum (?<enum>\w+)|(?<tag>0x\w\w) => (?<layout>\w+( \{[^}]*\})?)");
    let mut enumeration = "";
    for found in pattern.expect("a valid pattern").captures_iter(&source) {
        match found.name("enum") {
            Some(name) => enumeration = name.as_str(),
            None => {
                let layout = found["layout"]
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" ")
                    .replace(", }", " }");
                items.insert(format!("key {enumeration} {}", &found["tag"]), layout);
            }
        }
    }
}
