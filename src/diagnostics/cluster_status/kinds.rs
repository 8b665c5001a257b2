//! The table of everything that can be wrong. `cluster health`, `doctor`, the console, the gauge `cluster_problem` and
//! `docs/operate/runbook.md` all come from it.
//!
//! A kind answers two separate questions. Its *severity* says how soon a person must act, and selects the alert. Its
//! *verdict* says whether the cluster is unhealthy, in which case no node may be stopped.
//!
//! | | Healthy | Unhealthy |
//! | --- | --- | --- |
//! | Warning | It can wait for working hours | Work is *in progress*, such as a restart. Wait for it to end |
//! | Error | Data or access is at risk, but stopping a node makes that no worse | A node or a link has failed |
//! | Critical | | Workflows are unavailable, or their data may be wrong |
//!
//! # Contract
//! The name of a kind never changes, because scripts and alerts match on it.

use bristlecone_proto::admin::problem::Severity::{self, Critical, Error, Warning};

use self::Verdict::{Healthy, Unhealthy};

/// A condition that an operator should know about.
#[derive(Debug)]
pub struct Kind {
    /// The name in JSON output, in the gauge and in the runbook.
    pub name: &'static str,
    /// How soon a person must act.
    pub severity: Severity,
    pub(super) verdict: Verdict,
    /// The summary of several combined cases, with `{}` for their number. With `None`, cases are not combined.
    pub(super) several: Option<&'static str>,
    /// When the problem is reported, and what it causes.
    pub(super) meaning: &'static str,
    pub(super) remedy: &'static str,
}

/// What `cluster health` says while the cluster has a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Healthy,
    Unhealthy,
}

/// Returns the kinds of problems that a cluster can have.
pub fn of_cluster() -> impl Iterator<Item = &'static Kind> {
    let sections = [AVAILABILITY, NODES, REPLICAS, RESOURCES, BACKUPS, SECURITY, OPERATIONS];
    sections.into_iter().flatten().copied()
}

/// Returns the kinds of problems that a standby can have.
pub fn of_standby() -> impl Iterator<Item = &'static Kind> {
    STANDBY.iter().copied()
}

/// Returns the name of a severity in output and in the gauge.
pub fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Unspecified => "unknown",
        Warning => "warning",
        Error => "error",
        Critical => "critical",
    }
}

/// Returns the remedy for a cluster of one node, if the usual remedy of the kind `name` relies on other nodes.
pub(super) fn single_node_remedy(name: &str) -> Option<&'static str> {
    const REPAIR_DISK: &str = "Repair the node's disk or volume, and keep its data directory, which has the only copy. \
                               If the disk is lost, restore a backup. See docs/operate/disaster-recovery.md.";
    const READ_LOG: &str = "Read the node's log, and check its disk, CPU and clock. Restart the node if it is stuck.";
    const FREE_SPACE: &str = "Enlarge the disk, delete other files on it, or shorten the retention of namespaces. \
                              Failing backups or archival also keep data on it. Two more nodes would not help, because \
                              each stores a full copy. Never delete files in the data directory.";
    const KEEP_DATA: &str = "Keep the data directory, which has the only copy. Restore a backup, or save what is \
                             readable with `bristlecone cluster recover`. See docs/operate/disaster-recovery.md.";
    const ADD_POWER: &str = "Give the node more CPU time or a faster disk, or reduce its load.";
    const REPAIR_AUDIT_LOG: &str = "Free space on the audit log's disk, or repair the disk.";

    let remedies = [
        (&QUORUM_LOST, REPAIR_DISK),
        (&DISK_HUNG, REPAIR_DISK),
        (&NO_LEADER, READ_LOG),
        (&CANNOT_COMMIT, READ_LOG),
        (&REPLICA_SUSPENDED, KEEP_DATA),
        (&NODE_SLOW, ADD_POWER),
        (&DISK_FULL, FREE_SPACE),
        (&DISK_ALMOST_FULL, FREE_SPACE),
        (&DISK_LOW, FREE_SPACE),
        (&DISK_HALF_FULL, FREE_SPACE),
        (&AUDIT_LOG_FAILING, REPAIR_AUDIT_LOG),
    ];
    let (_, remedy) = remedies.into_iter().find(|(kind, _)| kind.name == name)?;
    Some(remedy)
}

/// Declares a section of the table. Each row has the fields of a [`Kind`], in their order.
macro_rules! kinds {
    (
        $section:ident;
        $($constant:ident: $name:literal, $severity:ident, $verdict:ident, $several:expr,
            $meaning:literal, $remedy:literal;)*
    ) => {
        $(
            pub(super) static $constant: Kind = Kind {
                name: $name,
                severity: $severity,
                verdict: $verdict,
                several: $several,
                meaning: $meaning,
                remedy: $remedy,
            };
        )*
        pub(super) static $section: &[&Kind] = &[$(&$constant),*];
    };
}

