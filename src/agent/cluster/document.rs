//! The document in the form that features need. Each part is derived again only when a write
//! touches its sources.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raptor_machines::backups::schedule::BackupState;
use raptor_machines::config::load::without_comments_and_nulls;
use raptor_machines::config::usable::config_from_sections;
use raptor_machines::config::{Artefact, GatewayConfig, NotifyConfig};
use raptor_model::removal_order::RemovalOrders;
use raptor_model::secret::mark_stolen;
use raptor_model::sections::{
    APPS_SECTION, BACKUPS_SECTION, CONFIG_SECTION, DRAINED_MEMBERS_SECTION,
    FORMER_PORT_RULES_SECTION, MACHINES_SECTION, MEMBERS_SECTION, RECOVERY_KEYS_SECTION,
    REMOVAL_ORDERS_SECTION, SECRETS_SECTION, UPGRADES_SECTION, VOLUME_HISTORIES_SECTION,
};
use raptor_model::{
    AppRecord, AppRecords, CertificateRecords, FieldPath, Labels, MachineRecords, MemberAttributes,
    MemberRecord, NodeId, Purpose, Role, SchedulingStamp, SecretRecords, TicketRecord, Tombstones,
};
use raptor_planner::machines::ADOPTED_COMPUTE_TYPE;
use raptor_planner::port_rules::FormerRules;
use raptor_planner::problems::faults::Fault;
use raptor_planner::services::volumes::describe_data_by_member;
use raptor_planner::upgrade::Upgrade;
use raptor_planner::workers::{Grant, Grants};
use raptor_planner::{member_overview, port_rules};
use raptor_store::document::{ChangedPaths, Document, Ipv4Assignments, Records};
use serde_json::{Value, json};

/// The key of the configuration that holds the user's own values.
const USER_VALUES: &str = "user";

/// The key, in a member's facts and in its record, that is set once a container engine has
/// responded there. The record keeps it, because an engine may fail just before its machine does.
pub(crate) const HAS_ENGINE: &str = "has_engine";

/// One state of the document. Successive states share their unchanged parts, so they are cheap to
/// clone and to compare.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DocumentView {
    pub(crate) stamp: SchedulingStamp,
    pub(crate) admissions: Arc<DocumentMembers>,
    /// The tickets by id, including expired tickets.
    pub(crate) tickets: Arc<BTreeMap<String, TicketRecord>>,
    pub(crate) machines: Arc<MachineRecords>,
    pub(crate) tombstones: Arc<Tombstones>,
    pub(crate) removal_orders: Arc<RemovalOrders>,
    /// The members whose tasks must move, because of `raptor drain` or because they are being
    /// removed.
    pub(crate) drained: BTreeSet<NodeId>,
    pub(crate) stand_ins: BTreeSet<NodeId>,
    /// The attributes that full members have recorded for each worker. A worker's own facts are not
    /// used, because the worker could forge them to attract tasks.
    pub(crate) workers: Arc<BTreeMap<NodeId, MemberSelectionAttributes>>,
    /// The services that each worker may run and the files that it may read.
    pub(crate) grants: Arc<Grants>,

    /// The document's layer of the configuration, without the user's own values, which raptor
    /// ignores.
    pub(crate) config: Arc<Value>,
    pub(crate) gateway: GatewayConfig,
    pub(crate) notify: Arc<NotifyConfig>,
    /// The setting `metrics.port`, or `None` if the port is to stay closed.
    pub(crate) metrics_port: Option<u16>,
    /// The artefacts of the configuration by name, or `None` if this version cannot read them.
    pub(crate) artefacts: Option<Arc<BTreeMap<String, Artefact>>>,

    pub(crate) secrets: Arc<SecretRecords>,
    /// The public halves of the recovery keys.
    pub(crate) recovery_keys: BTreeSet<String>,
    /// Public SSH keys that machines must reject, by their digest.
    pub(crate) revoked_ssh_keys: Arc<BTreeMap<String, String>>,
    pub(crate) certificates: Arc<CertificateRecords>,
    pub(crate) former_port_rules: Arc<Vec<FormerRules>>,

    /// The deployed apps.
    pub(crate) apps: Arc<AppRecords>,
    /// The deployed apps, and the removed apps with the histories of their data.
    pub(crate) apps_with_removed: Arc<AppRecords>,
    /// The members that have data of services, each with a description of that data.
    pub(crate) data: Arc<BTreeMap<NodeId, String>>,

    pub(crate) backups: Arc<BackupState>,
    pub(crate) upgrade: Option<Upgrade>,
    /// The first record or revision that this version cannot read, and the reason.
    pub(crate) unreadable: Option<Fault>,
}

