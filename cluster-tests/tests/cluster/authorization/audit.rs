//! Tests of the audit log: its records, the absence of secrets, rotation and floods.

use std::path::{Path, PathBuf};

use bristlecone_cluster_tests::api::{execution, payloads};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::scrape;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_proto::admin::DrainNodeRequest;
use bristlecone_proto::temporal::api::common::v1::Memo;
use bristlecone_proto::temporal::api::enums::v1::WorkflowIdConflictPolicy;
use bristlecone_proto::temporal::api::namespace::v1::NamespaceConfig;
use bristlecone_proto::temporal::api::operatorservice::v1::{DeleteNamespaceRequest, RemoveSearchAttributesRequest};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, GetSystemInfoRequest, PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse,
    RespondWorkflowTaskFailedRequest, TerminateWorkflowExecutionRequest, UpdateNamespaceRequest,
};
use bristlecone_tier::tier;
use futures::{StreamExt, stream};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::*;

const CANARY: &str = "canary-8f3a1c";

/// Starts one node with an audit log and a metrics port that needs no credentials.
pub(super) async fn start_audited(name: &str, flags: &[&str]) -> (Secured, PathBuf, u16) {
    let port = free_port();
    let mut secured = Secured::unstarted(name, 1, flags);
    let node = secured.cluster.node(1);
    let path = node.dir.join("audit.log");
    let more = [
        "--audit-log",
        &path.display().to_string(),
        "--metrics-port",
        &port.to_string(),
        "--metrics-insecure",
    ];
    node.flags.extend(more.map(str::to_owned));
    secured.start().await;
    (secured, path, port)
}

/// Returns the complete lines of an audit log.
pub(super) fn records(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines
        .map(|line| serde_json::from_str(line).expect("each line is JSON"))
        .collect()
}

/// Waits for a record that has all the fields of `expected`, and returns it.
pub(super) async fn recorded(path: &Path, expected: Value) -> Value {
    let fields = expected.as_object().expect("an object");
    until(&expected.to_string(), || async {
        let records = records(path);
        let found = records
            .iter()
            .find(|record| fields.iter().all(|(name, value)| record[name] == *value));
        found.cloned().ok_or_else(|| records.last().cloned())
    })
    .await
}

#[tier(ci, current_thread)]
async fn administrative_and_denied_calls_are_recorded_without_secrets() {
    let (mut secured, path, port) = start_audited("audit", &["--log-level", "trace"]).await;
    let root = secured.root();
    let writer = secured.client(1, "line\nbreak", &["shop:write"]);
    let impostor = Client {
        token: Some(format!("{CANARY}.{CANARY}.{CANARY}")),
        ..secured.anonymous(1)
    };
    let memo = Memo {
        fields: [("note".to_owned(), payloads(&CANARY).payloads.remove(0))].into(),
    };
    let secret = |namespace| StartWorkflowExecutionRequest {
        input: Some(payloads(&CANARY)),
        memo: Some(memo.clone()),
        ..start(namespace, "secret")
    };
    writer.send(&secret(SHOP)).await.expect("allowed");
    let poll = message!(PollWorkflowTaskQueueRequest {
        namespace: SHOP,
        task_queue: queue("secret")
    });
    let task: PollWorkflowTaskQueueResponse = writer.call(&poll).await.expect("allowed");
    let fail = |token: Bytes| {
        message!(RespondWorkflowTaskFailedRequest {
            namespace: SHOP,
            task_token: token
        })
    };
    assert_eq!(writer.code(&fail(CANARY.into())).await, Code::InvalidArgument);
    secured
        .client(1, "thief", &["bank:admin"])
        .denied(&fail(task.task_token.clone()))
        .await;
    let reason = writer.denied(&secret(BANK)).await;
    impostor.denied(&secret(SHOP)).await;
    writer.denied(&describe(&"n".repeat(100_000))).await;
    let data = [("key".to_owned(), CANARY.to_owned())].into();
    drop(
        root.send(&RegisterNamespaceRequest {
            description: CANARY.into(),
            data,
            ..register("new")
        })
        .await,
    );
    assert_eq!(root.code(&DrainNodeRequest { node_id: 77 }).await, Code::NotFound);

    let name = secured.cluster.node(1).name.clone();
    let expected =
        json!({"outcome": "ok", "method": "RegisterNamespace", "caller": "root", "auth": "jwt", "node": name});
    let record = recorded(&path, expected).await;
    assert!(
        record["time"]
            .as_str()
            .is_some_and(|time| time.starts_with("20") && time.ends_with('Z')),
        "{record}"
    );
    assert!(
        record["remote"]
            .as_str()
            .is_some_and(|remote| remote.starts_with("127.0.0.1:")),
        "{record}"
    );
    for expected in [
        json!({"outcome": "denied", "namespace": BANK, "caller": "line\nbreak", "reason": reason}),
        json!({"outcome": "denied", "method": "StartWorkflowExecution", "caller": "", "auth": "none"}),
        json!({"outcome": "failed", "method": "DrainNode", "ids": {"node_id": "77"}, "reason": "NotFound"}),
    ] {
        recorded(&path, expected).await;
    }
    for record in records(&path) {
        assert!(record.to_string().len() < 2_000, "{record}");
        assert!(
            record["outcome"] == "denied" || record["caller"] == "root",
            "an ordinary call is recorded: {record}"
        );
    }

    let metrics = scrape::get(port, "/metrics").await.expect("served");
    for cause in ["forbidden", "invalid_credentials"] {
        let series = format!("service_errors_unauthorized{{operation=\"StartWorkflowExecution\",cause=\"{cause}\"}}");
        assert!(metrics.contains(&series), "{metrics}");
    }
    let signature = |client: &Client| {
        client
            .token
            .iter()
            .flat_map(|token| token.rsplit('.'))
            .take(1)
            .collect()
    };
    let signatures = [&root, &writer].map(signature);
    let as_numbers = |bytes: &[u8]| format!("{bytes:?}").trim_matches(['[', ']']).to_owned();
    let task_token = [format!("{:?}", task.task_token), as_numbers(&task.task_token)];
    let secrets: [String; 2] = [CANARY.to_owned(), as_numbers(CANARY.as_bytes())];
    let audit = std::fs::read_to_string(&path).expect("readable");
    let log = secured.cluster.node(1).log();
    for secret in [secrets, signatures, task_token]
        .concat()
        .into_iter()
        .filter(|secret| secret.len() > 8)
    {
        for (place, text) in [("audit log", &audit), ("log", &log), ("metrics", &metrics)] {
            assert_eq!(
                text.lines().find(|line| line.contains(&secret)),
                None,
                "the {place} has a secret"
            );
        }
    }
    rotation(&mut secured, &path).await;
}

