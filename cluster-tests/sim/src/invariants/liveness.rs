//! Once faults stop, every started workflow finishes within a bounded time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::clients;
use crate::rng::Rng;
use crate::world::{World, name};

/// How long a workflow may take to close. No script needs nearly this long, even if its workers stall at every step.
pub const COMPLETION_TIMEOUT: Duration = Duration::from_secs(150);

/// Waits until every known workflow has closed, and reports a violation on timeout.
pub async fn wait(world: &Arc<World>) {
    let rng = &mut Rng::of(world.options.seed, "wakes");
    let mut since = Instant::now();
    let mut started_before = world.counters.get("workflow started");
    let mut closed: BTreeSet<String> = BTreeSet::new();
    loop {
        let known: BTreeSet<String> = {
            let known = world.ledger.known.lock();
            known
                .runs
                .values()
                .map(|run| run.workflow_id.clone())
                .chain(known.workflows.iter().cloned())
                .collect()
        };
        let started = world.counters.get("workflow started");
        // Workflows that share an id run one after another, so restart the timeout whenever a workflow starts. This
        // cannot extend the wait forever, because the number of workflows is bounded.
        if started > started_before {
            since = Instant::now();
            started_before = started;
        }
        // A schedule keeps starting workflows until it is deleted.
        let deleted = world.counters.get("schedule deleted") == world.options.schedules;
        let all_started = started == world.options.workflows && deleted;
        let open: Vec<String> = known.difference(&closed).cloned().collect();
        if open.is_empty() && all_started {
            return;
        }
        if since.elapsed() > COMPLETION_TIMEOUT {
            let missing = world.options.workflows - started;
            for workflow_id in &open {
                trace_stuck_workflow(world, rng, workflow_id).await;
            }
            return world.report_violation(format!(
                "liveness: {open:?} did not finish, and {missing} were never started"
            ));
        }
        for workflow_id in open {
            let ended = clients::is_closed(world, rng, &workflow_id).await == Some(true);
            // A shared workflow id can get a new run until all planned starts have succeeded. Keep checking it until
            // then.
            if ended && (all_started || !workflow_id.starts_with("shared")) {
                closed.insert(workflow_id);
            }
            if world.ledger.has_failed() {
                return;
            }
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Writes the history and pending work of a stuck workflow to the trace.
async fn trace_stuck_workflow(world: &World, rng: &mut Rng, workflow_id: &str) {
    let Ok(description) = clients::describe(world, rng, workflow_id, "").await else {
        return;
    };
    let execution = description
        .workflow_execution_info
        .and_then(|info| info.execution)
        .unwrap_or_default();
    let events = clients::history(world, rng, workflow_id, &execution.run_id)
        .await
        .unwrap_or_default();
    let names: Vec<String> = events.iter().map(name).collect();
    world.trace.line(&format!(
        "{workflow_id} {} is stuck after {}",
        execution.run_id,
        names.join(", ")
    ));
    let pending = (
        description.pending_workflow_task,
        description.pending_activities,
        description.pending_children,
    );
    world
        .trace
        .line(&format!("{workflow_id} {} has pending {pending:?}", execution.run_id));
}
