//! Scenarios in which a standby follows a cluster, is promoted, and takes over.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_backup::{PointSelector, Repository};
use bristlecone_objects::{Fault, Operation};
use bristlecone_proto::admin::{ResumeClusterRequest, RunBackupRequest, ScheduleBackupRequest, StandbyStatusRequest};
use futures::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::restore::first_point;
use super::splits::{split, widest};
use super::{TestCluster, poll, refuse_metadata_entries, until};
use crate::backups;
use crate::bank::Bank;
use crate::clients::NAMESPACE;
use crate::invariants::restore::{check_books, check_nothing_lost};
use crate::invariants::standby::{check_follower, check_promoted, point_of};
use crate::lasting::LastingFault;
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::options::Options;
use crate::rng::Rng;
use crate::standby::Site;
use crate::takeover::{self, Consent};

/// A node changes its disk fewer times than this between the command and its first start as a member.
const PROMOTION_WRITES: u64 = 72;
/// This many consecutive seeds cover every write of a promotion, or every lasting fault.
const SEEDS_FOR_ALL: usize = 6;

/// A bank with a continuous backup.
struct Primary {
    cluster: TestCluster,
    bank: Arc<Bank>,
    repository: Repository,
}

/// Performs the run of `failovers.rs` that this seed determines.
pub(super) fn random_takeovers(seed: u64) -> anyhow::Result<()> {
    crate::notice_panics();
    let outcome = crate::run::run(Options::draw(seed).with_takeovers(), None)?;
    ensure!(
        outcome.violations.is_empty(),
        "violated: {}",
        outcome.violations.join("; ")
    );
    Ok(())
}

/// The nodes keep losing power, through splits and new bases. The store fails midway through a step, and stays down
/// while an operator at each node promotes the standby.
pub(super) async fn under_faults(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let Primary {
        cluster,
        bank,
        repository,
    } = &primary;
    let world = &primary.cluster.world;
    let workload = (bank.spawn_workers(), bank.spawn_clients());
    let site = Site::start(
        world,
        repository.cluster_id(),
        if seed.is_multiple_of(3) { 5 } else { 3 },
    )?;
    let power_cuts = site.spawn_power_cuts();
    primary.await_followers(&site.nodes).await?;
    split(cluster, &widest(cluster)?).await?;
    // This node must later catch up through a split and a new base at once.
    world.crash(&site.nodes[0], true);
    primary.take_base().await?;
    primary.await_followers(&site.nodes[1..]).await?;
    split(cluster, &widest(cluster)?).await?;
    site.start_node(&site.nodes[0]);
    primary.await_followers(&site.nodes).await?;

    let unreadable = widest(cluster)?.group_id;
    world.blobs.set_faults(move |call| {
        let group = call.name.strip_suffix(".log")?.rsplit('/').nth(1)?.parse();
        (call.operation == Operation::Get && group == Ok(unreadable)).then_some(Fault::Fail)
    });
    sleep(Duration::from_secs(8)).await;
    drop((workload, power_cuts));
    world.blobs.set_fault(Some(Fault::Fail));
    site.replace_primary().await;
    try_join_all(site.nodes.iter().map(|node| site.promote(node))).await?;
    site.nodes
        .iter()
        .for_each(|node| node.disk.cut_power_after(u64::from(u32::MAX)));
    world.blobs.set_fault(None);
    until("all members", async || site.nodes.iter().all(|node| node.is_ready())).await?;
    primary.finish(&site.nodes[0]).await
}

