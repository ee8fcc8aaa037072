//! Reads and writes `contexts.json`, which lists the clusters that this user knows and how to reach
//! them.
//!
//! If the file is lost, the clusters of `local` machines are recovered from those machines' home
//! directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use raptor_machines::compute::local;
use raptor_machines::config::Home;
use raptor_machines::executor::PendingCluster;
use raptor_machines::initialise;
use raptor_model::{Genesis, Name, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::connect::endpoint::Endpoint;
use crate::error::{CommandError, ErrorKind};
use crate::session::Session;

const VERSION: u32 = 1;

/// The maximum number of connections stored per cluster: enough to survive the loss of many
/// machines, and few enough to try in turn.
const MAX_CONNECTIONS: usize = 16;

/// The content of `contexts.json`. Unknown fields from newer versions are preserved when it is
/// written.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Contexts {
    version: u32,
    /// The cluster that commands use unless `--cluster` selects another.
    #[serde(default)]
    pub current: Option<Name>,
    /// The known clusters, by name.
    #[serde(default)]
    pub contexts: BTreeMap<Name, Context>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// What this host has stored about one cluster in order to reach it.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Context {
    /// The identity of the cluster, for checking that an agent belongs to it. `None` if it is not
    /// known yet.
    #[serde(default)]
    pub genesis: Option<Genesis>,
    /// The endpoints to try first, starting with the most recently used.
    #[serde(default)]
    pub connections: Vec<Endpoint>,
    /// The endpoints of members as read from the cluster's document. They are tried after
    /// `connections`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<Endpoint>,
    /// The document's update count when `endpoints` was read, or `None` if it was never read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoints_revision: Option<u64>,
    /// Whether the cluster has workers, or a rule that creates them. If so, a machine that a driver
    /// lists is only contacted if it is also in `endpoints`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_workers: bool,
    /// The members that were reported stolen. Commands do not use their agents.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stolen: BTreeSet<NodeId>,
    /// Unknown fields that a newer version of raptor wrote.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// A failure to read or write `contexts.json`.
#[derive(Debug, thiserror::Error)]
pub enum ContextsError {
    /// The file cannot be read or written.
    #[error("cannot {what} {}", path.display())]
    File {
        /// The operation that failed: `read` or `write`.
        what: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The file is not valid JSON of the expected shape.
    #[error("{} is damaged", path.display())]
    Malformed {
        /// The path of the file.
        path: PathBuf,
        /// The error from the JSON parser.
        #[source]
        source: serde_json::Error,
    },
    /// The file has a format version that this build cannot read.
    #[error("{} has version {version}; this build reads version {VERSION}", path.display())]
    Version {
        /// The path of the file.
        path: PathBuf,
        /// The format version that the file declares.
        version: u32,
    },
}

impl From<ContextsError> for CommandError {
    fn from(error: ContextsError) -> Self {
        match &error {
            ContextsError::File { what, path, source } => Self::file_operation(what, path, source),
            _ => Self::from_error_chain(ErrorKind::Config, &error),
        }
    }
}

impl Default for Contexts {
    fn default() -> Self {
        Self { version: VERSION, current: None, contexts: BTreeMap::new(), rest: Map::new() }
    }
}

impl Contexts {
    /// Returns the path of `contexts.json` in the home directory `home`.
    pub fn path(home: &Path) -> PathBuf {
        Home::new(home).contexts_file()
    }

    /// Returns the path to which a damaged `contexts.json` is moved.
    pub(crate) fn damaged_path(home: &Path) -> PathBuf {
        home.join("contexts.json.damaged")
    }

    /// Reads `contexts.json` in `home`. A missing file means that no cluster is known.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, is damaged, or has an unsupported version.
    pub fn load(home: &Path) -> Result<Self, ContextsError> {
        let path = Self::path(home);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(source) => return Err(ContextsError::File { what: "read", path, source }),
        };
        match serde_json::from_slice::<Self>(&bytes) {
            Err(source) => Err(ContextsError::Malformed { path, source }),
            Ok(contexts) if contexts.version != VERSION => {
                Err(ContextsError::Version { path, version: contexts.version })
            }
            Ok(contexts) => Ok(contexts),
        }
    }

    /// Writes `contexts.json` in `home` atomically, readable only by its owner.
    ///
    /// # Errors
    ///
    /// Fails if the home directory cannot be created or written to.
    pub(crate) fn save(&self, home: &Path) -> Result<(), ContextsError> {
        let path = Self::path(home);
        let write = || {
            std::fs::create_dir_all(home)?;
            let temporary = home.join(format!(".contexts.json.{}", std::process::id()));
            let mut file = create_private(&temporary)?;
            let mut text = serde_json::to_vec_pretty(self)?;
            text.push(b'\n');
            file.write_all(&text).and_then(|()| file.sync_all())?;
            std::fs::rename(&temporary, &path)?;
            std::fs::File::open(home)?.sync_all()
        };
        write().map_err(|source| ContextsError::File { what: "write", path: path.clone(), source })
    }

    /// Writes only the entry of `cluster`, because commands for other clusters may have changed
    /// theirs meanwhile.
    pub(crate) fn save_cluster(&self, home: &Path, cluster: &Name) -> Result<(), ContextsError> {
        let Some(_lock) = lock(&Self::path(home)) else { return self.save(home) };
        let mut stored = Self::load(home)?;
        if let Some(context) = self.contexts.get(cluster) {
            stored.contexts.insert(cluster.clone(), context.clone());
            stored.current.get_or_insert_with(|| cluster.clone());
        } else {
            stored.remove_cluster(cluster);
        }
        stored.save(home)
    }

    /// Stores that `cluster` is reached at `endpoint`, which is then tried first. The first cluster
    /// that is stored becomes the current one.
    ///
    /// Returns whether anything changed.
    pub(crate) fn remember_as_preferred(
        &mut self,
        cluster: &Name,
        genesis: Option<&Genesis>,
        endpoint: &Endpoint,
    ) -> bool {
        let before = (self.current.clone(), self.contexts.get(cluster).cloned());
        self.current.get_or_insert_with(|| cluster.clone());
        let context = self.contexts.entry(cluster.clone()).or_default();
        if let Some(genesis) = genesis {
            context.genesis = Some(genesis.clone());
        }
        context.connections.retain(|known| known != endpoint);
        context.connections.insert(0, endpoint.clone());
        context.connections.truncate(MAX_CONNECTIONS);
        before != (self.current.clone(), self.contexts.get(cluster).cloned())
    }

    /// Stores an SSH endpoint that the user named. It is tried before other SSH endpoints, but
    /// after the sockets on this host, which are faster. Returns whether it was added.
    pub(crate) fn add_ssh_endpoint(&mut self, cluster: &Name, endpoint: &Endpoint) -> bool {
        let Some(context) = self.contexts.get_mut(cluster) else { return false };
        if context.connections.contains(endpoint) {
            return false;
        }

        let is_local = |known: &&Endpoint| matches!(known, Endpoint::Unix(_));
        let position = context.connections.iter().take_while(is_local).count();
        context.connections.insert(position, endpoint.clone());
        context.connections.truncate(MAX_CONNECTIONS);
        true
    }

    /// Removes `endpoint` from the stored endpoints of `cluster`.
    pub fn forget_endpoint(&mut self, cluster: &Name, endpoint: &Endpoint) {
        if let Some(context) = self.contexts.get_mut(cluster) {
            context.connections.retain(|known| known != endpoint);
            context.endpoints.retain(|known| known != endpoint);
        }
    }

    /// Forgets local sockets whose directory no longer exists, because their machine was rolled
    /// back or destroyed. The directory of an agent that is merely stopped still exists. Returns
    /// whether any socket was forgotten.
    pub(crate) fn forget_deleted_sockets(&mut self) -> bool {
        let exists = |endpoint: &Endpoint| match endpoint {
            Endpoint::Unix(socket) => socket.parent().is_none_or(Path::exists),
            _ => true,
        };
        let mut has_changed = false;
        for context in self.contexts.values_mut() {
            for list in [&mut context.connections, &mut context.endpoints] {
                let before = list.len();
                list.retain(exists);
                has_changed |= list.len() != before;
            }
        }
        has_changed
    }

    /// Forgets a cluster, and returns whether it was known.
    ///
    /// No other cluster becomes the current one, because a repeated `destroy --all` would then
    /// destroy that cluster.
    pub fn remove_cluster(&mut self, cluster: &Name) -> bool {
        let known = self.contexts.remove(cluster).is_some();
        if self.contexts.is_empty() {
            self.current = None;
        }
        known
    }
}

/// Locks the file at `path`. Returns `None` if the file does not exist or cannot be locked.
fn lock(path: &Path) -> Option<File> {
    loop {
        let file = File::open(path).ok()?;
        file.lock().ok()?;
        // The previous owner of the lock may have replaced the file. Then lock the new file.
        if file.metadata().ok()?.ino() == path.metadata().ok()?.ino() {
            return Some(file);
        }
    }
}

fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// A member that runs as a `local` machine on this host.
struct LocalMember {
    is_running: bool,
    genesis: Genesis,
    socket: PathBuf,
}

/// Rebuilds the content of `contexts.json` from the `local` machines in `home`. If two clusters
/// have the same name, the running cluster wins.
pub(crate) fn find_local_clusters(home: &Path) -> Contexts {
    let home = Home::new(home);
    let mut contexts = Contexts::default();
    // A member's own home directory needs no list.
    if home.machine_file().exists() {
        return contexts;
    }

    let mut members = Vec::new();
    for cluster in subdirectories(&home.machines_directory()) {
        for machine in subdirectories(&cluster).into_iter().map(Home::new) {
            let genesis = read_genesis(&machine).filter(|genesis| {
                cluster.ends_with(genesis.cluster_id().to_string())
                    && !is_being_founded(&home, genesis)
            });
            let Some(genesis) = genesis else { continue };
            let is_running = local::is_running(machine.root());
            members.push(LocalMember { is_running, genesis, socket: machine.socket_file() });
        }
    }

    // Add the running members last, because the last endpoint added is tried first.
    members.sort_by_key(|member| member.is_running);
    for LocalMember { genesis, socket, .. } in members {
        let known = contexts.contexts.get(&genesis.name).and_then(|known| known.genesis.as_ref());
        if known.is_some_and(|known| *known != genesis) {
            contexts.remove_cluster(&genesis.name);
        }
        contexts.remember_as_preferred(&genesis.name, Some(&genesis), &Endpoint::Unix(socket));
        contexts.current = Some(genesis.name);
    }
    contexts
}

/// Counts the `local` machines in `home` that are members of `cluster`.
pub(crate) fn count_local_machines(home: &Path, cluster: &Genesis) -> usize {
    let directory = Home::new(home).new_machines_directory().join(cluster.cluster_id().to_string());
    let is_member = |machine: &PathBuf| read_genesis(&Home::new(machine)).as_ref() == Some(cluster);
    subdirectories(&directory).into_iter().filter(is_member).count()
}

/// Returns the identity of the machine's cluster, or `None` if the machine has none, was evicted or
/// is a copy.
fn read_genesis(machine: &Home) -> Option<Genesis> {
    let (_, file) = initialise::load_key_and_machine_file(machine).ok()?;
    if file.evicted || file.copied {
        return None;
    }
    file.genesis
}

/// Returns whether `spawn` is still creating this cluster, or was interrupted and will continue.
fn is_being_founded(home: &Home, genesis: &Genesis) -> bool {
    let founding = PendingCluster::load(home, &genesis.name).ok().flatten();
    founding.is_some_and(|founding| founding.cluster_id() == genesis.cluster_id())
}

/// Returns the sorted subdirectories of `path`, or nothing if it cannot be read.
fn subdirectories(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut directories: Vec<_> =
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    directories.sort();
    directories
}

/// Reads the known clusters. If `contexts.json` is missing or damaged, recovers them from the
/// `local` machines in the home directory.
///
/// # Errors
///
/// Fails if the file is unreadable or has an unsupported version, or if it is damaged and nothing
/// can be recovered.
pub fn read_contexts(session: &Session) -> Result<Contexts, CommandError> {
    let home = &session.home;
    let error = match Contexts::load(home) {
        Ok(_) if !Contexts::path(home).exists() => return Ok(find_local_clusters(home)),
        Ok(contexts) => return Ok(contexts),
        Err(error) => error,
    };

    if matches!(error, ContextsError::File { .. }) {
        return Err(error.into());
    }
    if let ContextsError::Malformed { path, .. } = &error {
        let found = find_local_clusters(home);
        if !found.contexts.is_empty() || session.connect.is_some() {
            set_aside(session, path);
            return Ok(found);
        }
    }
    Err(CommandError::from(error).with_hint(
        "repair the file, or run `raptor --connect USER@HOST members` with a member of your cluster",
    ))
}

/// Renames a damaged file, and warns the user.
fn set_aside(session: &Session, path: &Path) {
    let kept = Contexts::damaged_path(&session.home);
    if !session.dry_run && std::fs::rename(path, &kept).is_ok() {
        session.note(&format!(
            "{} is damaged; moved it to {}. If a cluster is missing in `raptor context ls`, run `raptor \
             --connect USER@HOST members` with one of its members",
            path.display(),
            kept.display()
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn endpoint(text: &str) -> Endpoint {
        text.parse().unwrap()
    }

    #[test]
    fn contexts_file_is_private_and_keeps_unknown_fields() {
        let home = tempfile::tempdir().unwrap();
        let text = r#"{"version":1,"current":"default","later":{"a":1},"contexts":{"default":
            {"genesis":null,"connections":["unix:/a/agent.sock","me@box:2222"],"colour":"red"}}}"#;
        std::fs::write(Contexts::path(home.path()), text).unwrap();

        let mut contexts = Contexts::load(home.path()).unwrap();
        assert!(contexts.remember_as_preferred(&name("default"), None, &endpoint("me@box:2222")));
        contexts.save(home.path()).unwrap();

        let path = Contexts::path(home.path());
        let value: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        assert_eq!(value["later"]["a"], 1);
        assert_eq!(value["contexts"]["default"]["colour"], "red");
        let connections = &value["contexts"]["default"]["connections"];
        assert_eq!(*connections, serde_json::json!(["me@box:2222", "unix:/a/agent.sock"]));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 1, "a temporary file is left");
        assert_eq!(Contexts::load(home.path()).unwrap(), contexts);
    }

    #[test]
    fn contexts_file_may_be_missing_but_not_damaged_or_newer() {
        let home = tempfile::tempdir().unwrap();
        assert_eq!(Contexts::load(home.path()).unwrap(), Contexts::default());
        for (text, words) in [("{", "is damaged"), (r#"{"version":2}"#, "has version 2")] {
            std::fs::write(Contexts::path(home.path()), text).unwrap();
            let error = Contexts::load(home.path()).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn first_cluster_is_current_and_no_other_takes_its_place() {
        let mut contexts = Contexts::default();
        contexts.remember_as_preferred(&name("one"), None, &endpoint("unix:/one"));
        contexts.remember_as_preferred(&name("two"), None, &endpoint("unix:/two"));
        assert!(!contexts.remember_as_preferred(&name("two"), None, &endpoint("unix:/two")));
        assert_eq!(contexts.current, Some(name("one")));
        assert!(contexts.remove_cluster(&name("one")));
        assert_eq!(contexts.current, Some(name("one")));
        assert!(contexts.remove_cluster(&name("two")));
        assert_eq!(contexts.current, None);
    }

    #[test]
    fn sockets_of_deleted_homes_are_removed_from_the_contexts() {
        let home = tempfile::tempdir().unwrap();
        let here = endpoint(&format!("unix:{}/agent.sock", home.path().display()));
        let mut contexts = Contexts::default();
        for known in [&endpoint("unix:/gone/agent/agent.sock"), &here, &endpoint("me@box")] {
            contexts.remember_as_preferred(&name("one"), None, known);
        }
        assert!(contexts.forget_deleted_sockets());
        assert_eq!(contexts.contexts[&name("one")].connections, [endpoint("me@box"), here]);
        assert!(!contexts.forget_deleted_sockets());
    }

    #[test]
    fn an_endpoint_that_the_user_named_is_tried_after_local_sockets() {
        let mut contexts = Contexts::default();
        assert!(
            !contexts.add_ssh_endpoint(&name("one"), &endpoint("me@new")),
            "the cluster is unknown"
        );
        for known in ["me@old", "unix:/b", "unix:/a"] {
            contexts.remember_as_preferred(&name("one"), None, &endpoint(known));
        }
        assert!(contexts.add_ssh_endpoint(&name("one"), &endpoint("me@new")));
        assert!(!contexts.add_ssh_endpoint(&name("one"), &endpoint("me@new")));
        let expected = ["unix:/a", "unix:/b", "me@new", "me@old"].map(endpoint);
        assert_eq!(contexts.contexts[&name("one")].connections, expected);
    }

    #[test]
    fn number_of_stored_connections_is_limited() {
        let mut contexts = Contexts::default();
        for number in 0..100 {
            contexts.remember_as_preferred(
                &name("one"),
                None,
                &endpoint(&format!("unix:/{number}")),
            );
        }
        let connections = &contexts.contexts[&name("one")].connections;
        assert_eq!(connections.len(), MAX_CONNECTIONS);
        assert_eq!(connections[0], endpoint("unix:/99"));
    }

    #[test]
    fn commands_for_two_clusters_do_not_undo_each_others_entries() {
        let home = tempfile::tempdir().unwrap();
        Contexts::default().save(home.path()).unwrap();
        for cluster in ["one", "two"] {
            // Each command has read the file before the other wrote it.
            let mut stale = Contexts::default();
            let cluster: Name = cluster.parse().unwrap();
            stale.remember_as_preferred(&cluster, None, &Endpoint::Unix("/a".into()));
            stale.save_cluster(home.path(), &cluster).unwrap();
        }
        Contexts::default().save_cluster(home.path(), &"one".parse().unwrap()).unwrap();
        let left = Contexts::load(home.path()).unwrap().contexts;
        assert_eq!(left.keys().map(Name::as_str).collect::<Vec<_>>(), ["two"]);
    }
}