kinds! {
    AVAILABILITY;

    QUORUM_LOST: "quorum-lost", Critical, Unhealthy, Some("quorum lost: {} groups have no live majority"),
        "A Raft group has no live majority. Calls that need it fail with `UNAVAILABLE`, and its timers wait. No \
         acknowledged write is lost.",
        "Start the missing nodes with their original data and addresses, or with --join if all addresses have \
         changed. If they are already running, the responding node is cut off from them: ask another node. If their \
         disks hang or are full, fix the disks. If their disks are lost, see docs/operate/disaster-recovery.md.";

    NO_LEADER: "no-leader", Critical, Unhealthy, Some("{} groups have no leader"),
        "A group has a quorum, but has had no leader for 10 seconds. A shard's workflows are then unavailable. If it \
         is the metadata group, namespaces and members cannot be changed.",
        "Check the network between the group's nodes, in both directions, and their disks and clocks. Restart a node \
         that is stuck.";

    CANNOT_COMMIT: "cannot-commit", Critical, Unhealthy, Some("{} shards cannot commit"),
        "A shard's leader has not begun serving within 2 seconds, has spent 5 seconds on one batch, or has failed \
         three commits in 10 seconds. The shard's workflows make no progress. The usual causes are a slow disk, \
         overload, and a leader that does not trust its clock.",
        "Read the log of the shard's leader. If the fault is in that node, drain it, so that another replica leads.";

    REPLICAS_DIFFER: "replicas-differ", Critical, Unhealthy, Some("replicas differ in {} cases"),
        "The replicas of a group have different rows, and no majority shows which are right. At least one replica may \
         be serving wrong data.",
        "Do not remove or restart nodes yet. Start any node that is down, because its replica decides. Otherwise, \
         compare the replicas, and follow docs/operate/self-repair.md.";

    REPLACED: "replaced", Critical, Unhealthy, None,
        "Another cluster has taken over, so this one accepts no writes and runs no workflows.",
        "Point all clients and workers at the successor. Read what you need from this cluster, and then delete it or \
         make it a standby, with empty data directories. If the takeover was a mistake, take over here. See \
         docs/operate/standby.md.";

    ELECTION: "election", Warning, Unhealthy, Some("{} groups are electing a leader"),
        "A group is changing its leader. Its calls wait, usually for less than two seconds.",
        "Wait. If the election takes 10 seconds, it is reported as `no-leader`.";

    HELD: "held", Warning, Healthy, None,
        "The cluster runs no workflows and fires no timers, because it was restored or an operator has held it.",
        "Ask the person who held or restored the cluster. Resume it only if no other cluster runs its workflows. See \
         docs/operate/restore.md.";

    WORKFLOWS_QUARANTINED: "workflows-quarantined", Warning, Healthy, None,
        "Workflows, schedules or batch jobs are in quarantine. They make no progress, and calls for them fail. Others \
         are not affected.",
        "List the quarantined workflows with their reasons, and then release or delete each one. See \
         docs/operate/health.md#quarantine.";
}

