//! Finds what remains of a cluster before it is restored.
//!
//! The compute types, machines and members in the backup are checked in parallel: through the
//! drivers, over SSH, and at their UDP ports.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::StreamExt as _;
use raptor_api::error::format_error_chain;
use raptor_machines::compute::{Driver, SecretLookup, local, secret_lookup};
use raptor_machines::config::{Config, Home, Modules};
use raptor_machines::executor::{
    ExecutorContext, ExecutorSettings, MachineExecutor, SshTunnel, spawned_key_file,
};
use raptor_machines::ssh::{Command, Host, InstallPaths, OpenSshHost, SshCause, SshTarget};
use raptor_model::timeouts::DRIVER_LIST_TIMEOUT;
use raptor_model::{
    ClusterId, ClusterRecords, Machine, MachineAccess, MachineRecord, MachineRecords, MemberRecord,
    NoProgress, NodeId, RequestId, SshDestination,
};
use raptor_planner::fields;
use raptor_planner::fields::settings;
use raptor_planner::machines::is_existing_host;
use raptor_store::backup::Archive;
use raptor_store::secrets::{AgeIdentity, Decryptor, Vault};
use raptor_sys::process::any_has_argument;
use tempfile::TempDir;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::configuration::{self, trust};
use crate::error::CommandError;
use crate::input_file;
use crate::session::Session;

const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of machines that are checked at the same time.
const MAX_CONCURRENT_CHECKS: usize = 64;

/// The maximum number of machines, and of members without a machine, that are checked in total.
const MAX_CHECKS: usize = 256;

/// The machines that remain of a cluster.
#[derive(Default)]
pub struct Survivors {
    /// The machines that still exist.
    pub found: Vec<Survivor>,
    /// One message for each machine or compute type that could not be checked.
    pub unchecked: Vec<String>,
    /// The machines that a driver still lists, with that driver.
    pub machines: Vec<(Arc<dyn Driver>, Machine)>,
}

/// A machine of the old cluster that still exists.
pub struct Survivor {
    /// The name and state of the machine, for the user.
    pub description: String,
    /// Whether the machine is known to be switched off.
    pub is_stopped: bool,
    /// Whether a driver lists the machine, and so can destroy it.
    pub is_listed: bool,
}

/// The result of checking whether one machine still exists. The strings are messages for the user.
enum SurvivorCheck {
    Found(String),
    Stopped(String),
    Gone,
    Unchecked(String),
}

/// Looks for all machines that remain of the cluster that made `archive`. `key` decrypts the
/// secrets that drivers and SSH logins need.
pub async fn find(session: &Session, archive: &Archive, key: &AgeIdentity) -> Survivors {
    let document = &archive.content.document;
    let cluster = archive.head.cluster_id;
    let mut survivors = Survivors::default();
    let config = configuration::load_trusted(session, Some(document)).map(|loaded| loaded.config);
    let config = config.unwrap_or_else(|error| {
        let reason = error.render(false);
        survivors.unchecked.push(format!("the compute types: {}", reason.trim_end()));
        Config::default()
    });

    let vault = Arc::new(Vault::new(vec![Decryptor::Recovery(key.clone())]));
    vault.replace(Arc::new(document.secrets()));
    let records = trust::trusted_machine_records(session, document);
    let secrets = secret_lookup(&vault);
    let listings = list_with_all_drivers(session, &config, &secrets, cluster).await;
    let login = BackupLogin::new(session, &config, secrets, cluster);
    let needs_check = |(request_id, record): &(&RequestId, &MachineRecord)| {
        !is_listed(&listings, **request_id) && !is_gone(&listings, record)
    };
    let undecided: Vec<_> = records.iter().filter(needs_check).collect();
    let other_members = members_without_access(document, &records);

    let checks = undecided.iter().take(MAX_CHECKS).map(|(request_id, record)| async {
        let check =
            timeout(CHECK_TIMEOUT, check_machine(login.as_ref(), **request_id, record)).await;
        check.unwrap_or_else(|_| {
            SurvivorCheck::Unchecked(format!("{}: no response in time", record.name))
        })
    });
    let machines =
        futures_util::stream::iter(checks).buffered(MAX_CONCURRENT_CHECKS).collect::<Vec<_>>();
    let checks = other_members.iter().take(MAX_CHECKS).map(check_mesh_address);
    let members =
        futures_util::stream::iter(checks).buffered(MAX_CONCURRENT_CHECKS).collect::<Vec<_>>();
    let (machines, members) = tokio::join!(machines, members);
    let skipped =
        undecided.len().saturating_sub(MAX_CHECKS) + other_members.len().saturating_sub(MAX_CHECKS);

    // Ignore errors of compute types that the backup does not mention.
    let is_named = |compute_type: &str| {
        fields::setting(&settings::compute_type(compute_type)).exists(document)
            || records.values().any(|record| record.compute_type == compute_type)
    };
    for DriverResult { compute_type, listing } in listings {
        match listing {
            Ok(listing) => survivors.add_listed(&compute_type, listing),
            Err(error) if is_named(&compute_type) => {
                survivors.unchecked.push(format!("{compute_type}: {error:#}"));
            }
            Err(_) => {}
        }
    }
    survivors.add_checks(machines.into_iter().chain(members));
    if skipped > 0 {
        survivors.unchecked.push(format!("{skipped} more machines: too many to check"));
    }
    survivors
}

