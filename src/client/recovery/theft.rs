//! Locks out the thief of a member, for `raptor evict --stolen` (`docs/internals/security.md`).
//!
//! Each step decides from the document what remains to be done, so the command can be repeated.
//! `raptor status` asks for that until all steps are done.

pub mod review;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use raptor_api::WriteRequest;
use raptor_api::request::GetAuthorship;
use raptor_machines::cluster_key;
use raptor_machines::config::Home;
use raptor_machines::executor::login_keys::{USER_OWNER_PREFIX, revocation_changes};
use raptor_machines::executor::spawned_key_file;
use raptor_model::display::format_duration;
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::secret::{
    BACKUP_MAC_KEY_SECRET, CLUSTER_SSH_KEY_SECRET, INTERNAL_SECRETS, POOL_SSH_KEY_SECRET,
    STOLEN_REASON, is_stolen, mark_stolen,
};
use raptor_model::sections::{
    CONFIG_SECTION, MEMBERS_SECTION, RECOVERY_KEYS_SECTION, SECRETS_SECTION, SSH_KEYS_SECTION,
    TICKETS_SECTION,
};
use raptor_model::{
    ClusterRecords, EventKind, FieldChange, FieldPath, MemberRecord, Name, NodeId, Purpose,
    SecretExposure, SecretRecords, Timestamp,
};
use raptor_planner::fields;
use raptor_planner::services::volumes::describe_data_by_member;
use raptor_store::document::{AuthoredChange, Authorship};
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::json;

use crate::configuration::trust;
use crate::confirm::ask_yes_no;
use crate::connect::agent::{self, Connection};
use crate::error::{CommandError, ErrorKind};
use crate::journal::{self, AuditEvent};
use crate::machines::pool::Pool;
use crate::recovery::theft::review::{Finding, Remedy, Review, reviewed_write_ids};
use crate::secrets;
use crate::session::Session;

/// An eviction of a stolen member in progress, with the cluster state that it is based on.
pub(crate) struct Lockout<'g> {
    session: &'g Session,
    connection: Connection,
    document: ClusterRecords,
    /// Which member wrote each part of `document`.
    authorship: Authorship,
    /// The id of the member that the operator has reported stolen.
    node: NodeId,
    /// The record of the member that the operator has reported stolen.
    pub member: MemberRecord,
    /// The reported member, and those of the members it admitted that the operator has evicted too.
    stolen: BTreeSet<NodeId>,
    /// The time of the theft, or `None` if the operator did not give it.
    since: Option<Timestamp>,
    /// Whether the operator accepts all remaining writes of the stolen members.
    acknowledges: bool,
}

/// The report of evicting a stolen member.
#[derive(Debug, Default, Serialize)]
pub struct LockedOut {
    /// The name of the stolen member.
    pub evicted: String,
    /// Descriptions of the other members that were evicted, and of the records that were removed.
    pub removed: Vec<String>,
    /// Descriptions of the stolen members' writes that remain in effect and still need the
    /// operator's review.
    pub unacknowledged: Vec<String>,
    /// The document paths of the stolen members' writes that the operator has accepted.
    pub acknowledged: Vec<String>,
    /// The keys, tickets and certificates that were revoked or replaced.
    pub replaced: Vec<String>,
    /// The spare hosts that are not used until they are added again.
    pub quarantined: BTreeSet<String>,
    /// The path of the new recovery key, or `None` if the key was not replaced.
    pub recovery_key: Option<PathBuf>,
    /// The names of the members that remain in the cluster.
    pub members: Vec<Name>,
    /// Whether a full member was stolen, so that the thief could run commands as root on all
    /// members.
    pub had_root: bool,
}

