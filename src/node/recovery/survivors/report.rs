//! The report of a recovery's sources, corrections and possible losses. `cluster recover --output json` prints these
//! types.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bristlecone_backup::format_time;
use bristlecone_proto::raft::{Extent, Membership};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::Slot;
use serde::{Serialize, Serializer};

/// The most workflows that a report lists.
const FINDINGS_MAX: usize = 1_000_000;

/// The outcome of reading the surviving disks.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The cluster that the disks belong to.
    pub cluster_id: String,
    /// The meta group, followed by the shards.
    pub groups: Vec<GroupReport>,
    /// The corruption that was found on the disks.
    pub warnings: Vec<String>,
    /// The newest restore point that the surviving metadata knows of.
    pub backup: Option<KnownBackup>,
    /// The corrections that were made because shards are from different moments.
    pub corrections: Corrections,
}

/// How one Raft group is recovered.
#[derive(Debug, Clone, Default, Serialize)]
pub struct GroupReport {
    /// The group's id.
    pub group_id: u64,
    /// The group's first slot.
    pub first_slot: u32,
    /// One past its last slot.
    pub end_slot: u32,
    /// The sources of its slots, best first. There are several only if a disk is partly corrupt.
    pub sources: Vec<Source>,
    /// The slots that nothing can supply. They are empty after the restore.
    pub lost_slots: Vec<Slot>,
    /// The number of voters, according to the newest replica; 0 if no replica is readable.
    pub voters: usize,
    /// How many of the voters survive with an intact log.
    pub surviving_voters: usize,
}

/// A disk or a backup that supplies some or all of a group's slots.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Source {
    /// The data directory, or `None` for the backup.
    pub data_dir: Option<PathBuf>,
    /// The node that the directory belongs to, or `None` for the backup.
    pub node_id: Option<u64>,
    /// The number of slots.
    pub slots: usize,
    /// The time of the last write that the disk has, or 0 if there was none. For the backup, the time of its point.
    #[serde(serialize_with = "time")]
    pub last_write: UnixNanos,
    /// The entries that the node did not know to be committed. They are included.
    pub uncommitted_entries: u64,
    /// The survivors prove that this disk has every acknowledged write.
    pub is_complete: bool,
}

/// A restore point of the cluster's regular backups.
#[derive(Debug, Clone, Serialize)]
pub struct KnownBackup {
    /// Where the backups are.
    pub uri: String,
    /// The time of the point.
    #[serde(serialize_with = "time")]
    pub time: UnixNanos,
}

/// The corrections of a recovery.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Corrections {
    /// The number of messages that were added to outboxes. They are delivered after the restore.
    pub messages: u64,
    /// The names of the namespaces that had runs but were missing from the metadata.
    pub namespaces: Vec<String>,
    /// The workflows that an operator should look at.
    pub workflows: BTreeSet<Finding>,
    /// The number of findings that did not fit into `workflows`.
    pub omitted: u64,
}

/// A workflow whose state does not match that of another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// A description of the problem.
    pub problem: Problem,
    /// The name of the workflow's namespace.
    pub namespace: String,
    /// The workflow's id.
    pub workflow_id: String,
    /// The id of the other workflow, the name of a Nexus endpoint, or empty.
    pub other: String,
}

/// A mismatch between two workflows, most serious first. In each description, "it" is the workflow in the [`Finding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Problem {
    /// The rows of the workflow, or of one that it deals with, cannot be decoded.
    Unreadable,
    /// Its child no longer exists. If it is open, it gets a child workflow failure.
    ChildLost,
    /// It is a schedule, and a workflow that it has started no longer exists.
    ScheduledRunLost,
    /// It has signalled a workflow that no longer exists.
    SignalLost,
    /// It waits for a Nexus operation whose handler or completion may have been lost.
    NexusOperationMayHang,
    /// Its parent does not wait for it, and may start it again.
    Orphaned,
    /// It has received a signal that the sender does not remember delivering, and may get it again.
    SignalMayRepeat,
    /// Its parent does not know it, and it had not run. It is terminated, so that the parent can start it again.
    OrphanTerminated,
    /// It had lost a signal, which is sent again.
    SignalResent,
    /// It had lost a cancellation request, which is sent again.
    CancellationResent,
}

