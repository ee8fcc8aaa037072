//! The TUN device: creates it, sets its address and routes, reads and writes packets.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use raptor_model::Ipv4Range;
use raptor_netlink::route::{self, AddressFamily, Network, Route, RouteEntry, RouteType};
use raptor_netlink::{Netlink, link};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::tun::kernel;
use crate::tun::offload::VirtioHeader;
use crate::tun::packet::MTU_MIN;

const TUN_FILE: &str = "/dev/net/tun";

/// The kernel's queue in packets: about 30 MB when all are full, so that a sender's window of a few megabytes
/// never overflows it.
const QUEUE_LENGTH: u32 = 500;

#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// This system does not support TUN devices (a container without `/dev/net/tun`).
    #[error("this system has no {TUN_FILE}; run `modprobe tun`, or give the container this device")]
    Absent,
    /// The agent is neither root nor has `CAP_NET_ADMIN`.
    #[error("this user cannot create network interfaces (CAP_NET_ADMIN is missing)")]
    Forbidden,
    #[error("a network interface {name} already exists")]
    NameTaken { name: String },
    #[error("network interface {name}: cannot {step}")]
    Refused {
        name: String,
        step: &'static str,
        #[source]
        source: io::Error,
    },
}

/// Reads and writes the device's packets. Clones are cheap, and the device exists until the last one is
/// dropped.
#[derive(Debug, Clone)]
pub struct DeviceFile {
    file: Arc<OwnedFd>,
}

impl AsFd for DeviceFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl DeviceFile {
    #[cfg(test)]
    pub(super) fn of(file: OwnedFd) -> Self {
        Self { file: Arc::new(file) }
    }

    /// Reads one virtio header and packet. Does not block. After any error but `WouldBlock` the device is
    /// unusable.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::retry_on_intr(|| rustix::io::read(&self.file, &mut *buffer))?)
    }

    /// Writes one virtio header and packet.
    pub fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<()> {
        rustix::io::retry_on_intr(|| rustix::io::writev(&self.file, slices))?;
        Ok(())
    }

    pub fn write_packet(&self, packet: &[u8]) -> io::Result<()> {
        let header = VirtioHeader::WHOLE.bytes();
        self.write(&[IoSlice::new(&header), IoSlice::new(packet)])
    }
}

#[derive(Debug)]
pub struct Device {
    file: DeviceFile,
    name: String,
    index: u32,
    /// None where IPv6 is switched off.
    ipv6: Option<Ipv6Addr>,
    ipv4: Option<Ipv4Addr>,
    netlink: Netlink,
    /// The members with a route, each with the path MTU if it is less than the device's.
    routes: BTreeMap<IpAddr, Option<usize>>,
    mtu: usize,
    segments: usize,
}

