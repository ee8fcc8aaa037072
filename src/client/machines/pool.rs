//! Reads and changes the list of spare hosts, and rotates their SSH key.
//!
//! Only `pool add` and `destroy` log in to a spare host from this host. All other logins are made
//! by the members.

pub mod add;
pub mod spare_hosts;
pub(crate) mod spawn;

use std::collections::BTreeSet;

use futures_util::future::join_all;
use raptor_api::fleet::{ChangePoolKey, SpareReports, VisitPurpose, VisitSpareHosts};
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::compute::pool::keyring::public_key;
use raptor_machines::compute::pool::{PoolDriver, spare_hosts};
use raptor_machines::config::Config;
use raptor_machines::ssh::resolved_destination;
use raptor_model::pool::{
    NO_WORKERS_MESSAGE, POOL_COMPUTE_TYPE, SpareHosts, SpareState, machine_on, spare_host_name,
};
use raptor_model::secret::POOL_SSH_KEY_SECRET;
use raptor_model::sections::{CONFIG_SECTION, MACHINES_SECTION, MEMBERS_SECTION, SECRETS_SECTION};
use raptor_model::{
    ClusterId, ClusterRecords, EventKind, FieldChange, FieldPath, MachineAccess, MachineRecord,
    MachineRecords, NodeId, Purpose,
};
use raptor_planner::fields;
use raptor_planner::fields::settings;
use raptor_planner::machines::spawn::SlaveTarget;
use raptor_sys::wait::announce_if_slow;
use serde_json::{Value, json};

use crate::configuration::{self, trust};
use crate::error::CommandError;
use crate::journal::{self, AuditEvent};
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::session::Session;

pub(crate) const REMOVE_KEY_HINT: &str =
    "delete the line with `raptor-pool` from its authorized_keys";

/// The pool of spare hosts, as one member's document shows it.
pub struct Pool<'g> {
    session: &'g Session,
    client: ApiClient,
    /// The spare hosts in the shared configuration, keyed by name.
    pub hosts: SpareHosts,
    /// The current key as a line of `authorized_keys`. This is `None` before the pool's first use.
    pub public_key: Option<String>,
    machines: MachineRecords,
    document: ClusterRecords,
}

/// Returns the path of the spare host `name` in the configuration.
pub(crate) fn host_config_path(name: &str) -> FieldPath {
    settings::spare_hosts().join(name)
}

impl<'g> Pool<'g> {
    /// Reads the pool from the document of the member behind `client`.
    ///
    /// # Errors
    ///
    /// Fails if the member is unreachable or the configuration is invalid.
    pub async fn read(session: &'g Session, client: &ApiClient) -> Result<Self, CommandError> {
        let document = client
            .sections(&[CONFIG_SECTION, MACHINES_SECTION, MEMBERS_SECTION, SECRETS_SECTION])
            .await?;
        let mut hosts =
            spare_hosts(&configuration::load_with_untrusted(session, Some(&document))?.config);
        // The members do not know the hosts that are only in this host's own configuration file.
        hosts.retain(|name, _| fields::setting(&host_config_path(name)).exists(&document));

        Ok(Self {
            session,
            client: client.clone(),
            hosts,
            public_key: public_key(&document),
            machines: document.machines(),
            document,
        })
    }

    /// Returns the machine that runs on, or has been requested for, the spare host `host`.
    pub(crate) fn machine_on(&self, host: &str) -> Option<&MachineRecord> {
        machine_on(&self.machines, host)
    }

    pub(crate) fn unused_hosts(&self) -> BTreeSet<String> {
        self.hosts.keys().filter(|name| self.machine_on(name).is_none()).cloned().collect()
    }

    /// Returns whether a member runs on `host`. A machine that has only been requested does not
    /// count, because its host may still be off.
    pub(crate) fn has_member(&self, host: &str) -> bool {
        self.machine_on(host).is_some_and(|machine| machine.node.is_some())
    }

    pub(crate) fn hosts_without_member(&self) -> BTreeSet<String> {
        self.hosts.keys().filter(|name| !self.has_member(name)).cloned().collect()
    }

    /// Asks the agent to create, rotate or forget keys of the pool. Returns the public key that is
    /// current afterwards.
    pub(crate) async fn change_key(
        &mut self,
        change: &ChangePoolKey,
    ) -> Result<String, CommandError> {
        let key = self.client.call(change).await?;
        self.public_key = Some(key.clone());
        Ok(key)
    }

    /// Has the members log in to `hosts` for `purpose`, and returns a report for each host. A host
    /// is missing from the result if no member could try it.
    pub(crate) async fn visit_hosts(
        &self,
        hosts: BTreeSet<String>,
        purpose: VisitPurpose,
    ) -> Result<SpareReports, CommandError> {
        let Some(public_key) = self.public_key.clone() else { return Ok(SpareReports::new()) };
        let request = VisitSpareHosts { hosts, purpose, public_key, is_forwarded: false };
        Ok(announce_if_slow("the members to log in to the spare hosts", self.client.call(&request))
            .await?)
    }

