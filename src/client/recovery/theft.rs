//! `evict --stolen`: locks a thief out (decision 36). Each step goes by the document, so the command can be
//! repeated; until all is done, `status` asks for that.

pub mod review;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use raptor_api::deploy::records_with_removed;
use raptor_api::request::GetAuthorship;
use raptor_api::{WriteRequest, fields};
use raptor_machines::cluster_key;
use raptor_machines::config::Home;
use raptor_machines::executor::login_keys::{USER, revocation};
use raptor_machines::executor::machine_records::machines;
use raptor_machines::executor::spawned_key_file;
use raptor_model::pool::POOL;
use raptor_model::secret::{
    CLUSTER_KEY, OWN_KEYS, POOL_KEY, PROOF_SECRET, STOLEN_REASON, is_stolen, mark_stolen,
};
use raptor_model::{
    EventKind, FieldChange, FieldPath, Name, NodeId, SecretExposure, SecretRecords, Timestamp,
};
use raptor_planner::services::volumes::data_by_member;
use raptor_store::document::{
    AuthoredChange, Authorship, CONFIG, MEMBERS, MemberRecord, RECOVERY, SECRETS, SSH_KEYS, TICKETS,
};
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use serde_json::{Value, json};

use crate::configuration::trust;
use crate::confirm::agrees;
use crate::connect::agent::{self, Connection};
use crate::display::format_duration;
use crate::error::{CommandError, ErrorKind};
use crate::journal::{self, AuditEvent};
use crate::machines::pool::Pool;
use crate::recovery::theft::review::{Finding, Remedy, Review, reviewed};
use crate::secrets;
use crate::session::Session;

pub struct Lockout<'g> {
    session: &'g Session,
    connection: Connection,
    document: Value,
    authorship: Authorship,
    node: NodeId,
    pub member: MemberRecord,
    /// The named member, and those that it admitted and the person has evicted too.
    stolen: BTreeSet<NodeId>,
    since: Option<Timestamp>,
    /// True if the operator accepts all remaining writes.
    acknowledges: bool,
}

#[derive(Debug, Default, Serialize)]
pub struct LockedOut {
    pub evicted: String,
    /// The members that were evicted too, and the records that were removed.
    pub removed: Vec<String>,
    /// The writes that remain a problem.
    pub unacknowledged: Vec<String>,
    pub acknowledged: Vec<String>,
    pub replaced: Vec<String>,
    /// The spare hosts that are not used until they are added again.
    pub quarantined: BTreeSet<String>,
    /// The new one, if it was replaced.
    pub recovery_key: Option<PathBuf>,
    /// All that remain.
    pub members: Vec<Name>,
    /// Whether the thief could run programs on them.
    pub had_root: bool,
}

/// Also those whose record is damaged or gone: a thief can do that to hide a key, which then counts as full.
fn admissions(document: &Value, authorship: &Authorship) -> BTreeMap<NodeId, MemberRecord> {
    let recorded = fields::members().keys(document).into_iter();
    let nodes: BTreeSet<NodeId> =
        recorded.chain(authorship.changes.iter().map(|it| it.author)).collect();
    let read = |node: NodeId| {
        let record = &document[MEMBERS][node.to_string()];
        let name = Name::from_hostname(record["name"].as_str().unwrap_or(&node.short()));
        let stand_in = json!({"name": name, "added_at": wall_clock()});
        let record =
            serde_json::from_value(record.clone()).or_else(|_| serde_json::from_value(stand_in));
        Some((node, record.ok()?))
    };
    nodes.into_iter().filter_map(read).collect()
}

/// A member that is evicted already can be named, too. Else the latest of that name counts.
fn find(
    all: &BTreeMap<NodeId, MemberRecord>,
    word: &str,
) -> Result<(NodeId, MemberRecord), CommandError> {
    let named = all.iter().filter(|(_, member)| member.name.as_str() == word);
    let by_id: Vec<_> = all.iter().filter(|(node, _)| node.to_string().starts_with(word)).collect();
    let found = named.clone().max_by_key(|(_, member)| (!member.evicted, member.added_at));
    if let Some((new, _)) = found.filter(|(_, member)| !member.evicted)
        && let Some((old, _)) = named.clone().find(|(_, member)| member.stolen)
    {
        let error = CommandError::user(format!(
            "{word} is the name of a stolen member, and of a later one"
        ));
        return Err(error.with_hint(format!(
            "name the first as {}, or the later one as {}",
            old.short(),
            new.short()
        )));
    }
    let found = found.or((by_id.len() == 1).then(|| by_id[0]));
    let known = all.values().map(|member| member.name.as_str());
    let unknown =
        || CommandError::unknown("member", word, known, "`raptor members` lists all members");
    found.map(|(node, member)| (*node, member.clone())).ok_or_else(unknown)
}

