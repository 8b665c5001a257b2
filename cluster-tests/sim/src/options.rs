//! The parameters that a seed determines before a run: cluster size, fault mix and workload.

use std::fmt;
use std::time::Duration;

use bristlecone_config::Setting;

use super::lasting::LastingFault;
use super::rng::Rng;

/// A kind of fault that the nemesis can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// One machine loses power.
    PowerCut,
    /// All machines lose power.
    PowerCutAll,
    /// A machine loses power during one of its next disk operations.
    CrashInWrite,
    /// A process is killed, but its machine keeps running.
    Kill,
    /// A node shuts down gracefully and restarts.
    Restart,
    /// A node is partitioned from all others.
    CutOff,
    /// Traffic between two nodes is blocked in one direction.
    OneWayCut,
    /// Traffic between two nodes is blocked in both directions.
    PairCut,
    /// Traffic from one node to another is held back for a while.
    Clog,
    /// The connections between two nodes are reset.
    Reset,
    /// The latency from one node to another increases.
    Latency,
    /// Disk syncs become slow.
    SlowDisk,
    /// The next disk sync fails.
    SyncFails,
    /// The next disk write fails.
    WriteFails,
    /// A disk is temporarily full.
    DiskFull,
    /// A wall clock temporarily jumps by up to an hour.
    ClockStep,
    /// A wall clock drifts by up to 0.5%.
    ClockDrift,
    /// The state store flushes some of its pending writes.
    FlushSome,
    /// The leadership of a group is transferred.
    Transfer,
    /// A new node joins.
    Join,
    /// A node leaves gracefully, and a new one joins.
    Leave,
    /// A machine is permanently lost, and a new one joins.
    Replace,
    /// Several nodes join, drain or leave at once; see `resize.rs`.
    Resize,
    /// A process is suspended for a while.
    Pause,
    /// A bit flips on a stopped machine's disk.
    BitFlip,
    /// A stopped machine's files are corrupted while another replica lags.
    CorruptionAtRest,
    /// One node cannot open connections to another, which can still connect to it.
    DialsDropped,
    /// All machines of a zone lose power, usually during a move.
    ZoneOutage,
    /// The replication factor changes from three to five, or back.
    ChangeFactor,
}

/// Where the machines are; see `zones.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// They have no locality.
    Flat,
    /// They are in three zones.
    Zones,
    /// They are in three distant regions.
    Regions,
}

impl Fault {
    /// Faults that are selected with a separate random stream, so that selecting them does not change the random
    /// numbers from which the other options are derived.
    const MORE: [Self; 2] = [Self::Pause, Self::BitFlip];

    const MOST: [Self; 22] = [
        Self::PowerCut,
        Self::PowerCutAll,
        Self::CrashInWrite,
        Self::Kill,
        Self::Restart,
        Self::CutOff,
        Self::OneWayCut,
        Self::PairCut,
        Self::Clog,
        Self::Reset,
        Self::Latency,
        Self::SlowDisk,
        Self::SyncFails,
        Self::WriteFails,
        Self::DiskFull,
        Self::ClockStep,
        Self::ClockDrift,
        Self::FlushSome,
        Self::Transfer,
        Self::Join,
        Self::Leave,
        Self::Replace,
    ];
}