    /// Sets each configuration path in `values`, or removes it if its value is `None`. `event`
    /// describes the change for the journal.
    pub(crate) async fn write_config(
        &self,
        event: &str,
        values: Vec<(FieldPath, Option<Value>)>,
    ) -> Result<(), CommandError> {
        if values.is_empty() {
            return Ok(());
        }

        let mut in_config = Vec::new();
        for (path, value) in values {
            in_config.push(match value {
                Some(value) => FieldChange::Set { path, value },
                None => FieldChange::Unset { path },
            });
        }
        let document = self.client.sections(&[CONFIG_SECTION]).await?;
        trust::trust_own_changes(self.session, document.config(), &in_config)?;

        let changes = in_config.iter().map(fields::config_change).collect();
        let request = WriteRequest { note: event.to_owned(), changes };
        let event = AuditEvent::new(EventKind::Machine, POOL_COMPUTE_TYPE, event);
        Ok(journal::write_document_audited(self.session, &self.client, &request, Some(event))
            .await?)
    }

    /// Replaces the pool's key. Returns the hosts that still have an old key, which is kept for
    /// them.
    pub(crate) async fn rotate_key(&mut self) -> Result<BTreeSet<String>, CommandError> {
        let current = self.change_key(&ChangePoolKey::Rotate { after_theft: false }).await?;
        let reports =
            self.visit_hosts(self.hosts.keys().cloned().collect(), VisitPurpose::Check).await?;

        // Another operator may have added a host with the old key meanwhile.
        let mut pending: BTreeSet<String> =
            Self::read(self.session, &self.client).await?.hosts.into_keys().collect();
        pending.retain(|name| !was_inspected(&reports, name));
        if pending.is_empty() {
            self.change_key(&ChangePoolKey::ForgetOlder { current }).await?;
        }
        Ok(pending)
    }

    /// Replaces a stolen pool key, and returns the hosts that stay quarantined. A host for which
    /// `is_suspect` is true gets the new key, but stays quarantined.
    pub(crate) async fn replace_stolen_key(
        &mut self,
        is_suspect: impl Fn(&str) -> bool,
    ) -> Result<BTreeSet<String>, CommandError> {
        // All hosts are quarantined first, so that an interruption leaves none usable with the
        // stolen key on it.
        let flags = self.hosts.keys().map(|name| (quarantine_path(name), Some(json!(true))));
        self.write_config("quarantined the spare hosts", flags.collect()).await?;
        self.change_key(&ChangePoolKey::Rotate { after_theft: true }).await?;

        let reports = self
            .visit_hosts(self.hosts.keys().cloned().collect(), VisitPurpose::ReplaceKey)
            .await?;

        let mut quarantined = BTreeSet::new();
        let mut cleared = Vec::new();
        for (name, host) in &self.hosts {
            // An installation that the pool has not made may be the stolen member itself.
            let is_occupied =
                reports.get(name).is_some_and(|report| report.state == SpareState::Occupied);
            if was_inspected(&reports, name)
                && !is_occupied
                && !host.quarantined
                && !is_suspect(name)
            {
                cleared.push((quarantine_path(name), None));
            } else {
                quarantined.insert(name.clone());
            }
        }
        self.write_config("replaced the stolen key on the spare hosts", cleared).await?;
        Ok(quarantined)
    }

    /// Quarantines the hosts on which the `stolen` members run or have run, and returns their
    /// names. They are removed from [`Self::hosts`], so that they get no new key.
    pub(crate) async fn quarantine_hosts_of(
        &mut self,
        stolen: &BTreeSet<NodeId>,
    ) -> Result<BTreeSet<String>, CommandError> {
        let mut names: BTreeSet<String> = self.hosts.keys().cloned().collect();
        names.retain(|name| stolen.iter().any(|node| self.has_run_on(*node, name)));

        let flags = names.iter().map(|name| (quarantine_path(name), Some(json!(true))));
        self.write_config("quarantined the hosts of stolen members", flags.collect()).await?;
        self.hosts.retain(|name, _| !names.contains(name));
        Ok(names)
    }

    fn has_run_on(&self, node: NodeId, name: &str) -> bool {
        // The member's own record outlasts that of its machine.
        let request_id = fields::member(node).request_id().get(&self.document);
        if request_id.is_some_and(|request_id| request_id.is_bound_to(name))
            || self.machine_on(name).is_some_and(|machine| machine.node == Some(node))
        {
            return true;
        }

        self.machines.values().filter(|machine| machine.node == Some(node)).any(|machine| {
            let Some(MachineAccess::Ssh { destination, host_keys, .. }) = &machine.access else {
                return false;
            };
            spare_host_name(destination) == name
                || host_keys.iter().any(|key| self.hosts[name].host_keys.contains(key))
        })
    }
}

