//! Checks that the table is complete and consistent, and generates its reference page.

use std::collections::BTreeSet;

use bristlecone_proto::OWN_DESCRIPTORS;

use super::routes::Entrance;
use super::*;

#[test]
fn table_declares_every_grpc_method_once() {
    let served = [
        methods_of(
            API_DESCRIPTORS,
            &[WORKFLOW_SERVICE, OPERATOR_SERVICE, routes::TEST_SERVICE],
        ),
        methods_of(OWN_DESCRIPTORS, &[ADMIN_SERVICE]),
    ];
    let mut served: BTreeSet<(String, String)> = served.concat().into_iter().collect();
    for standard in [
        &routes::HEALTH_CHECK,
        &routes::HEALTH_WATCH,
        &routes::REFLECTION,
        &routes::ALPHA_REFLECTION,
    ] {
        served.insert((standard.method.service.to_owned(), standard.method.name.to_owned()));
    }
    let others = routes::all().filter(|route| matches!(route.entrance, Entrance::Grpc | Entrance::GrpcStream));
    let rows: Vec<Method> = all().map(Rpc::method).chain(others.map(|route| route.method)).collect();
    let declared: BTreeSet<_> = rows
        .iter()
        .map(|row| (row.service.to_owned(), row.name.to_owned()))
        .collect();
    assert_eq!(declared.len(), rows.len(), "an RPC is declared twice");
    assert_eq!(
        declared.symmetric_difference(&served).collect::<Vec<_>>(),
        Vec::<&(String, String)>::new()
    );
}

#[test]
fn administrative_and_destructive_rpcs_are_audited() {
    for rpc in all() {
        let destroys = ["Terminate", "Delete", "Reset"]
            .iter()
            .any(|verb| rpc.name.starts_with(verb));
        let is_admin = matches!(rpc.requirement, Requirement::NamespaceAdmin | Requirement::ClusterAdmin);
        if is_admin || (destroys && rpc.name != "ResetStickyTaskQueue") {
            assert_eq!(rpc.audit, Audit::Always, "{}", rpc.name);
        }
    }
}

#[test]
fn whatever_needs_a_role_in_a_namespace_counts_against_a_rate_limit() {
    let rpcs = all().filter_map(|rpc| Some((rpc.method(), policy(rpc.name)?.quota)));
    for (method, quota) in rpcs.chain(routes::all().map(|route| (route.method, route.quota))) {
        let is_limited = !matches!(quota, Quota::Operator | Quota::Exempt);
        assert!(is_limited || !method.requirement.needs_namespace(), "{}", method.name);
    }
}

#[test]
fn the_column_for_migrations_agrees_with_the_others() {
    for rpc in all().filter(|rpc| rpc.while_moving != WhileMoving::Local) {
        assert!(!rpc.is_admin() && rpc.requirement.needs_namespace(), "{}", rpc.name);
        assert_eq!(
            rpc.while_moving == WhileMoving::Read,
            rpc.requirement.is_read(),
            "{}",
            rpc.name
        );
        assert_ne!(rpc.while_moving, WhileMoving::Page, "{}", rpc.name);
    }
}

#[test]
fn only_remote_clusters_are_unimplemented() {
    let missing = all()
        .filter(|rpc| rpc.status == RpcStatus::Unimplemented)
        .map(|rpc| rpc.name);
    assert_eq!(missing.collect::<Vec<_>>(), ["AddOrUpdateRemoteCluster"]);
}

#[test]
fn only_namespace_writes_have_a_held_column() {
    for rpc in all().filter(|rpc| rpc.while_held != WhileHeld::Rejected) {
        assert_eq!(rpc.requirement, Requirement::NamespaceWrite, "{}", rpc.name);
    }
}

/// A handler gets a task token's namespace from the token, and an RPC without a handler from the first field.
#[test]
fn requests_have_the_fields_that_authorization_reads() {
    let set = FileDescriptorSet::decode(API_DESCRIPTORS).expect("valid descriptors");
    let table = concat!(include_str!("table/workflows.rs"), include_str!("table/operator.rs"));
    for rpc in all().filter(|rpc| !rpc.is_admin()) {
        let name = format!("{}Request", rpc.name);
        let files = set.file.iter().filter(|file| rpc.service.starts_with(file.package()));
        let request = files
            .flat_map(|file| &file.message_type)
            .find(|message| message.name() == name)
            .expect(&name);
        let number = |name| {
            request
                .field
                .iter()
                .find(|field| field.name() == name)
                .map(prost_types::FieldDescriptorProto::number)
        };
        if matches!(rpc.action, Action::Reject(_)) {
            assert!(
                rpc.requirement == Requirement::ClusterAdmin || number("namespace") == Some(1),
                "{name}"
            );
        } else if number("task_token").or(number("namespace_id")).is_some() {
            let row = table
                .split(&format!(" {name} =>"))
                .nth(1)
                .and_then(|rest| rest.split('}').next());
            assert!(
                row.is_some_and(|row| row.contains("target:")),
                "{} needs a target column",
                rpc.name
            );
        }
    }
}

/// A reference page lists the RPCs between two markers. `BRISTLECONE_REWRITE=1` regenerates that section.
#[test]
fn documented_rpc_table_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/rpcs.md");
    let page = std::fs::read_to_string(path).expect("it is in the repository");
    assert_generated(path, &page, &with_table(&page));
}

