//! Makes the system's resolver use the agent, restores it, and asks the name servers that it used before.
//!
//! systemd-resolved gets the agent as server for the members' domain on the mesh interface. It forgets that
//! when the interface disappears. Other systems get the agent in `resolv.conf`.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use std::{fs, io};

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::exec::is_systemd_unit;
use crate::net::dns::answer::{DOMAIN, REVERSE_DOMAIN};
use crate::net::dns::resolv_conf::{DNS_PORT, RESOLV_CONF, ResolvConf};
use crate::net::dns::server::{DATAGRAM_LENGTH_MAX, read_message, write_message};

/// The socket of systemd-resolved (systemd-resolved.service(8)). The file remains when the service stops.
const RESOLVED_SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";

const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);

/// How the system's resolver reaches the agent.
#[derive(Debug)]
pub enum ResolverConfig {
    Resolved { interface: String },
    ResolvConf(Box<ResolvConf>),
    Nothing { why: String },
}

/// Identifies one run of systemd-resolved: its socket's inode and time.
pub type SystemdResolvedId = (u64, i64, i64);

/// The current run of systemd-resolved; `None` if it does not answer.
pub(crate) fn systemd_resolved_id() -> Option<SystemdResolvedId> {
    let found = fs::metadata(RESOLVED_SOCKET).ok()?;
    Some((found.ino(), found.ctime(), found.ctime_nsec()))
}

pub(crate) fn is_resolved_running() -> bool {
    UnixStream::connect(RESOLVED_SOCKET).is_ok()
}

/// Configures the system's resolver to use `local`. `interface` is the mesh interface, if there is one.
/// `may_write` allows changing `resolv.conf`.
pub(crate) fn configure_resolver(
    local: SocketAddr,
    interface: Option<&str>,
    agent_folder: &Path,
    may_write: bool,
) -> ResolverConfig {
    let nothing = |why: String| ResolverConfig::Nothing {
        why: format!("{why}; configure your resolver to ask it for {DOMAIN} and {REVERSE_DOMAIN}"),
    };
    if is_resolved_running() {
        let Some(interface) = interface else {
            let why = "systemd-resolved needs a network interface, and raptor has none";
            return nothing(why.to_owned());
        };
        return match configure_resolved(local, interface) {
            Ok(()) => ResolverConfig::Resolved { interface: interface.to_owned() },
            Err(why) => nothing(format!("systemd-resolved: {why}")),
        };
    }
    if !may_write {
        return nothing("systemd-resolved does not run (dns.resolver)".to_owned());
    }
    if !is_of_this_network() {
        return nothing(format!("{RESOLV_CONF} may be used by programs in another network"));
    }
    if local.port() != DNS_PORT {
        return nothing(format!("{RESOLV_CONF} can only name servers at port {DNS_PORT}"));
    }
    match ResolvConf::take(local.ip(), agent_folder, !is_systemd_unit()) {
        Ok(taken) => ResolverConfig::ResolvConf(Box::new(taken)),
        Err(error) => nothing(format!("{RESOLV_CONF}: {error}")),
    }
}

/// Reverts [`configure_resolver`]. If that fails, the next start tries again.
pub(crate) fn restore_resolver(resolver: ResolverConfig) -> io::Result<()> {
    match resolver {
        ResolverConfig::Nothing { .. } => Ok(()),
        ResolverConfig::Resolved { interface } => {
            // Failure is harmless: systemd-resolved forgets the setting with the interface.
            let _ = resolvectl(&["revert", &interface]);
            Ok(())
        }
        ResolverConfig::ResolvConf(taken) => taken.release(),
    }
}

/// True if `resolv.conf` is only used by programs in this agent's network namespace. That is so if process 1
/// is in the same namespace or has another file. A sandboxed systemd unit cannot inspect process 1, but is in
/// its network.
fn is_of_this_network() -> bool {
    if is_systemd_unit() {
        return true;
    }
    let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let file = |path: &str| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let [Some(first), Some(own)] = ["1", "self"].map(network) else { return false };
    let [first_file, own_file] = [&format!("/proc/1/root{RESOLV_CONF}"), RESOLV_CONF].map(file);
    // If the file does not exist, creating it could affect process 1.
    first == own || own_file.is_some() && first_file.is_some() && first_file != own_file
}

fn configure_resolved(local: SocketAddr, interface: &str) -> Result<(), String> {
    let [members, addresses] = [DOMAIN, REVERSE_DOMAIN].map(|domain| format!("~{domain}"));
    resolvectl(&["dns", interface, &local.to_string()])?;
    resolvectl(&["domain", interface, &members, &addresses])?;
    resolvectl(&["default-route", interface, "no"])
}

fn resolvectl(arguments: &[&str]) -> Result<(), String> {
    let output = Command::new("resolvectl").args(arguments).output();
    match output {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(format!("resolvectl: {error}")),
    }
}

/// A shared list of servers. The one that answered last is asked first.
#[derive(Debug, Clone, Default)]
pub struct Upstreams(Arc<RwLock<Vec<SocketAddr>>>);

impl Upstreams {
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self(Arc::new(RwLock::new(servers)))
    }

    pub fn replace(&self, servers: Vec<SocketAddr>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = servers;
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn prefer(&self, server: SocketAddr) {
        let mut servers = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(place) = servers.iter().position(|other| *other == server).filter(|at| *at > 0)
        {
            servers[..=place].rotate_right(1);
        }
    }

    /// Asks the servers in turn over UDP. `None` if none answers.
    pub(crate) async fn ask_datagram(&self, question: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            if let Ok(Ok(answer)) = timeout(UPSTREAM_TIMEOUT, datagram(server, question)).await {
                self.prefer(server);
                return Some(answer);
            }
        }
        None
    }

    /// Asks the servers in turn over TCP. `None` if none answers.
    pub(crate) async fn ask_stream(&self, question: &[u8]) -> Option<Vec<u8>> {
        for server in self.servers() {
            let asking = async {
                let mut stream = TcpStream::connect(server).await?;
                write_message(&mut stream, question).await?;
                read_message(&mut stream).await
            };
            if let Ok(Ok(answer)) = timeout(UPSTREAM_TIMEOUT, asking).await {
                return Some(answer);
            }
        }
        None
    }
}

async fn datagram(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    // A new port for each question, connected to the server, so that only its answers count.
    let from: SocketAddr = if server.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = UdpSocket::bind(from).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0u8; DATAGRAM_LENGTH_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if length >= 2 && buffer[..2] == question[..2] {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_server_that_answered_last_is_asked_first() {
        let servers = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let upstreams = Upstreams::new(servers.to_vec());
        upstreams.prefer(servers[2]);
        assert_eq!(upstreams.servers(), [servers[2], servers[0], servers[1]]);
        upstreams.prefer(servers[2]);
        upstreams.prefer(SocketAddr::from(([127, 0, 0, 1], 9)));
        assert_eq!(upstreams.servers(), [servers[2], servers[0], servers[1]]);
    }
}
