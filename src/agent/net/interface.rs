//! The mesh's network interface on this machine.
//!
//! While no agent runs, a firewall blocks unencrypted traffic to the mesh's addresses. It is set up early at
//! boot and removed when raptor is uninstalled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use raptor_api::error::chain;
use raptor_mesh::tun::address_protection::ContainerPorts;
use raptor_mesh::tun::device::DeviceError;
use raptor_mesh::tun::packet::unreachable;
use raptor_mesh::{
    AddressProtection, ControlEvent, DataPlane, Device, FirewallCheck, Ipv4Members, MTU_MIN,
    PacketEncryptor, ProtectionSettings, SEND_BYTES_MAX, SEND_LENGTH_MAX, TunWorker, interfaces,
};
use raptor_model::Ipv4Range;
use raptor_store::document::Ipv4Addresses;
use raptor_sys::clock::Clock;
use raptor_sys::os::has_cap_net_admin;
use serde::{Deserialize, Serialize};

use crate::cluster::faults::Fault;
use crate::host::Socket;

/// When the interface is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum InterfaceChoice {
    /// Always. An error is reported as a problem.
    On,
    /// If the user has the rights and the machine does not share its computer.
    Auto,
    #[default]
    Off,
    /// Never, because the cluster uses an existing network.
    External,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InterfaceSettings {
    pub name: String,
    pub choice: InterfaceChoice,
    /// True to report a firewall that blocks incoming traffic.
    pub checks_firewall: bool,
}

/// Why a member has no interface.
#[derive(Debug, thiserror::Error)]
enum NoInterface {
    #[error("the setting mesh.interface.enabled says so")]
    Disabled,
    #[error("the cluster uses an existing network (mesh.engine)")]
    ExternalNetwork,
    #[error("members on one computer need none (setting mesh.interface.enabled)")]
    SharedComputer,
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Protection(std::io::Error),
    #[error("cannot start its threads")]
    Threads(#[source] std::io::Error),
}

pub struct Interface {
    parts: Result<RunningDevice, NoInterface>,
    is_wanted: bool,
    /// Why the last [`Interface::set_members`] has failed.
    problem: Option<Fault>,
    overlap: Option<Fault>,
    /// The problems that the last [`Interface::check`] found.
    faults: Vec<Fault>,
}

/// The order of the fields matters: the threads must stop before the device is removed.
struct RunningDevice {
    plane: Arc<DataPlane>,
    pump: TunWorker,
    device: Device,
    protection: AddressProtection,
    /// Tests the machine's firewall for IPv6 and for IPv4, if enabled.
    inbound: Option<[FirewallCheck; 2]>,
    /// The members' addresses, with the longest packet to each.
    members: BTreeMap<IpAddr, usize>,
    /// How often routes were checked. Each time it is another member's turn.
    checks: usize,
    /// What the last [`Interface::scan`] found.
    networks: Vec<Ipv4Range>,
    bridges: BTreeSet<String>,
}

/// Number of packets of `mtu` bytes that fit into one send after encryption.
fn segments(mtu: usize) -> usize {
    (SEND_BYTES_MAX / (PacketEncryptor::HEADROOM + mtu + PacketEncryptor::TAILROOM)).clamp(1, 64)
}

impl Interface {
    /// Creates the interface if the settings and rights allow it. Its threads then read from `socket`.
    pub fn open(
        settings: &InterfaceSettings,
        is_local: bool,
        plane: Arc<DataPlane>,
        socket: &mut dyn Socket,
        clock: Clock,
    ) -> Self {
        let mut is_wanted = settings.choice == InterfaceChoice::On;
        let parts = match settings.choice {
            InterfaceChoice::Off => Err(NoInterface::Disabled),
            InterfaceChoice::External => Err(NoInterface::ExternalNetwork),
            InterfaceChoice::Auto if is_local || is_on_loopback(socket) => {
                Err(NoInterface::SharedComputer)
            }
            InterfaceChoice::Auto | InterfaceChoice::On => {
                // Without the right, such as in a plain container, nobody expects an interface.
                is_wanted |= has_cap_net_admin();
                make(settings, plane, socket, clock)
            }
        };
        match &parts {
            Ok(_) => tracing::info!(interface = settings.name, "the network interface is up"),
            Err(why) => tracing::info!(why = chain(why), "no network interface"),
        }
        let mut interface =
            Self { parts, is_wanted, problem: None, overlap: None, faults: Vec::new() };
        interface.scan();
        interface
    }

    /// Reads the machine's other networks, for the next [`Self::set_members`].
    pub fn scan(&mut self) {
        let Ok(parts) = &mut self.parts else { return };
        match parts.device.other_networks() {
            Ok(networks) => parts.networks = networks,
            Err(error) => tracing::warn!(%error, "cannot read the machine's routes"),
        }
        parts.bridges = interfaces::docker_bridges();
    }

