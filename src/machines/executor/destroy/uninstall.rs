//! Removes raptor from an existing host, over SSH or through its agent.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use raptor_api::error::format_error_chain;
use raptor_api::{AgentStatus, ApiClient};
use raptor_model::snapshot::RepositoryId;
use raptor_model::{ClusterId, MachineAccess, MachineRecord, NodeId, RequestId, SshDestination};

use crate::config::Home;
use crate::executor::MachineExecutor;
use crate::executor::destroy::{POLL_INTERVAL, REMOVAL_TIME};
use crate::machine_file::MachineFile;
use crate::provision::install;
use crate::provision::install::UninstallReport;
use crate::ssh::{
    Command, Host, InstallPaths, LocalHost, OpenSshHost, Script, SshCause, SshTarget,
};

/// A shell script that runs the script in `$1` detached and after a second, so that it outlives the
/// agent that starts it.
const RUN_DETACHED: &str = r#"set -- sh -c "$1"
if command -v setsid >/dev/null 2>&1; then set -- setsid "$@"; fi
(sleep 1; exec "$@") </dev/null >/dev/null 2>&1 &"#;

/// The longest wait for an agent to uninstall itself, including the deletion of its files.
const SELF_UNINSTALL_TIMEOUT: Duration = Duration::from_secs(15);

/// How many of a machine's current addresses are tried, besides the address with which it was
/// added.
const ADDRESSES_MAX: usize = 3;

/// The reason why raptor was not uninstalled from a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UninstallError {
    /// The login or the uninstall script failed, for the given reason.
    Raptor(String),
    /// A different machine, or a new installation, is now at the address. Nothing was changed
    /// there.
    OtherMachine,
}

impl UninstallError {
    /// Returns the result for the user if the member is evicted despite this error, including how
    /// to clean up.
    pub fn summary(&self) -> String {
        match self {
            Self::Raptor(reason) => {
                format!("evicted, but raptor is still installed ({reason}); run `sudo raptor clean` there")
            }
            Self::OtherMachine => {
                "evicted; another machine now has its address, so raptor was not uninstalled. If the \
                 evicted machine is still running, run `sudo raptor clean` there"
                    .to_owned()
            }
        }
    }
}

/// Returns the SSH destinations to try, in order, for a machine that was added as `destination`.
/// The original destination comes first, unless it is an IP address that the machine no longer
/// reports.
pub(super) fn candidate_destinations(
    destination: &SshDestination,
    addresses: &[IpAddr],
) -> Vec<SshDestination> {
    let original_address: Option<IpAddr> = destination.host.parse().ok();
    let others = addresses.iter().filter(|address| Some(**address) != original_address);
    let others = others.take(ADDRESSES_MAX);
    let mut candidate_destinations: Vec<SshDestination> = others
        .map(|address| SshDestination { host: address.to_string(), ..destination.clone() })
        .collect();
    let has_moved =
        original_address.is_some_and(|original_address| !addresses.contains(&original_address));
    candidate_destinations
        .insert(if has_moved { candidate_destinations.len() } else { 0 }, destination.clone());
    candidate_destinations
}

/// Logs in to `target`, and checks that the machine belongs to neither another cluster nor another
/// member than `node`.
async fn log_in_to_member(
    target: SshTarget,
    cluster: ClusterId,
    node: Option<NodeId>,
    needs_sudo: bool,
) -> Result<OpenSshHost, UninstallError> {
    let host = OpenSshHost::connect(target).await.map_err(|error| match error.cause {
        SshCause::HostKeyNotRecorded | SshCause::HostKeyChanged { .. } => {
            UninstallError::OtherMachine
        }
        cause => UninstallError::Raptor(format_error_chain(&cause)),
    })?;
    match node {
        _ if belongs_to_another_cluster(&host, cluster, needs_sudo).await => {
            Err(UninstallError::OtherMachine)
        }
        Some(node) if runs_another_member(&host, node, needs_sudo).await => {
            Err(UninstallError::OtherMachine)
        }
        _ => Ok(host),
    }
}

/// Returns whether `host` is known to belong to a cluster other than `cluster`.
///
/// The check is needed because any member can write a foreign address into a record, and the user's
/// keys may be able to log in there.
pub(crate) async fn belongs_to_another_cluster(
    host: &dyn Host,
    cluster: ClusterId,
    needs_sudo: bool,
) -> bool {
    let path = Home::new(InstallPaths::default().home()).machine_file().display().to_string();
    let mut command = Command::new(["cat", path.as_str()]);
    command.sudo = needs_sudo;
    let Ok(output) = host.run(command).await else { return false };
    let file: Option<MachineFile> = serde_json::from_slice(&output.stdout).ok();
    file.and_then(|file| file.genesis).is_some_and(|genesis| genesis.cluster_id() != cluster)
}

