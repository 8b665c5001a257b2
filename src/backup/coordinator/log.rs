//! The backup coordinator's loop that stores restore points. It asks replicas to upload each group's log up to the cuts
//! that `cuts.rs` has taken, and then stores each cut as a restore point. It also notices if another copy of this
//! cluster writes to the same backups.
//!
//! A *cut* is a log position in every group, all from one instant. A *run* is one manual or scheduled backup. A *writer
//! id* is a random id of one coordinator, which appears in the names of its log segments and in its points.
//!
//! # Contract
//! Points are ordered by a *term* and a counter, and never by their time. A coordinator's term is the revision of the
//! backup's metadata at which it began. It stores no point before it has saved its writer id, which raises the
//! revision, so each later coordinator has a higher term. The revision goes back if a cluster is started from older
//! disks, so a coordinator also moves its term above that of the newest stored point.

use bristlecone_engine::metadata::{META_GROUP, group_name};
use bristlecone_proto::backup::{BaseProgress, GroupPosition, Point, Reply, ShipLog, ShippedLog, call};
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_runtime::planted;
use futures::StreamExt;
use futures::stream;
use tokio::time::Instant;

use super::catalog::{Catalog, Cut};
use super::leader_reports::Consistency;
use super::{Attempt, Session, Step};
use crate::{Error, PointSelector, Sequence};

const CONCURRENT_GROUPS: usize = 32;

