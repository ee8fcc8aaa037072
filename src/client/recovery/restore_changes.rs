//! Computes the writes that restore a backup into a new cluster or an existing one.
//!
//! A new cluster gets its own id and none of the old machines. If the old cluster still exists,
//! neither cluster ever contacts or destroys machines of the other.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use data_encoding::BASE64;
use raptor_machines::cluster_key::CLUSTER_SSH_KEY_SECRET;
use raptor_machines::config::Home;
use raptor_model::secret::STOLEN_REASON;
use raptor_model::sections::{
    ANCESTOR_CLUSTERS_SECTION, BACKUPS_SECTION, CONFIG_SECTION, FORMER_PORT_RULES_SECTION,
    MACHINES_SECTION, MEMBERS_SECTION, REMOVAL_ORDERS_SECTION, RESTORING_SECTION, SECRETS_SECTION,
    THROWAWAY_FLAG_SECTION, TICKETS_SECTION, TOMBSTONES_SECTION, UPGRADES_SECTION,
    VOLUME_HISTORIES_SECTION,
};
use raptor_model::{
    ClusterRecords, FieldChange, FieldPath, Name, NodeId, SecretExposure, SecretRecord, Timestamp,
};
use raptor_planner::{fields, port_rules};
use raptor_store::backup::AncestorClusters;
use raptor_store::secrets::{AgeIdentity, AgeRecipient, Decryptor, SealError, seal_key};
use raptor_sys::clock;
use raptor_sys::clock::RandomError;
use raptor_sys::files::{FileError, create_directory, write_atomic};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use zeroize::Zeroizing;

/// A marker in the document of a cluster that `raptor restore` has created but not finished
/// restoring. It lets a repeated `raptor restore` continue where the first run stopped.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnfinishedRestore {
    /// The file name of the backup.
    pub backup: String,
    /// Whether the whole document is written, so that only the volumes remain.
    pub has_document: bool,
}

impl UnfinishedRestore {
    /// Reads the marker from `document`. Returns `None` if the marker is missing or invalid.
    pub fn from_document(document: &ClusterRecords) -> Option<Self> {
        serde_json::from_value(fields::restore_in_progress().get(document)?).ok()
    }

    /// Returns the change that stores this marker in the document.
    pub fn to_change(&self) -> FieldChange {
        fields::restore_in_progress().set(&json!(self))
    }
}

/// Installs the module files of an archive into `home`, and returns the relative paths of the new
/// files.
///
/// `modules` maps relative paths to Base64-encoded content. Existing files, invalid content, and
/// paths that could leave the modules directory are skipped.
///
/// # Errors
///
/// Fails if a directory or a file cannot be created.
pub fn install_modules(
    modules: &BTreeMap<String, String>,
    home: &Home,
) -> Result<Vec<String>, FileError> {
    let mut installed = Vec::new();
    for (name, content) in modules {
        let is_plain = |part: &str| !part.is_empty() && part != "." && part != "..";
        let path = home.modules_directory().join(name);
        let Ok(bytes) = BASE64.decode(content.as_bytes()) else { continue };
        if Path::new(name).is_absolute() || !name.split('/').all(is_plain) || path.exists() {
            continue;
        }

        create_directory(path.parent().unwrap_or(home.root()))?;
        write_atomic(&path, &bytes)?;
        installed.push(name.clone());
    }
    Ok(installed)
}

/// The reason recorded for a former recipient of a secret that is not a member of the restored
/// cluster.
const NOT_A_MEMBER_REASON: &str = "not a member of the restored cluster";

/// The maximum size of the changes in one write, in bytes. An update of the document is limited to
/// 1 MiB.
const BATCH_SIZE_MAX: usize = 512 * 1024;

/// The top-level keys of the document that a restore does not copy, because they describe the old
/// cluster itself or are restored separately.
const UNCOPIED_KEYS: [&str; 15] = [
    "version",
    "cluster",
    MEMBERS_SECTION,
    MACHINES_SECTION,
    TICKETS_SECTION,
    TOMBSTONES_SECTION,
    REMOVAL_ORDERS_SECTION,
    BACKUPS_SECTION,
    ANCESTOR_CLUSTERS_SECTION,
    FORMER_PORT_RULES_SECTION,
    SECRETS_SECTION,
    CONFIG_SECTION,
    THROWAWAY_FLAG_SECTION,
    UPGRADES_SECTION,
    RESTORING_SECTION,
];

