//! Tests of the backup format, against a model of a cluster with one shard and an object store in memory.

mod faults;
mod format;
mod owner_log;
mod points;
mod prune;
mod replay;
mod splits;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use bristlecone_objects::{Keys, frame};
use bristlecone_objects::{ModelBlobs, Stores};
use bristlecone_proto::backup::{Base, GroupBase, LogSegment, Point};
use bristlecone_proto::raft::{self, Cursor, Extent, GroupState, LogId};
use bristlecone_proto::time::timestamp;
use bristlecone_proto::{FEATURE_LEVEL_MIN, Message};
use bristlecone_raft::{Replay, extent_keys};
use bristlecone_runtime::{Clock, Entropy, Tasks, UnixNanos};
use bristlecone_storage::state::keys::{self, META_SLOT, SLOTS};
use bristlecone_storage::state::{
    Batch, BatchBuilder, Direction, KeyRange, Limit, ModelOptions, ModelStore, Read, StateStore,
};
use bristlecone_storage::vfs::ModelVfs;
use bytes::{BufMut, Bytes};

use super::*;

const SECOND: UnixNanos = 1_000_000_000;
const HOUR: UnixNanos = 3_600 * SECOND;
/// 2027-01-01T00:00:00Z.
const START: UnixNanos = 1_798_761_600 * SECOND;
const URI: &str = "s3://bucket";
const META: Extent = Extent {
    group_id: 1,
    generation: 1,
    first_slot: META_SLOT as u32,
    end_slot: META_SLOT as u32 + 1,
};
const SHARD: Extent = Extent {
    group_id: 2,
    generation: 1,
    first_slot: 0,
    end_slot: SLOTS as u32,
};

type RowList = Vec<(Bytes, Bytes)>;

/// A cluster whose shard commits what the test says, and whose meta group is idle.
struct Source {
    blobs: ModelBlobs,
    repository: Repository,
    clock: Arc<TestClock>,
    store: ModelStore,
    replay: Replay,
    /// The shard's entries, from index 1.
    log: Vec<Bytes>,
    writers: Vec<u64>,
    /// The shard's rows at each point.
    expected: BTreeMap<String, RowList>,
}

/// A base that is being uploaded.
struct Upload {
    id: String,
    shard: GroupBase,
    is_complete: bool,
}

/// The ids of a base and its manifest.
type BaseIds = (String, String);

#[derive(Debug)]
struct TestClock(AtomicI64);

#[derive(Debug)]
struct Counter;

impl Clock for TestClock {
    fn wall(&self) -> UnixNanos {
        self.0.load(Ordering::Relaxed)
    }
}

impl Entropy for Counter {
    fn next(&self) -> u128 {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        NEXT.fetch_add(1, Ordering::Relaxed).into()
    }
}

impl Source {
    fn new(keys: Option<Keys>) -> Self {
        let clock = Arc::new(TestClock(START.into()));
        let blobs = ModelBlobs::with_clock(clock.clone());
        let store = empty_store();
        let mut rows = BatchBuilder::new();
        for extent in [META, SHARD] {
            rows.put(&keys::group_extent(extent.group_id), &extent.encode_to_vec());
            rows.put(&keys::group_state(extent.group_id), &[]);
        }
        store.write(&[rows.finish().unwrap()]).unwrap();
        let repository = open(&blobs, "c", keys);
        let replay = Replay::new(&SHARD, 0, Cursor::default(), 1);
        Self {
            blobs,
            repository,
            clock,
            store,
            replay,
            log: Vec::new(),
            writers: Vec::new(),
            expected: BTreeMap::new(),
        }
    }

