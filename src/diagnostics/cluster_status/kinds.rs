//! The kinds of problems, each with its severity and remedy. `docs/operate/health.md` lists them.
//!
//! `checks.rs`, `warnings.rs` and their neighbors create a *finding* for each case of a kind, and [`combine`] turns the
//! findings into the problems that operators see.
//!
//! # Contract
//! The name of a kind never changes, because scripts match on it. Commands contain only numbers and fixed text, so they
//! are safe to paste into a shell.

use bristlecone_proto::admin::Problem;
use bristlecone_proto::admin::problem::Severity::{self, Critical, Error, Warning};

/// The number of cases that a combined problem lists.
const DETAILS_MAX: usize = 8;
const COMMANDS_MAX: usize = 4;

/// A condition that needs an operator's attention.
#[derive(Debug)]
pub(super) struct Kind {
    pub name: &'static str,
    severity: Severity,
    /// The summary of several combined cases, with `{}` for their number. With `None`, cases are not combined.
    several: Option<&'static str>,
    remedy: &'static str,
}

/// One case of a condition.
#[derive(Debug)]
pub(super) struct Finding {
    kind: &'static Kind,
    pub problem: Problem,
}

macro_rules! kinds {
    ($($constant:ident: $name:literal, $severity:ident, $several:expr, $remedy:literal;)*) => {
        $(
            pub(super) static $constant: Kind =
                Kind { name: $name, severity: $severity, several: $several, remedy: $remedy };
        )*
        #[cfg(test)]
        pub(super) static ALL: &[&Kind] = &[$(&$constant),*];
    };
}

