//! A netlink socket that sends many requests at once and collects the kernel's responses.

#[cfg_attr(target_os = "linux", path = "socket/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "socket/unsupported.rs")]
pub(crate) mod os;

use std::io;
use std::os::fd::OwnedFd;

use netlink_packet_core::{Emitable, NLM_F_ACK, NLM_F_REQUEST, NetlinkBuffer, NetlinkHeader};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};

/// The length of `struct nlmsghdr`.
pub(crate) const NLMSG_HDRLEN: usize = NetlinkHeader::LEN;
const NLMSG_ALIGNTO: usize = 4;
const NLMSG_ERROR: u16 = 2;

/// The maximum number of independent requests in one send call. Their responses must fit into the
/// socket's queue.
const REQUESTS_PER_SEND: usize = 64;

const RECEIVE_BUFFER_BYTES: usize = 65_536;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Protocol {
    Route,
    Netfilter,
}

/// A message to the kernel. It gets its sequence number when it is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    kind: u16,
    flags: u16,
    payload: Vec<u8>,
}

impl Request {
    pub(crate) fn new(kind: u16, flags: u16, payload: Vec<u8>) -> Self {
        Self { kind, flags: flags | NLM_F_REQUEST | NLM_F_ACK, payload }
    }

    pub(crate) fn from_message(kind: u16, flags: u16, message: &impl Emitable) -> Self {
        let mut payload = Vec::new();
        // An attribute beyond 64 KiB leaves the payload empty, so the kernel rejects the request.
        let _ = message.emit(&mut payload);
        Self::new(kind, flags, payload)
    }

    /// Makes the kernel respond only if the request fails.
    pub(crate) fn without_acknowledgement(mut self) -> Self {
        self.flags &= !NLM_F_ACK;
        self
    }

    pub(crate) fn encode(&self, sequence: u32) -> Vec<u8> {
        let mut header = NetlinkHeader::default();
        header.length = u32::try_from(NLMSG_HDRLEN + self.payload.len()).unwrap_or(u32::MAX);
        header.message_type = self.kind;
        header.flags = self.flags;
        header.sequence_number = sequence;

        let mut bytes = Vec::new();
        // A header has only numbers, so encoding it cannot fail.
        let _ = header.emit(&mut bytes);
        bytes.extend_from_slice(&self.payload);
        bytes
    }

    /// Returns the encoded request in hexadecimal, for comparison with recorded requests.
    pub(crate) fn to_hex(&self) -> String {
        data_encoding::HEXLOWER.encode(&self.encode(0))
    }
}

/// A message from the kernel.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) kind: u16,
    pub(crate) payload: Vec<u8>,
    sequence: u32,
}

impl Response {
    /// Returns the error that this message reports. An acknowledgement is an error message with the
    /// code 0.
    fn error(&self) -> Option<io::Error> {
        let code = i32::from_ne_bytes(*self.payload.first_chunk()?);
        if self.kind != NLMSG_ERROR || code == 0 {
            return None;
        }
        Some(io::Error::from_raw_os_error(code.wrapping_neg()))
    }
}

/// A connection to the kernel for the requests of [`crate::link`] and [`crate::route`].
#[derive(Debug)]
pub struct Netlink {
    socket: OwnedFd,
    sequence: u32,
}

impl Netlink {
    /// Opens a connection.
    ///
    /// # Errors
    ///
    /// Fails if the system has no netlink, or if the process cannot open another socket.
    pub fn open() -> io::Result<Self> {
        Self::open_protocol(Protocol::Route)
    }

    pub(crate) fn open_protocol(protocol: Protocol) -> io::Result<Self> {
        Ok(Self { socket: os::open(protocol, 0)?, sequence: 0 })
    }

    pub(crate) fn into_socket(self) -> OwnedFd {
        self.socket
    }

    /// Performs one request.
    ///
    /// # Errors
    ///
    /// Returns the kernel's error.
    pub fn execute(&mut self, request: Request) -> io::Result<()> {
        self.exchange(&[request]).map(drop)
    }