async fn read(Connection { client, .. }: &Connection) -> Result<(Value, Authorship), CommandError> {
    Ok((client.document().await?, client.call(&GetAuthorship).await?))
}

/// Returns `false` for a change to a secret that sets no value. Such a change outlasts a rotation, and must not
/// make a repeated command treat the operator's new value as stolen.
fn may_plant_key(change: &AuthoredChange) -> bool {
    match change.path.as_slice() {
        [section, name, fields @ ..]
            if section == SECRETS && !OWN_KEYS.contains(&name.as_str()) =>
        {
            !change.is_removal && fields.first().is_none_or(|field| field == "values")
        }
        _ => true,
    }
}

impl<'g> Lockout<'g> {
    pub async fn prepare(
        session: &'g Session,
        word: &str,
        since: Option<Duration>,
        acknowledges: bool,
    ) -> Result<Self, CommandError> {
        let mut connection = agent::open(session).await?;
        let (mut document, mut authorship) = read(&connection).await?;
        let (node, member) = find(&admissions(&document, &authorship), word)?;
        if node == connection.status.node {
            connection = agent::prefer_another(session, &connection).await.ok_or_else(|| {
                CommandError::user(format!(
                    "only {} answers, which is the stolen member",
                    member.name
                ))
                .with_hint("run this on another full member, or name one with --connect")
            })?;
            (document, authorship) = read(&connection).await?;
        }

        let all = admissions(&document, &authorship);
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

        let ago = |time: Duration| {
            wall_clock()
                .as_millis()
                .saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
        };
        let since = since.map(|time| Timestamp::from_millis(ago(time)));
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

    /// The data of services that the member has, for people.
    pub fn data(&self) -> Vec<String> {
        let mut data =
            data_by_member(&records_with_removed(&self.document), &machines(&self.document));
        data.remove(&self.node).into_iter().collect()
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    fn review(&self) -> Review<'_> {
        let Self { document, authorship, stolen, since, .. } = self;
        let me = self.connection.status.node;
        let reviewed =
            stolen.iter().flat_map(|node| reviewed(document, authorship, *node, me)).collect();
        Review { document, authorship, stolen, since: since.unwrap_or_default(), reviewed }
    }

    /// The member that answers is not evicted.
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
        let untrusted = trust::untrusted(self.session, &self.document[CONFIG]).unwrap_or_default();
        for finding in &mut findings {
            let Ok(record) = finding.path.parse::<FieldPath>() else { continue };
            let mut settings =
                untrusted.iter().map(|it| it.path.under(&FieldPath::root().join(CONFIG)));
            finding.is_way_in |=
                settings.any(|it| it.relative_to(&record).or(record.relative_to(&it)).is_some());
        }
        findings
    }

    /// True if the stolen member has founded the cluster or admitted the member in use, and the owner has not
    /// said when it was stolen. Evicting all that it admitted could end the cluster.
    pub fn has_done_owners_work(&self) -> bool {
        let (status, stolen) = (&self.connection.status, json!(self.node));
        let admitter = &self.document[MEMBERS][status.node.to_string()]["added_by"];
        self.since.is_none() && (status.genesis.founder == self.node || *admitter == stolen)
    }

    pub async fn perform(mut self) -> Result<LockedOut, CommandError> {
        let mut done = LockedOut { evicted: self.member.name.to_string(), ..LockedOut::default() };
        let mut is_new = self.evict(self.node).await?;

        let mut asked = BTreeSet::new();
        // Members come first, because evicting a member adds its own writes to the findings.
        while let Some(finding) = self.next_removal(&asked) {
            asked.insert(finding.path.clone());
            let may_be_own = self.session.yes && self.has_done_owners_work() && !finding.is_way_in;
            if may_be_own || !agrees(self.session, &finding.describe()).await? {
                continue;
            }

            if let Remedy::Evict(node) = finding.remedy {
                is_new |= self.evict(node).await?;
            } else {
                let note = format!("remove {}", finding.path);
                let path = finding
                    .path
                    .parse::<FieldPath>()
                    .map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
                self.write(&note, vec![FieldChange::Unset { path }]).await?;
                (self.document, self.authorship) = read(&self.connection).await?;
            }
            done.removed.push(finding.summary);
        }

        let mut unreviewed = BTreeSet::new();
        for finding in self.findings() {
            if self.acknowledges {
                done.acknowledged.push(finding.path);
            } else {
                unreviewed.extend(finding.writes);
                done.unacknowledged.push(finding.summary);
            }
        }

        let members = admissions(&self.document, &self.authorship);
        done.had_root =
            self.stolen.iter().any(|node| members.get(node).is_some_and(|it| !it.role.is_worker()));
        done.members = members.into_values().filter(|it| !it.evicted).map(|it| it.name).collect();
        self.take_back(is_new, &mut done).await?;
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
        Ok(done)
    }

