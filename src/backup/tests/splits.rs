//! A base and its log lead to points on both sides of later splits.

use std::time::Duration;

use bristlecone_proto::backup::GroupPosition;

use super::*;
use crate::chunk::keys_of;

/// A source whose shard is split. All its groups share one store.
struct Shards {
    source: Source,
    /// By group id: the group's state, and its entries that are not stored yet.
    groups: BTreeMap<u64, (Replay, Vec<Bytes>)>,
}

impl Shards {
    /// Returns a source with one base, and a point before and after each of four splits.
    async fn split_four_times() -> (Self, Vec<PointRef>) {
        let source = Source::new(None);
        let mut shards = Self {
            groups: [(SHARD.group_id, (source.replay.clone(), Vec::new()))].into(),
            source,
        };
        let base = shards.base().await;
        let mut points = vec![shards.point(&base).await];
        // Group 3 splits again, and groups 5 and 6 come between earlier children and their parents.
        for (parent, child) in [(2, 3), (3, 4), (2, 5), (3, 6)] {
            shards.work();
            shards.split(parent, child);
            // The newest child has no entries yet.
            points.push(shards.point(&base).await);
        }
        shards.work();
        points.push(shards.point(&base).await);
        (shards, points)
    }

    /// Commits a decision, or with `split` the child's id and first slot, as `raft/src/entry.rs` describes.
    fn commit(&mut self, id: u64, split: &[u8], mutations: &Batch) {
        let (replay, unshipped) = self.groups.get_mut(&id).unwrap();
        let mut bytes = vec![1, if split.is_empty() { 2 } else { 3 }, 0, 0, 0, 0, 0, 0];
        for field in [0, replay.cursor().restart, replay.cursor().number + 1, 0, 0] {
            bytes.put_u64_le(field);
        }
        let body = [split, &mutations.bytes()[..]].concat();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes), &body);
        bytes.put_u32_le(checksum);
        bytes.put_slice(&body);
        let log_id = Some(LogId {
            term: 1,
            node_id: 1,
            index: replay.index() + 1,
        });
        let entry = raft::Entry {
            log_id,
            payload: Some(raft::entry::Payload::Normal(bytes.into())),
        };
        unshipped.push(entry.encode_to_vec().into());
        assert_eq!(replay.apply(entry.encode_to_vec().into()).unwrap(), *mutations);
        if let Some(child) = replay.child() {
            let replay = Replay::new(&child.extent, child.index, child.cursor, 1);
            self.groups.insert(child.extent.group_id, (replay, Vec::new()));
        }
        let mut own = BatchBuilder::new();
        for (id, (replay, _)) in &self.groups {
            let applied = Some(LogId {
                index: replay.index(),
                ..LogId::default()
            });
            let state = GroupState {
                applied,
                membership: None,
                cursor: Some(replay.cursor()),
            };
            own.put(&keys::group_state(*id), &state.encode_to_vec());
            own.put(&keys::group_extent(*id), &replay.extent().encode_to_vec());
        }
        self.source
            .store
            .write(&[mutations.clone(), own.finish().unwrap()])
            .unwrap();
    }

    /// In each group, clears the rows around the middle, and then increments counters throughout.
    fn work(&mut self) {
        for extent in Vec::from_iter(self.groups.values().map(|(replay, _)| replay.extent())) {
            let mut batch = BatchBuilder::new();
            let middle = extent.first_slot.midpoint(extent.end_slot);
            batch.delete_range(&KeyRange::new(key(middle - 32, 1), key(middle + 32, 1)));
            for slot in (extent.first_slot..extent.end_slot).step_by(32) {
                batch.add(&key(slot, 1), 1);
            }
            self.commit(extent.group_id, &[], &batch.finish().unwrap());
        }
    }

    /// Splits a group in the middle, with an entry that writes to both halves.
    fn split(&mut self, parent: u64, child: u64) {
        let extent = self.groups[&parent].0.extent();
        let mut batch = BatchBuilder::new();
        let cut = extent.first_slot.midpoint(extent.end_slot);
        batch.add(&key(cut - 1, 2), 1);
        batch.add(&key(cut, 2), 1);
        self.commit(
            parent,
            &[&child.to_le_bytes()[..], &cut.to_le_bytes()[..]].concat(),
            &batch.finish().unwrap(),
        );
    }

    fn positions(&self) -> Vec<GroupPosition> {
        let ids = [META.group_id].into_iter().chain(self.groups.keys().copied());
        ids.map(|id| position(&self.source.store, id).unwrap()).collect()
    }

    /// Takes a base whose chunks are all from different moments.
    async fn base(&mut self) -> BaseIds {
        self.work();
        let repository = self.source.repository.clone();
        let mut base = Base {
            id: repository.new_base_id(self.source.clock.wall()),
            ..Base::default()
        };
        for start in self.positions() {
            let id = start.extent.unwrap().group_id;
            let mut from = Bytes::new();
            let mut chunks = Vec::new();
            while from != keys_of(&start).end {
                let cut = cut_chunk(&self.source.store, id, &from, 100).unwrap();
                from = cut.range.end.clone();
                chunks.push(repository.put_chunk(&base.id, cut).await.unwrap());
                self.work();
            }
            base.groups.push(GroupBase {
                start: Some(start),
                chunks,
            });
        }
        let manifest_id = repository.put_base(&base).await.unwrap();
        (base.id, manifest_id)
    }

    /// Stores the new entries of all groups, and takes a point.
    async fn point(&mut self, base: &BaseIds) -> PointRef {
        for (id, (replay, unshipped)) in self
            .groups
            .iter_mut()
            .filter(|(_, (_, unshipped))| !unshipped.is_empty())
        {
            let first_index = replay.index() + 1 - unshipped.len() as u64;
            let segment = LogSegment {
                group_id: *id,
                first_index,
                entries: std::mem::take(unshipped),
            };
            self.source.repository.put_log(segment, 0).await.unwrap();
        }
        self.source.advance(HOUR);
        let point = Point {
            groups: self.positions(),
            ..self.source.current_point(base)
        };
        self.source.put_point(&point).await
    }
}