kinds! {
    QUORUM_LOST: "quorum-lost", Critical, Some("quorum lost: {} groups have no live majority"),
        "Start the missing nodes with their original data and addresses, or with --join if all addresses have \
         changed. If they are already running, the responding node is cut off from them: ask another node. If their \
         disks hang or are full, fix the disks. If their disks are lost, see docs/operate/disaster-recovery.md.";
    CANNOT_COMMIT: "cannot-commit", Critical, Some("{} shards cannot commit"),
        "Read the log of the shard's leader. If the fault is in that node, drain it, so that another replica leads. \
         See docs/operate/health.md.";
    REPLICAS_DIFFER: "replicas-differ", Critical, Some("replicas differ in {} cases"),
        "Do not remove or restart nodes yet. Compare the replicas, and follow docs/operate/self-repair.md.";
    NODE_UNREACHABLE: "node-unreachable", Error, None,
        "Start the node with its data directory, or restore the network to its internal address. Only if its disk is \
         permanently lost, join a new node and then remove the unreachable node. A removal is permanent, and needs a \
         quorum.";
    LINK_DOWN: "link-down", Error, Some("{} connections between running nodes fail"),
        "Check firewalls, the MTU, and that the target node's internal address resolves correctly on the node that \
         cannot connect. Other nodes relay the traffic meanwhile, so do not stop a node unless the cluster still \
         survives a failure.";
    CANNOT_RESTART: "cannot-restart", Error, Some("{} invalid or missing files would stop nodes from restarting"),
        "Correct the file, and do not stop any node until then. The node keeps running with what it last loaded. \
         `bristlecone config validate` checks files before you deploy them.";
    WRONG_CLUSTER: "wrong-cluster", Error, None,
        "Check that the node was started with its own data directory, and that its address resolves to it.";
    NODE_UNREADY: "node-unready", Error, None,
        "Wait for the node to catch up, and do not stop another node meanwhile. If it makes no progress, read its log.";
    NODE_STOPPING: "node-stopping", Error, None,
        "Start the node again once it has exited, and do not stop another node until it is ready.";
    NODE_REPAIRING: "node-repairing", Error, None,
        "Keep the other nodes running until the repair ends. Then check this node's disk and memory. See \
         docs/operate/self-repair.md.";
    DISK_FULL: "disk-full", Error, None,
        "Enlarge the node's disk, free space or inodes on it, or join nodes, to which its replicas then move. If all \
         disks are full, join at least two. Never delete files in the data directory. The node recovers by itself.";
    DISK_HUNG: "disk-hung", Error, None,
        "Repair the node's disk or volume, and do not stop another node meanwhile. If another node has room, the \
         replicas are rebuilt there after the rebuild delay. Otherwise, add a node. See docs/operate/scaling.md.";
    NODE_SLOW: "node-slow", Error, None,
        "Check the node's CPU limit and the latency of its disk. If they cannot be improved, replace the node.";
    REPLICA_STALLED: "replica-stalled", Error, Some("{} replicas take no entries"),
        "Read the node's log, check its disk, and check the network from the group's leader to it. If another node \
         has room, the replica is rebuilt there after the rebuild delay.";
    TOO_FEW_NODES: "too-few-nodes", Error, None,
        "Start more nodes with --join. See docs/operate/cluster.md.";
    UNDER_REPLICATED: "under-replicated", Error, Some("under-replicated: {} groups have too few live replicas"),
        "Bring the missing nodes back, or replace them. New replicas catch up by themselves.";
    NO_LEADER: "no-leader", Error, Some("{} groups have no leader"),
        "An election takes a few seconds. If it takes longer, check the network between the group's nodes, and their \
         clocks.";
    REPLACING_VOTER: "replacing-voter", Error, Some("{} voters on removed nodes are still being replaced"),
        "Wait for the new replicas to catch up, and do not stop any node meanwhile.";
    REPLICA_SUSPENDED: "replica-suspended", Error, Some("{} replicas lost entries that they had acknowledged"),
        "Stop the node, and start it with an empty data directory and --join. Find out why its disk lost synced \
         writes. See docs/reference/durability.md.";
    REPLICA_LAG: "replica-lag", Error, Some("{} replicas are far behind their leaders"),
        "A replica catches up by itself after a restart. If the lag grows, check the node's disk, CPU and network.";
    MOVE_STUCK: "move-stuck", Error, Some("{} moves of replicas are making no progress"),
        "Read the log of the shard's leader, and check the disks of that node and of the target, and the network \
         between them. The move continues by itself. To abandon it, stop the target. See docs/operate/scaling.md.";
    SPLIT_STUCK: "split-stuck", Error, Some("{} splits of shards do not finish"),
        "Check that the shard has a leader that can commit, and read the logs of that node and of the metadata \
         group's leader. The split continues by itself. See docs/operate/scaling.md.";
    ZONE_MAJORITY: "zone-majority", Warning, Some("in {} cases, one zone or region holds half of a group's voters"),
        "Wait for the replicas to move. If they do not, unfreeze placement, or add nodes or disk space in the other \
         zones or regions. See docs/operate/regions.md.";
    LABELS_MISSING: "labels-missing", Warning, None,
        "Restart those nodes with --locality, one at a time. Until then, they count as one zone or region of their \
         own. See docs/operate/regions.md.";
    PREFERRED_REGION: "preferred-region-down", Warning, None,
        "Leaders run in the other regions meanwhile. Start the region's nodes, or choose another region with \
         `bristlecone cluster configure --preferred-region`. See docs/operate/regions.md.";
    PLACEMENT_FROZEN: "placement-frozen", Warning, None,
        "Unfreeze placement when the maintenance is over. See docs/operate/scaling.md.";
    REPLACED: "replaced", Error, None,
        "Point all clients and workers at the successor. Read what you need from this cluster, and then delete it or \
         make it a standby, with empty data directories. See docs/operate/standby.md.";
    HELD: "held", Warning, None,
        "Ask the person who held or restored the cluster. Resume it only if no other cluster runs its workflows. \
         See docs/operate/restore.md.";
    ARCHIVAL: "archival", Warning, None,
        "Check that every node can write to the archive. Closed runs stay on disk until they are archived. See \
         docs/operate/archival.md.";
    MIGRATION: "migration", Warning, None,
        "Remove the blocker, or abort the migration. If a client wrote to Temporal after the cutover, point it at \
         this cluster and repeat its calls. See docs/operate/migration.md.";
    RETENTION_SHORTENED: "retention-shortened", Warning, None,
        "If that was a mistake, run `bristlecone retention undo` in the namespace before the grace period ends. \
         `bristlecone retention confirm` shows what will be deleted. See docs/use/retention.md.";
    JOB_FAILING: "job-failing", Warning, None,
        "Fix the cluster's other problems first, because a job needs the shards. Then follow the job's error. The job \
         continues by itself. See docs/operate/health.md.";
    RECENT_REPAIRS: "recent-repairs", Warning, None,
        "Check the node's disk and memory, and replace the node if it needs another repair.";
    WORKFLOWS_QUARANTINED: "workflows-quarantined", Warning, None,
        "List the quarantined workflows with their reasons, and then release or delete each one. See \
         docs/operate/health.md.";
    BACKUP: "backup", Warning, None,
        "Check that every node can write to the destination and has the same key. See docs/operate/backup.md.";
    CONFIG_IGNORED: "config-ignored", Warning, Some("{} dynamic configuration entries do not apply as written"),
        "Correct or delete the entry. `bristlecone config validate FILE` lists them all. See docs/operate/settings.md.";
    DISK_LOW: "disk-low", Warning, None,
        "Enlarge the node's disk, join a node, or shorten the retention of namespaces, before the disk is full.";
    MEMORY_PRESSURE: "memory-pressure", Warning, None,
        "Give the node more memory and raise its --memory-limit, or add nodes. See docs/reference/memory.md.";
    AUDIT_LOG: "audit-log-failing", Warning, None,
        "Free space on the audit log's disk, or repair the disk. Until then, the shards that this node leads cannot \
         terminate or delete workflows. To move those shards, drain the node, and send that command to a different \
         node.";
    CLOCK_SKEW: "clock-skew", Warning, None,
        "Synchronize the node's clock, for example with NTP. The node leads no groups until then.";
    CERTIFICATE: "certificate", Warning, None,
        "Replace the certificate and its key. The node loads the new files without a restart. See docs/operate/tls.md.";
    API_KEY: "api-key-expiring", Warning, Some("{} API keys that are in use expire soon or have expired"),
        "Create a new key, give it to the clients, and revoke the old one. See docs/operate/authentication.md.";
    UPGRADE: "upgrade-unfinished", Warning, None,
        "Run the same version on every node, and then finalize the upgrade, after which it cannot be rolled back. See \
         docs/operate/upgrades.md.";
    DRAINED: "node-drained", Warning, None,
        "Undrain the node when its maintenance is over.";
    LEAVING: "node-leaving", Warning, None,
        "Keep the node running, and repeat `bristlecone cluster leave` until the node's replicas have moved.";
}

