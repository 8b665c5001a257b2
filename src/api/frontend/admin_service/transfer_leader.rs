//! `TransferLeader` makes another replica the leader of a group. For a shard, it also records that replica as the
//! preferred leader.

use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::{TransferLeaderRequest, TransferLeaderResponse};
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::Shard;
use bristlecone_proto::record::member::State;
use bristlecone_proto::reply;
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn transfer_leader(
    admin: &Admin,
    request: TransferLeaderRequest,
    deadline: Instant,
) -> Result<TransferLeaderResponse> {
    let TransferLeaderRequest { group_id, node_id } = request;
    if admin.member_state(node_id)? != State::Active {
        return Err(reply::failed_precondition(format!(
            "node {node_id} is not active, so it cannot become a leader"
        )));
    }
    if group_id != META_GROUP {
        let view = admin.meta.view();
        let shard = view
            .shard(group_id)
            .ok_or_else(|| reply::not_found(format!("there is no group {group_id}")))?;
        if !shard.replicas.contains(&node_id) {
            return Err(reply::failed_precondition(format!(
                "node {node_id} has no replica of group {group_id}"
            )));
        }
        if shard.current_move.is_some_and(|current| current.source == node_id) {
            return Err(reply::failed_precondition(format!(
                "group {group_id} is moving away from node {node_id}"
            )));
        }
        // Record the new preferred leader. Otherwise the reconciler would move leadership back to the previous one.
        if shard.preferred_leader != node_id {
            let preferred = Shard {
                preferred_leader: node_id,
                ..(**shard).clone()
            };
            admin.meta.call(meta_call::Kind::PutShard(preferred), deadline).await?;
        }
    }
    admin.control.transfer_leader(group_id, node_id, deadline).await?;
    Ok(TransferLeaderResponse {})
}
