//! `LeaveNode`: a live node's replicas go elsewhere, then it is a member no more.

use bristlecone_machine::reply::code;
use bristlecone_proto::admin::{LeaveNodeRequest, LeaveNodeResponse};
use bristlecone_proto::record::member::State;
use futures::future::join_all;
use tokio::time::Instant;

use super::super::Result;
use super::quorum::Survey;
use super::{Admin, LOOK_EVERY, STATUS_TIME};
use crate::metadata::META_GROUP;

pub(crate) async fn leave_node(admin: &Admin, request: LeaveNodeRequest, by: Instant) -> Result<LeaveNodeResponse> {
    let node_id = request.node_id;
    if admin.member_state(node_id)? != State::Leaving {
        admin.require_another(node_id)?;
        admin.set_state(node_id, State::Leaving, by).await?;
    }
    loop {
        let mut left = replicas_on(admin, node_id).await;
        if left == 0 {
            // A leader drops the node from its voters before that change is committed.
            let survey = Survey::take(admin).await;
            left = u32::try_from(survey.groups_needing(node_id).len()).unwrap_or(u32::MAX);
            if left == 0 {
                match admin.remove(node_id, &survey, by).await {
                    Ok(()) => return Ok(LeaveNodeResponse { replicas_left: 0 }),
                    // Another node left at the same time: look again.
                    Err(rejection) if rejection.code == code::ABORTED && Instant::now() + LOOK_EVERY < by => {}
                    Err(rejection) => return Err(rejection),
                }
            }
        }
        if left > 0 && Instant::now() + LOOK_EVERY >= by {
            return Ok(LeaveNodeResponse { replicas_left: left });
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Shards that the map places on the node, or of which it still votes or learns. Its replica of the
/// metadata goes with its membership.
async fn replicas_on(admin: &Admin, node_id: u64) -> u32 {
    let view = admin.meta.view();
    let mapped = view.shards().filter(|shard| shard.replicas.contains(&node_id)).count();
    // Only leaders know that their groups do without it, that of the metadata among them: it may be silent for a moment
    // while all depends on what it has, and once it is removed it never comes back.
    let members = view.present_members().map(|member| member.node_id);
    let asked = members.map(|member| async move { (member, admin.control.status_of(member, STATUS_TIME).await) });
    let answers = join_all(asked).await;
    let does_without = |group_id: u64| {
        answers.iter().any(|(member, status)| {
            status
                .iter()
                .flat_map(|status| &status.groups)
                .any(|group| group.group_id == group_id && group.leader == *member && !group.voters.contains(&node_id))
        })
    };
    let groups = view.shards().map(|shard| shard.group_id).chain([META_GROUP]);
    let held = groups.filter(|group_id| !does_without(*group_id)).count();
    u32::try_from(mapped.max(held)).unwrap_or(u32::MAX)
}
