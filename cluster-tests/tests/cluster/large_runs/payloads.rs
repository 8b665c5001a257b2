//! Payloads above Temporal's default limit.

use std::time::Duration;

use bristlecone_cluster_tests::api::{NAMESPACE, execution, message_and_setting, start_request};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::{Cluster, archival};
use bristlecone_proto::temporal::api::command::v1::StartChildWorkflowExecutionCommandAttributes;
use bristlecone_proto::temporal::api::command::v1::command::Attributes as CommandAttributes;
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::enums::v1::{CommandType, ParentClosePolicy};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::nexus::v1::{EndpointSpec, EndpointTarget, endpoint_target, request};
use bristlecone_proto::temporal::api::operatorservice::v1::CreateNexusEndpointRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use bytes::Bytes;

use super::{blob, call, command, continue_as_new, launch, reset, signal_names};
use crate::assert_success;
use crate::http_port::exchange;
use crate::isolation::{complete, operator, poll_activity, poll_workflow, queue, schedule_activity};

/// Leaves room for the framing of a payload.
const BYTES: usize = (16 << 20) - 100;
const LIMIT: &str = "--set=limit.blobSize.error=16777216,limit.historySize.error=1000000000";

#[tier(long, slow)]
async fn the_largest_payloads_pass_through_a_workflow_its_reset_and_its_archive() {
    let mut cluster = Cluster::unstarted("large-payloads", if is_full() { 3 } else { 2 });
    let uri = archival::shared_directory(&mut cluster);
    archival::configure(&mut cluster, &uri);
    let api = launch(&mut cluster, &[LIMIT, "--memory-limit=1GiB"]).await;
    let input = Some(blob(BYTES));
    let workflow_task_timeout = Duration::from_secs(120).try_into().ok();
    let start = StartWorkflowExecutionRequest {
        input,
        workflow_task_timeout,
        ..start_request("w", "W", "q", &(), "w")
    };
    let too_large = StartWorkflowExecutionRequest {
        input: Some(blob(BYTES + 200)),
        ..start.clone()
    };
    assert_eq!(
        message_and_setting(&api.start_with(too_large).await.expect_err("too large")),
        ("Blob data size exceeds limit.", "limit.blobSize.error")
    );
    let base = api.start_with(start).await.expect("started");

    // A child's input is in the parent's history and in its outbox.
    let child = StartChildWorkflowExecutionCommandAttributes {
        workflow_id: "child".into(),
        workflow_type: Some(WorkflowType { name: "C".into() }),
        task_queue: queue("children"),
        input: Some(blob(BYTES)),
        parent_close_policy: ParentClosePolicy::Abandon.into(),
        ..Default::default()
    };
    let child = CommandAttributes::StartChildWorkflowExecutionCommandAttributes(child);
    let commands = vec![
        schedule_activity("a", "q"),
        command(CommandType::StartChildWorkflowExecution, child),
    ];
    complete(
        &api,
        NAMESPACE,
        poll_workflow(&api, NAMESPACE, "q").await.task_token,
        commands,
    )
    .await;
    let started = poll_workflow(&api, NAMESPACE, "children")
        .await
        .history
        .unwrap_or_default()
        .events
        .remove(0);
    assert!(matches!(started.attributes,
        Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) if started.input == Some(blob(BYTES))));

    let namespace = NAMESPACE.to_string();
    let task_token = poll_activity(&api, NAMESPACE, "q").await.task_token;
    let details = Some(blob(BYTES));
    let heartbeat = RecordActivityTaskHeartbeatRequest {
        namespace,
        task_token: task_token.clone(),
        details,
        ..Default::default()
    };
    call!(api, record_activity_task_heartbeat, heartbeat).expect("recorded");
    let namespace = NAMESPACE.to_string();
    let result = Some(blob(BYTES));
    let result = RespondActivityTaskCompletedRequest {
        namespace,
        task_token,
        result,
        ..Default::default()
    };
    call!(api, respond_activity_task_completed, result).expect("completed");
    let signal = format!(
        r#"{{"input":{{"payloads":[{{"data":"{}"}}]}}}}"#,
        "AAAA".repeat(BYTES / 3)
    );
    let path = "/api/v1/namespaces/default/workflows/w/signal/http";
    let signal = post(path, "application/json+no-payload-shorthand", &signal);
    let response = exchange(&cluster.http_address(1), &signal).await.expect("sent");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    let task = poll_workflow(&api, NAMESPACE, "q").await;
    complete(&api, NAMESPACE, task.task_token, vec![continue_as_new(blob(BYTES))]).await;
    let run_id = reset(&api, "w", &base, 4, "reset").await.expect("reset");
    assert_eq!(signal_names(&api.history("w", &run_id).await.expect("read")), ["http"]);

    // The history is archived in parts, which are read, verified and deleted with it.
    let stored = api.history("w", &base).await.expect("read");
    archival::enable(&api, &uri, archival::SHORT_RETENTION).await;
    archival::wait_purged(&api, "w", &base).await;
    let mut archived = Vec::new();
    let mut token = Bytes::new();
    while archived.is_empty() || !token.is_empty() {
        let namespace = NAMESPACE.into();
        let execution = Some(execution("w", &base));
        let read = GetWorkflowExecutionHistoryRequest {
            namespace,
            execution,
            next_page_token: token,
            ..Default::default()
        };
        let page = call!(api, get_workflow_execution_history, read).expect("archived");
        archived.extend(page.history.unwrap_or_default().events);
        token = page.next_page_token;
    }
    assert!(archived == stored);
    let archive = |arguments: &[&str]| {
        let mut command = std::process::Command::new(bristlecone_cluster_tests::node::server_binary());
        assert_success(
            &command
                .arg("archive")
                .args(arguments)
                .args(["--from", &uri])
                .output()
                .expect("run"),
        )
    };
    let parts = || {
        files(uri.trim_start_matches("file://"))
            .into_iter()
            .filter(|file| file.contains(&base) && file.contains(".part-"))
            .count()
    };
    archive(&["verify"]);
    assert!(parts() > 1);
    archive(&["delete", "-w", "w", "-n", NAMESPACE, "--run-id", &base]);
    assert_eq!(parts(), 0);

    let target = endpoint_target::Worker {
        namespace: NAMESPACE.into(),
        task_queue: "nexus".into(),
    };
    let target = Some(EndpointTarget {
        variant: Some(endpoint_target::Variant::Worker(target)),
    });
    let spec = Some(EndpointSpec {
        name: "large".into(),
        target,
        ..Default::default()
    });
    let created = operator(&cluster.address(1))
        .create_nexus_endpoint(CreateNexusEndpointRequest { spec })
        .await;
    let path = format!(
        "/nexus/endpoints/{}/services/s/o",
        created.expect("created").into_inner().endpoint.expect("set").id
    );
    let address = cluster.http_address(1);
    let start = post(&path, "application/octet-stream", &"x".repeat(BYTES));
    let poll = PollNexusTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue("nexus"),
        ..Default::default()
    };
    let task = tokio::select! {
        response = exchange(&address, &start) => panic!("{response:?}"),
        task = async { call!(api, poll_nexus_task_queue, poll) } => task.expect("polled"),
    };
    let Some(request::Variant::StartOperation(operation)) = task.request.and_then(|request| request.variant) else {
        panic!("the task starts no operation");
    };
    assert_eq!(operation.payload.map(|payload| payload.data.len()), Some(BYTES));
    assert!(cluster.running_nodes().all(|node| node.peak_memory() < Some(1 << 30)));
}

