//! The mesh's network interface on this machine.
//!
//! While no agent runs, a firewall blocks unencrypted traffic to the mesh's addresses. It is set up
//! early at boot and removed when raptor is uninstalled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use raptor_api::error::format_error_chain;
use raptor_mesh::tun::address_protection::PortsOpenToContainers;
use raptor_mesh::tun::device::DeviceError;
use raptor_mesh::tun::packet::destination_unreachable;
use raptor_mesh::{
    AddressProtection, ControlEvent, DataPlane, Device, FirewallCheck, Ipv4Members, MTU_MIN,
    PacketEncryptor, ProtectionSettings, SEND_BYTES_MAX, SEND_LENGTH_MAX, TunWorker, interfaces,
};
use raptor_model::Ipv4Range;
use raptor_planner::problems::faults::Fault;
use raptor_store::document::Ipv4Assignments;
use raptor_sys::clock::Clock;
use raptor_sys::os::has_cap_net_admin;
use serde::{Deserialize, Serialize};

use crate::host::Socket;
use crate::net::external_filter::ExternalFilter;
use crate::net::worker_filter::{WorkerFilter, Workers};

/// Whether the agent creates the mesh's network interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum InterfaceChoice {
    /// Always create the interface, and report a problem if that fails.
    On,
    /// Create the interface if the agent has the privileges and does not share its host with other
    /// members.
    Auto,
    /// Never create the interface.
    #[default]
    Off,
    /// Never create the interface, because the cluster uses an existing network.
    External,
}

/// The settings of the mesh's network interface.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InterfaceSettings {
    /// The name of the network device, such as `raptor0`.
    pub name: String,
    /// Whether the interface is created.
    pub choice: InterfaceChoice,
    /// Whether to detect and report a firewall that blocks incoming traffic on the interface.
    pub checks_firewall: bool,
}

/// The reason why a member has no mesh interface.
#[derive(Debug, thiserror::Error)]
enum NoInterfaceReason {
    #[error("disabled by the setting mesh.interface.enabled")]
    Disabled,
    #[error("the cluster uses an existing network (mesh.engine)")]
    ExternalNetwork,
    #[error("members on the same host need no interface (setting mesh.interface.enabled)")]
    SharedHost,
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Protection(std::io::Error),
    #[error("cannot start its threads")]
    Threads(#[source] std::io::Error),
}

/// The mesh's network interface, or the reason why this member has none.
pub(crate) struct Interface {
    running: Result<RunningDevice, NoInterfaceReason>,
    /// The limits on workers in the cluster's existing network, or why they could not be set up.
    /// `None` if the cluster uses no such network, or if this member shares its host.
    external_filter: Option<std::io::Result<ExternalFilter>>,
    /// Whether a missing interface is reported as a problem.
    is_wanted: bool,
    /// The error from the last call to [`Interface::set_member_routes`], if it failed.
    problem: Option<Fault>,
    overlap: Option<Fault>,
    /// The problems that the last [`Interface::check_and_repair`] found.
    faults: Vec<Fault>,
}

/// The TUN device with its threads and firewall rules.
/// The order of the fields matters, because the threads must stop before the device is removed.
struct RunningDevice {
    plane: Arc<DataPlane>,
    worker: TunWorker,
    device: Device,
    protection: AddressProtection,
    worker_filter: WorkerFilter,
    /// The probes of the machine's firewall for IPv6 and IPv4, in that order. `None` if probing is
    /// disabled.
    inbound: Option<[FirewallCheck; 2]>,
    /// The maximum packet size in bytes for each member's address.
    members: BTreeMap<IpAddr, usize>,
    /// The number of route checks so far, which selects the member whose route is checked next.
    checks: usize,
    /// The machine's other IPv4 networks, as found by the last [`Interface::scan_other_networks`].
    networks: Vec<Ipv4Range>,
    bridges: BTreeSet<String>,
}

/// Returns how many packets of `mtu` bytes fit into one send call after encryption.
fn segments(mtu: usize) -> usize {
    (SEND_BYTES_MAX / (PacketEncryptor::HEADROOM + mtu + PacketEncryptor::TAILROOM)).clamp(1, 64)
}

impl Interface {
    /// Creates the interface if the settings and privileges allow it. The interface's threads then
    /// read from `socket`.
    pub fn open(
        settings: &InterfaceSettings,
        is_local: bool,
        plane: Arc<DataPlane>,
        socket: &mut dyn Socket,
        clock: Clock,
    ) -> Self {
        let mut is_wanted = settings.choice == InterfaceChoice::On;
        // The rules of a `local` member would also apply to the other members on its host.
        let mut external_filter = None;
        if settings.choice == InterfaceChoice::External && !is_local {
            let bound = socket.local_address();
            external_filter =
                Some(bound.and_then(|bound| ExternalFilter::new(plane.own_address(), bound)));
        }

        let running = match settings.choice {
            InterfaceChoice::Off => Err(NoInterfaceReason::Disabled),
            InterfaceChoice::External => Err(NoInterfaceReason::ExternalNetwork),
            InterfaceChoice::Auto if is_local || is_on_loopback(socket) => {
                Err(NoInterfaceReason::SharedHost)
            }
            InterfaceChoice::Auto | InterfaceChoice::On => {
                // Without this capability, for example in a plain container, a missing interface is
                // not a problem.
                is_wanted |= has_cap_net_admin();
                create_device(settings, plane, socket, clock)
            }
        };
        match &running {
            Ok(_) => tracing::info!(interface = settings.name, "the network interface is up"),
            Err(why) => tracing::info!(why = format_error_chain(why), "no network interface"),
        }
        let mut interface = Self {
            running,
            external_filter,
            is_wanted,
            problem: None,
            overlap: None,
            faults: Vec::new(),
        };
        interface.scan_other_networks();
        interface
    }

