//! Derives the default addresses of a node from the machine's host name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs};
use std::sync::LazyLock;

use crate::platform::host_name;

/// The addresses of the host name at which other machines could reach this one. They are looked up once, so that a
/// reload of the settings finds the same defaults as the start.
static ADDRESSES: LazyLock<Vec<IpAddr>> = LazyLock::new(|| {
    let system = rustix::system::uname();
    let name = system.nodename().to_string_lossy();
    let Ok(resolved) = (&*name, 0_u16).to_socket_addrs() else {
        return Vec::new();
    };
    resolved.map(|address| address.ip()).filter(is_routable).collect()
});

/// Returns the host by which others can reach this machine, as it is written in `HOST:PORT`.
///
/// That is the host name, unless a certificate cannot have it. It is then the name's address, whose lookup may block.
/// Container engines name a host after twelve random hexadecimal digits, and about one such name in 280 is a number.
pub fn own_host() -> Option<String> {
    if let Some(name) = host_name() {
        return Some(name);
    }
    match ADDRESSES.first()? {
        IpAddr::V4(address) => Some(address.to_string()),
        IpAddr::V6(address) => Some(format!("[{address}]")),
    }
}

/// Returns the wildcard address on which others can reach this machine: `::` if its host name has only IPv6 addresses,
/// and otherwise `0.0.0.0`. The first call may block on a lookup.
pub fn own_wildcard() -> IpAddr {
    wildcard_for(&ADDRESSES)
}

fn wildcard_for(addresses: &[IpAddr]) -> IpAddr {
    if !addresses.is_empty() && addresses.iter().all(IpAddr::is_ipv6) {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

fn is_routable(address: &IpAddr) -> bool {
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    !address.is_loopback() && !address.is_unspecified() && !is_link_local
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wildcard_is_ipv6_only_if_others_could_not_use_ipv4() {
        for (resolved, expected) in [
            ("", "0.0.0.0"),
            ("10.0.0.1", "0.0.0.0"),
            ("fd00::1 10.0.0.1", "0.0.0.0"),
            ("::1 fe80::1", "0.0.0.0"),
            ("fd00::1", "::"),
            ("127.0.1.1 fd00::1", "::"),
        ] {
            let parsed = resolved.split_whitespace().map(|text| text.parse::<IpAddr>().unwrap());
            let addresses: Vec<IpAddr> = parsed.filter(is_routable).collect();
            assert_eq!(wildcard_for(&addresses).to_string(), expected, "{resolved}");
        }
    }
}