/// The members that the document lists, and their IPv4 addresses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DocumentMembers {
    /// The current members. Their names are unique.
    pub(crate) members: BTreeMap<NodeId, MemberRecord>,
    pub(crate) evicted: BTreeMap<NodeId, MemberRecord>,
    pub(crate) ipv4: Ipv4Assignments,
}

impl DocumentMembers {
    /// Returns whether a container engine has ever responded on the member `node`.
    pub(crate) fn had_engine(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.rest.contains_key(HAS_ENGINE))
    }
}

/// The attributes by which rules and placements select a member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemberSelectionAttributes {
    pub(crate) compute_type: String,
    pub(crate) server_type: String,
    pub(crate) labels: Labels,
}

impl DocumentView {
    /// Derives the parts that `changes` affects. `records` must already contain these changes.
    pub(crate) fn update(
        &mut self,
        document: &Document,
        records: &Records,
        changes: &ChangedPaths,
    ) {
        let affects =
            |sections: &[&str]| sections.iter().any(|section| changes.affects(&[section]));

        self.stamp = records.scheduling_stamp();
        self.tickets = Arc::clone(&records.tickets);
        self.machines = Arc::clone(&records.machines);
        self.tombstones = Arc::clone(&records.tombstones);
        self.removal_orders = Arc::clone(&records.removal_orders);
        self.revoked_ssh_keys = Arc::clone(&records.revoked_ssh_keys);
        self.certificates = Arc::clone(&records.certificates);
        self.apps_with_removed = Arc::clone(&records.apps);

        let has_new_config = affects(&[CONFIG_SECTION]) && self.update_config(document);
        if has_new_config || affects(&[BACKUPS_SECTION, RECOVERY_KEYS_SECTION]) {
            self.update_backups(document);
        }
        if affects(&[UPGRADES_SECTION]) {
            let upgrades = document.get(&FieldPath::root().join(UPGRADES_SECTION));
            self.upgrade = upgrades.as_ref().and_then(Upgrade::latest);
        }

        let has_new_members =
            affects(&[MEMBERS_SECTION]) || changes.affects(&[CONFIG_SECTION, "mesh", "ipv4_range"]);
        if has_new_members {
            self.update_admissions(document, records);
        }
        if affects(&port_rules::SECTIONS) {
            self.update_former_port_rules(document);
        }
        if affects(&[MEMBERS_SECTION, SECRETS_SECTION]) {
            self.update_secrets(records);
        }
        if affects(&[MACHINES_SECTION, DRAINED_MEMBERS_SECTION, REMOVAL_ORDERS_SECTION]) {
            self.update_lifecycles(document);
        }

        if affects(&[APPS_SECTION, VOLUME_HISTORIES_SECTION]) {
            let mut apps = AppRecords::clone(&records.apps);
            apps.retain(|_, app| !app.is_removed());
            self.apps = Arc::new(apps);
        }
        if affects(&[APPS_SECTION, VOLUME_HISTORIES_SECTION, MACHINES_SECTION]) {
            self.data = Arc::new(describe_data_by_member(&records.apps, &records.machines));
        }
        if has_new_members || affects(&[APPS_SECTION, VOLUME_HISTORIES_SECTION, MACHINES_SECTION]) {
            self.update_workers();
        }
        self.unreadable = self.find_unreadable(records);
    }

    /// Derives the settings from the document's configuration. Returns whether any setting has
    /// changed.
    fn update_config(&mut self, document: &Document) -> bool {
        let mut config = document.config_layer();
        // An invalid value is kept, so that validation reports it.
        if config[USER_VALUES].is_object()
            && let Some(settings) = config.as_object_mut()
        {
            settings.remove(USER_VALUES);
        }
        if config == *self.config {
            return false;
        }

        self.gateway = config_from_sections(&config, &["gateway"]).gateway;
        self.notify = Arc::new(config_from_sections(&config, &["notify"]).notify);
        let metrics = config_from_sections(&config, &["metrics"]).metrics;
        self.metrics_port = if metrics.port == 0 { None } else { Some(metrics.port) };
        self.artefacts = match config.get("artefacts") {
            Some(artefacts) => {
                serde_json::from_value(without_comments_and_nulls(artefacts)).ok().map(Arc::new)
            }
            None => Some(Arc::default()),
        };
        self.config = Arc::new(config);
        true
    }

    /// Returns whether the artefact with this `sha256` is a binary of the current upgrade.
    pub(crate) fn is_upgrade_binary(&self, sha256: &str) -> bool {
        let mut binaries = self.upgrade.iter().flat_map(|upgrade| upgrade.binaries.values());
        binaries.any(|binary| binary.sha256 == sha256)
    }