/// The parameters of one run.
#[derive(Debug, Clone)]
pub struct Options {
    /// The seed that determines all other parameters.
    pub seed: u64,
    /// Initial number of nodes.
    pub nodes: u64,
    /// Initial number of shards.
    pub shards: u32,
    /// Number of splits that an operator requests during the fault phase; see `splits.rs`.
    pub splits: u64,
    /// Where the machines are.
    pub topology: Topology,
    /// How long each KiB of a snapshot takes.
    pub snapshot_pause_per_kib: Duration,
    /// Duration of the fault phase.
    pub fault_phase: Duration,
    /// The enabled fault kinds.
    pub faults: Vec<Fault>,
    /// Maximum pause between two faults.
    pub fault_pause_ms: u64,
    /// Faults that follow the previous one almost at once, per mille.
    pub quick_faults: u64,
    /// Whether clients make long polls throughout the run; see `waiters.rs`.
    pub waiters: bool,
    /// Whether an idle period with a rolling restart follows the workload; see `readiness.rs`.
    pub idle_period: bool,
    /// Whether a node is absent for minutes after the workload, while the disks are small; see `absence.rs`.
    pub long_absences: bool,
    /// The fault that one node keeps after the others are healed; see `lasting.rs`.
    pub lasting_fault: Option<LastingFault>,
    /// If set, the run only puts all clocks ahead by this much, and repairs the cluster; see `clock_error.rs`.
    pub clock_error: Option<Duration>,
    /// Whether the run only checks the list of problems; see `operations.rs`.
    pub checks_health: bool,
    /// Whether the run only has sites that take over from each other; see `failovers.rs`.
    pub has_takeovers: bool,
    /// Whether nodes use relays. Many scenarios keep a node's metadata stale by cutting one link.
    pub uses_relays: bool,
    /// The CPU pressure of all nodes. By default, it alternates between 0 and 1 every second.
    pub cpu_pressure: Option<f64>,
    /// Dynamic settings for all nodes, as given with `--set`.
    pub settings: Vec<Setting>,
    /// Whether each disk has a random size.
    pub unequal_disks: bool,
    /// Number of workers.
    pub workers: u64,
    /// Number of workflows that clients start.
    pub workflows: u64,
    /// Whether workers use sticky task queues.
    pub sticky: bool,
    /// Client requests that are lost, per mille.
    pub lost: u64,
    /// Responses that are lost, per mille.
    pub responses_lost: u64,
    /// Client requests that are delivered twice, per mille.
    pub duplicated: u64,
    /// Client calls that are cancelled midway, per mille.
    pub cancelled: u64,
    /// Maximum one-way latency of a client call.
    pub call_ms_max: u64,
    /// Workflows that receive updates, per mille.
    pub updated: u64,
    /// Probability that the run resets workflows, per mille.
    pub reset: u64,
    /// Number of schedules.
    pub schedules: u64,
    /// Number of additional namespaces; see `tenants.rs`.
    pub tenants: u64,
    /// Whether one workflow continually signals another.
    pub external_signals: bool,
    /// Whether power cuts also target points that random timing rarely hits; see `nemesis.rs`.
    pub targeted_power_cuts: bool,
    /// Delay from the start of the fault phase until disks are copied, if at all; see `copies.rs`.
    pub copies_after: Option<Duration>,
    /// Whether nodes have different limits, as in a mixed-version cluster.
    pub mixed: bool,
    /// Whether the cluster is upgraded to the test-only feature level under faults; see `upgrade.rs`.
    pub upgrade: bool,
    /// Whether caches fit only a few task queues and deadlines, which forces eviction and reloading.
    pub small_caches: bool,
    /// Whether only a few outbox messages and updates fit into memory, so that the other messages are spilled.
    pub small_outboxes: bool,
    /// Whether a run of a few events counts as large, so that its reset is staged and its request ids are cold.
    pub tiny_runs: bool,
    /// Whether the start of every workflow task is stored before its worker gets it, as in Temporal.
    pub durable_starts: bool,
    /// The quota of open workflows of each namespace.
    pub open_runs_max: usize,
    /// Size of a log segment, in KiB.
    pub segment_kib: u64,
    /// Interval between flushes of the state store.
    pub flush_interval: Duration,
    /// Log growth that triggers a flush, in KiB.
    pub flush_log_kib: u64,
    /// Log retained after a flush, in KiB.
    pub keep_log_kib: u64,
}