/// One node is down until its log has been pruned, and the store of another is corrupt.
pub(super) async fn after_gap_and_corruption(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let Primary {
        cluster, repository, ..
    } = &primary;
    let world = &primary.cluster.world;
    let site = primary.standby(3).await?;
    let node = cluster.other(&[])?;
    let absent = &site.nodes[0];
    let old = point_of(&site.nodes[0]).context("there is no point")?;
    world.crash(absent, true);
    primary.move_money().await?;
    let keep = |keep_seconds| ScheduleBackupRequest {
        continuous: true,
        keep_seconds,
        ..Default::default()
    };
    admin(world, &node).schedule_backup(keep(15)).await?;
    let is_pruned = async || {
        repository
            .all_points()
            .await
            .is_ok_and(|all| all[0].base_id != old.base_id)
    };
    until("pruning", is_pruned).await?;
    admin(world, &node).schedule_backup(keep(3_600)).await?;

    world
        .blobs
        .set_faults(|call| (call.operation == Operation::Get && call.name.ends_with(".chunk")).then_some(Fault::Deny));
    site.start_node(absent);
    sleep(Duration::from_secs(20)).await;
    ensure!(
        point_of(absent) == Some(old),
        "violated: standby: an unfinished load replaced the last good point"
    );
    absent.disk.cut_power_at(Some(("repair", seed % 16)));
    world.blobs.set_fault(None);
    site.nodes[1].flip_row(&mut Rng::of(seed, "row"));
    // Reading the rows finds the fault, as the next scrub would.
    drop(check_follower(&site.nodes[1], repository).await);
    primary.move_money().await?;
    primary.await_followers(&site.nodes).await?;
    site.replace_primary().await;
    try_join_all(site.nodes.iter().map(|node| site.promote(node))).await?;
    primary.finish(absent).await
}

/// The first node, another one or all of them lose power at one write after another.
pub(super) async fn promotion_with_power_cuts(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let mut rng = Rng::of(seed, "victims");
    primary.move_money().await?;
    for writes in (0..PROMOTION_WRITES)
        .skip(seed as usize % SEEDS_FOR_ALL)
        .step_by(SEEDS_FOR_ALL)
    {
        let site = primary.standby(3).await?;
        site.replace_primary().await;
        let victims = [0..1, 1..2, 0..3][rng.below(3) as usize].clone();
        site.nodes[victims.clone()]
            .iter()
            .for_each(|node| node.disk.cut_power_after(writes));
        let promoted = async {
            site.promote(&site.nodes[rng.below(3) as usize]).await?;
            until("all members", async || site.nodes.iter().all(|node| node.is_ready())).await?;
            check_promoted(&primary.cluster.world, &primary.repository).await
        };
        promoted
            .await
            .with_context(|| format!("violated: standby: nodes {victims:?} after {writes} writes"))?;
    }
    primary.cluster.check()
}

/// One node has a fault that never ends. The others must be promoted, and finish every workflow.
pub(super) async fn promotion_with_lasting_faults(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let mut rng = Rng::of(seed, "victims");
    primary.move_money().await?;
    for fault in LastingFault::UNDER_LOAD
        .into_iter()
        .skip(seed as usize % SEEDS_FOR_ALL)
        .step_by(SEEDS_FOR_ALL)
    {
        let victim = rng.below(3) as usize;
        let delay = rng.millis(0..=1_000) * u32::from(rng.per_mille(500));
        let finished = primary.fail_over_with(fault, victim, move |_| sleep(delay)).await;
        finished.with_context(|| format!("violated: standby: {fault:?} at node {victim} after {delay:?}"))?;
    }
    Ok(())
}

/// No peer can connect to one of the first members. It never gets the metadata, but it can win a shard's election.
pub(super) async fn unreachable_first_member(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 8).await?;
    for victim in [1, 2] {
        let has_identity = async |node: Arc<SimNode>| {
            while !node.has_file("identity") {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let finished = primary
            .fail_over_with(LastingFault::NoInbound, victim, has_identity)
            .await;
        finished.with_context(|| format!("violated: standby: node {victim} is unreachable"))?;
    }
    Ok(())
}

/// A takeover from a primary that still serves loses no acknowledged write, although the store fails for a while.
pub(super) async fn switchover(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 3).await?;
    let Primary { cluster, bank, .. } = &primary;
    let site = primary.standby(3).await?;
    let workload = (bank.spawn_workers(), bank.spawn_clients());
    let outage = async {
        sleep(Rng::of(seed, "outage").millis(0..=10_000)).await;
        cluster.world.blobs.set_fault(Some(Fault::Fail));
        sleep(Duration::from_secs(3)).await;
        cluster.world.blobs.set_fault(None);
    };
    sleep(Duration::from_secs(5)).await;
    let (result, ()) = futures::join!(site.take_over(Consent::NoLostWrite), outage);
    let result = result.context("violated: takeover")?;
    ensure!(
        result.is_recorded && result.is_lossless,
        "violated: takeover: {result:?}"
    );
    ensure!(
        backups::resume(&cluster.world).await.is_err(),
        "violated: takeover: both clusters were resumed"
    );
    drop(workload);
    site.replace_primary().await;
    let _workers = bank.spawn_workers();
    let books = bank.close().await.context("violated: standby")?;
    check_nothing_lost(&books, &bank.writes()).context("violated: standby")
}

