//! [`Repository`], one cluster's directory in an object store. This module writes the objects of a backup, and has the
//! basic reads and listings. The other modules of this crate add methods that build on them.
//!
//! A base is stored as *chunks*. A log *segment* is a range of one group's Raft entries.

use std::sync::Arc;

use bristlecone_objects as objects;
use bristlecone_objects::{BlobUri, KeyId, Keys, Object, Store, frame};
use bristlecone_proto::Message;
use bristlecone_proto::backup::{Base, Chunk, LogSegment, Point};
use bristlecone_proto::time;
use bristlecone_runtime::{Entropy, Tasks, UnixNanos};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use super::chunk::group_of;
use super::{Cut, Error, PointRef, PointSelector, Sequence, names, plan};

/// The size at which a writer should end a log segment, before compression.
pub const SEGMENT_BYTES: usize = 8 << 20;
const MILLISECOND: UnixNanos = 1_000_000;

/// The backups of one cluster. Clones are cheap.
#[derive(Debug, Clone)]
pub struct Repository {
    cluster_id: Arc<str>,
    root_uri: BlobUri,
    /// The cluster's directory.
    pub(super) store: Store,
    pub(super) keys: Option<Keys>,
    pub(super) tasks: Tasks,
    pub(super) entropy: Arc<dyn Entropy>,
}

