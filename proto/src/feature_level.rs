//! Feature levels, which decide when a cluster may start to use a new stored or wire format.

use std::fmt;

/// The lowest feature level at which this binary can run.
pub const FEATURE_LEVEL_MIN: u32 = 1;
/// The highest feature level that this binary understands. A new cluster starts at this level.
pub const FEATURE_LEVEL_MAX: u32 = 3;

/// A format change that older binaries do not understand. It may be used only once the cluster has reached its level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// The actual voters of each shard, and its move in progress, in the metadata.
    ReplicaMoves,
    /// Intervals for verification and full backups, the writers of log segments, and a restore point on shutdown.
    BackupVerification,
    /// A hold on a running cluster, and the permission for a clone to make outbound calls.
    OperatorHold,
    /// Archiving runs again after their archive was lost or moved.
    Rearchival,
    /// Asking a node which workflow tasks it received before a connection failed.
    DeliveryChecks,
    /// Narrow roles and the last use of API keys, the callers of Nexus endpoints, the rotation of the token key, and
    /// join tokens whose secrets are not in the metadata.
    LeastPrivilege,
    /// Counters of the bytes that each namespace stores, and the reports from which nodes enforce quotas.
    Quotas,
    /// Splitting a shard, and responses and reports that name the slots which they cover.
    Splits,
    /// The cluster's placement settings, moves that an operator requested, and rebuilding a silent node's replicas.
    Placement,
    /// Idle Raft groups that send no heartbeats, and snapshots with several chunks in flight.
    SleepingGroups,
    /// Batches of claims, digests instead of repeated offers, and the rule that assigns brokers to nodes.
    BrokerScaling,
    /// The fields that Temporal's API gained up to version 1.64.6, in stored rows and in calls between nodes.
    Api164,
    /// Resets that copy a history in several entries, and payloads and histories above Temporal's default limits.
    LargeRuns,
    /// Listing a namespace's task queues.
    TaskQueueList,
    /// A retention period for each way in which a run can close.
    RetentionByOutcome,
    /// Limits on running workflows, and the runs that wait for them.
    WorkflowLimits,
    /// Finding the runs that are stuck, by cause.
    StuckRuns,
    /// Moving a namespace from or to Temporal, and importing runs.
    Migration,
}

impl Feature {
    /// Returns the feature level that introduced this feature.
    pub const fn level(self) -> u32 {
        match self {
            Self::ReplicaMoves
            | Self::BackupVerification
            | Self::OperatorHold
            | Self::Rearchival
            | Self::DeliveryChecks
            | Self::LeastPrivilege
            | Self::Quotas => 2,
            Self::Splits
            | Self::Placement
            | Self::SleepingGroups
            | Self::BrokerScaling
            | Self::Api164
            | Self::LargeRuns
            | Self::TaskQueueList
            | Self::RetentionByOutcome
            | Self::WorkflowLimits
            | Self::StuckRuns
            | Self::Migration => 3,
        }
    }
}

/// The range of feature levels that a process supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeatureLevels {
    /// The lowest level.
    pub min: u32,
    /// The highest level, inclusive.
    pub max: u32,
}

impl FeatureLevels {
    /// The levels that this binary supports, unless it is capped.
    pub const SUPPORTED: Self = Self { min: FEATURE_LEVEL_MIN, max: FEATURE_LEVEL_MAX };

    /// Returns whether `level` is in the range.
    pub const fn contains(self, level: u32) -> bool {
        self.min <= level && level <= self.max
    }

    /// Returns what an operator must do with a node of this range, in a cluster whose `level` is outside the range.
    pub fn remedy(self, level: u32) -> String {
        if level > self.max {
            format!("use a newer version that supports level {level}, without a lower --feature-level-max")
        } else {
            format!("first finalize an upgrade to a version that supports both level {level} and level {}", self.min)
        }
    }
}

impl fmt::Display for FeatureLevels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { min, max } = self;
        if min == max { write!(f, "only feature level {max}") } else { write!(f, "feature levels {min} to {max}") }
    }
}
