//! Builds and parses the names of the objects in a cluster's backups. Names are relative to the cluster's directory.
//!
//! A base is stored as *chunks*. A log *segment* is a range of one group's Raft entries, and its *writer* is the id of
//! the coordinator that had it stored.
//!
//! # Contract
//! ```text
//! bases/<base id>/<group>-<random>.chunk
//! bases/<base id>/<manifest id>.manifest
//! leases/<point id>_<random>.lease
//! log/<group>/<last index>-<first index>-<random>-<writer>-<size>.log
//! points/<term>-<first counter>/<counter>_<point id>_<base id>_<state>[-gap]_<kind>.point
//! ```
//! Numbers have 20 digits, so points sort by their [`Sequence`], whatever the clocks showed. Ids start with a UTC time.
//! A segment's name starts with its last index, so that a listing can start at the first segment that reaches past a
//! position. A segment's name may also end after the random part. Release 0.1 reads such names, so they stay valid.

use bristlecone_objects::Object;
use bristlecone_objects::frame::FRAMING_BYTES;
use bristlecone_proto::Message;
use bristlecone_proto::backup::Point;
use bristlecone_runtime::UnixNanos;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

pub(super) const BASES: &str = "bases";
pub(super) const LEASES: &str = "leases";
pub(super) const LOG: &str = "log";
pub(super) const POINTS: &str = "points";
pub(super) const MANIFEST_SUFFIX: &str = ".manifest";

const GAP_MARK: &str = "-gap";
const ID_TIME: &str = "%Y%m%d-%H%M%S%.3f";
/// One request lists a whole directory of points.
const POINTS_PER_DIR: u64 = 500;

/// The place of a point among the points of its cluster. A later point has a higher one, even if the clock went back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sequence {
    /// Higher for each later coordinator. See `coordinator/log.rs`.
    pub term: u64,
    /// Rises with each point of a term. Numbers may be skipped.
    pub counter: u64,
}

/// The parsed name of a point. The name has all of these fields, so listing points needs no encryption key, and reads
/// no object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PointRef {
    /// Orders the points.
    pub sequence: Sequence,
    /// Such as `20260314-092653.589-1a2b3c`: the time in UTC, and a random suffix. After a clock was set back, a later
    /// point has a lower id.
    pub id: String,
    /// The point has every write that was acknowledged before this time.
    pub time: UnixNanos,
    /// The base that the point builds on.
    pub base_id: String,
    /// The point ends a manual or scheduled backup.
    pub ends_run: bool,
    /// The point was recovered from surviving disks.
    pub is_inconsistent: bool,
    /// The stored log does not connect the point with the one before it.
    pub follows_gap: bool,
    /// A hash of the groups' positions. If two points have the same hash, nothing was written between them.
    pub(super) state: u32,
}

/// A listed log segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SegmentRef {
    pub key: String,
    pub first: u64,
    pub last: u64,
    pub bytes: u64,
    /// The coordinator that had it stored, or 0 if that is unknown.
    pub writer: u64,
    /// The object does not have the size with which it was written.
    pub has_wrong_size: bool,
}

/// Formats a time as RFC 3339 in UTC, with milliseconds.
pub fn format_time(time: UnixNanos) -> String {
    format!("{:.3}", timestamp(time))
}

impl Sequence {
    /// Returns the next place in the same term.
    pub(super) fn next(self) -> Self {
        Self {
            counter: self.counter.saturating_add(1),
            ..self
        }
    }

    /// Returns the directory of the point at this place.
    pub(super) fn dir(self) -> String {
        let first = self.counter - self.counter % POINTS_PER_DIR;
        format!("{POINTS}/{:020}-{first:020}", self.term)
    }

    /// Returns the start of the key of the point at this place.
    pub(super) fn prefix(self) -> String {
        format!("{}/{:020}", self.dir(), self.counter)
    }
}

impl PointRef {
    pub(super) fn new(point: &Point, sequence: Sequence, time: UnixNanos, random: u128) -> Self {
        let positions: Vec<u8> = point.groups.iter().flat_map(Message::encode_to_vec).collect();
        Self {
            state: crc32c::crc32c(&positions),
            sequence,
            id: id(time, random),
            time,
            base_id: point.base_id.clone(),
            ends_run: point.ends_run || point.is_inconsistent,
            is_inconsistent: point.is_inconsistent,
            follows_gap: point.follows_gap,
        }
    }

    /// Returns `None` if `key` is not the name of a point.
    pub fn parse(key: &str) -> Option<Self> {
        let (dir, file) = key.strip_suffix(".point")?.rsplit_once('/')?;
        let (term, _) = dir.rsplit('/').next()?.split_once('-')?;
        let (counter, rest) = file.split_once('_')?;
        let (id, rest) = rest.split_once('_')?;
        let (base_id, rest) = rest.split_once('_')?;
        let (state, kind) = rest.split_once('_')?;
        let follows_gap = state.ends_with(GAP_MARK);
        let state = u32::from_str_radix(state.trim_end_matches(GAP_MARK), 16).ok()?;
        let ends_run = kind != "continuous";
        let is_inconsistent = kind == "recovered";
        let point = Self {
            sequence: Sequence {
                term: term.parse().ok()?,
                counter: counter.parse().ok()?,
            },
            id: id.into(),
            time: time_of(id)?,
            base_id: base_id.into(),
            ends_run,
            is_inconsistent,
            follows_gap,
            state,
        };
        (point.key() == key).then_some(point)
    }

