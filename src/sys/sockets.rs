//! Lists the sockets of a network namespace from `/proc/net/tcp` and `/proc/net/udp` (proc(5)).
//!
//! The crate procfs is not used, because it parses a whole table before it returns the first line.
//! See [`parse_listening`] for why that matters.

use std::fs::File;
use std::io::{BufRead, BufReader};

/// The code of the TCP state `LISTEN` in the tables.
const LISTEN: &str = "0A";

/// The address `::1` as the tables show it.
const IPV6_LOOPBACK: &str = "00000000000000000000000001000000";

/// One socket from a table in `/proc/net`.
pub struct Socket {
    /// The local port of the socket.
    pub port: u16,
    /// Whether the socket is bound to a loopback address, so that only processes of the same
    /// machine or container reach it.
    pub is_loopback: bool,
    is_listening: bool,
    /// The inode, which appears in `/proc/PID/fd` as `socket:[INODE]`.
    inode: u64,
}

impl Socket {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let (address, port) = fields.get(1)?.split_once(':')?;
        // Addresses are numbers in the byte order of this machine; 127.0.0.1 is `0100007F`.
        let is_loopback =
            (address.len() == 8 && address.ends_with("7F")) || address == IPV6_LOOPBACK;
        Some(Self {
            port: u16::from_str_radix(port, 16).ok()?,
            is_loopback,
            is_listening: *fields.get(3)? == LISTEN,
            inode: fields.get(9).and_then(|inode| inode.parse().ok()).unwrap_or_default(),
        })
    }
}

/// Parses all sockets of a table such as `/proc/net/udp`, and skips malformed lines.
pub fn parse_table(table: impl BufRead) -> impl Iterator<Item = Socket> {
    let lines = table.lines().skip(1).map_while(Result::ok);
    lines.filter_map(|line| Socket::parse(&line))
}

/// Parses the listening sockets of a TCP table, and stops reading after them.
///
/// The kernel lists these sockets first. There can be tens of thousands of other sockets, which
/// would take a second to read.
pub fn parse_listening(table: impl BufRead) -> impl Iterator<Item = Socket> {
    parse_table(table).take_while(|socket| socket.is_listening)
}

/// Returns the inodes of the TCP sockets that listen on `port`.
pub fn tcp_listeners_at(port: u16) -> Vec<u64> {
    inodes_at(port, tables("tcp").flat_map(parse_listening))
}

/// Returns the inodes of the UDP sockets that are bound to `port`.
pub fn udp_sockets_at(port: u16) -> Vec<u64> {
    inodes_at(port, tables("udp").flat_map(parse_table))
}

/// Returns a UDP socket that is bound to `port`, preferring a socket that is not limited to
/// loopback.
pub fn udp_socket_at(port: u16) -> Option<Socket> {
    let bound = tables("udp").flat_map(parse_table).filter(|socket| socket.port == port);
    bound.min_by_key(|socket| socket.is_loopback)
}

/// Opens the IPv4 and IPv6 tables of `protocol`, as far as they exist.
fn tables(protocol: &str) -> impl Iterator<Item = BufReader<File>> {
    let files = ["", "6"].map(|version| File::open(format!("/proc/net/{protocol}{version}")));
    files.into_iter().flatten().map(BufReader::new)
}

fn inodes_at(port: u16, sockets: impl Iterator<Item = Socket>) -> Vec<u64> {
    sockets.filter(|socket| socket.port == port).map(|socket| socket.inode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_ports_are_those_that_others_reach() {
        let listening = |table: &str| -> Vec<u16> {
            let open = parse_listening(table.as_bytes()).filter(|socket| !socket.is_loopback);
            open.map(|socket| socket.port).collect()
        };
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt
   0: 00000000:1F40 00000000:0000 0A 00000000:00000000 00:00000000 00000000
   1: 0B00007F:9C40 00000000:0000 0A 00000000:00000000 00:00000000 00000000
   2: 020012AC:1F41 030012AC:9C42 01 00000000:00000000 00:00000000 00000000
";
        assert_eq!(listening(table), [8000]);
        let table = "  sl  local_address remote_address st
   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0
   1: 00000000000000000000000001000000:0051 00000000000000000000000000000000:0000 0A 0
   2: B80D0120000000000000000001000000:0052 00000000000000000000000000000000:0000 0A 0
";
        assert_eq!(listening(table), [80, 82]);
    }

    /// A busy server leaves thousands of closed connections. Reading them would hold up the agent.
    #[test]
    fn reading_ends_after_the_listening_sockets() {
        use std::io::{BufReader, Read};

        let line = "   0: 00000000:1F40 00000000:0000 0A 0 0 0 0 0 7\n";
        let closed = line.replace(" 0A ", " 06 ");
        let text = format!("  sl\n{line}{}", closed.repeat(100_000));
        let mut rest = text.as_bytes();
        let length = rest.len();
        let found: Vec<Socket> = parse_listening(BufReader::new(rest.by_ref())).collect();
        assert_eq!((found.len(), found[0].inode), (1, 7));
        assert!(length - rest.len() < 10_000);
    }
}
