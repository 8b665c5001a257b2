//! The calls of the benchmark's `search` scenario: visibility queries over the existing workflows, including those that
//! earlier benchmarks left behind.

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, ListWorkflowExecutionsRequest,
};

use super::client::Client;

const PAGE: i32 = 20;
const DAY: std::time::Duration = std::time::Duration::from_secs(86_400);

/// Lists one page with a three-predicate filter, newest first, and verifies the results.
///
/// # Errors
/// Fails if the RPC fails permanently, or if the page is out of order or does not match the filter.
pub async fn page(client: &Client, number: u64) -> anyhow::Result<()> {
    let since = jiff::Timestamp::try_from(std::time::SystemTime::now() - DAY)?;
    // Alternate between closed and open workflows.
    let (name, status) = if number.is_multiple_of(2) {
        ("Completed", Status::Completed)
    } else {
        ("Running", Status::Running)
    };
    let request = ListWorkflowExecutionsRequest {
        namespace: client.namespace(),
        page_size: PAGE,
        query: format!(
            "WorkflowType = 'bench' AND ExecutionStatus = '{name}' AND StartTime > '{since}' ORDER BY StartTime DESC"
        ),
        ..ListWorkflowExecutionsRequest::default()
    };
    let listed = client.call(&request, |mut service, request| async move {
        service.list_workflow_executions(request).await
    });
    let listed = listed.await.context("listing workflows")?;
    let starts: Vec<_> = listed
        .executions
        .iter()
        .map(|found| found.start_time.map(|t| (t.seconds, t.nanos)))
        .collect();
    ensure!(
        starts.is_sorted_by(|one, next| one >= next),
        "the server did not list the workflows in the order of the query {:?}",
        request.query
    );
    let fits = listed
        .executions
        .iter()
        .all(|found| found.status() == status && found.r#type.as_ref().is_some_and(|kind| kind.name == "bench"));
    ensure!(
        fits,
        "the server listed a workflow that does not match the query {:?}",
        request.query
    );
    Ok(())
}

/// Counts workflows by status.
///
/// # Errors
/// Fails if the RPC fails permanently or the groups do not add up to the total.
pub async fn count(client: &Client) -> anyhow::Result<()> {
    let request = CountWorkflowExecutionsRequest {
        namespace: client.namespace(),
        query: "GROUP BY ExecutionStatus".into(),
    };
    let counted = client.call(&request, |mut service, request| async move {
        service.count_workflow_executions(request).await
    });
    let counted = counted.await.context("counting workflows")?;
    let sum: i64 = counted.groups.iter().map(|group| group.count).sum();
    ensure!(
        sum == counted.count,
        "group counts add up to {sum}, but the total is {}",
        counted.count
    );
    Ok(())
}
