//! Initialises a machine's home directory with its key, its name and its cluster. This implements
//! `raptor agent init` and `raptor agent adopt`.
//!
//! A running agent owns `agent.json`. A new description (server type, labels, SSH login) therefore
//! waits in a separate file until the agent's next start.

use std::net::SocketAddr;
use std::path::Path;

use raptor_api::BootstrapInfo;
use raptor_api::error::format_error_chain;
use raptor_mesh::interfaces;
use raptor_model::sections::{MEMBERS_SECTION, RECOVERY_KEYS_SECTION};
use raptor_model::{
    ClusterId, FieldChange, FieldPath, Genesis, Name, NodeId, RELEASE_VERSION, Role, SecretKey,
    Timestamp,
};
use raptor_store::document::{
    Batch, DocumentStore, DocumentStoreError, Ipv4Assignments, OpenedStore,
};
use raptor_sys::clock::{self, RandomError, wall_clock};
use raptor_sys::file_lock::{FileLock, LockError};
use raptor_sys::files::{FileError, create_directory, read_bounded, write_atomic};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::{Home, IdentityFileError, identity_file};
use crate::machine_facts;
use crate::machine_file::{
    AgentInitRequest, MACHINE_FILE_VERSION, MachineDescription, MachineFile, NewCluster,
};

const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The output of `raptor agent init` and `raptor agent adopt`: the identity of the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInitResponse {
    /// The machine's public key, which identifies it as a member.
    pub node_id: NodeId,
    /// The machine's IPv6 address in the mesh, which is derived from its key.
    pub address: std::net::Ipv6Addr,
    /// The id of the cluster that the machine belongs to, or `None` if it has none yet.
    pub cluster_id: Option<ClusterId>,
    /// The founding record of the cluster that the machine belongs to, or `None` if it has no
    /// cluster yet.
    pub genesis: Option<Genesis>,
    /// The UDP addresses of the machine's agent. Empty if its port is not known yet.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The version of raptor on the machine.
    pub build: String,
    /// The machine's signature over the request's challenge, or `None` if the request had no
    /// challenge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
}

