//! Has the log stored up to the cuts, and then stores each cut as a restore point.

use std::time::Duration;

use bristlecone_machine::time::{nanos, timestamp};
use bristlecone_proto::backup::{BaseProgress, GroupPosition, Point, ShipLog, ShippedLog, call};
use bristlecone_storage::planted::{self, Bug};
use futures::StreamExt;
use futures::stream;
use tokio::time::Instant;

use super::ledger::{Cut, Ledger};
use super::survey::replicas;
use super::{Attempt, Session, Step, UPLOAD_TIMEOUT};
use crate::backup::{Error, PointSelector};
use crate::metadata::group_name;

const CONCURRENT_GROUPS: usize = 32;
/// How often continuous backup checks that the store still has the objects that its points build on.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

impl Session<'_> {
    pub(super) async fn ship_log(&self) {
        let has_work = |ledger: &Ledger| ledger.oldest_cut().is_some() || ledger.unshipped().next().is_some();
        let mut checked = Instant::now();
        self.until(has_work).await;
        self.stop_if_rolled_back().await;
        loop {
            self.until(has_work).await;
            let shipped =
                if planted::has(Bug::PointBeforeLog) { self.store_points(&mut checked).await } else { Ok(()) };
            let shipped = shipped.and(self.ship_groups().await);
            // A group that failed may have got far enough for some of the cuts.
            let stored = self.store_points(&mut checked).await;
            self.note_upload(Step::Log, shipped.and(stored)).await;
        }
    }

    /// Never returns if the cluster runs from copies of its disks that are older than its backups. It would store
    /// other entries under the same indexes, which makes both its own points and the stored ones unusable.
    async fn stop_if_rolled_back(&self) {
        loop {
            match self.find_point_ahead().await {
                Ok(None) => return,
                Ok(Some(id)) => {
                    let reason = format!(
                        "restore point {id} in {} has writes that this cluster lacks, so the cluster was started from \
                         older copies of its disks; choose another destination with `bristlecone backup schedule --to`",
                        self.target.uri
                    );
                    self.note(Step::Log, Err(reason));
                    // Checking again would pass once new writes have overtaken the point.
                    return std::future::pending().await;
                }
                Err(reason) => self.note_upload(Step::Log, Err(reason)).await,
            }
        }
    }

    /// Returns the id of the newest stored point, if it has an entry that this cluster has not committed.
    async fn find_point_ahead(&self) -> Attempt<Option<String>> {
        let repository = self.repository()?;
        let newest = async {
            let name = repository.find_point(&PointSelector::Latest).await?;
            repository.read_point(&name).await.map(|point| (name.id, point))
        };
        let (id, point) = match newest.await {
            Ok((id, point)) if !point.is_inconsistent => (id, point),
            Err(error @ Error::Store(_)) => return Err(error.to_string()),
            // A recovered point may have uncommitted entries, and an unreadable one must not prevent new backups.
            Ok(_) | Err(_) => return Ok(None),
        };
        // Confirmed after the read, these positions include the points of all earlier coordinators.
        let own = self.survey(true).await?.positions();
        let own_index = |at: &GroupPosition| Some(own.get(&at.extent?.group_id)?.index);
        Ok(point.groups.iter().any(|at| own_index(at).is_some_and(|index| index < at.index)).then_some(id))
    }

    async fn ship_groups(&self) -> Attempt {
        let targets: Vec<(u64, u64)> = self.read(|ledger| ledger.unshipped().collect());
        let shipping = stream::iter(targets).map(|(group, up_to)| self.ship_group(group, up_to));
        let outcomes: Vec<Attempt> = shipping.buffer_unordered(CONCURRENT_GROUPS).collect().await;
        outcomes.into_iter().collect()
    }

    async fn ship_group(&self, group_id: u64, up_to: u64) -> Attempt {
        while let Some(after) = self.read(|ledger| ledger.shipped(group_id)).filter(|after| *after < up_to) {
            let segment = self.ship_segment(group_id, after, up_to).await?;
            self.update(|ledger| match segment {
                Some(segment) => ledger.add_segment(group_id, after, segment),
                None if ledger.shipped(group_id) == Some(after) => {
                    let reason = format!("no replica of {} has the entries that were not stored", group_name(group_id));
                    ledger.break_chain(&self.state(), &reason);
                }
                None => {}
            });
        }
        Ok(())
    }

    /// Has one segment stored. Returns `None` if no replica that responds has its first entry.
    async fn ship_segment(&self, group_id: u64, after: u64, up_to: u64) -> Attempt<Option<ShippedLog>> {
        let ship_from = |node| async move {
            let call = call::Kind::ShipLog(ShipLog { target: Some(self.target.clone()), group_id, after, up_to });
            let reply = self.ask(node, call, UPLOAD_TIMEOUT).await?;
            reply.shipped.ok_or_else(|| format!("node {node} sent an unexpected response"))
        };
        let leader = self.leader(group_id).await?;
        let segment = ship_from(leader).await?;
        if !segment.is_purged {
            return Ok(Some(segment));
        }
        // A leader that was filled by a snapshot lacks older entries, which another replica may still have.
        let ctx = self.agent.context();
        let view = ctx.meta.view();
        for node in replicas(&view, group_id) {
            if node != leader && (node == ctx.me || !ctx.peers.is_silent(node)) {
                let segment = ship_from(node).await?;
                if !segment.is_purged {
                    return Ok(Some(segment));
                }
            }
        }
        Ok(None)
    }

    /// Stores the cuts whose log is stored, oldest first. `checked` is when the chain was last found intact.
    async fn store_points(&self, checked: &mut Instant) -> Attempt {
        let is_early = planted::has(Bug::PointBeforeLog);
        while let Some(cut) = self.read(|it| it.oldest_cut().filter(|cut| is_early || it.is_shipped(cut)).cloned()) {
            let Some(base) = self.read(|ledger| ledger.base_for(&cut).cloned()) else {
                self.update(Ledger::drop_cut);
                continue;
            };
            if cut.run.is_some() || checked.elapsed() >= CHECK_INTERVAL {
                if let Some(fault) = self.find_fault(&base).await? {
                    self.update(|ledger| ledger.break_chain(&self.state(), &fault));
                    continue;
                }
                *checked = Instant::now();
            }
            self.store_point(&cut, base).await?;
        }
        Ok(())
    }

    /// Returns why `base` is no longer usable, for example because a lifecycle rule has deleted some of its objects.
    async fn find_fault(&self, base: &BaseProgress) -> Attempt<Option<String>> {
        if self.read(|ledger| ledger.upload(&base.id).is_some()) {
            return Ok(None);
        }
        let repository = self.repository()?;
        // Skip points that a wrong clock has dated in the future, or each check would ask for another base.
        let own_newest = self.read(|ledger| ledger.progress().point.as_ref()?.time).map_or(0, |time| nanos(&time));
        let opened = match repository.find_point(&PointSelector::Time(own_newest.max(self.now()))).await {
            Ok(point) if point.base_id == base.id => repository.open_point(&point).await.map(drop),
            // Base ids sort by time, so an older one means that all points of `base` are gone.
            Ok(point) if point.base_id < base.id => Err(Error::Missing(format!("the points of base {}", base.id))),
            other => other.map(drop),
        };
        fault_of(opened)
    }

    async fn store_point(&self, cut: &Cut, base: BaseProgress) -> Attempt {
        let repository = self.repository()?;
        let levels = cut.groups.values().filter_map(|position| position.cursor).map(|cursor| cursor.feature_level);
        let point = Point {
            cluster_id: repository.cluster_id().to_string(),
            time: Some(timestamp(cut.time)),
            feature_level: levels.max().unwrap_or(0),
            base_id: base.id,
            manifest_id: base.manifest_id,
            groups: cut.groups.values().copied().collect(),
            is_inconsistent: false,
            ends_run: cut.run.is_some(),
        };
        let stored = repository.put_point(&point).await.map_err(|error| error.to_string())?;
        // A run reports success only if all of its objects are really there.
        if point.ends_run
            && let Some(fault) = fault_of(repository.open_point(&stored).await.map(drop))?
        {
            self.update(|ledger| ledger.break_chain(&self.state(), &fault));
            return Err(fault);
        }
        metrics::counter!("backup_points").increment(1);
        self.update(|ledger| ledger.add_point(cut, stored.id, point.base_id));
        Ok(())
    }
}

/// Separates a fault in the stored backup, which only a new base remedies, from an error that is worth a retry.
fn fault_of(opened: Result<(), Error>) -> Attempt<Option<String>> {
    match opened {
        Ok(()) => Ok(None),
        Err(error) if error.is_fault_in_backup() || matches!(error, Error::NoMatch(_)) => {
            Ok(Some(format!("the stored backup cannot be continued: {error}")))
        }
        Err(error) => Err(error.to_string()),
    }
}