/// A store that is down stops no cluster, and does not let a replaced one run again.
pub(super) async fn returning_primary(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let world = &primary.cluster.world;
    let site = primary.standby(1).await?;
    let stop = async || {
        world.nodes().iter().for_each(|node| world.crash(node, true));
        sleep(Duration::from_secs(1)).await;
    };
    let start = |store| {
        world.blobs.set_fault(Some(store));
        world.nodes().iter().for_each(|node| world.start(node));
    };
    stop().await;
    start(Fault::Delay(Duration::from_secs(3_600)));
    ensure!(
        primary.runs_within(30).await,
        "violated: takeover: an outage of the store stopped the cluster"
    );
    stop().await;
    site.promote(&site.nodes[0]).await?;
    world.blobs.set_fault(Some(Fault::Fail));
    let result = site.take_over(Consent::WithoutBucket).await?;
    ensure!(!result.is_recorded, "the entry cannot have been stored");
    world.blobs.set_fault(None);
    until("the run entry", async || {
        site.take_over(Consent::WithoutBucket)
            .await
            .is_ok_and(|result| result.is_recorded)
    })
    .await?;

    // A listing that shows the entry is enough to keep the cluster from running.
    world
        .blobs
        .set_faults(|call| (call.operation != Operation::List && call.name.contains("owner/")).then_some(Fault::Fail));
    world.nodes().iter().for_each(|node| world.start(node));
    ensure!(
        !primary.runs_within(25).await,
        "violated: takeover: the replaced cluster ran without reading a listed entry"
    );
    stop().await;
    for store in [Fault::Delay(Duration::from_secs(6)), Fault::Fail] {
        start(store);
        ensure!(
            !primary.runs_within(40).await,
            "violated: takeover: the replaced cluster ran after its start"
        );
        stop().await;
    }
    Ok(())
}

/// A primary still stops if its metadata can no longer change, and its backups have been turned off.
pub(super) async fn running_primary(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 3).await?;
    let site = primary.standby(1).await?;
    site.promote(&site.nodes[0]).await?;
    let world = &primary.cluster.world;
    let off = ScheduleBackupRequest {
        off: true,
        ..Default::default()
    };
    for node in world.nodes() {
        admin(world, &node).schedule_backup(off.clone()).await?;
    }
    world
        .nodes()
        .iter()
        .try_for_each(|node| refuse_metadata_entries(node))?;
    ensure!(
        primary.runs_within(10).await,
        "violated: takeover: a promotion alone stopped the primary"
    );
    ensure!(
        site.take_over(Consent::NoLostWrite).await.is_err(),
        "violated: takeover: no consent was needed without a final point"
    );
    let result = site.take_over(Consent::AnyLoss).await?;
    ensure!(
        result.is_recorded && !result.is_lossless,
        "violated: takeover: {result:?}"
    );
    ensure!(!primary.runs_within(10).await, "violated: takeover: both clusters run");
    Ok(())
}