#[tier(ci)]
async fn a_payload_limit_that_cannot_take_effect_is_rejected() {
    let mut cluster = Cluster::unstarted("payload-limits", 1);
    let node = cluster.node(1);
    for (flags, error) in [
        (
            ["--set=limit.blobSize.error=16777217", "--memory-limit=4GiB"],
            "above the maximum",
        ),
        ([LIMIT, "--memory-limit=512MiB"], "needs a memory limit of 1024 MiB"),
    ] {
        node.flags = flags.map(String::from).into();
        node.start().expect("spawned");
        assert!(!node.wait_for_exit().await.success());
        assert!(node.log().contains(error), "{}", node.log());
    }

    let file = node.dir.join("dynamic.yaml");
    let raise =
        |bytes: usize| std::fs::write(&file, format!("limit.blobSize.error: [{{value: {bytes}}}]")).expect("written");
    raise(6 << 20);
    node.flags.clear();
    let api = launch(
        &mut cluster,
        &["--memory-limit=512MiB", &format!("--dynamic-config={}", file.display())],
    )
    .await;
    raise(8 << 20);
    cluster.node(1).wait_for_log("needs a memory limit of 586 MiB").await;
    let start = StartWorkflowExecutionRequest {
        input: Some(blob(5 << 20)),
        ..start_request("w", "W", "q", &(), "w")
    };
    api.start_with(start).await.expect("the previous limit still applies");
}

fn post(path: &str, content_type: &str, body: &str) -> String {
    let headers = format!("Host: localhost\r\nConnection: close\r\nContent-Type: {content_type}");
    format!(
        "POST {path} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Returns the paths of all files below a directory.
fn files(dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(dir)
        .expect("a directory")
        .map(|entry| entry.expect("an entry").path());
    let below = |path: std::path::PathBuf| {
        let name = path.display().to_string();
        if path.is_dir() { files(&name) } else { vec![name] }
    };
    entries.flat_map(below).collect()
}
