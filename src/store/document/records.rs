//! The parsed records of a document. An update parses only the records that a write has touched.
//!
//! An invalid record is skipped and reported, because one mistake must not make the other records
//! unreadable.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use raptor_model::removal_order::{RemovalOrder, RemovalOrders};
use raptor_model::sections::{
    APPS_SECTION, CERTIFICATES_SECTION, HOST_KEYS_SECTION, MACHINES_SECTION, MEMBERS_SECTION,
    REMOVAL_ORDERS_SECTION, REVOKED_SSH_KEYS_SECTION, SECRETS_SECTION, TICKETS_SECTION,
    TOMBSTONES_SECTION, VOLUME_HISTORIES_SECTION,
};
use raptor_model::{
    AppName, AppRecord, AppRecords, CertificateRecord, CertificateRecords, FieldPath,
    MachineRecord, MachineRecords, MemberRecord, NodeId, Revision, SchedulingStamp, SecretRecord,
    SecretRecords, StoredApp, StoredSpec, TicketRecord, Tombstone, Tombstones,
};
use serde::de::DeserializeOwned;

use super::merged_tree::MergedTree;
use super::stamp::RecordStamps;
use super::{ChangedPaths, Document};

/// The key in an app's record under which its revisions are stored.
const REVISIONS: &str = "revisions";

/// Why a record is invalid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MalformedRecordError {
    /// The parser's error message.
    pub reason: String,
    /// Whether a required field is missing.
    pub lacks_field: bool,
}

impl MalformedRecordError {
    fn invalid(reason: String) -> Self {
        Self { reason, lacks_field: false }
    }
}

impl From<serde_json::Error> for MalformedRecordError {
    fn from(error: serde_json::Error) -> Self {
        // serde_json distinguishes its errors about data only by their text. A test notices if that
        // changes.
        let reason = error.to_string();
        Self { lacks_field: reason.starts_with("missing field"), reason }
    }
}

/// The typed sections of a document. A clone is cheap, and later updates of the original do not
/// affect it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Records {
    /// All members, including evicted members.
    pub members: Arc<BTreeMap<NodeId, MemberRecord>>,
    /// The machines, by the id of their machine request.
    pub machines: Arc<MachineRecords>,
    /// The tombstones of destroyed machines, by the id of their machine request.
    pub tombstones: Arc<Tombstones>,
    /// The orders of the commands that are removing machines.
    pub removal_orders: Arc<RemovalOrders>,
    /// The tickets by id, including expired tickets.
    pub tickets: Arc<BTreeMap<String, TicketRecord>>,
    /// SSH host keys (OpenSSH `TYPE BASE64`) by host.
    pub host_keys: Arc<BTreeMap<String, Vec<String>>>,
    /// Public SSH keys that machines must reject, by their digest.
    pub revoked_ssh_keys: Arc<BTreeMap<String, String>>,
    /// The encrypted secrets, by name.
    pub secrets: Arc<SecretRecords>,
    /// The records of TLS certificates, by host name.
    pub certificates: Arc<CertificateRecords>,
    /// The deployed apps, and the [removed](AppRecord::is_removed) apps with the histories of their
    /// data.
    pub apps: Arc<AppRecords>,
    /// Why each invalid record was skipped. Apps are never skipped: see [`StoredApp::read`].
    pub malformed: BTreeMap<FieldPath, MalformedRecordError>,
    stamps: RecordStamps,
}

impl Records {
    /// Parses the whole document.
    pub fn read(document: &Document) -> Self {
        let mut records = Self::default();
        records.update(document, &ChangedPaths::Everything);
        records
    }

    /// Parses the records that `changes` affects, and returns their number. Each revision of an app
    /// counts as a record. `changes` must cover all writes since the last update: see
    /// [`Document::take_changes`].
    pub fn update(&mut self, document: &Document, changes: &ChangedPaths) -> u64 {
        let tree = &document.merged;
        self.stamps.update(tree, changes);
        self.malformed.retain(|path, _| {
            let keys: Vec<&str> = path.keys().iter().map(String::as_str).collect();
            !changes.affects(&keys)
        });

        let mut parser = Parser { tree, changes, malformed: &mut self.malformed, parsed_count: 0 };
        parser.update_section::<MemberRecord, _, _>(MEMBERS_SECTION, &mut self.members);
        parser.update_section::<MachineRecord, _, _>(MACHINES_SECTION, &mut self.machines);
        parser.update_section::<Tombstone, _, _>(TOMBSTONES_SECTION, &mut self.tombstones);
        parser
            .update_section::<RemovalOrder, _, _>(REMOVAL_ORDERS_SECTION, &mut self.removal_orders);
        parser.update_section::<TicketRecord, _, _>(TICKETS_SECTION, &mut self.tickets);
        parser.update_section::<Vec<String>, _, _>(HOST_KEYS_SECTION, &mut self.host_keys);
        parser.update_section::<String, _, _>(REVOKED_SSH_KEYS_SECTION, &mut self.revoked_ssh_keys);
        parser.update_section::<SecretRecord, _, _>(SECRETS_SECTION, &mut self.secrets);
        parser.update_section::<CertificateRecord, _, _>(
            CERTIFICATES_SECTION,
            &mut self.certificates,
        );
        parser.update_apps(&mut self.apps);
        parser.parsed_count
    }

    /// Returns a hash of the writes that affect scheduling. Members with the same hash plan tasks
    /// from the same state.
    pub fn scheduling_stamp(&self) -> SchedulingStamp {
        self.stamps.combined()
    }
}

