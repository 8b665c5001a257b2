//! Recovers one Raft group from its surviving replicas.
//!
//! # Contract
//! Replicas are ranked by their last log id, as in an election. Each slot comes from the best replica that can read it.
//! The whole log is replayed, including entries that are not known to be committed: the lost replicas may have
//! committed them, and a client may have been told so.
//!
//! A backup has only committed entries. It replaces exactly those replicas that end before it, by their cursors: a
//! longer log may have a tail that was never committed, and clocks say nothing about an idle group.
//!
//! Every acknowledged write was on a majority of the voters. The best replica therefore has them all if the voters that
//! are missing could not have formed a majority on their own.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bristlecone_proto::FEATURE_LEVEL_MAX;
use bristlecone_proto::backup::GroupPosition;
use bristlecone_proto::raft::{Cursor, Entry, Extent, GroupState, LogId, Membership, entry};
use bristlecone_raft::Replay;
use bristlecone_storage::log::LogReader;
use bristlecone_storage::planted;
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Direction, StateStore};
use prost::Message;

use super::Backup;
use super::disk::Disk;
use super::overlay::Overlay;
use super::reconcile::Reach;
use super::report::{GroupReport, Source};

/// The size of one read from a log.
const READ_BYTES: usize = 4 << 20;

/// The progress of the recovery.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    pub rows: Overlay,
    pub reach: BTreeMap<Slot, Reach>,
    pub positions: Vec<GroupPosition>,
    pub groups: Vec<GroupReport>,
    /// The corruption that was found.
    pub warnings: Vec<String>,
}

/// One way to read a group from a disk.
struct Replica<'a> {
    disk: &'a Disk,
    store: &'a Arc<dyn StateStore>,
    state: GroupState,
    /// `None` to use only the flushed rows.
    log: Option<&'a LogReader>,
    last: LogId,
}

/// A replica after its log has been replayed.
struct Replayed {
    rows: Overlay,
    cursor: Cursor,
    membership: Membership,
    uncommitted: u64,
}

impl Recovered {
    /// Adds a group. Its slots that neither a disk nor the backup can supply stay empty.
    ///
    /// # Errors
    /// The backup is needed, and cannot be read.
    pub fn add_group(&mut self, disks: &[Disk], backup: Option<Backup<'_>>, extent: Extent) -> anyhow::Result<()> {
        let stored = backup.and_then(|backup| backup.plan.groups.iter().find(|it| it.group_id() == extent.group_id));
        let stored_cursor = stored.and_then(|stored| stored.target.cursor).unwrap_or_default();
        let replicas = self.replicas(disks, &extent);
        let witnesses = replicas.iter().filter(|replica| replica.log.is_some_and(|log| log.lost_tail().is_none()));
        let witnesses: BTreeSet<u64> = witnesses.map(|replica| replica.disk.identity.node_id).collect();
        let newest = replicas.iter().map(|replica| replica.last).max_by_key(rank).unwrap_or_default();
        let mut missing: Vec<Slot> = (extent.first_slot..extent.end_slot).flat_map(Slot::try_from).collect();
        let mut report = GroupReport::new(&extent);
        let mut cursor = Cursor::default();
        for replica in &replicas {
            let slots = self.readable_slots(replica, &missing);
            if slots.is_empty() {
                continue;
            }
            let replayed = match replica.replay(&extent, &slots) {
                Ok(replayed) => replayed,
                Err(error) => {
                    self.warn(
                        replica.disk,
                        format_args!("the log of group {} is unusable: {error:#}", extent.group_id),
                    );
                    continue;
                }
            };
            match progress(&replayed.cursor).cmp(&progress(&stored_cursor)) {
                Ordering::Less => continue,
                Ordering::Equal if stored.is_some() && replica.disk.diverged.contains(&extent.group_id) => continue,
                Ordering::Equal | Ordering::Greater => {}
            }
            let is_complete = replica.last == newest && report.count_voters(&replayed.membership, &witnesses);
            let last_write = replayed.cursor.time;
            self.reach.extend(slots.iter().map(|slot| (*slot, Reach { last_write, is_complete })));
            self.rows.merge(replayed.rows);
            missing.retain(|slot| !slots.contains(slot));
            cursor.time = cursor.time.max(last_write);
            cursor.feature_level = cursor.feature_level.max(replayed.cursor.feature_level);
            report.sources.push(Source {
                data_dir: Some(replica.disk.dir.clone()),
                node_id: Some(replica.disk.identity.node_id),
                slots: slots.len(),
                last_write,
                uncommitted_entries: replayed.uncommitted,
                is_complete,
            });
        }
        if let Some((backup, stored)) = backup.zip(stored).filter(|_| !missing.is_empty()) {
            let (slots, last_write) = (std::mem::take(&mut missing), backup.plan.name.time);
            self.rows.merge(Overlay::of(&(backup.load)(stored)?, &slots));
            self.reach.extend(slots.iter().map(|slot| (*slot, Reach { last_write, is_complete: false })));
            cursor.time = cursor.time.max(stored_cursor.time).max(last_write);
            cursor.feature_level = cursor.feature_level.max(stored_cursor.feature_level);
            report.sources.push(Source { slots: slots.len(), last_write, ..Source::default() });
        }
        report.lost_slots = missing;
        let position = GroupPosition { extent: Some(extent), index: newest.index.max(1), cursor: Some(cursor) };
        self.rows.set_position(position);
        self.positions.push(position);
        self.groups.push(report);
        Ok(())
    }

