//! Creates backups of the cluster's document and modules, and restores them into a new cluster or an existing
//! one.
//!
//! A new cluster gets its own id and none of the old machines. If the old cluster still exists, neither of
//! the two ever contacts or destroys machines of the other.

pub(crate) mod scheduler;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use data_encoding::BASE64;
use raptor_api::{AgentStatus, fields};
use raptor_machines::cluster_key::CLUSTER_KEY;
use raptor_machines::config::module::installed_files;
use raptor_machines::config::{ConfigError, Home};
use raptor_machines::recovery_key::{self, RecoveryKeyError};
use raptor_model::secret::STOLEN_REASON;
use raptor_model::{
    BUILD, FieldChange, FieldPath, Name, NodeId, SecretExposure, SecretRecord, Timestamp,
};
use raptor_store::backup::{
    AncestorClusters, Archive, ArchiveContent, ArchiveError, ArchiveHeader,
};
use raptor_store::document::{
    ANCESTORS, BACKUPS, CONFIG, MACHINES, MEMBERS, RESTORING, RETIRED, SECRETS, THROWAWAY, TICKETS,
    UPGRADES, VOLUMES,
};
use raptor_store::secrets::{
    AgeIdentity, AgeRecipient, BackupMacKey, Decryptor, SealError, seal_key,
};
use raptor_sys::clock::{self, RandomError, wall_clock};
use raptor_sys::files::{FileError, create_folder, write_atomic};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::cluster::backups::LastBackup;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("the cluster has no recovery key, so nobody could open a backup")]
    NoKey,
    #[error(transparent)]
    Recovery(#[from] RecoveryKeyError),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Modules(#[from] ConfigError),
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// Creates an archive of `document` and the modules of `home`. `status` describes the agent, and `proof`
/// signs the archive.
pub fn create(
    document: &Value,
    status: &AgentStatus,
    home: &Home,
    proof: Option<&BackupMacKey>,
) -> Result<(ArchiveHeader, Vec<u8>), BackupError> {
    let recipients = recovery_key::recipients(document)?;
    if recipients.is_empty() {
        return Err(BackupError::NoKey);
    }
    let head = ArchiveHeader {
        cluster: status.cluster.clone(),
        cluster_id: status.cluster_id,
        created_at: wall_clock(),
        build: BUILD.to_owned(),
        ancestors: ancestors(document),
        rest: Map::new(),
    };
    let modules = installed_files(home)?;
    let content = ArchiveContent {
        genesis: status.genesis.clone(),
        document: document.clone(),
        document_updates: status.document_updates,
        modules: modules.iter().map(|(path, bytes)| (path.clone(), BASE64.encode(bytes))).collect(),
        written_by: status.node,
        rest: Map::new(),
    };
    let archive = Archive { head: head.clone(), content };
    let bytes = archive.seal(&recipients, proof, &zeroize::Zeroizing::new(clock::random()?))?;
    Ok((head, bytes))
}

/// The earlier clusters from whose backups that of `document` was restored.
pub fn ancestors(document: &Value) -> AncestorClusters {
    let known = document.get(ANCESTORS).and_then(Value::as_object);
    let entry = |(id, at): (&String, &Value)| {
        Some((id.parse().ok()?, serde_json::from_value(at.clone()).ok()?))
    };
    known.into_iter().flatten().filter_map(entry).collect()
}

/// Returns the changes that make the members retry their failed backups at once.
pub fn retry_failed(document: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for target in document[CONFIG]["backup"]["targets"].as_object().into_iter().flat_map(Map::keys)
    {
        // Without a readable record, the backup is due anyway.
        let Ok(record) = LastBackup::deserialize(&document[BACKUPS][target]) else { continue };
        changes.extend(record.retry_now(target));
    }
    changes
}

/// Marks a cluster that `raptor restore` has created and not finished, so that the same command can continue.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnfinishedRestore {
    /// The file name of the backup.
    pub backup: String,
    /// Whether the whole document is written, so that only the volumes remain.
    pub has_document: bool,
}

