//! `JoinNode` fails, because this node is already a member. `crate::grpc::unjoined` serves nodes that are not.

use bristlecone_proto::admin::JoinNodeResponse;
use bristlecone_proto::reply;

use super::{Admin, Result};

pub(crate) async fn join_node(admin: &Admin) -> Result<JoinNodeResponse> {
    let node = admin.control.node().node_id;
    Err(reply::failed_precondition(format!(
        "this is already node {node} of a cluster; only a node with an empty data directory can join"
    )))
}
