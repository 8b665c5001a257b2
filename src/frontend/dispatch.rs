//! The steps that every decoded request takes around its handler.

use std::future::Future;

use super::freshness::Freshness;
use super::{Call, Frontend, Result, errors};

/// Admits a call, runs its handler, and ends it early if it waits in a namespace that is deleted.
///
/// `namespace_of` gives the request's namespace, which may be empty; `None` if the RPC concerns the whole cluster.
pub(super) async fn dispatch<Q, A: Default, W: Future<Output = Result<A>>>(
    rpc: &'static str,
    frontend: Frontend,
    call: Call,
    request: Q,
    handler: impl FnOnce(Frontend, Call, Q) -> W,
    namespace_of: fn(&Q) -> Option<&str>,
) -> Result<A> {
    let name = namespace_of(&request);
    if name.is_none() {
        frontend.admit_to_node()?;
    }
    let freshness = Freshness::before(rpc, &frontend, name).await?;
    let waits_in = name.filter(|_| may_wait(rpc)).and_then(|name| frontend.cluster().meta().namespace(name).cloned());
    let deleted = async {
        let Some(namespace) = &waits_in else { return std::future::pending().await };
        frontend.cluster().parts().meta.deletions().wait(&namespace.record.id).await;
        metrics::counter!("service_waits_ended_by_deletion").increment(1);
        // After an empty response a worker polls again at once, and finds a new namespace of the same name.
        if is_task_poll(rpc) { Ok(A::default()) } else { Err(errors::namespace_not_found(&namespace.record.name)) }
    };
    let outcome = tokio::select! {
        biased;
        outcome = handler(frontend.clone(), call, request) => outcome,
        outcome = deleted => outcome,
    };
    match outcome {
        Ok(response) => Ok(response),
        Err(rejection) => Err(freshness.confirm(&frontend, rejection).await),
    }
}

/// Whether the RPC can wait for a task, a worker or an event.
fn may_wait(rpc: &str) -> bool {
    rpc.starts_with("Poll")
        || matches!(
            rpc,
            "GetWorkflowExecutionHistory"
                | "DescribeActivityExecution"
                | "QueryWorkflow"
                | "UpdateWorkflowExecution"
                | "ExecuteMultiOperation"
        )
}

fn is_task_poll(rpc: &str) -> bool {
    rpc.starts_with("Poll") && rpc.ends_with("TaskQueue")
}