impl UnfinishedRestore {
    pub fn of(document: &Value) -> Option<Self> {
        serde_json::from_value(document.get(RESTORING)?.clone()).ok()
    }

    pub fn to_change(&self) -> FieldChange {
        fields::restoring().set(&json!(self))
    }
}

/// Installs the modules of an archive into `home` and returns their paths. Existing files are kept.
pub fn install_modules(
    modules: &BTreeMap<String, String>,
    home: &Home,
) -> Result<Vec<String>, FileError> {
    let mut installed = Vec::new();
    for (name, content) in modules {
        let is_plain = |part: &str| !part.is_empty() && part != "." && part != "..";
        let path = home.modules_folder().join(name);
        let Ok(bytes) = BASE64.decode(content.as_bytes()) else { continue };
        if Path::new(name).is_absolute() || !name.split('/').all(is_plain) || path.exists() {
            continue;
        }
        create_folder(path.parent().unwrap_or(home.root()))?;
        write_atomic(&path, &bytes)?;
        installed.push(name.clone());
    }
    Ok(installed)
}

/// Why a former holder of a secret is not a member.
const LOST: &str = "not a member of the restored cluster";

/// Limit of changes in one write, in bytes. An update of the document has at most 1 MiB.
const BATCH_SIZE_MAX: usize = 512 * 1024;

/// Keys that belong to the cluster itself or are handled separately.
const OWN: [&str; 13] = [
    "version", "cluster", MEMBERS, MACHINES, TICKETS, RETIRED, BACKUPS, ANCESTORS, SECRETS, CONFIG,
    THROWAWAY, UPGRADES, RESTORING,
];