/// An error from re-encrypting a secret of a backup for the restored cluster.
#[derive(Debug, thiserror::Error)]
pub enum SecretRestoreError {
    /// The secret cannot be decrypted with the recovery key, or cannot be encrypted again.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The operating system's random number generator failed.
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// The document changes that restore a backup, in the order of writing. The configuration and its
/// rules come last.
#[derive(Debug, Default)]
pub struct RestoreChanges {
    /// Changes in batches that are small enough for one write.
    pub batches: Vec<Vec<FieldChange>>,
    /// The names of the secrets that the recovery key cannot decrypt. These secrets are not
    /// restored.
    pub lost: Vec<String>,
}

/// The cluster into which a backup is restored.
#[derive(Debug)]
pub struct RestoreTarget {
    /// The member that writes the changes. The restored secrets are encrypted for this member.
    pub writer: NodeId,
    /// The members of the cluster. Any other former recipient of a secret is recorded as possibly
    /// knowing it.
    pub members: BTreeSet<NodeId>,
    /// The earlier clusters that a new cluster descends from. `None` when restoring into a running
    /// cluster.
    pub ancestors: Option<AncestorClusters>,
}

/// Returns the changes that restore the backed-up `document` into the `target` cluster.
///
/// Secrets are decrypted with the recovery key `key`, and encrypted for the member that writes the
/// changes.
///
/// # Errors
///
/// Fails if the random number generator fails. A secret that cannot be decrypted is not an error;
/// it is listed in [`RestoreChanges::lost`].
pub fn restore_changes(
    document: &ClusterRecords,
    key: &AgeIdentity,
    target: &RestoreTarget,
    now: Timestamp,
) -> Result<RestoreChanges, SecretRestoreError> {
    let mut changes = Vec::new();
    if target.ancestors.is_some() {
        // The rules come before the apps, whose ports would otherwise be open for a moment.
        changes = port_rules::restore_changes(document);
    }

    let mut lost = Vec::new();
    let mut set = |path: FieldPath, value: Value| changes.push(FieldChange::Set { path, value });
    let section =
        |key: &str| document.raw().get(key).and_then(Value::as_object).into_iter().flatten();
    if let Some(ancestors) = &target.ancestors {
        set(FieldPath::root().join(ANCESTOR_CLUSTERS_SECTION), json!(ancestors));
    }

    // The new cluster has its own SSH key.
    for (name, value) in
        section(SECRETS_SECTION).filter(|(name, _)| *name != CLUSTER_SSH_KEY_SECRET)
    {
        match restore_secret(document, value, key, target, now) {
            Ok(record) => set(FieldPath::root().join(SECRETS_SECTION).join(name), json!(record)),
            Err(SecretRestoreError::Random(error)) => return Err(error.into()),
            Err(SecretRestoreError::Seal(_)) => lost.push(name.clone()),
        }
    }

    // Volumes are restored before the apps, which would otherwise start on new volumes.
    for (app, data) in section(VOLUME_HISTORIES_SECTION) {
        let path = FieldPath::root().join(VOLUME_HISTORIES_SECTION).join(app);
        if target.ancestors.is_some() {
            set(path, data.clone());
            continue;
        }

        // A running cluster keeps its later generations. Its services must not return to a former
        // owner.
        for (key, history) in data["histories"].as_object().into_iter().flatten() {
            let generations = path.join("histories").join(key).join("generations");
            for (id, generation) in history["generations"].as_object().into_iter().flatten() {
                set(generations.join(id), generation.clone());
            }
        }
    }

    for (key, value) in document.raw().as_object().into_iter().flatten() {
        if !UNCOPIED_KEYS.contains(&key.as_str()) && key != VOLUME_HISTORIES_SECTION {
            set(FieldPath::root().join(key), value.clone());
        }
    }

    changes.push(FieldChange::Unset { path: FieldPath::root().join(CONFIG_SECTION) });
    changes.extend(configuration_changes(document.config_layer()));
    Ok(RestoreChanges { batches: split_into_batches(changes), lost })
}

/// Returns the batches of changes that write the configuration `layer` into the document of a new
/// cluster.
pub fn initial_configuration_changes(layer: &Value) -> Vec<Vec<FieldChange>> {
    split_into_batches(configuration_changes(Some(layer)))
}

/// Returns the changes that write `config` into the document: one for each top-level key, and one
/// for each module, because all modules together are too large for one write. The scaling rules
/// come last, because members act on them immediately.
fn configuration_changes(config: Option<&Value>) -> Vec<FieldChange> {
    let root = FieldPath::root().join(CONFIG_SECTION);
    let set = |path: FieldPath, value: &Value| FieldChange::Set { path, value: value.clone() };

    let mut changes = Vec::new();
    let mut rules = None;
    for (key, value) in config.and_then(Value::as_object).into_iter().flatten() {
        match (key.as_str(), value) {
            ("rules", rule) => rules = Some(set(root.join(key), rule)),
            ("modules", Value::Object(modules)) => {
                let parent = root.join(key);
                changes.extend(modules.iter().map(|(name, value)| set(parent.join(name), value)));
            }
            (_, value) => changes.push(set(root.join(key), value)),
        }
    }
    changes.extend(rules);
    changes
}

/// Returns a record with only the current value of a secret.
///
/// The value is encrypted for its recipients that are still members, for the writing member and for
/// the recovery keys. The other recipients are recorded as exposures, because they may still know
/// the value.
fn restore_secret(
    document: &ClusterRecords,
    value: &Value,
    key: &AgeIdentity,
    target: &RestoreTarget,
    now: Timestamp,
) -> Result<SecretRecord, SecretRestoreError> {
    let record = serde_json::from_value::<SecretRecord>(value.clone());
    let mut record = record.map_err(|_| SealError::NotSealed)?;
    let current = record.current().map(|(id, value)| (id.to_owned(), value.clone()));
    let (id, mut current) = current.ok_or(SealError::NotSealed)?;
    let value_key = Decryptor::Recovery(key.clone()).decrypt_value_key(&current)?;
    let seed = Zeroizing::new(clock::random_bytes()?);

    for recipient in current.keys.keys().filter(|recipient| !target.members.contains(recipient)) {
        let name = fields::member(*recipient).name().get(document);
        let name = name.unwrap_or_else(|| Name::from_hostname(&recipient.short()));
        let exposure = SecretExposure {
            name,
            value: id.clone(),
            reason: NOT_A_MEMBER_REASON.to_owned(),
            at: now,
        };
        current.exposed.insert(*recipient, exposure);
    }
    for (recipient, exposure) in &mut current.exposed {
        if fields::member(*recipient).stolen().is_true(document) {
            STOLEN_REASON.clone_into(&mut exposure.reason);
        }
    }

    current.keys.retain(|recipient, _| target.members.contains(recipient));
    let sealed = seal_key(&value_key, AgeRecipient::of(target.writer), &seed)?;
    current.keys.insert(target.writer, sealed);
    record.values = [(id, current)].into();
    Ok(record)
}

/// Groups consecutive changes into batches of at most [`BATCH_SIZE_MAX`] bytes. A larger change
/// gets its own batch.
fn split_into_batches(changes: Vec<FieldChange>) -> Vec<Vec<FieldChange>> {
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
        let restored = restore_changes(
            &document.clone().into(),
            &key,
            &new_cluster(1),
            Timestamp::from_millis(1),
        )
        .unwrap();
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
        let running = RestoreTarget { ancestors: None, ..new_cluster(1) };
        let key = AgeIdentity::from_seed(&[1; 32]);

        let restored =
            restore_changes(&document.clone().into(), &key, &running, Timestamp::from_millis(1))
                .unwrap();
        let paths: Vec<String> = restored.batches.iter().flatten().map(path).collect();
        assert_eq!(paths, ["volumes.shop.histories.db.generations.first", "apps", "config"]);
    }

