//! Limits the connections of one port, and evicts idle ones at the limit.
//!
//! Each listener calls [`Pool::admit`] for a new connection, and reports the connection's state through its [`Usage`].
//! A *slot* here is a connection's place in the pool, and is unrelated to a shard's slots. A connection is *silent* if
//! its client has sent nothing.
//!
//! # Contract
//! - A full pool evicts a connection that is not [`State::Busy`]. Connections that were never used are evicted first,
//!   so a flood of silent connections displaces only itself.
//! - One exception takes precedence. A connection that serves the calls of one tenant has that tenant as its *owner*
//!   ([`State::BusyFor`]). If an owner holds more than seven eighths of the slots that the busy connections of other
//!   owners leave free, its newest connection is evicted. One owner can therefore use the whole pool, but only while
//!   nobody else needs it.
//! - A new connection is admitted only after the evicted one has released its [`Slot`], so the limit also holds for
//!   file descriptors.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// Pause after an accept failed because the operating system ran out of resources.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum age for eviction, because a new connection's request may still be unread. This also slows down a flood.
const PROTECTED_AGE: Duration = Duration::from_millis(20);
/// A connection that is still unused at this age is evicted before any other.
const STALE_AGE: Duration = Duration::from_secs(1);
/// In a full pool, an owner may hold this many connections for each slot that is not busy. That gives the seven eighths
/// of the contract.
const HELD_PER_SPARE: usize = 7;
/// Minimum interval between a pool's warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// The open connections of one port. Clones share them.
#[derive(Debug, Clone)]
pub struct Pool(Arc<Shared>);

/// A connection's place in a pool, released on drop.
#[derive(Debug)]
pub struct Slot {
    pool: Pool,
    usage: Usage,
}

/// A handle for reporting a connection's state to the pool. It does not hold the slot.
#[derive(Debug, Clone)]
pub struct Usage(Arc<Entry>);

/// The state of a connection, which determines the eviction order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// No complete request has arrived yet.
    Unused,
    /// Like `Unused`, but the client has begun a TLS handshake, so silent connections are evicted before it.
    Handshaking,
    /// Evictable. The connection that has been idle longest is evicted first.
    IdleSince(Instant),
    /// Busy with the calls of this owner. Evicted only if the owner exceeds its share.
    BusyFor(u64),
    /// Never evicted.
    Busy,
}

#[derive(Debug)]
struct Shared {
    /// The label in metrics and logs.
    port: &'static str,
    limit: usize,
    table: Mutex<Table>,
    released: Notify,
    warned: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    /// Ordered by id, so oldest first.
    open: BTreeMap<u64, Arc<Entry>>,
}

#[derive(Debug)]
struct Entry {
    id: u64,
    accepted: Instant,
    state: Mutex<State>,
    evict: Notify,
}

impl Pool {
    /// Creates a pool of at most `limit` connections. `port` labels it in metrics and logs.
    pub fn new(port: &'static str, limit: usize) -> Self {
        Self(Arc::new(Shared {
            port,
            limit,
            table: Mutex::default(),
            released: Notify::new(),
            warned: Mutex::default(),
        }))
    }

    /// Finds a slot for a newly accepted connection, evicting another if necessary. Returns `None` if all are busy, in
    /// which case the caller should close the new connection.
    pub async fn admit(&self) -> Option<Slot> {
        loop {
            let released = self.0.released.notified();
            if let Some(slot) = self.try_admit() {
                return Some(slot);
            }
            if self.may_warn() {
                tracing::warn!(
                    port = self.0.port,
                    limit = self.0.limit,
                    "connection limit reached: evicting idle connections, or refusing new ones if none is idle"
                );
            }
            let Some(victim) = self.victim() else {
                self.count_closed("refused");
                return None;
            };
            if victim.accepted.elapsed() < PROTECTED_AGE {
                drop(timeout_at(victim.accepted + PROTECTED_AGE, released).await);
            } else {
                self.evict(&victim);
                released.await;
            }
        }
    }

