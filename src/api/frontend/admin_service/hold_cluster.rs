//! `HoldCluster` stops a running cluster's workflows until `ResumeCluster`. The call commits the hold, and then
//! fences the shards. A *final* hold instead appends a stop to the owner log, as a takeover does, and waits for the
//! final point.

use bristlecone_backup::owner_log::{is_unsupported, stop_entry};
use bristlecone_backup::takeover::{Halt, owned_by, stop_number};
use bristlecone_engine::metadata::ownership;
use bristlecone_proto::admin::{HoldClusterRequest, HoldClusterResponse};
use bristlecone_proto::node::{Done, meta_call};
use bristlecone_proto::{Required, reply};
use bristlecone_runtime::planted;
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn hold_cluster(
    admin: &Admin,
    request: HoldClusterRequest,
    deadline: Instant,
) -> Result<HoldClusterResponse> {
    admin.meta.catch_up().await?;
    if request.is_final {
        let mut response = HoldClusterResponse {
            stop: request.stop,
            ..HoldClusterResponse::default()
        };
        match Box::pin(hold_finally(admin, &mut response)).await {
            Ok(()) => {}
            Err(Halt::Waiting(reason)) => response.waiting_for = reason,
            Err(Halt::Refused(rejection)) => return Err(rejection),
            Err(Halt::Plan(_) | Halt::Loss(_)) => return Err(reply::not_understood("step of a final hold")),
        }
        return Ok(response);
    }

    let cluster = admin
        .meta
        .call(meta_call::Kind::Hold(Done {}), deadline)
        .await?
        .cluster
        .required("MetaReply.cluster")?;
    if !planted!(HoldNotFenced) {
        // The id only says whose memory the fence's requests use. Pass the cluster's id, so that the fence does not
        // wait behind any namespace's requests.
        admin
            .namespace_data
            .fence_shards(&cluster.cluster_id, deadline)
            .await
            .map_err(|mut rejection| {
                rejection.message = format!(
                    "the cluster is held only in part, because some shards have not confirmed the hold; repeat the \
                     command. Cause: {}",
                    rejection.message
                );
                rejection
            })?;
    }
    Ok(HoldClusterResponse {
        hold: cluster.hold,
        ..HoldClusterResponse::default()
    })
}

/// Creates or joins the stop in `response.stop`, which it sets if it is 0, and describes the final point.
async fn hold_finally(admin: &Admin, response: &mut HoldClusterResponse) -> std::result::Result<(), Halt> {
    let view = admin.meta.view();
    let has_log = view.ownership().is_some_and(|known| !known.uri.is_empty());
    if view.is_clone() || (!has_log && view.backup.target.is_none()) {
        return Err(Halt::refused(
            "--final needs a backup destination, and a cluster that is not a clone; see `bristlecone backup schedule`",
        ));
    }

    let is_stored = admin.backup.read_owner_log().await?;
    let view = admin.meta.view();
    let not_settled = || Halt::Waiting("the owner log to name this cluster; see `bristlecone backup status`".into());
    let known = view.ownership().ok_or_else(not_settled)?;
    if !is_stored && !known.uri.is_empty() {
        match admin.backup.check_not_held_elsewhere(&known.uri).await {
            Err(bristlecone_backup::Error::Refused(reason)) => return Err(Halt::refused(reason.to_string())),
            checked => checked?,
        }
    }
    // The takeover that follows would refuse such a store, so do not stop the cluster for it.
    if response.stop == 0
        && !ownership::is_stop(known)
        && let Err(error) = admin.backup.owner_log().check_writable(known).await
        && is_unsupported(&error)
    {
        return Err(Halt::refused(format!(
            "--final needs a store that can decide between two clusters: {error}. Otherwise use `bristlecone cluster \
             hold` and `bristlecone backup run`, and take over with --without-bucket"
        )));
    }
    if ownership::is_unrecorded(known) {
        return Err(not_settled());
    }
    if known.owner_id != view.cluster.cluster_id {
        return Err(owned_by(&known.owner_id).into());
    }
    // The final point goes to the current destination, so the log must have followed the backups there.
    let is_elsewhere = view
        .backup
        .target
        .as_ref()
        .is_some_and(|target| target.uri != known.uri);
    if !ownership::is_stop(known) && (!is_stored || is_elsewhere) {
        return Err(not_settled());
    }
    if ![0, stop_number(known)].contains(&response.stop) {
        return Err(Halt::refused("the stop has been called off"));
    }

    response.stop = stop_number(known);
    if !ownership::is_stop(known) {
        admin
            .backup
            .append_entry(known, stop_entry(known, admin.clock.wall()))
            .await?;
    }
    match admin.backup.owner_log().newest_point(known).await? {
        Some(point) if point.is_final_for(known) => {
            response.final_point_id = point.id;
            response.unfinished_tasks = point.unfinished_tasks;
            Ok(())
        }
        _ => Err(Halt::Waiting("started tasks to finish, and for the final point".into())),
    }
}
