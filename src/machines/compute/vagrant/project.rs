//! The directories that Vagrant works in: `vagrant/REQUEST_ID` in raptor's home directory for each
//! machine, and a `VAGRANT_HOME` without the user's Vagrantfile.
//!
//! Vagrant merges `~/.vagrant.d/Vagrantfile` into every project, so the user's synced directories
//! and scripts would become part of raptor's machines. Boxes and plug-ins are still shared with the
//! user's own `VAGRANT_HOME`.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raptor_model::{Machine, MachineAccess, MachineSpec, RequestId, SshDestination};
use raptor_sys::error::SystemError;
use raptor_sys::file_lock::FileLock;
use raptor_sys::files::{create_directory, sync_directory, write_atomic};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::compute::local::{
    REMOVING_PREFIX, Record, STAGING_PREFIX, list_subdirectories, remove_leftovers,
};
use crate::compute::{ComputeCause, host_key_parser};

const VAGRANTFILE: &str = include_str!("../../../../compute_types/vagrant/Vagrantfile");
const PREPARE: &str = include_str!("../../../../compute_types/vagrant/prepare.sh");
const EXPIRE: &str = include_str!("../../../../compute_types/vagrant/expire.sh");
/// The name of the file from which the Vagrantfile reads the definition of the machine.
const DATA_FILE: &str = "vagrant.json";
/// The name of the file that stores the machine's [`SshAddress`].
const ENDPOINT_FILE: &str = "endpoint.json";
const ENDPOINT_VERSION: u32 = 1;
/// The text that precedes a host key in the output of `prepare.sh`.
const HOST_KEY_MARK: &str = "raptor-host-key ";

/// The name of raptor's `VAGRANT_HOME`, which lies next to the directories of the machines.
const VAGRANT_HOME_NAME: &str = ".vagrant-home";

/// The name of the file in `VAGRANT_HOME` that Vagrant merges into every project.
const USERS_VAGRANTFILE: &str = "Vagrantfile";

/// The subdirectories of the user's `VAGRANT_HOME` that are created and shared even if the user has
/// never run Vagrant, so that a box is downloaded only once.
const SHARED_SUBDIRECTORIES: [&str; 2] = ["boxes", "data"];

/// The Vagrant project of one machine: its directory, and the `machine.json` that identifies it.
#[derive(Debug, Clone)]
pub(super) struct Project {
    pub(super) record: Record,
    pub(super) directory: PathBuf,
}

/// The SSH destination and the host keys of a Vagrant machine, as recorded after its last boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SshAddress {
    version: u32,
    pub(super) destination: SshDestination,
    #[serde(default)]
    host_keys: Vec<String>,
}

impl Project {
    /// Returns the projects in `root`, sorted by machine name. Directories without a matching
    /// record are skipped.
    pub(super) fn all(root: &Path) -> Result<Vec<Self>, ComputeCause> {
        let mut found = Vec::new();
        for directory in list_subdirectories(root)? {
            let request_id = directory.file_name().and_then(|name| name.to_str()?.parse().ok());
            let Some(request_id): Option<RequestId> = request_id else { continue };
            match Record::read(&directory) {
                Ok(record) if record.request_id == request_id => {
                    found.push(Self { record, directory });
                }
                Ok(_) => {
                    tracing::warn!(directory = ?directory, "skipped: its machine.json names another machine");
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound && !directory.exists() => {}
                Err(error) => {
                    tracing::warn!(directory = ?directory, %error, "skipped: no machine.json");
                }
            }
        }
        found.sort_by(|left, right| left.record.name.cmp(&right.record.name));
        Ok(found)
    }

    pub(super) fn find(root: &Path, request_id: RequestId) -> Result<Option<Self>, ComputeCause> {
        let mut all = Self::all(root)?.into_iter();
        Ok(all.find(|project| project.record.request_id == request_id))
    }

    /// Atomically creates the project directory for the request in `spec`, or returns the project
    /// that exists already.
    pub(super) fn find_or_create(
        root: &Path,
        spec: &MachineSpec,
        definition: &Value,
        _lock: &FileLock,
    ) -> Result<Self, ComputeCause> {
        if let Some(found) = Self::find(root, spec.request_id)? {
            return Ok(found);
        }
        remove_leftovers(root)?;
        let directory = root.join(spec.request_id.to_string());
        let staging = root.join(format!("{STAGING_PREFIX}{}", spec.request_id));
        create_directory(&staging)?;
        let data = serde_json::to_vec_pretty(definition).map_err(|source| {
            ComputeCause::System(SystemError::UnreadableOutput {
                command: DATA_FILE.to_owned(),
                source,
            })
        })?;
        write_atomic(&staging.join(DATA_FILE), &data)?;
        write_atomic(&staging.join("Vagrantfile"), VAGRANTFILE.as_bytes())?;
        write_atomic(&staging.join("prepare.sh"), PREPARE.as_bytes())?;
        write_atomic(&staging.join("expire.sh"), EXPIRE.as_bytes())?;
        let record = Record::of(spec);
        record.write(&staging)?;
        fs::rename(&staging, &directory)
            .map_err(|source| ComputeCause::io("create", &directory, source))?;
        sync_directory(root)?;
        Ok(Self { record, directory })
    }

    /// Removes the project directory. It is renamed first, so that the machine disappears
    /// atomically.
    pub(super) fn remove(&self, root: &Path, _lock: &FileLock) -> Result<(), ComputeCause> {
        let removing = root.join(format!("{REMOVING_PREFIX}{}", self.record.request_id));
        match fs::rename(&self.directory, &removing) {
            // Another process removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => {
                renamed.map_err(|source| ComputeCause::io("remove", &self.directory, source))?;
            }
        }
        remove_leftovers(root)
    }

