//! One tenant cannot use up what all share.

use bristlecone_cluster_tests::api::{execution, payloads};
use bristlecone_cluster_tests::calls::{Port, declared};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::scrape;
use bristlecone_cluster_tests::wait::{until, until_costly, within};
use bristlecone_proto::admin::WhoAmIRequest;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::*;
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use futures::future::join_all;
use serde_json::Value;
use tokio::task::JoinSet;

use super::namespaces::{complete, history, workflow_task};
use super::*;
use crate::json;

const OPEN_MAX: usize = 10;
const BYTES_MAX: usize = 2 << 20;

#[tier(long, idle)]
async fn quotas_stop_new_work_on_every_node_and_let_running_work_finish() {
    let mut secured = Secured::unstarted("quotas", 3, &[]);
    let port = free_port();
    let settings = secured.cluster.node(1).dir.join("dynamic.yaml");
    let quota = |key, max| format!("bristlecone.{key}: [{{value: {max}, constraints: {{namespace: shop}}}}]\n");
    std::fs::write(
        &settings,
        quota("maxOpenWorkflows", OPEN_MAX) + &quota("maxStoredBytes", BYTES_MAX),
    )
    .expect("written");
    for number in secured.cluster.numbers() {
        secured
            .cluster
            .node(number)
            .flags
            .push(format!("--dynamic-config={}", settings.display()));
    }
    secured
        .cluster
        .node(1)
        .flags
        .extend([format!("--metrics-port={port}"), "--metrics-insecure".to_owned()]);
    secured.start().await;
    let shops = [1, 2, 3].map(|node| secured.client(node, "shop", &["shop:write"]));
    let shop = &shops[1];
    for number in 0..OPEN_MAX {
        shops[number % 3]
            .send(&start(SHOP, &format!("w{number}")))
            .await
            .expect("within the quota");
    }
    // The counters survive the loss of every node's memory.
    secured.cluster.kill_all();
    secured.cluster.start_all();
    wait_for_usage(&secured, |usage| {
        usage["open_workflows"] == OPEN_MAX && usage["open_workflows_max"] == OPEN_MAX
    })
    .await;
    for (number, shop) in shops.iter().enumerate() {
        rejected(shop, &start(SHOP, &format!("over{number}")), "maxOpenWorkflows").await;
    }
    shop.send(&start(SHOP, "w0")).await.expect("a retry starts nothing");
    secured
        .root()
        .send(&start(BANK, "other"))
        .await
        .expect("another namespace has no quota");

    let signal = |id: usize, bytes: usize| {
        message!(SignalWorkflowExecutionRequest {
            namespace: SHOP,
            workflow_execution: execution("w0", ""),
            signal_name: "s",
            request_id: id.to_string(),
            input: payloads(&"x".repeat(bytes)),
        })
    };
    for id in 0..4 {
        shop.send(&signal(id, 500_000)).await.expect("within the quota");
    }
    rejected(shop, &signal(4, 500_000), "maxStoredBytes").await;
    shop.send(&signal(5, 10))
        .await
        .expect("a workflow may need a small signal to finish");
    let done = message!(CompleteWorkflowExecutionCommandAttributes {
        result: payloads(&"x".repeat(500_000))
    });
    let done = (
        CommandType::CompleteWorkflowExecution,
        Attributes::CompleteWorkflowExecutionCommandAttributes(done),
    );
    complete(shop, workflow_task(shop, SHOP, "w1").await, "w1", SHOP, done).await;
    wait_for_usage(&secured, |usage| usage["open_workflows"] == OPEN_MAX - 1).await;
    rejected(shop, &start(SHOP, "late"), "maxStoredBytes").await;
    until_costly("the gauges", || async {
        let open = scrape::metric(port, "namespace_open_workflows{namespace=\"shop\"}").await;
        let quota = scrape::metric(port, "namespace_stored_bytes_quota{namespace=\"shop\"}").await;
        ensure!(
            (open, quota) == (Some(OPEN_MAX as f64 - 1.0), Some(BYTES_MAX as f64)),
            "{open:?} {quota:?}"
        );
        Ok(())
    })
    .await;

    for number in 0..OPEN_MAX {
        let execution = execution(&format!("w{number}"), "");
        let delete = message!(DeleteWorkflowExecutionRequest {
            namespace: SHOP,
            workflow_execution: execution
        });
        assert!(matches!(shop.code(&delete).await, Code::Ok | Code::NotFound));
    }
    wait_for_usage(&secured, |usage| {
        usage["open_workflows"] == 0 && usage["stored_bytes"] == 0
    })
    .await;
    shop.send(&start(SHOP, "late")).await.expect("there is room again");
    secured
        .root()
        .send(&message!(DeleteNamespaceRequest { namespace: SHOP }))
        .await
        .expect("deleted");
    until_costly("the namespace to be gone", || async {
        let usage = json(&secured.cli("namespace usage -o json"), 0);
        if usage.to_string().contains(SHOP) {
            Err(usage)
        } else {
            Ok(())
        }
    })
    .await;
}

