//! Generates the project's own messages from the `.proto` files in `bristlecone/`. It also lists all messages and RPCs,
//! including Temporal's. Macros in `src/message.rs` and `src/grpc.rs` turn those lists into codecs and clients.

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

use heck::{ToSnakeCase, ToUpperCamelCase};
use prost::Message;
use prost_build::Config;
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet, MessageOptions};
use protox::Compiler;
use protox::file::{ChainFileResolver, DescriptorSetFileResolver, GoogleFileResolver, IncludeFileResolver};

const OWN_FILES: &[&str] = &[
    "bristlecone/record.proto",
    "bristlecone/temporal_source.proto",
    "bristlecone/archive.proto",
    "bristlecone/backup.proto",
    "bristlecone/backup_control.proto",
    "bristlecone/deployment.proto",
    "bristlecone/deployment_control.proto",
    "bristlecone/diagnostics.proto",
    "bristlecone/entity.proto",
    "bristlecone/migration.proto",
    "bristlecone/node.proto",
    "bristlecone/standby.proto",
    "bristlecone/admin.proto",
    "bristlecone/temporal_admin.proto",
];

/// The services that get a client. None has a streaming method.
const SERVICES: [&str; 3] = ["WorkflowService", "OperatorService", "AdminService"];

/// Large fields of messages that are passed between tasks. They are boxed, so that moving such a message is cheap.
const BOXED: &[&str] = &[
    ".bristlecone.entity.v1.Input.kind.start",
    ".bristlecone.entity.v1.Input.kind.signal_with_start",
    ".bristlecone.entity.v1.Input.kind.start_child",
    ".bristlecone.entity.v1.Input.kind.create_schedule",
    ".bristlecone.entity.v1.Input.kind.update_schedule",
    ".bristlecone.entity.v1.Input.kind.scheduled_start",
    ".bristlecone.entity.v1.Reply.kind.schedule",
    ".bristlecone.entity.v1.CompleteWorkflowTask.request",
    ".bristlecone.entity.v1.FailWorkflowTask.request",
    ".bristlecone.entity.v1.Origin.batch_condition",
    ".bristlecone.entity.v1.Origin.principal",
    ".bristlecone.entity.v1.OutboxReply.reply",
    ".bristlecone.node.v1.DescribeQueue.announced",
    ".bristlecone.record.v1.Activity.request_ids",
    ".bristlecone.entity.v1.Poll.trace",
    ".bristlecone.entity.v1.StartChild.inherited",
    ".bristlecone.entity.v1.WorkflowTaskToken.routed",
    ".bristlecone.entity.v1.ChildClosed.close_event",
    ".bristlecone.entity.v1.Reply.kind.start",
    ".bristlecone.entity.v1.Reply.kind.describe",
    ".bristlecone.entity.v1.Reply.kind.workflow_task_started",
    ".bristlecone.entity.v1.Reply.kind.workflow_task_completed",
    ".bristlecone.entity.v1.Reply.kind.activity_started",
    ".bristlecone.entity.v1.Input.kind.start_standalone",
    ".bristlecone.entity.v1.Reply.kind.describe_standalone",
    ".bristlecone.entity.v1.Input.kind.update_standalone",
    ".bristlecone.entity.v1.Reply.kind.start_standalone",
    ".bristlecone.entity.v1.Poll.worker",
    ".bristlecone.entity.v1.Origin.initiator",
    ".bristlecone.entity.v1.HistoryEnd.serialization_context",
    ".bristlecone.entity.v1.UpdateStatus.serialization_context",
    ".bristlecone.record.v1.Update.serialization_context",
    ".bristlecone.entity.v1.Input.kind.stage",
    ".bristlecone.entity.v1.Input.kind.import",
    ".bristlecone.entity.v1.Import.kind.run",
    ".bristlecone.entity.v1.Import.kind.schedule",
    ".bristlecone.entity.v1.Reply.kind.imported",
    ".bristlecone.record.v1.Entity.dirty_marker",
    ".bristlecone.entity.v1.Reset.staged",
    ".bristlecone.record.v1.Entity.staging",
    ".bristlecone.record.v1.Head.standalone",
    ".bristlecone.record.v1.Head.routing",
    ".bristlecone.record.v1.Head.start_queue",
    ".bristlecone.record.v1.Head.stuck_state",
    ".bristlecone.record.v1.Head.time_skipping",
    ".bristlecone.record.v1.ScheduleHead.time_skipping",
    ".bristlecone.record.v1.Activity.permit",
    ".bristlecone.record.v1.Standalone.closed_operation",
    ".bristlecone.record.v1.NexusOperation.cancellation",
    ".bristlecone.entity.v1.Input.kind.start_nexus",
    ".bristlecone.entity.v1.Input.kind.nexus_call_result",
    ".bristlecone.entity.v1.Input.kind.complete_nexus_operation",
    ".bristlecone.entity.v1.Reply.kind.describe_nexus",
    ".bristlecone.record.v1.Namespace.migration",
    ".bristlecone.node.v1.MetaCall.kind.migration",
    ".bristlecone.node.v1.Request.trace",
    ".bristlecone.node.v1.Request.kind.entity",
    ".bristlecone.node.v1.Request.kind.backup",
    ".bristlecone.node.v1.Response.kind.backup",
    ".bristlecone.node.v1.Request.kind.standby",
    ".bristlecone.node.v1.Response.kind.standby",
    ".bristlecone.node.v1.Response.kind.measurements",
    ".bristlecone.node.v1.MetaCall.kind.backup",
    ".bristlecone.node.v1.MetaCall.kind.set_ownership",
    ".bristlecone.record.v1.Cluster.ownership",
    ".bristlecone.backup.v1.Call.kind.ownership",
    ".bristlecone.node.v1.MetaCall.kind.deployment",
    ".bristlecone.admin.v1.RecreateNamespaceRequest.change.deployment",
    ".bristlecone.node.v1.MetaReply.deployment",
    ".bristlecone.node.v1.DeploymentChange.kind.import",
    ".bristlecone.node.v1.Deliver.task.activity",
    ".bristlecone.node.v1.Deliver.task.nexus",
    ".bristlecone.node.v1.Request.kind.nexus_task_result",
    ".bristlecone.node.v1.Deliver.task.workflow",
    ".bristlecone.node.v1.WorkflowDelivery.started",
    ".bristlecone.node.v1.Notice.kind.deliver",
    ".bristlecone.node.v1.Notice.kind.undelivered",
];

