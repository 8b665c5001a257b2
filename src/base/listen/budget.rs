//! Divides the process's limit on open files (`RLIMIT_NOFILE`) among storage and the ports.
//!
//! A node checks the budget at startup, and sizes RocksDB and each port's connection pool from it.

use std::sync::LazyLock;

use anyhow::ensure;

/// Lowest accepted limit. Below it, the shares are too small for a three-node cluster.
pub const LIMIT_MIN: usize = 256;
/// Recommended minimum limit. Below it, storage and the ports get less than they can use in a small production cluster.
pub const LIMIT_ADVISED: usize = 4_096;
/// Descriptors for standard streams, the runtime, listeners, the directory lock, configuration files and name lookups.
const BASE: usize = 24;
/// RocksDB rounds its table cache up to a multiple of the number of the cache's partitions, which it calls shards. So
/// the store's share is rounded down to such a multiple.
const TABLE_CACHE_SHARDS: usize = 64;

/// The shares of the limit, in file descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileBudget {
    /// The process's limit on open files.
    pub limit: usize,
    /// RocksDB's `max_open_files`.
    pub store: usize,
    /// Reserved for log segments, snapshots, compactions and scrubbing.
    pub storage_reserve: usize,
    /// Reserved for connections to other nodes: five to each.
    pub peer_reserve: usize,
    /// Connections accepted on the internal port.
    pub internal: usize,
    /// Connections accepted on the metrics port.
    pub metrics: usize,
    /// Connections for callbacks and Nexus requests.
    pub outbound: usize,
    /// Connections accepted on the API port.
    pub api: usize,
}

impl FileBudget {
    /// Returns the budget of this process. The first call raises the soft limit to the hard limit.
    pub fn current() -> Self {
        static BUDGET: LazyLock<FileBudget> = LazyLock::new(|| FileBudget::of(crate::platform::raise_open_files()));
        *BUDGET
    }

    fn of(limit: usize) -> Self {
        // `check` rejects a smaller limit later. Until then, compute with the minimum, so that the subtraction below
        // cannot underflow.
        let total = limit.max(LIMIT_MIN);
        // A quarter of a small limit, up to 512 files, or an eighth of a large one.
        let store = (total / 4).min(512).max(total / 8).min(16_384) / TABLE_CACHE_SHARDS * TABLE_CACHE_SHARDS;
        let storage_reserve = (total / 6).min(4_096);
        let peer_reserve = (total / 16).min(2_048);
        let internal = (total / 8).min(2_048);
        let metrics = (total / 16).min(64);
        let rest = total - BASE - store - storage_reserve - peer_reserve - internal - metrics;
        let outbound = (rest / 8).clamp(16, 3_072);
        let api = (rest - outbound).min(10_000);
        Self {
            limit,
            store,
            storage_reserve,
            peer_reserve,
            internal,
            metrics,
            outbound,
            api,
        }
    }

    /// Logs a warning if the limit is low.
    ///
    /// # Errors
    /// Fails if the limit is below 256, which is too low for a node to run.
    pub fn check(&self) -> anyhow::Result<()> {
        const HOW: &str = "raise the hard limit (ulimit -n, or LimitNOFILE in systemd)";
        let limit = self.limit;
        ensure!(
            limit >= LIMIT_MIN,
            "the limit on open files is {limit}, but a node needs at least {LIMIT_MIN}: {HOW}"
        );
        if limit < LIMIT_ADVISED {
            tracing::warn!(
                limit,
                api_connections = self.api,
                "the limit on open files is low: {HOW} to at least {LIMIT_ADVISED}"
            );
        }
        Ok(())
    }

    /// Sets the gauges of the budget and of its use. Reads a directory, so it may block.
    pub fn publish(&self) {
        metrics::gauge!("process_max_fds").set(self.limit as f64);
        if let Some(open) = crate::platform::open_files() {
            metrics::gauge!("process_open_fds").set(open as f64);
        }
        for (share, files) in self.shares() {
            metrics::gauge!("file_budget", "share" => share).set(files as f64);
        }
    }

    fn shares(&self) -> [(&'static str, usize); 7] {
        [
            ("store", self.store),
            ("storage_reserve", self.storage_reserve),
            ("peer_reserve", self.peer_reserve),
            ("internal", self.internal),
            ("metrics", self.metrics),
            ("outbound", self.outbound),
            ("api", self.api),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_fit_into_every_limit() {
        for limit in (LIMIT_MIN..40_000).chain([1 << 20, usize::MAX]) {
            let budget = FileBudget::of(limit);
            let shares = budget.shares().map(|(_, files)| files);
            assert!(BASE + shares.iter().sum::<usize>() <= limit, "{budget:?}");
            assert!(shares.iter().all(|files| *files >= 16), "{budget:?}");
        }
    }

    #[test]
    fn the_shares_are_those_in_the_operations_guide() {
        let shares = |limit| FileBudget::of(limit).shares().map(|(_, files)| files);
        assert_eq!(shares(1_024), [256, 170, 64, 128, 64, 39, 279]);
        assert_eq!(shares(4_096), [512, 682, 256, 512, 64, 255, 1_791]);
        assert_eq!(shares(65_536), [8_192, 4_096, 2_048, 2_048, 64, 3_072, 10_000]);
    }

    #[test]
    fn a_limit_below_the_minimum_is_rejected() {
        assert!(FileBudget::of(LIMIT_MIN).check().is_ok());
        assert!(FileBudget::of(LIMIT_MIN - 1).check().is_err());
        assert!(FileBudget::of(0).check().is_err());
    }
}
