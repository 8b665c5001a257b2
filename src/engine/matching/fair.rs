//! The fair scheduler, which orders the tasks of one queue: strictly by priority, and within a priority by weighted
//! fair sharing among fairness keys.
//!
//! A broker has one scheduler for each deployment version of a queue (`broker/pool.rs`).
//!
//! # Contract
//! This is stride scheduling. Each key of a priority has a *pass*, which grows by 1/weight with each dispatched task.
//! The key with the smallest pass goes next, and its oldest task is dispatched. A new or idle key starts at the
//! priority's current pass, so it gains no credit for its idle time, and does not wait for the other keys' backlogs.
//! With a single key, the order is FIFO.
//!
//! The scheduler can choose only among the tasks that it holds. Shards therefore offer the oldest tasks of every key
//! (see `shard/backlog.rs`).

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

/// The scheduler remembers the pass of at most this many keys that have no tasks.
const IDLE_KEYS_MAX: usize = 1_000;
/// Smaller weights are raised to this.
pub const WEIGHT_MIN: f64 = 0.001;

/// The result of asking the scheduler for a task.
#[derive(Debug, PartialEq, Eq)]
pub enum Next<K, V> {
    /// The next task, with its sort key.
    Task(K, V),
    /// All tasks are rate limited, and the first becomes available after this delay.
    Throttled(Duration),
    /// There are no tasks, or none with an admitted key.
    Empty,
}

/// Tasks of type `V`, ordered by priority, then by fairness key, then by their sort key `K`.
#[derive(Debug)]
pub struct FairScheduler<K, V> {
    /// By priority: the smallest number goes first.
    levels: BTreeMap<u32, Level<K, V>>,
    len: usize,
}

#[derive(Debug)]
struct Level<K, V> {
    /// By fairness key.
    keys: BTreeMap<String, Tasks<K, V>>,
    /// The pass of the key that was dispatched last.
    clock: f64,
    len: usize,
}

#[derive(Debug)]
struct Tasks<K, V> {
    /// Boxed, because a B-tree node allocates eleven entries and most keys have only one task.
    tasks: BTreeMap<K, Box<V>>,
    pass: f64,
}

