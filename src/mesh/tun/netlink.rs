//! Configures the kernel's network without other programs: a netlink socket that sends many requests at once
//! (`netlink(7)`), and the messages for addresses, routes and the device's properties (`rtnetlink(7)`;
//! constants from the kernel's `include/uapi/linux`).

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;

use raptor_model::Ipv4Range;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};

use crate::socket::os::netlink_socket;

const REQUEST: u16 = 0x001;
const ACKNOWLEDGE: u16 = 0x004;
pub(super) const REPLACE: u16 = 0x100;
/// `NLM_F_EXCL`: if the object exists, it does not change and the request fails.
pub(super) const EXCLUSIVE: u16 = 0x200;
/// `NLM_F_DUMP`: returns all objects.
pub(super) const ALL: u16 = 0x300;
pub(super) const CREATE: u16 = 0x400;

const ERROR: u16 = 2;
const HEADER_LENGTH: usize = 16;
/// `NLA_F_NESTED`.
const NESTED: u16 = 0x8000;

/// Most requests sent at once: their answers must fit into the socket's queue.
const BATCH: usize = 64;

/// One request without its sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetlinkRequest(Vec<u8>);

impl NetlinkRequest {
    pub(super) fn new(kind: u16, flags: u16, fixed: &[u8]) -> Self {
        let mut bytes = vec![0; 4];
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.extend_from_slice(&(flags | REQUEST | ACKNOWLEDGE).to_ne_bytes());
        bytes.extend_from_slice(&[0; 8]);
        bytes.extend_from_slice(fixed);
        Self(bytes).sized()
    }

    fn sized(mut self) -> Self {
        let length = u32::try_from(self.0.len()).unwrap_or_default();
        self.0[..4].copy_from_slice(&length.to_ne_bytes());
        self
    }

    pub(super) fn with(self, kind: u16, value: &[u8]) -> Self {
        self.and(&attribute(kind, value))
    }

    pub(super) fn and(mut self, attribute: &[u8]) -> Self {
        self.0.extend_from_slice(attribute);
        self.sized()
    }

    /// Marks a request that the kernel answers only in case of an error.
    pub(super) fn unanswered(mut self) -> Self {
        self.0[6..8].copy_from_slice(&REQUEST.to_ne_bytes());
        self
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    #[cfg(test)]
    pub(super) fn length(&self) -> usize {
        self.0.len()
    }
}

/// An attribute, padded to four bytes.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or_default();
    let mut bytes = Vec::with_capacity(value.len() + 8);
    bytes.extend_from_slice(&length.to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub(super) fn nest(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &parts.concat())
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetlinkResponse {
    kind: u16,
    body: Vec<u8>,
}

impl NetlinkResponse {
    pub(super) fn body(&self) -> &[u8] {
        &self.body
    }

    /// The kernel's error, if this is one.
    fn refusal(&self) -> Option<io::Error> {
        let code = i32::from_ne_bytes(*self.body.first_chunk::<4>()?);
        let is_refusal = self.kind == ERROR && code != 0;
        is_refusal.then(|| io::Error::from_raw_os_error(code.wrapping_neg()))
    }

    pub(super) fn kind(&self) -> u16 {
        self.kind
    }

    /// The value of an attribute. `fixed` is the length of the header before the attributes.
    pub(super) fn attribute(&self, fixed: usize, kind: u16) -> Option<&[u8]> {
        values(self.body.get(fixed..)?, kind).next()
    }
}

/// The values of those `attributes` that are of this `kind`.
pub(super) fn values(mut attributes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    let all = std::iter::from_fn(move || {
        let [l0, l1, k0, k1] = *attributes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let value = attributes.get(4..length)?;
        attributes = attributes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([k0, k1]) & !NESTED, value))
    });
    all.filter_map(move |(found, value)| (found == kind).then_some(value))
}

#[derive(Debug)]
pub struct Netlink {
    socket: OwnedFd,
    sequence: u32,
}

