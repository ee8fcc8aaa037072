//! Paths in a home folder.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use raptor_model::{ClusterId, Name, RequestId};
use raptor_sys::files::{outermost_home, subdirectories};

/// A home folder of a user or a machine. Machines of the compute type `local` have homes of their own inside
/// the user's: `machines/<cluster>/<name>/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Home {
    root: PathBuf,
}

impl Home {
    /// The home at `root`; creates nothing.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The default home: `/var/lib/raptor` for root's agent, otherwise `$XDG_STATE_HOME/raptor` or
    /// `~/.local/state/raptor`. None when the user's home folder is unknown.
    pub fn standard(
        state_home: Option<OsString>,
        user_home: Option<OsString>,
        is_root_agent: bool,
    ) -> Option<Self> {
        if is_root_agent {
            return Some(Self::new("/var/lib/raptor"));
        }
        // The XDG base directory specification ignores relative paths.
        let state =
            state_home.map(PathBuf::from).filter(|path| path.is_absolute()).or_else(|| {
                let home = PathBuf::from(user_home?);
                home.is_absolute().then(|| home.join(".local/state"))
            })?;
        Some(Self::new(state.join("raptor")))
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn config_file(&self) -> PathBuf {
        self.root.join("mutable_config.json")
    }

    pub fn contexts_file(&self) -> PathBuf {
        self.root.join("contexts.json")
    }

    pub fn known_hosts_file(&self) -> PathBuf {
        self.root.join("known_hosts")
    }

    /// The digests of the document's settings that commands here may act on.
    pub fn trusted_file(&self) -> PathBuf {
        self.root.join("trusted")
    }

    /// The values on which `mutable_config.json` and the document of `cluster` last agreed.
    pub fn config_baseline_file(&self, cluster: ClusterId) -> PathBuf {
        self.root.join("config-baselines").join(format!("{cluster}.json"))
    }

    /// Leads to the secrets of the tasks, which are in memory.
    pub fn memory_link(&self) -> PathBuf {
        self.services_folder().join("memory")
    }

    pub fn modules_folder(&self) -> PathBuf {
        self.root.join("modules")
    }

    pub(crate) fn artefacts_folder(&self) -> PathBuf {
        self.root.join("artefacts")
    }

    /// Programs from raptor's releases.
    pub(crate) fn programs_folder(&self) -> PathBuf {
        self.root.join("programs")
    }

    /// Layers of images on their way between members.
    pub fn images_folder(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Where the programs of modules report.
    pub fn health_folder(&self) -> PathBuf {
        self.root().join("health")
    }

    pub fn drivers_folder(&self) -> PathBuf {
        self.root.join("drivers")
    }

    pub fn machines_folder(&self) -> PathBuf {
        self.root.join("machines")
    }

    /// Where drivers put new machines. In the home of a `local` member this is the directory around that member,
    /// because a machine inside its home would be deleted with it.
    pub fn new_machines_folder(&self) -> PathBuf {
        Self::new(outermost_home(&self.root)).machines_folder()
    }

    /// Returns this home, and then the homes of the `local` machines inside it.
    ///
    /// # Errors
    ///
    /// Fails if a directory exists, but cannot be listed.
    pub fn with_local_machines(&self) -> io::Result<Vec<Self>> {
        let mut homes = vec![self.clone()];
        for cluster in subdirectories(&self.machines_folder())? {
            for machine in subdirectories(&cluster)? {
                homes.extend(Self::new(machine).with_local_machines()?);
            }
        }
        Ok(homes)
    }

    pub fn machine(&self, cluster: &Name, name: &Name) -> Self {
        Self::new(self.machines_folder().join(cluster.as_str()).join(name.as_str()))
    }

    /// Files of the computer's gateway, which `local` machines share with the home that contains them.
    pub fn gateway_folder(&self) -> PathBuf {
        outermost_home(&self.root).join("gateway")
    }

    pub fn agent_folder(&self) -> PathBuf {
        self.root.join("agent")
    }

    pub fn identity_file(&self) -> PathBuf {
        self.agent_folder().join("identity.key")
    }

    /// What the machine knows about itself between two runs of its agent.
    pub fn machine_file(&self) -> PathBuf {
        self.agent_folder().join("agent.json")
    }

    /// The machine's description from the next start of its agent on.
    pub(crate) fn next_description_file(&self) -> PathBuf {
        self.agent_folder().join("next_description.json")
    }

    pub fn temporary_machines_folder(&self) -> PathBuf {
        self.root.join("temporary_machines")
    }

    pub(crate) fn temporary_machine_file(&self, request_id: RequestId) -> PathBuf {
        self.temporary_machines_folder().join(format!("{request_id}.json"))
    }

    /// The machine requests of a cluster that has no document yet.
    pub(crate) fn founding_file(&self, cluster: &Name) -> PathBuf {
        self.root.join("founding").join(format!("{cluster}.json"))
    }

    pub fn recovery_folder(&self) -> PathBuf {
        self.root.join("recovery")
    }

    /// The recovery key of a cluster. It decrypts secrets and backups when no member is left.
    pub fn recovery_file(&self, cluster: ClusterId) -> PathBuf {
        self.recovery_folder().join(format!("{cluster}.key"))
    }

    pub fn peers_file(&self) -> PathBuf {
        self.agent_folder().join("peers.json")
    }

    pub fn document_folder(&self) -> PathBuf {
        self.agent_folder().join("document")
    }

    pub fn journal_folder(&self) -> PathBuf {
        self.agent_folder().join("journal")
    }

    /// A copy of the settings in the document. An agent reads it before it opens the document.
    pub fn export_file(&self) -> PathBuf {
        self.agent_folder().join("mutable_config.json")
    }

    pub fn socket_file(&self) -> PathBuf {
        self.agent_folder().join("agent.sock")
    }

    /// Locked by the running agent, so that there is only one.
    pub fn lock_file(&self) -> PathBuf {
        self.agent_folder().join("agent.lock")
    }

    pub fn services_folder(&self) -> PathBuf {
        self.root.join("services")
    }

    /// Contains the [data notes](raptor_model::data_note) of this member.
    /// A member without any file here has no data that its destruction would lose.
    pub fn data_notes_folder(&self) -> PathBuf {
        self.services_folder().join("data-notes")
    }

    pub fn volumes_folder(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// The stores that this member keeps for others.
    pub fn snapshots_folder(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    pub fn log_file(&self) -> PathBuf {
        self.agent_folder().join("agent.log")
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
        let machine = home.machine(&"default".parse().unwrap(), &"m-1".parse().unwrap());
        assert_eq!(machine.socket_file(), Path::new("/h/machines/default/m-1/agent/agent.sock"));
        assert_eq!(machine.gateway_folder(), home.gateway_folder());
    }
}
