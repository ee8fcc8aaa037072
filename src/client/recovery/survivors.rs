//! Finds what is left of a cluster, before it is restored. It reads the compute types, machines and members
//! from the backup, and checks them in parallel: at the drivers, over SSH, and at their UDP ports.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::StreamExt;
use raptor_agent::secrets::Vault;
use raptor_api::error::chain;
use raptor_api::fields::{self, settings};
use raptor_machines::compute::{Driver, SecretLookup, local};
use raptor_machines::config::{Config, Home, Modules};
use raptor_machines::executor::{
    ExecutorContext, ExecutorSettings, MachineExecutor, SshTunnel, spawned_key_file,
};
use raptor_machines::ssh::{Command, Host, InstallPaths, OpenSshHost, SshCause, SshTarget};
use raptor_model::{
    ClusterId, Machine, MachineAccess, MachineRecord, MachineRecords, NoProgress, NodeId,
    RequestId, SshDestination,
};
use raptor_planner::machines::is_existing_host;
use raptor_store::backup::Archive;
use raptor_store::document::MemberRecord;
use raptor_store::secrets::{AgeIdentity, Decryptor};
use raptor_sys::process::runs_with_argument;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::configuration::{self, trust};
use crate::error::CommandError;
use crate::session::Session;
use crate::{input_file, secrets};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Machines checked in parallel, and in total.
const CONCURRENT: usize = 64;
const ASKED_MAX: usize = 256;

/// What is left of a cluster.
#[derive(Default)]
pub struct Survivors {
    pub found: Vec<Survivor>,
    pub unchecked: Vec<String>,
    /// The machines that a driver still lists, with that driver.
    pub machines: Vec<(Arc<dyn Driver>, Machine)>,
}

/// A machine of the old cluster that still exists.
pub struct Survivor {
    pub description: String,
    /// Whether the machine is known to be switched off.
    pub is_stopped: bool,
    /// Whether a driver lists the machine, and so can destroy it.
    pub is_listed: bool,
}

enum SurvivorCheck {
    Found(String),
    Stopped(String),
    Gone,
    Unchecked(String),
}

/// Looks for everything that may be left of the cluster of `archive`. `key` opens the secrets that are
/// needed.
pub async fn find(session: &Session, archive: &Archive, key: &AgeIdentity) -> Survivors {
    let (document, cluster) = (&archive.content.document, archive.head.cluster_id);
    let mut survivors = Survivors::default();
    let config = configuration::loaded(session, Some(document)).map(|loaded| loaded.config);
    let config = config.unwrap_or_else(|error| {
        let why = error.render(false);
        survivors.unchecked.push(format!("the compute types: {}", why.trim_end()));
        Config::default()
    });
    let vault = Arc::new(Vault::new(vec![Decryptor::Recovery(key.clone())]));
    vault.replace(Arc::new(secrets::records(document)));
    let records = trust::machine_records(session, document);
    let secrets = vault.source();
    let asked = ask_drivers(session, &config, &secrets, cluster).await;
    let login = BackupLogin::new(session, &config, secrets, cluster);
    let is_open = |(request_id, record): &(&RequestId, &MachineRecord)| {
        !is_listed(&asked, **request_id) && !is_gone(&asked, record)
    };
    let open: Vec<_> = records.iter().filter(is_open).collect();
    let strangers = strangers(document, &records);
    let asking = open.iter().take(ASKED_MAX).map(|(request_id, record)| async {
        let trace = timeout(ANSWER_TIMEOUT, ask(login.as_ref(), **request_id, record)).await;
        trace.unwrap_or_else(|_| {
            SurvivorCheck::Unchecked(format!("{}: no answer in time", record.name))
        })
    });
    let machines = futures_util::stream::iter(asking).buffered(CONCURRENT).collect::<Vec<_>>();
    let asking = strangers.iter().take(ASKED_MAX).map(ask_mesh_address);
    let members = futures_util::stream::iter(asking).buffered(CONCURRENT).collect::<Vec<_>>();
    let (machines, members) = tokio::join!(machines, members);
    let left_out = open.len().saturating_sub(ASKED_MAX) + strangers.len().saturating_sub(ASKED_MAX);
    // Ignore errors of compute types that the backup does not mention.
    let is_named = |compute_type: &str| {
        fields::setting(&settings::compute_type(compute_type)).exists(document)
            || records.values().any(|record| record.compute_type == compute_type)
    };
    for DriverAnswer { compute_type, answer } in asked {
        match answer {
            Ok(answer) => survivors.take_listed(&compute_type, answer),
            Err(error) if is_named(&compute_type) => {
                survivors.unchecked.push(format!("{compute_type}: {error:#}"));
            }
            Err(_) => {}
        }
    }
    survivors.take(machines.into_iter().chain(members));
    if left_out > 0 {
        survivors.unchecked.push(format!("{left_out} more machines: too many to check"));
    }
    survivors
}