impl<K, V> Default for FairScheduler<K, V> {
    fn default() -> Self {
        Self {
            levels: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<K: Ord + Clone, V> FairScheduler<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts a task, replacing any with the same sort key. Returns whether the task is new.
    pub fn insert(&mut self, priority: u32, fairness_key: &str, order: K, task: V) -> bool {
        let level = self.levels.entry(priority).or_insert_with(|| Level {
            keys: BTreeMap::new(),
            clock: 0.0,
            len: 0,
        });
        let clock = level.clock;
        if !level.keys.contains_key(fairness_key) {
            level.keys.insert(
                fairness_key.to_owned(),
                Tasks {
                    tasks: BTreeMap::new(),
                    pass: clock,
                },
            );
        }
        let Some(key) = level.keys.get_mut(fairness_key) else {
            return false;
        };
        if key.tasks.is_empty() {
            key.pass = key.pass.max(clock);
        }
        let is_new = key.tasks.insert(order, Box::new(task)).is_none();
        level.len += usize::from(is_new);
        self.len += usize::from(is_new);
        is_new
    }

    /// Removes and returns the next task. Only the fairness keys that `admits` accepts are considered. Given such a key
    /// and its oldest task, `weight` returns the key's weight, and `delay` returns how long the key must wait if it is
    /// rate limited.
    pub fn next(
        &mut self,
        admits: impl Fn(&str) -> bool,
        weight: impl Fn(&str, &V) -> f64,
        mut delay: impl FnMut(&str, &V) -> Option<Duration>,
    ) -> Next<K, V> {
        let mut wait: Option<Duration> = None;
        for level in self.levels.values_mut() {
            // The first key is usually not rate limited, which avoids sorting what may be thousands of keys.
            let first = min_admitted(level.candidates(), by_pass, |(name, ..)| admits(name));
            let Some((name, _, (_, task))) = first else { continue };
            let mut chosen = delay(name, task).is_none().then(|| name.clone());
            if chosen.is_none() {
                let mut candidates: Vec<_> = level.candidates().filter(|(name, ..)| admits(name)).collect();
                candidates.sort_by(by_pass);
                for (name, _, (_, task)) in candidates {
                    match delay(name, task) {
                        None => {
                            chosen = Some(name.clone());
                            break;
                        }
                        Some(pause) => wait = Some(wait.map_or(pause, |known| known.min(pause))),
                    }
                }
            }
            if let Some((order, task)) = chosen.and_then(|name| level.take(&name, &weight)) {
                self.len -= 1;
                self.levels.retain(|_, level| level.len > 0);
                return Next::Task(order, task);
            }
        }
        wait.map_or(Next::Empty, Next::Throttled)
    }

    /// Removes a task, if it is held.
    pub fn remove(&mut self, priority: u32, fairness_key: &str, order: &K) {
        let Some(level) = self.levels.get_mut(&priority) else {
            return;
        };
        if level
            .keys
            .get_mut(fairness_key)
            .and_then(|key| key.tasks.remove(order))
            .is_some()
        {
            level.len -= 1;
            self.len -= 1;
        }
        if level.len == 0 {
            self.levels.remove(&priority);
        }
    }

    /// Removes the tasks of one key that `selects` accepts.
    pub fn remove_of_key(&mut self, priority: u32, fairness_key: &str, selects: impl Fn(&V) -> bool) {
        let Some(level) = self.levels.get_mut(&priority) else {
            return;
        };
        let Some(key) = level.keys.get_mut(fairness_key) else {
            return;
        };
        let before = key.tasks.len();
        key.tasks.retain(|_, task| !selects(task));
        level.len -= before - key.tasks.len();
        self.len -= before - key.tasks.len();
        if key.tasks.is_empty() && key.pass <= level.clock {
            level.keys.remove(fairness_key);
        }
        if level.len == 0 {
            self.levels.remove(&priority);
        }
    }

    /// Drops one task of the lowest priority: the newest task of the key with the most tasks.
    pub fn pop_last(&mut self) {
        let Some(mut level) = self.levels.last_entry() else {
            return;
        };
        let most = level.get_mut().keys.values_mut().max_by_key(|key| key.tasks.len());
        if most.and_then(|key| key.tasks.pop_last()).is_some() {
            level.get_mut().len -= 1;
            self.len -= 1;
        }
        if level.get().len == 0 {
            level.remove();
        }
    }

    /// Keeps at most `len` tasks, starting with the most urgent priority. Within a priority, each key keeps an equal
    /// number of its oldest tasks. Returns whether any tasks were dropped.
    pub fn truncate(&mut self, len: usize) -> bool {
        if self.len <= len {
            return false;
        }
        let mut left = len;
        for level in self.levels.values_mut() {
            level.keys.retain(|_, key| !key.tasks.is_empty());
            let each = left.div_ceil(level.keys.len().max(1));
            let mut keys: Vec<_> = level.keys.values_mut().collect();
            keys.sort_by(|a, b| a.pass.total_cmp(&b.pass));
            level.len = 0;
            for key in keys {
                key.tasks = std::mem::take(&mut key.tasks)
                    .into_iter()
                    .take(each.min(left))
                    .collect();
                level.len += key.tasks.len();
                left -= key.tasks.len();
            }
            level.keys.retain(|_, key| !key.tasks.is_empty());
        }
        self.levels.retain(|_, level| level.len > 0);
        self.len = len - left;
        true
    }

    /// Returns the number of priorities plus the number of their fairness keys.
    pub fn branches(&self) -> usize {
        self.levels.values().map(|level| 1 + level.keys.len()).sum()
    }

    /// Returns all tasks, in no particular order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.levels
            .values()
            .flat_map(|level| level.keys.values())
            .flat_map(|key| key.tasks.values())
            .map(Box::as_ref)
    }

    /// Removes and returns all tasks.
    pub fn take(&mut self) -> Vec<V> {
        let levels = std::mem::take(self).levels;
        let keys = levels.into_values().flat_map(|level| level.keys.into_values());
        keys.flat_map(|key| key.tasks.into_values()).map(|task| *task).collect()
    }

    /// Drops the tasks that `keeps` rejects.
    pub fn retain(&mut self, mut keeps: impl FnMut(&V) -> bool) {
        for level in self.levels.values_mut() {
            level
                .keys
                .values_mut()
                .for_each(|key| key.tasks.retain(|_, task| keeps(task)));
            level.len = level.keys.values().map(|key| key.tasks.len()).sum();
        }
        self.levels.retain(|_, level| level.len > 0);
        self.len = self.levels.values().map(|level| level.len).sum();
    }

    /// Returns each fairness key of each priority with the sort key of its oldest task, in no particular order.
    pub fn heads(&self) -> impl Iterator<Item = (&str, &K)> {
        let keys = self.levels.values().flat_map(|level| &level.keys);
        keys.filter_map(|(name, key)| Some((name.as_str(), key.tasks.keys().next()?)))
    }

    /// Returns each fairness key of each priority with its tasks.
    pub fn by_key(&self) -> impl Iterator<Item = (&str, impl Iterator<Item = &V>)> {
        let keys = self.levels.values().flat_map(|level| &level.keys);
        keys.map(|(name, key)| (name.as_str(), key.tasks.values().map(Box::as_ref)))
    }

    /// Returns each fairness key of each priority with its number of tasks, unless that is 0.
    pub fn keys(&self) -> impl Iterator<Item = (&str, usize)> {
        let keys = self.levels.values().flat_map(|level| &level.keys);
        keys.map(|(name, key)| (name.as_str(), key.tasks.len()))
            .filter(|(_, tasks)| *tasks > 0)
    }
}

/// Returns the least item that `admits` accepts. `admits` costs more than a comparison, so it is called only for an
/// item that is the least so far.
pub fn min_admitted<T>(
    items: impl Iterator<Item = T>,
    compare: impl Fn(&T, &T) -> Ordering,
    admits: impl Fn(&T) -> bool,
) -> Option<T> {
    items.fold(None, |least, item| {
        let is_less = least.as_ref().is_none_or(|least| compare(&item, least).is_lt());
        if is_less && admits(&item) { Some(item) } else { least }
    })
}

/// A key with its pass and its oldest task.
type Candidate<'a, K, V> = (&'a String, f64, (&'a K, &'a V));

