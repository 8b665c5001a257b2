//! A distant broker adds no round trip to a workflow, because offers and claims overlap the commits.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, RespondActivityTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
};
use tokio::time::Instant;

use super::metadata::register;
use super::{TestCluster, poll};
use crate::script;
use crate::tenants::{Tenant, timed};
use crate::wire::Service;

const ROUND_TRIP: Duration = Duration::from_millis(100);
/// The commits of a workflow with one activity.
const COMMITS: u32 = 5;

/// Calls only the shard's leader. The two queues have different brokers, so at least one of them is remote.
pub(super) async fn costs_no_round_trip(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [leader, ..]) = cluster.roles().await?;
    let tenant = register(cluster, &leader).await?;
    let nodes = cluster.world.nodes();
    let latency = ROUND_TRIP / 2;
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.number != from.number) {
            cluster
                .world
                .network
                .set_latency(&from.host, &to.host, latency..=latency);
        }
    }
    let mut fastest = Duration::MAX;
    for number in 0..5 {
        let began = Instant::now();
        run_workflow(&cluster.api(&leader), &tenant, &format!("w-{number}")).await?;
        fastest = fastest.min(began.elapsed());
    }
    ensure!(
        fastest < ROUND_TRIP * (COMMITS + 1),
        "a workflow took {fastest:?}, with round trips of {ROUND_TRIP:?}"
    );
    Ok(())
}

/// Sends each poll together with the call that creates its task, as a worker with idle pollers would.
async fn run_workflow(api: &Service, tenant: &Tenant, id: &str) -> anyhow::Result<()> {
    let mut caller = api.clone();
    let mut poller = api.clone();
    let completion = |task_token, command| RespondWorkflowTaskCompletedRequest {
        task_token,
        commands: vec![command],
        ..Default::default()
    };
    let (task, started) = tokio::join!(
        poll(api, &tenant.name),
        caller.start_workflow_execution(tenant.start(id))
    );
    started?;

    let schedule = completion(task?.task_token, script::activity("a", ""));
    let namespace = tenant.name.clone();
    let task_queue = Some(script::queue());
    let request = timed(PollActivityTaskQueueRequest {
        namespace,
        task_queue,
        ..Default::default()
    });
    let (activity, scheduled) = tokio::join!(
        poller.poll_activity_task_queue(request),
        caller.respond_workflow_task_completed(schedule)
    );
    scheduled?;

    let task_token = activity?.into_inner().task_token;
    let result = RespondActivityTaskCompletedRequest {
        task_token,
        ..Default::default()
    };
    let (task, completed) = tokio::join!(poll(api, &tenant.name), caller.respond_activity_task_completed(result));
    completed?;

    caller
        .respond_workflow_task_completed(completion(task?.task_token, script::complete("")))
        .await?;
    Ok(())
}