/// An owner log that hangs holds up no follower, and lets no takeover begin. It does not stop the primary either.
pub(super) async fn slow_store(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let site = primary.standby(1).await?;
    let hang = Fault::Delay(Duration::from_secs(3_600));
    let blobs = &primary.cluster.world.blobs;
    blobs.set_faults(move |call| (call.operation == Operation::List && call.name.contains("owner")).then_some(hang));
    // This covers a whole listing and the pause after it.
    let end = Instant::now() + Duration::from_secs(25);
    while Instant::now() < end {
        primary.move_money().await?;
        let followed = timeout(Duration::from_secs(4), primary.await_followers(&site.nodes)).await;
        followed.context("violated: standby: a hung owner log holds up the follower")??;
    }

    let taken = timeout(Duration::from_secs(45), site.take_over(Consent::AnyLoss)).await;
    ensure!(taken.is_err(), "violated: takeover: {taken:?} without the log");
    let mut operator = admin(&primary.cluster.world, &primary.cluster.other(&[])?);
    let resumed = operator.resume_cluster(ResumeClusterRequest::default()).await?;
    let notes = resumed.into_inner().notes.concat();
    ensure!(
        notes.contains("no takeover was called off"),
        "violated: takeover: a resume without the log says {notes:?}"
    );
    ensure!(
        primary.runs_within(10).await,
        "violated: takeover: an outage of the store stopped the cluster"
    );
    Ok(())
}

/// A cluster whose takeover was called off names the owner, and does not stop it again before it has shown the loss.
pub(super) async fn called_off(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let world = &primary.cluster.world;
    let site = primary.standby(1).await?;
    site.promote(&site.nodes[0]).await?;
    takeover::hold_finally(world, &primary.cluster.other(&[])?).await?;
    backups::resume(world).await?;
    until("the owner's name", async || {
        let status = admin(world, &site.nodes[0])
            .standby_status(StandbyStatusRequest {})
            .await;
        let cluster = status.ok().and_then(|status| status.into_inner().cluster);
        cluster.is_some_and(|cluster| cluster.lost_to == primary.repository.cluster_id())
    })
    .await?;

    let asked = format!("{:?}", site.take_over(Consent::NoLostWrite).await);
    ensure!(
        asked.contains("not been told to stop") && primary.runs_within(10).await,
        "violated: takeover: {asked}"
    );
    Ok(())
}

/// A new owner is lost before its first point. An empty standby loads its predecessor, and takes over with consent.
pub(super) async fn owner_without_backup(seed: u64) -> anyhow::Result<()> {
    let primary = Primary::new(seed, 1).await?;
    let world = &primary.cluster.world;
    let lost = primary.standby(1).await?;
    let first_id = primary.repository.cluster_id().to_owned();
    world.blobs.set_faults(move |call| {
        let is_later_point = call.name.ends_with(".point") && !call.name.contains(&first_id);
        (call.operation == Operation::Put && is_later_point).then_some(Fault::Fail)
    });
    let owner_id = lost.take_over(Consent::NoLostWrite).await?.cluster_id;
    world.crash(&lost.nodes[0], true);

    let site = primary.standby(1).await?;
    let asked = format!("{:?}", site.take_over(Consent::NoLostWrite).await);
    ensure!(
        asked.contains(&format!("only {owner_id} has will be lost")) && asked.contains("not been told to stop"),
        "violated: takeover: {asked}"
    );
    let result = site.take_over(Consent::AnyLoss).await?;
    ensure!(
        result.is_recorded && !result.is_lossless,
        "violated: takeover: {result:?}"
    );
    Ok(())
}

impl Primary {
    async fn new(seed: u64, shards: u32) -> anyhow::Result<Self> {
        let cluster = TestCluster::with_options(Options {
            shards,
            uses_relays: true,
            ..Options::draw(seed)
        })
        .await?;
        let bank = Bank::new(&cluster.world);
        bank.open_accounts().await?;
        let repository = backups::schedule(&cluster.world).await?;
        first_point(&repository).await?;
        Ok(Self {
            cluster,
            bank,
            repository,
        })
    }

    async fn standby(&self, size: u32) -> anyhow::Result<Site> {
        let site = Site::start(&self.cluster.world, self.repository.cluster_id(), size)?;
        self.await_followers(&site.nodes).await.map(|()| site)
    }

