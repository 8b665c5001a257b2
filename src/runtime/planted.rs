//! Deliberate bugs that tests switch on, or *plant*, to prove that they would detect such a mistake.
//!
//! The faulty branch of each bug is in the server's code, behind [`planted!`](crate::planted!). The simulation plants a
//! [`Bug`] in its whole process. A unit test plants a [`UnitBug`] in one thread, with
//! [`must_detect!`](crate::must_detect).
//!
//! Each variant describes the faulty behavior, not the correct one. `docs/reference/glossary.md` defines most of the
//! terms. To find a bug's place in the code, search for `planted!` with its name.
//!
//! # Contract
//! Only a build in which this crate has `debug_assertions` contains the faulty branches. No cargo feature turns that
//! on, so a release cannot get them by being built together with the simulation. A bug is planted only by a function
//! call, never by a flag or an environment variable of the server. Each bug imitates a realistic mistake at its place.

use std::cell::Cell;
use std::sync::OnceLock;

/// Whether this crate has debug assertions. The quick build (the `dev` profile) turns them on for this crate, but not
/// for the largest crates, which therefore use this constant for their own checks.
pub const IS_TEST_BUILD: bool = cfg!(debug_assertions);

/// Returns whether the named [`Bug`] or [`UnitBug`] is planted. In a release build this is the constant `false`.
#[macro_export]
macro_rules! planted {
    ($bug:ident) => {
        $crate::planted::IS_TEST_BUILD && $crate::planted::names::$bug.is_planted()
    };
}

/// Adds a test which runs the test function `$test` once with each of these [`UnitBug`]s planted, and requires it to
/// fail every time. Put it below that function.
#[macro_export]
macro_rules! must_detect {
    ($test:ident, $($bug:ident),+) => {
        mod $test {
            #[test]
            fn fails_with_a_planted_bug() {
                $($crate::planted::UnitBug::$bug.assert_detected_by(super::$test);)+
            }
        }
    };
}

/// Both kinds of bug in one namespace, for `planted!`.
#[doc(hidden)]
pub mod names {
    pub use super::Bug::*;
    pub use super::UnitBug::*;
}

static PLANTED: OnceLock<Bug> = OnceLock::new();

thread_local! {
    static PLANTED_IN_THREAD: Cell<Option<UnitBug>> = const { Cell::new(None) };
}

/// Plants `bug` for the whole process.
///
/// # Panics
/// If this build has no faulty branches, or a bug is planted already.
pub fn plant(bug: Bug) {
    assert!(
        IS_TEST_BUILD && PLANTED.set(bug).is_ok(),
        "cannot plant the bug: this is not a debug build, or another bug is already planted"
    );
}

/// Returns the planted bug.
#[inline]
pub fn current() -> Option<Bug> {
    PLANTED.get().copied()
}

macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A bug that the simulation must detect.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])* $name,)*
        }

        impl Bug {
            /// Every bug that can be planted.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

impl Bug {
    /// Returns whether this bug is planted.
    #[inline]
    pub fn is_planted(self) -> bool {
        current() == Some(self)
    }

    /// Returns the name used on the simulator's command line.
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// Looks up a bug by its [`Bug::name`].
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}

bugs! {
    /// Log entries are acknowledged after the write, without a sync.
    AckBeforeSync,
    /// A vote is granted before it is persisted.
    VoteNotKept,
    /// Reads are served without confirming leadership.
    ReadWithoutBarrier,
    /// A run is loaded by its id without checking which namespace owns it.
    RunOwnerUnchecked,
    /// A step is added to the batch without being checked against the store's limits.
    StepNotMeasured,
    /// A node reports that a namespace does not exist without first catching up with the metadata.
    StaleMetadataFinal,
    /// A shard rejects a message for an unknown namespace without first catching up with the metadata.
    StaleShardFinal,
    /// A node accepts API keys without confirming that its metadata is recent.
    StaleKeyAccepted,
    /// A long poll passes a transient failure on to its caller.
    WaiterGetsError,
    /// A node reports that it is ready although no peer has reached it.
    ReadyWhileUnreachable,
    /// A leader that no peer can connect to hands over only to a peer whose heartbeat it has received.
    IsolatedLeaderAwaitsHeartbeats,
    /// A node denies an unknown API key without first catching up with the metadata.
    StaleKeyDenied,
    /// A retried request to create an API key overwrites the key's revocation.
    RevokedKeyRecreated,
    /// A retention sweep starts without catching up with the metadata first.
    StaleRetention,
    /// Retention purges a run that is due for archival and not yet archived.
    PurgedBeforeArchived,
    /// The archiver takes a failed upload for a successful one.
    FailedUploadIgnored,
    /// The name of a deleted namespace is freed while a shard's leader may not know of the deletion.
    NameFreedEarly,
    /// The deadlines that became due while their namespace was soft-deleted are not read again after its restore.
    FrozenDeadlinesLost,
    /// A new leader processes requests although its metadata is older than the shard's last fence.
    FenceForgotten,
    /// A deployment's routing is reported as propagated while a shard's leader may still use the previous one.
    RoutingNotFenced,
    /// A version is reported as drained after a single count, which is not atomic across shards.
    DrainedAtFirstCount,
    /// A shard uses the binary's highest feature level instead of the cluster's.
    LevelUsedEarly,
    /// Finalizing an upgrade trusts the feature levels that an absent member last reported.
    AbsentMemberTrusted,
    /// Request ids are ignored, so retries are not deduplicated.
    DedupOff,
    /// A restore point is taken while the groups keep committing.
    PointWithoutGates,
    /// A restore point is stored before the log entries that it needs.
    PointBeforeLog,
    /// Old backups are pruned without reading back the restore point that replaces them.
    PrunedWithoutReadBack,
    /// A restore applies an entry to a chunk that already reflects it.
    EntryReplayedTwice,
    /// A standby drops the entries that the chunks of a newer base cover, although it has not loaded those.
    StandbySkipsEntries,
    /// A standby applies part of a point whose download fails, and can then be promoted.
    PromotedBetweenPoints,
    /// A node serves after a start before it has read the owner log.
    TakeoverUncheckedAtStart,
    /// A first member that never gets the metadata keeps leading its shards.
    ShardsLedWithoutMetadata,
    /// A restored cluster accepts a workflow task token that the original cluster issued.
    LostTimelineAccepted,
    /// A hold is acknowledged before every shard has confirmed it.
    HoldNotFenced,
    /// Only frontends enforce a hold, so one with stale metadata still passes writes on.
    HeldShardAcceptsWrites,
    /// A new leader does not load pending deadlines.
    DeadlinesForgotten,
    /// A rejected activity completion is reported as successful.
    DoubleCompletion,
    /// Snapshots omit the second half of their slots.
    SnapshotCutShort,
    /// Each file of a snapshot is exported from the current rows, instead of those at the snapshot's log index.
    SnapshotViewReopened,
    /// A node does not try to reach a peer through a third one.
    NothingRelayed,
    /// A node keeps sending heartbeats to a peer to which it cannot send entries.
    HeartbeatsOutliveReplication,
    /// A node that is isolated, or whose disk hangs, keeps its task queues.
    UnfitBrokerKept,
    /// A replica counts as live and as redundancy whenever its node responds.
    RespondingCountsAsLive,
    /// A full disk keeps its replicas if each of them is small.
    SmallReplicasKept,
    /// A snapshot is exported only if the disk has its whole reserve.
    ExportNeedsReserve,
    /// A group whose voters have all restarted elects its leader in the next term.
    ColdStartInNextTerm,
    /// After a restart of all nodes, the first candidate with a majority wins, in each group by itself.
    ColdGroupsElectApart,
    /// A slow disk is noticed only if it is busy most of the time.
    SyncTimeIgnored,
    /// A node stops counting as slow as soon as its waits are too rare to make it slow.
    SlowWithoutHysteresis,
    /// A replica counts as stalled while it receives a snapshot.
    SnapshotCountsAsStall,
    /// A leader keeps no log for a replica that does not respond.
    AbsentReplicaForgotten,
    /// The log that is kept for an absent replica is limited only by the size of its shard.
    KeptLogIgnoresDisk,
    /// A leader purges the entries that are appended while it sends a snapshot.
    LogPurgedDuringSnapshot,
    /// A leader abandons the snapshots that it is sending when it loses its leadership.
    TransferEndsWithLeadership,
    /// Followers keep no log for other replicas.
    LogKeptOnlyByLeader,
    /// A leader whose replica is being removed hands over immediately, even to a voter that will do the same.
    OutgoingLeadersAlternate,
    /// The last replica with entries that continuous backup has not stored is removed.
    UnstoredEntriesDropped,
    /// The parent of a split keeps the child's slots, so both write them.
    ParentKeepsSlots,
    /// Shards follow wall clock jumps immediately.
    WallClock,
    /// A run that skips time advances the clock of its whole shard.
    SkipMovesShardTime,
    /// After its time was set back, a shard adjusts only the entities that get an input.
    SetBackWithoutSearch,
    /// A run that is adjusted to a set-back of its shard's time gets twice the gap as its lead.
    SetBackCountedTwice,
    /// Retention follows a clock that has leaped ahead at once.
    LeapDeletesAtOnce,
    /// Retention follows the shard's time, even while that is ahead of the clock.
    RetentionByShardTime,
    /// A shard continues after a batch with an unknown outcome, and replicas apply entries without validating them.
    LostMemoryApplied,
    /// A new leader does not load undelivered outbox messages.
    OutboxForgotten,
    /// A new leader sends an entity's new messages although it has not read the older ones yet.
    UnreadMessageOvertaken,
    /// A new leader reads the first rows of each long queue, and never returns for the others.
    BacklogTailForgotten,
    /// A retention sweep that finds a namespace in a slot does not look for further ones.
    SweepSkipsNamespaces,
    /// A retention sweep applies a namespace's shortest retention to every outcome.
    ShortestRetentionForAll,
    /// A retention sweep applies a namespace's longest retention to every outcome.
    LongestRetentionForAll,
    /// A shard lists the task queues that it has in memory, even if it has not found all yet or has evicted some.
    QueuesListedFromMemory,
    /// A new leader does not look for the outbound calls of earlier epochs.
    CallsForgotten,
    /// A callback request that timed out is recorded as delivered.
    CallbackTimeoutIgnored,
    /// The log purges entries whose effects the state store has not flushed.
    PurgeAboveFlushed,
    /// A workflow task's started event is regenerated when the task completes.
    StartedRewritten,
    /// A workflow task is delivered immediately although its run has events that are not committed yet.
    SoftStartUnapplied,
    /// A leader delivers workflow tasks without a read barrier, however long ago a quorum last confirmed it.
    SoftStartWithoutLease,
    /// A history long poll gets a run's result before the batch that closes the run is committed.
    ResultBeforeCommit,
    /// An early offer from a batch that failed starts the task that later got its event id.
    FailedOfferClaimed,
    /// Claims of early offers keep their polls however long the commit takes.
    EarlyClaimsKept,
    /// A failed sync is treated as successful.
    SyncErrorIgnored,
    /// A request with an unknown outcome is retried as a new request.
    RetriedAsNew,
    /// After a rejected entry, the shard continues with the next sequence number and replicas accept the gap.
    HoleApplied,
    /// A snapshot is merged with the existing rows instead of replacing them.
    IngestOverOld,
    /// In the write buffer, a delete cancels the put before it, although the store may hold an older value.
    BufferedDeleteCanceled,
    /// Tasks that were offered once are never offered again.
    OfferedOnce,
    /// A lagging replica returns an incomplete history.
    ShortPages,
    /// A restarted leader resumes leadership in its previous term.
    TermResumed,
    /// A deferred follower counts as having the entries that are meant for it.
    DeferredFollowerCounted,
    /// A follower stays deferred for half a second, even if the other followers have stopped responding.
    DeferralProlonged,
    /// Only a heartbeat tells followers of the commits that were left out of earlier appends.
    LastCommitUnannounced,
    /// Polls and tasks keep going to the queue's original broker.
    BrokerKept,
    /// A leadership transfer drops the speculative workflow tasks that workers have received.
    SpeculativeTaskNotHandedOver,
    /// A shard's next epoch on the same node does not know the soft starts of the previous one.
    SoftStartsNotInherited,
    /// A closed connection undoes the starts of all workflow tasks that were recently delivered on it.
    DeliveriesNotChecked,
    /// Retention purges a run that was once archived, without looking for it in the archive.
    ArchiveNotChecked,
    /// A shard routes a pinned workflow's tasks as if the workflow were not pinned.
    PinIgnored,
    /// A new shard leader does not load the running attempts that count towards concurrency limits.
    PermitsForgotten,
    /// A broker enforces a concurrency limit before all shards have reported their running attempts.
    SilentShardUncounted,
    /// A new workflow limit does not count the runs that began earlier.
    EarlierRunsUncounted,
    /// A child waits for the permits that its ancestors hold.
    ParentsKeepPermits,
    /// A request to all shards trusts the shard map, and does not check which slots the responses cover.
    FanOutIncomplete,
    /// The index keeps a reason for being stuck after the run has recovered.
    StuckIndexKept,
    /// Continue-as-new drops the receipts that deduplicate incoming messages.
    ReceiptsLost,
    /// The sweep deletes a receipt although its message is still being delivered.
    NeededReceiptSwept,
    /// Recovery mistakes a lost log tail for one that was never written.
    LostTailAccepted,
    /// The handshake accepts whichever process claims a node id last.
    CopyAccepted,
    /// A stopping node ends its polls without withdrawing them from the brokers or waiting for in-flight claims.
    PollsNotWithdrawn,
    /// Recovery from surviving disks drops the log entries that are not known to be committed.
    UncommittedTailDropped,
    /// Recovery from surviving disks lets an entity reuse the sequence numbers of its lost messages.
    SendSequenceReused,
    /// A repair resets a group's log to the fetched snapshot, and so drops the entries after it.
    RepairDropsLogTail,
    /// A repair replaces a replica's vote with that of the snapshot's source, even if that is older.
    RepairLowersVote,
    /// A repair copies the local rows of a diverged group, because their checksums are valid.
    RepairKeepsDivergedRows,
    /// A staged reset is published once its reset point is staged, before all later events are reapplied.
    ResetPublishedEarly,
    /// A Nexus start call that timed out is recorded as an asynchronous start.
    NexusTimeoutMeansStarted,
    /// A bootstrapping node takes a seed that does not respond for one that has no cluster.
    SilenceMeansEmpty,
    /// An import leaves out the signals that wait for a workflow task to close.
    BufferedSignalDropped,
    /// A shard accepts the migration proxy's dirty markers during and after the seal of their namespace.
    SealIgnored,
    /// An export copies runs whose workflow tasks are still running, and so leaves their buffered events behind.
    ExportedUnsettled,
    /// A node is removed although a shard has no quorum without it.
    RemovalBreaksShardQuorum,
    /// A cutover completes without waiting until every shard knows that the namespace is sealed.
    CutoverNotFenced,
    /// An abort after the cutover returns a namespace to Temporal without waiting until every shard has stopped.
    ReturnNotFenced,
    /// An export copies the open runs without waiting until every shard has stopped writing.
    ExportNotFenced,
    /// A command whose entry in the owner log has lost to another continues as if it had won.
    RivalSuccessorIgnored,
    /// Consent to a loss also covers the points that the owner has stored since.
    LaterPointsIgnored,
    /// A takeover stops waiting for a standby to catch up as soon as the backup store fails.
    StoreErrorCountsAsCaughtUp,
    /// A batch job is resumed however many nodes have crashed under it.
    JobCrashesIgnored,
    /// A fair queue serves all requests in the order of their arrival, whatever their tenant.
    TenantsShareOneLine,
}

/// A bug that a unit test must detect. Each one disables a sync or a safety check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitBug {
    /// The log's directory is not synced after a segment file is created.
    SegmentNameNotSynced,
    /// Recovery uses the log's last batch without syncing it.
    RecoveredBatchNotSynced,
    /// The file of a freed log segment is overwritten while it is being read.
    SegmentReusedDuringRead,
    /// A node starts although it has lost the rows of a group whose entries it has acknowledged.
    LostRowsIgnored,
    /// The removal of a replica does not record which entries the replica had acknowledged.
    TombstoneNotWritten,
    /// A replica that was added again votes for a candidate that is missing entries which it once acknowledged.
    TombstoneIgnored,
    /// A suspended replica acknowledges entries.
    SuspendedReplicaAcknowledges,
    /// The child of a split gets a log before its rows are durable.
    SplitChildNotFlushed,
    /// A snapshot is installed before all of its files have arrived.
    PartialSnapshotInstalled,
    /// A deposed leader can begin a transfer, which replaces the one that its successor is sending.
    DeposedLeaderOpensTransfer,
    /// A group gets slots that another group on the same node holds.
    OverlappingSlotsAccepted,
    /// The log purges entries that the backup has not stored yet.
    EntriesPurgedBeforeBackup,
    /// Pruning deletes a restore point that is being read.
    LeasedPointPruned,
    /// Pruning deletes the base of a restore point that it keeps.
    NeededBasePruned,
    /// Two nodes are removed at the same time, although each removal counted on the other node for the quorum.
    ConflictingRemovalsAccepted,
    /// A namespace is removed although it is not deleted.
    LiveNamespaceRemoved,
    /// A move still drops its voter after another failure has made the quorum depend on that voter.
    NeededVoterDropped,
    /// A group changes to a set of voters of which no majority is ready.
    VotersWithoutReadyMajority,
    /// A node deletes its replica because a deposed leader does not list it.
    ReplicaDeletedOnStaleReport,
    /// The data directory is not synced after a file in it, such as the node's identity, is replaced.
    ReplacedFileNotSynced,
    /// A minority of a standby's nodes can be promoted.
    PromotionWithoutMajority,
}

impl UnitBug {
    /// Returns whether this bug is planted in the current thread.
    #[inline]
    pub fn is_planted(self) -> bool {
        PLANTED_IN_THREAD.get() == Some(self)
    }

    /// Runs `test` in a new thread in which this bug is planted, so tests that run in parallel are not affected. Does
    /// nothing in a build that has no faulty branches.
    ///
    /// # Panics
    /// If the test passes.
    pub fn assert_detected_by(self, test: fn()) {
        if !IS_TEST_BUILD {
            return;
        }
        let running = std::thread::spawn(move || {
            PLANTED_IN_THREAD.set(Some(self));
            test();
        });
        assert!(running.join().is_err(), "the test passes although {self:?} is planted");
    }
}
