//! Scripted runs, for situations that random faults rarely reach or that the invariants cannot check.
//!
//! # Contract
//! Except for `bootstrap`, `random-takeovers` and those whose names end in `under-faults`, a scenario has no random
//! faults. Like a seeded run, it is deterministic for a given build. Run one with `sim scenario --name NAME`.

mod api_keys;
mod archival;
mod backlogs;
mod backup_upkeep;
mod batch;
mod batching;
mod blocked_starts;
mod bootstrap;
mod callbacks;
mod clock_jump;
mod concurrency;
mod deferred_follower;
mod deployments;
mod early_offers;
mod elections;
mod erasure;
mod export;
mod failed_sync;
mod fifty_nodes;
mod floods;
mod following;
mod forwarding;
mod hand_over;
mod health;
mod hold;
mod isolated_leader;
mod job_crashes;
mod lasting;
mod lost_tail;
mod many_keys;
mod metadata;
mod migration;
mod moves;
mod nexus;
mod one_activity;
mod one_way_link;
mod quarantine;
mod recovery;
mod redelivery;
mod refusals;
mod regions;
mod remote_broker;
mod repair;
mod restore;
mod retention;
mod slow_commit;
mod snapshots;
mod soft_deletion;
mod splits;
mod staged_reset;
mod standalone;
mod standby;
mod stuck_runs;
mod task_queues;
mod time_skipping;
mod uneven_copies;
mod upgrade;
mod versions;
mod workflow_limits;
mod zones;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_node::Internals;
use bristlecone_proto::node::ConfigurePlacement;
use bristlecone_proto::temporal::api::command::v1::Command;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse, RespondWorkflowTaskCompletedRequest,
    StartWorkflowExecutionRequest,
};
use bristlecone_runtime::planted::Bug;
use bristlecone_runtime::timings::QUIET_AFTER;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::clients::NAMESPACE;
use super::invariants::{exactly_once, lists};
use super::lasting::LastingFault;
use super::node::{NodeEvent, SimNode};
use super::options::Options;
use super::rng::Rng;
use super::run::{is_formed, retry_until_ok};
use super::script;
use super::tenants::{Client, Tenant, call, timed};
use super::wire::Service;
use super::world::World;

/// The scenario in which any seed is a run of `failovers.rs`.
pub const RANDOM_TAKEOVERS: &str = "random-takeovers";

