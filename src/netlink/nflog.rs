//! Receives the packets that [`crate::nftables::Expr::Log`] copies to user space. The constants are
//! from the kernel's `include/uapi/linux/netfilter/nfnetlink_log.h`.

use std::io;
use std::os::fd::OwnedFd;

use crate::attributes::{self, Attributes};
use crate::nftables::uapi::{NFGENMSG_LEN, NFPROTO_UNSPEC, nfgenmsg};
use crate::socket::{NLMSG_HDRLEN, Netlink, Protocol, Request, os};

const NFNL_SUBSYS_ULOG: u16 = 4;
const NFULNL_MSG_CONFIG: u16 = (NFNL_SUBSYS_ULOG << 8) + 1;
const NFULA_CFG_CMD: u16 = 1;
const NFULA_CFG_MODE: u16 = 2;
const NFULA_CFG_QTHRESH: u16 = 5;
const NFULNL_CFG_CMD_BIND: u8 = 1;
const NFULNL_COPY_PACKET: u8 = 2;
const NFULA_PAYLOAD: u16 = 9;

/// The highest log group number that [`listen`] tries to bind.
const LAST_GROUP: u16 = 16;

/// A socket that receives one datagram for each packet that is logged to `group`. See
/// [`packet_in`].
#[derive(Debug)]
pub struct Listener {
    /// The netlink socket from which the caller reads the datagrams.
    pub socket: OwnedFd,
    /// The number of the log group, for use in [`crate::nftables::Expr::Log`].
    pub group: u16,
}

/// Listens to the first free log group. A group can have only one listener.
///
/// # Errors
///
/// Fails if no group is free, if the kernel lacks `nfnetlink_log`, or without `CAP_NET_ADMIN`.
pub fn listen(receive_buffer_bytes: usize) -> io::Result<Listener> {
    let mut netlink = Netlink::open_protocol(Protocol::Netfilter)?;
    let mut group = 1;
    while let Err(error) = netlink.execute(bind(group)) {
        if group == LAST_GROUP {
            return Err(error);
        }
        group += 1;
    }

    let socket = netlink.into_socket();
    os::force_receive_buffer_size(&socket, receive_buffer_bytes);
    Ok(Listener { socket, group })
}

/// Returns the IP packet in a datagram that a [`Listener`] has received.
pub fn packet_in(datagram: &[u8]) -> Option<&[u8]> {
    attributes::find(datagram.get(NLMSG_HDRLEN + NFGENMSG_LEN..)?, NFULA_PAYLOAD)
}

/// Returns the request that subscribes to a log group, so that each packet is delivered whole and
/// without delay.
fn bind(group: u16) -> Request {
    // `struct nfulnl_msg_config_mode`: the most bytes to copy, the mode, and padding.
    let mode = [&u32::from(u16::MAX).to_be_bytes()[..], &[NFULNL_COPY_PACKET, 0]].concat();
    let attributes = Attributes::new()
        .bytes(NFULA_CFG_CMD, &[NFULNL_CFG_CMD_BIND])
        .bytes(NFULA_CFG_MODE, &mode)
        .be32(NFULA_CFG_QTHRESH, 1);

    let payload = [&nfgenmsg(NFPROTO_UNSPEC, group), attributes.as_bytes()].concat();
    Request::new(NFULNL_MSG_CONFIG, 0, payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_group_request_has_the_recorded_bytes() {
        let recorded = "300000000104050000000000000000000000000105000100010000000a0002000000ffff02000000\
                        0800050000000001";
        assert_eq!(bind(1).to_hex(), recorded);
    }
}