fn quarantine_path(name: &str) -> FieldPath {
    host_config_path(name).join("quarantined")
}

/// Fails if one of `targets` is to be added as a worker, but is also a spare host. Such a worker
/// could uninstall raptor, and the pool could then add it as a full member.
pub(crate) async fn reject_as_workers(
    session: &Session,
    config: &Config,
    targets: &[SlaveTarget],
) -> Result<(), CommandError> {
    let hosts = spare_hosts(config);
    if hosts.is_empty() {
        return Ok(());
    }

    for target in targets
        .iter()
        .filter(|target| target.role.is_some_and(|role| !role.may(Purpose::UseSpareHost)))
    {
        let login = config.ssh.ssh_target(target.destination.clone(), session.known_hosts_path());
        let name = spare_host_name(&resolved_destination(&login).await);
        if hosts.contains_key(&name) {
            return Err(CommandError::user(NO_WORKERS_MESSAGE)
                .with_hint(format!("run `raptor pool rm {name}` first")));
        }
    }
    Ok(())
}

/// Checks that this host can release the connected member, which is removed last when the whole
/// cluster is destroyed. If that member runs on a spare host, no other member is left to log in
/// there, so this host needs the pool's key.
pub(crate) fn check_last_member_releasable(
    session: &Session,
    known: &ClusterSnapshot,
) -> Result<(), CommandError> {
    let Some(connection) = &known.connection else { return Ok(()) };
    let is_on_spare_host = known.state.machines.values().any(|machine| {
        machine.node == Some(connection.status.node) && machine.compute_type == POOL_COMPUTE_TYPE
    });
    if !is_on_spare_host || known.secrets(session)?(POOL_SSH_KEY_SECRET).is_ok() {
        return Ok(());
    }

    let name = &connection.status.name;
    let message = format!(
        "{name} runs on a spare host, and this computer lacks the pool's SSH key to release it; \
         nothing was removed"
    );
    Err(CommandError::user(message).with_hint(format!(
        "use the computer that has the recovery key; or destroy the other members from here, and \
         then run `sudo raptor destroy --all` on {name}"
    )))
}

/// Removes the pool's SSH key from the spare hosts of a destroyed cluster, which has no member left
/// to do that.
pub(crate) async fn remove_all_keys(
    session: &Session,
    driver: &PoolDriver,
    cluster: ClusterId,
    document: &ClusterRecords,
) {
    let listed =
        fields::setting(&settings::spare_hosts()).json(document).and_then(Value::as_object);
    let removals = listed.into_iter().flatten().map(|(name, _)| async move {
        let finding = driver.visit_host(name, cluster, VisitPurpose::RemoveKey).await;
        if finding.is_some_and(|finding| finding.state.was_inspected()) {
            session.remark(&format!("{name}: the pool's SSH key is removed"));
        } else {
            session.alert(&format!(
                "warning: {name} may still accept the pool's SSH key; {REMOVE_KEY_HINT}"
            ));
        }
    });
    join_all(removals).await;
}

/// Returns the document `backup` with the spare hosts of the `running` cluster, and without the
/// backup's SSH key for them. An older list of hosts would lift quarantines, and the hosts no
/// longer accept an older key.
pub(crate) fn with_current_pool(
    backup: &ClusterRecords,
    running: &ClusterRecords,
) -> ClusterRecords {
    let pool = fields::setting(&settings::compute_type(POOL_COMPUTE_TYPE));
    let hosts = match pool.json(running) {
        Some(value) => pool.set(value),
        None => pool.unset(),
    };
    let key = fields::secret(POOL_SSH_KEY_SECRET).unset();

    let mut document = backup.clone();
    for change in [hosts, key] {
        // This fails only for a section that is no object, and so has no pool.
        let _ = change.apply(document.raw_mut());
    }
    document
}

/// Returns `backup` with all its spare hosts quarantined. One of them may have been stolen since
/// the backup was made, and it would still accept the backup's key.
pub(crate) fn with_quarantined_pool(session: &Session, backup: &ClusterRecords) -> ClusterRecords {
    let mut document = backup.clone();
    let hosts = document
        .raw_mut()
        .pointer_mut(&format!("/{CONFIG_SECTION}/compute_types/{POOL_COMPUTE_TYPE}/hosts"));
    for (name, host) in hosts.and_then(Value::as_object_mut).into_iter().flatten() {
        if let Some(fields) = host.as_object_mut() {
            fields.insert("quarantined".to_owned(), json!(true));
            session.alert(&format!(
                "the spare host {name} is not used until you confirm it with `raptor pool add`"
            ));
        }
    }
    document
}

fn was_inspected(reports: &SpareReports, host: &str) -> bool {
    reports.get(host).is_some_and(|report| report.state.was_inspected())
}