impl Survivors {
    fn take_listed(&mut self, compute_type: &str, answer: InstanceAnswer) {
        for machine in answer.machines {
            let state = if machine.running { "is running" } else { "is stopped" };
            let (name, id) = (&machine.name, &machine.id);
            self.found.push(Survivor {
                description: format!("{name} {state} ({compute_type}, {id})"),
                is_stopped: !machine.running,
                is_listed: true,
            });
            self.machines.push((Arc::clone(&answer.driver), machine));
        }
    }

    fn take(&mut self, traces: impl Iterator<Item = SurvivorCheck>) {
        for trace in traces {
            match trace {
                SurvivorCheck::Found(description) => {
                    self.found.push(Survivor { description, is_stopped: false, is_listed: false });
                }
                SurvivorCheck::Stopped(description) => {
                    self.found.push(Survivor { description, is_stopped: true, is_listed: false });
                }
                SurvivorCheck::Unchecked(why) => self.unchecked.push(why),
                SurvivorCheck::Gone => {}
            }
        }
    }
}

async fn ask(
    login: Result<&BackupLogin, &CommandError>,
    request_id: RequestId,
    record: &MachineRecord,
) -> SurvivorCheck {
    let name = &record.name;
    match (&record.access, login) {
        (Some(MachineAccess::Local { home }), _) => {
            let scope =
                record.lifecycle.driver_scope.as_deref().and_then(|scope| scope.split_once(':'));
            ask_local(name.as_str(), home, scope.map(|(host, _)| host))
        }
        (Some(MachineAccess::Ssh { .. }), Ok(login)) => login.ask(request_id, record).await,
        (Some(MachineAccess::Ssh { .. }), Err(why)) => {
            SurvivorCheck::Unchecked(format!("{name}: {why}"))
        }
        // It was only requested, or its member is checked at its address.
        (None, _) => SurvivorCheck::Gone,
    }
}

/// Checks a `local` machine: a folder and processes on the computer `host`.
fn ask_local(name: &str, home: &Path, host: Option<&str>) -> SurvivorCheck {
    let here = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if let Some(host) = host.filter(|host| *host != here) {
        return SurvivorCheck::Unchecked(format!("{name}: it is a process on the computer {host}"));
    }
    let place = home.display();
    // Of another user's machines, only the processes are visible.
    if local::is_running(home) || runs_with_argument(home) {
        return SurvivorCheck::Found(format!("{name} is running (local, {place})"));
    }
    match home.try_exists() {
        Ok(true) => SurvivorCheck::Stopped(format!("{name} is stopped (local, {place})")),
        Ok(false) => SurvivorCheck::Gone,
        Err(error) => SurvivorCheck::Unchecked(format!("{name}: {place}: {error}")),
    }
}

/// Members without a machine record that says how to reach them.
fn strangers(document: &Value, records: &MachineRecords) -> Vec<MemberRecord> {
    let reached = records.values().filter(|record| record.access.is_some());
    let reached: BTreeSet<NodeId> = reached.filter_map(|machine| machine.node).collect();
    let mut members = fields::members().entries(document);
    members.retain(|node, member| !member.evicted && !reached.contains(node));
    members.into_values().collect()
}