/// Every scenario and the planted bug that it must detect, except `fifty-nodes`, which takes minutes, and
/// `lasting-fault`, which the seeds cover.
pub const ALL: &[(&str, Option<Bug>)] = &[
    ("redelivery-after-new-run", Some(Bug::ReceiptsLost)),
    ("read-on-isolated-leader", Some(Bug::ReadWithoutBarrier)),
    ("write-on-isolated-leader", Some(Bug::LostMemoryApplied)),
    ("write-on-isolated-leader", Some(Bug::HoleApplied)),
    ("forwarded-call-loses-its-reply", Some(Bug::RetriedAsNew)),
    ("read-from-lagging-replica", Some(Bug::ShortPages)),
    ("lost-broker", Some(Bug::OfferedOnce)),
    ("restart-with-one-way-link", Some(Bug::ReadyWhileUnreachable)),
    (
        "restart-without-inbound-links",
        Some(Bug::IsolatedLeaderAwaitsHeartbeats),
    ),
    ("restart-without-link-to-drained-node", None),
    ("deferred-follower", Some(Bug::DeferredFollowerCounted)),
    ("deferred-follower", Some(Bug::DeferralProlonged)),
    ("deferred-follower", Some(Bug::LastCommitUnannounced)),
    ("tasks-during-slow-commit", Some(Bug::SoftStartUnapplied)),
    ("tasks-during-slow-commit", Some(Bug::SoftStartWithoutLease)),
    ("result-during-slow-commit", Some(Bug::ResultBeforeCommit)),
    ("offer-from-failed-batch", Some(Bug::FailedOfferClaimed)),
    ("offer-during-slow-commit", Some(Bug::EarlyClaimsKept)),
    ("remote-broker", None),
    ("batching-one-at-a-time", None),
    ("batching-steady", None),
    ("batching-with-backlog", None),
    ("batching-with-2-slots", None),
    ("batching-with-20-slots", None),
    ("clock-jump", Some(Bug::WallClock)),
    ("clock-repair", Some(Bug::SetBackWithoutSearch)),
    ("clock-repair-on-one-node", Some(Bug::SetBackCountedTwice)),
    ("clock-repair-after-a-leap", Some(Bug::LeapDeletesAtOnce)),
    ("clock-repair-after-a-leap", Some(Bug::RetentionByShardTime)),
    ("clock-repair-after-restore", None),
    ("backups-across-a-leap", Some(Bug::LeapDeletesAtOnce)),
    ("limit-across-failovers", Some(Bug::PermitsForgotten)),
    ("limit-across-failovers", Some(Bug::SilentShardUncounted)),
    ("workflow-limit", Some(Bug::EarlierRunsUncounted)),
    ("workflow-limit", Some(Bug::ParentsKeepPermits)),
    ("workflow-limit-under-faults", None),
    ("time-skipping", Some(Bug::SkipMovesShardTime)),
    ("stale-receiver", Some(Bug::StaleShardFinal)),
    ("stale-retention", Some(Bug::StaleRetention)),
    ("long-queue-after-failover", Some(Bug::BacklogTailForgotten)),
    ("long-outbox-after-failover", Some(Bug::UnreadMessageOvertaken)),
    ("retention-in-shared-slot", Some(Bug::SweepSkipsNamespaces)),
    ("retention-by-outcome", Some(Bug::ShortestRetentionForAll)),
    ("retention-by-outcome", Some(Bug::LongestRetentionForAll)),
    ("erasure-under-faults", None),
    ("erasure-of-receipts", None),
    ("sweep-of-receipts", Some(Bug::NeededReceiptSwept)),
    ("task-queue-list", None),
    ("busy-worker-without-heartbeats", None),
    ("batch-without-known-workers", None),
    ("flood-of-one-namespace", Some(Bug::TenantsShareOneLine)),
    ("task-queue-list-with-evictions", Some(Bug::QueuesListedFromMemory)),
    ("version-rollout", Some(Bug::PinIgnored)),
    ("tasks-across-transfers", Some(Bug::SpeculativeTaskNotHandedOver)),
    ("tasks-across-epoch-restarts", Some(Bug::SoftStartsNotInherited)),
    ("tasks-across-connection-resets", Some(Bug::DeliveriesNotChecked)),
    ("tasks-across-restarts", Some(Bug::PollsNotWithdrawn)),
    ("tasks-across-replica-moves", None),
    ("archive-loses-objects", Some(Bug::ArchiveNotChecked)),
    ("archival-under-faults", Some(Bug::PurgedBeforeArchived)),
    ("sharded-archival-under-faults", Some(Bug::FailedUploadIgnored)),
    ("archival-with-stale-retention", None),
    ("archival-rate", None),
    ("callbacks-after-restore", None),
    ("callbacks-under-faults", Some(Bug::CallsForgotten)),
    ("callbacks-beside-dead-destination", Some(Bug::CallbackTimeoutIgnored)),
    ("deletion-with-stale-leader", Some(Bug::NameFreedEarly)),
    ("deletion-before-stale-leader", Some(Bug::FenceForgotten)),
    ("soft-deletion", Some(Bug::FrozenDeadlinesLost)),
    ("routing-with-stale-leader", Some(Bug::RoutingNotFenced)),
    ("drainage-with-late-pin", Some(Bug::DrainedAtFirstCount)),
    ("key-created-behind-partition", Some(Bug::StaleKeyDenied)),
    ("key-revoked-behind-partition", Some(Bug::StaleKeyAccepted)),
    ("key-created-again", Some(Bug::RevokedKeyRecreated)),
    ("upgrade-under-faults", Some(Bug::LevelUsedEarly)),
    ("upgrade-with-absent-member", Some(Bug::AbsentMemberTrusted)),
    ("restore-under-faults", Some(Bug::EntryReplayedTwice)),
    ("point-across-slow-link", Some(Bug::PointWithoutGates)),
    ("point-while-log-fails", Some(Bug::PointBeforeLog)),
    ("prune-in-corrupting-store", Some(Bug::PrunedWithoutReadBack)),
    ("backup-in-restricted-store", None),
    ("backup-between-distant-nodes", None),
    ("backup-across-scale-in", Some(Bug::UnstoredEntriesDropped)),
    ("token-from-lost-timeline", Some(Bug::LostTimelineAccepted)),
    ("hold-with-stale-leader", Some(Bug::HoldNotFenced)),
    ("hold-with-stale-frontend", Some(Bug::HeldShardAcceptsWrites)),
    ("final-hold-with-stale-leader", None),
    ("hold-drains-tasks", None),
    ("holds-and-move-under-load", None),
    ("repair-with-power-cuts", Some(Bug::RepairDropsLogTail)),
    ("repair-from-stale-replica", Some(Bug::RepairLowersVote)),
    ("repair-diverged-leader", Some(Bug::RepairKeepsDivergedRows)),
    ("repair-two-nodes", None),
    ("repair-beside-diverged-replica", None),
    ("vote-across-power-failure", Some(Bug::VoteNotKept)),
    ("term-of-restarted-leader", Some(Bug::TermResumed)),
    ("failed-sync", Some(Bug::SyncErrorIgnored)),
    ("log-loses-its-tail", Some(Bug::LostTailAccepted)),
    ("replace-all-nodes", Some(Bug::OutgoingLeadersAlternate)),
    ("guarded-removal", None),
    ("refused-for-space", None),
    ("leave-with-stale-voter", None),
    ("refused-loss-of-a-shard", Some(Bug::RemovalBreaksShardQuorum)),
    ("refused-membership-changes", None),
    ("refused-deletions-and-takeovers", None),
    ("rebuild-across-meta-leaders", None),
    ("leave-during-stuck-split", None),
    ("removal-across-election", None),
    ("drain-during-transfer", None),
    ("stuck-move", None),
    ("move-with-stale-leader", None),
    ("snapshot-across-partition", Some(Bug::SnapshotViewReopened)),
    ("join-across-leaders", Some(Bug::TransferEndsWithLeadership)),
    ("join-across-leaders", Some(Bug::LogKeptOnlyByLeader)),
    ("long-absences", Some(Bug::AbsentReplicaForgotten)),
    ("long-absences", Some(Bug::KeptLogIgnoresDisk)),
    ("long-absences", Some(Bug::LogPurgedDuringSnapshot)),
    ("lasting-broken-link", Some(Bug::NothingRelayed)),
    ("lasting-isolation", Some(Bug::UnfitBrokerKept)),
    ("lasting-isolation", Some(Bug::BrokerKept)),
    ("lasting-wrong-mtu", Some(Bug::HeartbeatsOutliveReplication)),
    ("lasting-hung-disk", Some(Bug::RespondingCountsAsLive)),
    ("lasting-full-disk", Some(Bug::SmallReplicasKept)),
    ("full-disks-and-new-nodes", Some(Bug::ExportNeedsReserve)),
    ("lost-shard-and-readiness", None),
    ("many-new-workflow-limits", None),
    ("many-keys-at-their-limit", None),
    ("move-across-power-failure", None),
    ("copies-of-different-times", Some(Bug::ColdStartInNextTerm)),
    ("copies-across-a-split", Some(Bug::ColdGroupsElectApart)),
    ("bad-disk-of-an-idle-node", Some(Bug::SyncTimeIgnored)),
    ("health-during-operations", Some(Bug::SnapshotCountsAsStall)),
    ("health-with-uneven-disk", Some(Bug::SlowWithoutHysteresis)),
    ("health-with-each-fault", None),
    ("health-of-a-single-node", None),
    ("split-with-stale-map", Some(Bug::FanOutIncomplete)),
    ("split-with-stale-map", Some(Bug::ParentKeepsSlots)),
    ("splits-with-crashes", None),
    ("split-with-waiting-calls", None),
    ("split-without-actor", None),
    ("split-without-meta-group", None),
    ("split-during-check", None),
    ("splits-behind-snapshots", None),
    ("splits-during-rebuilds", None),
    ("tasks-across-splits", None),
    ("limit-across-splits", None),
    ("repair-across-split", None),
    ("restore-across-splits", None),
    ("restore-across-splits-under-faults", None),
    ("standby-under-faults", Some(Bug::StandbySkipsEntries)),
    ("standby-under-faults", Some(Bug::PromotedBetweenPoints)),
    ("standby-after-gap-and-corruption", None),
    ("standby-with-wrong-clocks", None),
    ("promotion-with-power-cuts", None),
    ("promotion-with-lasting-faults", None),
    ("unreachable-first-member", Some(Bug::ShardsLedWithoutMetadata)),
    ("switchover-under-load", None),
    ("takeover-from-returning-primary", Some(Bug::TakeoverUncheckedAtStart)),
    ("takeover-from-running-primary", None),
    ("takeover-with-slow-store", None),
    ("takeover-called-off", None),
    ("takeover-from-owner-without-backup", None),
    (RANDOM_TAKEOVERS, None),
    ("zone-lost-during-move", None),
    ("replication-factor-changes", None),
    ("region-lost", None),
    ("round-trips-between-regions", None),
    ("failover-between-regions", None),
    ("recovery-from-one-disk", Some(Bug::UncommittedTailDropped)),
    ("recovery-from-one-disk", Some(Bug::SendSequenceReused)),
    ("nexus-completion-outlasts-quarantine", None),
    ("nexus-one-outcome", Some(Bug::NexusTimeoutMeansStarted)),
    ("staged-reset-under-crashes", Some(Bug::ResetPublishedEarly)),
    ("staged-reset-abandoned", None),
    ("migration-with-stale-proxy", Some(Bug::BufferedSignalDropped)),
    ("migration-with-stale-proxy", Some(Bug::SealIgnored)),
    ("migration-under-crashes", None),
    ("migration-with-stale-leader", Some(Bug::CutoverNotFenced)),
    ("migration-under-signals", None),
    ("return-with-stale-leader", Some(Bug::ReturnNotFenced)),
    ("return-and-lock-under-crashes", None),
    ("import-over-late-start", None),
    ("refused-exports", None),
    ("export-aborted", None),
    ("export-with-stale-leader", Some(Bug::ExportNotFenced)),
    ("removal-before-stale-leader", None),
    ("removal-with-stale-leader", None),
    ("export-under-crashes", Some(Bug::ExportedUnsettled)),
    ("batch-runner-killed", None),
    ("batch-after-large-preview", None),
    ("batch-crashes-its-nodes", Some(Bug::JobCrashesIgnored)),
    ("batch-under-restarts", None),
    ("blocked-starts-aborted", None),
    ("stuck-runs", Some(Bug::StuckIndexKept)),
    ("standalone-commands-across-transfers", Some(Bug::DedupOff)),
    ("task-dies", None),
    ("bootstrap", Some(Bug::SilenceMeansEmpty)),
];

