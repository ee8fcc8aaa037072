//! Creates the TUN device, sets its addresses and routes, and reads and writes its packets.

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

/// The length of the device's transmit queue in packets. At 64 KiB per packet this is about 30 MB,
/// so that a sender's window of a few megabytes never overflows the queue.
const QUEUE_LENGTH: u32 = 500;

/// The reason why the TUN device could not be created.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// This system does not support TUN devices (a container without `/dev/net/tun`).
    #[error("this system has no {TUN_FILE}; run `modprobe tun`, or give the container this device")]
    Absent,
    /// The agent is neither root nor has `CAP_NET_ADMIN`.
    #[error("this user cannot create network interfaces (CAP_NET_ADMIN is missing)")]
    Forbidden,
    /// Another network interface already has the name.
    #[error("a network interface {name} already exists")]
    NameTaken {
        /// The requested interface name.
        name: String,
    },
    /// The kernel rejected one step of setting up the interface.
    #[error("network interface {name}: cannot {step}")]
    Refused {
        /// The name of the interface.
        name: String,
        /// The step that failed, as a phrase such as "bring it up".
        step: &'static str,
        /// The error from the kernel.
        #[source]
        source: io::Error,
    },
}

/// Reads and writes the device's packets. Clones are cheap, and the device exists until the last
/// one is dropped.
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

    /// Reads one packet with its virtio header, and returns the total length. Does not block.
    ///
    /// # Errors
    ///
    /// Fails with `WouldBlock` if no packet is waiting. After any other error the device is
    /// unusable.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::retry_on_intr(|| rustix::io::read(&self.file, &mut *buffer))?)
    }

    /// Writes one packet, which `slices` contain together with its virtio header.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the packet or the device is gone.
    pub fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<()> {
        rustix::io::retry_on_intr(|| rustix::io::writev(&self.file, slices))?;
        Ok(())
    }

    /// Writes one complete IP packet that needs no offloads.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the packet or the device is gone.
    pub fn write_packet(&self, packet: &[u8]) -> io::Result<()> {
        let header = VirtioHeader::WHOLE.bytes();
        self.write(&[IoSlice::new(&header), IoSlice::new(packet)])
    }
}

/// The mesh's TUN interface, with its addresses and its routes to members.
#[derive(Debug)]
pub struct Device {
    file: DeviceFile,
    name: String,
    index: u32,
    /// The interface's IPv6 address, or `None` if IPv6 is disabled.
    ipv6: Option<Ipv6Addr>,
    ipv4: Option<Ipv4Addr>,
    netlink: Netlink,
    /// The members with a route, each with the path MTU if it is less than the device's.
    routes: BTreeMap<IpAddr, Option<usize>>,
    mtu: usize,
    segments: usize,
}

impl Device {
    /// Creates the interface `name` with the machine's mesh address. The interface accepts packets
    /// of up to `mtu` bytes, and offloaded buffers of up to `segments` packets.
    ///
    /// # Errors
    ///
    /// Fails if the system has no TUN support, if `CAP_NET_ADMIN` is missing, if the name is taken,
    /// or if the kernel rejects a setting. No interface remains after an error.
    pub fn create(
        name: &str,
        address: Ipv6Addr,
        mtu: usize,
        segments: usize,
    ) -> Result<Self, DeviceError> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let file = rustix::fs::open(TUN_FILE, flags, Mode::empty())
            .map_err(|error| creation_error(name, "open its device file", error.into()))?;
        kernel::make_device(file.as_fd(), name)
            .map_err(|error| creation_error(name, "create it", error.into()))?;