const LIST_TIMEOUT: Duration = Duration::from_secs(20);

struct DriverAnswer {
    compute_type: String,
    answer: anyhow::Result<InstanceAnswer>,
}

struct InstanceAnswer {
    driver: Arc<dyn Driver>,
    /// The part of the world that the driver sees, such as one computer.
    scope: Option<String>,
    machines: Vec<Machine>,
}

/// Asks every driver for the machines of `cluster`, including those created after the backup.
async fn ask_drivers(
    session: &Session,
    config: &Config,
    secrets: &SecretLookup,
    cluster: ClusterId,
) -> Vec<DriverAnswer> {
    let asking = config.compute_types.keys().map(|compute_type| async {
        let asked = ask_driver(session, config, compute_type, Arc::clone(secrets), cluster);
        let answer = timeout(LIST_TIMEOUT, asked).await;
        let late = |_| Err(anyhow!("no answer within {} s", LIST_TIMEOUT.as_secs()));
        DriverAnswer { compute_type: compute_type.clone(), answer: answer.unwrap_or_else(late) }
    });
    futures_util::future::join_all(asking).await
}

async fn ask_driver(
    session: &Session,
    config: &Config,
    compute_type: &str,
    secrets: SecretLookup,
    cluster: ClusterId,
) -> anyhow::Result<InstanceAnswer> {
    let driver = configuration::open_driver(session, config, compute_type, secrets)?;
    let machines = driver.list(cluster).await?;
    let scope = driver.scope().await.ok();
    Ok(InstanceAnswer { driver, scope, machines })
}

fn is_listed(asked: &[DriverAnswer], request_id: RequestId) -> bool {
    let mut machines =
        asked.iter().flat_map(|asked| &asked.answer).flat_map(|answer| &answer.machines);
    machines.any(|machine| machine.request_id == request_id)
}

/// True if a machine that no driver lists is certainly gone. Otherwise the machine itself must be checked.
fn is_gone(asked: &[DriverAnswer], record: &MachineRecord) -> bool {
    // If the driver here sees other machines, its list says nothing about this one.
    asked.iter().any(|asked| {
        let scope = asked.answer.as_ref().ok().and_then(|answer| answer.scope.as_ref());
        asked.compute_type == record.compute_type
            && scope.is_some()
            && scope == record.lifecycle.driver_scope.as_ref()
    })
}