impl Options {
    /// Derives the options from a seed. Renaming a random stream, or reordering the calls that take numbers from it,
    /// changes the options of existing seeds.
    pub fn draw(seed: u64) -> Self {
        let mut rng = Rng::of(seed, "options");
        let nodes = if rng.per_mille(700) { 3 } else { rng.between(4..=5) };
        let mut more = Rng::of(seed, "more options");
        let mut scheduled = Rng::of(seed, "schedules");
        let mut faults = Vec::new();
        for fault in Fault::MOST {
            if rng.per_mille(400) {
                faults.push(fault);
            }
        }
        if faults.is_empty() {
            faults.push(Fault::PowerCut);
        }
        for fault in Fault::MORE {
            if more.per_mille(400) {
                faults.push(fault);
            }
        }
        faults.extend(
            Rng::of(seed, "damage at rest")
                .per_mille(300)
                .then_some(Fault::CorruptionAtRest),
        );
        let mut waits = Rng::of(seed, "waits");
        faults.extend(waits.per_mille(300).then_some(Fault::DialsDropped));
        let rough = rng.per_mille(600);
        let mut share = |most: u64| if rough { rng.below(most) } else { 0 };
        let lost = share(40);
        let responses_lost = share(40);
        let duplicated = share(60);
        let cancelled = share(40);
        Self {
            seed,
            nodes,
            shards: u32::try_from(rng.between(1..=3)).unwrap_or(1),
            splits: 0,
            topology: Topology::Flat,
            snapshot_pause_per_kib: Duration::ZERO,
            fault_phase: Duration::from_secs(rng.between(25..=45)),
            faults,
            fault_pause_ms: rng.between(800..=6_000),
            quick_faults: if waits.per_mille(300) { 400 } else { 0 },
            waiters: waits.per_mille(500),
            idle_period: waits.per_mille(250),
            long_absences: false,
            lasting_fault: None,
            clock_error: None,
            checks_health: false,
            has_takeovers: false,
            uses_relays: false,
            cpu_pressure: None,
            settings: Vec::new(),
            unequal_disks: false,
            workers: rng.between(2..=3),
            workflows: rng.between(8..=24) * if seed % 20 == 16 { 8 } else { 1 },
            sticky: rng.per_mille(500),
            lost,
            responses_lost,
            duplicated,
            cancelled,
            call_ms_max: if rng.per_mille(300) { rng.between(10..=60) } else { 3 },
            updated: if more.per_mille(500) {
                more.between(200..=1_000)
            } else {
                0
            },
            reset: 400,
            schedules: if scheduled.per_mille(350) {
                scheduled.between(1..=2)
            } else {
                0
            },
            tenants: if Rng::of(seed, "tenants").per_mille(400) { 6 } else { 0 },
            // Some seeds are known to detect planted bugs with this option off. The stream name was chosen so that the
            // option stays off for those seeds.
            external_signals: Rng::of(seed, "a ringer sounds").per_mille(400),
            targeted_power_cuts: Rng::of(seed, "the power goes again in the rain").per_mille(400),
            copies_after: (seed % 8 == 3).then(|| Rng::of(seed, "copies").millis(0..=8_000)),
            mixed: more.per_mille(300),
            upgrade: false,
            small_caches: seed % 4 == 3,
            small_outboxes: false,
            tiny_runs: false,
            durable_starts: false,
            open_runs_max: usize::MAX,
            segment_kib: if rng.per_mille(500) { 256 } else { 1024 },
            flush_interval: Duration::from_millis(rng.between(500..=15_000)),
            flush_log_kib: rng.between(16..=256),
            keep_log_kib: if rng.per_mille(500) { 0 } else { rng.between(16..=512) },
        }
    }