    /// Returns the ways to read a group, best first. A disk's flushed rows rank below the same rows with their log.
    fn replicas<'a>(&mut self, disks: &'a [Disk], extent: &Extent) -> Vec<Replica<'a>> {
        let mut replicas = Vec::new();
        for disk in disks {
            let Ok(store) = &disk.store else { continue };
            let state = read_state(&**store, extent).unwrap_or_else(|error| {
                self.warn(disk, format_args!("group {} is unusable: {error:#}", extent.group_id));
                None
            });
            let Some(state) = state else { continue };
            if disk.diverged.contains(&extent.group_id) {
                let group = extent.group_id;
                self.warn(disk, format_args!("group {group} differed from the majority, so it is only a last resort"));
            }
            let applied = state.applied.unwrap_or_default();
            if let Ok(log) = &disk.log {
                // Rows can be ahead of the log, because a node applies committed entries before it has synced them.
                let logged = log.state(extent.group_id).last.filter(|last| rank(last) > rank(&applied));
                let last = logged.unwrap_or(applied);
                replicas.push(Replica { disk, store, state: state.clone(), log: Some(log), last });
            }
            replicas.push(Replica { disk, store, state, log: None, last: applied });
        }
        replicas
            .sort_by_key(|replica| (replica.disk.diverged.contains(&extent.group_id), Reverse(rank(&replica.last))));
        replicas
    }

    /// Reads all rows of `slots`, which verifies their checksums, and returns the slots that have no corrupt row.
    fn readable_slots(&mut self, replica: &Replica<'_>, slots: &[Slot]) -> Vec<Slot> {
        let mut skip = |_: &[u8], _: &[u8]| ControlFlow::Continue(());
        let mut first_error = None;
        let mut readable = slots.to_vec();
        readable.retain(|slot| {
            let read = replica.store.scan(&keys::one_slot(*slot), Direction::Forward, &mut skip);
            read.map_err(|error| first_error = first_error.take().or(Some(error))).is_ok()
        });
        if let Some(error) = first_error {
            self.warn(replica.disk, format_args!("some rows cannot be read: {error}"));
        }
        readable
    }

    fn warn(&mut self, disk: &Disk, problem: std::fmt::Arguments<'_>) {
        let warning = format!("{}: {problem}", disk.dir.display());
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}

impl Replica<'_> {
    /// Returns the rows of `slots` as they are after the last entry.
    fn replay(&self, extent: &Extent, slots: &[Slot]) -> anyhow::Result<Replayed> {
        let mut rows = Overlay::of(self.store, slots);
        let applied = self.state.applied.unwrap_or_default().index;
        let mut membership = self.state.membership.clone().unwrap_or_default();
        let mut replay = Replay::new(extent, applied, self.state.cursor.unwrap_or_default(), FEATURE_LEVEL_MAX);
        let Some(log) = self.log else {
            return Ok(Replayed { rows, cursor: replay.cursor(), membership, uncommitted: 0 });
        };
        let marker = log.state(extent.group_id).committed.and_then(|marker| LogId::decode(marker).ok());
        let committed = marker.map_or(0, |marker| marker.index).max(applied).min(self.last.index);
        let last = if planted!(UncommittedTailDropped) { committed } else { self.last.index };
        while replay.index() < last {
            let entries = log.read(extent.group_id, replay.index() + 1..last + 1, READ_BYTES)?;
            ensure!(!entries.is_empty(), "entry {} is missing", replay.index() + 1);
            for logged in entries {
                rows.apply(&replay.apply(logged.bytes.clone())?)?;
                if let Some(entry::Payload::Membership(changed)) = Entry::decode(logged.bytes)?.payload {
                    membership = changed;
                }
            }
        }
        Ok(Replayed { rows, cursor: replay.cursor(), membership, uncommitted: last - committed })
    }
}

/// Returns the applied state of a group. Returns `None` if the store has no replica, or one that still waits for its
/// first snapshot.
fn read_state(store: &dyn StateStore, extent: &Extent) -> anyhow::Result<Option<GroupState>> {
    let Some(stored) = store.get(&keys::group_extent(extent.group_id))? else { return Ok(None) };
    let stored = Extent::decode(stored)?;
    let is_same = (stored.first_slot, stored.end_slot) == (extent.first_slot, extent.end_slot);
    ensure!(is_same, "its slots differ from those in the metadata");
    let state = store.get(&keys::group_state(extent.group_id))?.context("its applied state is missing")?;
    Ok(Some(GroupState::decode(state)?))
}

/// Orders the states of a group. An epoch begins after all committed decisions of earlier epochs.
fn progress(cursor: &Cursor) -> impl Ord + use<> {
    (cursor.term, cursor.restart, cursor.number)
}

/// Orders log ids as Raft does. A longer log from an older term ranks lower, because its tail was never committed.
fn rank(id: &LogId) -> (u64, u64, u64) {
    (id.term, id.node_id, id.index)
}
