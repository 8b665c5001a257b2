//! Decides which IP addresses an outbound HTTP request may connect to, so that a URL from a user cannot reach a denied
//! network or the cluster's own ports. The transport checks each address after it has resolved the host name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use ipnet::IpNet;

use super::{HttpError, forbidden};

/// The reason with which a request to one of the cluster's own ports is refused.
pub(super) const CLUSTER_PORT: &str = "it is an API, internal or metrics port of this cluster";

/// The addresses that the host of one URL may resolve to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressPolicy {
    pub(super) denied: Vec<IpNet>,
    pub(super) allows_loopback: bool,
    /// The URL's port is an API, internal, metrics or console port of a node. The addresses in `members` and those of
    /// this machine are then denied.
    pub(super) is_cluster_port: bool,
    /// The addresses of the nodes that use the port.
    pub(super) members: Vec<IpAddr>,
}

impl AddressPolicy {
    /// Checks an address, and also the IPv4 address that is embedded in it, if there is one.
    ///
    /// # Errors
    /// [`HttpError::Forbidden`] with the reason. The message omits the address, so that it does not reveal to a user
    /// what a name resolves to.
    pub fn check(&self, address: IpAddr) -> Result<(), HttpError> {
        let embedded = match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => embedded_ipv4(address),
        };
        self.check_exactly(address)?;
        embedded.map_or(Ok(()), |address| self.check_exactly(address.into()))
    }

    fn check_exactly(&self, address: IpAddr) -> Result<(), HttpError> {
        // Connecting to the unspecified address reaches the loopback address.
        let address = match address {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            other => other,
        };
        if self.denied.iter().any(|network| network.contains(&address)) {
            return Err(forbidden("it is in bristlecone.outboundDeniedNetworks"));
        }
        if address.is_loopback() && !self.allows_loopback {
            return Err(forbidden(
                "a name that only matches a wildcard resolves to a loopback address",
            ));
        }
        if self.is_cluster_port && (self.members.contains(&address) || is_local(address)) {
            return Err(forbidden(CLUSTER_PORT));
        }
        Ok(())
    }
}

/// Returns the IPv4 address to which the operating system or a gateway translates `address`.
fn embedded_ipv4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let of = |high: u16, low: u16| Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low));
    match address.segments() {
        // `::` and `::1` look like IPv4-compatible addresses, but are IPv6's own unspecified and loopback addresses.
        [0, 0, 0, 0, 0, 0, 0, 0 | 1] => None,
        // IPv4-mapped and IPv4-compatible addresses, NAT64 (RFC 6052 and 8215), and 6to4.
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low]
        | [0x64, 0xff9b, 0 | 1, _, _, _, high, low]
        | [0x2002, high, low, ..] => Some(of(high, low)),
        _ => None,
    }
}

/// Returns whether `address` belongs to this host. Only then can a socket be bound to it.
fn is_local(address: IpAddr) -> bool {
    address.is_loopback() || UdpSocket::bind((address, 0)).is_ok()
}
