//! The document's members and tickets, parsed once per change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raptor_api::member_overview;
use raptor_machines::config::Artefact;
use raptor_machines::config::layers::strip;
use raptor_machines::config::usable::of_document;
use raptor_model::{
    AppRecord, AppRecords, AppSpec, FieldPath, MachineRecords, NodeId, SecretRecords, Tombstones,
};
use raptor_store::document::{BACKUPS, Document, MemberRecord, TicketRecord};
use serde_json::{Value, json};

use crate::artefact_fetcher::RequiredArtefacts;
use crate::certificates::CertificateState;
use crate::controller::backup_scheduler::BackupState;
use crate::core::Core;

/// Members and tickets of one version of the document.
#[derive(Debug)]
pub(super) struct DocumentMembers {
    /// The members; their names are unique.
    pub(super) members: BTreeMap<NodeId, MemberRecord>,
    pub(super) evicted: BTreeMap<NodeId, MemberRecord>,
    /// The tickets by id, including expired ones.
    pub(super) tickets: BTreeMap<String, TicketRecord>,
    /// The encrypted secrets.
    pub(super) secrets: Arc<SecretRecords>,
    /// Public halves of the recovery keys.
    pub(super) recovery: BTreeSet<String>,
}

impl DocumentMembers {
    fn read(document: &Document) -> Self {
        let admissions = document.admissions();
        let (evicted, mut members): (BTreeMap<_, _>, BTreeMap<_, _>) =
            admissions.into_iter().partition(|(_, admission)| admission.evicted);
        member_overview::make_names_unique(&mut members);
        Self {
            members,
            evicted,
            tickets: document.tickets(),
            secrets: Arc::new(document.secrets()),
            recovery: document.recovery_keys(),
        }
    }
}

/// Machines, rules and backups of one version of the document.
#[derive(Debug)]
pub(super) struct FleetRecords {
    /// The machines by request id.
    pub(super) machines: MachineRecords,
    /// The records of destroyed machines.
    pub(super) tombstones: Tombstones,
    /// The document's layer of the configuration. It can contain whole modules.
    pub(super) config: Arc<Value>,
    /// The settings and results of backups.
    pub(super) backups: BackupState,
    /// The artefacts. `None` if their format is newer than this version.
    pub(super) artefacts: RequiredArtefacts,
    /// The apps by name.
    pub(super) apps: Arc<AppRecords>,
    /// The members whose tasks must go to others.
    pub(super) drained: BTreeSet<NodeId>,
    /// The members that have data of services, and the name of some of it.
    pub(super) data: BTreeMap<NodeId, String>,
    /// The settings and orders of certificates.
    pub(super) certificates: CertificateState,
}

impl FleetRecords {
    fn read(document: &Document) -> Self {
        let config = Arc::new(document.config_layer());
        let records = document.get(&FieldPath::root().join(BACKUPS));
        let backups = BackupState {
            config: of_document(&config, &["backup"]).backup,
            records: records.and_then(|it| serde_json::from_value(it).ok()).unwrap_or_default(),
        };
        let mut artefacts: RequiredArtefacts = match config.get("artefacts") {
            Some(artefacts) => serde_json::from_value(strip(artefacts)).ok(),
            None => Some(BTreeMap::new()),
        };
        let apps = Arc::new(document.apps());
        if let Some(artefacts) = &mut artefacts {
            artefacts.extend(files_of(&apps));
        }
        let certificates = CertificateState {
            settings: config.get("certificates").cloned().unwrap_or_else(|| json!({})),
            records: document.certificates(),
        };
        let (machines, tombstones) = (document.machines(), document.retired());
        let (drained, data) = (document.drained(), data_of(&apps));
        Self { machines, tombstones, config, backups, artefacts, apps, drained, data, certificates }
    }
}

fn data_of(apps: &AppRecords) -> BTreeMap<NodeId, String> {
    let of_app = |(app, record): (&String, &AppRecord)| {
        let volumes = record.volumes.iter();
        volumes.map(|(key, node)| (*node, format!("{key} of {app}"))).collect::<Vec<_>>()
    };
    apps.iter().flat_map(of_app).collect()
}

/// The files that travel with the apps' revisions. All members keep them, so that each can run the apps.
fn files_of(apps: &AppRecords) -> BTreeMap<String, Artefact> {
    let specs = apps.values().flat_map(AppRecord::all_specs);
    let mut artefacts = BTreeMap::new();
    for AppSpec { services, volumes, .. } in specs {
        let mounts = services.values().flat_map(|service| &service.mounts);
        let files = mounts.flat_map(|mount| mount.source.files());
        for file in files.chain(volumes.values().flat_map(|volume| &volume.initial_files)) {
            let (sha256, bytes) = (file.sha256.clone(), file.size_bytes);
            let artefact = Artefact { sha256, bytes, ..Artefact::default() };
            artefacts.insert(format!("file {}", file.sha256), artefact);
        }
    }
    artefacts
}

impl Core {
    /// The document's members and tickets. Parsing takes milliseconds with a thousand members, so the result
    /// is cached until the document changes.
    pub(super) fn document_members(&self) -> &DocumentMembers {
        self.document_members.get_or_init(|| DocumentMembers::read(&self.parts.document))
    }

    /// The document's machines, rules and backups. Parsed on demand and cached until the document changes.
    pub(super) fn fleet_records(&self) -> &FleetRecords {
        self.fleet_records.get_or_init(|| FleetRecords::read(&self.parts.document))
    }

    /// Clears both caches after a change of the document.
    pub(super) fn forget_document_records(&mut self) {
        self.document_members.take();
        self.fleet_records.take();
    }
}