impl Netlink {
    /// Opens a connection for addresses and routes.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: netlink_socket(false, 0)?, sequence: 0 })
    }

    /// Opens a connection for the packet filter. A kernel without nftables refuses it.
    pub fn open_filter() -> io::Result<Self> {
        Ok(Self { socket: netlink_socket(true, 0)?, sequence: 0 })
    }

    pub(super) fn into_socket(self) -> OwnedFd {
        self.socket
    }

    pub fn ask(&mut self, message: NetlinkRequest) -> io::Result<()> {
        self.exchange(&[message]).map(drop)
    }

    /// Sends many independent requests. Returns the first error other than `expected`, after all are made.
    pub fn ask_each(&mut self, messages: &[NetlinkRequest], expected: Errno) -> io::Result<()> {
        let mut outcome = Ok(());
        for some in messages.chunks(BATCH) {
            let refusals = self.send(some)?.into_iter().filter_map(|answer| answer.refusal());
            let code = Some(expected.raw_os_error());
            let mut refusals = refusals.filter(|error| error.raw_os_error() != code);
            outcome = outcome.and(refusals.next().map_or(Ok(()), Err));
        }
        outcome
    }

    /// Sends requests that belong together and returns the kernel's answers.
    pub fn exchange(&mut self, messages: &[NetlinkRequest]) -> io::Result<Vec<NetlinkResponse>> {
        let answers = self.send(messages)?;
        answers.iter().find_map(NetlinkResponse::refusal).map_or(Ok(answers), Err)
    }

    /// The kernel has answered everything once it has accepted the messages.
    fn send(&mut self, messages: &[NetlinkRequest]) -> io::Result<Vec<NetlinkResponse>> {
        let mut bytes = Vec::new();
        let first = self.sequence.wrapping_add(1);
        for NetlinkRequest(message) in messages {
            self.sequence = self.sequence.wrapping_add(1);
            let start = bytes.len();
            bytes.extend_from_slice(message);
            if let Some(place) = bytes.get_mut(start + 8..start + 12) {
                place.copy_from_slice(&self.sequence.to_ne_bytes());
            }
        }
        rustix::net::send(&self.socket, &bytes, SendFlags::empty())?;
        let (mut answers, mut buffer) = (Vec::new(), vec![0u8; 65_536]);
        let range = 0..=self.sequence.wrapping_sub(first);
        loop {
            let receive = || rustix::net::recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT);
            match rustix::io::retry_on_intr(receive) {
                Ok((0, _)) | Err(Errno::AGAIN) => break,
                Ok((length, _)) => {
                    let is_ours = |sequence: u32| range.contains(&sequence.wrapping_sub(first));
                    split(buffer.get(..length).unwrap_or_default(), is_ours, &mut answers);
                }
                Err(error) => return Err(error.into()),
            }
        }
        if answers.is_empty() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(answers) }
    }
}