kinds! {
    NODES;

    NODE_UNREACHABLE: "node-unreachable", Error, Unhealthy, None,
        "A member has crashed, hangs or is cut off, or has not returned within five minutes of a graceful stop. Its \
         groups have moved to other leaders. They tolerate one failure less until the node is back, or its replicas \
         are rebuilt on other nodes.",
        "Start the node with its data directory, or restore the network to its internal address. If it has exited, \
         the end of its log says why. Only if its disk is permanently lost, join a new node and then remove the \
         unreachable node. A removal is permanent, and needs a quorum.";

    WRONG_CLUSTER: "wrong-cluster", Error, Unhealthy, None,
        "A node of another cluster answers at a member's address, so the member counts as down.",
        "Check that the node was started with its own data directory, and that its address resolves to it.";

    LINK_DOWN: "link-down", Error, Unhealthy, Some("{} connections between running nodes fail"),
        "A node cannot connect to another that is running. If a third node can relay between them, calls take an \
         extra hop, and the loss of that third node may be an outage.",
        "Check firewalls, the MTU, and that the target node's internal address resolves correctly on the node that \
         cannot connect. Other nodes relay the traffic meanwhile, so do not stop a node unless the cluster still \
         survives a failure.";

    NODE_UNREADY: "node-unready", Error, Unhealthy, None,
        "A node fails its readiness probe, so load balancers avoid it. Either it was serving before, or it started \
         five minutes ago and has had no snapshot to copy for as long.",
        "Fix the reason that the node gives, and do not stop another node meanwhile. See \
         docs/operate/health.md#probes.";

    NODE_SLOW: "node-slow", Error, Unhealthy, None,
        "A node has waited 250 ms or more for its CPU or disk in five of the last twelve seconds. Its replicas do not \
         count towards fault tolerance until at most one of the last eight seconds has had such a wait.",
        "Check the node's CPU limit and the latency of its disk. If they cannot be improved, replace the node.";

    NODE_REPAIRING: "node-repairing", Error, Unhealthy, None,
        "A node has found corrupt data, and is rebuilding its state store from other replicas. It serves nothing \
         until then.",
        "Keep the other nodes running until the repair ends. Then check this node's disk and memory. See \
         docs/operate/self-repair.md.";

    CANNOT_RESTART: "cannot-restart", Error, Unhealthy,
        Some("{} invalid or missing files would stop nodes from restarting"),
        "A configuration, certificate, key or data file of a running node is invalid or missing. A change to that \
         file is not in force, and the node would fail to start again.",
        "Correct the file, and do not stop any node until then. The node keeps running with what it last loaded. \
         `bristlecone config validate` checks files before you deploy them.";

    NODE_STOPPING: "node-stopping", Warning, Unhealthy, None,
        "A node is shutting down gracefully, or did so less than five minutes ago. After that, it is reported as \
         `node-unreachable`.",
        "Start the node again once it has exited, and do not stop another node until it is ready.";

    NODE_STARTING: "node-starting", Warning, Unhealthy, None,
        "A node has just started or joined, and is still connecting or catching up. After a long absence, that takes \
         as long as copying its shards.",
        "Wait for the node, and do not stop another node meanwhile. If it makes no progress, read its log.";

    NODE_CRASHED: "node-crashed", Warning, Healthy, None,
        "A node started less than a minute ago, and its previous process did not shut down gracefully. If this lasts, \
         the node is in a crash loop, and each crash interrupts the groups that it leads.",
        "Read the end of the previous process's log. If it gives no reason, look for a kill for lack of memory, a \
         failed liveness probe, too short a grace period, or a loss of power.";

    NODE_STALLED: "node-stalled", Warning, Healthy, None,
        "A node was much slower than its peers, so it declines leadership, and the other nodes carry its share of the \
         load. This outlasts its cause by a minute, and by up to 16 minutes if it recurs.",
        "Look for CPU throttling, swapping, a slow disk or a noisy neighbor. Raise the node's CPU limit, or move it.";

    RECENT_REPAIRS: "recent-repairs", Warning, Healthy, None,
        "A node has repaired its state store in the last 24 hours, so its hardware has corrupted data. After three \
         repairs in a day, the node exits.",
        "Check the node's disk and memory, and replace the node if it needs another repair.";
}