    /// Reads the machine's other networks, for the next [`Self::set_member_routes`].
    pub fn scan_other_networks(&mut self) {
        let Ok(running) = &mut self.running else { return };
        match running.device.other_networks() {
            Ok(networks) => running.networks = networks,
            Err(error) => tracing::warn!(%error, "cannot read the machine's routes"),
        }
        running.bridges = interfaces::docker_bridges();
    }

    /// Limits which ports the `workers` can reach. Call this before [`Self::set_member_routes`].
    pub fn limit_workers(&mut self, workers: Workers) {
        if let Ok(running) = &mut self.running {
            running.worker_filter.update(workers);
        }
    }

    /// Returns the limits on workers in the cluster's existing network, if this member has them.
    pub fn external_filter(&mut self) -> Option<&mut ExternalFilter> {
        self.external_filter.as_mut()?.as_mut().ok()
    }

    /// Routes exactly the addresses of `members` into the interface, and sets its MTU to their
    /// largest path MTU.
    ///
    /// Also blocks unencrypted traffic to `former` members, and lets containers reach the
    /// `published` ports. Returns the IPv4 addresses that must be protected at the next boot.
    pub fn set_member_routes(
        &mut self,
        members: impl Iterator<Item = Ipv6Addr>,
        former: impl Iterator<Item = Ipv6Addr>,
        ipv4: &Ipv4Assignments,
        published: PortsOpenToContainers,
    ) -> ProtectedIpv4 {
        let Ok(running) = &mut self.running else { return ProtectedIpv4::default() };
        let range = ipv4.range;
        let me = running.plane.own_address();
        let mut table: BTreeMap<Ipv4Addr, Ipv6Addr> =
            ipv4.members.iter().map(|(node, address)| (*address, node.address())).collect();

        // A host route to an address that no member has does no harm. It may belong to another
        // cluster.
        let overlap = running.networks.iter().find(|other| {
            other.overlaps(range) && (other.prefix < 32 || table.contains_key(&other.network))
        });
        self.overlap = overlap.map(|network| Fault::Ipv4RangeOverlaps { network: *network, range });
        let is_foreign =
            |address: &Ipv4Addr| running.networks.iter().any(|network| network.contains(*address));
        let (foreign, addresses): (BTreeSet<_>, _) =
            ipv4.owners.keys().copied().partition(is_foreign);
        if overlap.is_some() {
            table.clear();
        }

        let own = table.iter().find(|(_, member)| **member == me).map(|(address, _)| *address);
        let others = table.iter().filter(|(_, member)| **member != me);
        let members = members.map(|member| (IpAddr::V6(member), member));
        let members = members.chain(others.map(|(address, member)| ((*address).into(), *member)));
        running.members =
            members.map(|(at, member)| (at, running.plane.payload_max(member))).collect();
        running.worker.set_ipv4_members(Ipv4Members(table));

        let is_closed = published == PortsOpenToContainers::default();
        let bridges = if is_closed { BTreeSet::new() } else { running.bridges.clone() };
        let foreign = foreign.into_iter().map(IpAddr::V4).collect();
        let settings = ProtectionSettings { range, own, foreign, bridges, ports: published };
        let protected = former.map(IpAddr::V6).chain(addresses.iter().copied().map(IpAddr::V4));
        let set = running.apply(protected.collect(), settings);
        self.problem =
            set.err().map(|error| Fault::InterfaceNotConfigured { cause: error.to_string() });
        ProtectedIpv4 { range, own, addresses }
    }

