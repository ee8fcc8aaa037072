//! Assigns free ports to a process task, finds out where it really listens, and checks whether it
//! is ready.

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

use crate::health::{
    HealthSchedule, accepts_connections, monitor, monitor_ports, responds_to_http, until_ready,
};
use crate::process::directory::TaskDirectory;
use crate::process::plugin::PluginAction;
use crate::process::program;
use crate::process::user::{User, holds_as_self_or_user, run_as};

/// A result of a task's checks, which is sent to its supervisor.
pub(super) enum CheckUpdate {
    Health(Health),
    /// A port that the service declares, and the address at which the task actually listens for it.
    Address(u16, SocketAddr),
}

/// The health and port checks for one run of a process task.
pub(super) struct Checks {
    pub(super) directory: TaskDirectory,
    pub(super) spec: TaskSpec,
    pub(super) ports: BTreeMap<u16, u16>,
    pub(super) group: i32,
    pub(super) user: Option<User>,
    pub(super) notify: mpsc::UnboundedSender<CheckUpdate>,
}

impl Checks {
    /// Runs the checks and reports their results. This future never completes.
    pub(super) async fn run(self) {
        let checks = &self;
        let find = |target: u16| until_ready(move || checks.find_address(target));
        tokio::join!(join_all(self.ports.keys().copied().map(find)), self.check_health());
        pending::<()>().await;
    }

    /// Sends a result to the supervisor. Sending cannot fail, because the receiver outlives the
    /// checks.
    fn notify(&self, change: CheckUpdate) {
        let _ = self.notify.send(change);
    }

    /// Returns whether the task has no health check, so that its readiness depends only on its
    /// ports.
    fn needs_only_port(&self) -> bool {
        let check = &self.spec.service.healthcheck;
        matches!(check.test, HealthTest::Default | HealthTest::Disabled)
    }

    fn given_port(&self, target: u16) -> u16 {
        self.ports.get(&target).copied().unwrap_or(target)
    }

    async fn find_address(&self, target: u16) -> bool {
        let Some(address) =
            find_listener(self.group, self.user.as_ref(), target, self.given_port(target)).await
        else {
            return false;
        };
        self.notify(CheckUpdate::Address(target, address));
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
        monitor_ports(is_accepting, is_listening, |health| {
            self.notify(CheckUpdate::Health(health));
        })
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
                HealthTest::Http(path) => self.passes_http_check(path).await,
            }
        };
        if !self.needs_only_port() {
            monitor(HealthSchedule::new(check), test, |health| {
                self.notify(CheckUpdate::Health(health));
            })
            .await;
        } else if self.spec.service.readiness_port().is_none() {
            self.notify(CheckUpdate::Health(Health::Healthy));
        } else {
            self.check_ports().await;
        }
    }

    async fn succeeds(&self, argv: &[String]) -> bool {
        // Look the user up again: `self.user` is `None` if the account is gone, and the check must
        // not then run as root.
        let Ok(user) = User::of(&self.directory, &self.spec) else { return false };
        let command = program::build_task_command(
            &self.directory,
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

    async fn passes_http_check(&self, path: &str) -> bool {
        let main = self.spec.service.readiness_port();
        let Some((target, given)) = main.and_then(|main| self.ports.get_key_value(&main)) else {
            return false;
        };
        match find_listener(self.group, self.user.as_ref(), *target, *given).await {
            Some(address) => responds_to_http(address, path).await,
            None => false,
        }
    }
}

/// The loopback addresses on which a task may listen. Some servers bind only IPv6.
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Returns all ports on which the service is declared to listen, through `ports` or `expose`.
pub(crate) fn declared_ports(service: &ServiceSpec) -> BTreeSet<u16> {
    let published = service.ports.iter().map(|port| port.target);
    published.chain(service.expose.iter().copied()).collect()
}

/// Maps each of `targets` to a free port on this host, reusing the assignment in `before` where it
/// is still free.
pub(super) fn assign_ports(
    targets: &BTreeSet<u16>,
    before: &BTreeMap<u16, u16>,
) -> io::Result<BTreeMap<u16, u16>> {
    // Keep all listeners open until the last port is chosen, so that the ports are distinct.
    let mut listeners = Vec::new();
    for target in targets {
        let listener = match before.get(target).and_then(|port| listen(*port).ok()) {
            Some(listener) => listener,
            None => listen(0)?,
        };
        listeners.push((*target, listener));
    }

    let mut ports = BTreeMap::new();
    for (target, listener) in listeners {
        ports.insert(target, listener.local_addr()?.port());
    }
    Ok(ports)
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

/// Returns the address at which the process group `group` accepts connections for the declared port
/// `target`. Tries the assigned port `given` first, and then `target` itself, in case the task
/// ignores the assignment.
pub(super) async fn find_listener(
    group: i32,
    user: Option<&User>,
    target: u16,
    given: u16,
) -> Option<SocketAddr> {
    for port in [given, target] {
        for ip in LOOPBACK {
            let address = SocketAddr::new(ip, port);
            // An unrelated process may listen on a well-known port, so also check who owns the
            // socket.
            if accepts_connections(address).await && listens(group, user, port) {
                // Retry IPv4, which may have opened since the first attempt, because more clients
                // can reach it.
                let ipv4 = SocketAddr::new(LOOPBACK[0], port);
                return Some(if address != ipv4 && accepts_connections(ipv4).await {
                    ipv4
                } else {
                    address
                });
            }
        }
    }
    None
}

fn listens(group: i32, user: Option<&User>, port: u16) -> bool {
    let inodes = sockets::tcp_listeners_at(port);
    let members = group_members(group);
    holds_as_self_or_user(user, || members.iter().any(|process| process.has_socket(&inodes)))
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
        let first = assign_ports(&targets, &BTreeMap::new()).unwrap();
        assert_eq!(first.values().collect::<BTreeSet<_>>().len(), 3);
        let _taken = TcpListener::bind(("127.0.0.1", first[&443])).unwrap();
        let second = assign_ports(&targets, &first).unwrap();
        assert_eq!((second[&80], second[&5432]), (first[&80], first[&5432]));
        assert_ne!(second[&443], first[&443]);
    }

    #[tokio::test]
    async fn only_a_port_of_the_own_process_group_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let found = find_listener(own_group(), None, 1, address.port()).await;
        assert_eq!(found, Some(address));
        // The task ignores its assigned port and listens on the declared one.
        assert_eq!(find_listener(own_group(), None, address.port(), 1).await, Some(address));
        assert_eq!(
            find_listener(i32::MAX, None, address.port(), 1).await,
            None,
            "another group's port"
        );
        drop(listener);
        assert_eq!(find_listener(own_group(), None, 1, address.port()).await, None);
    }
}
