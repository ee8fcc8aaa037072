//! Configures the kernel's network without other programs (`netlink(7)`). Functions without side effects
//! build the messages, here and in [`crate::tun::routing`] and [`crate::tun::netfilter`]. One
//! socket sends many at once.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, netlink,
};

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

    /// Adds an encoded attribute.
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

/// An attribute that contains others.
pub(super) fn nest(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &parts.concat())
}

/// One message from the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetlinkResponse {
    kind: u16,
    body: Vec<u8>,
}

impl NetlinkResponse {
    /// The content after its header.
    pub(super) fn body(&self) -> &[u8] {
        &self.body
    }

    /// The kernel's error, if this is one.
    fn refusal(&self) -> Option<io::Error> {
        let code = i32::from_ne_bytes(*self.body.first_chunk::<4>()?);
        let is_refusal = self.kind == ERROR && code != 0;
        is_refusal.then(|| io::Error::from_raw_os_error(code.wrapping_neg()))
    }

    /// Its type.
    pub(super) fn kind(&self) -> u16 {
        self.kind
    }

    /// The value of an attribute. `fixed` is the length of the header before the attributes.
    pub(super) fn attribute(&self, fixed: usize, kind: u16) -> Option<&[u8]> {
        let mut rest = self.body.get(fixed..)?;
        while let Some([l0, l1, k0, k1]) = rest.first_chunk::<4>() {
            let length = usize::from(u16::from_ne_bytes([*l0, *l1]));
            let value = rest.get(4..length)?;
            if u16::from_ne_bytes([*k0, *k1]) == kind {
                return Some(value);
            }
            rest = rest.get(length.next_multiple_of(4)..)?;
        }
        None
    }
}

/// A connection to the network configuration of this network namespace.
#[derive(Debug)]
pub struct Netlink {
    socket: OwnedFd,
    sequence: u32,
}

impl Netlink {
    /// Opens a connection for addresses and routes.
    ///
    /// # Errors
    /// An error of the operating system.
    pub fn open() -> io::Result<Self> {
        // NETLINK_ROUTE has the number 0.
        Self::connect(None)
    }

    /// Opens a connection for the packet filter.
    ///
    /// # Errors
    /// An error of the operating system. A kernel without nftables refuses such connections.
    pub fn open_filter() -> io::Result<Self> {
        Self::connect(Some(netlink::NETFILTER))
    }

    fn connect(protocol: Option<Protocol>) -> io::Result<Self> {
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            protocol,
        )?;
        rustix::net::bind(&socket, &netlink::SocketAddrNetlink::new(0, 0))?;
        Ok(Self { socket, sequence: 0 })
    }

    /// Sends one request.
    ///
    /// # Errors
    /// An error of the kernel.
    pub fn ask(&mut self, message: NetlinkRequest) -> io::Result<()> {
        self.exchange(&[message]).map(drop)
    }

    /// Sends many independent requests.
    ///
    /// # Errors
    /// The first error other than `expected`. The other requests are made nevertheless.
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
    ///
    /// # Errors
    /// The kernel's first error.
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
        let kernel = netlink::SocketAddrNetlink::new(0, 0);
        rustix::net::sendto(&self.socket, &bytes, SendFlags::empty(), &kernel)?;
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
}