    fn update_backups(&mut self, document: &Document) {
        self.recovery_keys = document.recovery_keys();

        // Without readable results, every backup is due again.
        let results = document.get(&FieldPath::root().join(BACKUPS_SECTION));
        let results = results.and_then(|value| serde_json::from_value(value).ok());
        self.backups = Arc::new(BackupState {
            config: config_from_sections(&self.config, &["backup"]).backup,
            records: results.unwrap_or_default(),
            keys: self.recovery_keys.iter().cloned().collect(),
        });
    }

    fn update_admissions(&mut self, document: &Document, records: &Records) {
        let mut members = BTreeMap::clone(&records.members);
        for member in members.values_mut() {
            member.evicted |= member.stolen;
        }

        let ipv4 = Ipv4Assignments::new(document.ipv4_range(), &members);
        let evicted = members.extract_if(.., |_, member| member.evicted).collect();
        member_overview::make_names_unique(&mut members);
        self.admissions = Arc::new(DocumentMembers { members, evicted, ipv4 });
    }

    fn update_former_port_rules(&mut self, document: &Document) {
        let mut sections = Value::Null;
        sections[FORMER_PORT_RULES_SECTION] =
            json!(document.get(&FieldPath::root().join(FORMER_PORT_RULES_SECTION)));
        sections[MEMBERS_SECTION] = json!(self.admissions.evicted);
        self.former_port_rules = Arc::new(port_rules::former_rules(&sections.into()));
    }

    fn update_secrets(&mut self, records: &Records) {
        let stolen = self.admissions.evicted.iter().filter(|(_, member)| member.stolen);
        let stolen = stolen.map(|(node, member)| (*node, member.name.clone())).collect();

        let mut secrets = SecretRecords::clone(&records.secrets);
        mark_stolen(&mut secrets, &stolen);
        self.secrets = Arc::new(secrets);
    }

    fn update_lifecycles(&mut self, document: &Document) {
        self.drained = document.drained();
        let ordered = self.removal_orders.values().flat_map(|order| order.removals.values());
        self.drained.extend(ordered.filter_map(|removal| removal.evict));
        self.stand_ins.clear();
        for machine in self.machines.values() {
            if machine.lifecycle.stand_in {
                self.stand_ins.extend(machine.node);
            }
            if machine.lifecycle.removal.is_some() {
                self.drained.extend(machine.node);
            }
        }
    }

    fn update_workers(&mut self) {
        let mut workers = BTreeMap::new();
        let mut grants = Grants::new();
        for (&id, member) in
            self.admissions.members.iter().filter(|(_, member)| !member.role.may(Purpose::RunTasks))
        {
            let description = self.describe_worker(id);
            let attributes = MemberAttributes {
                id,
                name: member.name.clone(),
                role: Role::Worker,
                labels: description.labels.clone(),
            };

            let mut grant = Grant::of(&attributes, &self.apps);
            let ipv4 = self.admissions.ipv4.members.get(&id).map(|address| (*address).into());
            grant.access.addresses = ipv4.into_iter().chain([id.address().into()]).collect();

            workers.insert(id, description);
            grants.insert(id, grant);
        }
        self.workers = Arc::new(workers);
        self.grants = Arc::new(grants);
    }

    fn describe_worker(&self, node: NodeId) -> MemberSelectionAttributes {
        match self.machines.values().rfind(|machine| machine.node == Some(node)) {
            Some(machine) => MemberSelectionAttributes {
                compute_type: machine.compute_type.clone(),
                server_type: machine.server_type.clone(),
                labels: machine.labels.clone(),
            },
            None => MemberSelectionAttributes {
                compute_type: ADOPTED_COMPUTE_TYPE.to_owned(),
                ..MemberSelectionAttributes::default()
            },
        }
    }

    fn find_unreadable(&self, records: &Records) -> Option<Fault> {
        // A record lacks fields if one member changed it while another removed it. That is
        // harmless.
        let malformed = records.malformed.iter().find(|(_, malformed)| !malformed.lacks_field);
        if let Some((path, malformed)) = malformed {
            let cause = malformed.reason.clone();
            return Some(Fault::RecordUnreadable { record: path.to_string(), cause });
        }

        self.apps.iter().find_map(|(name, app)| {
            let error = parse_error(app)?;
            // The rest of serde's message lists all keys that this version knows.
            let cause = error.split(", expected").next()?.to_owned();
            Some(Fault::RecordUnreadable { record: format!("the app {name}"), cause })
        })
    }
}

fn parse_error(app: &AppRecord) -> Option<String> {
    let mut specs =
        app.current_revisions().filter_map(|revision| app.intent.revisions.get(revision));
    let spec_error = specs.find_map(|stored| stored.spec().err());
    spec_error.map(ToString::to_string).or_else(|| app.unreadable.clone())
}