/// How long to wait for a condition, in simulated time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// More log than a scenario writes to the metadata group while a node is frozen, so that no snapshot is sent.
const FROZEN_KEEP_LOG_KIB: u64 = 512;

/// Runs a scenario. Nothing else may run in the process at the same time.
///
/// # Errors
/// Fails if the scenario is unknown or does not pass. If a guarantee was broken, the message starts with `violated`.
pub fn run(name: &str, seed: u64) -> anyhow::Result<()> {
    if name == "upgrade-under-faults" {
        return upgrade::under_faults(seed);
    }
    if name == RANDOM_TAKEOVERS {
        return standby::random_takeovers(seed);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    runtime.block_on(async {
        match name {
            "redelivery-after-new-run" => redelivery::after_new_run(&TestCluster::new(seed, 3).await?).await,
            "read-on-isolated-leader" => isolated_leader::serves_no_read(&TestCluster::new(seed, 1).await?).await,
            "write-on-isolated-leader" => {
                isolated_leader::acknowledges_no_write(&TestCluster::new(seed, 1).await?).await
            }
            "forwarded-call-loses-its-reply" => forwarding::lost_reply(&TestCluster::new(seed, 1).await?).await,
            "read-from-lagging-replica" => {
                forwarding::read_from_lagging_replica(&TestCluster::new(seed, 1).await?).await
            }
            "lost-broker" => forwarding::lost_broker(&TestCluster::with_full_caches(seed, 1).await?).await,
            "restart-without-link-to-drained-node" => {
                one_way_link::drained_peer(&TestCluster::new(seed, 1).await?).await
            }
            "restart-without-inbound-links" => {
                one_way_link::unreachable_node_is_elected(&TestCluster::new(seed, 1).await?).await
            }
            "restart-with-one-way-link" => {
                one_way_link::preferred_leader_restarts(&TestCluster::new(seed, 1).await?).await
            }
            "deferred-follower" => deferred_follower::deferred_follower(&TestCluster::new(seed, 1).await?).await,
            "tasks-during-slow-commit" => {
                slow_commit::delivers_only_settled_tasks(&TestCluster::with_full_caches(seed, 1).await?).await
            }
            "result-during-slow-commit" => slow_commit::withholds_result(&TestCluster::new(seed, 1).await?).await,
            "offer-from-failed-batch" => {
                early_offers::from_failed_batch(&TestCluster::with_full_caches(seed, 1).await?).await
            }
            "offer-during-slow-commit" => {
                early_offers::during_slow_commit(&TestCluster::with_full_caches(seed, 2).await?).await
            }
            "remote-broker" => remote_broker::costs_no_round_trip(&TestCluster::with_full_caches(seed, 1).await?).await,
            "batching-one-at-a-time" => batching::one_at_a_time(seed).await,
            "batching-steady" => batching::steady(seed).await,
            "batching-with-backlog" => batching::with_backlog(seed).await,
            "batching-with-2-slots" => batching::with_few_slots(seed, 2).await,
            "batching-with-20-slots" => batching::with_few_slots(seed, 20).await,
            "clock-jump" => clock_jump::fires_no_timeout(&TestCluster::new(seed, 1).await?).await,
            "clock-repair" => clock_jump::is_repaired(seed, 3, 2).await,
            "clock-repair-on-one-node" => clock_jump::is_repaired(seed, 1, 2).await,
            "clock-repair-after-a-leap" => clock_jump::is_repaired(seed, 1, 365 * 24).await,
            "clock-repair-after-restore" => {
                clock_jump::is_repaired_after_restore(&TestCluster::new(seed, 1).await?).await
            }
            "backups-across-a-leap" => clock_jump::prunes_backups_late(&TestCluster::new(seed, 1).await?).await,
            "limit-across-failovers" => concurrency::across_failovers(&TestCluster::new(seed, 3).await?).await,
            "workflow-limit" => workflow_limits::across_changes(&TestCluster::with_full_caches(seed, 3).await?).await,
            "workflow-limit-under-faults" => workflow_limits::under_faults(seed).await,
            "time-skipping" => time_skipping::beside_a_bystander(&TestCluster::new(seed, 1).await?).await,
            "stale-receiver" => metadata::stale_receiver(&TestCluster::new(seed, 3).await?).await,
            "version-rollout" => versions::rollout(&TestCluster::new(seed, 2).await?).await,
            "tasks-across-transfers" => hand_over::check(seed, hand_over::transfers).await,
            "tasks-across-epoch-restarts" => hand_over::check(seed, hand_over::epoch_restarts).await,
            "tasks-across-connection-resets" => hand_over::check(seed, hand_over::connection_resets).await,
            "tasks-across-restarts" => hand_over::check(seed, hand_over::restarts).await,
            "tasks-across-replica-moves" => hand_over::check(seed, hand_over::replica_moves).await,
            "archive-loses-objects" => archival::lost_objects(&TestCluster::new(seed, 1).await?).await,
            "stale-retention" => metadata::stale_retention(&TestCluster::new(seed, 1).await?).await,
            "long-queue-after-failover" => backlogs::long_queue(&TestCluster::new(seed, 1).await?).await,
            "long-outbox-after-failover" => backlogs::long_outbox(&TestCluster::new(seed, 1).await?).await,
            "retention-in-shared-slot" => backlogs::shared_slot(&TestCluster::new(seed, 1).await?).await,
            "sweep-of-receipts" => redelivery::after_a_sweep(&TestCluster::new(seed, 3).await?).await,
            "erasure-of-receipts" => redelivery::before_an_erasure(&TestCluster::new(seed, 3).await?).await,
            "erasure-under-faults" => erasure::under_faults(&TestCluster::new(seed, 3).await?).await,
            "retention-by-outcome" => retention::by_outcome(&TestCluster::new(seed, 1).await?).await,
            "batch-without-known-workers" => {
                task_queues::job_without_known_workers(&TestCluster::new(seed, 1).await?).await
            }
            "busy-worker-without-heartbeats" => {
                task_queues::busy_worker_without_heartbeats(&TestCluster::new(seed, 1).await?).await
            }
            "flood-of-one-namespace" => {
                floods::other_namespace_goes_first(&TestCluster::with_full_caches(seed, 1).await?).await
            }
            "task-queue-list" => task_queues::list(seed, false).await,
            "task-queue-list-with-evictions" => task_queues::list(seed, true).await,
            "archival-under-faults" => archival::under_faults(&TestCluster::new(seed, 1).await?).await,
            "sharded-archival-under-faults" => archival::under_faults(&TestCluster::new(seed, 3).await?).await,
            "archival-with-stale-retention" => archival::extended_retention(&TestCluster::new(seed, 1).await?).await,
            "archival-rate" => archival::rate(&TestCluster::new(seed, 1).await?).await,
            "callbacks-after-restore" => callbacks::after_restore(&TestCluster::new(seed, 1).await?).await,
            "callbacks-under-faults" => callbacks::under_faults(&TestCluster::new(seed, 3).await?).await,
            "callbacks-beside-dead-destination" => {
                callbacks::beside_dead_destination(&TestCluster::new(seed, 1).await?).await
            }
            "deletion-with-stale-leader" => {
                metadata::deletion_with_stale_leader(&TestCluster::new(seed, 1).await?).await
            }
            "soft-deletion" => soft_deletion::stops_and_resumes(&TestCluster::new(seed, 1).await?).await,
            "deletion-before-stale-leader" => {
                metadata::deletion_before_stale_leader(&TestCluster::new(seed, 1).await?).await
            }
            "routing-with-stale-leader" => deployments::stale_leader(&TestCluster::new(seed, 1).await?).await,
            "drainage-with-late-pin" => deployments::late_pin(&TestCluster::new(seed, 1).await?).await,
            "key-created-behind-partition" => {
                api_keys::created_behind_a_partition(&TestCluster::new(seed, 1).await?).await
            }
            "key-revoked-behind-partition" => api_keys::revoked_behind_a_partition(seed).await,
            "key-created-again" => api_keys::created_again_after_revocation(&TestCluster::new(seed, 1).await?).await,
            "upgrade-with-absent-member" => {
                let options = Options {
                    upgrade: true,
                    shards: 1,
                    ..Options::draw(seed)
                };
                upgrade::absent_member(&TestCluster::with_options(options).await?).await
            }
            "restore-under-faults" => restore::under_faults(seed, 0).await,
            "point-across-slow-link" => restore::point_across_slow_link(&TestCluster::new(seed, 3).await?).await,
            "prune-in-corrupting-store" => backup_upkeep::corrupting_store(&TestCluster::new(seed, 1).await?).await,
            "backup-in-restricted-store" => backup_upkeep::restricted_store(&TestCluster::new(seed, 1).await?).await,
            "backup-across-scale-in" => backup_upkeep::scale_in(&TestCluster::new(seed, 3).await?).await,
            "backup-between-distant-nodes" => backup_upkeep::distant_nodes(&TestCluster::new(seed, 3).await?).await,
            "point-while-log-fails" => restore::point_while_log_fails(&TestCluster::new(seed, 1).await?).await,
            "token-from-lost-timeline" => restore::token_from_lost_timeline(&TestCluster::new(seed, 1).await?).await,
            "hold-with-stale-leader" => hold::stale_leader(&TestCluster::new(seed, 1).await?).await,
            "hold-with-stale-frontend" => hold::stale_frontend(&TestCluster::new(seed, 1).await?).await,
            "final-hold-with-stale-leader" => hold::final_with_stale_leader(&TestCluster::new(seed, 1).await?).await,
            "hold-drains-tasks" => hold::drains_tasks(&TestCluster::new(seed, 3).await?).await,
            "holds-and-move-under-load" => hold::move_under_load(&TestCluster::new(seed, 3).await?).await,
            "repair-with-power-cuts" => repair::from_stale_replica(&repair::cluster(seed, 1).await?, true).await,
            "repair-from-stale-replica" => repair::from_stale_replica(&repair::cluster(seed, 1).await?, false).await,
            "repair-diverged-leader" => repair::diverged_leader(&mut repair::cluster(seed, 1).await?).await,
            "repair-beside-diverged-replica" => repair::beside_diverged_replica(&repair::cluster(seed, 1).await?).await,
            "repair-two-nodes" => repair::two_nodes(&repair::cluster(seed, 2).await?).await,
            "vote-across-power-failure" => {
                elections::vote_survives_power_failure(&TestCluster::new(seed, 1).await?).await
            }
            "term-of-restarted-leader" => {
                elections::restarted_leader_needs_new_term(&TestCluster::new(seed, 1).await?).await
            }
            "failed-sync" => failed_sync::loses_no_acknowledged_write(seed).await,
            "log-loses-its-tail" => lost_tail::is_refused(repair::cluster(seed, 1).await?).await,
            "replace-all-nodes" => moves::replace_all(seed).await,
            "guarded-removal" => moves::guarded_removal(seed).await,
            "removal-across-election" => moves::removal_across_election(seed).await,
            "drain-during-transfer" => moves::drain_during_transfer(&TestCluster::new(seed, 1).await?).await,
            "rebuild-across-meta-leaders" => moves::rebuild_across_meta_leaders(seed).await,
            "leave-during-stuck-split" => splits::during_leave(seed).await,
            "refused-membership-changes" => refusals::of_membership_changes(&TestCluster::new(seed, 1).await?).await,
            "refused-deletions-and-takeovers" => {
                refusals::of_deletions_and_takeovers(&TestCluster::new(seed, 1).await?).await
            }
            "leave-with-stale-voter" => {
                refusals::of_a_leave_with_a_stale_voter(&TestCluster::new(seed, 1).await?).await
            }
            "refused-loss-of-a-shard" => refusals::of_the_loss_of_a_shard(&TestCluster::new(seed, 1).await?).await,
            "refused-for-space" => refusals::for_lack_of_space(&TestCluster::new(seed, 1).await?).await,
            "stuck-move" => moves::stuck(seed).await,
            "move-with-stale-leader" => moves::stale_leader(seed).await,
            "snapshot-across-partition" => snapshots::across_partition(seed).await,
            "join-across-leaders" => snapshots::join_across_leaders(seed).await,
            "split-with-stale-map" => splits::with_stale_map(&TestCluster::new(seed, 1).await?).await,
            "splits-with-crashes" => splits::with_crashes(TestCluster::new(seed, 1).await?).await,
            "split-with-waiting-calls" => {
                splits::with_waiting_calls(&TestCluster::with_full_caches(seed, 1).await?).await
            }
            "split-without-actor" => splits::without_actor(&TestCluster::new(seed, 1).await?).await,
            "split-without-meta-group" => splits::without_meta_group(&TestCluster::new(seed, 1).await?).await,
            "split-during-check" => splits::during_check(&TestCluster::new(seed, 1).await?).await,
            "splits-behind-snapshots" => splits::behind_snapshots(seed).await,
            "long-absences" => snapshots::after_long_absences(seed).await,
            "lasting-broken-link" => lasting::one_fault(seed, 3, LastingFault::BrokenLink).await,
            "lasting-isolation" => lasting::one_fault(seed, 3, LastingFault::NoOutbound).await,
            "lasting-wrong-mtu" => lasting::one_fault(seed, 3, LastingFault::WrongMtu).await,
            "lasting-hung-disk" => lasting::one_fault(seed, 4, LastingFault::HungDisk).await,
            "lasting-full-disk" => lasting::full_disk(seed).await,
            "lasting-fault" => lasting::any_fault(seed).await,
            "full-disks-and-new-nodes" => lasting::full_disks_and_new_nodes(seed).await,
            "lost-shard-and-readiness" => lasting::lost_shard(seed).await,
            "many-keys-at-their-limit" => {
                many_keys::at_their_limit(&TestCluster::with_full_caches(seed, 3).await?).await
            }
            "many-new-workflow-limits" => workflow_limits::many_at_once(&TestCluster::new(seed, 3).await?).await,
            "move-across-power-failure" => moves::across_power_failure(seed).await,
            "copies-of-different-times" => uneven_copies::in_every_order(seed).await,
            "copies-across-a-split" => uneven_copies::across_a_split(seed).await,
            "bad-disk-of-an-idle-node" => lasting::idle_disk(seed).await,
            "health-during-operations" => health::during_operations(seed).await,
            "health-with-uneven-disk" => health::with_faults(seed, 3, &[LastingFault::UnevenDisk]).await,
            "health-with-each-fault" => health::with_each_fault(seed).await,
            "health-of-a-single-node" => health::with_faults(seed, 1, &crate::operations::DISK_FAULTS).await,
            "splits-during-rebuilds" => splits::during_rebuilds(seed).await,
            "tasks-across-splits" => hand_over::check(seed, hand_over::splits).await,
            "limit-across-splits" => concurrency::across_splits(&TestCluster::new(seed, 1).await?).await,
            "repair-across-split" => repair::across_split(&repair::cluster(seed, 1).await?).await,
            "restore-across-splits" => restore::across_splits(&TestCluster::new(seed, 1).await?).await,
            "restore-across-splits-under-faults" => restore::under_faults(seed, 3).await,
            "standby-under-faults" => standby::under_faults(seed).await,
            "standby-with-wrong-clocks" => following::with_wrong_clocks(&TestCluster::new(seed, 1).await?).await,
            "standby-after-gap-and-corruption" => standby::after_gap_and_corruption(seed).await,
            "promotion-with-power-cuts" => standby::promotion_with_power_cuts(seed).await,
            "promotion-with-lasting-faults" => standby::promotion_with_lasting_faults(seed).await,
            "unreachable-first-member" => standby::unreachable_first_member(seed).await,
            "switchover-under-load" => standby::switchover(seed).await,
            "takeover-from-returning-primary" => standby::returning_primary(seed).await,
            "takeover-from-running-primary" => standby::running_primary(seed).await,
            "takeover-with-slow-store" => standby::slow_store(seed).await,
            "takeover-called-off" => standby::called_off(seed).await,
            "takeover-from-owner-without-backup" => standby::owner_without_backup(seed).await,
            "zone-lost-during-move" => zones::lost_during_move(seed).await,
            "replication-factor-changes" => zones::change_factor(seed).await,
            "region-lost" => regions::lose_one(seed).await,
            "round-trips-between-regions" => regions::round_trips(seed).await,
            "failover-between-regions" => regions::failover(seed).await,
            "fifty-nodes" => fifty_nodes::run(seed).await,
            "recovery-from-one-disk" => recovery::from_one_disk(&TestCluster::new(seed, 3).await?).await,
            "nexus-completion-outlasts-quarantine" => {
                nexus::completion_outlasts_quarantine(&TestCluster::new(seed, 1).await?).await
            }
            "nexus-one-outcome" => nexus::one_outcome(&TestCluster::new(seed, 1).await?).await,
            "staged-reset-under-crashes" => staged_reset::under_crashes(seed).await,
            "staged-reset-abandoned" => staged_reset::abandoned(seed).await,
            "migration-with-stale-proxy" => migration::with_stale_proxy(seed).await,
            "migration-under-crashes" => migration::under_crashes(seed).await,
            "migration-with-stale-leader" => migration::with_stale_leader(seed).await,
            "export-with-stale-leader" => export::with_stale_leader(seed).await,
            "removal-before-stale-leader" => {
                metadata::removal_before_stale_leader(&TestCluster::new(seed, 1).await?).await
            }
            "removal-with-stale-leader" => metadata::removal_with_stale_leader(seed).await,
            "migration-under-signals" => migration::under_signals(seed).await,
            "return-with-stale-leader" => migration::return_with_stale_leader(seed).await,
            "return-and-lock-under-crashes" => migration::return_and_lock_under_crashes(seed).await,
            "import-over-late-start" => migration::over_late_start(seed).await,
            "refused-exports" => export::refusals(seed).await,
            "export-aborted" => export::aborted(seed).await,
            "export-under-crashes" => export::under_crashes(seed).await,
            "batch-after-large-preview" => {
                batch::bound_to_large_preview(&TestCluster::with_full_caches(seed, 3).await?).await
            }
            "blocked-starts-aborted" => blocked_starts::aborted_under_crashes(seed).await,
            "batch-crashes-its-nodes" => job_crashes::job_crashes_its_nodes(&TestCluster::new(seed, 1).await?).await,
            "batch-under-restarts" => job_crashes::restarts_do_not_count(&TestCluster::new(seed, 1).await?).await,
            "batch-runner-killed" => batch::runner_killed(&TestCluster::new(seed, 3).await?).await,
            "stuck-runs" => stuck_runs::counted_across_a_failover(&TestCluster::new(seed, 1).await?).await,
            "standalone-commands-across-transfers" => {
                standalone::commands_across_transfers(&TestCluster::new(seed, 1).await?).await
            }
            "task-dies" => task_dies(TestCluster::new(seed, 1).await?).await,
            "bootstrap" => bootstrap::run(seed).await,
            _ => bail!("unknown scenario {name}"),
        }
    })
}

/// A formed cluster on a lossless network.
struct TestCluster {
    world: Arc<World>,
    node_events: UnboundedReceiver<NodeEvent>,
}

impl TestCluster {
    async fn new(seed: u64, shards: u32) -> anyhow::Result<Self> {
        Self::with_options(Options {
            shards,
            ..Options::draw(seed)
        })
        .await
    }

    /// For scenarios that depend on when a task is offered. With small caches, offers are dropped and repeated later.
    async fn with_full_caches(seed: u64, shards: u32) -> anyhow::Result<Self> {
        Self::with_options(Options {
            shards,
            small_caches: false,
            ..Options::draw(seed)
        })
        .await
    }

    async fn with_options(options: Options) -> anyhow::Result<Self> {
        Self::with_nodes(Options { nodes: 3, ..options }).await
    }

    /// Like [`Self::with_options`], with the options' number of nodes. More than three split shards by themselves.
    async fn with_nodes(options: Options) -> anyhow::Result<Self> {
        Self::unstarted(options)?.form().await
    }

    async fn form(self) -> anyhow::Result<Self> {
        for _ in 0..self.world.options.nodes {
            self.world.add_node();
        }
        until("a formed cluster", async || is_formed(&self.world)).await?;
        // Let leadership move to the preferred nodes.
        sleep(Duration::from_secs(15)).await;
        Ok(self)
    }

    fn unstarted(options: Options) -> anyhow::Result<Self> {
        let (world, node_events) = World::new(
            Options {
                faults: Vec::new(),
                call_ms_max: 3,
                ..options
            },
            None,
        )?;
        world.call_faults.heal();
        Ok(Self { world, node_events })
    }

    /// Keeps a follower's metadata as it is, although all of its links work. The cluster must have been formed with
    /// [`FROZEN_KEEP_LOG_KIB`].
    fn freeze_metadata(&self, node: &SimNode) -> anyhow::Result<()> {
        ensure!(
            self.world.options.keep_log_kib >= FROZEN_KEEP_LOG_KIB,
            "the leader keeps too little of its log, so the frozen node could catch up through a snapshot"
        );
        refuse_metadata_entries(node)
    }

    /// From now on, a node that exits is restarted, and that is a violation.
    fn supervise(&mut self) {
        let events = std::mem::replace(&mut self.node_events, tokio::sync::mpsc::unbounded_channel().1);
        tokio::spawn(crate::nemesis::supervise(Arc::clone(&self.world), events));
    }

    /// Adds a node, and waits until it is ready.
    async fn join(&self) -> anyhow::Result<Arc<SimNode>> {
        let node = self.world.add_node();
        until("a ready node", async || {
            internals(&node).is_ok_and(|node| node.health.is_ready())
        })
        .await?;
        Ok(node)
    }

    async fn configure(&self, change: ConfigurePlacement) -> anyhow::Result<()> {
        Ok(crate::zones::configure(&self.world, &self.leader(META_GROUP)?, change).await?)
    }

    /// A frozen cluster keeps its shards and their replicas when nodes join.
    async fn freeze(&self, is_frozen: bool) -> anyhow::Result<()> {
        self.configure(ConfigurePlacement {
            is_frozen: Some(is_frozen),
            ..Default::default()
        })
        .await
    }

    /// Waits until no split, move or change of leader is left.
    async fn settle(&self) -> anyhow::Result<()> {
        crate::invariants::moves::settle(&self.world)
            .await
            .context("violated: moves")?;
        self.check()
    }

    /// Starts workflows that no worker runs and that every list must have, with retries on any node.
    async fn start_workflows(&self, count: usize) -> anyhow::Result<()> {
        for _ in 0..count {
            let start = self.next_start();
            let id = start.workflow_id.clone();
            let rng = Rng::of(self.world.options.seed, &start.workflow_id);
            let mut client = Client {
                world: Arc::clone(&self.world),
                rng,
            };
            let outcome = call!(client, "liveness", start_workflow_execution, start);
            let Some(started) = client.succeeded("liveness", "a start", outcome) else {
                break;
            };
            exactly_once::started(&self.world, &id, &id, &started.run_id);
        }
        self.check()
    }

    /// Like [`Self::start_workflows`], with a single call to one node.
    async fn start_workflow_at(&self, node: &Arc<SimNode>) -> anyhow::Result<()> {
        let start = self.next_start();
        let id = start.workflow_id.clone();
        let started = self.api(node).start_workflow_execution(timed(start)).await?;
        exactly_once::started(&self.world, &id, &id, &started.get_ref().run_id);
        Ok(())
    }

    fn next_start(&self) -> StartWorkflowExecutionRequest {
        self.world.counters.count("workflow to start");
        let id = format!("listed-{}", self.world.counters.get("workflow to start"));
        Tenant {
            name: NAMESPACE.into(),
            id: String::new(),
        }
        .start(&id)
    }

    /// Checks the `lists` invariant through every running node.
    async fn check_lists(&self) -> anyhow::Result<()> {
        for node in self.world.nodes().iter().filter(|node| node.up().is_some()) {
            self.check_lists_at(node).await?;
        }
        Ok(())
    }

    async fn check_lists_at(&self, node: &Arc<SimNode>) -> anyhow::Result<()> {
        let rng = &mut Rng::of(self.world.counters.get("list checked"), "lists");
        retry_until_ok(async || lists::check(&self.world, rng, Some(node)).await)
            .await
            .context("violated: lists")?;
        self.check()
    }

    /// Fails if an invariant has reported a violation.
    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            !self.world.ledger.has_failed(),
            "violated: {:?}",
            self.world.ledger.violations()
        );
        Ok(())
    }

    fn api(&self, node: &Arc<SimNode>) -> Service {
        self.world.service_of(Arc::clone(node))
    }

    fn leader(&self, group: u64) -> anyhow::Result<Arc<SimNode>> {
        self.world
            .nodes()
            .into_iter()
            .find(|node| leads(node, group))
            .context("the group has no leader")
    }

    /// Returns a node that is not in `than`.
    fn other(&self, than: &[&Arc<SimNode>]) -> anyhow::Result<Arc<SimNode>> {
        let is_other = |node: &Arc<SimNode>| than.iter().all(|known| known.number != node.number);
        self.world
            .nodes()
            .into_iter()
            .find(is_other)
            .context("there is no other node")
    }

    /// Returns the first shard and three distinct nodes: its leader, the meta group's leader, and the remaining node.
    async fn roles(&self) -> anyhow::Result<(u64, [Arc<SimNode>; 3])> {
        let meta_leader = self.leader(META_GROUP)?;
        let shard = internals(&meta_leader)?
            .meta
            .view()
            .shards()
            .next()
            .context("there is no shard")?
            .group_id;
        let leader = self.leader(shard)?;
        if leader.number == meta_leader.number {
            self.transfer(META_GROUP, &self.other(&[&leader])?).await?;
        }
        let meta_leader = self.leader(META_GROUP)?;
        let third = self.other(&[&leader, &meta_leader])?;
        Ok((shard, [leader, meta_leader, third]))
    }

    async fn transfer(&self, group: u64, to: &Arc<SimNode>) -> anyhow::Result<()> {
        let from = internals(&*self.leader(group)?)?;
        let id = to.id().context("the node has no id")?;
        from.control
            .transfer_local_leader(group, id)
            .await
            .map_err(|rejection| anyhow::anyhow!(rejection.message))?;
        until("the new leader", async || leads(to, group)).await
    }

    /// Waits until all nodes are in contact after a fault, and each shard is back with its preferred leader.
    async fn recovered(&self) -> anyhow::Result<()> {
        let nodes = self.world.nodes();
        let has_recovered = |node: &Arc<SimNode>| {
            let (Some(id), Ok(internals)) = (node.id(), internals(node)) else {
                return false;
            };
            let mut others = nodes.iter().filter_map(|other| other.id()).filter(|other| *other != id);
            let view = internals.meta.view();
            let mut preferred = view.shards().filter(|shard| shard.preferred_leader == id);
            others.all(|other| internals.peers.heard_within(other, QUIET_AFTER))
                && preferred.all(|shard| leads(node, shard.group_id))
        };
        until("the recovered cluster", async || {
            is_formed(&self.world) && nodes.iter().all(has_recovered)
        })
        .await
    }
}

