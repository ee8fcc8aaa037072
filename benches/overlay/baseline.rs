//! Provides the upper limit for the throughput: the agent's own code for the network interface,
//! without encryption and routing. The datagrams have the same length as encrypted ones.

use std::io::Read;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use raptor_mesh::{
    Device, Endpoint, MeshSocket, PacketAction, PacketEncryptor, PacketTransport, PayloadType,
    Seal, TunWorker,
};
use raptor_model::Moment;

/// The longest payload that the agent sends in one datagram on a path with an MTU of 1,500 bytes.
pub const PAYLOAD_MAX: usize = 1_452 - PacketEncryptor::HEADROOM - PacketEncryptor::TAILROOM;

/// Sends everything to the one other machine, and accepts everything from there.
#[derive(Clone, Copy)]
struct PlainTransport {
    other: Ipv6Addr,
    endpoint: SocketAddr,
}

impl PacketTransport for PlainTransport {
    type Seal = Self;

    fn sender(&self, _: Moment, _: Ipv6Addr) -> Option<Self> {
        Some(*self)
    }

    fn receive<'a>(&self, _: Moment, _: Endpoint, datagram: &'a mut [u8]) -> PacketAction<'a> {
        let front = PacketEncryptor::HEADROOM;
        let behind = PacketEncryptor::TAILROOM;
        let end = datagram.len().saturating_sub(behind);
        let protocol = datagram.get(front - 1).and_then(|byte| PayloadType::from_byte(*byte));
        match (protocol, datagram.get_mut(front..end)) {
            (Some(protocol), Some(payload)) => {
                PacketAction::Deliver { source: self.other, protocol, payload }
            }
            _ => PacketAction::Drop,
        }
    }

    fn has_events(&self) -> bool {
        false
    }
}

impl Seal for PlainTransport {
    const HEADROOM: usize = PacketEncryptor::HEADROOM;
    const TAILROOM: usize = PacketEncryptor::TAILROOM;

    fn endpoint(&self) -> Endpoint {
        self.endpoint.into()
    }

    fn payload_max(&self) -> usize {
        PAYLOAD_MAX
    }

    fn seal(&self, protocol: PayloadType, datagram: &mut [u8]) -> Option<()> {
        datagram[PacketEncryptor::HEADROOM - 1] = protocol as u8;
        Some(())
    }
}

/// Runs one side until standard input closes. The arguments are `OWN OTHER LISTEN ENDPOINT`.
pub fn run(arguments: &[String]) {
    let [own, other, listen, endpoint] = arguments else { panic!("{arguments:?}") };
    let own: Ipv6Addr = own.parse().unwrap();
    let other: Ipv6Addr = other.parse().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    let mut socket = MeshSocket::bind(Some(listen.parse().unwrap())).unwrap();
    let mut device = Device::create("limit0", own, PAYLOAD_MAX, 44).unwrap();
    device.set_member_routes(&[(other.into(), PAYLOAD_MAX)].into()).unwrap();
    let carrier = PlainTransport { other, endpoint: endpoint.parse().unwrap() };
    let start = Instant::now();
    let clock = Arc::new(move || Moment::at(start.elapsed()));
    let data = socket.hand_over_receiving().unwrap();
    let pump = TunWorker::start(Arc::new(carrier), device.file(), data, own, clock).unwrap();
    println!("ready");
    let _closed = std::io::stdin().read(&mut [0]);
    drop(pump);
}
