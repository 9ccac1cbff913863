//! The origin of a connection: a network address, or a process on this machine.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Where a connection comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerAddress {
    Network(SocketAddr),
    /// A Unix socket. No other process can eavesdrop, and the kernel identifies the peer.
    Local(Arc<PeerCredentials>),
}

/// The key by which per-origin limits count connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OriginKey {
    V4(Ipv4Addr),
    /// The /64 network, because its owner can use any address in it.
    V6([u8; 8]),
    /// The user that the process runs as.
    Local(u32),
}

/// The credentials of a Unix socket's peer process at the time it connected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerCredentials {
    pub pid: u32,
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups.
    pub groups: Vec<u32>,
}

impl PeerAddress {
    /// The network address. For a local process it is the loopback address with port 0.
    pub fn address(&self) -> SocketAddr {
        match self {
            PeerAddress::Network(address) => *address,
            PeerAddress::Local(_) => (Ipv4Addr::LOCALHOST, 0).into(),
        }
    }

    /// The key under which per-origin limits count this connection.
    pub fn origin_key(&self) -> OriginKey {
        match self {
            PeerAddress::Network(address) => match address.ip().to_canonical() {
                IpAddr::V4(ip) => OriginKey::V4(ip),
                IpAddr::V6(ip) => {
                    let [a, b, c, d, e, f, g, h, ..] = ip.octets();
                    OriginKey::V6([a, b, c, d, e, f, g, h])
                }
            },
            PeerAddress::Local(peer) => OriginKey::Local(peer.uid),
        }
    }

    /// The address without its port. For a local process, a description that cannot be mistaken for
    /// an address.
    pub fn host(&self) -> String {
        match self {
            PeerAddress::Network(address) => address.ip().to_canonical().to_string(),
            PeerAddress::Local(_) => self.to_string(),
        }
    }

    /// The credentials of the peer process, if the peer is local.
    pub fn credentials(&self) -> Option<&PeerCredentials> {
        match self {
            PeerAddress::Network(_) => None,
            PeerAddress::Local(peer) => Some(peer),
        }
    }
}

impl PeerCredentials {
    pub fn is_in_group(&self, group: u32) -> bool {
        self.gid == group || self.groups.contains(&group)
    }
}

impl From<SocketAddr> for PeerAddress {
    fn from(address: SocketAddr) -> PeerAddress {
        PeerAddress::Network(address)
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerAddress::Network(address) => {
                let ip = address.ip().to_canonical();
                write!(f, "{}", SocketAddr::new(ip, address.port()))
            }
            PeerAddress::Local(peer) => write!(f, "unix:pid={},uid={}", peer.pid, peer.uid),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_not_shown_as_an_address() {
        let process = PeerAddress::Local(Arc::new(PeerCredentials {
            pid: 42,
            uid: 7,
            ..PeerCredentials::default()
        }));
        assert_eq!(process.host(), "unix:pid=42,uid=7");
        let mapped: SocketAddr = "[::ffff:10.0.0.1]:5".parse().expect("an address");
        let network = PeerAddress::from(mapped);
        assert_eq!(
            (network.host().as_str(), network.to_string().as_str()),
            ("10.0.0.1", "10.0.0.1:5")
        );
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_counted_together() {
        let source =
            |text: &str| PeerAddress::from(text.parse::<SocketAddr>().unwrap()).origin_key();
        assert_eq!(source("10.0.0.1:5"), source("[::ffff:10.0.0.1]:6"));
        assert_ne!(source("10.0.0.1:5"), source("10.0.0.2:5"));
        assert_eq!(
            source("[2001:db8:0:1::1]:5"),
            source("[2001:db8:0:1:ff::2]:5")
        );
        assert_ne!(source("[2001:db8:0:1::1]:5"), source("[2001:db8:0:2::1]:5"));
    }
}
