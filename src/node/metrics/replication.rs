//! Samples the gauges of replicas, peers and the node's own health, for the collector in `metrics/mod.rs`.

use std::collections::BTreeSet;

use bristlecone_engine::metadata::MetaView;
use bristlecone_proto::node::StatusReply;
use bristlecone_proto::raft::GroupStatus;
use metrics::{counter, gauge};

use crate::reconciler::ReconcilerContext;

/// Remembers the previous sample, to count changes in the set of reachable members.
#[derive(Debug, Default)]
pub(super) struct ReplicationGauges {
    reachable: Option<BTreeSet<u64>>,
}

impl ReplicationGauges {
    /// Takes one sample. `status` is this node's own.
    pub fn publish(&mut self, ctx: &ReconcilerContext, status: &StatusReply, view: &MetaView) {
        for group in &status.groups {
            let label = group.group_id.to_string();
            gauge!("raft_has_leader", "group" => label.clone()).set(u8::from(group.leader != 0));
            for (peer, lag) in replica_lags(group) {
                gauge!("raft_replica_lag_entries", "group" => label.clone(), "peer" => peer.to_string())
                    .set(lag as f64);
            }
        }
        // A sleeping group is an idle one that has stopped sending its own Raft heartbeats.
        gauge!("raft_sleeping_groups").set(ctx.groups.list().iter().filter(|group| group.is_asleep()).count() as f64);
        gauge!("numshards_gauge", "service_name" => "history").set(status.shards.len() as f64);
        self.publish_peers(ctx, view);
        publish_health(ctx, status, view);
        publish_moves(status);
        publish_jobs(status);
    }

    fn publish_peers(&mut self, ctx: &ReconcilerContext, view: &MetaView) {
        let health = ctx.peers.health();
        let reachable = health.live(view.present_nodes());
        for member in view.present_members().filter(|member| member.node_id != ctx.me) {
            let labels = [("peer", member.node_id.to_string()), ("peer_name", member.name.clone())];
            let is_relayed = health.member(member.node_id).relay.is_some();
            gauge!("peer_relayed", &labels).set(u8::from(is_relayed));
            gauge!("peer_reachable", &labels).set(u8::from(reachable.contains(&member.node_id)));
        }
        if self.reachable.as_ref().is_some_and(|before| *before != reachable) {
            counter!("membership_changed_count").increment(1);
        }
        self.reachable = Some(reachable);
    }
}

fn publish_moves(status: &StatusReply) {
    gauge!("cluster_moves").set(status.moves.len() as f64);
    let snapshots = status.moves.iter().filter_map(|current| current.snapshot);
    let remaining: u64 = snapshots
        .map(|snapshot| snapshot.estimated_bytes.saturating_sub(snapshot.sent_bytes))
        .sum();
    gauge!("cluster_moves_remaining_bytes").set(remaining as f64);
}

fn publish_jobs(status: &StatusReply) {
    for job in &status.jobs {
        let labels = [("name", job.name.clone())];
        let [success, error] = [job.last_success_time, job.last_error_time].map(Option::unwrap_or_default);
        gauge!("leader_job_last_success_timestamp_seconds", &labels).set(success.seconds as f64);
        gauge!("leader_job_last_error_timestamp_seconds", &labels).set(error.seconds as f64);
        gauge!("leader_job_failing_seconds", &labels).set(job.failing_seconds.unwrap_or(0) as f64);
    }
}

fn publish_health(ctx: &ReconcilerContext, status: &StatusReply, view: &MetaView) {
    let Some(node) = &status.node else { return };
    let cluster_id = view.cluster.cluster_id.clone();
    let labels = [
        ("cluster_id", cluster_id),
        ("node_id", node.node_id.to_string()),
        ("node_name", node.name.clone()),
    ];
    gauge!("bristlecone_node_info", &labels).set(1);
    gauge!("node_ready").set(u8::from(ctx.health.redirect_reason().is_none()));
    gauge!("node_starved").set(u8::from(ctx.peers.health().is_starved()));
    gauge!("node_scheduling_delay_seconds").set(ctx.delays.delays().median);
    gauge!("clock_offset_seconds").set(node.clock_offset_us.unwrap_or(0) as f64 / 1e6);
    let gap = status.clocks.iter().map(|clock| clock.gap).max();
    gauge!("clock_gap_seconds").set(gap.unwrap_or(0) as f64 / 1e9);
}

/// Returns how many entries of the leader's log each other replica is missing. Only the leader knows that.
fn replica_lags(group: &GroupStatus) -> impl Iterator<Item = (u64, u64)> {
    let others = group
        .matched
        .iter()
        .filter(|(node, _)| group.role == "leader" && **node != group.leader);
    others.map(|(node, matched)| (*node, group.last_index.saturating_sub(*matched)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_leader_reports_lag() {
        let matched = [(1, 90), (2, 100), (3, 40)].into();
        let mut group = GroupStatus {
            role: "leader".into(),
            leader: 1,
            last_index: 100,
            matched,
            ..Default::default()
        };
        assert_eq!(replica_lags(&group).collect::<Vec<_>>(), [(2, 0), (3, 60)]);
        group.role = "former leader".into();
        assert_eq!(replica_lags(&group).count(), 0);
    }
}
