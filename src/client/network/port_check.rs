//! Connects to a member's published TCP ports from this host, to find those that a firewall blocks.
//!
//! Only the host that SSH connects to is tried. An address that a member reports may be anybody's,
//! and so may the host name of a route.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use raptor_model::exposure::{OpenPorts, Scope, is_public};
use raptor_planner::services::status::ServiceReport;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::connect::endpoint::Endpoint;

/// The timeout for a DNS lookup or a connection. It leaves time to retransmit one lost packet.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of ports that are tried, starting with the lowest. A Compose file may publish
/// thousands.
const MAX_PORTS: usize = 64;

/// The advice that accompanies a warning about unreachable ports.
pub(crate) const UNREACHABLE_PORTS_HINT: &str = "unless that is intended, change the firewall of the host or its provider; \
                          unlike Docker, raptor does not bypass ufw, firewalld or INPUT";

/// Returns the caveat to print after "open to all", or an empty string if `ports` are not public.
/// raptor knows whom its gateway accepts, but not what a firewall lets through.
pub fn firewall_caveat(ports: &OpenPorts) -> &'static str {
    if ports.scope == Scope::Public { ", unless a firewall blocks it" } else { "" }
}

/// The result of connecting to a member's published ports from this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PortCheck {
    /// Every port that should accept connections from this host did so.
    #[default]
    Passed,
    /// The member publishes ports, but this host is the member itself or has no direct route to it.
    NotTried,
    /// Connecting to these addresses failed or timed out.
    Unreachable(Vec<SocketAddr>),
}

impl PortCheck {
    /// Tries the ports that `services` publish on `member`. `endpoint` is the member's SSH login.
    pub async fn run(
        member: &str,
        endpoint: Option<&Endpoint>,
        services: &[ServiceReport],
    ) -> Self {
        let open = external_ports(member, services);
        if open.is_empty() {
            return Self::Passed;
        }

        match direct_address(endpoint).await {
            Some(address) => Self::connect(address, &open).await,
            None => Self::NotTried,
        }
    }

    async fn connect(address: IpAddr, open: &[OpenPorts]) -> Self {
        let mut attempts = Vec::new();
        for port in ports_at(address, open).into_iter().take(MAX_PORTS) {
            attempts.push(if_unreachable(SocketAddr::new(address, port)));
        }

        let failed: Vec<SocketAddr> = join_all(attempts).await.into_iter().flatten().collect();
        if failed.is_empty() { Self::Passed } else { Self::Unreachable(failed) }
    }

    /// Describes the unreachable ports, if there are any.
    pub fn warning(&self, member: &str) -> Option<String> {
        let Self::Unreachable(addresses) = self else { return None };
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        Some(format!(
            "{member} publishes {}, which this computer cannot reach",
            addresses.join(", ")
        ))
    }
}

/// Returns the ports that ready services publish on `member` to clients outside the mesh.
fn external_ports(member: &str, services: &[ServiceReport]) -> Vec<OpenPorts> {
    services
        .iter()
        .filter(|service| service.counts.is_some_and(|counts| counts.ready > 0))
        // The web server in front of the gateway is then known to be the cause, and not a firewall.
        .filter(|service| {
            let mut unforwarded =
                service.unpublished.iter().filter(|port| port.forwarding.is_some());
            !unforwarded.any(|port| port.members.iter().any(|name| name.as_str() == member))
        })
        .flat_map(|service| &service.open)
        .filter(|open| open.scope > Scope::Mesh && open.members.iter().any(|name| name == member))
        .cloned()
        .collect()
}

/// Resolves the host of an SSH endpoint. Returns `None` if this host has no direct route to it.
async fn direct_address(endpoint: Option<&Endpoint>) -> Option<IpAddr> {
    let endpoint = endpoint?;
    if matches!(endpoint, Endpoint::Ssh(ssh) if ssh.via.is_some()) {
        return None;
    }

    let host = endpoint.host()?.to_owned();
    let mut addresses = timeout(TIMEOUT, lookup_host((host, 0_u16))).await.ok()?.ok()?;
    let address = addresses.next()?.ip();

    // A login on loopback is usually a forwarded port of a virtual machine.
    if address.is_loopback() { None } else { Some(address) }
}

/// Returns the TCP ports that should accept a connection to `address`.
fn ports_at(address: IpAddr, open: &[OpenPorts]) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for group in open {
        let listens = group.address.is_none_or(|bound| {
            bound == address || (bound.is_unspecified() && bound.is_ipv4() == address.is_ipv4())
        });
        if listens && (group.scope == Scope::Public || !is_public(address)) {
            ports.extend(group.ports.iter().map(String::as_str).filter_map(tcp_port));
        }
    }
    ports
}

/// Parses the TCP port in an entry of [`OpenPorts::ports`], such as `5432/tcp` or
/// `https://example.org/api`.
fn tcp_port(entry: &str) -> Option<u16> {
    let Some((scheme, rest)) = entry.split_once("://") else {
        return entry.strip_suffix("/tcp")?.parse().ok();
    };
    match rest.split('/').next()?.rsplit_once(':') {
        Some((_, port)) => port.parse().ok(),
        None if scheme == "https" => Some(443),
        None => Some(80),
    }
}

/// Connects to `address`, and returns it if the connection fails.
async fn if_unreachable(address: SocketAddr) -> Option<SocketAddr> {
    match timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => None,
        // The gateway has accepted the connection and closed it.
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionReset => None,
        _ => Some(address),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    fn open(scope: Scope, ports: &str) -> OpenPorts {
        OpenPorts {
            ports: ports.split(' ').map(str::to_owned).collect(),
            members: Vec::new(),
            address: None,
            scope,
            public_addresses: BTreeSet::new(),
            awaits_consent: false,
        }
    }

    #[test]
    fn only_tcp_ports_that_are_open_at_the_address_are_tried() {
        let groups = [
            open(Scope::Public, "25/tcp 53/udp any:9/tcp https://a.test/b:1 http://*:81"),
            open(Scope::Private, "5432/tcp"),
        ];
        let ports = |address: &str| ports_at(address.parse().unwrap(), &groups);
        assert_eq!(ports("203.0.113.5"), BTreeSet::from([25, 81, 443]));
        assert_eq!(ports("10.0.0.5"), BTreeSet::from([25, 81, 443, 5432]));
    }

    #[tokio::test]
    async fn port_that_rejects_connections_is_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let reserved = TcpSocket::new_v4().unwrap();
        reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = reserved.local_addr().unwrap();
        let ports = format!("{}/tcp {}/tcp", listener.local_addr().unwrap().port(), closed.port());

        let check = PortCheck::connect(closed.ip(), &[open(Scope::Public, &ports)]).await;
        assert_eq!(check, PortCheck::Unreachable(vec![closed]));
    }
}
