//! The layout of raptor's home directory: the path of every file and directory in it.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use raptor_model::{ClusterId, Name, NodeId, RequestId};
use raptor_runtime::DockerRuntimeSettings;
use raptor_sys::files::{outermost_home, subdirectories};

/// raptor's home directory for a user or a machine. Each machine of the compute type `local` has
/// its own home directory inside the user's, at `machines/<cluster>/<name>/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Home {
    root: PathBuf,
}

impl Home {
    /// Returns the home directory at `root`, without creating anything on disk.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Returns the default home directory: `/var/lib/raptor` for an agent that runs as root, and
    /// otherwise `$XDG_STATE_HOME/raptor` or `~/.local/state/raptor`.
    ///
    /// Returns `None` if neither `state_home` nor `user_home` is an absolute path.
    pub fn standard(
        state_home: Option<OsString>,
        user_home: Option<OsString>,
        is_root_agent: bool,
    ) -> Option<Self> {
        if is_root_agent {
            return Some(Self::new("/var/lib/raptor"));
        }

        // The XDG base directory specification ignores relative paths.
        if let Some(state_home) = state_home.map(PathBuf::from)
            && state_home.is_absolute()
        {
            return Some(Self::new(state_home.join("raptor")));
        }

        let user_home = PathBuf::from(user_home?);
        if !user_home.is_absolute() {
            return None;
        }
        Some(Self::new(user_home.join(".local/state").join("raptor")))
    }

    /// Returns the path of the home directory itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of the local configuration file, which the user edits.
    pub fn config_file(&self) -> PathBuf {
        self.root.join("mutable_config.json")
    }

    /// Returns the path of the file that lists the clusters that commands can connect to.
    pub fn contexts_file(&self) -> PathBuf {
        self.root.join("contexts.json")
    }

    /// Returns the path of raptor's own `known_hosts` file, which has the SSH host keys of
    /// machines.
    pub fn known_hosts_file(&self) -> PathBuf {
        self.root.join("known_hosts")
    }

    /// Returns the path of the file with the digests of the document's settings that the user has
    /// trusted.
    pub(crate) fn trusted_settings_file(&self) -> PathBuf {
        self.root.join("trusted")
    }

    /// Returns the path of the file with the settings on which `mutable_config.json` and `cluster`
    /// last agreed. Comparing with that file shows which side has changed a setting since.
    pub fn config_baseline_file(&self, cluster: ClusterId) -> PathBuf {
        self.root.join("config-baselines").join(format!("{cluster}.json"))
    }

    /// Returns the path of the symbolic link to the in-memory directory that contains the secrets
    /// of tasks.
    pub fn secrets_directory_link(&self) -> PathBuf {
        self.services_directory().join("memory")
    }

    /// Returns the directory of the modules that the user has installed.
    pub fn modules_directory(&self) -> PathBuf {
        self.root.join("modules")
    }

    pub(crate) fn artefacts_directory(&self) -> PathBuf {
        self.root.join("artefacts")
    }

    /// Returns the directory that caches binaries downloaded from raptor's releases.
    pub(crate) fn binaries_directory(&self) -> PathBuf {
        self.root.join("binaries")
    }

    /// Returns the directory that lists the files of earlier build contexts.
    pub fn builds_directory(&self) -> PathBuf {
        self.root.join("builds")
    }