    /// Records a failed accept. If the system may have run out of resources, evicts a connection and pauses.
    pub async fn accept_failed(&self, error: &io::Error) {
        metrics::counter!("listener_accept_errors", "port" => self.0.port).increment(1);
        if matches!(
            error.kind(),
            io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
        ) {
            // These errors affect only one connection.
            return;
        }
        if self.may_warn() {
            tracing::warn!(port = self.0.port, %error, "failed to accept a connection; will retry");
        }
        // Most likely the process is out of file descriptors, and storage needs them more than an idle client.
        if let Some(victim) = self
            .victim()
            .filter(|victim| victim.accepted.elapsed() >= PROTECTED_AGE)
        {
            self.evict(&victim);
        }
        sleep(ACCEPT_PAUSE).await;
    }

    fn try_admit(&self) -> Option<Slot> {
        let mut table = self.0.table.lock();
        if table.open.len() >= self.0.limit {
            return None;
        }
        let id = table.next_id;
        table.next_id += 1;
        let state = Mutex::new(State::Unused);
        let entry = Arc::new(Entry {
            id,
            accepted: Instant::now(),
            state,
            evict: Notify::new(),
        });
        table.open.insert(id, Arc::clone(&entry));
        self.publish(&table);
        Some(Slot {
            pool: self.clone(),
            usage: Usage(entry),
        })
    }

    /// Chooses a connection to evict.
    ///
    /// If there are only a few unused connections and all of them are recent, they probably belong to clients that are
    /// about to send their first request. In that case an idle connection is chosen instead. Without this rule, a flood
    /// of connections that each send one request would evict those new clients.
    fn victim(&self) -> Option<Arc<Entry>> {
        let now = Instant::now();
        let table = self.0.table.lock();
        if let Some(excess) = self.over_share(&table) {
            return Some(excess);
        }
        let mut oldest_unused = None;
        let mut unused = 0;
        let mut oldest_handshaking = None;
        let mut handshaking = 0;
        let mut longest_idle: Option<(Instant, &Arc<Entry>)> = None;
        // Unused or handshaking connections are evicted first if they fill over a quarter of the pool, or if the oldest
        // of them is stale.
        let must_yield = |oldest: &Entry, count: usize| count > self.0.limit / 4 || now - oldest.accepted >= STALE_AGE;
        for entry in table.open.values() {
            let state = *entry.state.lock();
            match state {
                State::Unused => {
                    let oldest = *oldest_unused.get_or_insert(entry);
                    unused += 1;
                    if must_yield(oldest, unused) {
                        return Some(Arc::clone(oldest));
                    }
                }
                State::Handshaking => {
                    oldest_handshaking.get_or_insert(entry);
                    handshaking += 1;
                }
                State::IdleSince(since) if longest_idle.is_none_or(|(longest, _)| since < longest) => {
                    longest_idle = Some((since, entry));
                }
                State::IdleSince(_) | State::BusyFor(_) | State::Busy => {}
            }
        }
        let stuck = oldest_handshaking.filter(|oldest| must_yield(oldest, handshaking));
        stuck
            .or(longest_idle.map(|(_, entry)| entry))
            .or(oldest_unused)
            .or(oldest_handshaking)
            .cloned()
    }

    /// Returns the newest connection of the largest owner, if that exceeds its share.
    fn over_share(&self, table: &Table) -> Option<Arc<Entry>> {
        let mut owners = BTreeMap::new();
        let mut busy = 0;
        for entry in table.open.values() {
            let state = *entry.state.lock();
            busy += usize::from(matches!(state, State::Busy | State::BusyFor(_)));
            if let State::BusyFor(owner) = state {
                let (held, _) = owners.get(&owner).copied().unwrap_or((0, entry));
                owners.insert(owner, (held + 1, entry));
            }
        }
        let (held, newest) = owners.into_values().max_by_key(|(held, _)| *held)?;
        (held > 1 && held > HELD_PER_SPARE * self.0.limit.saturating_sub(busy)).then(|| Arc::clone(newest))
    }

    fn evict(&self, victim: &Entry) {
        self.count_closed("evicted");
        victim.evict.notify_one();
    }

    fn count_closed(&self, reason: &'static str) {
        metrics::counter!("listener_connections_closed", "port" => self.0.port, "reason" => reason).increment(1);
    }

