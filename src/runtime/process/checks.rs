//! Finds out whether a process task is ready, which free ports it is given, and on which it really listens.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, ready};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::process::Stdio;

use futures_util::future::join_all;
use raptor_model::service::{HealthTest, ServiceSpec};
use raptor_model::{Health, TaskSpec};
use raptor_sys::process::group_members;
use raptor_sys::sockets;
use tokio::process::Command;
use tokio::sync::mpsc;

use crate::health::{HealthSchedule, accepts, answers_http, monitor, monitor_ports, until_ready};
use crate::process::folder::TaskFolder;
use crate::process::plugin::PluginAction;
use crate::process::program;
use crate::process::user::{User, run_as, sees};

pub(super) enum Change {
    Health(Health),
    /// The service's port, and the address where the program listens for it.
    Address(u16, SocketAddr),
}

/// The checks of one run of a program.
pub(super) struct Checks {
    pub(super) folder: TaskFolder,
    pub(super) spec: TaskSpec,
    pub(super) ports: BTreeMap<u16, u16>,
    pub(super) group: i32,
    pub(super) user: Option<User>,
    pub(super) notify: mpsc::UnboundedSender<Change>,
}

impl Checks {
    /// Checks for ever.
    pub(super) async fn run(self) {
        let checks = &self;
        let find = |target: u16| until_ready(move || checks.find_address(target));
        tokio::join!(join_all(self.ports.keys().copied().map(find)), self.check_health());
        pending::<()>().await;
    }

    /// The receiver lives as long as these checks.
    fn notify(&self, change: Change) {
        let _ = self.notify.send(change);
    }

    /// The health check, if it is only whether a port accepts.
    fn needs_only_port(&self) -> bool {
        let check = &self.spec.service.healthcheck;
        matches!(check.test, HealthTest::Default | HealthTest::Disabled)
    }

    fn given_port(&self, target: u16) -> u16 {
        self.ports.get(&target).copied().unwrap_or(target)
    }

    async fn find_address(&self, target: u16) -> bool {
        let Some(address) =
            find(self.group, self.user.as_ref(), target, self.given_port(target)).await
        else {
            return false;
        };
        self.notify(Change::Address(target, address));
        true
    }

    async fn check_ports(&self) {
        let targets = self.spec.service.readiness_ports();
        let is_accepting = || async {
            join_all(targets.iter().map(|target| self.find_address(*target))).await.contains(&true)
        };
        let is_listening = || {
            let mut ports = targets.iter().flat_map(|target| [self.given_port(*target), *target]);
            ready(ports.any(|port| listens(self.group, self.user.as_ref(), port)))
        };
        monitor_ports(is_accepting, is_listening, |health| self.notify(Change::Health(health)))
            .await;
    }

    async fn check_health(&self) {
        let check = &self.spec.service.healthcheck;
        let test = || async {
            match &check.test {
                HealthTest::Default | HealthTest::Disabled => true,
                HealthTest::Command(argv) => self.succeeds(argv).await,
                HealthTest::Shell(line) => {
                    self.succeeds(&["/bin/sh".to_owned(), "-c".to_owned(), line.clone()]).await
                }
                HealthTest::Http(path) => self.answers(path).await,
            }
        };
        if !self.needs_only_port() {
            monitor(HealthSchedule::new(check), test, |health| self.notify(Change::Health(health)))
                .await;
        } else if self.spec.service.readiness_port().is_none() {
            self.notify(Change::Health(Health::Healthy));
        } else {
            self.check_ports().await;
        }
    }

    async fn succeeds(&self, argv: &[String]) -> bool {
        // Not `self.user`: a check must never run as root because its user has gone.
        let Ok(user) = User::of(&self.spec.service) else { return false };
        let command = program::command(
            &self.folder,
            &self.spec,
            &self.ports,
            user.as_ref(),
            PluginAction::Exec,
            argv,
        );
        let Ok(command) = command else { return false };
        let mut command = Command::from(command);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let started = run_as(user.as_ref(), || command.kill_on_drop(true).spawn());
        let Ok(mut child) = started else { return false };
        child.wait().await.is_ok_and(|status| status.success())
    }

    async fn answers(&self, path: &str) -> bool {
        let main = self.spec.service.readiness_port();
        let Some((target, given)) = main.and_then(|main| self.ports.get_key_value(&main)) else {
            return false;
        };
        match find(self.group, self.user.as_ref(), *target, *given).await {
            Some(address) => answers_http(address, path).await,
            None => false,
        }
    }
}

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
pub(super) async fn find(
    group: i32,
    user: Option<&User>,
    target: u16,
    given: u16,
) -> Option<SocketAddr> {
    for port in [given, target] {
        for ip in LOOPBACK {
            let address = SocketAddr::new(ip, port);
            // Something else may listen at a well-known port: only the sockets tell whose it is.
            if accepts(address).await && listens(group, user, port) {
                // The port may have opened between the two tries. More clients can reach it over IPv4.
                let ipv4 = SocketAddr::new(LOOPBACK[0], port);
                return Some(if address != ipv4 && accepts(ipv4).await { ipv4 } else { address });
            }
        }
    }
    None
}

fn listens(group: i32, user: Option<&User>, port: u16) -> bool {
    let inodes = sockets::tcp_listeners_at(port);
    let members = group_members(group);
    sees(user, || members.iter().any(|process| process.has_socket(&inodes)))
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
        let found = find(own_group(), None, 1, address.port()).await;
        assert_eq!(found, Some(address));
        // A program that ignores the given port.
        assert_eq!(find(own_group(), None, address.port(), 1).await, Some(address));
        assert_eq!(find(i32::MAX, None, address.port(), 1).await, None, "another group's port");
        drop(listener);
        assert_eq!(find(own_group(), None, 1, address.port()).await, None);
    }
}
