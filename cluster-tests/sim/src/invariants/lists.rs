//! Lists and counts are complete and have no duplicates, also with a stale shard map and across a split.
//!
//! No run of the workload's namespace is deleted. So a count is at least the number of runs that were known before it,
//! and at most the length of any later list.

use std::collections::BTreeSet;
use std::sync::Arc;

use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, ListWorkflowExecutionsRequest,
};
use tokio::time::sleep;
use tonic::Status;

use crate::clients::NAMESPACE;
use crate::node::SimNode;
use crate::rng::Rng;
use crate::tenants::timed;
use crate::world::World;

/// In the default order, a run changes its place when it closes, so several pages could rightly miss or repeat it.
const STABLE_ORDER: &str = "ORDER BY StartTime DESC";

/// Counts and lists through random nodes, until cancelled.
pub async fn watch(world: Arc<World>, mut rng: Rng) {
    loop {
        sleep(rng.millis(500..=4_000)).await;
        // A call may fail during a fault. Only a wrong response is a violation.
        drop(check(&world, &mut rng, None).await);
    }
}

/// Counts and then lists all runs, through `node` or random nodes, and reports a wrong response as a violation.
///
/// # Errors
/// Returns the status of a failed RPC.
pub async fn check(world: &World, rng: &mut Rng, node: Option<&Arc<SimNode>>) -> Result<(), Status> {
    let api = |rng: &mut Rng| node.map_or_else(|| world.service(rng), |node| world.service_of(Arc::clone(node)));
    let known: BTreeSet<String> = world.ledger.known.lock().runs.keys().cloned().collect();
    let request = CountWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        query: String::new(),
    };
    let count = api(rng)
        .count_workflow_executions(timed(request))
        .await?
        .into_inner()
        .count;
    if count < known.len() as i64 {
        world.report_violation(format!(
            "lists: {count} runs were counted, but {} were known before",
            known.len()
        ));
    }

    let is_paged = rng.per_mille(500);
    let mut request = ListWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    if is_paged {
        request.query = STABLE_ORDER.into();
        request.page_size = i32::try_from(known.len() / 3 + 1).unwrap_or(1);
    }
    let mut listed = BTreeSet::new();
    let mut page_end = None;
    loop {
        let page = api(rng)
            .list_workflow_executions(timed(request.clone()))
            .await?
            .into_inner();
        let runs = Vec::from_iter(
            page.executions
                .into_iter()
                .filter_map(|info| Some((info.start_time, info.execution?))),
        );
        for (start, run) in &runs {
            // Runs that started at the same instant are in the default order, so one that closes can cross a page's end.
            let is_tied = page_end.as_ref().is_some_and(|(at, last)| at == start && last != run);
            if !listed.insert(run.run_id.clone()) && !is_tied {
                world.report_violation(format!("lists: {} {} is listed twice", run.workflow_id, run.run_id));
            }
        }
        page_end = runs.last().cloned();
        match (page.next_page_token.is_empty(), is_paged) {
            (true, _) => break,
            (false, true) => request.next_page_token = page.next_page_token,
            (false, false) => return Ok(()),
        }
    }
    if let Some(run_id) = known.difference(&listed).next() {
        world.report_violation(format!(
            "lists: a list of {} runs lacks {run_id}, which was known before",
            listed.len()
        ));
    }
    if count > listed.len() as i64 {
        world.report_violation(format!(
            "lists: {count} runs were counted, but only {} are listed",
            listed.len()
        ));
    }
    world.counters.count("list checked");
    Ok(())
}