kinds! {
    REPLICAS;

    TOO_FEW_NODES: "too-few-nodes", Error, Unhealthy, None,
        "The cluster has fewer nodes than its replication factor, so it tolerates fewer failures than it should. A \
         cluster that has always had one node is not reported.",
        "Add nodes with `bristlecone cluster invite`. If the cluster is meant to be small, lower its replication \
         factor, or let a second node that has no replicas leave. See docs/operate/cluster.md.";

    UNDER_REPLICATED: "under-replicated", Error, Unhealthy, Some("under-replicated: {} groups have too few replicas"),
        "A shard has fewer voters than the replication factor, and for 10 seconds placement has found no node that \
         can take another replica. Usually, the other nodes' disks have no room for it.",
        "Enlarge the disks of the nodes that have no replica of the shard, or join nodes. See \
         docs/operate/scaling.md#disk-space.";

    REPLICA_STALLED: "replica-stalled", Error, Unhealthy, Some("{} replicas take no entries"),
        "A replica has acknowledged none of its missing entries for 5 seconds, although its node responds and its \
         disk seems to work. It does not count towards the group's quorum.",
        "Read the node's log, check its disk, and check the network from the group's leader to it. If another node \
         has room, the replica is rebuilt there after the rebuild delay.";

    REPLICA_MISSING: "replica-missing", Error, Unhealthy, Some("{} replicas are missing from running nodes"),
        "A node is a voter of a group, but runs no replica of it, and has taken none of its entries for 10 seconds. \
         The group tolerates one failure less.",
        "Read the node's log to learn why it does not open the replica, and check its disk. Then restart the node, or \
         replace it.";

    SNAPSHOT_FAILING: "snapshot-failing", Error, Unhealthy, Some("{} replicas do not get their snapshots"),
        "At least three snapshots in a row have failed to reach a replica, or did not fit on its disk. Waiting for \
         other transfers does not count. If the replica is a voter, the group tolerates one failure less.",
        "Look for failed snapshots in the log of the group's leader. Check the disks of both nodes, and the network \
         between them. The leader keeps trying.";

    REPLICA_SUSPENDED: "replica-suspended", Error, Unhealthy,
        Some("{} replicas lost entries that they had acknowledged"),
        "A replica has lost entries that it had acknowledged, so it neither votes nor serves.",
        "Stop the node, and start it with an empty data directory and --join. Find out why its disk lost synced \
         writes. See docs/reference/durability.md.";

    MOVE_STUCK: "move-stuck", Error, Unhealthy, Some("{} moves of replicas are making no progress"),
        "The move of a replica has made no progress for a minute. Waiting for other transfers does not count. The \
         shard keeps serving, but a lost replica is not replaced, and a leaving node cannot go.",
        "Read the log of the shard's leader, and check the disks of that node and of the target, and the network \
         between them. If continuous backup is failing, fix that, because the move may be waiting for it. The move \
         continues by itself. To abandon it, stop the target. See docs/operate/scaling.md.";

    SPLIT_STUCK: "split-stuck", Error, Unhealthy, Some("{} splits of shards do not finish"),
        "A split has taken a minute, instead of a second or two. The shard is not rebalanced until it ends.",
        "Check that the shard has a leader that can commit, and read the logs of that node and of the metadata \
         group's leader. The split continues by itself. See docs/operate/scaling.md.";

    ADDING_REPLICAS: "adding-replicas", Warning, Unhealthy, Some("{} groups are getting more replicas"),
        "A group has fewer voters than the replication factor, and is getting another. This follows a join, a removal \
         or a higher factor.",
        "Wait for the new replicas to catch up, and do not stop any node meanwhile. `bristlecone cluster status` \
         shows their progress.";

    REPLACING_VOTER: "replacing-voter", Warning, Unhealthy,
        Some("{} voters on removed nodes are still being replaced"),
        "A removed node still counts towards the size of a group's majority, so the group tolerates one failure less.",
        "Wait for the new replicas to catch up, and do not stop any node meanwhile.";

    REPLICA_LAG: "replica-lag", Warning, Unhealthy, Some("{} replicas are catching up with their leaders"),
        "A replica is more than 1,000 entries behind, or needs a snapshot. If another replica failed now, writes \
         would wait for this one.",
        "Wait for the replica, and do not stop any node meanwhile. If the lag does not shrink, check the node's disk, \
         CPU and network, and look for failed snapshots in the leader's log.";

    ZONE_MAJORITY: "zone-majority", Warning, Healthy,
        Some("in {} cases, one zone or region holds half of a group's voters"),
        "One zone or region holds at least half of a group's voters, although the cluster has three or more. The loss \
         of that zone or region would be an outage.",
        "Wait for the replicas to move. If they do not, unfreeze placement, or add nodes or disk space in the other \
         zones or regions. See docs/operate/regions.md.";

    LABELS_MISSING: "labels-missing", Warning, Healthy, None,
        "Some members have a zone or region label, and others do not, so placement cannot spread the replicas \
         reliably.",
        "Restart those nodes with --locality, one at a time. Until then, they count as one zone or region of their \
         own. See docs/operate/regions.md.";

    PREFERRED_REGION_DOWN: "preferred-region-down", Warning, Healthy, None,
        "The preferred region has no running, active member, so its clients have a higher latency.",
        "Leaders run in the other regions meanwhile. Start the region's nodes, or choose another region with \
         `bristlecone cluster configure --preferred-region`. See docs/operate/regions.md.";
}

