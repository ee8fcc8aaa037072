//! Checks whether this machine's firewall accepts packets from members. Gives the kernel a datagram that
//! seems to come from a member, for a socket of this process. It passes the firewall like any other, and
//! nothing is sent over the network.

use std::io;
use std::net::{Ipv6Addr, UdpSocket};

use crate::tun::device::DeviceFile;
use crate::tun::packet::{
    IPV6_HEADER, UDP, UDP_CHECKSUM_OFFSET, UDP_HEADER, complete_checksum, partial_checksum,
    pseudo_header_sum, put_u16,
};

/// The datagram's content, for people who see it in a log.
const CONTENT: &[u8] = b"raptor: does this machine's firewall let members in?";
/// After this many lost datagrams in a row, the firewall is reported.
const LOST_MIN: u32 = 2;

/// The repeated check.
#[derive(Debug)]
pub struct FirewallCheck {
    own: Ipv6Addr,
    /// The socket that should have received the last datagram.
    socket: Option<UdpSocket>,
    lost: u32,
}

impl FirewallCheck {
    /// The check for the machine with the mesh address `own`.
    pub fn new(own: Ipv6Addr) -> Self {
        Self { own, socket: None, lost: 0 }
    }

    /// Checks whether the last datagram has arrived, and sends the next one with the address of `member`.
    /// Returns whether the firewall drops them.
    pub fn probe(&mut self, device: &DeviceFile, member: Ipv6Addr) -> bool {
        if let Some(socket) = self.socket.take() {
            let has_arrived = socket.recv(&mut [0; CONTENT.len()]).is_ok();
            self.lost = if has_arrived { 0 } else { self.lost.saturating_add(1) };
        }
        // Without a socket or a device there is no result, and the next call tries again.
        self.socket = self.send(device, member).ok();
        self.lost >= LOST_MIN
    }

    /// Use another port each time, so that a firewall rule for a single port does not change the result.
    fn send(&self, device: &DeviceFile, member: Ipv6Addr) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((self.own, 0))?;
        socket.set_nonblocking(true)?;
        let port = socket.local_addr()?.port();
        socket.connect((member, port))?;
        device.write_packet(&datagram(member, self.own, port))?;
        Ok(socket)
    }
}

/// [`CONTENT`] from `port` of `source` to the same port of `destination`.
fn datagram(source: Ipv6Addr, destination: Ipv6Addr, port: u16) -> Vec<u8> {
    const LENGTH: usize = UDP_HEADER + CONTENT.len();
    const HOP_LIMIT: u8 = 64;
    let length = u16::try_from(LENGTH).unwrap_or_default().to_be_bytes();
    let mut packet = vec![0x60, 0, 0, 0, length[0], length[1], UDP, HOP_LIMIT];
    packet.extend_from_slice(&source.octets());
    packet.extend_from_slice(&destination.octets());
    for field in [port.to_be_bytes(), port.to_be_bytes(), length, [0; 2]] {
        packet.extend_from_slice(&field);
    }
    packet.extend_from_slice(CONTENT);
    let sum = partial_checksum(pseudo_header_sum(&packet, UDP), LENGTH);
    put_u16(&mut packet, IPV6_HEADER + UDP_CHECKSUM_OFFSET, sum);
    complete_checksum(&mut packet, IPV6_HEADER, UDP_CHECKSUM_OFFSET);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tun::packet::{Transport, addresses, fold, sum, transport};

    #[test]
    fn firewall_probe_datagram_is_valid() {
        let (member, own) = ("fc00::1".parse().unwrap(), "fc00::2".parse().unwrap());
        let packet = datagram(member, own, 40_001);
        assert_eq!(addresses(&packet), Some((member, own)));
        assert_eq!(transport(&packet), Some((Transport::Udp, IPV6_HEADER + UDP_HEADER)));
        let length = u32::try_from(packet.len() - IPV6_HEADER).unwrap();
        let total = sum(pseudo_header_sum(&packet, UDP) + length, &packet[IPV6_HEADER..]);
        assert_eq!(fold(total), 0xffff);
    }
}