fn key(slot: u32, name: u8) -> Vec<u8> {
    let [.., high, low] = slot.to_be_bytes();
    vec![high, low, name]
}

#[tokio::test]
async fn points_on_both_sides_of_splits_share_one_base() {
    let (Shards { source, .. }, points) = Shards::split_four_times().await;
    for point in &points {
        source.assert_restores(point).await;
    }
    let verified = source.verify_all().await;
    assert_eq!(
        (verified.fault_count, verified.restorable.len()),
        (0, points.len()),
        "{verified:?}"
    );
}

#[tokio::test]
async fn a_reader_continues_in_the_log_of_any_ancestor() {
    let (Shards { source, .. }, points) = Shards::split_four_times().await;
    let repository = &source.repository;
    let point = points.last().unwrap();
    let store = empty_store();
    for group in &repository.open_point(point).await.unwrap().groups {
        let read = Arc::new(AtomicU64::new(0));
        let open = || {
            read.store(0, Ordering::Relaxed);
            let read = read.clone();
            repository.read_group(
                group,
                Arc::new(move |bytes| _ = read.fetch_add(bytes, Ordering::Relaxed)),
            )
        };
        let mut reader = open();
        while let Some(rows) = reader.next().await.unwrap() {
            match rows {
                Rows::Chunk(batch) => store.write(&[batch]).unwrap(),
                Rows::Replayed(batches) => {
                    store.write(&batches).unwrap();
                    let reached = reader.position().unwrap();
                    reader = open();
                    reader.skip_to(&reached);
                }
            }
        }
        assert_eq!(read.load(Ordering::Relaxed), group.stored_bytes());
    }
    assert_eq!(rows_in(&store, &KeyRange::all()), source.expected[&point.id]);
}

#[tokio::test]
async fn a_gap_in_the_log_of_a_child_affects_only_the_points_that_need_it() {
    let (Shards { source, .. }, points) = Shards::split_four_times().await;
    source.blobs.remove(&source.names("/log/3/")[0]);
    assert!(matches!(
        source.repository.check_stored_point(&points[2]).await,
        Err(Error::Missing(_))
    ));
    let verified = source.verify_all().await;
    assert_eq!(Vec::from_iter(&verified.restorable), [&points[0].id, &points[1].id]);
    assert!(verified.faults[0].to_string().contains("in c/log/3"), "{verified:?}");
}

#[tokio::test]
async fn the_whole_log_of_a_child_is_kept_while_a_kept_base_lacks_it() {
    let (mut shards, mut points) = Shards::split_four_times().await;
    let base = shards.base().await;
    points.push(shards.point(&base).await);
    let source = &shards.source;
    let first_segment = shards.source.names("/log/3/").remove(0);
    for hours in [1, 0] {
        let now = source.clock.wall();
        let keep = Duration::from_secs(hours * 3_600);
        let options = PruneOptions {
            now,
            keep,
            dry_run: false,
            limits: ReadLimits::default(),
        };
        source
            .repository
            .prune(options, &FromStart, no_progress())
            .await
            .unwrap();
        let kept = &points[points.len() - 1 - hours as usize..];
        assert_eq!(source.repository.all_points().await.unwrap(), kept);
        for point in kept {
            source.assert_restores(point).await;
        }
        assert_eq!(source.names(&first_segment).len() as u64, hours);
    }
}
