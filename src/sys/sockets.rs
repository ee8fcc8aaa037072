//! Lists the sockets of a network namespace from `/proc/net/tcp` and `/proc/net/udp` (proc(5)).
//!
//! The crate procfs is not used, because it parses a whole table before it returns the first line.
//! See [`parse_listening`] for why that matters.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::{Command, Stdio};

/// The code of the TCP state `LISTEN` in the tables.
const LISTEN: &str = "0A";

/// The address `::1` as the tables show it.
const IPV6_LOOPBACK: &str = "00000000000000000000000001000000";

/// How often a table is read before a connection counts as missing from it.
const TABLE_READS_MAX: usize = 3;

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

/// Returns whether a process of one of the `users` on this host has opened the TCP connection from
/// `client` to `server`. This blocks.
///
/// # Errors
///
/// Fails if the system has neither `/proc/net/tcp` nor `lsof`.
pub fn is_connection_of(users: &[u32], client: SocketAddr, server: SocketAddr) -> io::Result<bool> {
    if tables("tcp").next().is_none() {
        return lsof_finds_connection(users, client, server);
    }

    // The kernel produces the table page by page, and may skip a line if other connections close
    // meanwhile.
    let find_user = |_| tables("tcp").find_map(|table| user_of_connection(table, client, server));
    Ok((0..TABLE_READS_MAX).find_map(find_user).is_some_and(|user| users.contains(&user)))
}

/// Finds the user that owns the socket from `client` to `server` in a TCP table.
fn user_of_connection(table: impl BufRead, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    table.lines().map_while(Result::ok).find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, remote, _, _, _, _, user, _, inode, ..] = fields[..] else { return None };
        // A socket that its process has closed has no inode, and is listed as root's.
        if inode == "0" || !is_same(local, client) || !is_same(remote, server) {
            return None;
        }
        user.parse().ok()
    })
}

/// Returns how many bytes the TCP sockets with these local addresses have yet to deliver to their
/// peers. Returns 0 on a system without `/proc`. This blocks.
pub fn unsent_bytes(locals: &[SocketAddr]) -> u64 {
    let lines = tables("tcp").flat_map(|table| table.lines().map_while(Result::ok));
    let queued = lines.filter_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, _, _, queues, ..] = fields[..] else { return None };
        if !locals.iter().any(|address| is_same(local, *address)) {
            return None;
        }
        u64::from_str_radix(queues.split_once(':')?.0, 16).ok()
    });
    queued.sum()
}

/// Returns whether a `field` of a table is `address`.
fn is_same(field: &str, address: SocketAddr) -> bool {
    parse_address(field) == Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

/// Parses an address such as `0100007F:0050`. Each group of eight digits is a number in the byte
/// order of this machine.
fn parse_address(field: &str) -> Option<SocketAddr> {
    let (digits, port) = field.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }

    let address: IpAddr = match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => Ipv4Addr::from(octets).into(),
        Err(bytes) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into(),
    };
    Some(SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// Does the work of [`is_connection_of`] on a system without `/proc`, such as macOS.
fn lsof_finds_connection(
    users: &[u32],
    client: SocketAddr,
    server: SocketAddr,
) -> io::Result<bool> {
    let users: Vec<String> = users.iter().map(u32::to_string).collect();
    let output = Command::new("lsof")
        .args(["-nP", "-Fn", "-a", "-u", &users.join(","), &format!("-iTCP:{}", client.port())])
        .stdin(Stdio::null())
        .output()?;
    let name = format!("n{client}->{server}");
    Ok(String::from_utf8_lossy(&output.stdout).lines().any(|line| line == name))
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

    #[test]
    fn connection_belongs_to_the_user_who_has_opened_it() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = std::net::TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        let me = rustix::process::geteuid().as_raw();
        assert!(is_connection_of(&[me], client, server).unwrap());
        assert!(!is_connection_of(&[me + 1], client, server).unwrap());
    }

    #[test]
    fn closed_socket_is_not_taken_for_one_of_root() {
        let table = "  sl  local_address rem_address st tx:rx tr:when retrnsmt uid timeout inode
   0: 0100007F:0438 0100007F:0001 01 0:0 0:0 0 1000 0 7
   1: 0100007F:0001 0100007F:0438 01 0:0 0:0 0 1001 0 8
   2: 0100007F:0002 0100007F:0438 05 0:0 0:0 0 0 0 0
   3: 0000000000000000FFFF00000100007F:0003 0000000000000000FFFF00000100007F:0438 01 0:0 0:0 0 1002 0 9
";
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let user = |port| user_of_connection(table.as_bytes(), at(port), at(1080));
        assert_eq!([1, 2, 3, 4].map(user), [Some(1001), None, Some(1002), None]);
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
