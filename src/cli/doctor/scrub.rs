//! Removes secrets and user data from our own messages, for the support bundle that `bristlecone doctor --bundle`
//! writes.
//!
//! # Contract
//! Numbers, booleans, enums and times stay. Bytes are always removed. Text stays only in the fields of an allow-list,
//! so a field that is added to a message later is left out until it is listed here.

use bristlecone_base::proto_json;
use bristlecone_diagnostics::doctor::OMITTED;
use bristlecone_proto::Name;
use prost_reflect::{DynamicMessage, MapKey, Value};

/// The fields whose text is a name or an address that the operator chose, or that the server composes from such names.
const SHOWN: &[&str] = &[
    "bristlecone.admin.v1.ClusterStatusResponse.survives",
    "bristlecone.diagnostics.v1.Disk.file_system",
    "bristlecone.diagnostics.v1.Disk.impermanence",
    "bristlecone.diagnostics.v1.Setting.name",
    "bristlecone.diagnostics.v1.Setting.value",
    "bristlecone.diagnostics.v1.SyncProbe.error",
    "bristlecone.node.v1.ArchiveBacklog.namespace",
    "bristlecone.node.v1.JobStatus.name",
    "bristlecone.node.v1.NodeStatus.api_address",
    "bristlecone.node.v1.NodeStatus.internal_address",
    "bristlecone.node.v1.NodeStatus.name",
    "bristlecone.node.v1.NodeStatus.shedding",
    "bristlecone.node.v1.NodeStatus.version",
    "bristlecone.node.v1.QuarantinedWorkflow.namespace",
    "bristlecone.raft.v1.GroupStatus.role",
    "bristlecone.record.v1.Cluster.name",
    "bristlecone.record.v1.Member.api_address",
    "bristlecone.record.v1.Member.internal_address",
    "bristlecone.record.v1.Member.locality",
    "bristlecone.record.v1.Member.name",
    "bristlecone.record.v1.Member.version",
    "bristlecone.record.v1.Placement.preferred_region",
];

/// Returns a copy of `message` with only the allowed text. It serializes as canonical JSON.
///
/// # Errors
/// The message is nested too deeply.
pub(super) fn scrubbed<M: Name>(message: &M) -> anyhow::Result<DynamicMessage> {
    let mut message = proto_json::from_encoded::<M>(message.encode_to_vec().into())?;
    scrub_message(&mut message);
    Ok(message)
}

fn scrub_message(message: &mut DynamicMessage) {
    for (field, value) in message.fields_mut() {
        if !SHOWN.contains(&field.full_name()) {
            scrub_value(value);
        }
    }
}

fn scrub_value(value: &mut Value) {
    match value {
        // Empty text stays empty, because it often means that there is no problem.
        Value::String(text) if !text.is_empty() => OMITTED.clone_into(text),
        Value::Bytes(bytes) => bytes.clear(),
        Value::Message(message) => scrub_message(message),
        Value::List(values) => values.iter_mut().for_each(scrub_value),
        Value::Map(entries) => {
            entries.retain(|key, _| !matches!(key, MapKey::String(_)));
            entries.values_mut().for_each(scrub_value);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::Kind;

    use super::*;

    #[test]
    fn every_allowed_field_is_text() {
        for name in SHOWN {
            let (message, field) = name.rsplit_once('.').expect("a full name");
            let field = proto_json::pool()
                .get_message_by_name(message)
                .and_then(|message| message.get_field_by_name(field));
            assert!(
                field.is_some_and(|field| field.kind() == Kind::String || field.is_map()),
                "{name}"
            );
        }
    }
}