impl Survivors {
    /// Adds the machines that a driver lists.
    fn add_listed(&mut self, compute_type: &str, listing: DriverListing) {
        for machine in listing.machines {
            let state = if machine.running { "is running" } else { "is stopped" };
            let name = &machine.name;
            let id = &machine.id;
            self.found.push(Survivor {
                description: format!("{name} {state} ({compute_type}, {id})"),
                is_stopped: !machine.running,
                is_listed: true,
            });
            self.machines.push((Arc::clone(&listing.driver), machine));
        }
    }

    /// Adds the results of checking single machines.
    fn add_checks(&mut self, checks: impl Iterator<Item = SurvivorCheck>) {
        for check in checks {
            match check {
                SurvivorCheck::Found(description) => {
                    self.found.push(Survivor { description, is_stopped: false, is_listed: false });
                }
                SurvivorCheck::Stopped(description) => {
                    self.found.push(Survivor { description, is_stopped: true, is_listed: false });
                }
                SurvivorCheck::Unchecked(reason) => self.unchecked.push(reason),
                SurvivorCheck::Gone => {}
            }
        }
    }
}

/// Checks whether the machine of `record` still exists.
async fn check_machine(
    login: Result<&BackupLogin, &CommandError>,
    request_id: RequestId,
    record: &MachineRecord,
) -> SurvivorCheck {
    let name = &record.name;
    match (&record.access, login) {
        (Some(MachineAccess::Local { home }), _) => {
            let scope =
                record.lifecycle.driver_scope.as_deref().and_then(|scope| scope.split_once(':'));
            check_local(name.as_str(), home, scope.map(|(host, _)| host))
        }
        (Some(MachineAccess::Ssh { .. }), Ok(login)) => login.check(request_id, record).await,
        (Some(MachineAccess::Ssh { .. }), Err(error)) => {
            SurvivorCheck::Unchecked(format!("{name}: {error}"))
        }
        // The machine was only requested, or its member is checked at its mesh address.
        (None, _) => SurvivorCheck::Gone,
    }
}

/// Checks a `local` machine, which consists of the directory `home` and some processes on `host`.
fn check_local(name: &str, home: &Path, host: Option<&str>) -> SurvivorCheck {
    let here = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if let Some(host) = host.filter(|host| *host != here) {
        return SurvivorCheck::Unchecked(format!("{name}: it is a process on the host {host}"));
    }
    let path = home.display();
    // Of another user's machines, only the processes are visible.
    if local::is_running(home) || any_has_argument(home) {
        return SurvivorCheck::Found(format!("{name} is running (local, {path})"));
    }
    match home.try_exists() {
        Ok(true) => SurvivorCheck::Stopped(format!("{name} is stopped (local, {path})")),
        Ok(false) => SurvivorCheck::Gone,
        Err(error) => SurvivorCheck::Unchecked(format!("{name}: {path}: {error}")),
    }
}

/// Returns the members that have no machine record which says how to log in to them.
fn members_without_access(
    document: &ClusterRecords,
    records: &MachineRecords,
) -> Vec<MemberRecord> {
    let reached = records.values().filter(|record| record.access.is_some());
    let reached: BTreeSet<NodeId> = reached.filter_map(|machine| machine.node).collect();
    let mut members = document.members();
    members.retain(|node, member| !member.evicted && !reached.contains(node));
    members.into_values().collect()
}

/// The result of asking the driver of one compute type for its machines.
struct DriverResult {
    compute_type: String,
    listing: anyhow::Result<DriverListing>,
}

/// The machines of the cluster that one driver lists.
struct DriverListing {
    driver: Arc<dyn Driver>,
    /// Identifies the set of machines that the driver can see, such as those of one host. `None` if
    /// unknown.
    scope: Option<String>,
    machines: Vec<Machine>,
}