async fn rotation(secured: &mut Secured, path: &Path) {
    let root = secured.root();
    let rotated = path.with_extension("1");
    let node = secured.cluster.node(1);
    std::fs::rename(path, &rotated).expect("renamed");
    // If the file cannot be reopened, the old one stays in use.
    std::fs::create_dir(path).expect("created");
    node.signal(Signal::HUP);
    node.wait_for_log("cannot reopen the audit log").await;
    root.code(&DrainNodeRequest { node_id: 78 }).await;
    recorded(&rotated, json!({"ids": {"node_id": "78"}})).await;

    std::fs::remove_dir(path).expect("removed");
    node.signal(Signal::HUP);
    until("a new file", || async { std::fs::metadata(path) }).await;
    root.code(&DrainNodeRequest { node_id: 79 }).await;
    recorded(path, json!({"ids": {"node_id": "79"}, "outcome": "failed"})).await;

    // The file is deleted without a signal, and its successor ends with a partial line.
    std::fs::write(&rotated, "{}")
        .and_then(|()| std::fs::rename(&rotated, path))
        .expect("replaced");
    root.code(&DrainNodeRequest { node_id: 80 }).await;
    recorded(path, json!({"ids": {"node_id": "80"}, "outcome": "started"})).await;
}

#[tier(long, current_thread)]
async fn a_flood_of_anonymous_calls_uses_no_rate_limit_and_displaces_no_record() {
    const FLOOD: usize = 1_500;
    let (secured, path, port) = start_audited("audit-flood", &["--set", "frontend.rps=5"]).await;
    let anonymous = &secured.anonymous(1);
    let flood = stream::iter(0..FLOOD).for_each_concurrent(16, |number| async move {
        anonymous.denied(&describe(&format!("label-{number}"))).await;
        if number % 10 == 0 {
            let outcome = anonymous
                .send_once(&super::path::<GetSystemInfoRequest>(), Bytes::new())
                .await;
            assert!(!outcome.is_err_and(|status| status.message().contains("rate limit")));
        }
    });
    flood.await;
    secured
        .client(1, "mallory", &["bank:admin"])
        .denied(&describe(SHOP))
        .await;
    secured.root().code(&DrainNodeRequest { node_id: 77 }).await;
    recorded(&path, json!({"caller": "mallory"})).await;
    recorded(&path, json!({"method": "DrainNode"})).await;

    let records = records(&path);
    let written = records.iter().filter(|record| record["auth"] == "none").count() as u64;
    let dropped: u64 = records
        .iter()
        .filter_map(|record| record["dropped_before"].as_u64())
        .sum();
    assert!(
        dropped > 0 && written + dropped >= FLOOD as u64,
        "{written} written, {dropped} dropped"
    );
    let series = "audit_records_dropped{kind=\"denied\",reason=\"rate_limited\"}";
    assert_eq!(scrape::metric(port, series).await, Some(dropped as f64));
    assert!(!scrape::get(port, "/metrics").await.expect("served").contains("label-"));
}