#[tier(long)]
async fn a_tenant_that_holds_all_connections_loses_some_to_others() {
    let mut secured = Secured::unstarted("connection-share", 1, &[]);
    secured.cluster.node(1).open_files = Some(1_024);
    secured.start().await;
    secured.root().send(&start(SHOP, "endless")).await.expect("started");
    let wait = GetWorkflowExecutionHistoryRequest {
        wait_new_event: true,
        history_event_filter_type: 2,
        ..history(SHOP, "endless")
    };
    let mut polls = JoinSet::new();
    let (refused, mut refusals) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..700 {
        let reader = secured.client(1, "reader", &["shop:read"]);
        let wait = wait.encode_to_vec();
        let refused = refused.clone();
        polls.spawn(async move {
            while reader
                .send_once(&path::<GetWorkflowExecutionHistoryRequest>(), wait.clone().into())
                .await
                .is_ok()
            {}
            refused.send(())
        });
    }
    within("the limit on connections", refusals.recv()).await;
    for number in 0..20 {
        let bank = secured.client(1, "bank", &["bank:write"]);
        let request = start(BANK, &number.to_string());
        bank.send_once(&path::<StartWorkflowExecutionRequest>(), request.encode_to_vec().into())
            .await
            .expect("served");
    }
}

#[tier(long)]
async fn every_rpc_of_a_tenant_counts_against_its_rate_limit_and_none_of_an_operator() {
    const CALLS: usize = 40;
    let limits = ["namespaceRPS", "namespaceRPS.visibility", "rps"].map(|key| format!("--set=frontend.{key}=1"));
    // The namespaces are registered before the limits apply.
    let mut secured = Secured::unstarted("rate-limits", 1, &[]);
    secured.start().await;
    secured.cluster.kill_all();
    secured.cluster.node(1).flags.extend(limits);
    secured.cluster.start_all();
    let tenant = secured.client(1, "tenant", &["shop:admin"]);
    let root = secured.root();
    tenant.send(&describe(SHOP)).await.expect("the node is ready");

    // The first field of each of these requests is the namespace.
    let request = Bytes::from(describe(SHOP).encode_to_vec());
    for rpc in declared().filter(|rpc| rpc.port == Port::Grpc && rpc.requirement.starts_with("Namespace")) {
        let is_admin = rpc.path.starts_with("/bristlecone.");
        let began = std::time::Instant::now();
        // Other RPCs could delete the namespace, or wait.
        if !is_admin && (rpc.requirement != "NamespaceRead" || rpc.may_wait) {
            continue;
        }
        let outcomes = join_all((0..CALLS).map(|_| tenant.send_once(rpc.path, request.clone()))).await;
        // A handler of Temporal's API may reject an incomplete request before it admits the call.
        let is_admitted = |outcome: &&Result<Bytes, Status>| {
            outcome
                .as_ref()
                .err()
                .is_none_or(|status| is_admin && status.code() != Code::ResourceExhausted)
        };
        let admitted = outcomes.iter().filter(is_admitted).count();
        let allowed = 3 + began.elapsed().as_secs();
        assert!(
            admitted as u64 <= allowed,
            "{} admitted {admitted} of {CALLS} calls",
            rpc.name
        );
    }
    let who_am_i = path::<WhoAmIRequest>();
    let admitted = async |client: &Client| {
        join_all((0..CALLS).map(|_| client.send_once(&who_am_i, Bytes::new())))
            .await
            .iter()
            .flatten()
            .count()
    };
    assert!(
        admitted(&tenant).await < CALLS,
        "a tenant's cluster-wide calls are limited"
    );
    assert_eq!(admitted(&root).await, CALLS);
}

#[tier(long)]
async fn cluster_wide_calls_of_a_tenant_leave_the_node_limit_to_others() {
    let mut secured = Secured::unstarted("node-limit", 1, &[]);
    secured.start().await;
    secured.cluster.kill_all();
    secured
        .cluster
        .node(1)
        .flags
        .extend(["namespaceRPS=1", "rps=20"].map(|key| format!("--set=frontend.{key}")));
    secured.cluster.start_all();
    let tenant = secured.client(1, "tenant", &["shop:read"]);
    let other = secured.client(1, "other", &["bank:read"]);
    tenant.send(&describe(SHOP)).await.expect("the node is ready");
    let who_am_i = path::<WhoAmIRequest>();
    let began = std::time::Instant::now();
    let admitted = join_all((0..200).map(|_| tenant.send_once(&who_am_i, Bytes::new())))
        .await
        .iter()
        .flatten()
        .count();
    assert!(
        admitted as u64 <= 3 + began.elapsed().as_secs(),
        "{admitted} calls were admitted"
    );
    other
        .send_once(&who_am_i, Bytes::new())
        .await
        .expect("another tenant is admitted");
}

/// Asserts that the first final response to a request is the rejection for this quota.
pub(super) async fn rejected<Q: Name>(client: &Client, request: &Q, quota: &str) {
    until(quota, || async {
        let status = client
            .send_once(&path::<Q>(), request.encode_to_vec().into())
            .await
            .expect_err(quota);
        ensure!(
            status.code() == Code::ResourceExhausted && status.message().contains(quota),
            "{status:?}"
        );
        Ok(())
    })
    .await;
}

/// Waits until every node reports such a usage of [`SHOP`].
async fn wait_for_usage(secured: &Secured, holds: impl Fn(&Value) -> bool) {
    let token = secured.issuer.token("reader", &["shop:read"]);
    for number in secured.cluster.numbers() {
        until_costly("the usage", || async {
            let output = secured.cluster.command(
                number,
                "namespace",
                &["usage", "-n", SHOP, "-o", "json", "--tls=false", "--api-key", &token],
            );
            let usage: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if holds(&usage[0]) { Ok(()) } else { Err(output) }
        })
        .await;
    }
}