/// Asks every driver for the machines of `cluster`, including those created after the backup.
async fn list_with_all_drivers(
    session: &Session,
    config: &Config,
    secrets: &SecretLookup,
    cluster: ClusterId,
) -> Vec<DriverResult> {
    let requests = config.compute_types.keys().map(|compute_type| async {
        let request = list_with_driver(session, config, compute_type, Arc::clone(secrets), cluster);
        let listing = timeout(DRIVER_LIST_TIMEOUT, request).await;
        let timed_out = |_| Err(anyhow!("no response within {} s", DRIVER_LIST_TIMEOUT.as_secs()));
        DriverResult {
            compute_type: compute_type.clone(),
            listing: listing.unwrap_or_else(timed_out),
        }
    });
    futures_util::future::join_all(requests).await
}

async fn list_with_driver(
    session: &Session,
    config: &Config,
    compute_type: &str,
    secrets: SecretLookup,
    cluster: ClusterId,
) -> anyhow::Result<DriverListing> {
    let driver = configuration::open_driver(session, config, compute_type, secrets)?;
    let machines = driver.list(cluster).await?;
    let scope = driver.scope().await.ok();
    Ok(DriverListing { driver, scope, machines })
}

/// Returns whether some driver lists the machine that was created for `request_id`.
fn is_listed(results: &[DriverResult], request_id: RequestId) -> bool {
    let mut machines =
        results.iter().flat_map(|result| &result.listing).flat_map(|listing| &listing.machines);
    machines.any(|machine| machine.request_id == request_id)
}

/// Returns whether a machine that no driver lists is certainly gone. If not, the machine itself
/// must be checked.
fn is_gone(results: &[DriverResult], record: &MachineRecord) -> bool {
    // A driver with another scope sees other machines, so its list says nothing about this machine.
    results.iter().any(|result| {
        let scope = result.listing.as_ref().ok().and_then(|listing| listing.scope.as_ref());
        result.compute_type == record.compute_type
            && scope.is_some()
            && scope == record.lifecycle.driver_scope.as_ref()
    })
}

/// Logs in to the old machines as the cluster's members would, with the SSH keys in the backup.
struct BackupLogin {
    executor: MachineExecutor,
    /// The path of this host's own key for spawned machines.
    own_key: PathBuf,
    cluster: ClusterId,
    /// A temporary directory for host keys, so that the check leaves nothing in the home directory.
    _host_keys: TempDir,
}

impl BackupLogin {
    fn new(
        session: &Session,
        config: &Config,
        secrets: SecretLookup,
        cluster: ClusterId,
    ) -> Result<Self, CommandError> {
        let parent = std::env::temp_dir();
        let directory = input_file::create_private_temp_dir(&parent).map_err(|error| {
            CommandError::file_operation("create a directory in", &parent, &error)
        })?;
        let settings = ExecutorSettings {
            max_parallel: 1,
            identity_file: None,
            sudo: session.sudo.clone(),
            force: false,
            confirm: None,
            member: None,
        };
        let executor = MachineExecutor::new(ExecutorContext {
            infrastructure: Arc::clone(&session.infrastructure),
            home: Home::new(directory.path()),
            cluster: config.cluster.name.clone(),
            config: config.clone(),
            modules: Modules::default(),
            secrets,
            settings,
            progress: Arc::new(NoProgress),
            interrupt: watch::channel(false).1,
        });
        let own_key = spawned_key_file(&Home::new(&session.home));
        Ok(Self { executor, own_key, cluster, _host_keys: directory })
    }

    /// Checks whether the machine of `record` still belongs to the cluster.
    async fn check(&self, request_id: RequestId, record: &MachineRecord) -> SurvivorCheck {
        let Some(MachineAccess::Ssh { destination, via, identity_file, host_keys }) =
            &record.access
        else {
            return SurvivorCheck::Gone;
        };
        // The path is from the host that created or added the machine, so it may not exist here.
        let identity_file = identity_file.clone().filter(|path| path.exists());
        let title = record.name.to_string();
        let mut target = if is_existing_host(&record.compute_type) {
            let via = via.as_ref();
            self.executor.existing_machine_target(title, request_id, destination, via, host_keys)
        } else {
            let own = identity_file.clone().or_else(|| Some(self.own_key.clone()));
            self.executor.created_machine_target(
                title,
                request_id,
                destination.clone(),
                own,
                host_keys.clone(),
            )
        };
        target.identity_file = identity_file.or(target.identity_file);
        self.check_target(target).await
    }