fn internals(node: &SimNode) -> anyhow::Result<Internals> {
    Ok(node.up().context("the node is down")?.internals)
}

/// Makes a node refuse entries of the metadata group, although all of its links work. It still accepts a snapshot.
fn refuse_metadata_entries(node: &SimNode) -> anyhow::Result<()> {
    internals(node)?
        .groups
        .group(META_GROUP)
        .context("the node has no metadata")?
        .refuse_entries(true);
    Ok(())
}

fn leads(node: &SimNode, group: u64) -> bool {
    let group = node.up().and_then(|up| up.internals.groups.group(group));
    group.is_some_and(|group| group.leadership().borrow().is_local)
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
    let end = Instant::now() + WAIT_TIMEOUT;
    while !holds().await {
        ensure!(Instant::now() < end, "timed out waiting for {what}");
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn poll(api: &Service, namespace: &str) -> anyhow::Result<PollWorkflowTaskQueueResponse> {
    let task_queue = Some(script::queue());
    let request = PollWorkflowTaskQueueRequest {
        namespace: namespace.into(),
        task_queue,
        ..Default::default()
    };
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        let task = api
            .clone()
            .poll_workflow_task_queue(timed(request.clone()))
            .await?
            .into_inner();
        if !task.task_token.is_empty() {
            return Ok(task);
        }
        ensure!(Instant::now() < end, "timed out waiting for a workflow task");
    }
}

async fn complete_task(api: &Service, namespace: &str, commands: Vec<Command>) -> anyhow::Result<()> {
    let task_token = poll(api, namespace).await?.task_token;
    let request = RespondWorkflowTaskCompletedRequest {
        task_token,
        commands,
        ..Default::default()
    };
    api.clone().respond_workflow_task_completed(request).await?;
    Ok(())
}

/// A node exits when one of its tasks panics or one of its services ends, and another node takes over its shard.
async fn task_dies(mut cluster: TestCluster) -> anyhow::Result<()> {
    for expected in ["panicked: injected", "the injected task ended unexpectedly"] {
        let (shard, [leader, ..]) = cluster.roles().await?;
        while cluster.node_events.try_recv().is_ok() {}
        let tasks = leader.up().context("the node is down")?.tasks;
        if expected.starts_with("panicked") {
            // Spawn the task the same way as a shard actor.
            tasks.spawn(async { std::panic::resume_unwind(Box::new("injected")) });
        } else {
            tasks.spawn_service("injected", async {});
        }
        match timeout(WAIT_TIMEOUT, cluster.node_events.recv()).await {
            Ok(Some(NodeEvent::Ended(number, why))) if number == leader.number && why.contains(expected) => {}
            other => bail!("violated: the node did not exit with `{expected}`: {other:?}"),
        }
        cluster.world.crash(&leader, false);
        until("another leader", async || cluster.leader(shard).is_ok()).await?;
        cluster.world.start(&leader);
        cluster.recovered().await?;
    }
    Ok(())
}