#[tier(long)]
async fn no_successful_change_is_missing_during_a_tenants_flood_or_after_a_crash() {
    let (mut secured, path, _) = start_audited("audit-complete", &[]).await;
    let shop = &secured.client(1, "shop", &["shop:admin"]);
    let bank = secured.client(1, "bank", &["bank:admin"]);
    let noise = &message!(RemoveSearchAttributesRequest { namespace: SHOP });
    stream::iter(0..1_500)
        .for_each_concurrent(32, |_| async move { drop(shop.send(noise).await) })
        .await;
    let retention = prost_types::Duration {
        seconds: 172_800,
        nanos: 0,
    };
    let config = message!(NamespaceConfig {
        workflow_execution_retention_ttl: retention
    });
    bank.send(&message!(UpdateNamespaceRequest {
        namespace: BANK,
        config: config
    }))
    .await
    .expect("updated");
    bank.send(&start(BANK, "w")).await.expect("started");
    let workflow_id_conflict_policy = WorkflowIdConflictPolicy::TerminateExisting.into();
    let replacing = StartWorkflowExecutionRequest {
        workflow_id_conflict_policy,
        request_id: "again".into(),
        ..start(BANK, "w")
    };
    bank.send(&replacing).await.expect("replaced");
    let target = || execution("w", "");
    bank.send(&message!(TerminateWorkflowExecutionRequest {
        namespace: BANK,
        workflow_execution: target()
    }))
    .await
    .expect("terminated");
    bank.send(&message!(DeleteWorkflowExecutionRequest {
        namespace: BANK,
        workflow_execution: target()
    }))
    .await
    .expect("deleted");
    secured
        .root()
        .send(&message!(DeleteNamespaceRequest { namespace: BANK }))
        .await
        .expect("deleted");
    secured.cluster.kill_all();

    let begun: Vec<Value> = records(&path)
        .into_iter()
        .filter(|record| record["outcome"] == "started")
        .collect();
    let (effects, begun): (Vec<_>, Vec<_>) = begun
        .into_iter()
        .partition(|record| record["service"] == "bristlecone.shard");
    let methods: Value = effects.iter().map(|record| record["method"].clone()).collect();
    assert_eq!(methods, json!(["TerminateRun", "TerminateRun", "DeleteRun"]));
    assert!(begun.iter().filter(|record| record["caller"] == "shop").count() >= 1_500);
    let of_bank = begun.iter().filter(|record| record["namespace"] == BANK).skip(1);
    let target = json!({"workflow_execution.workflow_id": "w"});
    let start = json!({
        "workflow_id": "w",
        "workflow_type.name": "W",
        "task_queue.name": "w",
        "workflow_task_timeout": "120s",
        "request_id": "again",
        "request_eager_execution": "false",
        "workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_TERMINATE_EXISTING",
    });
    let update = json!({"config.workflow_execution_retention_ttl": "172800s", "promote_namespace": "false"});
    assert_eq!(
        of_bank
            .map(|record| json!([record["method"], record["ids"]]))
            .take(4)
            .collect::<Value>(),
        json!([
            ["UpdateNamespace", update],
            ["StartWorkflowExecution", start],
            ["TerminateWorkflowExecution", target],
            ["DeleteWorkflowExecution", target]
        ])
    );
    assert_eq!(begun.last().expect("a record")["method"], "DeleteNamespace");
}

#[tier(ci, idle)]
async fn a_join_is_recorded_and_a_call_without_a_record_fails() {
    let mut cluster = Cluster::unstarted("audit-join", 2);
    let path = cluster.node(1).dir.with_file_name("audit.log");
    cluster.node(1).flags.push(format!("--audit-log={}", path.display()));
    cluster.node(2).flags.push("--audit-log=/dev/full".to_owned());
    cluster.start_all();
    cluster.wait_healthy().await;
    let record = recorded(&path, json!({"outcome": "ok", "method": "AdmitNode"})).await;
    assert_eq!(
        (&record["ids"]["name"], &record["ids"]["node_id"]),
        (&json!(cluster.node(2).name), &json!("2"))
    );

    let client = Client::new(&cluster.address(2));
    let status = client
        .send_once(
            &super::path::<RegisterNamespaceRequest>(),
            register(SHOP).encode_to_vec().into(),
        )
        .await;
    assert!(status.is_err_and(|status| status.message().contains("cannot write its audit log")));
    assert_eq!(client.code(&describe(SHOP)).await, Code::NotFound);
    until_costly("the warning", || async {
        let health = cluster.cli(1, &["health", "--allow-too-few-nodes", "--output=json"]);
        let text = String::from_utf8_lossy(&health.stdout).into_owned();
        if text.contains("audit-log-failing") {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;
}

#[tier(ci, idle, current_thread)]
async fn the_audit_log_also_works_without_authorization() {
    let mut cluster = Cluster::unstarted("audit-only", 1);
    let node = cluster.node(1);
    let path = node.dir.join("logs/audit.log");
    node.flags = vec!["--audit-log".to_owned(), path.display().to_string()];
    crate::assert_error(&node.command().output().expect("it runs"), "cannot open the audit log");

    std::fs::create_dir_all(node.dir.join("logs")).expect("created");
    cluster.start_all();
    Client::new(&cluster.address(1)).code(&register(SHOP)).await;
    recorded(
        &path,
        json!({"outcome": "ok", "method": "RegisterNamespace", "namespace": SHOP, "auth": "none"}),
    )
    .await;
}
