//! The two addresses of a link.

use std::net::{IpAddr, SocketAddr};

/// Where datagrams to a neighbour go, and the local address they leave from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    pub remote: SocketAddr,
    /// The local address that the neighbour sends to. Routers and firewalls on the path may drop datagrams
    /// from any other. With None the system chooses.
    pub local: Option<IpAddr>,
    /// Whether the system can take several datagrams in one piece (generic segmentation offload).
    pub offload: bool,
}

impl Endpoint {
    /// An endpoint with both addresses as plain IPv4 if they are IPv4.
    pub fn new(remote: SocketAddr, local: Option<IpAddr>) -> Self {
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        Self { remote, local: local.map(|local| local.to_canonical()), offload: true }
    }

    pub fn is_at(&self, other: &Self) -> bool {
        (self.remote, self.local) == (other.remote, other.local)
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(remote: SocketAddr) -> Self {
        Self::new(remote, None)
    }
}
