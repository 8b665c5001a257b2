//! Settings for outbound calls: completion callbacks and Nexus requests.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow};
use ipnet::IpNet;
use serde_json::Value;

use super::parse::{milliseconds, number};

/// The networks that are denied by default: link-local and multicast addresses, and the metadata services of Alibaba
/// Cloud, Azure, Oracle Cloud, AWS and Google Cloud that are outside of those.
const DENIED_NETWORKS: [&str; 9] = [
    "169.254.0.0/16",
    "fe80::/10",
    "224.0.0.0/3",
    "ff00::/8",
    "100.100.100.200/32",
    "168.63.129.16/32",
    "192.0.0.192/32",
    "fd00:ec2::/64",
    "fd20:ce::254/128",
];
const BREAKER_TIMEOUT_MS: i64 = 60_000;

/// The limits and timeouts of outbound calls, and the addresses that they may reach. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq)]
pub struct OutboundSettings {
    /// Timeout of one attempt to deliver a callback (`component.callbacks.request.timeout`).
    pub callback_timeout_ms: i64,
    /// Age at which a failing callback is dropped, once its run is gone (`bristlecone.callbackExpiration`).
    pub callback_expiration_ms: i64,
    /// Maximum concurrent calls to one destination (`history.outboundQueue.groupLimiter.concurrency`).
    pub destination_calls_max: usize,
    /// Maximum calls per second to one destination, or 0 for no limit
    /// (`history.outboundQueue.hostScheduler.maxTaskRPS`).
    pub destination_rps: f64,
    /// Maximum concurrent calls of a namespace (`bristlecone.outboundNamespaceConcurrency`).
    pub namespace_calls_max: usize,
    /// The destination's circuit breaker (`history.outboundQueue.circuitBreakerSettings`).
    pub breaker: BreakerSettings,
    /// Networks to which no connection is made (`bristlecone.outboundDeniedNetworks`).
    pub denied_networks: Vec<IpNet>,
    /// CAs to trust in addition to the system's (`bristlecone.outboundCaFile`).
    pub ca_file: Option<PathBuf>,
}

/// The settings of a circuit breaker. Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BreakerSettings {
    /// The number of trial calls after the timeout, all of which must succeed to close the breaker (`MaxRequests`).
    pub trials: u32,
    /// How often a closed breaker forgets the failures so far, or 0 for never (`Interval`).
    pub interval_ms: i64,
    /// How long the breaker stays open (`Timeout`).
    pub timeout_ms: i64,
}

impl OutboundSettings {
    /// Returns the timeout of one attempt to deliver a callback.
    pub fn callback_timeout(&self) -> Duration {
        Duration::from_millis(self.callback_timeout_ms.unsigned_abs())
    }

    /// Returns `callback_expiration_ms` in nanoseconds.
    pub fn callback_expiration_nanos(&self) -> i64 {
        self.callback_expiration_ms.saturating_mul(1_000_000)
    }
}

impl Default for OutboundSettings {
    fn default() -> Self {
        Self {
            callback_timeout_ms: 10_000,
            callback_expiration_ms: 7 * 24 * 3_600_000,
            destination_calls_max: 100,
            destination_rps: 0.0,
            namespace_calls_max: 1_000,
            breaker: BreakerSettings::default(),
            denied_networks: DENIED_NETWORKS
                .iter()
                .filter_map(|network| network.parse().ok())
                .collect(),
            ca_file: None,
        }
    }
}

impl Default for BreakerSettings {
    fn default() -> Self {
        Self {
            trials: 1,
            interval_ms: 0,
            timeout_ms: BREAKER_TIMEOUT_MS,
        }
    }
}

/// Parses a map of circuit breaker settings. As in Temporal, a field that is missing or zero gets its default.
pub(super) fn breaker(settings: &mut BreakerSettings, value: &Value) -> anyhow::Result<()> {
    let mut given = BreakerSettings::default();
    for (name, value) in value.as_object().ok_or_else(|| anyhow!("{value} is not a map"))? {
        let set = match name.to_ascii_lowercase().as_str() {
            "maxrequests" => number(&mut given.trials, value),
            "interval" => milliseconds(&mut given.interval_ms, value),
            "timeout" => milliseconds(&mut given.timeout_ms, value),
            _ => Ok(()),
        };
        set.with_context(|| name.clone())?;
    }
    let timeout_ms = if given.timeout_ms == 0 {
        BREAKER_TIMEOUT_MS
    } else {
        given.timeout_ms
    };
    *settings = BreakerSettings {
        trials: given.trials.max(1),
        timeout_ms,
        ..given
    };
    Ok(())
}

/// Parses a list of networks in CIDR notation, or of single addresses.
pub(super) fn networks(networks: &mut Vec<IpNet>, value: &Value) -> anyhow::Result<()> {
    let network = |entry: &Value| {
        let text = entry.as_str().unwrap_or_default();
        let parsed = text
            .parse::<IpNet>()
            .ok()
            .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        parsed.ok_or_else(|| anyhow!("{entry} is not a network such as \"10.0.0.0/8\""))
    };
    let entries = value.as_array().ok_or_else(|| anyhow!("{value} is not a list"))?;
    *networks = entries.iter().map(network).collect::<anyhow::Result<_>>()?;
    Ok(())
}

/// Parses a path. The empty string means none.
pub(super) fn path(path: &mut Option<PathBuf>, value: &Value) -> anyhow::Result<()> {
    let text = value.as_str().ok_or_else(|| anyhow!("{value} is not a path"))?;
    *path = (!text.is_empty()).then(|| text.into());
    Ok(())
}

/// The inverses of the parsers above.
pub(super) mod display {
    use std::path::PathBuf;

    use ipnet::IpNet;
    use serde_json::json;

    use super::BreakerSettings;
    use crate::display::milliseconds;

    pub fn breaker(settings: &BreakerSettings) -> String {
        let interval = milliseconds(&settings.interval_ms);
        let timeout = milliseconds(&settings.timeout_ms);
        format!(
            r#"{{"MaxRequests": {}, "Interval": "{interval}", "Timeout": "{timeout}"}}"#,
            settings.trials
        )
    }

    /// Writes spaces at which the configuration reference can wrap the list.
    pub fn networks(networks: &[IpNet]) -> String {
        format!(
            "[{}]",
            networks
                .iter()
                .map(|network| format!("\"{network}\""))
                .collect::<Vec<_>>()
                .join(", ")
        )
    }

    pub fn path(path: &Option<PathBuf>) -> String {
        json!(path.clone().unwrap_or_default()).to_string()
    }
}
