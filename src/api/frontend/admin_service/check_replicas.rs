//! `CheckReplicas` compares the rows of one Raft group's replicas, for as many rows as fit into one call. The client
//! repeats the call, from the key at which the previous call stopped.

use std::time::Duration;

use bristlecone_proto::admin::{CheckReplicasRequest, CheckReplicasResponse};
use bristlecone_proto::reply;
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
    let range = KeyRange {
        start: request.start,
        ..KeyRange::all()
    };
    let mut comparison = admin.control.compare_replicas(request.group_id, range)?;
    let started = Instant::now();
    while !comparison.is_done() && started.elapsed() < WORK_PER_CALL {
        let step = timeout_at(deadline, comparison.step()).await;
        if let Some(generation) = comparison.overtaken_generation() {
            if admin
                .await_split(request.group_id, generation, deadline.min(Instant::now() + RETRY_TIME))
                .await
            {
                // The shard has split during the comparison. Return the report so far. The client's next call continues
                // with the lower half of the slots, which this group keeps.
                break;
            }
            return Err(reply::failed_precondition(format!(
                "shard {} is being split; retry when `bristlecone cluster status` no longer shows the split",
                request.group_id
            )));
        }
        step.map_err(|_| {
            reply::plain(
                reply::code::UNAVAILABLE,
                format!(
                    "the replicas of group {} did not respond in time; retry",
                    request.group_id
                ),
            )
        })??;
    }
    Ok(comparison.into_report())
}