/// Returns whether `host` runs the agent of a member other than `node`. This can happen because
/// addresses change, and machines from one image may share their SSH host keys.
async fn runs_another_member(host: &dyn Host, node: NodeId, needs_sudo: bool) -> bool {
    let mut command = InstallPaths::default().agent_command("status", needs_sudo);
    command.argv.extend(["--output".to_owned(), "json".to_owned()]);
    let Ok(output) = host.run(command).await else { return false };
    let status: Option<AgentStatus> = serde_json::from_slice(&output.stdout).ok();
    status.is_some_and(|status| status.node != node)
}

/// Asks the agent of `node` to uninstall raptor, for machines without SSH access. Returns whether
/// the script was started.
pub(crate) async fn uninstall_through_agent(
    client: &ApiClient,
    node: NodeId,
    redundant: &BTreeSet<RepositoryId>,
) -> bool {
    let script = install::uninstall_script(&InstallPaths::default(), redundant);
    let argv = ["sh", "-c", RUN_DETACHED, "sh", script.as_str()].map(str::to_owned).to_vec();
    if !matches!(client.run_on_member(node, argv).await, Ok(Some(0))) {
        return false;
    }
    // Wait until the script is done. Otherwise it could delete the new files of a machine that is
    // added again at once.
    let ended = async {
        while matches!(client.run_on_member(node, vec!["true".to_owned()]).await, Ok(Some(0))) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(REMOVAL_TIME).await;
    };
    let _ = tokio::time::timeout(SELF_UNINSTALL_TIMEOUT, ended).await;
    true
}

/// Uninstalls raptor from the local host. Only the `redundant` snapshot repositories are deleted.
pub(crate) async fn uninstall_from_this_host(
    redundant: &BTreeSet<RepositoryId>,
) -> Result<UninstallReport, UninstallError> {
    uninstall_on(&LocalHost::new("this machine", "/"), false, redundant).await
}

/// The timeout for the uninstall script. The script waits up to a minute for containers to stop,
/// and then deletes snapshot repositories, which may be large.
pub(crate) const UNINSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Uninstalls raptor from `host`, whatever cluster it belongs to. Only the `redundant` snapshot
/// repositories are deleted.
///
/// # Errors
///
/// Returns [`UninstallError::Raptor`] if the script cannot be run, does not finish, or cannot
/// remove some files.
pub async fn uninstall_on(
    host: &dyn Host,
    needs_sudo: bool,
    redundant: &BTreeSet<RepositoryId>,
) -> Result<UninstallReport, UninstallError> {
    let script = install::uninstall_script(&InstallPaths::default(), redundant);
    let mut script = Script::new("uninstalling raptor", script);
    script.sudo = needs_sudo;
    script.timeout = UNINSTALL_TIMEOUT;

    let output = host.script(script).await;
    let output =
        output.map_err(|error| UninstallError::Raptor(format_error_chain(&error.cause)))?;
    match UninstallReport::parse(&output.stdout) {
        Some(report) if report.left.is_empty() => Ok(report),
        Some(report) => {
            Err(UninstallError::Raptor(format!("could not remove {}", report.left.join(", "))))
        }
        None => Err(UninstallError::Raptor(output.stderr_summary())),
    }
}

impl MachineExecutor {
    /// Logs in to a machine that a user added, stops its agent, and deletes everything that raptor
    /// installed. `addresses` are the machine's current IP addresses, which are tried besides the
    /// recorded one.
    pub(crate) async fn uninstall(
        &self,
        cluster: ClusterId,
        record: Option<(RequestId, &MachineRecord)>,
        addresses: &[IpAddr],
        redundant: &BTreeSet<RepositoryId>,
    ) -> Result<UninstallReport, UninstallError> {
        let raptor = |reason: &str| UninstallError::Raptor(reason.to_owned());
        let Some((request_id, record)) = record else {
            return Err(raptor("it joined by itself and has no known SSH address"));
        };
        let Some(MachineAccess::Ssh { destination, via, identity_file, host_keys }) =
            &record.access
        else {
            return Err(raptor("it has no known SSH address"));
        };

        let needs_sudo = !destination.is_root();
        // Without known host keys, another machine at a new address could not be recognised.
        let addresses: &[IpAddr] = if host_keys.is_empty() { &[] } else { addresses };

        let mut remains = None;
        for candidate in candidate_destinations(destination, addresses) {
            let title = record.name.to_string();
            let mut target = self.existing_machine_target(
                title,
                request_id,
                &candidate,
                via.as_ref(),
                host_keys,
            );
            target.identity_file = identity_file.clone().or(target.identity_file);
            match log_in_to_member(target, cluster, record.node, needs_sudo).await {
                Ok(host) => return uninstall_on(&host, needs_sudo, redundant).await,
                Err(reason) => remains = remains.or(Some(reason)),
            }
        }
        Err(remains.unwrap_or(UninstallError::OtherMachine))
    }
}