    fn next_removal(&self, asked: &BTreeSet<String>) -> Option<Finding> {
        self.findings()
            .into_iter()
            .filter(|finding| finding.remedy != Remedy::Check && !asked.contains(&finding.path))
            .min_by_key(|finding| finding.remedy == Remedy::Remove)
    }

    /// Returns true for a full member whose theft was not known.
    async fn evict(&mut self, node: NodeId) -> Result<bool, CommandError> {
        self.stolen.insert(node);
        agent::forget_stolen(self.session, &self.connection.status.cluster, node);
        let Some(member) =
            admissions(&self.document, &self.authorship).remove(&node).filter(|it| !it.stolen)
        else {
            return Ok(false);
        };
        let record =
            MemberRecord { evicted: true, stolen: true, reviewed: [].into(), ..member.clone() };
        let marks = [fields::member(node).set(&record)];
        let (name, client) = (member.name.as_str(), &self.connection.client);
        let request =
            WriteRequest { note: format!("evict {name} as stolen"), changes: marks.into() };
        let event = AuditEvent::new(EventKind::Machine, name, &format!("evicted {name} as stolen"));
        journal::write_document(self.session, client, &request, Some(event)).await?;
        // It may have written more while the person was reading.
        (self.document, self.authorship) = read(&self.connection).await?;
        Ok(!member.role.is_worker())
    }

    async fn write(&mut self, note: &str, changes: Vec<FieldChange>) -> Result<(), CommandError> {
        if !changes.is_empty() {
            let request = WriteRequest { note: note.to_owned(), changes };
            journal::write_document(self.session, &self.connection.client, &request, None).await?;
            self.document = self.connection.client.document().await?;
        }
        Ok(())
    }

    fn secrets(&self) -> SecretRecords {
        let stolen = admissions(&self.document, &self.authorship)
            .into_iter()
            .filter(|(_, member)| member.stolen);
        let mut records = secrets::records(&self.document);
        mark_stolen(&mut records, &stolen.map(|(node, member)| (node, member.name)).collect());
        records
    }

    /// Revokes and replaces what the thief has, or has written. After `is_new` that is everything.
    async fn take_back(&mut self, is_new: bool, done: &mut LockedOut) -> Result<(), CommandError> {
        let written: Vec<Vec<String>> = self
            .review()
            .changes()
            .filter(|change| may_plant_key(change))
            .map(|change| change.path.clone())
            .collect();
        let is_new = is_new || (done.had_root && is_stolen(&self.secrets(), PROOF_SECRET));
        let is_taken = |keys: &[&str]| {
            is_new || written.iter().any(|path| path.iter().zip(keys).all(|(a, b)| a == b))
        };
        let entries = |section| self.document[section].as_object().cloned().unwrap_or_default();
        let (tickets, keys) = (entries(TICKETS), entries(SSH_KEYS));
        let tickets = tickets.keys().filter(|id| is_taken(&[TICKETS, id]));
        let mut changes: Vec<_> = tickets.map(|id| fields::ticket(id).unset()).collect();
        done.replaced.extend((!changes.is_empty()).then(|| "all tickets".to_owned()));
        let home = Home::new(&self.session.home);
        let own = std::fs::read_to_string(spawned_key_file(&home).with_extension("pub"))
            .unwrap_or_default();
        for (owner, line) in &keys {
            let Some(line) = line.as_str().filter(|line| *line != own.trim()) else { continue };
            let is_thiefs = self.stolen.iter().any(|node| node.to_string() == *owner);
            let is_open = if owner.starts_with(USER) {
                is_taken(&[SSH_KEYS, owner])
            } else {
                written.contains(&vec![SSH_KEYS.to_owned(), owner.clone()])
            };
            let question =
                format!("revoke the SSH key of a computer that may be the stolen one: {line}");
            if is_thiefs || (is_open && agrees(self.session, &question).await?) {
                changes.extend(revocation(owner, line));
                done.replaced.push(format!("the SSH key {owner}"));
            }
        }
        self.write("revoke tickets and SSH keys", changes).await?;
        let exposures = self.exposures(|name| name != PROOF_SECRET && is_taken(&[SECRETS, name]));
        self.write("note which secrets the thief knows", exposures).await?;
        let secrets = self.secrets();
        if is_taken(&[RECOVERY]) || is_taken(&[SECRETS, PROOF_SECRET]) {
            // The members wait for this, so that no new key is encrypted for the old one.
            secrets::replace_recovery_key(self.session, &self.connection, &self.document).await?;
            done.recovery_key = Some(home.recovery_file(self.connection.status.cluster_id));
            done.replaced.push("the recovery key".to_owned());
            self.document = self.connection.client.document().await?;
        }
        let stolen = secrets.iter().filter(|(name, record)| {
            record.is_managed(name.as_str()) && record.stolen_by.is_some()
        });
        done.replaced.extend(stolen.map(|(name, _)| name.to_string()));
        if fields::secret(CLUSTER_KEY).exists(&self.document)
            && (is_taken(&[SECRETS, CLUSTER_KEY])
                || done.replaced.iter().any(|it| it == CLUSTER_KEY))
        {
            // A value that is dated ahead would stay the current one.
            let removal = fields::secret(CLUSTER_KEY).unset();
            if let Some(secrets) = self.document[SECRETS].as_object_mut() {
                secrets.remove(CLUSTER_KEY);
            }
            let key = cluster_key::generate(&self.document, wall_clock());
            let key = key.map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
            self.write("replace the cluster's SSH key", vec![removal, key]).await?;
        }

        let mut pool = Pool::read(self.session, &self.connection.client).await?;
        done.quarantined = pool.quarantine_hosts_of(&self.stolen).await?;
        if is_taken(&[SECRETS, POOL_KEY]) || is_stolen(&secrets, POOL_KEY) {
            done.quarantined.extend(self.replace_pool_key(pool, &written).await?);
        }
        Ok(())
    }

