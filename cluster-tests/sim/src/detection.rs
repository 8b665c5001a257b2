//! Maps each planted bug to the invariants that are expected to detect it.
//!
//! A violation of any other invariant does not count as detecting the bug. It means that the bug's effect was
//! misunderstood, or that something else failed.

use bristlecone_storage::planted::Bug;

use super::run::Outcome;

/// Returns the labels of the violation messages that count as detecting `bug`.
pub fn expected_violations(bug: Bug) -> &'static [&'static str] {
    match bug {
        // Acknowledged data is lost from histories, the log or one replica. Opening the log detects corruption.
        Bug::AckBeforeSync | Bug::SyncErrorIgnored => &["B-1", "B-2", "B-4", "B-5", "replay", "node: the log"],
        // These allow two leaders in one term. An assertion in openraft may catch that first.
        Bug::VoteNotKept | Bug::TermResumed => &["B-1", "B-2", "B-4", "B-5", "replay", "panic"],
        Bug::StandbyCounted | Bug::StandbyProlonged | Bug::LastCommitUnannounced => &["B-29"],
        Bug::ReadWithoutBarrier => &["B-5"],
        Bug::DedupOff | Bug::DoubleCompletion | Bug::RetriedAsNew | Bug::ReceiptsLost => &["B-4"],
        Bug::DeadlinesForgotten | Bug::OutboxForgotten | Bug::OfferedOnce | Bug::BrokerKept => &["B-3"],
        // Half of the slots lose their rows.
        Bug::SnapshotCutShort | Bug::IngestOverOld => &["B-1", "B-2", "B-3 of rows"],
        Bug::OutgoingLeadersAlternate => &["moves"],
        Bug::SnapshotViewReopened => &["B-33", "B-2"],
        Bug::RunOwnerUnchecked
        | Bug::StaleMetadataFinal
        | Bug::StaleShardFinal
        | Bug::StaleRetention
        | Bug::NameFreedEarly
        | Bug::FenceForgotten => &["B-9"],
        Bug::UncommittedTailDropped | Bug::SendSequenceReused => &["B-18"],
        Bug::UnreadMessageOvertaken | Bug::BacklogTailForgotten | Bug::SweepSkipsNamespaces => &["B-32"],
        Bug::BufferedDeleteCanceled => &["B-31"],
        Bug::StepNotMeasured => &["B-10"],
        Bug::CopyAdmitted => &["B-11"],
        Bug::RoutingNotFenced | Bug::DrainedAtFirstCount => &["B-20"],
        Bug::SpeculativeTaskNotHandedOver | Bug::SoftStartsNotInherited | Bug::DeliveriesNotChecked => &["B-27"],
        Bug::PinIgnored => &["B-21"],
        Bug::StaleKeyAccepted | Bug::StaleKeyDenied | Bug::RevokedKeyRecreated => &["B-15"],
        Bug::PurgedBeforeArchived | Bug::FailedUploadIgnored | Bug::ArchiveNotChecked => &["B-16"],
        Bug::PointWithoutHold | Bug::PointBeforeLog | Bug::EntryReplayedTwice | Bug::LostTimelineAccepted => &["B-17"],
        Bug::PrunedWithoutReadBack => &["B-17"],
        Bug::HoldNotFenced | Bug::HeldShardAcceptsWrites => &["B-34"],
        Bug::RepairDropsLogTail | Bug::RepairLowersVote | Bug::RepairKeepsDivergedRows => &["B-19"],
        Bug::CallsForgotten | Bug::CallbackTimeoutIgnored => &["B-23"],
        Bug::NexusTimeoutMeansStarted => &["B-22"],
        Bug::WaiterGetsError => &["B-40"],
        Bug::ReadyWhileUnreachable => &["B-41"],
        Bug::WallClock => &["B-6"],
        Bug::SkipMovesShardTime => &["B-24"],
        Bug::PlacesForgotten | Bug::SilentShardUncounted => &["B-25"],
        Bug::LostMemoryApplied | Bug::HoleApplied => &["B-1", "B-2", "B-3 of rows", "B-4", "B-5", "replay"],
        // The state store loses rows that the log can no longer restore.
        Bug::PurgeAboveFlushed => &["B-1", "B-2", "node: the log"],
        Bug::StartedRewritten => &["B-2", "replay"],
        Bug::SoftStartUnapplied | Bug::SoftStartWithoutLease | Bug::ResultBeforeCommit => &["B-26"],
        // A node that lacks committed entries is elected leader.
        Bug::LostTailAccepted => &["B-1", "B-2", "B-4", "B-5", "replay"],
        Bug::PollsNotWithdrawn => &["B-12"],
        Bug::SilenceMeansEmpty => &["B-14"],
        Bug::ShortPages => &["B-2", "B-5"],
        Bug::LevelUsedEarly | Bug::AbsentMemberTrusted => &["B-13"],
    }
}

/// Returns the first violation in `outcome` that counts as detecting `bug`.
pub fn detecting_violation(bug: Bug, outcome: &Outcome) -> Option<&String> {
    outcome.violations.iter().find(|violation| {
        // Strip the timestamp.
        let what = violation.split_once(" s: ").map_or(violation.as_str(), |(_, what)| what);
        expected_violations(bug).iter().any(|label| has_label(what, label))
    })
}

/// Returns whether `violation` starts with the whole of `label`, so that `B-1` does not match `B-12`.
fn has_label(violation: &str, label: &str) -> bool {
    violation.strip_prefix(label).is_some_and(|rest| !rest.starts_with(|next: char| next.is_ascii_alphanumeric()))
}