    /// Returns the directory for image layers that are being transferred between members.
    pub fn images_directory(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Returns the directory in which software that modules have installed reports its health.
    pub fn health_directory(&self) -> PathBuf {
        self.root().join("health")
    }

    /// Returns the directory of the user's own driver plug-ins.
    pub fn drivers_directory(&self) -> PathBuf {
        self.root.join("drivers")
    }

    /// Returns the directory that contains the home directories of `local` machines.
    pub fn machines_directory(&self) -> PathBuf {
        self.root.join("machines")
    }

    /// Returns the directory in which drivers put new machines.
    ///
    /// For a `local` member this is the directory that contains the member itself, because a
    /// machine inside the member's home directory would be deleted with it.
    pub fn new_machines_directory(&self) -> PathBuf {
        Self::new(outermost_home(&self.root)).machines_directory()
    }

    /// Returns this home directory, followed by every home directory below it, at any depth. Each
    /// machine of the compute type `local` has its own home directory there.
    ///
    /// # Errors
    ///
    /// Fails if a directory exists, but cannot be listed.
    pub fn with_local_machines(&self) -> io::Result<Vec<Self>> {
        let mut homes = vec![self.clone()];
        for cluster in subdirectories(&self.machines_directory())? {
            for machine in subdirectories(&cluster)? {
                homes.extend(Self::new(machine).with_local_machines()?);
            }
        }
        Ok(homes)
    }

    /// Returns the home directory of the `local` machine `name` in `cluster`.
    pub fn local_machine_home(&self, cluster: &Name, name: &Name) -> Self {
        Self::new(self.machines_directory().join(cluster.as_str()).join(name.as_str()))
    }

    /// Returns the settings with which the member `node` of this home opens the Docker runtime.
    pub fn docker_settings(&self, cli_binary: &str, node: NodeId) -> DockerRuntimeSettings {
        DockerRuntimeSettings {
            cli_binary: cli_binary.to_owned(),
            node,
            home: self.root().to_owned(),
            network_lock: self.gateway_directory().join("docker-networks.lock"),
        }
    }

    /// Returns the directory of the host's gateway. `local` machines share it with the home that
    /// contains them.
    pub fn gateway_directory(&self) -> PathBuf {
        outermost_home(&self.root).join("gateway")
    }

    /// Returns the directory with the agent's state, such as its key, document and journal.
    pub fn agent_directory(&self) -> PathBuf {
        self.root.join("agent")
    }

    /// Returns the path of the file with the machine's secret key.
    pub fn identity_file(&self) -> PathBuf {
        self.agent_directory().join("identity.key")
    }

    /// Returns the path of the file in which the agent keeps facts about its own machine across
    /// restarts.
    pub fn machine_file(&self) -> PathBuf {
        self.agent_directory().join("agent.json")
    }

    /// Returns the path of the machine description that takes effect when the agent next starts.
    pub(crate) fn next_description_file(&self) -> PathBuf {
        self.agent_directory().join("next_description.json")
    }

    /// Returns the directory that has one record for each request of a temporary machine.
    pub fn temporary_machines_directory(&self) -> PathBuf {
        self.root.join("temporary_machines")
    }

    pub(crate) fn temporary_machine_file(&self, request_id: RequestId) -> PathBuf {
        self.temporary_machines_directory().join(format!("{request_id}.json"))
    }

    /// Returns the path of the file that records the machine requests of a cluster that has no
    /// document yet.
    pub(crate) fn pending_requests_file(&self, cluster: &Name) -> PathBuf {
        self.root.join("founding").join(format!("{cluster}.json"))
    }

    /// Returns the directory with the recovery keys of the user's clusters.
    pub fn recovery_keys_directory(&self) -> PathBuf {
        self.root.join("recovery")
    }

    /// Returns the path of the recovery key of `cluster`, which decrypts secrets and backups when
    /// no member is left.
    pub fn recovery_key_file(&self, cluster: ClusterId) -> PathBuf {
        self.recovery_keys_directory().join(format!("{cluster}.key"))
    }

    /// Returns the path of the file in which the agent remembers its peers across restarts.
    pub fn peers_file(&self) -> PathBuf {
        self.agent_directory().join("peers.json")
    }

    /// Returns the directory of the on-disk store of the replicated document.
    pub fn document_directory(&self) -> PathBuf {
        self.agent_directory().join("document")
    }

    /// Returns the directory of the on-disk store of the journal.
    pub fn journal_directory(&self) -> PathBuf {
        self.agent_directory().join("journal")
    }

    /// Returns the path of a copy of the document's settings, which an agent reads before it opens
    /// the document.
    pub fn exported_settings_file(&self) -> PathBuf {
        self.agent_directory().join("mutable_config.json")
    }

    /// Returns the path of the Unix socket on which the agent serves its API.
    pub fn socket_file(&self) -> PathBuf {
        self.agent_directory().join("agent.sock")
    }

    /// Returns the path of the file that a running agent locks, so that only one agent uses this
    /// home directory.
    pub fn lock_file(&self) -> PathBuf {
        self.agent_directory().join("agent.lock")
    }

    /// Returns the directory with this member's files for apps and their tasks.
    pub fn services_directory(&self) -> PathBuf {
        self.root.join("services")
    }

    /// Returns the directory with the [marker files](raptor_model::data_marker) that say which data
    /// this member holds. A member without any file here has no data that its destruction would
    /// lose.
    pub fn data_markers_directory(&self) -> PathBuf {
        self.services_directory().join("data-notes")
    }

    /// Returns the directory that contains the data of this member's volumes.
    pub fn volumes_directory(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// Returns the directory of the snapshot repositories that this member keeps for other members.
    pub fn snapshots_directory(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    /// Returns the path of the agent's log file.
    pub fn log_file(&self) -> PathBuf {
        self.agent_directory().join("agent.log")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_home_depends_on_root_and_environment_variables() {
        let standard = |state: Option<&str>, home: Option<&str>, root| {
            Home::standard(state.map(Into::into), home.map(Into::into), root)
                .map(|home| home.root().to_owned())
        };
        assert_eq!(standard(Some("/s"), Some("/h"), false), Some("/s/raptor".into()));
        assert_eq!(standard(Some("rel"), Some("/h"), false), Some("/h/.local/state/raptor".into()));
        assert_eq!(standard(None, None, false), None);
        assert_eq!(standard(Some("/s"), None, true), Some("/var/lib/raptor".into()));
    }

    #[test]
    fn a_local_machine_has_a_home_of_its_own() {
        let home = Home::new("/h");
        let machine = home.local_machine_home(&"default".parse().unwrap(), &"m-1".parse().unwrap());
        assert_eq!(machine.socket_file(), Path::new("/h/machines/default/m-1/agent/agent.sock"));
        assert_eq!(machine.gateway_directory(), home.gateway_directory());
    }
}