/// The reason why a machine's home directory could not be read or initialised.
#[derive(Debug, thiserror::Error)]
pub enum HomeError {
    /// A file or directory could not be read, written or removed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file with the machine's key could not be read or created.
    #[error(transparent)]
    Identity(#[from] IdentityFileError),
    /// The store of the cluster's document could not be opened or written.
    #[error(transparent)]
    Store(#[from] DocumentStoreError),
    /// The home directory could not be locked, usually because an agent is running in it.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The system provided no random numbers for the machine's key.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// A file has invalid content, or a format version that this raptor does not read.
    #[error("{path} is not valid: {why}")]
    Malformed {
        /// The path of the file.
        path: String,
        /// What is wrong with the content.
        why: String,
    },
    /// The machine's key or its `agent.json` is missing.
    #[error("there is no machine in {home} yet")]
    NotInitialised {
        /// The path of the home directory.
        home: String,
    },
    /// The machine is a member of a different cluster than the requested one.
    #[error("this machine already belongs to cluster {name} ({id})")]
    OtherCluster {
        /// The name of the machine's current cluster.
        name: Name,
        /// The id of the machine's current cluster.
        id: ClusterId,
    },
    /// The first update of a new cluster's document was rejected, for the given reason.
    #[error("the cluster could not be created: {0}")]
    Found(String),
}

/// Reads the machine's private key and its `agent.json`.
///
/// # Errors
///
/// Returns [`HomeError::NotInitialised`] if either file is missing, and another error if one is
/// unreadable or invalid.
pub fn load_key_and_machine_file(home: &Home) -> Result<(SecretKey, MachineFile), HomeError> {
    let missing = || HomeError::NotInitialised { home: home.root().display().to_string() };
    let key = identity_file::load(&home.identity_file())?.ok_or_else(missing)?;
    let file = load_machine_file(home)?.ok_or_else(missing)?;
    Ok((key, file))
}

/// Returns whether `file` was written on this hardware, as opposed to being on a copy of the disk.
/// If `file` has no hardware fingerprint yet, the current one is saved in it.
pub fn is_on_original_hardware(home: &Home, file: &mut MachineFile) -> bool {
    let hardware = machine_facts::hardware_fingerprint();
    if file.hardware.is_none() && hardware.is_some() {
        file.hardware.clone_from(&hardware);
        if let Err(error) = save_machine_file(home, file) {
            tracing::warn!(
                error = format_error_chain(&error),
                "the machine's hardware could not be recorded"
            );
        }
    }
    file.hardware == hardware
}

/// Writes the machine's `agent.json` atomically.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn save_machine_file(home: &Home, file: &MachineFile) -> Result<(), HomeError> {
    let text = serde_json::to_vec_pretty(file).map_err(|error| malformed(home, &error))?;
    Ok(write_atomic(&home.machine_file(), &text)?)
}

/// Applies `change` to the machine's `agent.json`, and returns the new content.
///
/// # Errors
///
/// Fails if the file cannot be read or written.
pub fn update_machine_file(
    home: &Home,
    change: impl FnOnce(&mut MachineFile),
) -> Result<MachineFile, HomeError> {
    let (_, mut file) = load_key_and_machine_file(home)?;
    change(&mut file);
    save_machine_file(home, &file)?;
    Ok(file)
}

pub(crate) fn load_machine_file(home: &Home) -> Result<Option<MachineFile>, HomeError> {
    let path = home.machine_file();
    if !path.exists() {
        return Ok(None);
    }
    let text = raptor_sys::files::read_bounded(&path, FILE_BYTES_MAX)?;
    let value: Value = serde_json::from_slice(&text).map_err(|error| malformed(home, &error))?;
    let supported = u64::from(MACHINE_FILE_VERSION);
    if let Some(version) = value["version"].as_u64()
        && !(1..=supported).contains(&version)
    {
        let why = format!("a newer version of raptor wrote it (format version {version})");
        return Err(HomeError::Malformed { path: path.display().to_string(), why });
    }
    serde_json::from_value(value).map(Some).map_err(|error| malformed(home, &error))
}

fn malformed(home: &Home, error: &serde_json::Error) -> HomeError {
    HomeError::Malformed { path: home.machine_file().display().to_string(), why: error.to_string() }
}

/// Creates the machine's key and `agent.json`, and bootstraps a cluster if the request asks for
/// one. Repeating a request keeps the key and gives the same response.
///
/// # Errors
///
/// Fails if the machine belongs to another cluster than the one to bootstrap, if another process
/// prevents the change by holding the lock, or if the files cannot be read or written.
pub fn initialise(home: &Home, request: &AgentInitRequest) -> Result<AgentInitResponse, HomeError> {
    create_directory(&home.agent_directory())?;
    let _lock = match FileLock::acquire(&home.lock_file()) {
        Ok(lock) => lock,
        Err(held @ LockError::Held { .. }) => {
            return initialise_while_locked(home, request)?.ok_or_else(|| held.into());
        }
        Err(error) => return Err(error.into()),
    };

    let mut seeds = clock::random_bytes::<32>().map(SeedStream)?;
    let key = identity_file::load_or_create(&home.identity_file(), |seed| {
        *seed = seeds.next_seed();
    })?;

    let known = load_machine_file(home)?;
    let mut file = machine_file(request, known);
    if let Some(found) = &request.found {
        let is_other = |genesis: &Genesis| !is_founded_by(genesis, found);
        let may_leave_cluster = request.force || file.evicted;
        if may_leave_cluster && file.genesis.as_ref().is_some_and(is_other) {
            file = without_cluster(home, file)?;
        }
        match &file.genesis {
            Some(genesis) if is_other(genesis) => return Err(other_cluster(genesis)),
            Some(_) => {}
            None => {
                let genesis = bootstrap_cluster(home, &key, &file, found)?;
                file.genesis = Some(genesis);
                file.joined_at = Some(wall_clock());
            }
        }
    }

    save_machine_file(home, &file)?;
    remove_next_description(home)?;
    Ok(init_response(&key, &file).with_proof(&key, request))
}

/// Handles an init request while another process holds the lock on the home directory. A running
/// agent is not interrupted: the new description is stored for its next start.
///
/// Returns `None` if the request cannot be handled without the lock.
fn initialise_while_locked(
    home: &Home,
    request: &AgentInitRequest,
) -> Result<Option<AgentInitResponse>, HomeError> {
    let (key, known) = match load_key_and_machine_file(home) {
        Err(HomeError::NotInitialised { .. }) => return Ok(None),
        other => other?,
    };

    match (&known.genesis, &request.found) {
        // The lock's owner is not an agent, but a process that is initialising the home directory.
        (None, _) => return Ok(None),
        (Some(genesis), Some(found)) if !is_founded_by(genesis, found) => {
            return if request.force { Ok(None) } else { Err(other_cluster(genesis)) };
        }
        _ => {}
    }
    store_next_description(home, &known.description, &request.description)?;
    Ok(Some(init_response(&key, &known).with_proof(&key, request)))
}

fn is_founded_by(genesis: &Genesis, found: &NewCluster) -> bool {
    genesis.name == found.cluster && genesis.nonce == found.nonce
}

/// Returns the new content of `agent.json`: the requested description, and everything else from the
/// `known` file.
fn machine_file(request: &AgentInitRequest, known: Option<MachineFile>) -> MachineFile {
    MachineFile {
        version: known.as_ref().map_or(MACHINE_FILE_VERSION, |file| file.version),
        description: request.description.clone(),
        chosen_port: known.as_ref().and_then(|file| file.chosen_port),
        genesis: known.as_ref().and_then(|file| file.genesis.clone()),
        peers: known.as_ref().map_or_default(|file| file.peers.clone()),
        joined_at: known.as_ref().and_then(|file| file.joined_at),
        evicted: known.as_ref().is_some_and(|file| file.evicted),
        copied: known.as_ref().is_some_and(|file| file.copied),
        hardware: known.as_ref().and_then(|file| file.hardware.clone()),
        rest: known.map_or_default(|file| file.rest),
    }
}

fn init_response(key: &SecretKey, file: &MachineFile) -> AgentInitResponse {
    let node_id = key.node_id();
    AgentInitResponse {
        node_id,
        address: node_id.address(),
        cluster_id: file.genesis.as_ref().map(Genesis::cluster_id),
        genesis: file.genesis.clone(),
        endpoints: endpoints(file),
        build: RELEASE_VERSION.to_owned(),
        proof: None,
    }
}

impl AgentInitResponse {
    fn with_proof(self, key: &SecretKey, request: &AgentInitRequest) -> Self {
        Self { proof: request.challenge.as_ref().map(|challenge| challenge.sign(key)), ..self }
    }
}

/// Returns the agent's UDP addresses. The list is empty if the system will choose the port.
fn endpoints(file: &MachineFile) -> Vec<SocketAddr> {
    let listen = file.description.listen.filter(|listen| listen.port() != 0);
    // After an error the addresses are omitted, and the agent finds them later.
    let found = listen.and_then(|listen| interfaces::local_endpoints(listen, &[]).ok());
    found.map_or_default(|found| found.all())
}

fn other_cluster(genesis: &Genesis) -> HomeError {
    HomeError::OtherCluster { name: genesis.name.clone(), id: genesis.cluster_id() }
}

/// A generator of secret seeds, which repeatedly hashes one random value with SHA-512. Searching
/// for a key with a suitable address needs many seeds.
struct SeedStream([u8; 32]);

impl SeedStream {
    fn next_seed(&mut self) -> [u8; 32] {
        use sha2::Digest;
        let digest = sha2::Sha512::digest(self.0);
        let (seed, state) = digest.split_at(32);
        self.0.copy_from_slice(state);
        let mut out = [0u8; 32];
        out.copy_from_slice(seed);
        out
    }
}

impl Drop for SeedStream {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.0);
    }
}

