//! Task queues that do not fit into memory are evicted, and are still served from storage.

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, PollActivityTaskQueueResponse, PollWorkflowTaskQueueResponse,
    RespondWorkflowTaskCompletedRequest,
};
use bristlecone_tier::tier;

use super::attacks::schedule_activity;
use super::hostile::{HOSTILE, Hostile, for_each_concurrent, poll_request, queue, start_request};
use super::{Honest, metric};

const WORKFLOWS: usize = 10;
const QUEUES_PER_WORKFLOW: usize = 500;

fn name(workflow: usize, number: usize) -> String {
    format!("{workflow}-{number:0500}")
}

#[tier(long)]
async fn task_queues_beyond_the_budget_are_evicted_and_still_served() {
    let mut cluster = Cluster::unstarted("memory-queues", 1);
    let port = free_port();
    cluster
        .node(1)
        .flags
        .extend(["--memory-limit=256MiB".to_owned(), format!("--metrics-port={port}")]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let hostile = &Hostile::register(&cluster).await;
    let honest = Honest::new(cluster.addresses());
    honest
        .work_during(for_each_concurrent(WORKFLOWS, 1, |workflow| {
            schedule_on_many_queues(hostile, workflow)
        }))
        .await;
    check_accounts(port, &["backlogs", "brokers"]).await;
    poll_some(hostile, 0).await;

    cluster.kill_all();
    cluster.start_all();
    cluster.wait_healthy().await;
    honest.work_during(poll_some(hostile, 1)).await;
    check_accounts(port, &["backlogs"]).await;
}

async fn schedule_on_many_queues(hostile: &Hostile, workflow: usize) {
    hostile
        .call_until_ok::<_, ()>(0, &start_request(&workflow.to_string(), "queues"))
        .await;
    let task: PollWorkflowTaskQueueResponse = hostile.call_until_ok(0, &poll_request(HOSTILE, "queues")).await;
    let commands = (0..QUEUES_PER_WORKFLOW)
        .map(|n| schedule_activity(&n.to_string(), &name(workflow, n)))
        .collect();
    let namespace = HOSTILE.to_owned();
    let task_token = task.task_token;
    let done = RespondWorkflowTaskCompletedRequest {
        namespace,
        task_token,
        commands,
        ..Default::default()
    };
    hostile.call_until_ok::<_, ()>(0, &done).await;
}

/// Polls every hundredth queue, beginning with `first`.
async fn poll_some(hostile: &Hostile, first: usize) {
    for_each_concurrent(WORKFLOWS * QUEUES_PER_WORKFLOW / 100, 10, |n| async move {
        let workflow = n % WORKFLOWS;
        let number = n / WORKFLOWS * 100 + first;
        let namespace = HOSTILE.to_owned();
        let task_queue = queue(&name(workflow, number));
        let poll = PollActivityTaskQueueRequest {
            namespace,
            task_queue,
            ..Default::default()
        };
        let task: PollActivityTaskQueueResponse = hostile.call_until_ok(0, &poll).await;
        assert_eq!(task.activity_id, number.to_string());
    })
    .await;
}

async fn check_accounts(port: u16, accounts: &[&str]) {
    for account in accounts {
        let read = |name: &'static str| async move {
            metric(port, &format!("memory_budget_{name}{{account=\"{account}\"}}"))
                .await
                .unwrap_or(0.0)
        };
        until("evictions that keep the account within its capacity", || async {
            let evictions = read("evictions").await;
            let used = read("used_bytes").await;
            let is_bounded = evictions > 0.0 && used > 1.0 && used <= 1.25 * read("capacity_bytes").await;
            if is_bounded {
                Ok(())
            } else {
                Err((account, evictions, used))
            }
        })
        .await;
    }
}