/// The tests against real processes, such as the hostile fuzzer, take their calls from this file.
#[test]
fn calls_of_the_harness_are_current() {
    let line = |method: Method, waits: bool, (port, verb): (&str, &str), path: &str| {
        let wait = if waits { "waits" } else { "-" };
        format!("{} {:?} {wait} {port} {verb} {path}\n", method.name, method.requirement)
    };
    let rpcs = all().map(|rpc| line(rpc.method(), rpc.may_wait(), ("Grpc", "POST"), &rpc.method().path()));
    let mut expected: String = rpcs.collect();
    for route in routes::all() {
        let port = match route.entrance {
            Entrance::Grpc | Entrance::GrpcStream => ("Grpc", "POST"),
            Entrance::Http(verb, _) => ("Http", verb),
            Entrance::Console(verb, _) => ("Console", verb),
            Entrance::Metrics(_) => ("Metrics", "GET"),
            Entrance::Peer => continue,
        };
        let waits = route.entrance == Entrance::GrpcStream;
        expected.extend(route.paths().iter().map(|path| line(route.method, waits, port, path)));
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../cluster-tests/src/calls.txt");
    assert_generated(
        path,
        &std::fs::read_to_string(path).expect("it is in the repository"),
        &expected,
    );
}

fn assert_generated(path: &str, text: &str, expected: &str) {
    if std::env::var_os("BRISTLECONE_REWRITE").is_none() {
        assert!(text == expected, "{path} is out of date; set BRISTLECONE_REWRITE=1");
    } else if text != expected {
        std::fs::write(path, expected).expect("the file is writable");
    }
}

fn with_table(page: &str) -> String {
    const BEGIN: &str = "<!-- rpc-table -->";
    const END: &str = "<!-- /rpc-table -->";
    let section = format!("{BEGIN}\n{}\n{END}", table());
    match (page.find(BEGIN), page.find(END)) {
        (Some(begin), Some(end)) if begin < end => {
            let before = &page[..begin];
            let after = &page[end + END.len()..];
            format!("{before}{section}{after}")
        }
        _ => format!("{}\n\n## RPCs\n\n{section}\n", page.trim_end()),
    }
}

fn table() -> String {
    let table = rpc_table();
    let count = |wanted: fn(&RpcStatus) -> bool| table.iter().filter(|(_, status)| wanted(status)).count();
    let missing = count(|status| *status == RpcStatus::Unimplemented);
    let off = count(|status| *status == RpcStatus::Off);
    let mut text = format!(
        "{} of the API's {} RPCs are served. {off} more respond as Temporal does when the feature is disabled \
         (deprecated versioning, remote clusters, triggers of workflow rules); the others return \
         `UNIMPLEMENTED`.\n\n| RPC | Served | [Permission](../operate/authorization.md) |\n\
         | --- | --- | --- |\n",
        table.len() - missing - off,
        table.len()
    );
    for (name, status) in &table {
        let status = match status {
            RpcStatus::Served => "yes".to_owned(),
            RpcStatus::Partly(missing) => format!("partly: {missing}"),
            RpcStatus::Off => "off".to_owned(),
            RpcStatus::Unimplemented => "–".to_owned(),
        };
        let rpc = all()
            .find(|rpc| name.ends_with(&format!(".{}", rpc.name)))
            .expect("it is declared");
        text.push_str(&format!("| {name} | {status} | {} |\n", rpc.requirement));
    }
    text.push_str(
        "\n## Other calls\n\nOur CLI and the console use the admin service. The other calls are those of the standard \
         gRPC services and the HTTP ports.\n\n| Call | Permission | Rate limit | Audited |\n| --- | --- | --- | --- |\n",
    );
    for rpc in all().filter(|rpc| rpc.is_admin()) {
        let quota = policy(rpc.name).expect("it has a handler").quota;
        text.push_str(&other_row(&format!("AdminService.{}", rpc.name), rpc.method(), quota));
    }
    for route in routes::all() {
        let name = match route.entrance {
            Entrance::Grpc | Entrance::GrpcStream => format!("{}.{}", route.method.service, route.method.name),
            Entrance::Http(verb, _) | Entrance::Console(verb, _) => format!("`{verb} {}`", route.paths().join("`, `")),
            Entrance::Metrics(path) => format!("`GET {path}`"),
            Entrance::Peer => continue,
        };
        text.push_str(&other_row(&name, route.method, route.quota));
    }
    text.trim_end().to_owned()
}

fn other_row(name: &str, method: Method, quota: Quota) -> String {
    let limit = match quota {
        Quota::Exempt => "none",
        Quota::Operator if method.requirement == Requirement::ClusterAdmin => "none",
        Quota::Operator => "the caller's, except for cluster admins",
        Quota::Execution(_) | Quota::Visibility | Quota::Metadata | Quota::DeploymentRead => "the namespace's",
    };
    let audited = if method.audit == Audit::Never { "no" } else { "yes" };
    format!("| {name} | {} | {limit} | {audited} |\n", method.requirement)
}

#[test]
fn table_is_inserted_or_replaced() {
    let fresh = with_table("# Title\n\nText.\n");
    assert!(
        fresh.starts_with("# Title\n\nText.\n\n## RPCs\n\n<!-- rpc-table -->\n"),
        "{fresh}"
    );
    assert_eq!(with_table(&fresh), fresh);
    let outdated = fresh.replace("| WorkflowService.RegisterNamespace", "| WorkflowService.Gone");
    assert_eq!(with_table(&format!("{outdated}\nAfter.")), format!("{fresh}\nAfter."));
}