impl Session<'_> {
    pub(super) async fn ship_log(&self) {
        let has_work = |catalog: &Catalog| catalog.oldest_cut().is_some() || catalog.unshipped().next().is_some();
        let mut unreadable_since = None;
        self.until(has_work).await;
        while let Err(reason) = self.look_for_copy().await {
            self.note_upload(Step::Log, Err(reason)).await;
        }
        loop {
            self.until(has_work).await;
            self.register_writer().await;
            let shipped = if planted!(PointBeforeLog) {
                self.store_points(&mut unreadable_since).await
            } else {
                Ok(())
            };
            let shipped = shipped.and(self.ship_groups().await);
            // Store points even after a failure, because the group that failed may have got far enough for some of the
            // cuts.
            let stored = self.store_points(&mut unreadable_since).await;
            self.note_upload(Step::Log, shipped.and(stored)).await;
        }
    }

    /// Gives this session its writer id, which is never 0. The id is saved in the metadata before it is used, so that
    /// later coordinators recognize it as one of this cluster's.
    async fn register_writer(&self) {
        if self.read(Catalog::writer) == 0 {
            let id = (self.agent.context().entropy.next() as u64).max(1);
            self.update(|catalog| catalog.add_writer(id, &self.state()));
            self.until_state(|state| state.progress.as_ref().is_some_and(|saved| saved.writers.contains(&id)))
                .await;
        }
    }

    /// Checks whether another copy of this cluster has stored the newest point, and if so records that for the status.
    pub(super) async fn look_for_copy(&self) -> Attempt {
        let Some(id) = self.find_foreign_point().await? else {
            return Ok(());
        };
        tracing::warn!(point = id, "another copy of this cluster has stored a restore point");
        self.update(|catalog| catalog.note_foreign_point(id.clone(), self.now()));
        Ok(())
    }

    /// Returns the id of the newest stored point, if it has an unknown writer or an entry that this cluster does not
    /// have.
    async fn find_foreign_point(&self) -> Attempt<Option<String>> {
        let repository = self.repository().await?;
        let name = match repository.find_point(&PointSelector::Latest).await {
            Err(Error::NoMatch(_)) => return Ok(None),
            found => found.map_err(|error| error.to_string())?,
        };
        self.continue_after(name.sequence).await?;
        let point = match repository.read_point(&name).await {
            Ok(point) if !point.is_inconsistent => point,
            Err(Error::Store(_) | Error::Refused(_)) => return self.check_own_access().await.map(|()| None),
            // A recovered point may have uncommitted entries, and an unreadable point must not prevent new backups.
            Ok(_) | Err(_) => return Ok(None),
        };
        // An unknown writer counts only if the point is newer than this cluster's newest point, and not dated in the
        // future. This cluster may have forgotten its own writers of other points.
        let is_unknown = self.read(|catalog| {
            let own_newest = catalog.progress().point.as_ref().and_then(|own| own.time);
            own_newest.is_some_and(|time| (nanos(&time)..=self.now()).contains(&name.time))
                && point
                    .writers
                    .last()
                    .is_some_and(|writer| !catalog.progress().writers.contains(writer))
        });
        // These positions are confirmed after the point was read, so no point of an earlier coordinator of this cluster
        // can be ahead of them.
        let own = self.leader_reports(Consistency::Linearizable).await?.positions();
        let own_index = |at: &GroupPosition| Some(own.get(&at.extent?.group_id)?.index);
        let is_ahead = point
            .groups
            .iter()
            .any(|at| own_index(at).is_some_and(|index| index < at.index));
        Ok((is_unknown || is_ahead).then_some(name.id))
    }

    /// Makes sure that the next point sorts after a stored one.
    async fn continue_after(&self, stored: Sequence) -> Attempt {
        if stored < *self.next_point.lock() {
            return Ok(());
        }

        // The stored point may be from this node's successor. A deposed coordinator must not put its points above it.
        let reports = self.leader_reports(Consistency::Linearizable).await?;
        if reports.leader(META_GROUP) != Some(self.agent.context().me) {
            return Err("this node no longer leads the metadata group".to_string());
        }
        if let Some(term) = stored.term.checked_add(1) {
            let mut next = self.next_point.lock();
            *next = Sequence { term, counter: 0 }.max(*next);
        }
        Ok(())
    }

    /// Returns the place of the next point. Each attempt gets its own, because a failed write may still land.
    fn take_sequence(&self) -> Sequence {
        let mut next = self.next_point.lock();
        let sequence = *next;
        *next = sequence.next();
        sequence
    }

    async fn ship_groups(&self) -> Attempt {
        let targets: Vec<(u64, u64)> = self.read(|catalog| catalog.unshipped().collect());
        let shipping = stream::iter(targets).map(|(group, up_to)| self.ship_group(group, up_to));
        let outcomes: Vec<Attempt> = shipping.buffer_unordered(CONCURRENT_GROUPS).collect().await;
        outcomes.into_iter().collect()
    }

    async fn ship_group(&self, group_id: u64, up_to: u64) -> Attempt {
        while let Some(after) = self
            .read(|catalog| catalog.shipped(group_id))
            .filter(|after| *after < up_to)
        {
            let segment = self.ship_segment(group_id, after, up_to).await?;
            self.update(|catalog| match segment {
                Some(segment) => catalog.add_segment(group_id, after, segment),
                None if catalog.shipped(group_id) == Some(after) => {
                    let reason = format!(
                        "no replica of {} has the entries that were not stored",
                        group_name(group_id)
                    );
                    catalog.break_chain(&self.state(), &reason);
                }
                None => {}
            });
        }
        Ok(())
    }

    /// Asks a replica to store one segment. Returns `None` if no replica that can upload has its first entry.
    async fn ship_segment(&self, group_id: u64, after: u64, up_to: u64) -> Attempt<Option<ShippedLog>> {
        let target = Some(self.target.clone());
        let writer = self.read(Catalog::writer);
        // A leader that was filled by a snapshot does not have the older entries, which another replica may still have.
        // So decline its reply, and ask the next replica.
        let accept = |reply: Reply| reply.shipped.filter(|segment| !segment.is_purged);
        self.upload(
            group_id,
            call::Kind::ShipLog(ShipLog {
                target,
                group_id,
                after,
                up_to,
                writer,
            }),
            accept,
        )
        .await
    }

    /// Stores the cuts whose log is stored, oldest first.
    async fn store_points(&self, unreadable_since: &mut Option<Instant>) -> Attempt {
        let is_early = |cut: &Cut| planted!(PointBeforeLog) && cut.run.is_none();
        let next_cut = |catalog: &Catalog| {
            catalog
                .oldest_cut()
                .filter(|cut| is_early(cut) || catalog.is_shipped(cut))
                .cloned()
        };
        while let Some(cut) = self.read(next_cut) {
            let Some(base) = self.read(|catalog| catalog.base_for(&cut).cloned()) else {
                self.update(Catalog::drop_cut);
                continue;
            };
            let point = self.point_of(&cut, base);
            // A run reports success only if all of its objects are really there.
            if point.ends_run {
                // Looking for a copy of the cluster needs a response from every leader. Ignore a failure, so that a
                // missing leader does not keep the point from being stored.
                drop(self.look_for_copy().await);
                let earlier = self.read(|catalog| catalog.checked_for_run(&self.state()).cloned());
                self.check(&point, earlier.as_ref(), unreadable_since).await?;
            }
            let stored = self
                .repository()
                .await?
                .put_point_at(&point, self.take_sequence())
                .await
                .map_err(|error| error.to_string())?;
            metrics::counter!("backup_points").increment(1);
            self.update(|catalog| {
                catalog.add_point(&cut, stored.id, point.base_id.clone());
                catalog.note_stored(point);
            });
        }
        Ok(())
    }

    fn point_of(&self, cut: &Cut, base: BaseProgress) -> Point {
        let levels = cut
            .groups
            .values()
            .filter_map(|position| position.cursor)
            .map(|cursor| cursor.feature_level);
        Point {
            cluster_id: self.agent.context().meta.view().cluster.cluster_id.clone(),
            cluster: Some(self.agent.context().meta.view().description()),
            time: Some(timestamp(cut.time)),
            feature_level: levels.max().unwrap_or(0),
            base_id: base.id,
            manifest_id: base.manifest_id,
            groups: cut.groups.values().copied().collect(),
            setup: Some(self.agent.setup(&self.target)),
            is_inconsistent: false,
            ends_run: cut.run.is_some(),
            follows_gap: self.read(Catalog::is_after_gap),
            final_stop: cut.final_stop.map_or(0, |stop| stop.number),
            unfinished_tasks: cut.final_stop.map_or(0, |stop| stop.unfinished_tasks),
            writers: self.read(|catalog| catalog.progress().writers.clone()),
        }
    }
}