#[derive(Debug, thiserror::Error)]
pub enum SecretRestoreError {
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// The changes, in order. The configuration and its rules are last.
#[derive(Debug, Default)]
pub struct RestoreChanges {
    /// Changes in batches that are small enough for one write.
    pub batches: Vec<Vec<FieldChange>>,
    /// Secrets that the key cannot decrypt. They are not restored.
    pub lost: Vec<String>,
}

#[derive(Debug)]
pub struct RestoreTarget {
    pub writer: NodeId,
    /// Its members. Other former holders of a secret may still know it.
    pub members: BTreeSet<NodeId>,
    /// For a new cluster: the clusters that it continues.
    pub ancestors: Option<AncestorClusters>,
}

/// The changes that restore `document` in `place`. Secrets are encrypted for the member that writes.
pub fn restored(
    document: &Value,
    key: &AgeIdentity,
    place: &RestoreTarget,
    now: Timestamp,
) -> Result<RestoreChanges, SecretRestoreError> {
    let mut changes = Vec::new();
    let mut lost = Vec::new();
    let mut set = |path: FieldPath, value: Value| changes.push(FieldChange::Set { path, value });
    let section = |key: &str| document.get(key).and_then(Value::as_object).into_iter().flatten();
    if let Some(ancestors) = &place.ancestors {
        set(FieldPath::root().join(ANCESTORS), json!(ancestors));
    }
    // The new cluster has its own SSH key.
    for (name, value) in section(SECRETS).filter(|(name, _)| *name != CLUSTER_KEY) {
        match secret(document, value, key, place, now) {
            Ok(record) => set(FieldPath::root().join(SECRETS).join(name), json!(record)),
            Err(SecretRestoreError::Random(error)) => return Err(error.into()),
            Err(SecretRestoreError::Seal(_)) => lost.push(name.clone()),
        }
    }
    // Before the apps, which would otherwise start on new volumes.
    for (app, data) in section(VOLUMES) {
        let path = FieldPath::root().join(VOLUMES).join(app);
        if place.ancestors.is_some() {
            set(path, data.clone());
            continue;
        }

        // A running cluster keeps its later generations. Its services must not return to a former owner.
        for (key, history) in data["histories"].as_object().into_iter().flatten() {
            let generations = path.join("histories").join(key).join("generations");
            for (id, generation) in history["generations"].as_object().into_iter().flatten() {
                set(generations.join(id), generation.clone());
            }
        }
    }
    for (key, value) in document.as_object().into_iter().flatten() {
        if !OWN.contains(&key.as_str()) && key != VOLUMES {
            set(FieldPath::root().join(key), value.clone());
        }
    }
    changes.push(FieldChange::Unset { path: FieldPath::root().join(CONFIG) });
    changes.extend(configuration(document.get(CONFIG)));
    Ok(RestoreChanges { batches: batches(changes), lost })
}

/// The changes that write `layer` into the document of a new cluster.
pub fn first_configuration(layer: &Value) -> Vec<Vec<FieldChange>> {
    batches(configuration(Some(layer)))
}

/// The configuration in parts, because its modules are too large for one write. Rules are last, because
/// members act on them.
fn configuration(config: Option<&Value>) -> Vec<FieldChange> {
    let root = FieldPath::root().join(CONFIG);
    let set = |path: FieldPath, value: &Value| FieldChange::Set { path, value: value.clone() };
    let (mut changes, mut rules) = (Vec::new(), None);
    for (key, value) in config.and_then(Value::as_object).into_iter().flatten() {
        match (key.as_str(), value) {
            ("rules", rule) => rules = Some(set(root.join(key), rule)),
            ("modules", Value::Object(modules)) => {
                let folder = root.join(key);
                changes.extend(modules.iter().map(|(name, value)| set(folder.join(name), value)));
            }
            (_, value) => changes.push(set(root.join(key), value)),
        }
    }
    changes.extend(rules);
    changes
}

/// The current value of a secret, encrypted for its holders that are members, the writing member and the
/// recovery keys. The other holders are recorded, because they may know it.
fn secret(
    document: &Value,
    value: &Value,
    key: &AgeIdentity,
    place: &RestoreTarget,
    now: Timestamp,
) -> Result<SecretRecord, SecretRestoreError> {
    let record = serde_json::from_value::<SecretRecord>(value.clone());
    let mut record = record.map_err(|_| SealError::NotSealed)?;
    let current = record.current().map(|(id, value)| (id.to_owned(), value.clone()));
    let (id, mut current) = current.ok_or(SealError::NotSealed)?;
    let value_key = Decryptor::Recovery(key.clone()).value_key(&current)?;
    let seed = Zeroizing::new(clock::random()?);
    for holder in current.keys.keys().filter(|holder| !place.members.contains(holder)) {
        let name = document[MEMBERS][holder.to_string()]["name"].as_str();
        let name = name.map_or_else(|| Name::from_hostname(&holder.short()), Name::from_hostname);
        let exposure = SecretExposure { name, value: id.clone(), reason: LOST.to_owned(), at: now };
        current.exposed.insert(*holder, exposure);
    }
    for (holder, exposure) in &mut current.exposed {
        if document[MEMBERS][holder.to_string()]["stolen"] == true {
            STOLEN_REASON.clone_into(&mut exposure.reason);
        }
    }
    current.keys.retain(|holder, _| place.members.contains(holder));
    let sealed = seal_key(&value_key, AgeRecipient::of(place.writer), &seed)?;
    current.keys.insert(place.writer, sealed);
    record.values = [(id, current)].into();
    Ok(record)
}

fn batches(changes: Vec<FieldChange>) -> Vec<Vec<FieldChange>> {
    let mut batches: Vec<Vec<FieldChange>> = Vec::new();
    let mut size = usize::MAX;
    for change in changes {
        let length = json!(change).to_string().len();
        if size.saturating_add(length) > BATCH_SIZE_MAX {
            batches.push(Vec::new());
            size = 0;
        }
        size += length;
        if let Some(batch) = batches.last_mut() {
            batch.push(change);
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(change: &FieldChange) -> String {
        change.path().to_string()
    }

    #[test]
    fn restore_writes_large_documents_in_batches_and_rules_last() {
        let large = "x".repeat(400_000);
        let document = json!({
            "version": 1, "members": {"a": 1}, "tickets": {"t": 1}, "later": {"kept": true},
            "machines": {"nonsense": 1}, "retired": {"i": {"name": "old"}},
            "backups": {"nas": {}},
            "config": {
                "modules": {"a": {"files": &large}, "b": {"files": &large}, "c": {"files": &large}},
                "rules": {"r": {"min": 1}},
                "user": {"motto": "kept"},
            },
        });
        let key = AgeIdentity::from_seed(&[1; 32]);
        let restored = restored(&document, &key, &founded(1), Timestamp::from_millis(1)).unwrap();
        let written: Vec<Vec<String>> =
            restored.batches.iter().map(|batch| batch.iter().map(path).collect()).collect();
        assert_eq!(written.len(), 3, "{written:?}");
        let all = written.concat();
        let expected = [
            "ancestors",
            "later",
            "config",
            "config.modules.a",
            "config.modules.b",
            "config.modules.c",
            "config.user",
            "config.rules",
        ];
        assert_eq!(all, expected);
        assert_eq!(restored.lost, Vec::<String>::new());
    }

    #[test]
    fn restore_into_a_running_cluster_only_adds_to_the_history_of_a_volume() {
        let history = json!({"generations": {"first": {"epoch": 0}}});
        let document = json!({"apps": {}, "volumes": {"shop": {"histories": {"db": history}}}});
        let running = RestoreTarget { ancestors: None, ..founded(1) };
        let key = AgeIdentity::from_seed(&[1; 32]);

        let restored = restored(&document, &key, &running, Timestamp::from_millis(1)).unwrap();
        let paths: Vec<String> = restored.batches.iter().flatten().map(path).collect();
        assert_eq!(paths, ["volumes.shop.histories.db.generations.first", "apps", "config"]);
    }

    fn founded(writer: u64) -> RestoreTarget {
        let writer = raptor_model::identity::testing::key(writer).node_id();
        RestoreTarget { writer, members: [writer].into(), ancestors: Some(AncestorClusters::new()) }
    }

    #[test]
    fn restore_asks_to_rotate_secrets_that_former_members_know() {
        let (key, now) = (AgeIdentity::from_seed(&[1; 32]), Timestamp::from_millis(1));
        let node = |seed: u64| raptor_model::identity::testing::key(seed).node_id();
        let sealed = |text: &str| {
            let holders = [node(1), node(2)];
            let value =
                raptor_store::secrets::seal(text, holders, &[key.recipient()], now, &[3; 32]);
            json!({"values": {"a": value.unwrap()}})
        };
        let secrets = json!({"token": sealed("t"), CLUSTER_KEY: sealed("k")});
        let thief = json!({node(2).to_string(): {"name": "laptop", "stolen": true}});
        let document = json!({"secrets": secrets, "members": thief});
        let rotate = |place: &RestoreTarget| {
            let restored = restored(&document, &key, place, now).unwrap();
            let written = restored.batches.concat();
            let FieldChange::Set { path, value } = &written[usize::from(place.ancestors.is_some())]
            else {
                panic!("{written:?}")
            };
            assert_eq!(path.to_string(), "secrets.token");
            assert!(!written.iter().any(|change| super::tests::path(change).contains(CLUSTER_KEY)));
            let record: SecretRecord = serde_json::from_value(value.clone()).unwrap();
            let mut records = [("token".parse().unwrap(), record.into())].into();
            raptor_model::secret::mark_stolen(&mut records, &BTreeMap::new());
            let record = records.into_values().next().unwrap();
            (record.to_rotate().into_keys().collect::<Vec<_>>(), record.stolen_by.clone())
        };
        let living =
            RestoreTarget { writer: node(1), members: [node(1), node(2)].into(), ancestors: None };
        assert_eq!(rotate(&living), (Vec::new(), None));
        let mut before = vec![node(1), node(2)];
        before.sort();
        assert_eq!(rotate(&founded(5)), (before, "laptop".parse().ok()));
    }
}
