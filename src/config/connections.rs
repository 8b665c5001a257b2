//! The settings of client connections.

/// Lifetimes of connections to the API port, all in milliseconds. Zero means no limit, as in gRPC, unless noted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionSettings {
    /// Age at which a connection gets GOAWAY, give or take 10 % (`frontend.keepAliveMaxConnectionAge`).
    pub age_ms: i64,
    /// Time that its calls have after that (`frontend.keepAliveMaxConnectionAgeGrace`).
    pub grace_ms: i64,
    /// Time without a call after which a connection gets GOAWAY (`frontend.keepAliveMaxConnectionIdle`).
    pub idle_ms: i64,
    /// Silence after which a connection is pinged; at least a second (`frontend.keepAliveTime`).
    pub ping_after_ms: i64,
    /// Time that the client has to respond to a ping (`frontend.keepAliveTimeout`).
    pub ping_timeout_ms: i64,
    /// Time that calls have after the GOAWAY of a stopping node. Zero, which is Temporal's default, means ten seconds
    /// (`frontend.shutdownDrainDuration`).
    pub drain_ms: i64,
}

impl Default for ConnectionSettings {
    /// Temporal's defaults, except for the grace: its 70 s would cut calls that may run for two minutes here.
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
