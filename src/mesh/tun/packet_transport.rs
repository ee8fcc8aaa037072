//! The transport for payloads: the data plane in an agent, or something simpler in benchmarks that measure
//! everything else (`benches/overlay`).

use std::net::Ipv6Addr;

use raptor_model::Moment;

use crate::data_plane::{DataPlane, Fragments, PacketAction, PacketEncryptor, PayloadType};
use crate::output::Endpoint;

/// Encrypts, decrypts and routes payloads. See [`DataPlane`].
pub trait PacketTransport: Send + Sync + 'static {
    type Seal: Seal;

    /// See [`DataPlane::sender`].
    fn sender(&self, now: Moment, destination: Ipv6Addr) -> Option<Self::Seal>;

    /// See [`DataPlane::receive`].
    fn receive<'a>(
        &self,
        now: Moment,
        source: Endpoint,
        datagram: &'a mut [u8],
    ) -> PacketAction<'a>;

    /// See [`DataPlane::has_events`].
    fn has_events(&self) -> bool;
}

/// See [`PacketEncryptor`].
pub trait Seal {
    /// Free bytes before the payload.
    const HEADROOM: usize;
    /// Free bytes behind it.
    const TAILROOM: usize;

    fn endpoint(&self) -> Endpoint;
    /// Longest payload for the path.
    fn payload_max(&self) -> usize;
    /// Encrypts a datagram in place.
    fn seal(&self, protocol: PayloadType, datagram: &mut [u8]) -> Option<()>;
    /// See [`PacketEncryptor::fragment`].
    fn fragment(&self, _datagram: &[u8]) -> Option<Fragments> {
        None
    }
}

impl PacketTransport for DataPlane {
    type Seal = PacketEncryptor;

    fn sender(&self, now: Moment, destination: Ipv6Addr) -> Option<PacketEncryptor> {
        Self::sender(self, now, destination)
    }

    fn receive<'a>(
        &self,
        now: Moment,
        source: Endpoint,
        datagram: &'a mut [u8],
    ) -> PacketAction<'a> {
        Self::receive(self, now, source, datagram)
    }

    fn has_events(&self) -> bool {
        Self::has_events(self)
    }
}

impl Seal for PacketEncryptor {
    const HEADROOM: usize = Self::HEADROOM;
    const TAILROOM: usize = Self::TAILROOM;

    fn endpoint(&self) -> Endpoint {
        Self::endpoint(self)
    }

    fn payload_max(&self) -> usize {
        Self::payload_max(self)
    }

    fn seal(&self, protocol: PayloadType, datagram: &mut [u8]) -> Option<()> {
        Self::seal(self, protocol, datagram)
    }

    fn fragment(&self, datagram: &[u8]) -> Option<Fragments> {
        Self::fragment(self, datagram)
    }
}
