//! Metrics of Raft groups, membership and the connections between nodes.

use super::Buckets::{Bytes, FineSeconds};
use super::{Metric, counter, gauge, histogram};

const GROUP: &[&str] = &["group"];

pub(super) const METRICS: &[Metric] = &[
    gauge("bristlecone_build_info", "Always 1. The labels describe the binary.").by(&["commit", "version"]),
    gauge(
        "bristlecone_node_info",
        "Always 1. It maps a node's id, as in the label `peer`, to its scrape target.",
    )
    .by(&["cluster_id", "node_id", "node_name"])
    .transient(),
    gauge("node_ready", "1 while `/readyz` succeeds."),
    gauge(
        "node_starved",
        "1 while timeouts are extended because this node, or most of its peers, are short of CPU or disk time.",
    )
    .transient().unstable(),
    gauge(
        "node_scheduling_delay_seconds",
        "Median delay of this node's timers and log syncs in the last 5 seconds.",
    )
    .transient().unstable(),
    gauge(
        "clock_offset_seconds",
        "How far this node's clock is ahead of the median clock. 0 if no peer is sending heartbeats.",
    )
    .transient(),
    gauge(
        "clock_gap_seconds",
        "How far the time of a group that this node leads is ahead of its clock, at most. 0 up to two seconds.",
    )
    .transient().unstable(),
    gauge(
        "cluster_problem",
        "1 while this node finds a problem of the kind, and otherwise 0. The runbook lists the kinds. Absent or NaN \
         while the node has no current list, as at its first scrape.",
    )
    .by(&["kind", "severity"])
    .transient(),
    gauge(
        "cluster_failures_tolerated",
        "How many more nodes may fail before a group loses its quorum. It is collected with `cluster_problem`.",
    )
    .transient(),
    gauge(
        "cluster_moves",
        "Moves of replicas in progress. 0 except on the metadata leader.",
    )
    .transient(),
    gauge(
        "cluster_moves_remaining_bytes",
        "Estimated bytes of snapshots that the moves in progress have yet to send.",
    )
    .transient(),
    counter(
        "cluster_moves_started",
        "Moves of replicas that this node started, automatically or at an operator's request.",
    )
    .by(&["reason"])
    .zeroed(&[&[
        "factor", "leave", "rebuild", "drain", "spread", "disk", "balance", "operator",
    ]]).unstable(),
    counter(
        "cluster_moves_abandoned",
        "Moves that this node aborted as the metadata leader.",
    )
    .by(&["reason"])
    .zeroed(&[&[
        "target_down",
        "target_full",
        "target_leaving",
        "target_unreachable",
        "obsolete",
    ]]).unstable(),
    counter(
        "cluster_automatic_splits",
        "Splits that this node began as the metadata leader.",
    )
    .by(&["reason"])
    .zeroed(&[&["nodes", "size", "load"]]).unstable(),
    gauge(
        "leader_job_last_success_timestamp_seconds",
        "Unix time of the last success of a job of the metadata leader on this node. 0 if there was none.",
    )
    .by(&["name"])
    .transient().unstable(),
    gauge(
        "leader_job_last_error_timestamp_seconds",
        "Unix time of the last error of a job of the metadata leader on this node. 0 if there was none.",
    )
    .by(&["name"])
    .transient().unstable(),
    gauge(
        "leader_job_failing_seconds",
        "How long a job of the metadata leader has been failing. 0 on all other nodes.",
    )
    .by(&["name"])
    .transient().unstable(),
    gauge(
        "cluster_unreachable_nodes",
        "Members that have been silent for two seconds.",
    )
    .transient(),
    gauge(
        "standby_point_age_seconds",
        "The age of the last restore point that this standby node has applied.",
    )
    .transient()
    .on_first_use(),
    gauge(
        "standby_backup_age_seconds",
        "The age of the newest restore point that this standby node has seen in the backup. Negative if it is in the future.",
    )
    .transient()
    .on_first_use(),
    gauge(
        "standby_unapplied_points",
        "Restore points that this standby node has not applied yet.",
    )
    .transient()
    .on_first_use().unstable(),
    gauge(
        "standby_lag_seconds",
        "The age of the oldest restore point that this standby node has not applied, or 0.",
    )
    .transient()
    .on_first_use(),
    gauge(
        "cluster_feature_level",
        "The cluster's feature level, as this node knows it.",
    ),
    gauge(
        "node_feature_level_min",
        "The lowest feature level that this node supports.",
    ),
    gauge(
        "node_feature_level_max",
        "The highest feature level that this node supports.",
    ),
    gauge("raft_quorum_lost", "1 if the group has lost its quorum.")
        .by(GROUP)
        .transient(),
    gauge("raft_voters", "The group's voters.").by(GROUP).transient(),
    gauge(
        "raft_voters_live",
        "The group's voters that are neither silent nor suspended.",
    )
    .by(GROUP)
    .transient(),
    gauge("raft_is_leader", "1 if this node leads the group.")
        .by(GROUP)
        .transient(),
    gauge("raft_term", "The term of this node's replica.")
        .by(GROUP)
        .transient().unstable(),
    gauge("raft_last_index", "The last index in the log of this node's replica.")
        .by(GROUP)
        .transient().unstable(),
    gauge(
        "raft_applied_index",
        "The last index that this node's replica has applied.",
    )
    .by(GROUP)
    .transient().unstable(),
    gauge(
        "raft_feature_level",
        "The highest feature level that the replica has applied.",
    )
    .by(GROUP)
    .transient().unstable(),
    gauge(
        "raft_has_leader",
        "1 if this node's replica knows a leader of the group.",
    )
    .by(GROUP)
    .transient(),
    gauge(
        "raft_sleeping_groups",
        "Idle groups that this node leads without sending heartbeats.",
    )
    .transient().unstable(),
    gauge(
        "raft_replica_lag_entries",
        "Log entries that the replica on `peer` is missing. Only the leader reports it.",
    )
    .by(&["group", "peer"])
    .transient(),
    counter(
        "raft_leader_changes",
        "Changes of the leader that this replica saw, including planned transfers.",
    )
    .by(GROUP)
    .transient(),
    counter("raft_elections", "Terms in which this replica asked for votes.")
        .by(GROUP)
        .transient(),
    counter("raft_proposals", "Batches that this node proposed as the leader.")
        .by(GROUP)
        .transient(),
    counter(
        "raft_proposal_failures",
        "Proposals that were rejected, or whose outcome is unknown.",
    )
    .by(GROUP)
    .transient(),
    histogram("raft_proposal_bytes", Bytes, "Bytes of rows per proposed batch.").unstable(),
    histogram(
        "raft_commit_latency",
        FineSeconds,
        "Seconds from a proposal until the leader has applied it.",
    ),
    histogram(
        "raft_apply_latency",
        FineSeconds,
        "Seconds per write of committed entries to the state store.",
    ).unstable(),
    histogram(
        "raft_read_barrier_latency",
        FineSeconds,
        "Seconds to confirm leadership with a quorum before a read.",
    ).unstable(),
    counter(
        "raft_append_requests",
        "Appends, commit notifications and heartbeats that this node sent to followers.",
    ).unstable(),
    counter(
        "raft_read_barrier_failures",
        "Read barriers that found no quorum, or another leader.",
    ).unstable(),
    counter(
        "raft_snapshots_sent",
        "Snapshots that this node sent and that their receiver installed.",
    ),
    counter(
        "raft_snapshot_send_failures",
        "Attempts to send a snapshot that failed, or that found either node busy.",
    ),
    counter("raft_snapshot_sent_bytes", "Bytes of snapshots that this node sent."),
    counter(
        "raft_snapshot_discarded_bytes",
        "Bytes of snapshots that this node received and then discarded, for example because their sender stopped.",
    ).unstable(),
    counter("raft_snapshots_installed", "Snapshots that this node installed."),
    gauge(
        "peer_relayed",
        "1 if this node reaches the member only through a relay.",
    )
    .by(&["peer", "peer_name"])
    .transient().unstable(),
    counter(
        "peer_connections_relayed",
        "Connections between two other nodes that this node has relayed.",
    ).unstable(),
    gauge(
        "peer_reachable",
        "1 if this node has heard from the member in the last two seconds.",
    )
    .by(&["peer", "peer_name"])
    .transient(),
    histogram(
        "peer_round_trip_latency",
        FineSeconds,
        "Seconds until the peer responded to a heartbeat, a vote or a pulse, which is the heartbeat of idle groups.",
    )
    .by(&["peer"])
    .transient(),
    counter("peer_received_bytes", "Bytes that this node received from the peer.")
        .by(&["peer"])
        .transient(),
    counter("peer_sent_bytes", "Bytes that this node sent to all other nodes."),
    counter(
        "peer_writes",
        "Writes to the connections with other nodes. Under load, each carries several messages.",
    ).unstable(),
    counter(
        "metadata_barrier_failures",
        "Times that this node could not confirm that its metadata is current.",
    ).unstable(),
    counter("internal_retries", "Retries of the node's own operations.")
        .by(&["operation"])
        .on_first_use().unstable(),
    counter(
        "join_retries",
        "Rounds in which a new node asked all its seeds and had to keep waiting.",
    ).unstable(),
    counter(
        "members_replaced",
        "Members that this node removed because they came back with an empty disk.",
    ),
    counter(
        "peer_messages_shed",
        "Messages that were not sent to another node because too many were waiting.",
    )
    .by(&["kind"])
    .zeroed(&[&["long_poll", "task_queue_notice"]]).unstable(),
    counter(
        "peer_handshakes_refused",
        "Handshakes of other nodes that this node refused.",
    )
    .by(&["reason"])
    .on_first_use(),
    counter(
        "peer_name_lookups",
        "Lookups of other nodes' names. A slow one took more than a second.",
    )
    .by(&["outcome"])
    .zeroed(&[&["ok", "slow", "failed"]]).unstable(),
    gauge(
        "dynamic_config_rejected",
        "1 while the dynamic configuration file is invalid.",
    ),
    gauge(
        "dynamic_config_warnings",
        "Entries of the dynamic configuration that have no effect.",
    ),
];
