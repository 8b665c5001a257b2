//! `CheckReplicas` compares the rows of one group's replicas, for as many rows as fit into one call.

use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::admin::{CheckReplicasRequest, CheckReplicasResponse};
use bristlecone_storage::state::KeyRange;
use tokio::time::{Instant, timeout_at};

use super::{Admin, RETRY_TIME, Result};

/// Working time per call, short enough for the client to update a progress bar.
const WORK_PER_CALL: Duration = Duration::from_secs(1);

pub(crate) async fn check_replicas(
    admin: &Admin,
    request: CheckReplicasRequest,
    deadline: Instant,
) -> Result<CheckReplicasResponse> {
    let range = KeyRange { start: request.start, ..KeyRange::all() };
    let mut comparison = admin.control.compare_replicas(request.group_id, range)?;
    let started = Instant::now();
    while !comparison.is_done() && started.elapsed() < WORK_PER_CALL {
        let step = timeout_at(deadline, comparison.step()).await;
        if let Some(generation) = comparison.overtaken_generation() {
            // The client's next call continues with the lower half.
            await_split(admin, request.group_id, generation, deadline).await?;
            break;
        }
        step.map_err(|_| reply::plain(reply::code::UNAVAILABLE, "the replicas did not respond in time; retry"))??;
    }
    Ok(comparison.into_report())
}

/// Waits until this node's map has the split of a shard's `generation`.
async fn await_split(admin: &Admin, group_id: u64, generation: u64, deadline: Instant) -> Result<()> {
    let mut views = admin.meta.watch();
    let published = views.wait_for(|view| view.shard(group_id).is_some_and(|shard| shard.generation > generation));
    if timeout_at(deadline.min(Instant::now() + RETRY_TIME), published).await.is_ok_and(|view| view.is_ok()) {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "shard {group_id} is being split; retry when `bristlecone cluster status` no longer shows the split"
    )))
}