impl Kind {
    /// Describes one case of this condition.
    pub fn found(&'static self, summary: String) -> Finding {
        let problem = Problem {
            severity: self.severity.into(),
            kind: self.name.to_string(),
            summary,
            remedy: self.remedy.to_string(),
            ..Problem::default()
        };
        Finding { kind: self, problem }
    }
}

impl Finding {
    /// Adds a command to the remedy. `arguments` follow the program's name.
    pub fn command(mut self, arguments: impl std::fmt::Display) -> Self {
        self.problem.commands.push(format!("bristlecone {arguments}"));
        self
    }
}

/// Sorts the findings by severity, and combines those that several groups share, because a dead node affects many.
pub(super) fn combine(findings: Vec<Finding>) -> Vec<Problem> {
    let mut combined: Vec<(Finding, usize)> = Vec::new();
    for finding in findings {
        let same = combined
            .iter_mut()
            .find(|(first, _)| first.kind.name == finding.kind.name);
        match (same, finding.kind.several) {
            (Some((first, count)), Some(several)) => {
                *count += 1;
                absorb(
                    &mut first.problem,
                    finding.problem,
                    several.replace("{}", &count.to_string()),
                    *count,
                );
            }
            _ => combined.push((finding, 1)),
        }
    }
    combined.sort_by_key(|(finding, _)| std::cmp::Reverse(finding.kind.severity));
    combined.into_iter().map(|(finding, _)| finding.problem).collect()
}

/// Merges `other`, which is case number `count`, into `first`. `first` gets the combined `summary`, and lists each
/// case's own summary in its details.
fn absorb(first: &mut Problem, other: Problem, summary: String, count: usize) {
    let previous = std::mem::replace(&mut first.summary, summary);
    if first.details.is_empty() {
        first.details.push(previous);
    }
    first.details.truncate(DETAILS_MAX);
    first.details.push(if count > DETAILS_MAX {
        format!("and {} more", count - DETAILS_MAX)
    } else {
        other.summary
    });
    for command in other.commands {
        if first.commands.len() < COMMANDS_MAX && !first.commands.contains(&command) {
            first.commands.push(command);
        }
    }
}