kinds! {
    RESOURCES;

    DISK_HUNG: "disk-hung", Error, Unhealthy, None,
        "A write has waited for a node's disk for 5 seconds, or for 30 in the state store. The node is unready, and \
         its replicas do not count towards any quorum.",
        "Repair the node's disk or volume, and do not stop another node meanwhile. If another node has room, the \
         replicas are rebuilt there after the rebuild delay. Otherwise, add a node. See docs/operate/scaling.md.";

    DISK_FULL: "disk-full", Error, Unhealthy, None,
        "A node's disk has no room for new work, so the node gives up leadership if another can lead. Replicas hold \
         the same data, so the other nodes may be close behind.",
        "Enlarge the node's disk, free space or inodes on it, or join nodes, to which its replicas then move. If all \
         disks are full, join at least two. Never delete files in the data directory. The node recovers by itself.";

    DISK_ALMOST_FULL: "disk-almost-full", Error, Healthy, None,
        "A disk has less than 10 % and less than 50 GiB free.",
        "Enlarge the node's disk, join a node, or shorten the retention of namespaces. Check whether other files use \
         the disk, and whether failing backups or archival keep data on it. Never delete files in the data directory.";

    DISK_LOW: "disk-low", Warning, Healthy, None,
        "A disk will be full within 14 days at its present growth. The estimate follows the growth of the cluster's \
         data, and leaves out moves, compactions and other files. It looks back up to a day, but not past a restart, \
         and at most twenty times as far ahead.",
        "Enlarge the node's disk, join a node, or shorten the retention of namespaces, before the disk is full.";

    DISK_HALF_FULL: "disk-half-full", Warning, Healthy, None,
        "A node has less free space than its data uses. It could not repair itself, because that needs room for a \
         second copy.",
        "Enlarge the node's disk, join a node, or shorten the retention of namespaces.";

    MEMORY_PRESSURE: "memory-pressure", Warning, Healthy, None,
        "A node is close to its memory limit, so it rejects large requests and evicts its caches.",
        "Give the node more memory and raise its --memory-limit, or add nodes. If one client causes it, limit that \
         namespace's calls. See docs/reference/memory.md.";

    CLOCK_AHEAD: "clock-ahead", Error, Unhealthy, Some("the time of {} groups is ahead of the clock"),
        "A group's time is more than a minute ahead of its leader's clock, because the clock was ahead earlier or is \
         behind now. New runs get times in the future, and schedules fire early.",
        "Check the nodes' clocks. If they are behind, correct them. If they are right now, but were ahead earlier, \
         repair the cluster's time. See docs/operate/clocks.md.";

    CLOCK_RECOVERING: "clock-recovering", Warning, Healthy,
        Some("the time of {} groups is returning to that of the clock"),
        "A group's time is up to a minute ahead of its leader's clock, or is being repaired. Timers can be late until \
         that ends.",
        "This ends by itself. Find out why the clock was ahead. See docs/operate/clocks.md.";

    CLOCK_LEAPED: "clock-leaped", Warning, Healthy, None,
        "The clock is more than a day past the last time at which the cluster was running. Either the cluster was \
         switched off, or the clock is wrong. Closed runs, backups and deleted namespaces that have expired in between \
         are kept for 24 hours by default, and are then deleted permanently.",
        "Check the nodes' clocks. If they are right, this ends by itself. If not, correct them before the time that \
         is shown, and then repair the cluster's time. See docs/operate/clocks.md.";

    CLOCK_SKEW: "clock-skew", Error, Healthy, None,
        "A node's clock is more than 500 ms from those of the other nodes, so the node leads no groups.",
        "Synchronize the node's clock, for example with NTP, and use the same sources on all nodes. It needs no \
         restart.";

    CLOCK_DRIFT: "clock-drift", Warning, Healthy, None,
        "A node's clock is more than 250 ms from those of the other nodes, and its timers are off by as much. From \
         500 ms, it leads no groups.",
        "Synchronize the node's clock, for example with NTP, and use the same sources on all nodes. It needs no \
         restart.";
}

