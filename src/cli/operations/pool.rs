//! Reads and changes the list of spare hosts, and rotates their SSH key (decision 54).
//!
//! Only `pool add` logs in to a spare host from this computer. The members make all other visits.

pub mod spawn;

use std::collections::BTreeSet;

use raptor_api::fleet::{ChangePoolKey, SpareReports, VisitPurpose, VisitSpareHosts};
use raptor_api::{ApiClient, DocumentChange, WriteRequest};
use raptor_machines::compute::pool::keyring::public_key;
use raptor_machines::compute::pool::spare_hosts;
use raptor_machines::executor::machine_records::machines;
use raptor_model::pool::{POOL, SpareHosts, machine_on};
use raptor_model::{EventKind, FieldChange, FieldPath, MachineRecord, MachineRecords};
use raptor_store::document::{CONFIG, MEMBERS};
use raptor_sys::wait::announced;
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::journal::{self, AuditEvent};
use crate::cli::{configuration, trust};

/// The pool as one member's document shows it.
pub struct Pool<'g> {
    globals: &'g GlobalOptions,
    client: ApiClient,
    pub hosts: SpareHosts,
    /// The current key as a line of `authorized_keys`. This is `None` before the pool's first use.
    pub public_key: Option<String>,
    machines: MachineRecords,
    document: Value,
}

/// The path of a spare host in the configuration.
pub fn host_path(name: &str) -> FieldPath {
    FieldPath::root().join("compute_types").join(POOL).join("hosts").join(name)
}

impl<'g> Pool<'g> {
    pub async fn read(globals: &'g GlobalOptions, client: &ApiClient) -> Result<Self, CliError> {
        let document = client.document().await?;
        let mut hosts = spare_hosts(&configuration::as_written(globals, Some(&document))?.config);
        // The members do not know the hosts in this computer's own file.
        hosts.retain(|name, _| host_path(name).find(&document[CONFIG]).is_some());

        Ok(Self {
            globals,
            client: client.clone(),
            hosts,
            public_key: public_key(&document),
            machines: machines(&document),
            document,
        })
    }

    pub fn machine_on(&self, host: &str) -> Option<&MachineRecord> {
        machine_on(&self.machines, host)
    }

    pub fn unused_hosts(&self) -> BTreeSet<String> {
        self.hosts.keys().filter(|name| self.machine_on(name).is_none()).cloned().collect()
    }

    /// Returns the public key that is current after the change.
    pub async fn change_key(&mut self, change: &ChangePoolKey) -> Result<String, CliError> {
        let key = self.client.call(change).await?;
        self.public_key = Some(key.clone());
        Ok(key)
    }

    /// A host is missing from the result if no member could try to visit it.
    pub async fn visit(
        &self,
        hosts: BTreeSet<String>,
        purpose: VisitPurpose,
    ) -> Result<SpareReports, CliError> {
        let Some(public_key) = self.public_key.clone() else { return Ok(SpareReports::new()) };
        let request = VisitSpareHosts { hosts, purpose, public_key, is_forwarded: false };
        Ok(announced("the members to log in to the spare hosts", self.client.call(&request))
            .await?)
    }

    /// Sets each path of the configuration to its value, or removes it. `event` describes that for the journal.
    pub async fn write(
        &self,
        event: &str,
        values: Vec<(FieldPath, Option<Value>)>,
    ) -> Result<(), CliError> {
        if values.is_empty() {
            return Ok(());
        }

        let mut in_config = Vec::new();
        let mut changes = Vec::new();
        for (path, value) in values {
            let full_path = path.under(&FieldPath::root().join(CONFIG)).to_string();
            if let Some(value) = value {
                changes.push(DocumentChange::Set { path: full_path, value: value.clone() });
                in_config.push(FieldChange::Set { path, value });
            } else {
                changes.push(DocumentChange::Unset { path: full_path });
                in_config.push(FieldChange::Unset { path });
            }
        }
        trust::remember_changes(self.globals, &self.client.document().await?[CONFIG], &in_config)?;

        let request = WriteRequest { note: event.to_owned(), changes };
        let event = AuditEvent::new(EventKind::Machine, POOL, event);
        Ok(journal::write_document(&self.client, &request, Some(event)).await?)
    }

    /// Replaces the pool's key. Returns the hosts that still have an old key, which is kept for them.
    pub async fn rotate_key(&mut self) -> Result<BTreeSet<String>, CliError> {
        let current = self.change_key(&ChangePoolKey::Rotate { after_theft: false }).await?;
        let reports = self.visit(self.hosts.keys().cloned().collect(), VisitPurpose::Check).await?;

        // Another operator may have added a host with the old key meanwhile.
        let mut pending: BTreeSet<String> =
            Self::read(self.globals, &self.client).await?.hosts.into_keys().collect();
        pending.retain(|name| !was_inspected(&reports, name));
        if pending.is_empty() {
            self.change_key(&ChangePoolKey::ForgetOlder { current }).await?;
        }
        Ok(pending)
    }

    /// Replaces a stolen key, and returns the hosts that stay quarantined. A host for which `is_suspect` is true
    /// gets the new key, but stays quarantined.
    pub async fn lock_out(
        &mut self,
        is_suspect: impl Fn(&str) -> bool,
    ) -> Result<BTreeSet<String>, CliError> {
        // All hosts are quarantined first, so that an interruption leaves none usable with the stolen key on it.
        let flag = |name: &String| host_path(name).join("quarantined");
        let flags = self.hosts.keys().map(|name| (flag(name), Some(json!(true))));
        self.write("quarantined the spare hosts", flags.collect()).await?;
        self.change_key(&ChangePoolKey::Rotate { after_theft: true }).await?;

        let not_stolen = self.hosts.keys().filter(|name| !self.is_stolen(name));
        let reports = self.visit(not_stolen.cloned().collect(), VisitPurpose::ReplaceKey).await?;

        let mut quarantined = BTreeSet::new();
        let mut cleared = Vec::new();
        for (name, host) in &self.hosts {
            if was_inspected(&reports, name) && !host.quarantined && !is_suspect(name) {
                cleared.push((flag(name), None));
            } else {
                quarantined.insert(name.clone());
            }
        }
        self.write("replaced the stolen key on the spare hosts", cleared).await?;
        Ok(quarantined)
    }

    fn is_stolen(&self, host: &str) -> bool {
        let node = self.machine_on(host).and_then(|machine| machine.node);
        node.is_some_and(|node| self.document[MEMBERS][node.to_string()]["stolen"] == true)
    }
}

fn was_inspected(reports: &SpareReports, host: &str) -> bool {
    reports.get(host).is_some_and(|report| report.state.was_inspected())
}