    /// Returns this machine's mesh addresses on the interface, IPv6 first. The list is empty
    /// without an interface.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.running.as_ref().map_or_default(|running| running.device.addresses())
    }

    /// Returns a fault if the mesh's IPv4 range overlaps another network, in which case the
    /// interface has no IPv4.
    pub fn ipv4_overlap_fault(&self) -> Option<&Fault> {
        self.overlap.as_ref()
    }

    /// Checks and repairs the routes and rules that other processes may have changed, and tests the
    /// firewall. Call it every few seconds.
    pub fn check_and_repair(&mut self) {
        if let Ok(running) = &mut self.running {
            self.faults = running.check();
        }

        if let Some(filter) = &mut self.external_filter {
            let cause = match filter {
                Ok(filter) => filter.repair().map(str::to_owned),
                Err(error) => Some(error.to_string()),
            };
            self.faults = Vec::from_iter(cause.map(|cause| Fault::WorkersNotLimited { cause }));
        }
    }

    pub fn is_up(&self) -> bool {
        self.running.is_ok()
    }

    /// Waits for the next event from the interface's threads. Returns `None` if only the data plane
    /// has events. Never returns if there is no interface. Cancel safe.
    pub async fn next_event(&mut self) -> Option<ControlEvent> {
        match &mut self.running {
            Ok(running) => running.worker.next_event().await,
            Err(_) => std::future::pending().await,
        }
    }

    pub fn try_next_event(&mut self) -> Option<ControlEvent> {
        self.running.as_mut().ok()?.worker.try_next_event()
    }

    /// Sends an ICMP "destination unreachable" error to the local process that sent `packet`.
    pub fn send_unreachable(&self, packet: &[u8]) {
        if let Ok(running) = &self.running
            && let Some(error) = destination_unreachable(packet)
        {
            // If this fails, the next packet causes another error packet.
            let _ = running.device.file().write_packet(&error);
        }
    }

    /// Returns a line for `raptor status` that describes the interface, or explains why there is
    /// none.
    pub fn summary(&self) -> String {
        match &self.running {
            Ok(RunningDevice { device, .. }) => {
                let has_ipv6 = device.addresses().iter().any(IpAddr::is_ipv6);
                let note = if has_ipv6 { "" } else { ", without IPv6 (switched off)" };
                format!("{}, MTU {}{note}", device.name(), device.mtu())
            }
            Err(why) => format!("off: {}", format_error_chain(why)),
        }
    }

    /// Returns why the interface could not be created. `None` if it is up, or if the settings ask
    /// for none.
    pub fn creation_error(&self) -> Option<String> {
        match self.running.as_ref().err()? {
            NoInterfaceReason::Disabled
            | NoInterfaceReason::ExternalNetwork
            | NoInterfaceReason::SharedHost => None,
            error @ (NoInterfaceReason::Device(_)
            | NoInterfaceReason::Protection(_)
            | NoInterfaceReason::Threads(_)) => Some(format_error_chain(error)),
        }
    }

    pub fn name(&self) -> Option<&str> {
        self.running.as_ref().ok().map(|running| running.device.name())
    }

    pub fn faults(&self) -> Vec<Fault> {
        let missing = match &self.running {
            Err(NoInterfaceReason::Device(DeviceError::Absent)) if self.is_wanted => {
                Some(Fault::TunMissing)
            }
            Err(why) if self.is_wanted => {
                Some(Fault::InterfaceMissing { cause: format_error_chain(why) })
            }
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
            // Remove the address before its protection, so that open connections cannot send
            // unencrypted packets.
            self.device.set_ipv4(None)?;
        }
        protected.extend(self.members.keys());
        self.protection.protect(protected.into_iter(), settings)?;
        let mtu = self.members.values().copied().max().unwrap_or(SEND_LENGTH_MAX).max(MTU_MIN);
        self.device.set_mtu_and_segments(mtu, segments(mtu))?;
        let addressed = self.device.set_ipv4(own);
        self.device.set_member_routes(&self.members).and(addressed)
    }