/// The state of one [`Records::update`].
struct Parser<'a> {
    tree: &'a MergedTree,
    changes: &'a ChangedPaths,
    malformed: &'a mut BTreeMap<FieldPath, MalformedRecordError>,
    parsed_count: u64,
}

impl Parser<'_> {
    /// Parses the changed records of `section` as `Record`, and stores them as `Stored`.
    fn update_section<Record, Key, Stored>(
        &mut self,
        section: &str,
        records: &mut Arc<BTreeMap<Key, Stored>>,
    ) where
        Record: DeserializeOwned + Into<Stored>,
        Key: FromStr<Err: Display> + Display + Ord + Clone,
        Stored: Clone,
    {
        let Some(changes) = self.changes.child(section) else { return };
        let records = Arc::make_mut(records);
        if *changes == ChangedPaths::Everything {
            records.clear();
        }

        let section_path = FieldPath::root().join(section);
        for name in self.tree.possibly_changed_keys(section, changes) {
            let key = parse_key::<Key>(name);
            if let Ok(key) = &key {
                records.remove(key);
            }
            let Some(json) = self.tree.json_at(&[section, name]) else { continue };

            self.parsed_count += 1;
            let record = serde_json::from_str::<Record>(&json).map_err(MalformedRecordError::from);
            match (key, record) {
                (Ok(key), Ok(record)) => {
                    records.insert(key, record.into());
                }
                (Err(error), _) => {
                    let malformed = MalformedRecordError::invalid(error.to_string());
                    self.malformed.insert(section_path.join(name), malformed);
                }
                (_, Err(malformed)) => {
                    self.malformed.insert(section_path.join(name), malformed);
                }
            }
        }

        if records.is_empty()
            && self.tree.json_at(&[section]).is_some_and(|json| !is_object(&json) && json != "null")
        {
            self.malformed
                .insert(section_path, MalformedRecordError::invalid("not an object".to_owned()));
        }
    }

    fn update_apps(&mut self, apps: &mut Arc<AppRecords>) {
        let mut names = BTreeSet::new();
        for section in [APPS_SECTION, VOLUME_HISTORIES_SECTION] {
            let Some(changes) = self.changes.child(section) else { continue };
            names.extend(
                self.tree.possibly_changed_keys(section, changes).into_iter().map(AppName::from),
            );
            if *changes == ChangedPaths::Everything {
                names.extend(apps.keys().cloned());
            }
        }

        for name in names {
            let apps = Arc::make_mut(apps);
            let previous = apps.remove(&name);
            let deployed = self.read_app(&name, previous.as_deref());
            let volumes = self
                .tree
                .json_at(&[VOLUME_HISTORIES_SECTION, &name])
                .filter(|json| is_object(json));

            self.parsed_count += 1;
            if let Some(record) = AppRecord::from_stored(deployed, volumes.as_deref()) {
                apps.insert(name, Arc::new(record));
            }
        }
    }

    /// Reads `apps.<name>`. The revisions are most of an app's size, so unchanged revisions come
    /// from `previous`.
    fn read_app(&mut self, name: &AppName, previous: Option<&AppRecord>) -> Option<StoredApp> {
        let app = self.tree.find(&[APPS_SECTION, name])?;
        if let Some(revisions) = self.read_revisions(name, previous)
            && let Some(other_fields) = self.tree.object_without(app, REVISIONS)
            && let Ok(mut stored) = StoredApp::parse(&other_fields)
        {
            stored.intent.revisions = revisions;
            return Some(stored);
        }

        let json = self.tree.json(app).filter(|json| is_object(json))?;
        Some(StoredApp::read(&json))
    }

    /// Reads the revisions of `app`, reusing the unchanged ones from `previous`. Returns `None` if
    /// there are none, or if one is not a string.
    fn read_revisions(
        &mut self,
        app: &AppName,
        previous: Option<&AppRecord>,
    ) -> Option<BTreeMap<Revision, StoredSpec>> {
        let parent = self.tree.find(&[APPS_SECTION, app, REVISIONS])?;
        let mut revisions = BTreeMap::new();
        for (name, node) in self.tree.children(parent) {
            if !self.changes.affects(&[APPS_SECTION, app, REVISIONS, name])
                && let Some(spec) = previous.and_then(|record| record.intent.revisions.get(name))
            {
                revisions.insert(name.into(), spec.clone());
            } else if let Some(json) = self.tree.json(node) {
                self.parsed_count += 1;
                revisions.insert(name.into(), serde_json::from_str(&json).ok()?);
            }
        }
        if revisions.is_empty() { None } else { Some(revisions) }
    }
}

/// Why the key of a record is invalid. `ParseError` is the error of the key's type.
#[derive(Debug, thiserror::Error)]
enum KeyError<Key, ParseError> {
    #[error("{0}")]
    Malformed(ParseError),
    #[error("the key must be written as {0}")]
    NotCanonical(Key),
}

/// Parses the key of a record, accepting only its canonical spelling. If two spellings named one
/// record, the order of the writes would decide between them, and members would disagree.
fn parse_key<Key: FromStr + Display>(text: &str) -> Result<Key, KeyError<Key, Key::Err>> {
    let key: Key = text.parse().map_err(KeyError::Malformed)?;
    if key.to_string() != text {
        return Err(KeyError::NotCanonical(key));
    }
    Ok(key)
}

fn is_object(json: &str) -> bool {
    json.starts_with('{')
}

#[cfg(test)]
mod tests;
