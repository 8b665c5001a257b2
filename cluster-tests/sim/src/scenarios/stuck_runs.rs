//! Scenario: runs get stuck and recover while their shard changes its leader.

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, RespondWorkflowTaskFailedRequest,
};

use super::{TestCluster, complete_task, internals, poll, until};
use crate::script;
use crate::tenants::Tenant;

const NAMESPACE: &str = "default";

/// Checks that a run is counted as stuck from its third failure until it recovers, and as waiting while it has a task.
pub(super) async fn counted_across_a_failover(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [leader, survivor, _]) = cluster.roles().await?;
    let api = cluster.api(&survivor);
    let view = internals(&survivor)?.meta.view();
    let id = view
        .namespace(NAMESPACE)
        .context("the namespace is unknown")?
        .record
        .id
        .clone();
    let waiting = format!("BristleconeWaitingFor = 'WorkflowTask:{}'", script::queue().name);
    let expect = async |when: &str, expected: [i64; 3]| -> anyhow::Result<()> {
        let mut counts = Vec::new();
        for query in [
            "GROUP BY BristleconeStuck",
            "BristleconeStuck = 'WorkflowTaskFailing:idle'",
            waiting.as_str(),
        ] {
            let request = CountWorkflowExecutionsRequest {
                namespace: NAMESPACE.into(),
                query: query.into(),
            };
            counts.push(api.clone().count_workflow_executions(request).await?.into_inner().count);
        }
        ensure!(
            counts == expected,
            "violated: {when}, the counts are {counts:?} instead of {expected:?}"
        );
        Ok(())
    };

    api.clone()
        .start_workflow_execution(
            Tenant {
                name: NAMESPACE.into(),
                id,
            }
            .start("stuck"),
        )
        .await?;
    for _ in 0..3 {
        expect("before the third failure", [0, 0, 1]).await?;
        let task_token = poll(&api, NAMESPACE).await?.task_token;
        let failed = RespondWorkflowTaskFailedRequest {
            task_token,
            ..Default::default()
        };
        api.clone().respond_workflow_task_failed(failed).await?;
    }
    expect("after the third failure", [1, 1, 1]).await?;

    cluster.world.crash(&leader, false);
    until("another leader", async || cluster.leader(shard).is_ok()).await?;
    cluster.world.start(&leader);
    cluster.recovered().await?;
    expect("after a failover", [1, 1, 1]).await?;
    complete_task(&api, NAMESPACE, Vec::new()).await?;
    expect("after the recovery", [0, 0, 0]).await
}
