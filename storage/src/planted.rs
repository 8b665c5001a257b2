//! Bugs that the simulation plants to prove that its invariants detect them.
//!
//! # Contract
//! Without the `simulation` feature, [`has`] is the constant `false` and there is no way to plant a bug, so a release
//! contains none of the faulty branches. Each bug is what an honest mistake in that place would do.

#[cfg(feature = "simulation")]
use std::sync::atomic::{AtomicU8, Ordering};

/// A bug that can be planted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// Entries count as synced when they are only written.
    AckBeforeSync = 1,
    /// A vote is answered before it is on the disk.
    VoteNotKept,
    /// Reads are answered without confirming leadership.
    ReadWithoutBarrier,
    /// A run is loaded by its id without checking which namespace owns it.
    RunOwnerUnchecked,
    /// A step joins the batch without being measured against the store's limits.
    StepNotMeasured,
    /// A node answers that a namespace does not exist without catching up with the metadata first.
    StaleMetadataFinal,
    /// A shard rejects a message for a namespace that it does not know without catching up with the metadata first.
    StaleShardFinal,
    /// A retention sweep starts without catching up with the metadata first.
    StaleRetention,
    /// The name of a deleted namespace is freed while a shard's leader may not know of the deletion.
    NameFreedEarly,
    /// A new leader decides although its metadata is older than the shard's last fence.
    FenceForgotten,
    /// Request ids are not looked at.
    DedupOff,
    /// A new leader does not look for deadlines.
    DeadlinesForgotten,
    /// A completion of an activity that is refused is answered as if it had been taken.
    DoubleCompletion,
    /// Snapshots lack the second half of their slots.
    SnapshotCutShort,
    /// Shards follow every step of the wall clock at once.
    WallClock,
    /// The shard goes on when the outcome of a batch is unknown, and replicas apply whatever comes.
    LostMemoryApplied,
    /// A new leader does not look for effects that are still to be delivered.
    OutboxForgotten,
    /// The log forgets entries that the rows do not hold durably.
    PurgeAboveFlushed,
    /// The Started event is made anew when the completion comes.
    StartedRewritten,
    /// A failed sync is taken for a good one.
    SyncErrorIgnored,
    /// A call whose outcome is unknown is made again as if it were another.
    RetriedAsNew,
    /// A refused entry leaves a hole: the shard goes on with the next number, and replicas take it.
    HoleApplied,
    /// A snapshot is added to the rows that are there, and does not replace them.
    IngestOverOld,
    /// Tasks that were offered once are never offered again.
    OfferedOnce,
    /// A replica that has not applied all of a history gives what it has.
    ShortPages,
    /// A leader that begins again goes on in the term that it led.
    TermResumed,
    /// Polls and tasks go to the broker that their queue had first.
    BrokerKept,
    /// A workflow that continues as new forgets which messages it has taken.
    ReceiptsLost,
    /// The log ends wherever its segments seem to end: a lost tail is taken for one that was never written.
    LostTailAccepted,
    /// The handshake admits whichever process claims a node id last.
    CopyAdmitted,
    /// A stopping node ends its polls without withdrawing them from the brokers and waiting for claims under way.
    PollsNotWithdrawn,
}

#[cfg(feature = "simulation")]
impl Bug {
    pub const ALL: &[Self] = &[
        Self::AckBeforeSync,
        Self::VoteNotKept,
        Self::ReadWithoutBarrier,
        Self::RunOwnerUnchecked,
        Self::StepNotMeasured,
        Self::StaleMetadataFinal,
        Self::StaleShardFinal,
        Self::StaleRetention,
        Self::NameFreedEarly,
        Self::FenceForgotten,
        Self::DedupOff,
        Self::DeadlinesForgotten,
        Self::DoubleCompletion,
        Self::SnapshotCutShort,
        Self::WallClock,
        Self::LostMemoryApplied,
        Self::OutboxForgotten,
        Self::PurgeAboveFlushed,
        Self::StartedRewritten,
        Self::SyncErrorIgnored,
        Self::RetriedAsNew,
        Self::HoleApplied,
        Self::IngestOverOld,
        Self::OfferedOnce,
        Self::ShortPages,
        Self::TermResumed,
        Self::BrokerKept,
        Self::ReceiptsLost,
        Self::LostTailAccepted,
        Self::CopyAdmitted,
        Self::PollsNotWithdrawn,
    ];

    pub fn name(self) -> String {
        format!("{self:?}")
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}

/// Whether this build can plant bugs.
pub const ENABLED: bool = cfg!(feature = "simulation");

#[cfg(feature = "simulation")]
static PLANTED: AtomicU8 = AtomicU8::new(0);

/// Plants a bug for the rest of the process's life.
#[cfg(feature = "simulation")]
pub fn plant(bug: Bug) {
    PLANTED.store(bug as u8, Ordering::Relaxed);
}

/// Whether `bug` is planted.
#[inline(always)]
pub fn has(bug: Bug) -> bool {
    planted() == bug as u8
}

/// Whether any bug is planted.
#[inline(always)]
pub fn any() -> bool {
    planted() != 0
}

#[cfg(feature = "simulation")]
#[inline(always)]
fn planted() -> u8 {
    PLANTED.load(Ordering::Relaxed)
}

#[cfg(not(feature = "simulation"))]
#[inline(always)]
const fn planted() -> u8 {
    0
}