    fn check(&mut self) -> Vec<Fault> {
        let mut faults = Vec::new();
        if let Err(error) = self.protection.restore_rules_and_routes() {
            faults.push(Fault::PlaintextNotBlocked { cause: error.to_string() });
        }
        self.worker_filter.repair();
        if let Some(error) = self.protection.filter_error().or(self.worker_filter.error()) {
            faults.push(Fault::MeshAddressExposed {
                address: self.plane.own_address(),
                cause: error.to_string(),
            });
        }

        self.checks = self.checks.wrapping_add(1);
        for own in self.device.addresses() {
            let candidates: Vec<_> =
                self.members.keys().filter(|member| member.is_ipv4() == own.is_ipv4()).collect();
            let Some(&&member) = candidates.get(self.checks % candidates.len().max(1)) else {
                continue;
            };
            // The repair may find that IPv6 was switched off.
            if !self.ensure_route_to(member) && self.device.addresses().contains(&own) {
                let interface = self.device.name().to_owned();
                faults.push(Fault::RoutingRuleConflict { interface, is_ipv4: own.is_ipv4() });
            }
            // The probe would be dropped like any other packet of a worker.
            if self.worker_filter.limits(member) {
                continue;
            }
            let inbound = self.inbound.as_mut().map(|both| &mut both[usize::from(own.is_ipv4())]);
            if inbound.is_some_and(|inbound| inbound.probe(&self.device.file(), own, member)) {
                faults.push(Fault::FirewallBlocksMesh { interface: self.device.name().to_owned() });
            }
        }
        faults.dedup();
        faults
    }

    /// Returns whether packets to `member` are routed into the interface, after trying to repair
    /// the routes if not.
    fn ensure_route_to(&mut self, member: IpAddr) -> bool {
        let index = self.device.index();
        if self.protection.is_routed_to(member, index) {
            return true;
        }
        if self.device.renew_routes(&self.members).is_ok()
            && self.protection.is_routed_to(member, index)
        {
            return true;
        }
        self.protection.prioritise_rule(member, index).unwrap_or(false)
    }
}

/// Returns whether the mesh socket is bound to loopback, so that only processes on this host can be
/// neighbours.
fn is_on_loopback(socket: &dyn Socket) -> bool {
    socket.local_address().is_ok_and(|address| address.ip().is_loopback())
}

fn create_device(
    settings: &InterfaceSettings,
    plane: Arc<DataPlane>,
    socket: &mut dyn Socket,
    clock: Clock,
) -> Result<RunningDevice, NoInterfaceReason> {
    let name = settings.name.as_str();
    let own = plane.own_address();
    let mtu = SEND_LENGTH_MAX.max(MTU_MIN);
    let device = Device::create(name, own, mtu, segments(mtu))?;
    let protection = AddressProtection::new(own, name).map_err(NoInterfaceReason::Protection)?;
    let inbound = settings.checks_firewall.then(<[FirewallCheck; 2]>::default);

    let data = socket.hand_over_receiving().map_err(NoInterfaceReason::Threads)?;
    let clock = Arc::new(move || clock.now());
    let worker = TunWorker::start(Arc::clone(&plane), device.file(), data, own, clock)
        .map_err(NoInterfaceReason::Threads)?;
    Ok(RunningDevice {
        plane,
        worker,
        device,
        protection,
        worker_filter: WorkerFilter::new(own, name),
        inbound,
        members: BTreeMap::new(),
        checks: 0,
        networks: Vec::new(),
        bridges: BTreeSet::new(),
    })
}

/// The IPv4 addresses to which unencrypted traffic is blocked at the next boot. They must be stored
/// because, unlike IPv6 addresses, they cannot be derived from the members' keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProtectedIpv4 {
    pub(crate) range: Ipv4Range,
    /// This member's own address, if it has one.
    pub(crate) own: Option<Ipv4Addr>,
    pub(crate) addresses: BTreeSet<Ipv4Addr>,
}
