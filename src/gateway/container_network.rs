//! Serves the addresses of services inside a Docker network, on every port.
//!
//! The gateway has its own network namespace on the network's bridge. Only containers of that
//! network can reach it, and the host's firewall does not block them. The kernel removes everything
//! together with the namespace.
//!
//! A port must look closed to the caller if it is closed in the task, because scripts wait for a
//! database by polling its port. The kernel therefore diverts each SYN to the gateway first. The
//! gateway connects to a task, and only then opens the port and re-injects the SYN. Otherwise it
//! responds with a reset. The first UDP datagram for a port opens that port in the same way.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_model::gateway::{ContainerNetwork, SAME_PORT_AS_CLIENT};
use raptor_netlink::nflog;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client_address::Client;
use crate::connections::{ConnectionGuard, Connections, Transport};
use crate::diverted_packet::DivertedPacket;
use crate::helper::{PrivilegedStep, in_namespace};
use crate::listener::accept;
use crate::network_rules::{ContainerBridge, divert_new_flows};
use crate::route::Routes;
use crate::stream::Stream;
use crate::tcp::{self, with_buffer};
use crate::udp::{self, UdpListener};

/// The directory in which `ip netns` keeps named namespaces.
const NAMESPACES: &str = "/run/netns";

const DEVICES: &str = "/sys/class/net";

const INNER_DEVICE: &str = "eth0";

/// The maximum number of open ports in one network. Beyond that, the oldest port is closed, and
/// reopened when it is needed.
const PORTS_MAX: usize = 1024;

/// How long a container may take to complete a TCP handshake. It has usually given up by then.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// `IPPROTO_RAW`, the protocol of a socket that sends whole IP packets.
const IPPROTO_RAW: i32 = 255;

/// A TCP or UDP port of a service's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServicePort {
    pub(crate) address: SocketAddr,
    pub(crate) is_udp: bool,
}

/// The gateway's listener in one Docker network. Dropping it closes the ports, but keeps the
/// namespace and the open connections.
#[derive(Debug)]
pub(crate) struct NetworkListener {
    shared: Arc<Shared>,
    _receiving: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    network: ContainerNetwork,
    /// The raw socket that re-injects diverted packets and sends resets.
    sender: Socket,
    connections: Arc<Connections>,
    routes: Mutex<BTreeMap<ServicePort, Arc<Routes>>>,
    ports: Mutex<VecDeque<OpenPort>>,
    /// A lock that is held while a port is being opened.
    opening: tokio::sync::Mutex<()>,
    /// The clients whose SYN is being held or has been re-injected, each with the channel that
    /// receives the accepted connection.
    handshakes: Mutex<HashMap<Client, oneshot::Sender<TcpStream>>>,
}

#[derive(Debug)]
struct OpenPort {
    key: ServicePort,
    routes: Arc<Routes>,
    _serving: JoinSet<()>,
}

impl NetworkListener {
    pub(crate) async fn open(
        network: ContainerNetwork,
        connections: &Arc<Connections>,
    ) -> io::Result<Self> {
        let mut joined = PrivilegedStep::JoinNetwork(network.clone()).run().await?;
        let sender = Socket::from(joined.take_socket()?);
        let receiver = joined.take_socket()?.into();
        sender.set_nonblocking(true)?;
        let shared = Arc::new(Shared {
            network,
            sender,
            connections: Arc::clone(connections),
            routes: Mutex::default(),
            ports: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            handshakes: Mutex::default(),
        });
        let mut receiving = JoinSet::new();
        receiving.spawn(Arc::clone(&shared).receive(UdpSocket::from_std(receiver)?));
        Ok(Self { shared, _receiving: receiving })
    }

    /// Replaces the routes, and closes the ports whose routes have changed. An entry for
    /// [`SAME_PORT_AS_CLIENT`] covers all ports of its address that have no entry of their own.
    pub(crate) fn set_routes(&self, routes: BTreeMap<ServicePort, Arc<Routes>>) {
        *lock(&self.shared.routes) = routes;
        lock(&self.shared.ports).retain(|port| {
            self.shared.find(port.key).is_some_and(|routes| Arc::ptr_eq(&routes, &port.routes))
        });
    }
}

impl Drop for NetworkListener {
    fn drop(&mut self) {
        self.set_routes(BTreeMap::new());
    }
}

impl Shared {
    fn find(&self, port: ServicePort) -> Option<Arc<Routes>> {
        let routes = lock(&self.routes);
        let every_port = ServicePort {
            address: SocketAddr::new(port.address.ip(), SAME_PORT_AS_CLIENT),
            ..port
        };
        routes.get(&port).or_else(|| routes.get(&every_port)).cloned()
    }

