//! `UndrainNode` lets a drained node lead again. Also cancels a `LeaveNode` that is in progress.

use bristlecone_proto::admin::{UndrainNodeRequest, UndrainNodeResponse};
use bristlecone_proto::record::member::State;
use bristlecone_proto::reply;
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn undrain_node(
    admin: &Admin,
    request: UndrainNodeRequest,
    deadline: Instant,
) -> Result<UndrainNodeResponse> {
    let node_id = request.node_id;
    match admin.member_state(node_id)? {
        State::Draining | State::Leaving => admin.set_state(node_id, State::Active, deadline).await?,
        State::Active => {}
        state => {
            let state = state.as_str_name();
            return Err(reply::failed_precondition(format!(
                "node {node_id} is {state}: it was not drained"
            )));
        }
    }
    Ok(UndrainNodeResponse {})
}