impl Report {
    /// Returns whether the recovery has every acknowledged write.
    pub fn is_complete(&self) -> bool {
        self.groups.iter().all(GroupReport::is_complete)
    }

    /// Returns whether the surviving nodes could run the cluster as they are.
    pub fn has_quorum(&self) -> bool {
        self.warnings.is_empty()
            && self
                .groups
                .iter()
                .all(|group| 2 * group.surviving_voters > group.voters)
    }

    /// Returns the number of slots that are empty after the restore.
    pub fn lost_slots(&self) -> usize {
        self.groups.iter().map(|group| group.lost_slots.len()).sum()
    }

    /// Returns the time of the newest write that was recovered.
    pub fn last_write(&self) -> UnixNanos {
        self.groups
            .iter()
            .flat_map(|group| &group.sources)
            .map(|source| source.last_write)
            .max()
            .unwrap_or(0)
    }
}

impl GroupReport {
    /// Returns whether the group is recovered with every acknowledged write.
    pub fn is_complete(&self) -> bool {
        self.lost_slots.is_empty() && self.sources.iter().all(|source| source.is_complete)
    }

    pub(super) fn new(extent: &Extent) -> Self {
        Self {
            group_id: extent.group_id,
            first_slot: extent.first_slot,
            end_slot: extent.end_slot,
            ..Self::default()
        }
    }

    /// Records the number of voters, and returns whether every majority of them includes one of `survivors`. During a
    /// membership change, that must hold for the old and the new voters.
    pub(super) fn count_voters(&mut self, membership: &Membership, survivors: &BTreeSet<u64>) -> bool {
        let counts = membership.configs.iter().map(|config| {
            (
                config.voters.len(),
                config.voters.iter().filter(|voter| survivors.contains(voter)).count(),
            )
        });
        // During a change of voters there are two sets. Judge by the set whose survivors are furthest from a majority.
        let weakest = counts.min_by_key(|(voters, surviving)| 2 * *surviving as i64 - *voters as i64);
        (self.voters, self.surviving_voters) = weakest.unwrap_or_default();
        self.voters > 0 && 2 * self.surviving_voters >= self.voters
    }
}

impl Corrections {
    pub(super) fn list(&mut self, finding: Finding) {
        if self.workflows.len() < FINDINGS_MAX {
            self.workflows.insert(finding);
        } else {
            self.omitted += 1;
        }
    }
}

fn time<S: Serializer>(time: &UnixNanos, serializer: S) -> Result<S::Ok, S::Error> {
    (*time != 0).then(|| format_time(*time)).serialize(serializer)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::raft::membership::Config;

    use super::*;

    #[test]
    fn survivors_must_meet_every_majority() {
        let proves = |configs: &[&[u64]], survivors: &[u64]| {
            let configs = configs
                .iter()
                .map(|voters| Config {
                    voters: voters.to_vec(),
                })
                .collect();
            let membership = Membership {
                configs,
                ..Membership::default()
            };
            GroupReport::default().count_voters(&membership, &survivors.iter().copied().collect())
        };
        assert!(proves(&[&[1]], &[1]) && proves(&[&[1, 2]], &[2]) && proves(&[&[1, 2, 3]], &[1, 3]));
        assert!(!proves(&[&[1, 2, 3]], &[1]) && !proves(&[&[1, 2, 3, 4, 5]], &[1, 2]) && !proves(&[], &[1]));
        assert!(
            !proves(&[&[1, 2, 3]], &[1, 4]),
            "a learner or former voter proves nothing"
        );
        assert!(
            !proves(&[&[1, 2, 3], &[2, 3, 4]], &[1, 2]),
            "the new voters are not covered"
        );
    }
}