kinds! {
    BACKUPS;

    BACKUP_OVERDUE: "backup-overdue", Error, Healthy, None,
        "The newest restore point is late by half its interval, and at least a minute. A restore would lose \
         everything since that point.",
        "Fix the object store or the nodes' credentials, and the cluster retries by itself. If no step is failing, \
         the store is too slow. See docs/operate/backup.md.";

    BACKUP_MISSING: "backup-missing", Warning, Healthy, None,
        "The destination has no restore point of this cluster, or the newest one needs a key that no node has. This is \
         expected after a takeover, a restore or a change of the destination, until the first base is stored. Losing \
         the cluster meanwhile loses every write since then, and no standby can follow it.",
        "Wait for the base, and keep the earlier backups and their keys until then. Raise \
         `bristlecone.backupBaseBytesPerSecond` to finish sooner. If no base is being stored, run `bristlecone backup \
         run`.";

    BACKUP_FAILING: "backup-failing", Warning, Healthy, None,
        "A step of the backup keeps failing. If it is pruning, old backups pile up. If it is verifying, damage goes \
         unnoticed. Otherwise, new restore points are delayed.",
        "Check that every node can write to the destination. The cluster retries by itself. See \
         docs/operate/backup.md.";

    BACKUP_GAP: "backup-gap", Warning, Healthy, None,
        "Continuous backup was interrupted, and stores no restore points until a new base is complete. Earlier points \
         remain valid.",
        "Make sure that the base completes. To bridge longer outages of the store, raise \
         `bristlecone.backupMaxUnshippedBytes`.";

    BACKUP_DAMAGED: "backup-damaged", Warning, Healthy, None,
        "A verification has found objects that are missing, corrupt or unreadable, so some times cannot be restored. \
         This is reported for a day, and for as long as the newest point is affected.",
        "Remove the cause, such as a lifecycle rule. `bristlecone backup verify --from URI --all` names all damaged \
         objects. With a schedule, the cluster stores a new base by itself. Otherwise, run `bristlecone backup run`.";

    BACKUP_UNVERIFIED: "backup-unverified", Warning, Healthy, None,
        "The verification of the backups is late by its interval, and at least an hour, so damage would go unnoticed.",
        "If verifying fails, fix the cause. Otherwise, raise `bristlecone.backupVerifyBytesPerSecond`.";

    BACKUP_SHARED: "backup-shared", Warning, Healthy, None,
        "In the last day, the cluster found a restore point from another copy of its disks. A restore may get either \
         copy's data, and each copy prunes the points of both. This is expected once after the cluster was rolled \
         back to older disks.",
        "If the other copy still runs, run `bristlecone backup schedule --off` there. Then run `bristlecone backup \
         run` here, so that the newest point is from this cluster.";

    BACKUP_NOT_DURABLE: "backup-not-durable", Warning, Healthy, None,
        "The backups are in a directory that will be lost sooner than the data, for example in memory or on an \
         anonymous volume.",
        "Mount lasting storage there, or choose another destination with `bristlecone backup schedule --to`. See \
         docs/operate/backup.md#the-destination.";

    BACKUP_NOT_SHARED: "backup-not-shared", Warning, Healthy, None,
        "The backups are in a directory that only some nodes have. They stop while those nodes are down, and are lost \
         with their disks.",
        "Back up to an object store, or mount the same shared storage on every node. See \
         docs/operate/backup.md#the-destination.";

    BACKUP_KEYS_DIFFER: "backup-keys-differ", Warning, Healthy, None,
        "A node would encrypt backups with another key than the one that is in use.",
        "Finish the change of the key, or give the node the right --backup-key-file. See docs/operate/backup.md.";

    BACKUP_NOT_SCHEDULED: "backup-not-scheduled", Warning, Healthy, None,
        "The cluster has no backup schedule, so a disaster or a mistake loses everything since the last manual \
         backup. Replication does not protect against either.",
        "Give every node the setting --backup-to (BRISTLECONE_BACKUP_TO), or run `bristlecone backup schedule --to URI \
         --continuous --keep 7d`. See docs/operate/backup.md.";

    ARCHIVE_NOT_DURABLE: "archive-not-durable", Warning, Healthy, None,
        "A namespace archives to a directory that will be lost sooner than the data, for example in memory or on an \
         anonymous volume.",
        "Copy the archive to lasting storage, and run `bristlecone archive relocate`. See docs/operate/archival.md.";

    ARCHIVAL: "archival", Warning, Healthy, None,
        "Archival is failing, or a closed run has been due for it for 15 minutes. Nothing is lost, but closed runs \
         stay on disk beyond their retention.",
        "Check that every node can write to the archive. A small backlog that only gets older is a run that cannot be \
         archived. See docs/operate/archival.md#outages.";

    TAKEOVER_UNFINISHED: "takeover-unfinished", Error, Unhealthy, None,
        "This cluster was started with --without-bucket, and the owner log does not name it yet. Another cluster may \
         run every workflow a second time.",
        "Keep all other clusters stopped, and let the nodes write to the backup store. If `owner-log-invalid` is \
         reported too, follow its remedy first. If the store is permanently gone, run `bristlecone \
         backup schedule --to URI --continuous --without-bucket`. See docs/operate/standby.md.";

    TAKEOVER_STALLED: "takeover-stalled", Critical, Unhealthy, None,
        "This cluster was told to stop over two minutes ago, and no cluster has taken over. No site runs the \
         workflows, and a stop never expires.",
        "Repeat `bristlecone cluster take-over` at the other site, or call the takeover off with `bristlecone cluster \
         resume` here. See docs/operate/standby.md.";

    TAKEOVER_CHECK_FAILING: "takeover-check-failing", Warning, Healthy, None,
        "A node cannot read or write the owner log beside the cluster's backups. The cluster could keep running after \
         a failover to another site.",
        "Let the nodes list, read and create the objects in `owner/`. If that store is permanently gone, leave it with \
         `bristlecone backup schedule --without-bucket`. See docs/operate/standby.md.";

    OWNER_LOG_INVALID: "owner-log-invalid", Error, Healthy, None,
        "An entry of the owner log is corrupt, is not sealed with a backup key of the nodes, or belongs to an \
         unrelated cluster. The cluster ignores it, but no takeover can stop a cluster. After --without-bucket, both \
         clusters run until that is corrected.",
        "If the entry names a key that the nodes lack, add that key to --backup-key-file, and restart them. If it \
         needs a newer version, upgrade. Never delete such an entry. Otherwise find out who wrote it and whether \
         another cluster runs, and then delete that object from `owner/`. See docs/operate/standby.md.";
}

