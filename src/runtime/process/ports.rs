//! The ports of a process task: free ones that it is given, and those on which it really listens.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use raptor_model::service::ServiceSpec;
use raptor_sys::process::group_members;
use raptor_sys::sockets;

use crate::health::accepts;

/// Where a program of this computer may listen. Some only take IPv6.
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// All ports that the service names.
pub(crate) fn targets(service: &ServiceSpec) -> BTreeSet<u16> {
    let published = service.ports.iter().map(|port| port.target);
    published.chain(service.expose.iter().copied()).collect()
}

/// A free port for each of `targets`. Those in `before` are kept as long as they are free.
pub(super) fn assign(
    targets: &BTreeSet<u16>,
    before: &BTreeMap<u16, u16>,
) -> io::Result<BTreeMap<u16, u16>> {
    // All stay open until the last one is chosen, so that they differ.
    let listen = |target: &u16| {
        let before = before.get(target).and_then(|port| listen(*port).ok());
        let listener = before.map_or_else(|| listen(0), Ok)?;
        Ok((*target, listener))
    };
    let listeners: Vec<(u16, TcpListener)> =
        targets.iter().map(listen).collect::<io::Result<_>>()?;
    listeners
        .into_iter()
        .map(|(target, listener)| Ok((target, listener.local_addr()?.port())))
        .collect()
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

/// Where a program of the process group `group` accepts connections for `target`: at the port `given`, or at
/// `target` itself if it ignores that.
pub(super) async fn find(group: i32, target: u16, given: u16) -> Option<SocketAddr> {
    for port in [given, target] {
        for ip in LOOPBACK {
            let address = SocketAddr::new(ip, port);
            // Something else may listen at a well-known port: only the sockets tell whose it is.
            if accepts(address).await && listens(group, port) {
                return Some(address);
            }
        }
    }
    None
}

/// Whether a process of the group has a listening socket at `port`.
fn listens(group: i32, port: u16) -> bool {
    let inodes = sockets::tcp_listeners_at(port);
    group_members(group).iter().any(|process| process.has_socket(&inodes))
}

#[cfg(test)]
mod tests {
    use raptor_sys::process::ProcessStat;

    use super::*;

    fn own_group() -> i32 {
        ProcessStat::read(i32::try_from(std::process::id()).unwrap()).unwrap().group
    }

    #[test]
    fn ports_differ_and_are_kept_while_they_are_free() {
        let targets = BTreeSet::from([80, 443, 5432]);
        let first = assign(&targets, &BTreeMap::new()).unwrap();
        assert_eq!(first.values().collect::<BTreeSet<_>>().len(), 3);
        let _taken = TcpListener::bind(("127.0.0.1", first[&443])).unwrap();
        let second = assign(&targets, &first).unwrap();
        assert_eq!((second[&80], second[&5432]), (first[&80], first[&5432]));
        assert_ne!(second[&443], first[&443]);
    }

    #[tokio::test]
    async fn only_a_port_of_the_own_process_group_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let found = find(own_group(), 1, address.port()).await;
        assert_eq!(found, Some(address));
        // A program that ignores the given port.
        assert_eq!(find(own_group(), address.port(), 1).await, Some(address));
        assert_eq!(find(1, address.port(), 1).await, None, "another group's port");
        drop(listener);
        assert_eq!(find(own_group(), 1, address.port()).await, None);
    }
}