    fn new_cluster(writer: u64) -> RestoreTarget {
        let writer = raptor_model::identity::testing::key(writer).node_id();
        RestoreTarget { writer, members: [writer].into(), ancestors: Some(AncestorClusters::new()) }
    }

    #[test]
    fn restore_asks_to_rotate_secrets_that_former_members_know() {
        let key = AgeIdentity::from_seed(&[1; 32]);
        let now = Timestamp::from_millis(1);
        let node = |seed: u64| raptor_model::identity::testing::key(seed).node_id();
        let sealed = |text: &str| {
            let recipients = [node(1), node(2)];
            let value =
                raptor_store::secrets::seal(text, recipients, &[key.recipient()], now, &[3; 32]);
            json!({"values": {"a": value.unwrap()}})
        };
        let secrets = json!({"token": sealed("t"), CLUSTER_SSH_KEY_SECRET: sealed("k")});
        let thief = json!({node(2).to_string(): {"name": "laptop", "stolen": true}});
        let document = json!({"secrets": secrets, "members": thief});
        let rotate = |target: &RestoreTarget| {
            let restored = restore_changes(&document.clone().into(), &key, target, now).unwrap();
            let written = restored.batches.concat();
            let FieldChange::Set { path, value } =
                &written[usize::from(target.ancestors.is_some())]
            else {
                panic!("{written:?}")
            };
            assert_eq!(path.to_string(), "secrets.token");
            assert!(
                !written
                    .iter()
                    .any(|change| super::tests::path(change).contains(CLUSTER_SSH_KEY_SECRET))
            );
            let record: SecretRecord = serde_json::from_value(value.clone()).unwrap();
            let mut records = [("token".parse().unwrap(), record.into())].into();
            raptor_model::secret::mark_stolen(&mut records, &BTreeMap::new());
            let record = records.into_values().next().unwrap();
            (
                record.current_value_exposures().into_keys().collect::<Vec<_>>(),
                record.stolen_by.clone(),
            )
        };
        let living =
            RestoreTarget { writer: node(1), members: [node(1), node(2)].into(), ancestors: None };
        assert_eq!(rotate(&living), (Vec::new(), None));
        let mut before = vec![node(1), node(2)];
        before.sort();
        assert_eq!(rotate(&new_cluster(5)), (before, "laptop".parse().ok()));
    }
}