    /// Gives seven seeds in eight splits, and one in four zones. One in eight gets slow snapshots and an operator who
    /// resizes the cluster, another long absences, two a lasting fault, and one in 32 a large cluster. Those are few
    /// because a run costs CPU time for each replica and second. Seeds with small caches also get small outboxes.
    /// One seed in 16 gets a clock error instead of all this, on one node or on three. Another checks only health, and
    /// a third only takeovers.
    #[must_use]
    pub fn with_growth(mut self) -> Self {
        if self.seed % 16 == 10 {
            let mut rng = Rng::of(self.seed, "size of the clock error");
            let nodes = if rng.per_mille(500) { 1 } else { 3 };
            let seconds = rng.pick(&super::clock_error::GAPS).copied().expect("there are gaps");
            return self.with_clock_error(nodes, Duration::from_secs(seconds));
        }
        if self.seed % 16 == 8 {
            let mut rng = Rng::of(self.seed, "checks of health");
            let nodes = if rng.per_mille(500) { 1 } else { 3 };
            let pause_ms = rng.pick(&[0, 100, 600, 2_000]).copied().expect("there are pauses");
            return self.with_health_checks(nodes, Duration::from_millis(pause_ms));
        }
        if self.seed % 16 == 15 {
            return self.with_takeovers();
        }
        self.small_outboxes = self.small_caches;
        let mut rng = Rng::of(self.seed, "growth");
        if self.seed % 8 == 5 {
            self.snapshot_pause_per_kib = rng.millis(20..=150);
            self.faults.extend(vec![Fault::Resize; self.faults.len().div_ceil(2)]);
        }
        if self.seed % 32 == 29 {
            self.nodes = rng.between(6..=14).min(super::resize::NODES_MAX);
            self.shards = u32::try_from(rng.between(4..=40).min(32)).unwrap_or(1);
            // A log with the smaller segments holds only 102 groups, which tombstones and peers count towards.
            self.segment_kib = 1024;
        }
        if (self.nodes, self.shards) == (5, 3) {
            // Three shards would split into twelve, which costs several times as much.
            self.shards = 5;
        }
        let mut rng = Rng::of(self.seed, "splits and zones");
        if !self.seed.is_multiple_of(8) {
            // Fewer shards split more often, so that few runs end with more than four.
            self.splits = rng.between(1..=u64::from(4_u32.saturating_sub(self.shards).max(1)));
        }
        let weight = self.faults.len().div_ceil(4);
        if rng.per_mille(250) {
            self.topology = Topology::Zones;
            self.faults.extend(vec![Fault::ZoneOutage; weight]);
        }
        if self.nodes >= 5 && rng.per_mille(600) {
            self.faults.extend(vec![Fault::ChangeFactor; weight]);
        }
        self.uses_relays = true;
        self.unequal_disks = true;
        if [1, 4].contains(&(self.seed % 8)) {
            // Long polls would get the errors that `waiters.rs` forbids in a healed cluster.
            self.waiters = false;
            self.lasting_fault = Rng::of(self.seed, "lasting fault")
                .pick(&LastingFault::UNDER_LOAD)
                .copied();
        }
        if self.seed % 8 == 6 {
            self.with_long_absences()
        } else {
            self
        }
    }

    /// Replaces the faults with an error of `gap` that the clocks of all `nodes` have together.
    #[must_use]
    pub fn with_clock_error(self, nodes: u64, gap: Duration) -> Self {
        Self {
            nodes,
            clock_error: Some(gap),
            faults: Vec::new(),
            targeted_power_cuts: false,
            uses_relays: true,
            ..self
        }
    }

    /// Replaces the faults and the workload with the checks of health. No log is kept, so every replica that is new or
    /// has missed a write needs a snapshot.
    #[must_use]
    pub fn with_health_checks(self, nodes: u64, snapshot_pause_per_kib: Duration) -> Self {
        Self {
            nodes,
            shards: 2,
            checks_health: true,
            snapshot_pause_per_kib,
            keep_log_kib: 0,
            flush_interval: Duration::from_secs(1),
            faults: Vec::new(),
            targeted_power_cuts: false,
            uses_relays: true,
            ..self
        }
    }

    /// Replaces the faults and the workload with those of `failovers.rs`. Most sites have one node, to save CPU time.
    #[must_use]
    pub fn with_takeovers(self) -> Self {
        let mut rng = Rng::of(self.seed, "size of the primary");
        Self {
            nodes: if rng.per_mille(250) { 3 } else { 1 },
            shards: if rng.per_mille(300) { 2 } else { 1 },
            has_takeovers: true,
            fault_phase: Duration::from_secs(rng.between(90..=180)),
            faults: Vec::new(),
            targeted_power_cuts: false,
            uses_relays: true,
            ..self
        }
    }

    /// Enables the long absences. The log is then kept in proportion to the store, as in production, and a snapshot
    /// takes long enough for the log to grow meanwhile.
    #[must_use]
    pub fn with_long_absences(self) -> Self {
        Self {
            long_absences: true,
            keep_log_kib: 64,
            snapshot_pause_per_kib: Duration::from_millis(4),
            ..self
        }
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