/// Writes the first update of a new document: the cluster and its first member.
fn bootstrap_cluster(
    home: &Home,
    key: &SecretKey,
    file: &MachineFile,
    found: &NewCluster,
) -> Result<Genesis, HomeError> {
    let cluster = &found.cluster;
    let genesis = Genesis { founder: key.node_id(), nonce: found.nonce, name: cluster.clone() };
    let now = wall_clock();
    let OpenedStore { mut store, mut document, .. } = open_document(home, &genesis, key)?;

    let changes = first_changes(key, file, &genesis, found.recovery.as_deref(), now);
    let batch = document
        .write(key, now, &format!("create cluster {cluster}"), &changes)
        .map_err(|error| HomeError::Found(format_error_chain(&error)))?;

    let batches: Vec<Batch> = batch.into_iter().collect();
    store.append(std::slice::from_ref(&batches))?;
    document.commit(&batches);
    // Write a snapshot too, so that the first update exists in two copies.
    store.rewrite(&document.snapshot())?;
    Ok(genesis)
}

/// Opens the store of the cluster's document in `home`, for the member with this `key`.
///
/// # Errors
///
/// Fails if the store's files cannot be created or read, or are not usable for this cluster.
pub fn open_document(
    home: &Home,
    genesis: &Genesis,
    key: &SecretKey,
) -> Result<OpenedStore, DocumentStoreError> {
    DocumentStore::open(&home.document_directory(), genesis, key.node_id())
}