    fn publish(&self, table: &Table) {
        metrics::gauge!("listener_connections", "port" => self.0.port).set(table.open.len() as f64);
    }

    fn may_warn(&self) -> bool {
        let mut warned = self.0.warned.lock();
        let is_due = warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL);
        if is_due {
            *warned = Some(Instant::now());
        }
        is_due
    }
}

impl Slot {
    /// Returns the handle for reporting this connection's state.
    pub fn usage(&self) -> &Usage {
        &self.usage
    }

    /// Runs `connection`, which owns the socket, until it ends or is evicted (`None`).
    pub async fn run<T>(&self, connection: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.usage.0.evict.notified() => None,
            outcome = connection => Some(outcome),
        }
    }

    /// Records in the metrics that the server is closing this connection for `reason`.
    pub fn count_closed(&self, reason: &'static str) {
        self.pool.count_closed(reason);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.pool.0.table.lock();
        table.open.remove(&self.usage.0.id);
        self.pool.publish(&table);
        self.pool.0.released.notify_waiters();
    }
}

impl Usage {
    /// Returns the connection's id, which is unique within the pool.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Evicts the connection, which makes [`Slot::run`] return.
    pub fn evict(&self) {
        self.0.evict.notify_one();
    }

    /// Updates the connection's state.
    pub fn set(&self, state: State) {
        *self.0.state.lock() = state;
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;

    use super::*;

    /// Opens a connection that lasts until it is evicted.
    async fn connect(pool: &Pool, state: State) -> JoinHandle<Option<()>> {
        let slot = pool.admit().await.expect("admitted");
        slot.usage().set(state);
        tokio::spawn(async move { slot.run(std::future::pending()).await })
    }

    fn idle() -> State {
        State::IdleSince(Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_flood_evicts_only_itself_and_at_a_bounded_rate() {
        let pool = Pool::new("test", 8);
        let handshaking = connect(&pool, State::Handshaking).await;
        let used = [
            connect(&pool, idle()).await,
            connect(&pool, State::Busy).await,
            handshaking,
        ];
        let start = Instant::now();
        for _ in 0..66 {
            connect(&pool, State::Unused).await;
            assert!(pool.0.table.lock().open.len() <= 8);
        }
        assert!(start.elapsed() >= PROTECTED_AGE * 10);
        assert!(!used.iter().any(JoinHandle::is_finished));
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_idle_connections_leaves_a_new_client_time_for_its_first_request() {
        let pool = Pool::new("test", 8);
        let client = connect(&pool, State::Unused).await;
        let start = Instant::now();
        while !client.is_finished() {
            connect(&pool, idle()).await;
        }
        assert!(start.elapsed() >= STALE_AGE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_handshakes_evicts_only_itself() {
        let pool = Pool::new("test", 8);
        let used = connect(&pool, idle()).await;
        for _ in 0..66 {
            connect(&pool, State::Handshaking).await;
        }
        assert!(!used.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn busy_connections_are_never_evicted() {
        let pool = Pool::new("test", 1);
        let slot = pool.admit().await.expect("empty");
        slot.usage().set(State::Busy);
        assert!(pool.admit().await.is_none());
        drop(slot);
        assert!(pool.admit().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_fills_the_pool_displaces_only_itself() {
        let pool = Pool::new("test", 16);
        let others = [connect(&pool, idle()).await, connect(&pool, State::BusyFor(2)).await];
        for _ in 0..40 {
            connect(&pool, State::BusyFor(1)).await;
        }
        let late = connect(&pool, State::BusyFor(3)).await;
        connect(&pool, State::BusyFor(1)).await;
        assert!(!others.iter().chain([&late]).any(JoinHandle::is_finished));
    }

    #[tokio::test(start_paused = true)]
    async fn running_out_of_descriptors_pauses_and_frees_one() {
        let pool = Pool::new("test", 8);
        let connection = connect(&pool, idle()).await;
        sleep(PROTECTED_AGE).await;
        let start = Instant::now();
        pool.accept_failed(&rustix::io::Errno::MFILE.into()).await;
        assert!(start.elapsed() >= ACCEPT_PAUSE);
        assert!(connection.is_finished());
    }
}
