//! Checks that each packet is sent once and in order, whether one thread or two move the packets.

use std::net::{SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::*;
use crate::data_plane::PacketAction;
use crate::socket::MeshSocket;
use crate::tun::offload::VirtioHeader;
use crate::tun::packet::{UDP, build_ip_packet};
use crate::tun::packet_transport::Seal;

const OWN: Ipv6Addr = Ipv6Addr::new(0xfc01, 0, 0, 0, 0, 0, 0, 1);
const OTHER: Ipv6Addr = Ipv6Addr::new(0xfc02, 0, 0, 0, 0, 0, 0, 2);

/// A timeout so long that it only stops a test that hangs.
const LIMIT: Duration = Duration::from_secs(30);
/// A pause that is long enough for the second thread to hand sending back to the first.
const QUIET: Duration = Duration::from_millis(20);
/// The maximum number of packets in transit, which is small enough for every queue.
const WINDOW: u32 = 48;

/// A transport without encryption, which records whether the second thread sent the last packet.
struct PlainTransport {
    endpoint: SocketAddr,
    is_second: Arc<AtomicBool>,
}

struct PlainSeal(SocketAddr);

impl PacketTransport for PlainTransport {
    type Seal = PlainSeal;

    fn sender(&self, _: Moment, _: Ipv6Addr) -> Option<PlainSeal> {
        let is_second = thread::current().name() == Some("mesh-2");
        self.is_second.store(is_second, Ordering::Release);
        Some(PlainSeal(self.endpoint))
    }

    fn receive<'a>(&self, _: Moment, _: Endpoint, datagram: &'a mut [u8]) -> PacketAction<'a> {
        PacketAction::Deliver { source: OTHER, protocol: PayloadType::Ip, payload: datagram }
    }

    fn has_events(&self) -> bool {
        false
    }
}

impl Seal for PlainSeal {
    const HEADROOM: usize = 0;
    const TAILROOM: usize = 0;

    fn endpoint(&self) -> Endpoint {
        self.0.into()
    }

    fn payload_max(&self) -> usize {
        1_400
    }

    fn seal(&self, _: PayloadType, _: &mut [u8]) -> Option<()> {
        Some(())
    }
}

/// Returns an IPv6 packet without an upper protocol (59, RFC 8200, section 4.7) that contains a
/// number.
fn packet(number: u32, from: Ipv6Addr, to: Ipv6Addr) -> Vec<u8> {
    let head = [0x60, 0, 0, 0, 0, 4, 59, 64];
    [&head[..], &from.octets(), &to.octets(), &number.to_be_bytes()].concat()
}

/// A worker between local processes on the device side and a peer on the network side, with the
/// packet counts of both directions.
struct World {
    processes: OwnedFd,
    network: UdpSocket,
    socket: SocketAddr,
    is_second: Arc<AtomicBool>,
    sent: u32,
    outbound_count: u32,
    inbound_count: u32,
    worker: TunWorker,
}

