//! Maps each planted bug to the invariants that are expected to detect it.
//!
//! A violation of any other invariant does not count as detecting the bug. It means that the bug's effect was
//! misunderstood, or that something else failed.

use bristlecone_runtime::planted::Bug;

use super::run::Outcome;

/// Returns the labels of the violation messages that count as detecting `bug`.
pub fn expected_violations(bug: Bug) -> &'static [&'static str] {
    match bug {
        // Acknowledged data is lost from histories, the log or one replica. Opening the log detects corruption.
        Bug::AckBeforeSync | Bug::SyncErrorIgnored => &[
            "durability",
            "consistency",
            "exactly-once",
            "linearizability",
            "lists",
            "replay",
            "node: the log",
        ],
        // These allow two leaders in one term. An assertion in openraft may catch that first.
        Bug::VoteNotKept | Bug::TermResumed => &[
            "elections",
            "durability",
            "consistency",
            "exactly-once",
            "linearizability",
            "lists",
            "replay",
            "panic",
        ],
        Bug::DeferredFollowerCounted | Bug::DeferralProlonged | Bug::LastCommitUnannounced => &["deferred-followers"],
        Bug::ReadWithoutBarrier => &["linearizability", "lists"],
        Bug::DedupOff | Bug::DoubleCompletion | Bug::RetriedAsNew | Bug::ReceiptsLost | Bug::NeededReceiptSwept => {
            &["exactly-once"]
        }
        Bug::DeadlinesForgotten | Bug::OutboxForgotten | Bug::OfferedOnce | Bug::BrokerKept => &["liveness"],
        // Half of the slots lose their rows.
        Bug::SnapshotCutShort | Bug::IngestOverOld => &["durability", "consistency", "lists", "liveness of rows"],
        Bug::OutgoingLeadersAlternate | Bug::RemovalBreaksShardQuorum => &["moves"],
        Bug::ParentKeepsSlots => &["ownership"],
        Bug::FanOutIncomplete | Bug::QueuesListedFromMemory => &["lists"],
        Bug::ShortestRetentionForAll | Bug::LongestRetentionForAll => &["retention"],
        Bug::StuckIndexKept => &["consistency"],
        Bug::FailedOfferClaimed | Bug::EarlyClaimsKept => &["early-offers"],
        Bug::TransferEndsWithLeadership | Bug::LogKeptOnlyByLeader => &["snapshots"],
        Bug::SnapshotViewReopened => &["snapshots", "consistency"],
        Bug::NothingRelayed
        | Bug::HeartbeatsOutliveReplication
        | Bug::UnfitBrokerKept
        | Bug::RespondingCountsAsLive
        | Bug::SmallReplicasKept
        | Bug::SyncTimeIgnored
        | Bug::ExportNeedsReserve => &["lasting", "liveness"],
        Bug::SlowWithoutHysteresis | Bug::SnapshotCountsAsStall => &["health"],
        Bug::ColdStartInNextTerm | Bug::ColdGroupsElectApart => &["copies"],
        Bug::AbsentReplicaForgotten | Bug::KeptLogIgnoresDisk | Bug::LogPurgedDuringSnapshot => &["absence"],
        Bug::RunOwnerUnchecked
        | Bug::StaleMetadataFinal
        | Bug::StaleShardFinal
        | Bug::StaleRetention
        | Bug::NameFreedEarly
        | Bug::FenceForgotten
        | Bug::TenantsShareOneLine => &["isolation"],
        Bug::FrozenDeadlinesLost => &["soft-deletion"],
        Bug::UncommittedTailDropped | Bug::SendSequenceReused => &["recovery"],
        Bug::UnreadMessageOvertaken | Bug::BacklogTailForgotten | Bug::SweepSkipsNamespaces => &["backlogs"],
        Bug::BufferedDeleteCanceled => &["coalescing"],
        Bug::StepNotMeasured => &["limits"],
        Bug::JobCrashesIgnored => &["batch"],
        Bug::CopyAccepted => &["copies"],
        Bug::RoutingNotFenced | Bug::DrainedAtFirstCount => &["deployments"],
        Bug::SpeculativeTaskNotHandedOver | Bug::SoftStartsNotInherited | Bug::DeliveriesNotChecked => {
            &["workflow-tasks"]
        }
        Bug::PinIgnored => &["versioning"],
        Bug::StaleKeyAccepted | Bug::StaleKeyDenied | Bug::RevokedKeyRecreated => &["api-keys"],
        Bug::PurgedBeforeArchived | Bug::FailedUploadIgnored | Bug::ArchiveNotChecked => &["archival"],
        Bug::PointWithoutGates | Bug::PointBeforeLog | Bug::EntryReplayedTwice | Bug::LostTimelineAccepted => {
            &["restore"]
        }
        Bug::PrunedWithoutReadBack | Bug::UnstoredEntriesDropped => &["restore"],
        Bug::StandbySkipsEntries | Bug::PromotedBetweenPoints | Bug::ShardsLedWithoutMetadata => &["standby"],
        Bug::TakeoverUncheckedAtStart
        | Bug::RivalSuccessorIgnored
        | Bug::LaterPointsIgnored
        | Bug::StoreErrorCountsAsCaughtUp => &["takeover"],
        Bug::HoldNotFenced | Bug::HeldShardAcceptsWrites => &["holds"],
        Bug::RepairDropsLogTail | Bug::RepairLowersVote | Bug::RepairKeepsDivergedRows => &["repair"],
        Bug::CallsForgotten | Bug::CallbackTimeoutIgnored => &["callbacks"],
        Bug::ResetPublishedEarly => &["staging"],
        Bug::BufferedSignalDropped | Bug::SealIgnored | Bug::CutoverNotFenced | Bug::ReturnNotFenced => &["migration"],
        Bug::ExportedUnsettled | Bug::ExportNotFenced => &["export"],
        Bug::NexusTimeoutMeansStarted => &["nexus"],
        Bug::WaiterGetsError => &["waiters"],
        Bug::ReadyWhileUnreachable | Bug::IsolatedLeaderAwaitsHeartbeats => &["readiness"],
        Bug::WallClock => &["timers"],
        Bug::SetBackWithoutSearch | Bug::SetBackCountedTwice | Bug::LeapDeletesAtOnce | Bug::RetentionByShardTime => {
            &["clock-repair"]
        }
        Bug::SkipMovesShardTime => &["time-skipping"],
        Bug::PermitsForgotten | Bug::SilentShardUncounted => &["concurrency"],
        Bug::EarlierRunsUncounted | Bug::ParentsKeepPermits => &["workflow-limits"],
        Bug::LostMemoryApplied | Bug::HoleApplied => &[
            "durability",
            "consistency",
            "liveness of rows",
            "exactly-once",
            "linearizability",
            "lists",
            "replay",
        ],
        // The state store loses rows that the log can no longer restore.
        Bug::PurgeAboveFlushed => &["durability", "consistency", "lists", "node: the log"],
        Bug::StartedRewritten => &["consistency", "replay"],
        Bug::SoftStartUnapplied | Bug::SoftStartWithoutLease | Bug::ResultBeforeCommit => &["soft-starts"],
        // A node that lacks committed entries is elected leader.
        Bug::LostTailAccepted => &[
            "durability",
            "consistency",
            "exactly-once",
            "linearizability",
            "lists",
            "replay",
        ],
        Bug::PollsNotWithdrawn => &["shutdown"],
        Bug::SilenceMeansEmpty => &["bootstrap"],
        Bug::ShortPages => &["consistency", "linearizability"],
        Bug::LevelUsedEarly | Bug::AbsentMemberTrusted => &["feature-levels"],
    }
}

/// Returns the first violation in `outcome` that counts as detecting `bug`.
pub fn detecting_violation(bug: Bug, outcome: &Outcome) -> Option<&String> {
    outcome.violations.iter().find(|violation| {
        // Strip the timestamp.
        let what = violation
            .split_once(" s: ")
            .map_or(violation.as_str(), |(_, what)| what);
        expected_violations(bug).iter().any(|label| has_label(what, label))
    })
}

/// Returns whether `violation` starts with the whole of `label`, and not only with its first letters.
fn has_label(violation: &str, label: &str) -> bool {
    violation
        .strip_prefix(label)
        .is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_alphanumeric()))
}