kinds! {
    SECURITY;

    CERTIFICATE_EXPIRED: "certificate-expired", Error, Healthy, None,
        "The certificate of the API port, or a client CA, has expired, so clients cannot open new connections. \
         Prometheus rejects an expired certificate too, so you may get the alert `BristleconeDown` instead.",
        "Replace the certificate and its key, or remove the expired CA from its file. The node loads the new files \
         without a restart. See docs/operate/tls.md.";

    NODE_CERTIFICATE_EXPIRING: "node-certificate-expiring", Error, Healthy, None,
        "The certificate that a node shows to other nodes, or its CA, is overdue for renewal and expires within six \
         hours. The other nodes will then refuse this one. If they share the certificate, the cluster loses its \
         quorum.",
        "Renew the certificate in --peer-cert. With the built-in CA, the node renews it by itself, so read its log \
         and check its clock. See docs/operate/node-tls.md.";

    CERTIFICATE: "certificate", Warning, Healthy, None,
        "The certificate of the API port or of a recent client, a client CA, or an external node certificate or its \
         CA has less than 30 days and less than a fifth of its lifetime left. If its renewal is automatic, that has \
         failed.",
        "Replace the certificate and its key. The node loads the new files without a restart. See \
         docs/operate/tls.md.";

    API_KEY_EXPIRING: "api-key-expiring", Warning, Healthy,
        Some("{} API keys that are in use expire soon or have expired"),
        "An API key that was used in the last 35 days expires within 14 days, or has expired within the last day. \
         Workers and clients that use an expired key are denied.",
        "Create a new key, give it to the clients, and revoke the old one. See docs/operate/authentication.md.";

    AUDIT_LOG_FAILING: "audit-log-failing", Error, Healthy, None,
        "A node cannot write its audit log. It rejects audited calls, and the shards that it leads cannot terminate \
         or delete workflows. Other work continues.",
        "Free space on the audit log's disk, or repair the disk. To move the node's shards meanwhile, drain it, and \
         send that command to a different node.";
}

kinds! {
    OPERATIONS;

    WRITES_AFTER_CUTOVER: "writes-after-cutover", Error, Healthy, None,
        "In the last day, Temporal accepted a write or a worker's poll for a namespace that this cluster had already \
         taken over. This cluster does not have that write, and a worker that still polls Temporal runs activities a \
         second time.",
        "Point the client at this cluster, and block Temporal's address. Repeat the lost calls, which the histories \
         in Temporal show. Do not repeat a worker's tasks, but check them for doubled effects. See \
         docs/operate/migration.md.";

    MIGRATION: "migration", Warning, Healthy, None,
        "A migration or an export is failing, has found something that cannot move, or was suspended by a restore. \
         The namespace stays where it is. If Temporal is unreachable, the forwarded calls fail too.",
        "Restore the connection, remove the blocker, or abort the migration. See docs/operate/migration.md.";

    RETENTION_SHORTENED: "retention-shortened", Warning, Healthy, None,
        "A namespace's retention was shortened, or its archival was turned off, and the change is not confirmed. When \
         the grace period ends, the runs that are past the retention are deleted permanently.",
        "If that was a mistake, run `bristlecone retention undo` in the namespace before the grace period ends. \
         `bristlecone retention confirm` shows what will be deleted. See docs/use/retention.md.";

    JOB_FAILING: "job-failing", Warning, Healthy, None,
        "A background job has been failing for a minute, so its work waits. For example, replicas do not move, or a \
         deleted namespace keeps its disk space. A job that is merely slow is not failing.",
        "Fix the cluster's other problems first, because a job needs the shards. Then follow the job's error. The job \
         continues by itself. See docs/operate/health.md#background-jobs.";

    CONFIG_IGNORED: "config-ignored", Warning, Healthy,
        Some("{} dynamic configuration entries do not apply as written"),
        "An entry of the dynamic configuration file does not apply as it is written, for example because its key is \
         misspelled.",
        "Correct or delete the entry. `bristlecone config validate FILE` lists them all. See \
         docs/operate/settings.md.";

    UPGRADE_UNFINISHED: "upgrade-unfinished", Warning, Healthy, None,
        "The nodes run different versions, or the upgrade is not finalized, so its new features are off.",
        "Run the same version on every node, and then finalize the upgrade, after which it cannot be rolled back. See \
         docs/operate/upgrades.md.";

    NODE_DRAINED: "node-drained", Warning, Healthy, None,
        "An operator has drained a node. It keeps its replicas, but leads no groups.",
        "Undrain the node when its maintenance is over.";

    NODE_LEAVING: "node-leaving", Warning, Healthy, None,
        "A node is leaving the cluster. It keeps its replicas until their replacements have caught up.",
        "Keep the node running, and repeat `bristlecone cluster leave` until the node's replicas have moved.";

    PLACEMENT_FROZEN: "placement-frozen", Warning, Healthy, None,
        "An operator has stopped automatic splits and moves.",
        "Unfreeze placement when the maintenance is over. See docs/operate/scaling.md.";
}