    /// Returns the definition with which the machine was created, even if the settings have changed
    /// since. Returns `null` if it is unreadable.
    pub(super) fn definition(&self) -> Value {
        let text = fs::read(self.directory.join(DATA_FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Returns the id of the machine's container, or `None` if the `docker` provider has not
    /// created one.
    pub(super) fn container_id(&self) -> Option<String> {
        let file = self.directory.join(format!(".vagrant/machines/{}/docker/id", self.record.name));
        Some(fs::read_to_string(file).ok()?.trim().to_owned())
    }

    /// Returns the SSH address that was recorded after the last boot, or `None` if there is no
    /// valid record.
    pub(super) fn saved_ssh_address(&self) -> Option<SshAddress> {
        let text = fs::read(self.directory.join(ENDPOINT_FILE)).ok()?;
        let endpoint: SshAddress = serde_json::from_slice(&text).ok()?;
        if endpoint.version == ENDPOINT_VERSION { Some(endpoint) } else { None }
    }

    pub(super) fn save_ssh_address(&self, endpoint: &SshAddress) -> Result<(), ComputeCause> {
        let text = serde_json::to_vec_pretty(endpoint).map_err(|source| {
            ComputeCause::System(SystemError::UnreadableOutput {
                command: ENDPOINT_FILE.to_owned(),
                source,
            })
        })?;
        Ok(write_atomic(&self.directory.join(ENDPOINT_FILE), &text)?)
    }

    /// Returns whether Vagrant has created a machine for this project, in which case it has stored
    /// an id in `.vagrant/machines/NAME/PROVIDER/id`.
    pub(super) fn has_machine(&self) -> bool {
        let machines = self.directory.join(".vagrant/machines");
        let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
        entries(machines)
            .flat_map(|machine| entries(machine.path()))
            .any(|provider| provider.path().join("id").exists())
    }

    /// Returns whether a machine in `root` has booted from the same box with the same provider.
    pub(super) fn has_booted_twin(&self, root: &Path) -> bool {
        let own = self.definition();
        let is_twin = |other: &Self| {
            let other = other.definition();
            ["box", "box_version", "provider"].iter().all(|key| other[key] == own[key])
        };
        Self::all(root).is_ok_and(|all| {
            all.iter().any(|other| other.saved_ssh_address().is_some() && is_twin(other))
        })
    }

    /// Returns a random path for the log of the Vagrant command `verb`, because two commands may
    /// run concurrently.
    pub(super) fn new_log_path(&self, verb: &str) -> Result<PathBuf, ComputeCause> {
        let mut mark = [0; 4];
        getrandom::fill(&mut mark).map_err(|_| ComputeCause::Request {
            what: "the log's name",
            why: "cannot be created: the system provides no random numbers",
        })?;
        let mark = data_encoding::HEXLOWER.encode(&mark);
        Ok(self.directory.join(format!("{verb}-{mark}.log")))
    }

    pub(super) fn to_machine(&self, endpoint: Option<SshAddress>, running: bool) -> Machine {
        let access = endpoint.map(|endpoint| MachineAccess::Ssh {
            destination: endpoint.destination,
            via: None,
            identity_file: None,
            host_keys: endpoint.host_keys,
        });
        Machine {
            id: self.directory.display().to_string(),
            request_id: self.record.request_id,
            cluster: self.record.cluster,
            name: self.record.name.clone(),
            running,
            access,
        }
    }
}

impl SshAddress {
    /// Parses the output of `vagrant ssh-config`. Returns `None` if the host or the port is missing
    /// or invalid.
    pub(super) fn parse_ssh_config(ssh_config: &str, host_keys: Vec<String>) -> Option<Self> {
        let value = |key: &str| {
            ssh_config.lines().find_map(|line| {
                let (word, value) = line.trim().split_once(' ')?;
                word.eq_ignore_ascii_case(key).then(|| value.trim().trim_matches('"').to_owned())
            })
        };
        let destination = SshDestination {
            user: value("User"),
            host: value("HostName")?,
            port: Some(value("Port")?.parse().ok()?),
        };
        // Parse it like a command-line argument, which rejects spaces and anything that looks like
        // an option.
        if destination.to_string().parse::<SshDestination>().ok()? != destination {
            return None;
        }
        Some(Self { version: ENDPOINT_VERSION, destination, host_keys })
    }
}

/// Extracts the machine's host keys from `up`, the output of `vagrant up`.
pub(super) fn host_keys_in(up: &str) -> Vec<String> {
    let marked = up.lines().filter_map(|line| Some(line.split_once(HOST_KEY_MARK)?.1));
    host_key_parser::parse(&marked.collect::<Vec<_>>().join("\n"))
}

/// Returns the user's own Vagrant directory, which is `$VAGRANT_HOME` or else `~/.vagrant.d`.
pub(super) fn user_vagrant_home() -> Option<PathBuf> {
    let named = std::env::var_os("VAGRANT_HOME").filter(|value| !value.is_empty());
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".vagrant.d"));
    named.map(PathBuf::from).or_else(home)
}

/// Returns the path of raptor's `VAGRANT_HOME` in `root`.
pub(super) fn vagrant_home_in(root: &Path) -> PathBuf {
    root.join(VAGRANT_HOME_NAME)
}

/// Creates raptor's `VAGRANT_HOME` in `root`, and returns its path. It has symbolic links to
/// everything in `users`, the user's Vagrant directory, except the Vagrantfile.
pub(super) fn prepare_vagrant_home(root: &Path, users: &Path) -> Result<PathBuf, ComputeCause> {
    let directory = vagrant_home_in(root);
    create_directory(&directory)?;
    for name in SHARED_SUBDIRECTORIES {
        let path = users.join(name);
        fs::create_dir_all(&path).map_err(|source| ComputeCause::io("create", &path, source))?;
    }
    let entries = fs::read_dir(users).map_err(|source| ComputeCause::io("read", users, source))?;
    for entry in entries.flatten() {
        let name = entry.file_name();
        if name == USERS_VAGRANTFILE {
            continue;
        }
        let link = directory.join(&name);
        if fs::read_link(&link).is_ok_and(|target| target == entry.path()) {
            continue;
        }
        // Replace a link to another `VAGRANT_HOME`, but keep files that Vagrant itself has created
        // here.
        let is_link = fs::symlink_metadata(&link).is_ok_and(|found| found.is_symlink());
        if is_link {
            fs::remove_file(&link).map_err(|source| ComputeCause::io("remove", &link, source))?;
        }
        match symlink(entry.path(), &link) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(ComputeCause::io("link", &link, error));
            }
            _ => {}
        }
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compute::vagrant::output::Output;