    /// Handles the diverted packets. `receiver` is a netlink socket, which can be read like a UDP
    /// socket.
    async fn receive(self: Arc<Self>, receiver: UdpSocket) {
        while receiver.readable().await.is_ok() {
            // Yield regularly, so that a flood of packets does not starve other tasks.
            tokio::task::coop::consume_budget().await;
            let packet = with_buffer(|buffer| {
                let length = receiver.try_recv(buffer).ok()?;
                DivertedPacket::parse(nflog::packet_in(&buffer[..length])?)
            });
            let Some(packet) = packet else { continue };

            let client = Client::container(packet.source.into(), packet.destination.into());
            if packet.is_udp {
                let port = ServicePort { address: client.destination, is_udp: true };
                if self.open_port(port).await.is_ok() {
                    self.send(&packet.rebuild_original(), *packet.destination.ip());
                }
            } else if !lock(&self.handshakes).contains_key(&client) {
                let (sender, accepted) = oneshot::channel();
                lock(&self.handshakes).insert(client, sender);
                let guard = self.connections.admit(Transport::Tcp, client.source.ip());
                let shared = Arc::clone(&self);
                spawn(async move {
                    guard.until_evicted(shared.serve(packet, client, accepted, &guard)).await;
                    // Remove the entry, unless it already belongs to the next connection from the
                    // same port.
                    let mut handshakes = lock(&shared.handshakes);
                    if handshakes.get(&client).is_some_and(oneshot::Sender::is_closed) {
                        handshakes.remove(&client);
                    }
                });
            }
        }
    }

    /// Connects to a task for a diverted SYN, then lets the client's handshake finish and relays
    /// the connection. Sends a reset if no task accepts.
    async fn serve(
        self: &Arc<Self>,
        syn: DivertedPacket,
        client: Client,
        accepted: oneshot::Receiver<TcpStream>,
        guard: &ConnectionGuard,
    ) {
        let key = ServicePort { address: client.destination, is_udp: false };
        let connected = match self.find(key) {
            Some(routes) => tcp::connect_backend_for_client(&routes, &client).await,
            None => None,
        };
        let Some((backend_guard, backend)) = connected else {
            return self.send(&syn.build_tcp_reset(), *syn.source.ip());
        };

        if let Err(error) = self.open_port(key).await {
            // The client will retransmit its SYN.
            return tracing::debug!(%error, "cannot open a port of a service");
        }
        self.send(&syn.rebuild_original(), *syn.destination.ip());
        if let Ok(Ok(stream)) = timeout(HANDSHAKE_TIMEOUT, accepted).await {
            tcp::set_nodelay_and_keepalive(&stream);
            tcp::relay(Stream::Tcp(stream).into(), backend.into(), &backend_guard, guard).await;
        }
    }

    /// Injects a raw IP packet. If the socket's buffer is full, the packet is lost, as on a
    /// congested network.
    fn send(&self, packet: &[u8], to: Ipv4Addr) {
        let _ = self.sender.send_to(packet, &SocketAddr::new(IpAddr::V4(to), 0).into());
    }

    async fn open_port(self: &Arc<Self>, key: ServicePort) -> io::Result<()> {
        let _opening = self.opening.lock().await;
        if lock(&self.ports).iter().any(|port| port.key == key) {
            return Ok(());
        }

        let ServicePort { address, is_udp } = key;
        self.find(key).ok_or(io::ErrorKind::NotFound)?;
        let bind = PrivilegedStep::BindInNetwork { network: self.network.clone(), address, is_udp };
        let socket = bind.run().await?.take_socket()?;
        // The table may have changed meanwhile.
        let routes = self.find(key).ok_or(io::ErrorKind::NotFound)?;

        let mut serving = JoinSet::new();
        if is_udp {
            let listener = Arc::new(UdpListener::new(UdpSocket::from_std(socket.into())?, true)?);
            serving.spawn(udp::serve(listener, Arc::clone(&routes), Arc::clone(&self.connections)));
        } else {
            let listener = TcpListener::from_std(socket.into())?;
            let shared = Arc::downgrade(self);
            serving.spawn(accept(Arc::new(listener), move |stream, source| {
                let client = Client::container(source, address);
                let waiting =
                    shared.upgrade().and_then(|shared| lock(&shared.handshakes).remove(&client));
                // If no task is waiting for the connection, dropping the stream closes it.
                if let Some(waiting) = waiting {
                    let _ = waiting.send(stream);
                }
            }));
        }

        let mut ports = lock(&self.ports);
        if ports.len() >= PORTS_MAX {
            ports.pop_front();
        }
        ports.push_back(OpenPort { key, routes, _serving: serving });
        Ok(())
    }
}

pub(crate) fn namespace_path(network: &ContainerNetwork) -> PathBuf {
    Path::new(NAMESPACES).join(namespace(network))
}

