//! A workflow task reaches exactly one worker, and does not wait for a worker that is not there.

use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::program::Program;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_proto::temporal::api::taskqueue::v1::{StickyExecutionAttributes, TaskQueue};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueRequest, RespondWorkflowTaskCompletedRequest,
};
use bristlecone_tier::tier;

use super::isolation::{call, hour, patient, poll_workflow, start};
use super::status_with_leaders;

#[tier(long, needs(python_sdk))]
async fn local_activities_run_once_across_transfers_and_graceful_stops() {
    let mut cluster = Cluster::start("local-activities", 3).await;
    let mut program = workers(&cluster);
    assert_once(&mut cluster, &mut program, async |cluster| {
        assert!(cluster.node(1).stop().await.success());
        cluster.node(1).start().expect("restart the node");
    })
    .await;
    assert_once(&mut cluster, &mut program, async |cluster| {
        for shard in status_with_leaders(cluster).await.shards {
            let to = cluster.id_of(cluster.leader(shard.group_id).await % 3 + 1).await;
            // This fails if the reconciler is transferring the shard, which serves just as well.
            cluster.cli(
                2,
                &[
                    "transfer-leader",
                    "--group",
                    &shard.group_id.to_string(),
                    "--to",
                    &to.to_string(),
                ],
            );
        }
    })
    .await;
}

#[tier(long, needs(python_sdk))]
async fn with_durable_starts_local_activities_run_once_across_a_crash() {
    let mut cluster = Cluster::unstarted("durable-starts", 3);
    for number in cluster.numbers() {
        cluster
            .node(number)
            .flags
            .extend(["--set", "bristlecone.durableWorkflowTaskStarts=true"].map(String::from));
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let mut program = workers(&cluster);
    program.ask("hold").await;
    // Node 1 has polls, and leads at least one shard.
    cluster.node(1).kill();
    cluster.node(1).start().expect("restart the node");
    cluster.wait_healthy().await;
    assert_eq!(program.ask("release").await, "[]");
}

#[tier(long, idle)]
async fn a_sticky_queue_that_was_never_polled_keeps_a_task_only_just_after_a_completion() {
    let cluster = Cluster::start("unpolled-sticky", 3).await;
    let api = patient(&Api::new(&cluster.addresses()));
    let namespace = "default";
    let sticky = |id: &str| {
        Some(TaskQueue {
            name: id.into(),
            kind: TaskQueueKind::Sticky.into(),
            normal_name: "q".into(),
        })
    };
    for (id, idle_seconds) in [("gone", 11), ("new", 0)] {
        start(&api, namespace, id, "q").await.expect("started");
        let token = poll_workflow(&api, namespace, "q").await.task_token;
        let attributes = StickyExecutionAttributes {
            worker_task_queue: sticky(id),
            schedule_to_start_timeout: hour(),
        };
        call!(
            api,
            respond_workflow_task_completed,
            RespondWorkflowTaskCompletedRequest {
                task_token: token,
                sticky_attributes: Some(attributes)
            }
        )
        .expect("completed");
        sleep_for(Duration::from_secs(idle_seconds)).await;
    }
    for id in ["new", "gone"] {
        api.signal(id, "s", &(), id).await.expect("signaled");
    }
    let moved = poll_workflow(&api, namespace, "q").await;
    assert_eq!(moved.workflow_execution.unwrap_or_default().workflow_id, "gone");
    let kept = call!(
        api,
        poll_workflow_task_queue,
        PollWorkflowTaskQueueRequest {
            namespace: namespace.into(),
            task_queue: sticky("new")
        }
    );
    assert_eq!(
        kept.expect("polled").workflow_execution.unwrap_or_default().workflow_id,
        "new"
    );
}

/// Starts a client on node 2, and a worker on each of the nodes 1 and 2.
fn workers(cluster: &Cluster) -> Program {
    Program::python(
        "local_activities",
        &cluster.address(2),
        &[&cluster.address(1), &cluster.address(2)],
    )
}

/// Checks that `disturb` repeats no local activity. On a busy machine a leader can stall and be deposed, which may
/// repeat some, so such a round is run again.
async fn assert_once(cluster: &mut Cluster, program: &mut Program, disturb: impl AsyncFn(&mut Cluster)) {
    let failed_epochs = |cluster: &mut Cluster| {
        let log: String = cluster.running_nodes().map(|node| node.log()).collect();
        log.lines()
            .filter(|line| line.contains("shard epoch ended") && !line.contains("transfer"))
            .count()
    };
    for retries_left in (0..3).rev() {
        let before = failed_epochs(cluster);
        program.ask("hold").await;
        disturb(cluster).await;
        cluster.wait_healthy().await;
        let problems = program.ask("release").await;
        if problems == "[]" {
            return;
        }
        assert!(retries_left > 0 && failed_epochs(cluster) > before, "{problems}");
    }
}