    /// Returns when there is a point with transfers in flight.
    async fn move_money(&self) -> anyhow::Result<()> {
        let _workload = (self.bank.spawn_workers(), self.bank.spawn_clients());
        sleep(Duration::from_secs(1)).await;
        let before = first_point(&self.repository).await?;
        until("a point", async || {
            self.repository
                .find_point(&PointSelector::Latest)
                .await
                .is_ok_and(|point| point != before)
        })
        .await
    }

    /// The first uploads fail, so that the chunks reflect entries that the log has too.
    async fn take_base(&self) -> anyhow::Result<()> {
        let world = &self.cluster.world;
        let before = first_point(&self.repository).await?;
        let end = Instant::now() + Duration::from_secs(3);
        world
            .blobs
            .set_faults(move |call| (call.name.ends_with(".chunk") && Instant::now() < end).then_some(Fault::Fail));
        let request = RunBackupRequest {
            destination: backups::URI.into(),
            full: true,
        };
        admin(world, &self.cluster.other(&[])?).run_backup(request).await?;
        until("a base", async || {
            first_point(&self.repository)
                .await
                .is_ok_and(|point| point.base_id != before.base_id)
        })
        .await
    }

    /// Waits until these nodes have the point that is the newest now, and checks their rows.
    async fn await_followers(&self, nodes: &[Arc<SimNode>]) -> anyhow::Result<()> {
        let newest = first_point(&self.repository).await?;
        for node in nodes {
            let followed = until("a follower", async || {
                point_of(node).is_some_and(|point| point.sequence >= newest.sequence)
            })
            .await;
            self.cluster.check().and(followed).context("violated: standby")?;
            check_follower(node, &self.repository).await?;
        }
        Ok(())
    }

    /// Fails over to a new standby, one of whose nodes gets `fault` once `trigger` has ended.
    async fn fail_over_with<F: Future<Output = ()> + Send + 'static>(
        &self,
        fault: LastingFault,
        victim: usize,
        trigger: impl FnOnce(Arc<SimNode>) -> F,
    ) -> anyhow::Result<()> {
        let world = Arc::clone(&self.cluster.world);
        // The takeover stays unrecorded, so that the next standby follows the same backups.
        world.blobs.set_faults(|call| {
            (call.operation == Operation::Put && call.name.contains("owner/")).then_some(Fault::Deny)
        });
        let site = self.standby(3).await?;
        world.has_balancer.store(true, std::sync::atomic::Ordering::Relaxed);
        site.replace_primary().await;
        let faulty = Arc::clone(&site.nodes[victim]);
        let healthy = &site.nodes[(victim + 1) % 3];
        let trigger = trigger(Arc::clone(&faulty));
        let _fault = JoinSet::from_iter([async move {
            trigger.await;
            fault.apply(world, faulty).await;
        }]);
        site.promote(healthy).await?;
        self.finish(healthy).await
    }

    /// Checks the promoted cluster, finishes its takeover through `node`, and lets every transfer finish there.
    async fn finish(&self, node: &Arc<SimNode>) -> anyhow::Result<()> {
        let world = &self.cluster.world;
        let point = check_promoted(world, &self.repository).await?;
        takeover::take_over(world, node, Consent::WithoutBucket).await?;
        let _workers = self.bank.spawn_workers();
        check_books(
            &self.bank.close().await.context("violated: standby")?,
            &point,
            &self.bank.writes(),
        )?;
        self.cluster.check()
    }

    /// Returns whether any node accepts a write or dispatches a task.
    async fn runs_within(&self, seconds: u64) -> bool {
        let attempts = async {
            for (number, node) in self.cluster.world.nodes().iter().cycle().enumerate() {
                let api = self.cluster.api(node);
                let name = format!("note-{number}");
                if self.bank.signal_through(api.clone(), "account-0", &name).await.is_ok()
                    || matches!(
                        timeout(Duration::from_millis(200), poll(&api, NAMESPACE)).await,
                        Ok(Ok(_))
                    )
                {
                    return;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(seconds), attempts).await.is_ok()
    }
}