    const CONFIG: &str = "Host web-1\n  HostName 127.0.0.1\n  User vagrant\n  Port 2222\n  \
                          UserKnownHostsFile /dev/null\n  IdentityFile \"/a b/key\"\n";
    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ1v0ZZ0S5K3cV0q5yHc0m2Yp0q3V7i3v9V1l2s3t4u5";

    #[test]
    fn ssh_endpoint_is_read_from_the_output_of_vagrant() {
        let up = format!("==> web-1: Running provisioner\n    web-1: raptor-host-key {KEY}\n");
        let endpoint = SshAddress::parse_ssh_config(CONFIG, host_keys_in(&up)).unwrap();
        assert_eq!(endpoint.destination.to_string(), "vagrant@127.0.0.1:2222");
        assert_eq!(endpoint.host_keys, [KEY]);
        for wrong in ["", "HostName a\n", "HostName -o\nPort 22\n", "HostName a b\nPort 22\n"] {
            assert_eq!(SshAddress::parse_ssh_config(wrong, Vec::new()), None, "{wrong}");
        }
    }

    #[test]
    fn vagrant_output_parser_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes);
            let _ = Output::parse(&text).explanation();
            let _ = SshAddress::parse_ssh_config(&text, host_keys_in(&text));
        });
    }

    #[test]
    fn vagrant_home_shares_everything_except_the_users_vagrantfile() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().join("vagrant");
        let users = temporary.path().join("users");
        fs::create_dir_all(root.join("x")).unwrap();
        fs::create_dir_all(users.join("gems")).unwrap();
        fs::write(users.join(USERS_VAGRANTFILE), "raise 'merged'").unwrap();
        fs::write(users.join("plugins.json"), "{}").unwrap();
        for _ in 0..2 {
            let directory = prepare_vagrant_home(&root, &users).unwrap();
            assert!(!directory.join(USERS_VAGRANTFILE).exists());
            for name in ["boxes", "data", "gems", "plugins.json"] {
                assert_eq!(fs::read_link(directory.join(name)).unwrap(), users.join(name));
            }
        }
        let others = temporary.path().join("others");
        let directory = prepare_vagrant_home(&root, &others).unwrap();
        assert_eq!(fs::read_link(directory.join("boxes")).unwrap(), others.join("boxes"));
    }
}