    /// Logs in to `target`, and checks whether it runs or has an agent of the cluster.
    async fn check_target(&self, target: SshTarget) -> SurvivorCheck {
        let name = target.name.clone();
        let destination = target.destination.clone();
        let host: Arc<dyn Host> = match OpenSshHost::connect(target).await {
            Ok(host) => Arc::new(host),
            Err(error) => return classify_login_failure(&name, &destination, &error.cause),
        };

        let sudo = !destination.is_root();
        let status = async {
            let tunnel = SshTunnel::open(Arc::clone(&host), sudo).await.ok()?;
            tunnel.client().ok()?.status().await.ok()
        };
        match status.await {
            Some(status) if status.cluster_id == self.cluster => {
                return SurvivorCheck::Found(format!("{name} is running ({destination})"));
            }
            // The machine has been added to another cluster.
            Some(_) => return SurvivorCheck::Gone,
            None => {}
        }

        let file = Home::new(InstallPaths::default().home()).machine_file();
        let mut test_file =
            Command::new(["test".to_owned(), "-e".to_owned(), file.display().to_string()]);
        test_file.sudo = sudo;
        match host.run(test_file).await {
            Ok(output) if output.status == 0 => SurvivorCheck::Found(format!(
                "{name} exists, but its agent is unreachable ({destination})"
            )),
            Ok(output) if output.status == 1 => SurvivorCheck::Gone,
            Ok(_) => SurvivorCheck::Unchecked(format!(
                "{name} ({destination}): cannot check whether raptor is installed"
            )),
            Err(error) => SurvivorCheck::Unchecked(format!(
                "{name} ({destination}): {}",
                format_error_chain(&error.cause)
            )),
        }
    }
}

/// Decides what a failed login says about whether the machine still exists.
fn classify_login_failure(
    name: &str,
    destination: &SshDestination,
    cause: &SshCause,
) -> SurvivorCheck {
    match cause {
        SshCause::LoginRefused { .. } => SurvivorCheck::Found(format!(
            "{name} is reachable, but rejects the login ({destination})"
        )),
        // Another machine now has this address.
        SshCause::HostKeyNotRecorded => SurvivorCheck::Gone,
        _ => SurvivorCheck::Unchecked(format!(
            "{name} ({destination}): {}",
            format_error_chain(cause)
        )),
    }
}

/// How long to wait for another host to report that nothing listens on a UDP port.
const UDP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of addresses to try per member.
const MAX_ADDRESSES: usize = 4;

/// Checks whether something listens at the addresses where `member` was first reached.
///
/// Members do not respond to unknown senders, but the operating system may report that nothing
/// listens on the port. On this host it always does.
async fn check_mesh_address(member: &MemberRecord) -> SurvivorCheck {
    let name = &member.name;
    let mut unresponsive = None;
    for address in member.endpoints.iter().take(MAX_ADDRESSES) {
        match is_listening(*address).await {
            Some(true) => {
                return SurvivorCheck::Found(format!(
                    "{name} is running (its port {address} is in use)"
                ));
            }
            Some(false) => {}
            None => unresponsive = Some(address),
        }
    }
    SurvivorCheck::Unchecked(match unresponsive {
        Some(address) => {
            format!("{name}: {address} does not respond, but members never respond to non-members")
        }
        None => format!("{name}: it is not running at its first address"),
    })
}

/// Returns whether something listens at a UDP address, or `None` if that cannot be determined.
async fn is_listening(address: SocketAddr) -> Option<bool> {
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await.ok()?;
    socket.connect(address).await.ok()?;
    let is_here = socket.local_addr().ok()?.ip() == address.ip();
    socket.send(&[0]).await.ok()?;
    match timeout(UDP_TIMEOUT, socket.recv(&mut [0; 1])).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Some(false),
        Ok(Ok(_)) => Some(true),
        // This host would have reported a closed port.
        Err(_) if is_here => Some(true),
        Ok(Err(_)) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_login_proves_a_machine_exists_and_another_host_key_does_not() {
        let destination: SshDestination = "root@10.0.0.7".parse().unwrap();
        let judged = |cause| classify_login_failure("web-1", &destination, &cause);
        let refused = SshCause::LoginRefused { methods: "publickey".to_owned() };
        assert!(matches!(judged(refused), SurvivorCheck::Found(_)));
        assert!(matches!(judged(SshCause::HostKeyNotRecorded), SurvivorCheck::Gone));
        let silent = SshCause::ConnectTimeout { after: Duration::from_secs(10) };
        assert!(matches!(judged(silent), SurvivorCheck::Unchecked(_)));
    }

    #[tokio::test]
    async fn used_and_free_local_udp_ports_are_distinguished() {
        let taken = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = taken.local_addr().unwrap();
        assert_eq!(is_listening(address).await, Some(true));
        drop(taken);
        assert_eq!(is_listening(address).await, Some(false));
    }
}