/// Logs in like the cluster's members, with the keys in its backup.
struct BackupLogin {
    executor: MachineExecutor,
    own_key: PathBuf,
    cluster: ClusterId,
    /// A folder for host keys, so that the check leaves nothing in the home.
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
        let folder = input_file::private_folder(&parent)
            .map_err(|error| CommandError::file("create a folder in", &parent, &error))?;
        let settings = ExecutorSettings {
            concurrent: 1,
            identity_file: None,
            sudo: session.sudo.clone(),
            force: false,
            confirm: None,
            member: None,
        };
        let executor = MachineExecutor::new(ExecutorContext {
            infrastructure: Arc::clone(&session.infrastructure),
            home: Home::new(folder.path()),
            cluster: config.cluster.name.clone(),
            config: config.clone(),
            modules: Modules::default(),
            secrets,
            settings,
            progress: Arc::new(NoProgress),
            interrupt: watch::channel(false).1,
        });
        let own_key = spawned_key_file(&Home::new(&session.home));
        Ok(Self { executor, own_key, cluster, _host_keys: folder })
    }

    /// Checks whether the machine of `record` still belongs to the cluster.
    async fn ask(&self, request_id: RequestId, record: &MachineRecord) -> SurvivorCheck {
        let Some(MachineAccess::Ssh { destination, via, identity_file, host_keys }) =
            &record.access
        else {
            return SurvivorCheck::Gone;
        };
        // The path is from the computer that created or added the machine.
        let identity_file = identity_file.clone().filter(|path| path.exists());
        let title = record.name.to_string();
        let mut target = if is_existing_host(&record.compute_type) {
            let via = via.as_ref();
            self.executor.adopted_login(title, request_id, destination, via, host_keys)
        } else {
            let own = identity_file.clone().or_else(|| Some(self.own_key.clone()));
            let (destination, host_keys) = (destination.clone(), host_keys.clone());
            self.executor.spawned_login(title, request_id, destination, own, host_keys)
        };
        target.identity_file = identity_file.or(target.identity_file);
        self.ask_at(target).await
    }

    async fn ask_at(&self, target: SshTarget) -> SurvivorCheck {
        let (name, destination) = (target.name.clone(), target.destination.clone());
        let host: Arc<dyn Host> = match OpenSshHost::connect(target).await {
            Ok(host) => Arc::new(host),
            Err(error) => return judge(&name, &destination, &error.cause),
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
            // It was added to another cluster.
            Some(_) => return SurvivorCheck::Gone,
            None => {}
        }
        let file = Home::new(InstallPaths::default().home()).machine_file();
        let mut test_file =
            Command::new(["test".to_owned(), "-e".to_owned(), file.display().to_string()]);
        test_file.sudo = sudo;
        match host.run(test_file).await {
            Ok(output) if output.status == 0 => SurvivorCheck::Found(format!(
                "{name} exists, but its agent does not answer ({destination})"
            )),
            Ok(output) if output.status == 1 => SurvivorCheck::Gone,
            Ok(_) => SurvivorCheck::Unchecked(format!(
                "{name} ({destination}): cannot check whether raptor is installed"
            )),
            Err(error) => {
                SurvivorCheck::Unchecked(format!("{name} ({destination}): {}", chain(&error.cause)))
            }
        }
    }
}

/// What a failed login says about a machine.
fn judge(name: &str, destination: &SshDestination, cause: &SshCause) -> SurvivorCheck {
    match cause {
        SshCause::LoginRefused { .. } => {
            SurvivorCheck::Found(format!("{name} answers, but refuses the login ({destination})"))
        }
        // Another machine has its address.
        SshCause::HostKeyNotRecorded => SurvivorCheck::Gone,
        _ => SurvivorCheck::Unchecked(format!("{name} ({destination}): {}", chain(cause))),
    }
}

/// Time limit for another computer to report that nothing listens.
const UDP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of addresses to try per member.
const TRIED_MAX: usize = 4;

/// Checks whether something listens where `member` was first reached. Members do not answer strangers, but
/// the system may report that nothing listens there; on this computer it always does.
async fn ask_mesh_address(member: &MemberRecord) -> SurvivorCheck {
    let name = &member.name;
    let mut silent = None;
    for address in member.endpoints.iter().take(TRIED_MAX) {
        match listens(*address).await {
            Some(true) => {
                return SurvivorCheck::Found(format!(
                    "{name} is running (its port {address} is in use)"
                ));
            }
            Some(false) => {}
            None => silent = Some(address),
        }
    }
    SurvivorCheck::Unchecked(match silent {
        Some(address) => {
            format!("{name}: {address} does not answer, but members never answer strangers")
        }
        None => format!("{name}: it is not running at its first address"),
    })
}

/// True if something listens at a UDP address; none if that is unknown.
async fn listens(address: SocketAddr) -> Option<bool> {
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
        Ok(Err(_)) => None,
        Ok(Ok(_)) => Some(true),
        Err(_) => is_here.then_some(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_login_proves_a_machine_exists_and_another_host_key_does_not() {
        let destination: SshDestination = "root@10.0.0.7".parse().unwrap();
        let judged = |cause| judge("web-1", &destination, &cause);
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
        assert_eq!(listens(address).await, Some(true));
        drop(taken);
        assert_eq!(listens(address).await, Some(false));
    }
}