fn remove_document(home: &Home) -> Result<(), HomeError> {
    let directory = home.document_directory();
    ignore_not_found(std::fs::remove_dir_all(&directory), &directory)
}

/// Converts the result of removing `path`, and treats a path that did not exist as success.
fn ignore_not_found(removed: std::io::Result<()>, path: &Path) -> Result<(), HomeError> {
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(FileError::new("remove", path)(error).into())
        }
        _ => Ok(()),
    }
}

/// Deletes the machine's document, journal and peers, and returns `file` without its cluster.
/// Nothing of the old cluster may reach the next one.
fn without_cluster(home: &Home, file: MachineFile) -> Result<MachineFile, HomeError> {
    remove_document(home)?;
    let journal = home.journal_directory();
    ignore_not_found(std::fs::remove_dir_all(&journal), &journal)?;
    for path in [home.exported_settings_file(), home.peers_file()] {
        ignore_not_found(std::fs::remove_file(&path), &path)?;
    }
    Ok(MachineFile {
        version: MACHINE_FILE_VERSION,
        genesis: None,
        peers: Vec::new(),
        joined_at: None,
        evicted: false,
        copied: false,
        ..file
    })
}

/// Returns the first changes to a new document: its version, the cluster, its founder and its
/// recovery key.
fn first_changes(
    key: &SecretKey,
    file: &MachineFile,
    genesis: &Genesis,
    recovery: Option<&str>,
    now: Timestamp,
) -> Vec<FieldChange> {
    let set = |path: FieldPath, value| FieldChange::Set { path, value };
    let root = FieldPath::root;
    let member = json!({
        "name": file.description.name,
        "role": Role::Full,
        "endpoints": endpoints(file),
        "added_at": now,
        "ipv4": Ipv4Assignments::default().free_address(key.node_id()),
        "added_by": key.node_id(),
    });
    let cluster = json!({
        "id": genesis.cluster_id(),
        "name": genesis.name,
        "created_at": now,
    });

    let mut changes = vec![
        set(root().join("version"), json!(1)),
        set(root().join("cluster"), cluster),
        set(root().join(MEMBERS_SECTION).join(key.node_id().to_string()), member),
    ];
    if let Some(public) = recovery {
        changes
            .push(set(root().join(RECOVERY_KEYS_SECTION).join(public), json!({ "added_at": now })));
    }
    changes
}

