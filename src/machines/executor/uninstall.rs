//! Uninstalls raptor through SSH from machines that were added. The machines themselves stay.

use std::net::IpAddr;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_api::{AgentStatus, ApiClient};
use raptor_model::{MachineAccess, MachineRecord, NodeId, RequestId, SshDestination};

use crate::executor::MachineExecutor;
use crate::provision::uninstall;
use crate::ssh::{Host, InstallPaths, LocalHost, OpenSshHost, Script, SshCause, SshTarget};

/// Runs the program `$1` detached after a second, so that it outlives the agent that starts it.
const DETACHED: &str = r#"set -- sh -c "$1"
if command -v setsid >/dev/null 2>&1; then set -- setsid "$@"; fi
(sleep 1; exec "$@") </dev/null >/dev/null 2>&1 &"#;

/// Time between two checks whether the agent that uninstalls itself has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long deleting the files takes after the agent has ended.
const REMOVAL_TIME: Duration = Duration::from_secs(1);
/// Limit for both.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// How many current addresses of a machine are tried besides the one it was added with.
const ADDRESSES_MAX: usize = 3;

/// Why raptor is still installed on a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UninstallError {
    /// It could not be uninstalled, for this cause.
    Raptor(String),
    /// Another machine, or a new installation, answers at the address. Nothing was done there.
    OtherMachine,
}

impl UninstallError {
    /// The result as a message for the user.
    pub fn summary(&self) -> String {
        match self {
            Self::Raptor(why) => {
                format!("evicted, but raptor is still installed ({why}); run `sudo raptor clean` there")
            }
            Self::OtherMachine => {
                "evicted; another machine answers at its address, so raptor was not uninstalled. If it \
                 still runs, run `sudo raptor clean` there"
                    .to_owned()
            }
        }
    }
}

impl MachineExecutor {
    /// Stops the agent on a machine that was added, and deletes everything that raptor installed there.
    /// `addresses` are the current ones of the machine.
    pub(super) async fn uninstall(
        &self,
        record: Option<(RequestId, &MachineRecord)>,
        addresses: &[IpAddr],
    ) -> Result<(), UninstallError> {
        let raptor = |why: &str| UninstallError::Raptor(why.to_owned());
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
        for place in places(destination, addresses) {
            let title = record.name.to_string();
            let mut target = self.adopted_login(title, request_id, &place, via.as_ref(), host_keys);
            target.identity_file = identity_file.clone().or(target.identity_file);
            match log_in_to(target, record.node, needs_sudo).await {
                Ok(host) => return uninstall_on(&host, needs_sudo).await,
                Err(why) => remains = remains.or(Some(why)),
            }
        }
        Err(remains.unwrap_or(UninstallError::OtherMachine))
    }
}

/// Where to look for a machine that was added as `destination`: there first, unless the machine reports
/// only other addresses.
fn places(destination: &SshDestination, addresses: &[IpAddr]) -> Vec<SshDestination> {
    let before: Option<IpAddr> = destination.host.parse().ok();
    let others = addresses.iter().filter(|address| Some(**address) != before);
    let others = others.take(ADDRESSES_MAX);
    let mut places: Vec<SshDestination> = others
        .map(|address| SshDestination { host: address.to_string(), ..destination.clone() })
        .collect();
    let has_moved = before.is_some_and(|before| !addresses.contains(&before));
    places.insert(if has_moved { places.len() } else { 0 }, destination.clone());
    places
}

/// Logs in, and checks that the machine is the one of the member `node`.
async fn log_in_to(
    target: SshTarget,
    node: Option<NodeId>,
    needs_sudo: bool,
) -> Result<OpenSshHost, UninstallError> {
    let host = OpenSshHost::connect(target).await.map_err(|error| match error.cause {
        SshCause::HostKeyNotRecorded | SshCause::HostKeyChanged { .. } => {
            UninstallError::OtherMachine
        }
        cause => UninstallError::Raptor(chain(&cause)),
    })?;
    match node {
        Some(node) if runs_another(&host, node, needs_sudo).await => {
            Err(UninstallError::OtherMachine)
        }
        _ => Ok(host),
    }
}

/// Returns true if `host` runs the agent of another member than `node`. Addresses change, and machines
/// created from one image may share SSH host keys.
async fn runs_another(host: &dyn Host, node: NodeId, needs_sudo: bool) -> bool {
    let mut command = InstallPaths::default().agent_command("status", needs_sudo);
    command.argv.extend(["--output".to_owned(), "json".to_owned()]);
    let Ok(output) = host.run(command).await else { return false };
    let status: Option<AgentStatus> = serde_json::from_slice(&output.stdout).ok();
    status.is_some_and(|status| status.node != node)
}

/// Asks the agent of `node` to uninstall raptor from its machine, for machines without SSH access. Returns
/// true if it started.
pub(super) async fn uninstall_through_agent(client: &ApiClient, node: NodeId) -> bool {
    let script = uninstall::uninstall_script(&InstallPaths::default());
    let argv = ["sh", "-c", DETACHED, "sh", script.as_str()].map(str::to_owned).to_vec();
    if !matches!(client.run(node, argv).await, Ok(Some(0))) {
        return false;
    }
    // Wait for the end: otherwise a machine that is added again at once could lose new files.
    let ended = async {
        while matches!(client.run(node, vec!["true".to_owned()]).await, Ok(Some(0))) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(REMOVAL_TIME).await;
    };
    let _ = tokio::time::timeout(END_TIMEOUT, ended).await;
    true
}

/// Uninstalls raptor from the machine that this command runs on.
pub(super) async fn uninstall_here() -> Result<(), UninstallError> {
    uninstall_on(&LocalHost::new("this machine", "/"), false).await
}

/// Uninstalls raptor from `host`, whatever cluster it belongs to.
pub async fn uninstall_on(host: &dyn Host, needs_sudo: bool) -> Result<(), UninstallError> {
    let script = uninstall::uninstall_script(&InstallPaths::default());
    let mut script = Script::new("uninstalling raptor", script);
    script.sudo = needs_sudo;
    let output = host.script(script).await;
    let output = output.map_err(|error| UninstallError::Raptor(chain(&error.cause)))?;
    match uninstall::left(&output.stdout) {
        Some(left) if left.is_empty() => Ok(()),
        Some(left) => Err(UninstallError::Raptor(format!("could not remove {}", left.join(", ")))),
        None => Err(UninstallError::Raptor(output.stderr_summary())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_looked_for_at_its_current_addresses() {
        let at = |host: &str| format!("me@{host}:2222").parse::<SshDestination>().unwrap();
        let addresses = |list: &[&str]| -> Vec<IpAddr> {
            list.iter().map(|address| address.parse().unwrap()).collect()
        };
        let looked = |host: &str, list: &[&str]| places(&at(host), &addresses(list));
        assert_eq!(looked("10.0.0.1", &[]), [at("10.0.0.1")]);
        assert_eq!(looked("10.0.0.1", &["10.0.0.1", "10.1.0.1"]), [at("10.0.0.1"), at("10.1.0.1")]);
        assert_eq!(looked("10.0.0.1", &["10.0.0.2"]), [at("10.0.0.2"), at("10.0.0.1")]);
        assert_eq!(looked("box", &["10.0.0.2"]), [at("box"), at("10.0.0.2")]);
    }
}