    /// Performs independent requests, and continues if the kernel rejects some of them.
    ///
    /// # Errors
    ///
    /// Returns the kernel's first error other than `ignored`.
    pub fn execute_each(&mut self, requests: &[Request], ignored: Errno) -> io::Result<()> {
        let mut first_error = None;
        for chunk in requests.chunks(REQUESTS_PER_SEND) {
            for error in self.send(chunk)?.iter().filter_map(Response::error) {
                if error.raw_os_error() != Some(ignored.raw_os_error()) {
                    first_error.get_or_insert(error);
                }
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Sends requests that belong together. Returns the kernel's responses, or its first error.
    pub(crate) fn exchange(&mut self, requests: &[Request]) -> io::Result<Vec<Response>> {
        let responses = self.send(requests)?;
        match responses.iter().find_map(Response::error) {
            Some(error) => Err(error),
            None => Ok(responses),
        }
    }

    fn send(&mut self, requests: &[Request]) -> io::Result<Vec<Response>> {
        let first_sequence = self.sequence.wrapping_add(1);
        let mut bytes = Vec::new();
        for request in requests {
            self.sequence = self.sequence.wrapping_add(1);
            bytes.extend(request.encode(self.sequence));
        }
        rustix::net::send(&self.socket, &bytes, SendFlags::empty())?;

        // The kernel handles requests during the system call, so there is no need to wait for
        // responses.
        let mut responses = Vec::new();
        let mut buffer = vec![0u8; RECEIVE_BUFFER_BYTES];
        loop {
            let receive = || rustix::net::recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT);
            match rustix::io::retry_on_intr(receive) {
                Ok((0, _)) | Err(Errno::AGAIN) => break,
                Ok((length, _)) => responses.extend(parse_responses(&buffer[..length])),
                Err(error) => return Err(error.into()),
            }
        }

        // An earlier call that failed may have left its responses in the queue.
        retain_sequences(&mut responses, first_sequence, self.sequence);
        if responses.is_empty() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(responses)
    }
}

/// Splits a datagram into its messages. Stops at the first malformed message.
fn parse_responses(mut datagram: &[u8]) -> Vec<Response> {
    let mut responses = Vec::new();
    while let Ok(message) = NetlinkBuffer::new(datagram) {
        let payload = message.payload();
        responses.push(Response {
            kind: message.message_type(),
            payload: payload.to_vec(),
            sequence: message.sequence_number(),
        });

        let length = (NLMSG_HDRLEN + payload.len()).next_multiple_of(NLMSG_ALIGNTO);
        datagram = datagram.get(length..).unwrap_or_default();
    }
    responses
}

/// Keeps the responses with sequence numbers from `first` to `last`. The numbers may wrap around.
fn retain_sequences(responses: &mut Vec<Response>, first: u32, last: u32) {
    responses.retain(|response| response.sequence.wrapping_sub(first) <= last.wrapping_sub(first));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acknowledgement(sequence: u32, code: i32) -> Vec<u8> {
        Request::new(NLMSG_ERROR, 0, code.to_ne_bytes().to_vec()).encode(sequence)
    }

    #[test]
    fn netlink_replies_to_other_requests_are_ignored() {
        let datagram =
            [acknowledgement(2, 0), acknowledgement(3, -17), acknowledgement(4, 0)].concat();

        let mut responses = parse_responses(&datagram);
        retain_sequences(&mut responses, 3, 4);

        let [rejected, accepted] = &responses[..] else { panic!("{responses:?}") };
        assert_eq!(rejected.error().unwrap().kind(), io::ErrorKind::AlreadyExists);
        assert!(accepted.error().is_none());
    }

    #[test]
    fn truncated_netlink_replies_are_ignored() {
        let message = acknowledgement(1, 0);
        let datagram = message.repeat(3);
        for length in 0..datagram.len() {
            assert_eq!(parse_responses(&datagram[..length]).len(), length / message.len());
        }
    }
}