impl Device {
    /// Creates the device `name` with the machine's address, for packets of up to `mtu` bytes and pieces of
    /// up to `segments` packets. Nothing remains after an error.
    pub fn create(
        name: &str,
        address: Ipv6Addr,
        mtu: usize,
        segments: usize,
    ) -> Result<Self, DeviceError> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let file = rustix::fs::open(TUN_FILE, flags, Mode::empty())
            .map_err(|error| refusal(name, "open its device file", error.into()))?;
        kernel::make_device(file.as_fd(), name)
            .map_err(|error| refusal(name, "create it", error.into()))?;
        let refused = |step: &'static str| {
            move |source: io::Error| DeviceError::Refused { name: name.to_owned(), step, source }
        };
        kernel::set_offload(file.as_fd())
            .map_err(|error| refused("set its offloads")(error.into()))?;
        let mut netlink = Netlink::open().map_err(refused("open a netlink socket"))?;
        let index = link::index_of(name).map_err(refused("find its index"))?;

        allow_ipv6(name);
        netlink
            .execute(link::set_packet_sizes(index, as_u32(mtu), as_u32(segments)))
            .and_then(|()| netlink.execute(link::set_queue_length(index, QUEUE_LENGTH)))
            .map_err(refused("set its properties"))?;

        let added = netlink
            .execute(link::disable_link_local_address(index))
            .and_then(|()| netlink.execute(link::add_address(index, address.into())));
        let ipv6 = match added {
            Ok(()) => Some(address),
            Err(error) if is_switched_off(&error) => None,
            Err(error) => return Err(refused("set its address")(error)),
        };
        netlink.execute(link::set_up(index)).map_err(refused("bring it up"))?;

        let file = DeviceFile { file: Arc::new(file) };
        let (name, routes) = (name.to_owned(), BTreeMap::new());
        Ok(Self { file, name, index, ipv6, ipv4: None, netlink, routes, mtu, segments })
    }

    pub fn file(&self) -> DeviceFile {
        self.file.clone()
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn index(&self) -> u32 {
        self.index
    }

    /// Longest packet that programs can send through it.
    pub fn mtu(&self) -> usize {
        self.mtu
    }

    /// The addresses that it has now, IPv6 first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.ipv6.map(IpAddr::V6).into_iter().chain(self.ipv4.map(IpAddr::V4)).collect()
    }

    /// Replaces its IPv4 address. The kernel removes the routes of the old one.
    pub fn set_ipv4(&mut self, address: Option<Ipv4Addr>) -> io::Result<()> {
        if let Some(old) = self.ipv4.filter(|old| Some(*old) != address) {
            let removal = link::delete_address(self.index, old.into());
            self.netlink.execute_each(&[removal], Errno::ADDRNOTAVAIL)?;
            self.routes.retain(|member, _| member.is_ipv6());
            self.ipv4 = None;
        }
        if let Some(new) = address.filter(|_| self.ipv4.is_none()) {
            self.netlink.execute(link::add_address(self.index, new.into()))?;
            self.ipv4 = address;
        }
        Ok(())
    }

    /// The IPv4 networks and single addresses that this machine has or reaches through other interfaces.
    pub fn other_networks(&mut self) -> io::Result<Vec<Ipv4Range>> {
        let routes = route::list(&mut self.netlink, AddressFamily::Inet)?;
        let others = routes.iter().filter(|route| route.interface != Some(self.index));
        Ok(others.filter_map(ipv4_network_of).collect())
    }

    /// Sets the routes to exactly those `members` of whose family it has an address, each with its path MTU.
    /// Routes that the kernel refuses are tried again in the next call. After an error the other routes are
    /// still set.
    pub fn set_members(&mut self, members: &BTreeMap<IpAddr, usize>) -> io::Result<()> {
        let (own, addresses) = (self.mtu, self.addresses());
        let source =
            |member: &IpAddr| addresses.iter().find(|own| own.is_ipv4() == member.is_ipv4());
        let wanted: BTreeMap<_, _> = members
            .iter()
            .filter(|(member, _)| source(member).is_some())
            .map(|(member, mtu)| (*member, Some((*mtu).max(MTU_MIN)).filter(|mtu| *mtu < own)))
            .collect();
        let gone = self.routes.keys().filter(|known| !wanted.contains_key(known));
        let gone: Vec<_> = gone.map(|gone| self.route_to(*gone).delete()).collect();
        // The route may already be gone.
        let _ = self.netlink.execute_each(&gone, Errno::SRCH);
        self.routes.retain(|known, _| wanted.contains_key(known));
        let mut new = Vec::new();
        for (member, mtu) in &wanted {
            if self.routes.get(member) != Some(mtu)
                && let Some(source) = source(member)
            {
                let route =
                    Route { source: Some(*source), mtu: mtu.map(as_u32), ..self.route_to(*member) };
                new.push(route.replace());
            }
        }
        self.netlink.execute_each(&new, Errno::EXIST)?;
        self.routes = wanted;
        Ok(())
    }

    /// Sets all addresses and routes again, because other programs may have removed some.
    pub fn renew_routes(&mut self, members: &BTreeMap<IpAddr, usize>) -> io::Result<()> {
        for own in self.addresses() {
            match self.netlink.execute(link::add_address(self.index, own)) {
                Err(error) if own.is_ipv6() && is_switched_off(&error) => self.ipv6 = None,
                outcome => outcome?,
            }
        }
        self.routes.clear();
        self.set_members(members)
    }

    pub fn resize(&mut self, mtu: usize, segments: usize) -> io::Result<()> {
        if (mtu, segments) == (self.mtu, self.segments) {
            return Ok(());
        }
        self.netlink.execute(link::set_packet_sizes(self.index, as_u32(mtu), as_u32(segments)))?;
        self.mtu = mtu;
        self.segments = segments;
        Ok(())
    }

    fn route_to(&self, member: IpAddr) -> Route {
        Route { interface: Some(self.index), ..Route::new(Network::host(member)) }
    }
}

/// Returns the IPv4 network or own address to which a route delivers packets. Returns `None` for a default
/// route, even if a VPN has split it into parts.
fn ipv4_network_of(route: &RouteEntry) -> Option<Ipv4Range> {
    let Network { address: IpAddr::V4(network), prefix } = route.destination? else { return None };
    if prefix < 8 || !matches!(route.kind, RouteType::Unicast | RouteType::Local) {
        return None;
    }
    Some(Ipv4Range { network, prefix })
}

fn as_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn refusal(name: &str, step: &'static str, source: io::Error) -> DeviceError {
    use io::ErrorKind;

    match source.kind() {
        ErrorKind::NotFound => DeviceError::Absent,
        ErrorKind::PermissionDenied => DeviceError::Forbidden,
        ErrorKind::ResourceBusy | ErrorKind::AlreadyExists => {
            DeviceError::NameTaken { name: name.to_owned() }
        }
        _ => DeviceError::Refused { name: name.to_owned(), step, source },
    }
}

/// Whether the kernel has refused IPv6 because of `disable_ipv6`, or because it has none.
fn is_switched_off(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EACCES | libc::EAFNOSUPPORT | libc::EOPNOTSUPP))
}

/// Containers often disable IPv6 for new interfaces. If this cannot be changed, the device has only IPv4.
fn allow_ipv6(name: &str) {
    let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "0");
}
