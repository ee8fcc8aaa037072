//! The interface between the TUN threads and the data plane. Benchmarks (`benches/overlay`)
//! implement it without encryption, to measure everything else.

use std::net::Ipv6Addr;

use raptor_model::Moment;

use crate::data_plane::{DataPlane, Fragments, PacketAction, PacketEncryptor, PayloadType};
use crate::output::Endpoint;

/// Encrypts, decrypts and routes payloads. See [`DataPlane`].
pub trait PacketTransport: Send + Sync + 'static {
    /// The encryptor that [`Self::sender`] returns.
    type Seal: Seal;

    /// Returns an encryptor for packets to `destination`, or `None` if they cannot be sent yet. See
    /// [`DataPlane::encryptor_for`].
    fn sender(&self, now: Moment, destination: Ipv6Addr) -> Option<Self::Seal>;

    /// Authenticates a datagram, and returns what to do with it. See [`DataPlane::receive`].
    fn receive<'a>(
        &self,
        now: Moment,
        source: Endpoint,
        datagram: &'a mut [u8],
    ) -> PacketAction<'a>;

    /// Returns whether the mesh must be woken to handle events. See [`DataPlane::has_events`].
    fn has_events(&self) -> bool;
}

/// Encrypts payloads for one destination. See [`PacketEncryptor`].
pub trait Seal {
    /// The number of free bytes that a datagram needs before the payload.
    const HEADROOM: usize;
    /// The number of free bytes that a datagram needs after the payload.
    const TAILROOM: usize;

    /// Returns the endpoint of the first hop, to which the datagrams must be sent.
    fn endpoint(&self) -> Endpoint;

    /// Returns the length of the longest payload that needs no fragments, in bytes.
    fn payload_max(&self) -> usize;

    /// Encrypts a datagram in place. Returns `None` if the datagram must not be sent.
    fn seal(&self, protocol: PayloadType, datagram: &mut [u8]) -> Option<()>;

    /// Splits an encrypted datagram into fragments. Returns `None` if it fits the path to the first
    /// hop.
    fn fragment(&self, _datagram: &[u8]) -> Option<Fragments> {
        None
    }
}

impl PacketTransport for DataPlane {
    type Seal = PacketEncryptor;

    fn sender(&self, now: Moment, destination: Ipv6Addr) -> Option<PacketEncryptor> {
        Self::encryptor_for(self, now, destination)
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