/// Splits a buffer into its messages and adds those whose sequence number matches `is_ours`.
fn split(mut bytes: &[u8], is_ours: impl Fn(u32) -> bool, answers: &mut Vec<NetlinkResponse>) {
    while let Some(header) = bytes.first_chunk::<HEADER_LENGTH>() {
        let word = |at: usize| {
            u32::from_ne_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let length = usize::try_from(word(0)).unwrap_or(usize::MAX);
        let Some(body) = bytes.get(HEADER_LENGTH..length) else { return };
        if is_ours(word(8)) {
            let kind = u16::from_ne_bytes([header[4], header[5]]);
            answers.push(NetlinkResponse { kind, body: body.to_vec() });
        }
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
}

const NEW_LINK: u16 = 16;
const NEW_ADDRESS: u16 = 20;
const DELETE_ADDRESS: u16 = 21;
const NEW_ROUTE: u16 = 24;
const DELETE_ROUTE: u16 = 25;
const GET_ROUTE: u16 = 26;
const NEW_RULE: u16 = 32;
const DELETE_RULE: u16 = 33;

/// Length of `struct rtmsg`, before a route's attributes.
const ROUTE_HEADER: usize = 12;
/// `AF_INET` and `AF_INET6`.
pub(super) const INET: u8 = 2;
pub(super) const INET6: u8 = 10;
/// `IFF_UP`.
const UP: u32 = 1;

const LINK_MTU: u16 = 4;
const LINK_QUEUE_LENGTH: u16 = 13;
const LINK_SPECIFIC: u16 = 26;
const LINK_GSO_SEGMENTS_MAX: u16 = 40;
const LINK_INET6_ADDRESS_MODE: u16 = 8;
/// `IN6_ADDR_GEN_MODE_NONE`: no link-local address, and so no router discovery.
const ADDRESS_MODE_NONE: u8 = 1;

const ADDRESS: u16 = 1;
const ADDRESS_LOCAL: u16 = 2;
const ADDRESS_FLAGS: u16 = 8;
/// `IFA_F_NODAD | IFA_F_NOPREFIXROUTE`: no check for duplicates, because the address is unique, and no
/// automatic route.
const ADDRESS_FLAG_BITS: u32 = 0x02 | 0x200;

const ROUTE_DESTINATION: u16 = 1;
const ROUTE_OUT_INTERFACE: u16 = 4;
const ROUTE_PRIORITY: u16 = 6;
const ROUTE_PREFERRED_SOURCE: u16 = 7;
const ROUTE_METRICS: u16 = 8;
const METRIC_MTU: u16 = 2;
/// `RT_TABLE_MAIN`.
const TABLE_MAIN: u8 = 254;
/// `RTPROT_STATIC`.
const PROTOCOL_STATIC: u8 = 4;
/// `RTN_UNICAST`.
const UNICAST: u8 = 1;
/// `RTN_LOCAL`.
const LOCAL: u8 = 2;
/// `RTN_UNREACHABLE`.
const UNREACHABLE: u8 = 7;

/// The protocol number of raptor's routes and rules in `ip route` and `ip rule`. It is one of the unassigned
/// numbers.
const PROTOCOL_RAPTOR: u8 = 121;
/// Metric with the lowest priority: every other route to the same address comes first.
const LAST: u32 = 2_000_000_000;

const RULE_DESTINATION: u16 = 1;
const RULE_PRIORITY: u16 = 6;
const RULE_PREFIX_LENGTH_SUPPRESSED: u16 = 14;
const RULE_TABLE: u16 = 15;
const RULE_PROTOCOL: u16 = 21;
/// `FR_ACT_TO_TBL`.
const LOOK_UP: u8 = 1;
/// Before the rules of other networks that match all traffic: those of exit nodes begin at 100.
pub const RULE_PREFERENCE: u32 = 90;

fn link(index: u32, flags: u32) -> NetlinkRequest {
    let mut fixed = vec![0; 4];
    fixed.extend_from_slice(&index.to_ne_bytes());
    fixed.extend_from_slice(&flags.to_ne_bytes());
    fixed.extend_from_slice(&flags.to_ne_bytes());
    NetlinkRequest::new(NEW_LINK, 0, &fixed)
}

/// Sets the MTU, the most packets (`segments`) in one piece, and the queue length in pieces.
pub fn prepare_link(index: u32, mtu: u32, segments: u32, queue_length: u32) -> NetlinkRequest {
    resize_link(index, mtu, segments).with(LINK_QUEUE_LENGTH, &queue_length.to_ne_bytes())
}

pub fn no_automatic_address(index: u32) -> NetlinkRequest {
    let mode = attribute(LINK_INET6_ADDRESS_MODE, &[ADDRESS_MODE_NONE]);
    link(index, 0).with(LINK_SPECIFIC, &attribute(u16::from(INET6), &mode))
}

pub fn resize_link(index: u32, mtu: u32, segments: u32) -> NetlinkRequest {
    link(index, 0)
        .with(LINK_MTU, &mtu.to_ne_bytes())
        .with(LINK_GSO_SEGMENTS_MAX, &segments.to_ne_bytes())
}

pub fn raise_link(index: u32) -> NetlinkRequest {
    link(index, UP)
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The family of `address`, and the length of a prefix that has only this address.
pub(super) fn family(address: IpAddr) -> (u8, u8) {
    if address.is_ipv4() { (INET, 32) } else { (INET6, 128) }
}

fn address(kind: u16, flags: u16, index: u32, address: IpAddr) -> NetlinkRequest {
    let (family, prefix) = family(address);
    NetlinkRequest::new(kind, flags, &[[family, prefix, 0, 0], index.to_ne_bytes()].concat())
        .with(ADDRESS_LOCAL, &octets(address))
        .with(ADDRESS, &octets(address))
}

pub fn add_address(index: u32, own: IpAddr) -> NetlinkRequest {
    address(NEW_ADDRESS, CREATE | REPLACE, index, own)
        .with(ADDRESS_FLAGS, &ADDRESS_FLAG_BITS.to_ne_bytes())
}

pub fn remove_address(index: u32, own: IpAddr) -> NetlinkRequest {
    address(DELETE_ADDRESS, 0, index, own)
}

fn route(kind: u16, flags: u16, index: u32, destination: IpAddr) -> NetlinkRequest {
    let (family, prefix) = family(destination);
    let fixed = [family, prefix, 0, 0, TABLE_MAIN, PROTOCOL_STATIC, 0, UNICAST, 0, 0, 0, 0];
    NetlinkRequest::new(kind, flags, &fixed)
        .with(ROUTE_DESTINATION, &octets(destination))
        .with(ROUTE_OUT_INTERFACE, &index.to_ne_bytes())
}

/// Adds a route to `destination` through the device. `source` is the default source address. `mtu` is the
/// path MTU if it is less than the device's.
pub fn add_route(
    index: u32,
    destination: IpAddr,
    source: IpAddr,
    mtu: Option<u32>,
) -> NetlinkRequest {
    let message = route(NEW_ROUTE, CREATE | REPLACE, index, destination)
        .with(ROUTE_PREFERRED_SOURCE, &octets(source));
    match mtu {
        Some(mtu) => message.with(ROUTE_METRICS, &attribute(METRIC_MTU, &mtu.to_ne_bytes())),
        None => message,
    }
}

pub fn remove_route(index: u32, destination: IpAddr) -> NetlinkRequest {
    route(DELETE_ROUTE, 0, index, destination)
}

fn unreachable(kind: u16, flags: u16, destination: IpAddr) -> NetlinkRequest {
    let (family, prefix) = family(destination);
    let fixed = [family, prefix, 0, 0, TABLE_MAIN, PROTOCOL_RAPTOR, 0, UNREACHABLE, 0, 0, 0, 0];
    NetlinkRequest::new(kind, flags, &fixed)
        .with(ROUTE_DESTINATION, &octets(destination))
        .with(ROUTE_PRIORITY, &LAST.to_ne_bytes())
}

/// Makes `destination` unreachable unless another route leads to exactly this address.
pub fn add_unreachable(destination: IpAddr) -> NetlinkRequest {
    unreachable(NEW_ROUTE, CREATE | EXCLUSIVE, destination)
}

pub fn remove_unreachable(destination: IpAddr) -> NetlinkRequest {
    unreachable(DELETE_ROUTE, 0, destination)
}

/// Asks for all routes of a family, in all tables.
pub fn all_routes(family: u8) -> NetlinkRequest {
    let fixed = [family, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    NetlinkRequest::new(GET_ROUTE, ALL, &fixed)
}

/// Asks for the route of a packet to `destination`.
pub fn get_route(destination: IpAddr) -> NetlinkRequest {
    let (family, prefix) = family(destination);
    let fixed = [family, prefix, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    NetlinkRequest::new(GET_ROUTE, 0, &fixed).with(ROUTE_DESTINATION, &octets(destination))
}

/// A network with members' addresses: its first address and the length of its prefix.
pub(super) type Network = (IpAddr, u8);

pub(super) const MESH: Network = (IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 8);

fn rule(kind: u16, flags: u16, (destination, prefix): Network) -> NetlinkRequest {
    let (family, longest) = family(destination);
    let fixed = [family, prefix, 0, 0, TABLE_MAIN, 0, 0, LOOK_UP, 0, 0, 0, 0];
    NetlinkRequest::new(kind, flags, &fixed)
        .with(RULE_DESTINATION, &octets(destination))
        .with(RULE_TABLE, &u32::from(TABLE_MAIN).to_ne_bytes())
        .with(RULE_PREFIX_LENGTH_SUPPRESSED, &u32::from(longest - 1).to_ne_bytes())
        .with(RULE_PROTOCOL, &[PROTOCOL_RAPTOR])
}

/// Adds a rule that looks up routes to single addresses of `network` in the main table before other
/// networks' rules. Without a `preference` it comes before all others.
pub fn add_rule(network: Network, preference: Option<u32>) -> NetlinkRequest {
    let message = rule(NEW_RULE, CREATE | EXCLUSIVE, network);
    match preference {
        Some(preference) => message.with(RULE_PRIORITY, &preference.to_ne_bytes()),
        None => message,
    }
}

/// A prefix of length 0 matches raptor's rule for any network.
pub fn remove_rule(network: Network) -> NetlinkRequest {
    rule(DELETE_RULE, 0, network)
}

pub fn interface_of(route: &NetlinkResponse) -> Option<u32> {
    let value = route.attribute(ROUTE_HEADER, ROUTE_OUT_INTERFACE)?;
    (route.kind() == NEW_ROUTE).then_some(u32::from_ne_bytes(*value.first_chunk::<4>()?))
}

/// The address that [`add_unreachable`] has made unreachable, if this is such a route.
pub fn unreachable_by(route: &NetlinkResponse) -> Option<IpAddr> {
    let header = route.body().first_chunk::<ROUTE_HEADER>()?;
    let is_ours =
        route.kind() == NEW_ROUTE && (header[5], header[7]) == (PROTOCOL_RAPTOR, UNREACHABLE);
    let destination = route.attribute(ROUTE_HEADER, ROUTE_DESTINATION).filter(|_| is_ours)?;
    let ipv6 = destination.first_chunk::<16>().copied().map(IpAddr::from);
    ipv6.or_else(|| destination.first_chunk::<4>().copied().map(IpAddr::from))
}

/// The IPv4 network or own address to which a route delivers packets. None for a default route, also if a VPN
/// has split it into parts.
pub fn network_of(route: &NetlinkResponse) -> Option<Ipv4Range> {
    let [family, prefix, _, _, _, _, _, kind] = *route.body().first_chunk()?;
    let network = *route.attribute(ROUTE_HEADER, ROUTE_DESTINATION)?.first_chunk::<4>()?;
    let delivers = route.kind() == NEW_ROUTE && family == INET && matches!(kind, UNICAST | LOCAL);
    (delivers && prefix >= 8).then_some(Ipv4Range { network: network.into(), prefix })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_attributes_are_aligned() {
        assert_eq!(attribute(8, &[1]), [5, 0, 8, 0, 1, 0, 0, 0]);
        let message = NetlinkRequest::new(1, 0, &[0; 4]).with(8, &[1]);
        assert_eq!(
            u32::from_ne_bytes(message.0[..4].try_into().unwrap()) as usize,
            message.length()
        );
    }

    /// A message in the kernel's format.
    fn answer(kind: u16, sequence: u32, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(HEADER_LENGTH + body.len()).unwrap();
        let head = [length.to_ne_bytes(), [0; 4], sequence.to_ne_bytes(), [0; 4]].concat();
        let mut message = [&head, body].concat();
        message[4..6].copy_from_slice(&kind.to_ne_bytes());
        message
    }

    #[test]
    fn netlink_replies_to_other_requests_are_ignored() {
        let refused = answer(ERROR, 3, &(-17i32).to_ne_bytes());
        let bytes = [answer(ERROR, 2, &[0; 20]), refused, answer(ERROR, 4, &[0; 20])].concat();
        let mut answers = Vec::new();
        split(&bytes, |sequence| sequence > 2, &mut answers);
        let [refused, done] = &answers[..] else { panic!("{answers:?}") };
        assert_eq!(refused.refusal().unwrap().kind(), io::ErrorKind::AlreadyExists);
        assert!(done.refusal().is_none());
        for length in 0..bytes.len() {
            split(&bytes[..length], |_| true, &mut answers);
        }
    }

    #[test]
    fn netlink_routing_messages_have_the_right_length_and_alignment() {
        let own = "fc00::1".parse().unwrap();
        let other = "fc00::2".parse().unwrap();
        for message in [
            prepare_link(7, 1_376, 44, 500),
            resize_link(7, 1_376, 44),
            raise_link(7),
            add_address(7, own),
            add_route(7, other, own, None),
            add_route(7, other, own, Some(1_300)),
            remove_route(7, other),
            add_unreachable(other),
            add_rule(MESH, Some(RULE_PREFERENCE)),
            get_route(other),
        ] {
            let bytes = message.bytes();
            assert_eq!(u32::from_ne_bytes(bytes[..4].try_into().unwrap()) as usize, bytes.len());
            assert_eq!(bytes.len() % 4, 0);
        }
    }
}
