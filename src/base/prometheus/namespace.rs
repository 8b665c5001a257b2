//! Creates the metric series of each namespace, and limits them so that callers cannot make a scrape grow without
//! bound.
//!
//! # Contract
//! Labels are of two kinds. A *fixed* label has one of a few values that the server defines, such as the name of an
//! RPC. A *chosen* label has a value that a caller made up, such as the name of a task queue.
//!
//! All namespaces share one budget, measured in bytes of a scrape. A namespace may add a series only while it holds
//! less than a fraction of the budget that is still free, so room always remains for other namespaces. Series with
//! chosen labels get a smaller fraction, and can never use the last quarter of the budget.
//!
//! No event is lost. If a new series does not fit, its chosen labels become `__other__`. If that does not fit either,
//! its `namespace` label becomes `__other__` too.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use parking_lot::RwLock;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::registrar::{Group, IDLE_DEFAULT, Labels, Registrar};

/// The value of a label whose real value did not fit.
const OTHER: &str = "__other__";
const UNKNOWN: &str = "_unknown_";

/// A namespace may hold the free budget divided by this.
const FIXED_DIVISOR: usize = 6;
/// Used instead of [`FIXED_DIVISOR`] for a new series with chosen labels.
const CHOSEN_DIVISOR: usize = 8;
/// How long unused series are kept in a namespace that is short of room.
const IDLE_WHEN_FULL: Duration = Duration::from_secs(10 * 60);

/// The series of one namespace. They end when it is dropped.
pub struct Namespace {
    all: &'static Namespaces,
    /// `None` for `_unknown_` and `__other__`, which take no chosen labels and therefore need no limit.
    id: Option<String>,
    name: String,
    groups: RwLock<Groups>,
    /// Whether a series did not fit since idle ones were last released.
    is_full: AtomicBool,
}

/// All namespaces, and their budget.
pub(super) struct Namespaces {
    is_enabled: AtomicBool,
    bytes_max: usize,
    bytes: AtomicUsize,
    by_id: RwLock<BTreeMap<String, Weak<Namespace>>>,
    unknown: OnceLock<Arc<Namespace>>,
    other: OnceLock<Arc<Namespace>>,
}

#[derive(Default)]
struct Groups {
    /// By the hash of their labels, and their type. A collision would only merge two series of one namespace.
    entries: BTreeMap<(u64, TypeId), Entry>,
    bytes: usize,
}

struct Entry {
    handles: Arc<dyn Any + Send + Sync>,
    bytes: usize,
    idle_max: Duration,
    /// Whether the group was looked up since idle ones were last released.
    is_used: AtomicBool,
    idle_since: Option<Instant>,
}

/// Identifies a group of series within a namespace.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    /// The name of a single series. Empty for a [`Group`], which its type identifies.
    name: &'static str,
    fixed: Labels<'a>,
    chosen: Labels<'a>,
    idle_max: Duration,
}

impl Namespace {
    /// Returns a group of series, or `None` if metrics are not enabled. Allocates nothing if the group exists.
    pub fn group<G: Group>(&self, fixed: Labels<'_>, chosen: Labels<'_>) -> Option<Arc<G>> {
        self.get(
            Wanted {
                name: "",
                fixed,
                chosen,
                idle_max: G::IDLE_MAX,
            },
            G::new,
        )
    }

    /// Returns a single counter.
    pub fn counter(&self, name: &'static str, fixed: Labels<'_>, chosen: Labels<'_>) -> Counter {
        let wanted = Wanted {
            name,
            fixed,
            chosen,
            idle_max: IDLE_DEFAULT,
        };
        self.get(wanted, |registrar| registrar.counter(name, &[]))
            .map_or_else(Counter::noop, Arc::unwrap_or_clone)
    }

    /// Returns a single histogram.
    pub fn histogram(&self, name: &'static str, fixed: Labels<'_>, chosen: Labels<'_>) -> Histogram {
        let wanted = Wanted {
            name,
            fixed,
            chosen,
            idle_max: IDLE_DEFAULT,
        };
        self.get(wanted, |registrar| registrar.histogram(name, &[]))
            .map_or_else(Histogram::noop, Arc::unwrap_or_clone)
    }

    /// Returns a single gauge, which ends when the result is dropped.
    pub(super) fn gauge(&self, name: &'static str, fixed: Labels<'_>, chosen: Labels<'_>) -> Option<Arc<Gauge>> {
        self.get(
            Wanted {
                name,
                fixed,
                chosen,
                idle_max: Duration::ZERO,
            },
            |registrar| registrar.gauge(name, &[]),
        )
    }

    fn new(all: &'static Namespaces, id: Option<&str>, name: &str) -> Arc<Self> {
        let id = id.map(str::to_owned);
        let name = name.to_owned();
        Arc::new(Self {
            all,
            id,
            name,
            groups: RwLock::default(),
            is_full: AtomicBool::new(false),
        })
    }