impl Repository {
    /// Opens the directory of `cluster_id` in `root`, without any request. With `keys`, every object that is written
    /// is encrypted, and every object that is read must be encrypted.
    pub fn new(root: &Store, cluster_id: &str, keys: Option<Keys>, tasks: Tasks, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            cluster_id: cluster_id.into(),
            root_uri: root.uri().clone(),
            store: root.child(cluster_id),
            keys,
            tasks,
            entropy,
        }
    }

    /// Returns the ids of the clusters that have a base in `root`, sorted.
    ///
    /// # Errors
    /// [`Error::Store`], or [`Error::NoMatch`] if `root` is itself the directory of a cluster.
    pub async fn clusters(root: &Store) -> Result<Vec<String>, Error> {
        let dirs = root.list_dirs("").await?;
        let mut clusters = Vec::new();
        if [names::BASES, names::POINTS]
            .iter()
            .all(|name| dirs.iter().any(|dir| dir == name))
        {
            let remedy = "leave the cluster id out of the URI, and pass it as --cluster-id";
            return Err(Error::NoMatch(format!(
                "the URI is the directory of one cluster; {remedy}"
            )));
        }
        for name in dirs {
            if root
                .list_dirs(&name)
                .await?
                .iter()
                .any(|dir| dir == names::BASES || dir == names::POINTS)
            {
                clusters.push(name);
            }
        }
        Ok(clusters)
    }

    /// Returns the id of the cluster that was backed up.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the location that has the cluster's directory.
    pub fn root_uri(&self) -> &BlobUri {
        &self.root_uri
    }

    /// Returns the id of the key that encrypts new objects.
    pub fn key_id(&self) -> Option<KeyId> {
        self.keys.as_ref().map(Keys::id)
    }

    /// Returns the id for a base that starts at `now`.
    pub fn new_base_id(&self, now: UnixNanos) -> String {
        names::id(now, self.entropy.next())
    }

    /// Stores a chunk, and returns its description for the manifest.
    ///
    /// # Errors
    /// - [`Error::Store`]: the object may still appear, which is harmless. Retry.
    /// - [`Error::Invalid`]: the argument is malformed or too large.
    pub async fn put_chunk(&self, base_id: &str, cut: Cut) -> Result<Chunk, Error> {
        check_base_id(base_id)?;
        let key = names::chunk(base_id, group_of(&cut.position), self.entropy.next());
        let Cut {
            position, range, rows, ..
        } = cut;
        let count = rows.len() as u64;
        let object = self.put(&key, move || rows.bytes().clone()).await?;
        Ok(Chunk {
            object: key,
            start_key: range.start,
            end_key: range.end,
            index: position.index,
            rows: count,
            stored_bytes: object.len() as u64,
            digest: Bytes::copy_from_slice(frame::stored_checksum(&object)),
        })
    }

    /// Stores the manifest of a base whose chunks are all stored. Returns the `manifest_id` for its points.
    ///
    /// # Errors
    /// As for [`Repository::put_chunk`]. A base is malformed unless its groups cover all slots, each group's chunks
    /// partition its keys, and no chunk is older than its group's `start`.
    pub async fn put_base(&self, base: &Base) -> Result<String, Error> {
        check_base_id(&base.id)?;
        plan::check_base(base).map_err(|reason| Error::Invalid(format!("base {} is invalid: {reason}", base.id)))?;
        let manifest_id = names::suffix(self.entropy.next());
        let content = base.encode_to_vec();
        self.put(&names::manifest(&base.id, &manifest_id), move || content.into())
            .await?;
        Ok(manifest_id)
    }

    /// Stores committed entries, at least one, and returns the size of the object. Segments may overlap.
    /// Unless `writer` is 0, only the points that list it in their `writers` use the segment.
    ///
    /// # Errors
    /// As for [`Repository::put_chunk`].
    pub async fn put_log(&self, segment: LogSegment, writer: u64) -> Result<u64, Error> {
        let first = segment.first_index;
        let count = segment.entries.len() as u64;
        let last = count.checked_sub(1).and_then(|more| first.checked_add(more));
        let last = last.ok_or_else(|| Error::Invalid("a log segment has no entries".into()))?;
        let dir = names::log_dir(segment.group_id);
        let random = self.entropy.next();
        let full_dir = self.name(&dir);
        let keys = self.keys.clone();
        let salt = self.entropy.next();
        let name_in = move |dir: &str, bytes| names::segment(dir, first, last, random, writer, bytes);
        let seal = move || {
            frame::seal_sized(
                |bytes| name_in(&full_dir, bytes),
                &segment.encode_to_vec(),
                keys.as_ref(),
                salt,
            )
        };
        let object = self.tasks.blocking(seal).await?;
        let bytes = object.len();
        self.store.put(&name_in(&dir, bytes), object).await?;
        Ok(bytes as u64)
    }

    /// Stores a point directly after the newest one, for a writer that is not the coordinator.
    ///
    /// # Errors
    /// As for [`Repository::put_point_at`].
    pub async fn put_point(&self, point: &Point) -> Result<PointRef, Error> {
        let sequence = match self.find_point(&PointSelector::Latest).await {
            Ok(newest) => newest.sequence.next(),
            Err(Error::NoMatch(_)) => Sequence::default(),
            Err(error) => return Err(error),
        };
        self.put_point_at(point, sequence).await
    }

    /// Stores a point. Its manifest, and every group's entries from the base's `start` to the point, must be stored
    /// already, and no chunk may be newer than the point. The time is rounded down to milliseconds.
    ///
    /// # Errors
    /// As for [`Repository::put_chunk`].
    pub async fn put_point_at(&self, point: &Point, sequence: Sequence) -> Result<PointRef, Error> {
        check_base_id(&point.base_id)?;
        let invalid = |reason: &str| Error::Invalid(format!("the restore point is invalid: {reason}"));
        plan::check_slots(point.groups.iter()).map_err(|reason| invalid(&reason))?;
        if point.cluster_id != *self.cluster_id || point.manifest_id.is_empty() {
            return Err(invalid("it belongs to another cluster, or has no manifest id"));
        }
        let nanos = time::nanos(point.time.as_ref().ok_or_else(|| invalid("it has no time"))?);
        let nanos = nanos - nanos.rem_euclid(MILLISECOND);
        let name = PointRef::new(point, sequence, nanos, self.entropy.next());
        let content = Point {
            time: Some(time::timestamp(nanos)),
            ..point.clone()
        }
        .encode_to_vec();
        self.put(&name.key(), move || content.into()).await?;
        Ok(name)
    }

    /// Compresses, encrypts if there is a key, and stores the result of `content`, and returns the object.
    pub(super) async fn put(
        &self,
        key: &str,
        content: impl FnOnce() -> Bytes + Send + 'static,
    ) -> Result<Bytes, Error> {
        let name = self.name(key);
        let keys = self.keys.clone();
        let salt = self.entropy.next();
        let object = self
            .tasks
            .blocking(move || frame::seal(&name, &content(), keys.as_ref(), salt))
            .await?;
        self.store.put(key, object.clone()).await?;
        Ok(object)
    }

    /// Reads an object, without verifying it.
    pub(super) async fn get(&self, key: &str) -> Result<Bytes, Error> {
        self.get_prefix(key, frame::OBJECT_BYTES_MAX).await
    }

    /// Verifies an object, and passes its content and checksum to `decode`, on a blocking thread.
    pub(super) async fn decode<T: Send + 'static>(
        &self,
        key: &str,
        object: Bytes,
        decode: impl FnOnce(Bytes, &[u8]) -> Result<T, String> + Send + 'static,
    ) -> Result<T, Error> {
        let name = self.name(key);
        let keys = self.keys.clone();
        let open = move || {
            let content = frame::open(&name, &object, keys.as_ref())?;
            decode(content, frame::stored_checksum(&object)).map_err(|reason| Error::corrupt(&name, reason))
        };
        self.tasks.blocking(open).await
    }

    pub(super) async fn get_message<M: Message + Default + 'static>(&self, key: &str) -> Result<M, Error> {
        let object = self.get(key).await?;
        self.decode(key, object, |content, _| {
            M::decode(content).map_err(|error| error.to_string())
        })
        .await
    }

    /// Reads at most the first `bytes` of an object, without verifying them.
    pub(super) async fn get_prefix(&self, key: &str, bytes: usize) -> Result<Bytes, Error> {
        self.store
            .get_range(key, 0..bytes as u64)
            .await
            .map_err(|error| match error {
                objects::Error::NotFound(_) => Error::Missing(self.name(key)),
                objects::Error::Denied(_) => Error::Refused(error),
                other => other.into(),
            })
    }

    /// Lists the objects below `dir` whose keys are above `after`, in order, one page at a time.
    pub(super) fn objects(&self, dir: &str, after: Option<String>) -> BoxStream<'static, Result<Object, Error>> {
        self.store.list_all(dir, after).err_into().boxed()
    }

    /// Returns the name that an object is bound to and that errors show: its key relative to the store's URI.
    pub(super) fn name(&self, key: &str) -> String {
        format!("{}/{key}", self.cluster_id)
    }
}

fn check_base_id(base_id: &str) -> Result<(), Error> {
    names::time_of(base_id)
        .map(drop)
        .ok_or_else(|| Error::Invalid(format!("{base_id:?} is not the id of a base")))
}