    /// Returns whether writes between `earlier` and this point have no restore point of their own. Points that are more
    /// than `distance_max` apart count as interrupted.
    pub(super) fn is_interrupted_since(&self, earlier: &Self, distance_max: UnixNanos) -> bool {
        self.state != earlier.state && (self.follows_gap || self.time - earlier.time > distance_max)
    }

    /// Returns `run`, `continuous` or `recovered`.
    pub fn kind(&self) -> &'static str {
        match (self.is_inconsistent, self.ends_run) {
            (true, _) => "recovered",
            (false, true) => "run",
            (false, false) => "continuous",
        }
    }

    /// Returns the object's key, relative to the cluster's directory. Keys sort by their [`Sequence`].
    pub fn key(&self) -> String {
        format!(
            "{}_{}_{}_{:08x}{}_{}.point",
            self.sequence.prefix(),
            self.id,
            self.base_id,
            self.state,
            if self.follows_gap { GAP_MARK } else { "" },
            self.kind()
        )
    }
}

impl SegmentRef {
    /// Returns `None` if `object` is not a log segment.
    pub(super) fn parse(object: &Object) -> Option<Self> {
        let mut parts = object.key.rsplit('/').next()?.strip_suffix(".log")?.split('-');
        let last = parts.next()?.parse().ok()?;
        let first = parts.next()?.parse().ok()?;
        let writer = parts
            .nth(1)
            .map_or(Ok(0), |writer| u64::from_str_radix(writer, 16))
            .ok()?;
        let bytes = object.bytes;
        let has_wrong_size = parts
            .next()
            .map_or(bytes <= FRAMING_BYTES as u64, |size| size.parse() != Ok(bytes));
        (first <= last).then(|| Self {
            key: object.key.clone(),
            first,
            last,
            bytes,
            writer,
            has_wrong_size,
        })
    }
}

/// Returns the id of a base or point.
pub(super) fn id(time: UnixNanos, random: u128) -> String {
    format!("{}-{:06x}", timestamp(time).strftime(ID_TIME), random & 0xFF_FFFF)
}

/// Returns the time in the id of a base or point, or `None` if `id` is not such an id.
pub(super) fn time_of(id: &str) -> Option<UnixNanos> {
    let (time, random) = id.rsplit_once('-')?;
    let time = Offset::UTC.to_timestamp(DateTime::strptime(ID_TIME, time).ok()?).ok()?;
    let time = time.as_nanosecond().try_into().ok()?;
    (self::id(time, u128::from_str_radix(random, 16).ok()?) == id).then_some(time)
}

pub(super) fn base_dir(base_id: &str) -> String {
    format!("{BASES}/{base_id}")
}

pub(super) fn chunk(base_id: &str, group: u64, random: u128) -> String {
    format!("{}/{group}-{}.chunk", base_dir(base_id), suffix(random))
}

pub(super) fn manifest(base_id: &str, manifest_id: &str) -> String {
    format!("{}/{manifest_id}{MANIFEST_SUFFIX}", base_dir(base_id))
}

/// Returns whether `key`, which is in the directory of a base, has a name that a backup writes there.
pub(super) fn is_in_base(key: &str) -> bool {
    [".chunk", MANIFEST_SUFFIX].iter().any(|suffix| key.ends_with(suffix))
}

pub(super) fn log_dir(group: u64) -> String {
    format!("{LOG}/{group}")
}

pub(super) fn segment(log_dir: &str, first: u64, last: u64, random: u128, writer: u64, bytes: usize) -> String {
    format!(
        "{}-{first:020}-{}-{writer:x}-{bytes}.log",
        segments_from(log_dir, last),
        suffix(random)
    )
}

/// Returns a key that sorts directly before all segments that end at or after `index`.
pub(super) fn segments_from(log_dir: &str, index: u64) -> String {
    format!("{log_dir}/{index:020}")
}

pub(super) fn lease(point_id: &str, random: u128) -> String {
    format!("{LEASES}/{point_id}_{}.lease", suffix(random))
}

/// Returns the time of the point that a lease protects, or `None` if `key` is not the name of a lease.
pub(super) fn leased_time(key: &str) -> Option<UnixNanos> {
    time_of(key.rsplit('/').next()?.strip_suffix(".lease")?.split_once('_')?.0)
}

/// Formats 64 random bits, which make a name unique.
pub(super) fn suffix(random: u128) -> String {
    format!("{:016x}", random as u64)
}

fn timestamp(time: UnixNanos) -> Timestamp {
    // Every `i64` is in range.
    Timestamp::from_nanosecond(time.into()).unwrap_or_default()
}