/// Returns the record of every member that was ever admitted, by id.
///
/// A thief can damage or remove a record to hide a key. Such a member gets a placeholder record,
/// and counts as a full member.
fn admitted_members(
    document: &ClusterRecords,
    authorship: &Authorship,
) -> BTreeMap<NodeId, MemberRecord> {
    let recorded = fields::members().keys(document).into_iter();
    let nodes: BTreeSet<NodeId> =
        recorded.chain(authorship.changes.iter().map(|change| change.author)).collect();
    let read = |node: NodeId| {
        let record = &document.raw()[MEMBERS_SECTION][node.to_string()];
        let name = Name::from_hostname(record["name"].as_str().unwrap_or(&node.short()));
        let placeholder = json!({"name": name, "added_at": wall_clock()});
        let record =
            serde_json::from_value(record.clone()).or_else(|_| serde_json::from_value(placeholder));
        Some((node, record.ok()?))
    };
    nodes.into_iter().filter_map(read).collect()
}

/// Finds a member by its name or a unique prefix of its id, including members that are already
/// evicted.
///
/// Among members of the same name, a current member wins, and otherwise the latest.
fn find_member(
    all: &BTreeMap<NodeId, MemberRecord>,
    name_or_id: &str,
) -> Result<(NodeId, MemberRecord), CommandError> {
    let named = all.iter().filter(|(_, member)| member.name.as_str() == name_or_id);
    let by_id: Vec<_> =
        all.iter().filter(|(node, _)| node.to_string().starts_with(name_or_id)).collect();
    let found = named.clone().max_by_key(|(_, member)| (!member.evicted, member.added_at));
    if let Some((new, _)) = found.filter(|(_, member)| !member.evicted)
        && let Some((old, _)) = named.clone().find(|(_, member)| member.stolen)
    {
        let error = CommandError::user(format!(
            "{name_or_id} is the name of both a stolen member and a newer member"
        ));
        return Err(error.with_hint(format!(
            "use {} for the stolen member, or {} for the newer member",
            old.short(),
            new.short()
        )));
    }

    if let Some((node, member)) = found {
        return Ok((*node, member.clone()));
    }
    if let [(node, member)] = by_id[..] {
        return Ok((*node, member.clone()));
    }

    let known = all.values().map(|member| member.name.as_str());
    Err(CommandError::unknown_name(
        "member",
        name_or_id,
        known,
        "run `raptor members` to list the members",
    ))
}

/// Reads the document, and which member wrote each part of it.
async fn read_state(
    Connection { client, .. }: &Connection,
) -> Result<(ClusterRecords, Authorship), CommandError> {
    Ok((client.document().await?, client.call(&GetAuthorship).await?))
}

/// Returns whether a stolen member's `change` could have planted a key or a secret's value.
///
/// This is `false` only for a change to a secret that sets no value. Such a change outlasts a
/// rotation, and must not make a repeated command treat the operator's new value as stolen.
fn may_plant_key(change: &AuthoredChange) -> bool {
    match change.path.as_slice() {
        [section, name, fields @ ..]
            if section == SECRETS_SECTION && !INTERNAL_SECRETS.contains(&name.as_str()) =>
        {
            !change.is_removal && fields.first().is_none_or(|field| field == "values")
        }
        _ => true,
    }
}

impl<'g> Lockout<'g> {
    /// Finds the stolen member and reads the cluster's state through another member. `since` is how
    /// long ago the theft happened.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown, if no other member is reachable, or if `acknowledges` is set
    /// before the member has been evicted as stolen.
    pub async fn prepare(
        session: &'g Session,
        name_or_id: &str,
        since: Option<Duration>,
        acknowledges: bool,
    ) -> Result<Self, CommandError> {
        let mut connection = agent::open(session).await?;
        let (mut document, mut authorship) = read_state(&connection).await?;
        let (node, member) = find_member(&admitted_members(&document, &authorship), name_or_id)?;
        if node == connection.status.node {
            connection =
                agent::switch_to_other_member(session, &connection).await.ok_or_else(|| {
                    CommandError::user(format!(
                        "only {} is reachable, and it is the stolen member",
                        member.name
                    ))
                    .with_hint("run this on another full member, or name one with --connect")
                })?;
            (document, authorship) = read_state(&connection).await?;
        }

        let all = admitted_members(&document, &authorship);
        let is_marked = |node: &NodeId| all.get(node).is_some_and(|member| member.stolen);
        if acknowledges && !is_marked(&node) {
            return Err(CommandError::user(format!(
                "{} is not evicted as stolen yet",
                member.name
            ))
            .with_hint("run this command without --acknowledge first, and check what it lists"));
        }
        // A repeated command also covers the members that the first one evicted.
        let mut stolen = authorship.descendants(node);
        stolen.retain(|other| *other == node || is_marked(other));

        let since = since.map(|elapsed| {
            let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            Timestamp::from_millis(wall_clock().as_millis().saturating_sub(elapsed_ms))
        });
        Ok(Self {
            session,
            connection,
            document,
            authorship,
            node,
            member,
            stolen,
            since,
            acknowledges,
        })
    }

