//! Lists, counts, concurrency limits and namespace deletion stay exact while shards split.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::cluster::connect;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeNamespaceRequest, ListWorkflowExecutionsRequest};
use bristlecone_storage::state::keys::{self, Key, SLOTS};
use bristlecone_storage::state::{Direction, Read, RocksOptions, RocksStore};
use bristlecone_tier::tier;
use bytes::Bytes;
use tonic::Code;

use super::concurrency::{Open, QUEUE, expect_running, limit, schedule, terminate, work};
use super::{json, status_with_leaders};

const RUNS: usize = 120;

#[tier(long)]
async fn lists_and_counts_are_complete_during_splits() {
    let cluster = Cluster::start("split-lists", 3).await;
    let apis = Api::per_node(&cluster.addresses());
    let ids = start_runs(&apis[0]).await;
    let (first_page, token) = page(&apis[0], Bytes::new()).await;

    let is_splitting = Cell::new(true);
    let splits = async {
        split_every_shard(&cluster).await;
        is_splitting.set(false);
    };
    let reads = async {
        for api in apis.iter().cycle().take_while(|_| is_splitting.get()) {
            assert_eq!(api.count("").await.expect("counted"), RUNS as i64);
            assert_eq!(
                api.count("WorkflowId STARTS_WITH 'w-'").await.expect("counted"),
                RUNS as i64
            );
            assert_eq!(list_rest(api, Vec::new(), Bytes::new()).await, ids);
        }
    };
    tokio::join!(splits, reads);

    assert_eq!(
        list_rest(&apis[1], first_page, token).await,
        ids,
        "a page token from before the splits"
    );
    for id in &ids {
        assert_eq!(
            apis[2].count(&format!("WorkflowId = '{id}'")).await.expect("counted"),
            1,
            "{id}"
        );
    }
    let verified = json(
        &cluster.command(1, "visibility", &["verify", "--namespace", NAMESPACE, "-o", "json"]),
        0,
    );
    assert_eq!(verified["checked"], RUNS);
}

#[tier(long)]
async fn a_concurrency_limit_holds_across_splits() {
    let cluster = Cluster::start("split-limit", 3).await;
    limit(&cluster, 1, &["set", "-t", QUEUE, "--per-key", "4"]).await;
    let api = Api::new(&cluster.addresses());
    let mut open: Open = (0..24)
        .map(|number| (format!("a{number}"), ["big", "small"][number % 2]))
        .collect();
    for (id, key) in &open {
        schedule(&api, id, key).await;
    }
    let workers: Vec<_> = Api::per_node(&cluster.addresses())
        .into_iter()
        .map(|api| tokio::spawn(work(api)))
        .collect();
    let running = expect_running(&api, &open, [4, 4]).await;

    split_every_shard(&cluster).await;
    assert_eq!(expect_running(&api, &open, [4, 4]).await, running);
    // Each round frees all permits, so in the end every activity has started, in whichever half it is.
    for _ in 0..3 {
        for id in expect_running(&api, &open, [4, 4]).await {
            terminate(&api, &id).await;
            open.remove(&id);
        }
    }
    workers.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tier(ci)]
async fn a_namespace_that_is_deleted_during_splits_leaves_no_runs() {
    let mut cluster = Cluster::start("split-deletion", 1).await;
    let api = Api::new(&cluster.addresses());
    let namespace_id = api.namespace_id().await.expect("described");
    start_runs(&api).await;

    let deletion = until("the deletion", || async {
        let request = DeleteNamespaceRequest {
            namespace: NAMESPACE.into(),
            ..Default::default()
        };
        match OperatorServiceClient::new(connect(&cluster.address(1)).await?)
            .delete_namespace(request)
            .await
        {
            Err(status) if status.code() != Code::NotFound => Err(anyhow::Error::from(status)),
            _ => Ok(()),
        }
    });
    let splits = async {
        split_every_shard(&cluster).await;
        split_every_shard(&cluster).await;
    };
    tokio::join!(deletion, splits);
    until("the end of the namespace's record", || async {
        let request = DescribeNamespaceRequest {
            id: namespace_id.clone(),
            ..Default::default()
        };
        let described = api.call(request, |mut client, request| async move {
            client.describe_namespace(request).await
        });
        ensure!(
            described.await.is_err_and(|status| status.code() == Code::NotFound),
            "it still exists"
        );
        Ok(())
    })
    .await;

    assert!(cluster.node(1).stop().await.success());
    let store = RocksStore::open(&cluster.node(1).data_dir().join("state"), RocksOptions::small()).expect("stopped");
    let scanned = store.scan(&keys::slot_range(0, SLOTS), Direction::Forward, &mut |key, _| {
        let parsed = Key::parse(key);
        let is_left = matches!(
            parsed,
            Ok((_, Key::Visibility { .. } | Key::Entity { .. } | Key::History { .. }))
        );
        assert!(!is_left, "{parsed:?} is left");
        ControlFlow::Continue(())
    });
    scanned.expect("scan the store");
}

async fn split_every_shard(cluster: &Cluster) {
    for shard in status_with_leaders(cluster).await.shards {
        cluster.split(shard.group_id).await;
    }
}

/// Starts workflows that stay open, and returns their ids in order.
async fn start_runs(api: &Api) -> Vec<String> {
    let ids: BTreeSet<String> = (0..RUNS).map(|number| format!("w-{number}")).collect();
    let starts = ids.iter().map(|id| api.start(id, "Listed", "unpolled", &(), id));
    futures::future::try_join_all(starts).await.expect("started");
    ids.into_iter().collect()
}

/// Adds the workflow ids of all pages from `token` on to `found`, and sorts them.
async fn list_rest(api: &Api, mut found: Vec<String>, mut token: Bytes) -> Vec<String> {
    loop {
        let (ids, next) = page(api, token).await;
        found.extend(ids);
        if next.is_empty() {
            found.sort();
            return found;
        }
        token = next;
    }
}

/// Returns the workflow ids of one page, and the token of the next.
async fn page(api: &Api, next_page_token: Bytes) -> (Vec<String>, Bytes) {
    let namespace = NAMESPACE.to_string();
    let request = ListWorkflowExecutionsRequest {
        namespace,
        page_size: 25,
        next_page_token,
        ..Default::default()
    };
    let listed = api.call(request, |mut client, request| async move {
        client.list_workflow_executions(request).await
    });
    let listed = listed.await.expect("listed");
    let ids = listed
        .executions
        .into_iter()
        .filter_map(|info| info.execution)
        .map(|run| run.workflow_id);
    (ids.collect(), listed.next_page_token)
}
