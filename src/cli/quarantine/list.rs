//! `bristlecone quarantine list`: lists quarantined workflows, schedules and standalone activities.

use bristlecone_diagnostics::cluster_status::{ClusterView, shard_status};
use serde_json::json;

use crate::Outcome;
use crate::cluster::client::Target;
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

pub(super) async fn run(target: Target) -> anyhow::Result<Outcome> {
    let status = target.status().await?;
    let view = ClusterView::new(&status);
    let mut workflows = Vec::new();
    for group in view.groups.iter().filter(|group| group.kind == "shard") {
        let shard = group.leader.and_then(|leader| shard_status(&status, leader, group.id));
        let shard = shard.ok_or_else(|| {
            anyhow::anyhow!(
                "cannot list the quarantined workflows: shard {} has no leader; retry later",
                group.id
            )
        })?;
        workflows.extend(&shard.quarantined);
    }
    let count = view.quarantined_workflows;
    match target.output {
        Output::Json => {
            let listed = workflows.iter().map(|workflow| {
                json!({
                    "namespace": workflow.namespace,
                    "workflow_id": workflow.workflow_id,
                    "reason": workflow.reason,
                })
            });
            print_json(&json!({ "count": count, "workflows": listed.collect::<Vec<_>>() }));
        }
        Output::Table => {
            let mut rows = table(&["NAMESPACE", "WORKFLOW", "REASON"]);
            for workflow in &workflows {
                rows.add_row([&workflow.namespace, &workflow.workflow_id, &workflow.reason]);
            }
            print_line(&rows);
            if count > workflows.len() as u64 {
                print_line(format_args!("showing {} of {count}", workflows.len()));
            }
        }
    }
    Ok(Outcome::Done)
}
