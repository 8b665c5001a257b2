//! Checks the syntax of `host:port` addresses without resolving them.

use std::net::SocketAddr;

/// Returns the host of `host:port`, including the brackets of an IPv6 address, or `None` for any other form.
pub fn host_of(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let is_name = !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
    (address.parse::<SocketAddr>().is_ok() || (is_name && port.parse::<u16>().is_ok())).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_names_and_both_address_families() {
        for host in ["b-0.b.svc.", "my_host", "10.0.0.1", "[::1]", "[fe80::1%2]"] {
            assert_eq!(host_of(&format!("{host}:7234")), Some(host));
        }
        for address in [
            "a",
            "a:",
            ":1",
            "a:65536",
            "::1:7234",
            "[::1]",
            "[a]:1",
            "http://a:1",
            " a:1",
        ] {
            assert_eq!(host_of(address), None, "{address}");
        }
    }
}