    /// Returns the spare hosts that stay quarantined. `written` are the paths that stolen members have changed.
    async fn replace_pool_key(
        &self,
        mut pool: Pool<'_>,
        written: &[Vec<String>],
    ) -> Result<BTreeSet<String>, CommandError> {
        if pool.hosts.is_empty() && !fields::secret(POOL_KEY).exists(&self.document) {
            return Ok(BTreeSet::new());
        }

        // A host that the thief has listed would become a full member. But the owner may have added hosts
        // through the stolen member too, and then this computer knows the list.
        let untrusted = trust::untrusted(self.session, &self.document[CONFIG])?;
        let is_known =
            untrusted.iter().all(|setting| setting.path.keys() != ["compute_types", POOL]);
        let is_suspect = |host: &str| {
            let entry = [CONFIG, "compute_types", POOL, "hosts", host];
            !is_known
                && written
                    .iter()
                    .any(|path| path.iter().zip(entry).all(|(key, other)| key == other))
        };
        let may_hide_host = self.has_forged_origin();
        pool.lock_out(|host| may_hide_host || is_suspect(host)).await
    }

    /// Whether the thief has written the field that ties a stolen member to its spare host. Any host may then be
    /// the stolen one. The founder writes its own record, but never comes from the pool.
    fn has_forged_origin(&self) -> bool {
        let founder = self.connection.status.genesis.founder;
        self.stolen.iter().filter(|node| **node != founder).any(|node| {
            let field = [MEMBERS, &node.to_string(), "request_id"];
            self.authorship.changes.iter().any(|change| {
                self.stolen.contains(&change.author)
                    && change.path.iter().zip(field).all(|(key, other)| key == other)
            })
        })
    }

    /// A full member had root on those who hold the secrets that it does not. The members replace their own
    /// keys when they see this.
    fn exposures(&self, is_known: impl Fn(&str) -> bool) -> Vec<FieldChange> {
        let (now, mut changes) = (wall_clock(), Vec::new());
        for (name, record) in
            secrets::records(&self.document).iter().filter(|it| is_known(it.0.as_str()))
        {
            let Some((id, value)) = record.current() else { continue };
            let (name, reason) = (name.as_str(), STOLEN_REASON.to_owned());
            changes.push(if record.is_managed(name) && value.set_at > now.after(CLOCK_SKEW_MAX) {
                fields::secret(name).unset()
            } else {
                let exposure = SecretExposure {
                    name: self.member.name.clone(),
                    value: id.to_owned(),
                    reason,
                    at: now,
                };
                fields::secret(name).values().entry(id).exposed().entry(&self.node).set(&exposure)
            });
        }
        changes
    }
}

/// A key that is dated further ahead is the thief's: no new one would count before that time.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

impl Finding {
    pub fn describe(&self) -> String {
        format!(
            "{} ({:?}, {} ago)",
            self.summary,
            self.note,
            format_duration(wall_clock().since(self.at))
        )
    }
}