    /// Describes the service data that is stored on the stolen member.
    pub fn describe_stolen_data(&self) -> Vec<String> {
        let mut data =
            describe_data_by_member(&self.document.all_apps(), &self.document.machines());
        data.remove(&self.node).into_iter().collect()
    }

    /// Returns the connection that the lockout uses, which never leads to the reported member.
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    fn review(&self) -> Review<'_> {
        let Self { document, authorship, stolen, since, .. } = self;
        let me = self.connection.status.node;
        let reviewed = stolen
            .iter()
            .flat_map(|node| reviewed_write_ids(document, authorship, *node, me))
            .collect();
        Review { document, authorship, stolen, since: since.unwrap_or_default(), reviewed }
    }

    /// Returns the writes of the stolen members, each with what to do about it. The connected
    /// member is never proposed for eviction.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = self.review().findings();
        for finding in &mut findings {
            let Connection { status, .. } = &self.connection;
            if finding.remedy == Remedy::Evict(status.node) {
                finding.summary = format!(
                    "check the member {}, which a stolen member admitted and this command uses",
                    status.name
                );
                finding.remedy = Remedy::Check;
            } else if self.acknowledges && finding.remedy != Remedy::Check {
                finding.summary = format!("do not {}", finding.summary);
                finding.remedy = Remedy::Check;
            }
        }

        // A write to a setting that this host does not trust could let the thief back in.
        let untrusted =
            trust::untrusted_settings(self.session, self.document.config()).unwrap_or_default();
        for finding in &mut findings {
            let Ok(record) = finding.path.parse::<FieldPath>() else { continue };
            let mut paths = untrusted
                .iter()
                .map(|setting| setting.path.prefixed_with(&FieldPath::root().join(CONFIG_SECTION)));
            finding.is_way_in |=
                paths.any(|path| path.relative_to(&record).or(record.relative_to(&path)).is_some());
        }
        findings
    }

    /// Returns whether the stolen member's writes probably include its rightful owner's work.
    ///
    /// That is the case if it founded the cluster or admitted the connected member, and the
    /// operator has not said when it was stolen. Evicting every member that it admitted could then
    /// destroy the cluster.
    pub(crate) fn has_legitimate_writes(&self) -> bool {
        let status = &self.connection.status;
        let admitter = fields::member(status.node).added_by().get(&self.document);
        self.since.is_none() && (status.genesis.founder == self.node || admitter == Some(self.node))
    }

    /// Evicts the stolen member, removes the writes that the operator agrees to remove, and
    /// replaces the keys that the thief knows.
    ///
    /// # Errors
    ///
    /// Fails if a write to the document fails, or if the operator presses Ctrl-C.
    pub async fn perform(mut self) -> Result<LockedOut, CommandError> {
        let mut report =
            LockedOut { evicted: self.member.name.to_string(), ..LockedOut::default() };
        let mut is_new_theft = self.evict(self.node).await?;

        let mut asked = BTreeSet::new();
        // Members come first, because evicting a member adds its own writes to the findings.
        while let Some(finding) = self.next_removal(&asked) {
            asked.insert(finding.path.clone());
            let may_be_own = self.session.yes && self.has_legitimate_writes() && !finding.is_way_in;
            if may_be_own || !ask_yes_no(self.session, &finding.describe()).await? {
                continue;
            }

            if let Remedy::Evict(node) = finding.remedy {
                is_new_theft |= self.evict(node).await?;
            } else {
                let note = format!("remove {}", finding.path);
                let path = finding
                    .path
                    .parse::<FieldPath>()
                    .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
                self.write(&note, vec![FieldChange::Unset { path }]).await?;
                (self.document, self.authorship) = read_state(&self.connection).await?;
            }
            report.removed.push(finding.summary);
        }

        let mut unreviewed = BTreeSet::new();
        for finding in self.findings() {
            if self.acknowledges {
                report.acknowledged.push(finding.path);
            } else {
                unreviewed.extend(finding.writes);
                report.unacknowledged.push(finding.summary);
            }
        }

        let members = admitted_members(&self.document, &self.authorship);
        report.had_root = self.stolen.iter().any(|node| {
            members.get(node).is_some_and(|member| member.role.may(Purpose::CommandMembers))
        });
        report.members = members
            .into_values()
            .filter(|member| !member.evicted)
            .map(|member| member.name)
            .collect();
        self.revoke_access(is_new_theft, &mut report).await?;

        let mut marks = Vec::new();
        for node in &self.stolen {
            let own = self.authorship.changes.iter().filter(|change| change.author == *node);
            let ids: BTreeSet<_> = own
                .map(|change| &change.id)
                .filter(|id| !unreviewed.contains(*id))
                .cloned()
                .collect();
            marks.push(fields::member(*node).reviewed().set(&ids));
        }
        self.write(&format!("review what {} wrote", self.member.name), marks).await?;
        Ok(report)
    }

    /// Returns the next finding to offer for eviction or removal, skipping the paths in `asked`.
    /// Members to evict are returned before entries to remove.
    fn next_removal(&self, asked: &BTreeSet<String>) -> Option<Finding> {
        self.findings()
            .into_iter()
            .filter(|finding| finding.remedy != Remedy::Check && !asked.contains(&finding.path))
            .min_by_key(|finding| finding.remedy == Remedy::Remove)
    }

    /// Evicts `node` as stolen. Returns `true` if it is a full member that was not marked as stolen
    /// before.
    async fn evict(&mut self, node: NodeId) -> Result<bool, CommandError> {
        self.stolen.insert(node);
        agent::mark_member_stolen(self.session, &self.connection.status.cluster, node);
        let Some(member) = admitted_members(&self.document, &self.authorship)
            .remove(&node)
            .filter(|member| !member.stolen)
        else {
            return Ok(false);
        };

        let record =
            MemberRecord { evicted: true, stolen: true, reviewed: [].into(), ..member.clone() };
        let marks = [fields::member(node).set(&record)];
        let name = member.name.as_str();
        let client = &self.connection.client;
        let request =
            WriteRequest { note: format!("evict {name} as stolen"), changes: marks.into() };
        let event = AuditEvent::new(EventKind::Machine, name, &format!("evicted {name} as stolen"));
        journal::write_document_audited(self.session, client, &request, Some(event)).await?;

        // The stolen member may have written more while the operator was reading.
        (self.document, self.authorship) = read_state(&self.connection).await?;
        Ok(member.role.may(Purpose::HoldClusterKeys))
    }

    /// Writes `changes` to the document, if there are any, and reads the document again.
    async fn write(&mut self, note: &str, changes: Vec<FieldChange>) -> Result<(), CommandError> {
        if !changes.is_empty() {
            let request = WriteRequest { note: note.to_owned(), changes };
            journal::write_document_audited(self.session, &self.connection.client, &request, None)
                .await?;
            self.document = self.connection.client.document().await?;
        }
        Ok(())
    }

    /// Returns the cluster's secrets, with those that a stolen member knows marked as stolen.
    fn secrets(&self) -> SecretRecords {
        let stolen = admitted_members(&self.document, &self.authorship)
            .into_iter()
            .filter(|(_, member)| member.stolen);
        let mut records = self.document.secrets();
        mark_stolen(&mut records, &stolen.map(|(node, member)| (node, member.name)).collect());
        records
    }

    /// Revokes or replaces the tickets, keys and secrets that the thief knows or has written. If
    /// `is_new_theft` is true, all of them count as compromised.
    async fn revoke_access(
        &mut self,
        is_new_theft: bool,
        report: &mut LockedOut,
    ) -> Result<(), CommandError> {
        let written: Vec<Vec<String>> = self
            .review()
            .unreviewed_writes()
            .filter(|change| may_plant_key(change))
            .map(|change| change.path.clone())
            .collect();
        let is_new_theft =
            is_new_theft || (report.had_root && is_stolen(&self.secrets(), BACKUP_MAC_KEY_SECRET));
        let is_compromised = |keys: &[&str]| {
            is_new_theft
                || written.iter().any(|path| path.iter().zip(keys).all(|(key, other)| key == other))
        };

        let tickets = fields::tickets().keys(&self.document);
        let keys = self.document.raw()[SSH_KEYS_SECTION].as_object().cloned().unwrap_or_default();
        let tickets = tickets.iter().filter(|id| is_compromised(&[TICKETS_SECTION, id]));
        let mut changes: Vec<_> = tickets.map(|id| fields::ticket(id).unset()).collect();
        if !changes.is_empty() {
            report.replaced.push("all tickets".to_owned());
        }

        let home = Home::new(&self.session.home);
        let own_key = std::fs::read_to_string(spawned_key_file(&home).with_extension("pub"))
            .unwrap_or_default();
        for (owner, line) in &keys {
            let Some(line) = line.as_str().filter(|line| *line != own_key.trim()) else { continue };
            let is_thiefs = self.stolen.iter().any(|node| node.to_string() == *owner);
            let may_be_stolen = if owner.starts_with(USER_OWNER_PREFIX) {
                is_compromised(&[SSH_KEYS_SECTION, owner])
            } else {
                written.contains(&vec![SSH_KEYS_SECTION.to_owned(), owner.clone()])
            };
            let question =
                format!("revoke the SSH key of a computer that may be the stolen one: {line}");
            if is_thiefs || (may_be_stolen && ask_yes_no(self.session, &question).await?) {
                changes.extend(revocation_changes(owner, line));
                report.replaced.push(format!("the SSH key {owner}"));
            }
        }
        self.write("revoke tickets and SSH keys", changes).await?;

        let exposures = self.exposures(|name| {
            name != BACKUP_MAC_KEY_SECRET && is_compromised(&[SECRETS_SECTION, name])
        });
        self.write("note which secrets the thief knows", exposures).await?;
        let secrets = self.secrets();

        if is_compromised(&[RECOVERY_KEYS_SECTION])
            || is_compromised(&[SECRETS_SECTION, BACKUP_MAC_KEY_SECRET])
        {
            // The members wait for the new recovery key, so that they encrypt no new secret for the
            // old key.
            secrets::replace_recovery_key(self.session, &self.connection, &self.document).await?;
            report.recovery_key = Some(home.recovery_key_file(self.connection.status.cluster_id));
            report.replaced.push("the recovery key".to_owned());
            self.document = self.connection.client.document().await?;
        }
        let stolen = secrets.iter().filter(|(name, record)| {
            record.is_managed(name.as_str()) && record.stolen_by.is_some()
        });
        report.replaced.extend(stolen.map(|(name, _)| name.to_string()));

        if fields::secret(CLUSTER_SSH_KEY_SECRET).exists(&self.document)
            && (is_compromised(&[SECRETS_SECTION, CLUSTER_SSH_KEY_SECRET])
                || report.replaced.iter().any(|replaced| replaced == CLUSTER_SSH_KEY_SECRET))
        {
            // Remove the secret first, because a value with a future date would stay the current
            // value.
            let removal = fields::secret(CLUSTER_SSH_KEY_SECRET).unset();
            if let Some(secrets) = self.document.raw_mut()[SECRETS_SECTION].as_object_mut() {
                secrets.remove(CLUSTER_SSH_KEY_SECRET);
            }
            let key = cluster_key::new_key_change(&self.document, wall_clock());
            let key =
                key.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
            self.write("replace the cluster's SSH key", vec![removal, key]).await?;
        }

        let mut pool = Pool::read(self.session, &self.connection.client).await?;
        report.quarantined = pool.quarantine_hosts_of(&self.stolen).await?;
        if is_compromised(&[SECRETS_SECTION, POOL_SSH_KEY_SECRET])
            || is_stolen(&secrets, POOL_SSH_KEY_SECRET)
        {
            report.quarantined.extend(self.replace_pool_key(pool, &written).await?);
        }
        Ok(())
    }

    /// Replaces the SSH key of the spare hosts, and returns the hosts that stay quarantined.
    /// `written` are the paths that stolen members have changed.
    async fn replace_pool_key(
        &self,
        mut pool: Pool<'_>,
        written: &[Vec<String>],
    ) -> Result<BTreeSet<String>, CommandError> {
        if pool.hosts.is_empty() && !fields::secret(POOL_SSH_KEY_SECRET).exists(&self.document) {
            return Ok(BTreeSet::new());
        }

        // A host that the thief has listed would become a full member. But the owner may have added
        // hosts through the stolen member too, and then this host trusts the list.
        let untrusted = trust::untrusted_settings(self.session, self.document.config())?;
        let is_known = untrusted
            .iter()
            .all(|setting| setting.path.keys() != ["compute_types", POOL_COMPUTE_TYPE]);
        let is_suspect = |host: &str| {
            let entry = [CONFIG_SECTION, "compute_types", POOL_COMPUTE_TYPE, "hosts", host];
            !is_known
                && written
                    .iter()
                    .any(|path| path.iter().zip(entry).all(|(key, other)| key == other))
        };
        let may_hide_host = self.has_forged_origin();
        pool.replace_stolen_key(|host| may_hide_host || is_suspect(host)).await
    }

    /// Returns whether the thief has written a stolen member's `request_id`, which ties that member
    /// to its spare host. Any spare host may then be the stolen machine.
    ///
    /// The cluster's founder is exempt: it writes its own record, but never comes from the pool.
    fn has_forged_origin(&self) -> bool {
        let founder = self.connection.status.genesis.founder;
        self.stolen.iter().filter(|node| **node != founder).any(|node| {
            let field = [MEMBERS_SECTION, &node.to_string(), "request_id"];
            self.authorship.changes.iter().any(|change| {
                self.stolen.contains(&change.author)
                    && change.path.iter().zip(field).all(|(key, other)| key == other)
            })
        })
    }

    /// Returns the changes that mark the secrets selected by `is_known` as known to the thief. The
    /// members replace their own keys when they see these marks.
    ///
    /// A full member also knows the secrets of which it is not a recipient, because it had root on
    /// their recipients.
    fn exposures(&self, is_known: impl Fn(&str) -> bool) -> Vec<FieldChange> {
        let now = wall_clock();
        let mut changes = Vec::new();
        for (name, record) in &self.document.secrets() {
            let name = name.as_str();
            if !is_known(name) {
                continue;
            }
            let Some((id, value)) = record.current() else { continue };

            if record.is_managed(name) && value.set_at > now.after(MAX_CLOCK_SKEW) {
                changes.push(fields::secret(name).unset());
            } else {
                let exposure = SecretExposure {
                    name: self.member.name.clone(),
                    value: id.to_owned(),
                    reason: STOLEN_REASON.to_owned(),
                    at: now,
                };
                let field = fields::secret(name).values().entry(id).exposed().entry(&self.node);
                changes.push(field.set(&exposure));
            }
        }
        changes
    }
}

/// How far in the future the value of a secret that raptor manages may be dated. A value with a
/// later date counts as the thief's and is removed, because no new value would take effect before
/// that date.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

impl Finding {
    /// Describes the finding in one line, with the note and the age of its last write.
    pub fn describe(&self) -> String {
        format!(
            "{} ({:?}, {} ago)",
            self.summary,
            self.note,
            format_duration(wall_clock().since(self.at))
        )
    }
}