impl World {
    fn new() -> Self {
        // The capacity of these sockets depends only on bytes, unlike that of datagram sockets.
        let kind = SocketType::SEQPACKET;
        let (device, processes) =
            rustix::net::socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None).unwrap();
        rustix::io::ioctl_fionbio(&device, true).unwrap();
        let network = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut own = MeshSocket::bind(Some("127.0.0.1:0".parse().unwrap())).unwrap();
        let socket = own.local_address().unwrap();
        let is_second = Arc::<AtomicBool>::default();
        let endpoint = network.local_addr().unwrap();
        let transport = PlainTransport { endpoint, is_second: Arc::clone(&is_second) };
        let device = DeviceFile::of(device);
        let data = own.hand_over_receiving().unwrap();
        let clock = Arc::new(|| Moment::START);
        let worker = TunWorker::start(Arc::new(transport), device, data, OWN, clock).unwrap();
        let sent = 0;
        let outbound_count = 0;
        let inbound_count = 0;
        Self { processes, network, socket, is_second, sent, outbound_count, inbound_count, worker }
    }

    fn is_second(&self) -> bool {
        self.is_second.load(Ordering::Acquire)
    }

    /// Sends one packet in each direction. If many are in transit, receives them first.
    fn send(&mut self) {
        let out = [&VirtioHeader::WHOLE.bytes()[..], &packet(self.sent, OWN, OTHER)].concat();
        assert_eq!(rustix::io::write(&self.processes, &out).unwrap(), out.len());
        self.network.send_to(&packet(self.sent, OTHER, OWN), self.socket).unwrap();
        self.sent += 1;
        self.take(WINDOW);
    }

    /// Receives until at most `left` packets are in transit, and checks their order.
    fn take(&mut self, left: u32) {
        self.network.set_read_timeout(Some(LIMIT)).unwrap();
        let mut buffer = [0; 2_048];
        while self.sent - self.outbound_count > left {
            let length = self.network.recv(&mut buffer).unwrap();
            assert_eq!(
                buffer[..length],
                packet(self.outbound_count, OWN, OTHER),
                "packet {}",
                self.outbound_count
            );
            self.outbound_count += 1;
        }
        while self.sent - self.inbound_count > left {
            let length = rustix::io::read(&self.processes, &mut buffer).unwrap();
            let packet = packet(self.inbound_count, OTHER, OWN);
            assert_eq!(buffer[VirtioHeader::WHOLE.bytes().len()..length], packet);
            self.inbound_count += 1;
        }
    }

    /// Checks that nothing arrives twice, and pauses.
    fn rest(&mut self) {
        self.take(0);
        self.network.set_read_timeout(Some(QUIET)).unwrap();
        self.network.recv(&mut [0; 2_048]).unwrap_err();
    }
}

#[tokio::test]
async fn packets_keep_their_order_when_sending_moves_between_threads() {
    let mut world = World::new();
    for round in 0..6 {
        let until = Instant::now() + LIMIT;
        while !world.is_second() {
            assert!(Instant::now() < until, "round {round}: the second thread takes nothing over");
            world.send();
        }
        for _ in 0..300 {
            world.send();
        }
        let until = Instant::now() + LIMIT;
        while world.is_second() {
            assert!(Instant::now() < until, "round {round}: the second thread gives nothing back");
            world.rest();
            world.send();
            world.take(0);
        }
    }
}

#[tokio::test]
async fn ipv4_packets_pass_only_with_the_addresses_of_their_members() {
    let world = World::new();
    let at = |last: u8| Ipv4Addr::new(198, 19, 0, last);
    let third = Ipv6Addr::new(0xfc03, 0, 0, 0, 0, 0, 0, 3);
    world
        .worker
        .set_ipv4_members(Ipv4Members([(at(1), OWN), (at(2), OTHER), (at(3), third)].into()));
    let packet =
        |from, to| build_ip_packet(at(from).into(), at(to).into(), UDP, &[0; 8], 6).unwrap();
    let header = VirtioHeader::WHOLE.bytes();
    let mut buffer = [0; 100];
    // Only the last packet of each direction is valid, so it must be the first to arrive.
    for (from, to) in [(3, 1), (9, 1), (1, 1), (2, 3), (2, 9), (2, 1)] {
        world.network.send_to(&packet(from, to), world.socket).unwrap();
    }
    let length = rustix::io::read(&world.processes, &mut buffer).unwrap();
    assert_eq!(buffer[header.len()..length], packet(2, 1));
    for (from, to) in [(3, 2), (9, 2), (1, 9), (1, 2)] {
        rustix::io::write(&world.processes, &[&header[..], &packet(from, to)].concat()).unwrap();
    }
    world.network.set_read_timeout(Some(LIMIT)).unwrap();
    let length = world.network.recv(&mut buffer).unwrap();
    assert_eq!(buffer[..length], packet(1, 2));
}

#[test]
fn worker_that_polls_in_vain_polls_rarely_until_a_packet_arrives() {
    let mut spin = SpinPolicy::default();
    let vain = (0..1_000).filter(|_| {
        let spins = spin.should_spin();
        if spins {
            spin.record_outcome(false);
        }
        spins
    });
    let count = u32::try_from(vain.count()).unwrap();
    assert!((MISSES_MAX..=MISSES_MAX + 1_000 / SPIN_RARELY).contains(&count), "{count}");
    spin.record_outcome(true);
    assert!((0..MISSES_MAX).all(|_| {
        let spins = spin.should_spin();
        spin.record_outcome(false);
        spins
    }));
    assert!(!spin.should_spin());
}