    fn advance(&self, nanos: UnixNanos) {
        self.clock.0.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Commits a decision. If it is stale, it stays in the log but has no effect.
    fn commit(&mut self, mutations: &Batch, is_stale: bool) {
        let log_id = Some(LogId {
            term: 1,
            node_id: 1,
            index: self.replay.index() + 1,
        });
        let envelope = envelope(self.replay.cursor().number + u64::from(!is_stale), mutations);
        let entry = raft::Entry {
            log_id,
            payload: Some(raft::entry::Payload::Normal(envelope)),
        };
        self.log.push(entry.encode_to_vec().into());
        let applied = self.replay.apply(entry.encode_to_vec().into()).unwrap();
        assert_eq!(applied, if is_stale { Batch::default() } else { mutations.clone() });
        let mut own = BatchBuilder::new();
        let state = GroupState {
            applied: log_id,
            membership: None,
            cursor: Some(self.replay.cursor()),
        };
        own.put(&keys::group_state(SHARD.group_id), &state.encode_to_vec());
        self.store.write(&[applied, own.finish().unwrap()]).unwrap();
    }

    /// Commits a new row, and an increment of two counters at opposite ends of the keys.
    fn work(&mut self) {
        let mut batch = BatchBuilder::new();
        batch.put(&[1, 0, self.log.len() as u8], b"a value that is not a secret");
        batch.add(&[0, 0, 1], 1);
        batch.add(&[3, 0, 1], 1);
        self.commit(&batch.finish().unwrap(), false);
    }

    fn start_base(&self) -> Upload {
        let shard = GroupBase {
            start: Some(position(&self.store, SHARD.group_id).unwrap()),
            chunks: Vec::new(),
        };
        Upload {
            id: self.repository.new_base_id(self.clock.wall()),
            shard,
            is_complete: false,
        }
    }

    async fn copy_chunk(&self, upload: &mut Upload, bytes: usize) {
        let from = upload.shard.chunks.last().map_or_default(|chunk| chunk.end_key.clone());
        let cut = cut_chunk(&self.store, SHARD.group_id, &from, bytes).unwrap();
        upload.is_complete = cut.is_last;
        upload
            .shard
            .chunks
            .push(self.repository.put_chunk(&upload.id, cut).await.unwrap());
    }

    async fn finish_base(&self, mut upload: Upload) -> BaseIds {
        while !upload.is_complete {
            self.copy_chunk(&mut upload, 100).await;
        }
        let cut = cut_chunk(&self.store, META.group_id, &[], CHUNK_BYTES).unwrap();
        let start = Some(cut.position);
        let meta = GroupBase {
            start,
            chunks: vec![self.repository.put_chunk(&upload.id, cut).await.unwrap()],
        };
        let base = Base {
            id: upload.id,
            groups: vec![meta, upload.shard],
            ..Base::default()
        };
        let manifest_id = self.repository.put_base(&base).await.unwrap();
        (base.id, manifest_id)
    }

    fn segment(&self, first: usize, last: usize) -> LogSegment {
        LogSegment {
            group_id: SHARD.group_id,
            first_index: first as u64,
            entries: self.log[first - 1..last].to_vec(),
        }
    }

    async fn ship(&self, first: usize, last: usize) {
        self.repository
            .put_log(self.segment(first, last), self.writers.last().copied().unwrap_or(0))
            .await
            .unwrap();
    }

    fn current_point(&self, (base_id, manifest_id): &BaseIds) -> Point {
        Point {
            cluster_id: "c".into(),
            time: Some(timestamp(self.clock.wall())),
            feature_level: FEATURE_LEVEL_MIN,
            base_id: base_id.clone(),
            manifest_id: manifest_id.clone(),
            groups: [META, SHARD]
                .map(|extent| position(&self.store, extent.group_id).unwrap())
                .to_vec(),
            writers: self.writers.clone(),
            ..Point::default()
        }
    }

    async fn put_point(&mut self, point: &Point) -> PointRef {
        let name = self.repository.put_point(point).await.unwrap();
        self.expected
            .insert(name.id.clone(), rows_in(&self.store, &extent_keys(&SHARD)));
        name
    }

    /// Commits two entries, ships them, and takes a point five seconds after the last.
    async fn round(&mut self, base: &BaseIds) -> PointRef {
        self.work();
        self.work();
        self.ship(self.log.len() - 1, self.log.len()).await;
        self.advance(5 * SECOND);
        self.put_point(&self.current_point(base)).await
    }

    /// Takes a base whose chunks are from two moments, and its first point.
    async fn backup(&mut self) -> (BaseIds, PointRef) {
        self.work();
        self.ship(self.log.len(), self.log.len()).await;
        let mut upload = self.start_base();
        self.copy_chunk(&mut upload, 1).await;
        self.work();
        self.ship(self.log.len(), self.log.len()).await;
        let base = self.finish_base(upload).await;
        let point = self.round(&base).await;
        (base, point)
    }

    async fn assert_restores(&self, point: &PointRef) {
        assert_eq!(
            restore(&self.repository, point).await.unwrap(),
            self.expected[&point.id],
            "{}",
            point.id
        );
    }

    async fn verify_all(&self) -> Verified {
        let points = self.repository.all_points().await.unwrap();
        self.repository
            .verify(&points, no_progress(), no_progress())
            .await
            .unwrap()
    }

    /// Changes one bit of an object.
    fn corrupt(&self, name: &str) {
        self.blobs.insert(name, flipped(&self.blobs.objects()[name]));
    }

    /// Returns the full names of the objects that contain `part`.
    fn names(&self, part: &str) -> Vec<String> {
        self.blobs
            .objects()
            .into_keys()
            .filter(|name| name.contains(part))
            .collect()
    }
}

fn open(blobs: &ModelBlobs, cluster_id: &str, keys: Option<Keys>) -> Repository {
    let root = Stores::model(blobs.clone()).open(&URI.parse().unwrap()).unwrap();
    Repository::new(&root, cluster_id, keys, Tasks::single_threaded(), Arc::new(Counter))
}

/// Returns all rows of a point.
async fn restore(repository: &Repository, point: &PointRef) -> Result<RowList, Error> {
    let store = empty_store();
    for group in &repository.open_point(point).await?.groups {
        let mut reader = repository.read_group(group, no_progress());
        while let Some(rows) = reader.next().await? {
            match rows {
                Rows::Chunk(batch) => store.write(&[batch]).unwrap(),
                Rows::Replayed(batches) => store.write(&batches).unwrap(),
            }
        }
    }
    Ok(rows_in(&store, &KeyRange::all()))
}

/// Encodes a decision of the initial epoch, as `raft/src/entry.rs` describes.
fn envelope(number: u64, mutations: &Batch) -> Bytes {
    let mut bytes = vec![1, 2, 0, 0, 0, 0, 0, 0];
    for field in [0, 0, number, 0, 0] {
        bytes.put_u64_le(field);
    }
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes), mutations.bytes());
    bytes.put_u32_le(checksum);
    bytes.put_slice(mutations.bytes());
    bytes.into()
}

fn flipped(object: &[u8]) -> Bytes {
    let mut bytes = object.to_vec();
    bytes[object.len() / 2] ^= 1;
    bytes.into()
}

fn empty_store() -> ModelStore {
    ModelStore::new(Arc::new(ModelVfs::new(0)), ModelOptions::default())
}

fn rows_in(store: &ModelStore, range: &KeyRange) -> RowList {
    store
        .page(
            range,
            Direction::Forward,
            Limit {
                rows: usize::MAX,
                bytes: usize::MAX,
            },
        )
        .unwrap()
        .rows
}

fn new_keys() -> Keys {
    Keys::parse(&Keys::generate().unwrap()).unwrap()
}

fn no_progress() -> Progress {
    Arc::new(|_| ())
}