    fn get<G: Any + Send + Sync>(
        &self,
        wanted: Wanted<'_>,
        create: impl Fn(&mut Registrar<'_>) -> G,
    ) -> Option<Arc<G>> {
        if !self.all.is_enabled() {
            return None;
        }
        if self.id.is_some() || wanted.chosen.is_empty() {
            if let Some(group) = self.get_exactly(wanted, true, &create) {
                return Some(group);
            }
            self.is_full.store(true, Relaxed);
            metrics::counter!("metric_label_overflows").increment(1);
        }
        let others: Vec<_> = wanted.chosen.iter().map(|(label, _)| (*label, OTHER)).collect();
        let wanted = Wanted {
            chosen: &others,
            ..wanted
        };
        self.get_exactly(wanted, false, &create)
            .or_else(|| self.all.other().get_exactly(wanted, false, &create))
    }

    /// Returns the group with exactly these labels, or `None` if it is new and does not fit.
    fn get_exactly<G: Any + Send + Sync>(
        &self,
        wanted: Wanted<'_>,
        has_real_values: bool,
        create: &impl Fn(&mut Registrar<'_>) -> G,
    ) -> Option<Arc<G>> {
        let key = (wanted.hash(), TypeId::of::<G>());
        let held = {
            let groups = self.groups.read();
            if let Some(entry) = groups.entries.get(&key) {
                return entry.handles();
            }
            groups.bytes
        };
        let registrar = || Registrar::new(&self.name, [wanted.fixed, wanted.chosen]);
        let is_chosen = has_real_values && !wanted.chosen.is_empty();
        let bytes = if self.id.is_some() {
            registrar().measure(create)
        } else {
            0
        };
        if self.id.is_some() && held + bytes > self.all.share(is_chosen) {
            return None;
        }
        let mut groups = self.groups.write();
        let Groups { entries, bytes: held } = &mut *groups;
        let entry = entries.entry(key).or_insert_with(|| {
            *held += bytes;
            self.all.bytes.fetch_add(bytes, Relaxed);
            let handles = Arc::new(create(&mut registrar()));
            let is_used = AtomicBool::new(true);
            Entry {
                handles,
                bytes,
                idle_max: wanted.idle_max,
                is_used,
                idle_since: None,
            }
        });
        entry.handles()
    }

    fn release_idle(&self, now: Instant) {
        let idle_max = if self.is_full.swap(false, Relaxed) {
            IDLE_WHEN_FULL
        } else {
            Duration::MAX
        };
        let mut groups = self.groups.write();
        let mut released = 0;
        groups.entries.retain(|_, entry| {
            let is_expired = entry
                .idle_for(now)
                .is_some_and(|idle| idle >= entry.idle_max.min(idle_max));
            released += if is_expired { entry.bytes } else { 0 };
            !is_expired
        });
        groups.bytes -= released;
        self.all.bytes.fetch_sub(released, Relaxed);
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.all.bytes.fetch_sub(self.groups.get_mut().bytes, Relaxed);
        let Some(id) = &self.id else { return };
        let mut by_id = self.all.by_id.write();
        // The id may have been registered again, so remove its entry only if that entry is dead.
        if by_id.get(id).is_some_and(|known| known.strong_count() == 0) {
            by_id.remove(id);
        }
    }
}

impl std::fmt::Debug for Namespace {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Namespace")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Namespaces {
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            is_enabled: AtomicBool::new(false),
            bytes_max,
            bytes: AtomicUsize::new(0),
            by_id: RwLock::new(BTreeMap::new()),
            unknown: OnceLock::new(),
            other: OnceLock::new(),
        }
    }

    pub fn enable(&self) {
        self.is_enabled.store(true, Relaxed);
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Relaxed)
    }

    pub fn register(&'static self, id: &str, name: &str) -> Arc<Namespace> {
        let mut by_id = self.by_id.write();
        let known = by_id.get(id).and_then(Weak::upgrade);
        let namespace = match &known {
            Some(known) if known.name == name => Arc::clone(known),
            _ => Namespace::new(self, Some(id), name),
        };
        by_id.insert(id.to_owned(), Arc::downgrade(&namespace));
        // Dropping `known` may drop a namespace, which takes the lock. So release the lock first.
        drop(by_id);
        namespace
    }

    pub fn find(&'static self, id: &str) -> Arc<Namespace> {
        let known = self.by_id.read().get(id).and_then(Weak::upgrade);
        known.unwrap_or_else(|| self.unknown())
    }

    pub fn unknown(&'static self) -> Arc<Namespace> {
        Arc::clone(self.unknown.get_or_init(|| Namespace::new(self, None, UNKNOWN)))
    }

    /// Drops the groups that have been idle for too long, which returns their share of the budget.
    pub fn release_idle(&self, now: Instant) {
        let registered: Vec<_> = self.by_id.read().values().filter_map(Weak::upgrade).collect();
        for namespace in registered.iter().chain(self.unknown.get()).chain(self.other.get()) {
            namespace.release_idle(now);
        }
    }

    fn other(&'static self) -> &'static Namespace {
        self.other.get_or_init(|| Namespace::new(self, None, OTHER))
    }

    /// Returns how many bytes a namespace may hold at the moment.
    fn share(&self, is_chosen: bool) -> usize {
        let (budget, divisor) = if is_chosen {
            (self.bytes_max / 4 * 3, CHOSEN_DIVISOR)
        } else {
            (self.bytes_max, FIXED_DIVISOR)
        };
        budget.saturating_sub(self.bytes.load(Relaxed)) / divisor
    }
}

impl Entry {
    fn handles<G: Any + Send + Sync>(&self) -> Option<Arc<G>> {
        // Reading first keeps the cache line shared between cores.
        if !self.is_used.load(Relaxed) {
            self.is_used.store(true, Relaxed);
        }
        Arc::clone(&self.handles).downcast().ok()
    }

    /// Returns how long the group has been neither looked up nor held, or `None` if it is in use.
    fn idle_for(&mut self, now: Instant) -> Option<Duration> {
        let is_used = std::mem::take(self.is_used.get_mut()) || Arc::strong_count(&self.handles) > 1;
        self.idle_since = (!is_used).then(|| self.idle_since.unwrap_or(now));
        self.idle_since.map(|since| now.duration_since(since))
    }
}

impl Wanted<'_> {
    fn hash(&self) -> u64 {
        let values = self.fixed.iter().chain(self.chosen).map(|(_, value)| *value);
        values
            .chain([self.name])
            .fold(0, |seed, text| xxh3_64_with_seed(text.as_bytes(), seed))
    }
}