kinds! {
    STANDBY;

    PROMOTION_UNFINISHED: "promotion-unfinished", Error, Healthy, None,
        "A promotion has begun, but has not finished. The standby neither follows nor serves.",
        "Start a majority of the nodes, and repeat `bristlecone cluster take-over`.";

    STANDBY_PRIMARY_STOPPED: "standby-primary-stopped", Error, Healthy, None,
        "A takeover or `cluster hold --final` has told the primary to stop, and no cluster has taken over. Neither \
         site runs the workflows.",
        "Finish with `bristlecone cluster take-over` here, or call it off with `bristlecone cluster resume` at the \
         primary.";

    STANDBY_QUORUM_LOST: "standby-quorum-lost", Error, Healthy, None,
        "No majority of the standby's nodes responds, so it cannot take over.",
        "Start the missing nodes, or restore the network between their internal addresses.";

    STANDBY_FAILING: "standby-failing", Error, Healthy, None,
        "A standby node cannot follow the backup, cannot use the owner log or an archive, or follows a cluster that \
         another has replaced. It keeps its last good restore point.",
        "Fix the reason that `bristlecone standby status` gives. The node retries by itself. See \
         docs/operate/standby.md.";

    STANDBY_BACKUP_OLD: "standby-backup-old", Error, Healthy, None,
        "The primary's backup is not continuous, or its newest restore point is more than 50 seconds old, although \
         even an idle primary stores one every 20. The limit is higher if the primary's \
         `bristlecone.backupPointInterval` is above 10 seconds. If the primary is lost, so are all writes since that \
         point.",
        "Run `bristlecone backup status` on the primary. Its backup must be continuous, to the URI that the standby \
         follows. If it is current, compare the clocks of the two sites. If the primary is lost, see \
         docs/operate/standby.md.";

    STANDBY_KEY_MISSING: "standby-key-missing", Error, Healthy, None,
        "A standby node does not have one of the primary's keys. After a takeover, it could not continue the backups, \
         or could not read and write the archives. It never writes them unencrypted instead.",
        "Copy the primary's key files to the node, and restart it with --backup-key-file and --archival-key-file.";

    STANDBY_SETTINGS_DIFFER: "standby-settings-differ", Error, Healthy, None,
        "A standby node has another backup URI, other archival flags or other dynamic settings than the primary, or \
         runs without one of its protections or its HTTP port. After a takeover, backups, callbacks or calls that work \
         now could fail. The `bristlecone.backup` settings may differ.",
        "Give both sites the same flags and the same dynamic configuration file. Where a setting lists addresses, \
         list those of both sites. If a difference is deliberate, add its name to the standby's \
         `bristlecone.standbyIgnoredDifferences`. A change of the file needs no restart.";

    STANDBY_DISK_FULL: "standby-disk-full", Error, Healthy, None,
        "A standby node has less free space than a member keeps in reserve, together with what the primary needs for \
         flushes and compactions. After a takeover, it would soon refuse new workflows.",
        "Enlarge the node's disk, or free space on it. Every node of a standby stores all shards.";

    STANDBY_CANNOT_STOP_PRIMARY: "standby-cannot-stop-primary", Warning, Healthy, None,
        "When the primary stored its newest restore point, it could not use the owner log. It may miss a stop, so a \
         switchover would become a failover, after which both clusters run.",
        "Run `bristlecone cluster health` on the primary, and fix the reason that it gives.";

    STANDBY_BEHIND: "standby-behind", Warning, Healthy, None,
        "A standby node is more than 30 seconds behind the backup. A takeover takes longer, and loses more if the \
         backup store is lost too.",
        "The node catches up by itself. If the time that is left does not shrink, check its disk, CPU and network.";

    STANDBY_EMPTY: "standby-empty", Warning, Healthy, None,
        "A standby node has no restore point yet. A takeover needs a majority of the nodes, and at least one with a \
         point.",
        "Wait for the node to load the backup. `bristlecone standby status` shows its progress.";

    STANDBY_NODE_UNREACHABLE: "standby-node-unreachable", Warning, Healthy, None,
        "A node of the standby does not respond. A takeover needs a majority of the nodes, and begins with fewer \
         copies of the data.",
        "Start the node, or restore the network to its internal address.";

    STANDBY_CLOCK: "standby-clock", Warning, Healthy, None,
        "The newest restore point is dated more than 5 seconds after a standby node's clock, so one site's clocks are \
         wrong. The node follows all the same, but timers would be late after a takeover.",
        "Synchronize the clocks of both sites. See docs/operate/clocks.md.";

    STANDBY_VERSIONS_DIFFER: "standby-versions-differ", Warning, Healthy, None,
        "The standby's nodes run different versions, so only some of them could keep their data in a takeover.",
        "Run the same version on all of them.";
}
