//! The list of task queues, while shards split and fail over. With small caches, they evict most queues.

use std::sync::Arc;

use anyhow::ensure;
use bristlecone_proto::admin::ListTaskQueuesRequest;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionRequest;

use super::TestCluster;
use super::metadata::register;
use super::splits::{split, widest};
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::options::Options;
use crate::run::retry_until_ok;
use crate::tenants::timed;

const QUEUES: u64 = 20;

/// Every list must have each queue once and in order, with exactly its tasks.
pub(super) async fn list(seed: u64, small_caches: bool) -> anyhow::Result<()> {
    let cluster = &TestCluster::with_options(Options { shards: 1, small_caches, ..Options::draw(seed) }).await?;
    let (shard, [_, _, node]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    for (name, tasks) in expected() {
        for number in 0..tasks {
            let task_queue = Some(TaskQueue { name: name.clone(), ..TaskQueue::default() });
            let start = StartWorkflowExecutionRequest { task_queue, ..tenant.start(&format!("{name}-{number}")) };
            cluster.api(&node).start_workflow_execution(start).await?;
        }
    }
    check(cluster, &node, &tenant.name).await?;
    let parent = widest(cluster)?;
    tokio::try_join!(biased; split(cluster, &parent), check(cluster, &node, &tenant.name))?;
    let leader = cluster.leader(shard)?;
    cluster.world.crash(&leader, true);
    check(cluster, &cluster.other(&[&leader])?, &tenant.name).await
}

/// Returns the name of each queue and the number of its tasks.
fn expected() -> Vec<(String, u64)> {
    (0..QUEUES).map(|number| (format!("queue-{number:02}"), 1 + number % 3)).collect()
}

async fn check(cluster: &TestCluster, node: &Arc<SimNode>, namespace: &str) -> anyhow::Result<()> {
    for page_size in [1, 7, 100] {
        let mut request = ListTaskQueuesRequest { namespace: namespace.into(), page_size, ..Default::default() };
        let mut listed = Vec::new();
        loop {
            let call = async || admin(&cluster.world, node).list_task_queues(timed(request.clone())).await;
            let page = retry_until_ok(call).await?.into_inner();
            listed.extend(page.queues.into_iter().map(|it| (it.name, it.total.unwrap_or_default().backlog_count)));
            request.next_page_token = page.next_page_token;
            if request.next_page_token.is_empty() {
                break;
            }
        }
        ensure!(listed == expected(), "violated: lists: the task queues in pages of {page_size} are {listed:?}");
    }
    Ok(())
}