    /// Routes exactly the addresses of `members` into the interface and sets its MTU to the largest of their
    /// paths. Also prevents unencrypted traffic to `former` members, and lets containers reach `ports`.
    /// Returns what must be protected at the next boot.
    pub fn set_members(
        &mut self,
        members: impl Iterator<Item = Ipv6Addr>,
        former: impl Iterator<Item = Ipv6Addr>,
        ipv4: &Ipv4Addresses,
        published: ContainerPorts,
    ) -> ProtectedIpv4 {
        let Ok(parts) = &mut self.parts else { return ProtectedIpv4::default() };
        let (range, me) = (ipv4.range, parts.plane.own());
        let mut table: BTreeMap<Ipv4Addr, Ipv6Addr> =
            ipv4.members.iter().map(|(node, address)| (*address, node.address())).collect();
        // A single address that no member has does no harm. It may be another cluster's.
        let overlap = parts.networks.iter().find(|other| {
            other.overlaps(range) && (other.prefix < 32 || table.contains_key(&other.network))
        });
        self.overlap = overlap.map(|network| Fault::Ipv4RangeOverlaps { network: *network, range });
        let is_foreign = |address: &Ipv4Addr| parts.networks.iter().any(|it| it.contains(*address));
        let (foreign, addresses): (BTreeSet<_>, _) =
            ipv4.owners.keys().copied().partition(is_foreign);
        if overlap.is_some() {
            table.clear();
        }
        let own = table.iter().find(|(_, member)| **member == me).map(|(address, _)| *address);
        let others = table.iter().filter(|(_, member)| **member != me);
        let members = members.map(|member| (IpAddr::V6(member), member));
        let members = members.chain(others.map(|(address, member)| ((*address).into(), *member)));
        parts.members = members.map(|(at, member)| (at, parts.plane.payload_max(member))).collect();
        parts.pump.set_ipv4(Ipv4Members(table));
        let is_closed = published == ContainerPorts::default();
        let bridges = if is_closed { BTreeSet::new() } else { parts.bridges.clone() };
        let foreign = foreign.into_iter().map(IpAddr::V4).collect();
        let settings = ProtectionSettings { range, own, foreign, bridges, ports: published };
        let protected = former.map(IpAddr::V6).chain(addresses.iter().copied().map(IpAddr::V4));
        let set = parts.apply(protected.collect(), settings);
        self.problem =
            set.err().map(|error| Fault::InterfaceNotConfigured { cause: error.to_string() });
        ProtectedIpv4 { range, own, addresses }
    }

    /// This machine's mesh addresses that are up on the interface, IPv6 first. None without an interface.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.parts.as_ref().map(|parts| parts.device.addresses()).unwrap_or_default()
    }

    /// Why it has no IPv4 address and no routes, if that is because of another network.
    pub fn overlap(&self) -> Option<&Fault> {
        self.overlap.as_ref()
    }

    /// Checks and repairs the routes and rules that other programs may have changed, and tests the firewall.
    /// Call it every few seconds.
    pub fn check(&mut self) {
        if let Ok(parts) = &mut self.parts {
            self.faults = parts.check();
        }
    }

    pub fn is_up(&self) -> bool {
        self.parts.is_ok()
    }

    /// Waits for the next event of the threads; `None` if only the data plane has events. Without an
    /// interface it never returns. Cancelling loses nothing.
    pub async fn next(&mut self) -> Option<ControlEvent> {
        match &mut self.parts {
            Ok(parts) => parts.pump.next().await,
            Err(_) => std::future::pending().await,
        }
    }

    pub fn try_next(&mut self) -> Option<ControlEvent> {
        self.parts.as_mut().ok()?.pump.try_next()
    }

    /// Tells the program that sent `packet` that its destination is unreachable.
    pub fn refuse(&self, packet: &[u8]) {
        if let Ok(parts) = &self.parts
            && let Some(error) = unreachable(packet)
        {
            // If this fails, the next packet causes another error packet.
            let _ = parts.device.file().write_packet(&error);
        }
    }

    /// One line for `raptor status`: the interface, or why there is none.
    pub fn summary(&self) -> String {
        match &self.parts {
            Ok(RunningDevice { device, .. }) => {
                let has_ipv6 = device.addresses().iter().any(IpAddr::is_ipv6);
                let note = if has_ipv6 { "" } else { ", without IPv6 (switched off)" };
                format!("{}, MTU {}{note}", device.name(), device.mtu())
            }
            Err(why) => format!("off: {}", chain(why)),
        }
    }

    /// Returns why the interface could not be created. `None` if it is up, or if the settings ask for none.
    pub fn error(&self) -> Option<String> {
        match self.parts.as_ref().err()? {
            NoInterface::Disabled | NoInterface::ExternalNetwork | NoInterface::SharedComputer => {
                None
            }
            error @ (NoInterface::Device(_)
            | NoInterface::Protection(_)
            | NoInterface::Threads(_)) => Some(chain(error)),
        }
    }

