//! Checks over SSH whether machines still belong to a cluster.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_machines::compute::SecretLookup;
use raptor_machines::config::{Config, Home, Modules};
use raptor_machines::executor::{
    ExecutorContext, ExecutorSettings, MachineExecutor, SshTunnel, spawned_key_file,
};
use raptor_machines::ssh::{Command, Host, InstallPaths, OpenSshHost, SshCause, SshTarget};
use raptor_model::{
    ClusterId, MachineAccess, MachineRecord, NoProgress, RequestId, SshDestination,
};
use raptor_planner::machines::ADOPTED;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::survivors::SurvivorCheck;
use crate::cli::private_folder;

/// Time limit for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// Logs in like the cluster's members, with the keys in its backup.
pub(super) struct BackupLogin {
    executor: MachineExecutor,
    own_key: PathBuf,
    cluster: ClusterId,
    /// A folder for host keys, so that the check leaves nothing in the home.
    _host_keys: TempDir,
}

impl BackupLogin {
    pub(super) fn new(
        globals: &GlobalOptions,
        config: &Config,
        secrets: SecretLookup,
        cluster: ClusterId,
    ) -> Result<Self, String> {
        let parent = std::env::temp_dir();
        let folder = private_folder::create(&parent)
            .map_err(|error| format!("cannot create a folder in {}: {error}", parent.display()))?;
        let settings = ExecutorSettings {
            concurrent: 1,
            identity_file: None,
            sudo_password: globals.sudo_password.clone(),
            force: false,
            binary: PathBuf::new(),
            member: None,
        };
        let executor = MachineExecutor::new(ExecutorContext {
            home: Home::new(folder.path()),
            cluster: config.cluster.name.clone(),
            config: config.clone(),
            modules: Modules::default(),
            secrets,
            settings,
            progress: Arc::new(NoProgress),
            interrupt: watch::channel(false).1,
        });
        let own_key = spawned_key_file(&Home::new(&globals.home));
        Ok(Self { executor, own_key, cluster, _host_keys: folder })
    }

    /// Checks whether the machine of `record` still belongs to the cluster.
    pub(super) async fn ask(&self, request_id: RequestId, record: &MachineRecord) -> SurvivorCheck {
        let Some(MachineAccess::Ssh { destination, via, identity_file, host_keys }) =
            &record.access
        else {
            return SurvivorCheck::Gone;
        };
        // The path is from the computer that created or added the machine.
        let identity_file = identity_file.clone().filter(|path| path.exists());
        let title = record.name.to_string();
        let mut target = if record.compute_type == ADOPTED {
            let via = via.as_ref();
            self.executor.adopted_login(title, request_id, destination, via, host_keys)
        } else {
            let own = identity_file.clone().or_else(|| Some(self.own_key.clone()));
            let (destination, host_keys) = (destination.clone(), host_keys.clone());
            self.executor.spawned_login(title, request_id, destination, own, host_keys)
        };
        target.identity_file = identity_file.or(target.identity_file);
        target.connect_timeout = CONNECT_TIMEOUT;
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
            let tunnel = SshTunnel::open(Arc::clone(&host), sudo).ok()?;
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
        let mut look =
            Command::new(["test".to_owned(), "-e".to_owned(), file.display().to_string()]);
        look.sudo = sudo;
        match host.run(look).await {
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
        let silent = SshCause::ConnectTimeout { after: CONNECT_TIMEOUT };
        assert!(matches!(judged(silent), SurvivorCheck::Unchecked(_)));
    }
}