        let step_failed = |step: &'static str| {
            move |source: io::Error| DeviceError::Refused { name: name.to_owned(), step, source }
        };
        kernel::set_offload(file.as_fd())
            .map_err(|error| step_failed("set its offloads")(error.into()))?;
        let mut netlink = Netlink::open().map_err(step_failed("open a netlink socket"))?;
        let index = link::index_of(name).map_err(step_failed("find its index"))?;

        allow_ipv6(name);
        netlink
            .execute(link::set_mtu_and_gso_segments(index, as_u32(mtu), as_u32(segments)))
            .and_then(|()| netlink.execute(link::set_queue_length(index, QUEUE_LENGTH)))
            .map_err(step_failed("set its properties"))?;

        let added = netlink
            .execute(link::disable_link_local_address(index))
            .and_then(|()| netlink.execute(link::add_address(index, address.into())));
        let ipv6 = match added {
            Ok(()) => Some(address),
            Err(error) if is_ipv6_disabled(&error) => None,
            Err(error) => return Err(step_failed("set its address")(error)),
        };
        netlink.execute(link::set_up(index)).map_err(step_failed("bring it up"))?;

        let file = DeviceFile { file: Arc::new(file) };
        let name = name.to_owned();
        let routes = BTreeMap::new();
        Ok(Self { file, name, index, ipv6, ipv4: None, netlink, routes, mtu, segments })
    }

    /// Returns a handle for reading and writing the interface's packets.
    pub fn file(&self) -> DeviceFile {
        self.file.clone()
    }

    /// Returns the name of the interface, such as `raptor0`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the kernel's index of the interface.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Returns the length of the longest packet that processes can send through the interface, in
    /// bytes.
    pub fn mtu(&self) -> usize {
        self.mtu
    }

    /// Returns the interface's current addresses, IPv6 first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.ipv6.map(IpAddr::V6).into_iter().chain(self.ipv4.map(IpAddr::V4)).collect()
    }

    /// Replaces the interface's IPv4 address, or removes it if `address` is `None`. The kernel
    /// removes the routes of the old address.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the removal of the old address or the addition of the new
    /// address.
    pub fn set_ipv4(&mut self, address: Option<Ipv4Addr>) -> io::Result<()> {
        if let Some(old) = self.ipv4.filter(|old| Some(*old) != address) {
            let removal = link::delete_address(self.index, old.into());
            self.netlink.execute_each(&[removal], Errno::ADDRNOTAVAIL)?;
            self.routes.retain(|member, _| member.is_ipv6());
            self.ipv4 = None;
        }

        if self.ipv4.is_none()
            && let Some(new) = address
        {
            self.netlink.execute(link::add_address(self.index, new.into()))?;
            self.ipv4 = address;
        }
        Ok(())
    }

    /// Returns the IPv4 networks and single addresses that this machine has or reaches through
    /// other interfaces.
    ///
    /// # Errors
    ///
    /// Fails if the routes cannot be listed.
    pub fn other_networks(&mut self) -> io::Result<Vec<Ipv4Range>> {
        let routes = route::list(&mut self.netlink, AddressFamily::Inet)?;
        let others = routes.iter().filter(|route| route.interface != Some(self.index));
        Ok(others.filter_map(ipv4_network_of).collect())
    }

    /// Replaces the interface's routes with a route to each of `members`, which maps addresses to
    /// their path MTU. Members are skipped if the interface has no address of their IP version.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects a route. The other routes are still set, and the next call tries
    /// again.
    pub fn set_member_routes(&mut self, members: &BTreeMap<IpAddr, usize>) -> io::Result<()> {
        let own = self.mtu;
        let addresses = self.addresses();
        let source =
            |member: &IpAddr| addresses.iter().find(|own| own.is_ipv4() == member.is_ipv4());
        let wanted: BTreeMap<_, _> = members
            .iter()
            .filter(|(member, _)| source(member).is_some())
            .map(|(member, mtu)| (*member, Some((*mtu).max(MTU_MIN)).filter(|mtu| *mtu < own)))
            .collect();

        let removed = self.routes.keys().filter(|known| !wanted.contains_key(known));
        let removed: Vec<_> =
            removed.map(|removed| self.route_to(*removed).delete_request()).collect();
        // The route may already be gone.
        let _ = self.netlink.execute_each(&removed, Errno::SRCH);
        self.routes.retain(|known, _| wanted.contains_key(known));

        let mut new = Vec::new();
        for (member, mtu) in &wanted {
            if self.routes.get(member) != Some(mtu)
                && let Some(source) = source(member)
            {
                let route =
                    Route { source: Some(*source), mtu: mtu.map(as_u32), ..self.route_to(*member) };
                new.push(route.replace_request());
            }
        }
        self.netlink.execute_each(&new, Errno::EXIST)?;
        self.routes = wanted;
        Ok(())
    }

    /// Sets all addresses and routes again, because other software may have removed some.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects an address or a route.
    pub fn renew_routes(&mut self, members: &BTreeMap<IpAddr, usize>) -> io::Result<()> {
        for own in self.addresses() {
            match self.netlink.execute(link::add_address(self.index, own)) {
                Err(error) if own.is_ipv6() && is_ipv6_disabled(&error) => self.ipv6 = None,
                outcome => outcome?,
            }
        }

        self.routes.clear();
        self.set_member_routes(members)
    }

    /// Changes the MTU, and the maximum number of packets in an offloaded buffer.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the new values.
    pub fn set_mtu_and_segments(&mut self, mtu: usize, segments: usize) -> io::Result<()> {
        if (mtu, segments) == (self.mtu, self.segments) {
            return Ok(());
        }

        self.netlink.execute(link::set_mtu_and_gso_segments(
            self.index,
            as_u32(mtu),
            as_u32(segments),
        ))?;
        self.mtu = mtu;
        self.segments = segments;
        Ok(())
    }

    fn route_to(&self, member: IpAddr) -> Route {
        Route { interface: Some(self.index), ..Route::new(Network::host(member)) }
    }
}

/// Returns the IPv4 network or own address to which a route delivers packets. Returns `None` for a
/// default route, even if a VPN has split it into parts.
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

fn creation_error(name: &str, step: &'static str, source: io::Error) -> DeviceError {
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

/// Returns whether the kernel rejected an IPv6 request because IPv6 is disabled or not supported.
fn is_ipv6_disabled(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EACCES | libc::EAFNOSUPPORT | libc::EOPNOTSUPP))
}

/// Tries to enable IPv6 on the interface, because containers often disable it for new interfaces.
/// If this fails, the device has only IPv4.
fn allow_ipv6(name: &str) {
    let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "0");
}