    pub fn name(&self) -> Option<&str> {
        self.parts.as_ref().ok().map(|parts| parts.device.name())
    }

    pub fn faults(&self) -> Vec<Fault> {
        let missing = match &self.parts {
            Err(NoInterface::Device(DeviceError::Absent)) if self.is_wanted => {
                Some(Fault::TunMissing)
            }
            Err(why) if self.is_wanted => Some(Fault::InterfaceMissing { cause: chain(why) }),
            _ => None,
        };
        missing.into_iter().chain(self.problem.clone()).chain(self.faults.clone()).collect()
    }
}

impl RunningDevice {
    fn apply(
        &mut self,
        mut protected: Vec<IpAddr>,
        settings: ProtectionSettings,
    ) -> std::io::Result<()> {
        let own = settings.own;
        if own.is_none() {
            // Open connections can send nothing without their address, so it goes before their protection.
            self.device.set_ipv4(None)?;
        }
        protected.extend(self.members.keys());
        self.protection.keep(protected.into_iter(), settings)?;
        let mtu = self.members.values().copied().max().unwrap_or(SEND_LENGTH_MAX).max(MTU_MIN);
        self.device.resize(mtu, segments(mtu))?;
        let addressed = self.device.set_ipv4(own);
        self.device.set_members(&self.members).and(addressed)
    }

    fn check(&mut self) -> Vec<Fault> {
        let mut faults = Vec::new();
        if let Err(error) = self.protection.renew() {
            faults.push(Fault::PlaintextNotBlocked { cause: error.to_string() });
        }
        if let Some(error) = self.protection.problem() {
            faults.push(Fault::MeshAddressExposed {
                address: self.plane.own(),
                cause: error.to_string(),
            });
        }

        self.checks = self.checks.wrapping_add(1);
        for own in self.device.addresses() {
            let alike: Vec<_> =
                self.members.keys().filter(|it| it.is_ipv4() == own.is_ipv4()).collect();
            let Some(&&member) = alike.get(self.checks % alike.len().max(1)) else { continue };
            // The repair may find that IPv6 was switched off.
            if !self.leads_to(member) && self.device.addresses().contains(&own) {
                let interface = self.device.name().to_owned();
                faults.push(Fault::RoutingRuleConflict { interface, is_ipv4: own.is_ipv4() });
            }
            let inbound = self.inbound.as_mut().map(|both| &mut both[usize::from(own.is_ipv4())]);
            if inbound.is_some_and(|inbound| inbound.probe(&self.device.file(), own, member)) {
                faults.push(Fault::FirewallBlocksMesh { interface: self.device.name().to_owned() });
            }
        }
        faults.dedup();
        faults
    }

    /// True if packets to `member` go into the interface. Repairs the routes if not.
    fn leads_to(&mut self, member: IpAddr) -> bool {
        let index = self.device.index();
        self.protection.leads(member, index)
            || self.device.renew_routes(&self.members).is_ok()
                && self.protection.leads(member, index)
            || self.protection.lead(member, index).unwrap_or(false)
    }
}

/// True if only processes on this computer can be neighbours.
fn is_on_loopback(socket: &dyn Socket) -> bool {
    socket.local_address().is_ok_and(|address| address.ip().is_loopback())
}

fn make(
    settings: &InterfaceSettings,
    plane: Arc<DataPlane>,
    socket: &mut dyn Socket,
    clock: Clock,
) -> Result<RunningDevice, NoInterface> {
    let (name, own) = (settings.name.as_str(), plane.own());
    let mtu = SEND_LENGTH_MAX.max(MTU_MIN);
    let device = Device::create(name, own, mtu, segments(mtu))?;
    let protection = AddressProtection::new(own, name).map_err(NoInterface::Protection)?;
    let inbound = settings.checks_firewall.then(<[FirewallCheck; 2]>::default);

    let data = socket.leave_receiving().map_err(NoInterface::Threads)?;
    let clock = Arc::new(move || clock.now());
    let pump = TunWorker::start(Arc::clone(&plane), device.file(), data, own, clock)
        .map_err(NoInterface::Threads)?;
    let (members, networks, bridges) = (BTreeMap::new(), Vec::new(), BTreeSet::new());
    Ok(RunningDevice {
        plane,
        pump,
        device,
        protection,
        inbound,
        members,
        checks: 0,
        networks,
        bridges,
    })
}

/// The IPv4 addresses to protect at the next boot. Unlike those of IPv6 they do not follow from the keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectedIpv4 {
    pub range: Ipv4Range,
    pub own: Option<Ipv4Addr>,
    pub addresses: BTreeSet<Ipv4Addr>,
}
