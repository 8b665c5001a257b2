//! Settings for the HTTP port.

/// Settings for the HTTP port.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HttpSettings {
    /// Patterns for the `Host` header, in which `*` matches any characters (`frontend.httpAllowedHosts`). If there are
    /// none, any host is accepted, except on a loopback port that has neither TLS nor authorization.
    pub allowed_hosts: Vec<String>,
}
