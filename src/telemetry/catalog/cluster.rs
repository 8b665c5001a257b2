//! Metrics of Raft groups, membership and the connections between nodes.

use super::{Metric, counter, gauge};

const GROUP: &[&str] = &["group"];

pub(super) const METRICS: &[Metric] = &[
    gauge("cluster_quorum_lost", "1 if any group has lost its quorum, as this node sees it."),
    gauge("cluster_failures_tolerated", "How many more nodes may fail before a group loses its quorum."),
    gauge("cluster_under_replicated_groups", "Groups with fewer live voters than the replication factor."),
    gauge("cluster_unreachable_nodes", "Members that have been silent for two seconds."),
    gauge("cluster_held", "1 while a restored cluster waits for `cluster resume`."),
    gauge("cluster_feature_level", "The cluster's feature level, as this node knows it."),
    gauge("node_feature_level_min", "The lowest feature level that this node supports."),
    gauge("node_feature_level_max", "The highest feature level that this node supports."),
    gauge("raft_quorum_lost", "1 if the group has lost its quorum.").by(GROUP).transient(),
    gauge("raft_voters", "The group's voters.").by(GROUP).transient(),
    gauge("raft_voters_live", "The group's voters that are neither silent nor quarantined.").by(GROUP).transient(),
    gauge("raft_is_leader", "1 if this node leads the group.").by(GROUP).transient(),
    gauge("raft_term", "The term of this node's replica.").by(GROUP).transient(),
    gauge("raft_last_index", "The last index in the log of this node's replica.").by(GROUP).transient(),
    gauge("raft_applied_index", "The last index that this node's replica has applied.").by(GROUP).transient(),
    gauge("raft_feature_level", "The highest feature level that the replica has applied.").by(GROUP).transient(),
    counter("metadata_barrier_failures", "Times that this node could not confirm that its metadata is current."),
    counter("join_retries", "Rounds in which a new node asked all its seeds and had to keep waiting."),
    counter("members_replaced", "Members that this node removed because they came back with an empty disk."),
    counter("peer_messages_shed", "Messages that were not sent to another node because too many were waiting.")
        .by(&["kind"])
        .zeroed(&[&["long_poll", "task_queue_notice"]]),
    counter("peer_handshakes_refused", "Handshakes of other nodes that this node refused.").by(&["reason"]),
    counter("peer_name_lookups", "Lookups of other nodes' names. A slow one took more than a second.")
        .by(&["outcome"])
        .zeroed(&[&["ok", "slow", "failed"]]),
    gauge("dynamic_config_rejected", "1 while the dynamic configuration file is invalid."),
    gauge("dynamic_config_warnings", "Entries of the dynamic configuration that have no effect."),
];
