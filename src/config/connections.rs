//! Keepalive and shutdown settings for client connections.

/// Lifetimes of connections to the API port, all in milliseconds. Zero means no limit, as in gRPC, unless noted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionSettings {
    /// Age at which a connection is sent GOAWAY, with ±10% jitter (`frontend.keepAliveMaxConnectionAge`).
    pub age_ms: i64,
    /// Time that in-flight calls have to finish after that GOAWAY (`frontend.keepAliveMaxConnectionAgeGrace`).
    pub grace_ms: i64,
    /// Time without calls after which a connection is sent GOAWAY (`frontend.keepAliveMaxConnectionIdle`).
    pub idle_ms: i64,
    /// Inactivity after which a connection is pinged; at least one second (`frontend.keepAliveTime`).
    pub ping_after_ms: i64,
    /// Time that the client has to respond to a ping (`frontend.keepAliveTimeout`).
    pub ping_timeout_ms: i64,
    /// Time that in-flight calls have to finish when the node shuts down. Zero, Temporal's default, means ten seconds
    /// (`frontend.shutdownDrainDuration`).
    pub drain_ms: i64,
}

impl Default for ConnectionSettings {
    /// Returns Temporal's defaults, except for the grace period. Calls may run for two minutes here, so Temporal's
    /// grace period of 70 s would abort some of them.
    fn default() -> Self {
        Self {
            age_ms: 300_000,
            grace_ms: 130_000,
            idle_ms: 120_000,
            ping_after_ms: 60_000,
            ping_timeout_ms: 10_000,
            drain_ms: 0,
        }
    }
}