/// Stores the machine's cluster, its name and the members to connect to. Repeating the call is
/// harmless. With `force`, the machine leaves a previous cluster.
///
/// # Errors
///
/// Fails if the machine is not initialised, if it still belongs to another cluster and `force` is
/// not set, if a running agent prevents the change, or if the files cannot be written.
pub fn adopt(
    home: &Home,
    bootstrap: &BootstrapInfo,
    force: bool,
) -> Result<AgentInitResponse, HomeError> {
    let lock = FileLock::acquire(&home.lock_file());
    let (key, mut file) = load_key_and_machine_file(home)?;
    if matches!(lock, Err(LockError::Held { .. })) {
        // A running agent knows the members better than this request does.
        let same = file.genesis.as_ref() == Some(&bootstrap.genesis);
        if same && !file.evicted {
            return Ok(init_response(&key, &file));
        }
    }

    let _lock = lock?;
    match &file.genesis {
        Some(genesis) if *genesis != bootstrap.genesis => {
            if !force && !file.evicted {
                return Err(other_cluster(genesis));
            }
            file = without_cluster(home, file)?;
        }
        // Delete the machine's copy of the document, which still contains its eviction. The members
        // have a newer one.
        Some(_) if file.evicted => {
            remove_document(home)?;
            file.joined_at = None;
        }
        _ => {}
    }

    file.genesis = Some(bootstrap.genesis.clone());
    file.description.name = bootstrap.name.clone();
    file.peers.clone_from(&bootstrap.peers);
    file.evicted = false;
    file.copied = false;
    file.joined_at = file.joined_at.or_else(|| Some(wall_clock()));
    save_machine_file(home, &file)?;
    Ok(init_response(&key, &file))
}

/// Stores the `wanted` description for the agent's next start, or removes a stored one if nothing
/// would change.
fn store_next_description(
    home: &Home,
    current: &MachineDescription,
    wanted: &MachineDescription,
) -> Result<(), HomeError> {
    // The cluster decides the name.
    let wanted = MachineDescription { name: current.name.clone(), ..wanted.clone() };
    if wanted == *current {
        return remove_next_description(home);
    }

    let path = home.next_description_file();
    let failed = |error: serde_json::Error| HomeError::Malformed {
        path: path.display().to_string(),
        why: error.to_string(),
    };
    let text = serde_json::to_vec_pretty(&wanted).map_err(failed)?;
    Ok(write_atomic(&path, &text)?)
}

fn remove_next_description(home: &Home) -> Result<(), HomeError> {
    let path = home.next_description_file();
    ignore_not_found(std::fs::remove_file(&path), &path)
}

/// Applies the machine description that was stored while the previous agent ran. Errors are only
/// logged, because a full disk must not keep the agent from starting.
pub fn apply_next_description(home: &Home, file: &mut MachineFile) {
    let path = home.next_description_file();
    if !path.exists() {
        return;
    }

    let read = read_bounded(&path, FILE_BYTES_MAX).map_err(|error| format_error_chain(&error));
    let next = read.and_then(|text| {
        serde_json::from_slice::<MachineDescription>(&text).map_err(|error| error.to_string())
    });
    let applied = next.and_then(|next| {
        file.description = MachineDescription { name: file.description.name.clone(), ..next };
        save_machine_file(home, file)
            .and_then(|()| remove_next_description(home))
            .map_err(|error| format_error_chain(&error))
    });
    if let Err(why) = applied {
        tracing::warn!(path = %path.display(), why, "the machine's new description could not be saved");
    }
}

#[cfg(test)]
mod tests;