/// Creates the gateway's namespace unless it is already attached to the bridge. Returns the socket
/// that receives diverted packets, and the socket that sends them.
///
/// This blocks, because it runs `ip` up to nine times.
pub(crate) fn attach_namespace(network: &ContainerNetwork) -> io::Result<[OwnedFd; 2]> {
    if !is_namespace_attached(network) || !namespace_path(network).exists() {
        remove_namespace_blocking(network);
        create(network).inspect_err(|_| remove_namespace_blocking(network))?;
    }
    let router = router(network)?;
    in_namespace(&namespace_path(network), || {
        let receiver = divert_new_flows(router)?;
        Ok([
            receiver.into(),
            Socket::new(Domain::IPV4, Type::RAW, Some(IPPROTO_RAW.into()))?.into(),
        ])
    })
}

/// Returns whether the namespace is attached to the bridge. That is false after somebody has
/// removed the bridge or the `veth` pair, or has set the pair down.
pub(crate) fn is_namespace_attached(network: &ContainerNetwork) -> bool {
    let device = Path::new(DEVICES).join(device(network));
    device.join("master").exists()
        && std::fs::read(device.join("carrier")).is_ok_and(|carrier| carrier == b"1\n")
}

/// Returns the MAC address of the bridge, and the IP address that Docker gives it.
fn router(network: &ContainerNetwork) -> io::Result<ContainerBridge> {
    let text = std::fs::read_to_string(Path::new(DEVICES).join(&network.bridge).join("address"))?;
    let number =
        u64::from_str_radix(&text.trim().replace(':', ""), 16).map_err(io::Error::other)?;
    let [_, _, mac_address @ ..] = number.to_be_bytes();
    Ok(ContainerBridge { mac_address, address: Ipv4Addr::from(u32::from(network.subnet) | 1) })
}

fn namespace(network: &ContainerNetwork) -> String {
    format!("raptor-{}", network.bridge)
}

/// Returns the name of the `veth` device on the bridge's side. Device names have at most 15
/// characters.
fn device(network: &ContainerNetwork) -> String {
    let id = network.bridge.strip_prefix("br-").unwrap_or(&network.bridge);
    format!("rp-{}", id.chars().take(12).collect::<String>())
}

/// Removes the gateway's namespace from `network`, if there is one. The kernel frees it when its
/// last socket is closed.
pub(crate) async fn remove_namespace(network: ContainerNetwork) {
    // This fails only when the gateway is exiting.
    let _ = PrivilegedStep::LeaveNetwork(network).run().await;
}

fn create(network: &ContainerNetwork) -> io::Result<()> {
    let name = namespace(network);
    let device = device(network);
    let own = network.gateway_address(1).ok_or(io::ErrorKind::AddrNotAvailable)?;
    // The MAC address is always the same, because containers have it cached when the pair is
    // recreated.
    let mac = format!("02:72:{}", own.octets().map(|byte| format!("{byte:02x}")).join(":"));
    let own = format!("{own}/{}", network.prefix_length);
    ip(["netns", "add", &name])?;
    let pair = ["type", "veth", "peer", "name", INNER_DEVICE, "address", &mac, "netns", &name];
    ip([&["link", "add", &device][..], &pair].concat())?;
    ip(["link", "set", &device, "master", &network.bridge, "up"])?;
    ip(["-n", &name, "address", "add", &own, "dev", INNER_DEVICE])?;
    ip(["-n", &name, "link", "set", "lo", "up"])?;
    ip(["-n", &name, "link", "set", INNER_DEVICE, "up"])?;
    // Accept packets for every address in the gateway's half of the subnet.
    ip(["-n", &name, "route", "add", "local", &network.gateway_subnet(), "dev", "lo"])
}

pub(crate) fn remove_namespace_blocking(network: &ContainerNetwork) {
    // Errors are ignored, because often there is nothing to delete.
    let _ = ip(["link", "delete", &device(network)]);
    let _ = ip(["netns", "delete", &namespace(network)]);
}

fn ip(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> io::Result<()> {
    let output = Command::new("ip").args(arguments).output().map_err(|error| {
        let message = format!("cannot run `ip`: {error}; install the package iproute2");
        io::Error::new(error.kind(), message)
    })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("`ip`: {}", stderr.trim())))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Opening and removing a network must run `ip` on a blocking thread. The test occupies the
    /// only such thread, so neither call may finish.
    #[test]
    fn thread_of_the_requests_never_runs_ip() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().max_blocking_threads(1).build().unwrap();
        let (release, released) = mpsc::channel::<()>();
        runtime.spawn_blocking(move || released.recv());
        let network = ContainerNetwork {
            bridge: "br-none".to_owned(),
            subnet: [192, 0, 2, 0].into(),
            prefix_length: 24,
        };
        runtime.block_on(async {
            let moment = Duration::from_millis(20);
            let connections = Connections::new(1);
            let opening = NetworkListener::open(network.clone(), &connections);
            assert!(timeout(moment, opening).await.is_err());
            assert!(timeout(moment, remove_namespace(network)).await.is_err());
        });
        // The thread stays busy until the process exits, because the test must not change this
        // host's network.
        std::mem::forget(release);
        runtime.shutdown_background();
    }
}