fn by_pass<K: Ord, V>(a: &Candidate<'_, K, V>, b: &Candidate<'_, K, V>) -> Ordering {
    a.1.total_cmp(&b.1).then_with(|| a.2.0.cmp(b.2.0))
}

impl<K: Ord + Clone, V> Level<K, V> {
    /// Returns the keys that have tasks.
    fn candidates(&self) -> impl Iterator<Item = Candidate<'_, K, V>> {
        self.keys.iter().filter_map(|(name, key)| {
            key.tasks
                .first_key_value()
                .map(|(order, task)| (name, key.pass, (order, &**task)))
        })
    }

    fn take(&mut self, name: &str, weight: &impl Fn(&str, &V) -> f64) -> Option<(K, V)> {
        let key = self.keys.get_mut(name)?;
        let (order, task) = key.tasks.pop_first()?;
        self.len -= 1;
        self.clock = self.clock.max(key.pass);
        // A key that a limit has throttled gains no credit for that time.
        key.pass = self.clock + 1.0 / weight(name, &task).max(WEIGHT_MIN);
        let clock = self.clock;
        // Forget empty keys that are not ahead of the clock, because very many keys can appear over time.
        let remembers = self.keys.len() <= self.len + IDLE_KEYS_MAX;
        self.keys
            .retain(|_, key| !key.tasks.is_empty() || (remembers && key.pass > clock));
        Some((order, *task))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(fair: &mut FairScheduler<u32, f64>, count: usize) -> Vec<u32> {
        let mut order = Vec::new();
        while order.len() < count {
            match fair.next(|_| true, |_, weight| *weight, |_, _| None) {
                Next::Task(task, _) => order.push(task),
                _ => break,
            }
        }
        order
    }

    #[test]
    fn orders_by_priority_then_age_within_one_key() {
        let mut fair = FairScheduler::default();
        for (priority, task) in [(3, 30), (3, 10), (5, 1), (1, 99), (3, 20)] {
            assert!(fair.insert(priority, "", task, 1.0));
        }
        assert!(!fair.insert(3, "", 20, 1.0), "a duplicate is not new");
        assert_eq!(fair.len(), 5);
        assert_eq!(served(&mut fair, 9), [99, 10, 20, 30, 1]);
        assert!(fair.is_empty());
    }

    #[test]
    fn shares_dispatches_by_weight() {
        let mut fair = FairScheduler::default();
        for n in 0..90 {
            fair.insert(3, "heavy", n, 2.0);
            fair.insert(3, "light", 1_000 + n, 1.0);
        }
        let first = served(&mut fair, 60);
        let heavy = first.iter().filter(|task| **task < 1_000).count();
        assert!(
            (39..=41).contains(&heavy),
            "the key with twice the weight gets two thirds: {heavy}"
        );
    }

    #[test]
    fn a_new_key_gets_an_equal_share_immediately() {
        let mut fair = FairScheduler::default();
        (0..100).for_each(|n| assert!(fair.insert(3, "old", n, 1.0)));
        served(&mut fair, 50);
        (0..100).for_each(|n| assert!(fair.insert(3, "new", 1_000 + n, 1.0)));
        let next = served(&mut fair, 20);
        let new = next.iter().filter(|task| **task >= 1_000).count();
        assert!((9..=11).contains(&new), "{next:?}");
    }

    #[test]
    fn a_throttled_key_does_not_block_other_keys() {
        let mut fair = FairScheduler::default();
        fair.insert(1, "slow", 1, 1.0);
        fair.insert(3, "fast", 2, 1.0);
        let pause = Duration::from_millis(5);
        let delay = |key: &str, _: &f64| (key == "slow").then_some(pause);
        assert_eq!(fair.next(|_| true, |_, _| 1.0, delay), Next::Task(2, 1.0));
        assert_eq!(fair.next(|_| true, |_, _| 1.0, delay), Next::Throttled(pause));
        fair.pop_last();
        assert_eq!(fair.next(|_| true, |_, _| 1.0, delay), Next::Empty);
    }
}