/// Messages that hold secrets. `src/secret.rs` gives them a `Debug` that shows no fields.
const SECRET: [&str; 5] = [
    ".bristlecone.record.v1.TemporalEndpoint",
    ".bristlecone.record.v1.Keyring",
    ".bristlecone.record.v1.Authority",
    ".bristlecone.record.v1.JoinToken",
    ".bristlecone.admin.v1.CreateJoinTokenResponse",
];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let api = env::var("DEP_BRISTLECONE_API_DESCRIPTOR_PATH")?;
    println!("cargo::rerun-if-changed={api}");
    println!("cargo::rerun-if-changed=bristlecone");
    println!("cargo::rerun-if-changed=raft/bristlecone");

    let api = fs::read(api)?;
    let own = compile_own(&api)?;
    let mut own_files = own.clone();
    own_files.file.retain(|file| file.package().starts_with("bristlecone."));
    own_files.file.iter_mut().for_each(|file| file.source_code_info = None);
    fs::write(out.join("own_descriptors.bin"), own_files.encode_to_vec())?;

    let mut files = FileDescriptorSet::decode(api.as_slice())?.file;
    files.retain(|file| file.package().starts_with("temporal.api.") || file.package() == "google.rpc");
    files.extend(own_files.file);
    fs::write(out.join("messages.rs"), list_messages(&files))?;
    fs::write(out.join("clients.rs"), list_clients(&files))?;

    // Payloads are never copied, and ordered maps give equal messages equal encodings.
    let mut config = Config::new();
    config
        .bytes(["."])
        .btree_map(["."])
        .enable_type_names()
        .include_file("own.rs");
    config.extern_path(".temporal.api", "crate::temporal::api");
    config.extern_path(".bristlecone.raft.v1", "crate::raft");
    config.skip_debug(SECRET);
    for &path in BOXED {
        config.boxed(path);
    }
    config.compile_fds(own)?;
    Ok(())
}

/// Returns a call of `impl_message!` for each message.
fn list_messages(files: &[FileDescriptorProto]) -> String {
    files
        .iter()
        .map(|file| list_messages_in(&rust_module(file.package()), &file.message_type))
        .collect()
}

fn list_messages_in(module: &str, messages: &[DescriptorProto]) -> String {
    let list = |message: &DescriptorProto| {
        let nested = list_messages_in(
            &format!("{module}::{}", message.name().to_snake_case()),
            &message.nested_type,
        );
        format!(
            "impl_message!({module}::{});
{nested}",
            message.name().to_upper_camel_case()
        )
    };
    let is_map_entry = |message: &DescriptorProto| message.options.as_ref().is_some_and(MessageOptions::map_entry);
    messages
        .iter()
        .filter(|message| !is_map_entry(message))
        .map(list)
        .collect()
}

/// Returns a call of `client!` for each of [`SERVICES`].
fn list_clients(files: &[FileDescriptorProto]) -> String {
    let mut text = String::new();
    for file in files {
        for service in file.service.iter().filter(|service| SERVICES.contains(&service.name())) {
            text += &format!("client!({}Client {{\n", service.name());
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let request = rust_path(method.input_type());
                let response = rust_path(method.output_type());
                text += &format!(
                    "    {} {path:?} {request} => {response};\n",
                    method.name().to_snake_case()
                );
            }
            text += "});\n";
        }
    }
    text
}

/// Returns the path of a top-level message, such as `.bristlecone.node.v1.Request`.
fn rust_path(full_name: &str) -> String {
    let (package, name) = full_name.trim_start_matches('.').rsplit_once('.').unwrap_or_default();
    format!("{}::{}", rust_module(package), name.to_upper_camel_case())
}

/// Returns the module that `src/lib.rs` gives a package.
fn rust_module(package: &str) -> String {
    let module = package
        .strip_prefix("bristlecone.")
        .and_then(|own| own.strip_suffix(".v1"))
        .unwrap_or(package);
    format!("crate::{}", module.replace('.', "::"))
}

/// Compiles the project's own files together with their imports. The generator needs the imported messages, but
/// generates no code for those that `extern_path` names.
fn compile_own(api: &[u8]) -> Result<FileDescriptorSet, Box<dyn Error>> {
    let mut resolver = ChainFileResolver::new();
    resolver.add(IncludeFileResolver::new(".".into()));
    resolver.add(IncludeFileResolver::new("raft".into()));
    resolver.add(DescriptorSetFileResolver::decode(api)?);
    resolver.add(GoogleFileResolver::new());
    let mut compiler = Compiler::with_file_resolver(resolver);
    compiler
        .include_source_info(true)
        .include_imports(true)
        .open_files(OWN_FILES)?;
    Ok(compiler.file_descriptor_set())
}
