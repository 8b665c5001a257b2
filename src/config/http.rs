//! Settings for the HTTP port.

/// Settings for the HTTP port.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HttpSettings {
    /// Patterns for the `Host` header, in which `*` matches any characters (`frontend.httpAllowedHosts`). If there are
    /// none, only a loopback port without TLS and authorization restricts the host.
    pub allowed_hosts: Vec<String>,
}
