//! Settings for the Nexus tasks that workers receive.

/// Settings for the Nexus tasks that workers receive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NexusTaskSettings {
    /// How long before its caller's deadline a task times out, in milliseconds, so that the caller learns why
    /// (`component.nexusoperations.limit.dispatch.task.timeout.min`).
    pub deadline_margin_ms: i64,
    /// Lower-case names of the headers that workers do not receive. `*` matches any substring
    /// (`frontend.nexusRequestHeadersBlacklist`).
    pub denied_headers: Vec<String>,
}

impl Default for NexusTaskSettings {
    fn default() -> Self {
        let denied = [
            "accept-encoding",
            "x-forwarded-for",
            "xdc-redirection",
            "xdc-redirection-api",
            "temporal-nexus-failure-support",
        ];
        Self {
            deadline_margin_ms: 1_000,
            denied_headers: denied.map(str::to_owned).into(),
        }
    }
}
