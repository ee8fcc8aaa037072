//! Decides which members may read which secret, and what to write when the encrypted copies differ
//! from that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::{
    EncryptedValue, Member, Moment, Name, NodeId, Purpose, Role, SecretRecord, SecretRecords,
    Selector,
};

/// The reason that is recorded when an evicted member loses access to a secret.
pub const REASON_EVICTED: &str = "it is not a member any more";

/// The reason that is recorded when a secret's selector no longer matches a member.
pub(crate) const REASON_NOT_SELECTED: &str = "the secret does not select it any more";

/// The reason that is recorded when a machine loses access to a secret because its member record is
/// lost.
const UNKNOWN: &str = "the cluster has no record of it";

/// How long the record of a new member may take to arrive after a secret that it can read.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

/// A member that might be allowed to decrypt secrets.
#[derive(Debug, Clone)]
pub struct RecipientCandidate<'a> {
    /// The member's name in the cluster.
    pub name: &'a Name,
    /// Whether the member is a full member or a worker.
    pub role: Role,
    /// The names of the secrets that the member is granted, if it is a worker.
    pub granted: Option<&'a BTreeSet<String>>,
    /// The attributes that the member has reported about itself. `None` before its first report.
    pub seen: Option<&'a Member>,
}

impl RecipientCandidate<'_> {
    /// Returns whether the member may read the secret `name`, whose selector is `select`. Returns
    /// `None` if that depends on attributes that the member has not reported yet.
    pub fn may_read(&self, name: &Name, select: &Selector) -> Option<bool> {
        let is_granted = || self.granted.is_some_and(|granted| granted.contains(name.as_str()));
        if !self.role.may_with_grant(Purpose::ReadSecrets, is_granted) {
            return Some(false);
        }
        if select.is_empty() { Some(true) } else { self.seen.map(|member| select.matches(member)) }
    }
}

/// The current and former members and the recovery keys, which together decide who can decrypt each
/// secret.
#[derive(Debug, Clone, Default)]
pub struct Recipients<'a> {
    /// The current members.
    pub members: BTreeMap<NodeId, RecipientCandidate<'a>>,
    /// The names of the evicted members.
    pub gone: BTreeMap<NodeId, &'a Name>,
    /// The machines that can decrypt a secret, but whose member record is lost. See
    /// [`UnknownRecipients`].
    pub lost: BTreeSet<NodeId>,
    /// The public recovery keys for which every secret is encrypted.
    pub recovery: BTreeSet<String>,
}

/// Tracks the machines that can decrypt a secret although the document has no record of them.
///
/// Either the record is still on its way, or it was lost together with the only members that had
/// it.
#[derive(Debug, Clone, Default)]
pub struct UnknownRecipients {
    /// When each unknown recipient was first noticed.
    since: BTreeMap<NodeId, Moment>,
}

impl UnknownRecipients {
    /// Updates the set of unknown recipients from `secrets`. Returns those that have had no record
    /// for so long that the record counts as lost.
    pub fn update(
        &mut self,
        now: Moment,
        secrets: &SecretRecords,
        has_record: impl Fn(&NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        let values = secrets.values().filter_map(|secret| secret.current());
        let readers = values.flat_map(|(_, value)| value.keys.keys());
        let unknown = readers.filter(|node| !has_record(node));
        self.since =
            unknown.map(|node| (*node, self.since.get(node).copied().unwrap_or(now))).collect();
        let is_lost = |since: Moment| since + RECORD_TIMEOUT <= now;
        self.since.iter().filter(|(_, since)| is_lost(**since)).map(|(node, _)| *node).collect()
    }

    /// Returns when the next missing record will count as lost, or `None` if no record is awaited.
    pub fn next_timeout(&self, now: Moment) -> Option<Moment> {
        self.since.values().map(|since| *since + RECORD_TIMEOUT).filter(|due| *due > now).min()
    }
}

/// The changes that give a secret the right recipients, by encrypting its data key for them or
/// deleting their copy of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewrap {
    /// The name of the secret.
    pub secret: Name,
    /// The id of the secret's current value.
    pub value: String,
    /// The members for which the value's key must be encrypted.
    pub add: Vec<NodeId>,
    /// The recovery keys for which the value's key must be encrypted.
    pub add_recovery: Vec<String>,
    /// The members that lose access, each with its name and the reason.
    pub remove: BTreeMap<NodeId, (Name, &'static str)>,
    /// The recovery keys that lose access, because they have been replaced.
    pub remove_recovery: Vec<String>,
    /// The ids of the outdated values to delete.
    pub forget: Vec<String>,
}

impl Rewrap {
    /// Returns whether the change adds recipients, which only a member that can decrypt the value
    /// can do.
    pub fn needs_decryption(&self) -> bool {
        !self.add.is_empty() || !self.add_recovery.is_empty()
    }

    /// Returns whether the change removes recipients or old values, which any full member can do.
    pub(crate) fn has_removals(&self) -> bool {
        !self.remove.is_empty() || !self.remove_recovery.is_empty() || !self.forget.is_empty()
    }

    fn is_empty(&self) -> bool {
        !self.needs_decryption() && !self.has_removals()
    }
}

/// Returns the changes that make each secret readable by exactly those who may read it.
pub fn due_rewraps(secrets: &SecretRecords, recipients: &Recipients<'_>) -> Vec<Rewrap> {
    let rewraps = secrets.iter().filter_map(|(name, record)| rewrap_of(name, record, recipients));
    rewraps.filter(|rewrap| !rewrap.is_empty()).collect()
}

fn rewrap_of(name: &Name, record: &SecretRecord, recipients: &Recipients<'_>) -> Option<Rewrap> {
    let (current, value) = record.current()?;
    let may_hold = |candidate: &RecipientCandidate<'_>| candidate.may_read(name, &record.select);
    let takes_new_readers = !record.is_orphaned(name.as_str());
    let missing = recipients.members.iter().filter(|(node, candidate)| {
        takes_new_readers && !value.keys.contains_key(node) && may_hold(candidate) == Some(true)
    });

    // A machine without a record may come back and bring it. If it is the last reader, it keeps its
    // access.
    let is_readable = !value.recovery.is_empty()
        || value.keys.keys().any(|node| recipients.members.contains_key(node));
    let mut remove = BTreeMap::new();
    for node in value.keys.keys() {
        let removal = match recipients.members.get(node) {
            Some(candidate) if may_hold(candidate) != Some(false) => continue,
            Some(candidate) => (candidate.name.clone(), REASON_NOT_SELECTED),
            None if is_readable && recipients.lost.contains(node) => {
                (Name::from_hostname(&node.short()), UNKNOWN)
            }
            None => match recipients.gone.get(node) {
                Some(name) => ((*name).clone(), REASON_EVICTED),
                // Its record may still be on the way.
                None => continue,
            },
        };
        remove.insert(*node, removal);
    }

    let sealed = |key: &&String| value.recovery.contains_key(*key);
    let wanted = |key: &&String| recipients.recovery.contains(*key);
    // Old recovery keys stay until a new one can read the value: without them, it may be lost.
    let is_replaced = value.recovery.keys().any(|key| recipients.recovery.contains(key));
    Some(Rewrap {
        secret: name.clone(),
        value: current.to_owned(),
        add: missing.map(|(node, _)| *node).collect(),
        add_recovery: recipients.recovery.iter().filter(|key| !sealed(key)).cloned().collect(),
        remove,
        remove_recovery: value
            .recovery
            .keys()
            .filter(|key| is_replaced && !wanted(key))
            .cloned()
            .collect(),
        forget: record.values.keys().filter(|id| *id != current).cloned().collect(),
    })
}

/// Chooses the member that writes `rewrap`: the running full member with the lowest key among those
/// that are able to. Returns `None` if no running member is able to write any part of it.
///
/// Two members that see different members running may both write, which does no harm. If no running
/// member can decrypt the value, another member writes the changes that need no decryption, such as
/// removing and listing evicted members.
pub fn choose_rewrap_writer(
    rewrap: &Rewrap,
    value: &EncryptedValue,
    recipients: &Recipients<'_>,
    living: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let is_full = |node: &&NodeId| {
        recipients.members.get(node).is_some_and(|member| member.role.may(Purpose::WriteDocument))
    };
    let mut full = living.iter().filter(is_full).copied();
    let decryptor = full.clone().find(|node| value.keys.contains_key(node));
    match decryptor {
        Some(decryptor) if rewrap.needs_decryption() => Some(decryptor),
        None if !rewrap.has_removals() => None,
        _ => full.next(),
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::secret::CLUSTER_SSH_KEY_SECRET;
    use raptor_model::{SecretOwner, Timestamp};

    use super::*;

    fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn member(number: u64, zone: &str) -> Member {
        let json = serde_json::json!({
            "id": node(number), "name": format!("m-{number}"), "address": "fc00::1",
            "status": "alive", "type": "headless", "build": "1", "protocol": 1, "dc": "default",
            "compute_type": "local", "endpoints": [], "via": null, "rtt_ms": null,
            "joined_at": Timestamp::default(), "labels": { "zone": zone },
        });
        serde_json::from_value(json).unwrap()
    }

    fn record(select: &str, readers: &[u64]) -> SecretRecord {
        let value = EncryptedValue {
            public: None,
            set_at: Timestamp::from_millis(2),
            sealed: String::new(),
            keys: readers.iter().map(|number| (node(*number), String::new())).collect(),
            recovery: [("age1old".to_owned(), String::new())].into(),
            exposed: BTreeMap::new(),
            rest: serde_json::Map::new(),
        };
        let older = EncryptedValue { set_at: Timestamp::from_millis(1), ..value.clone() };
        SecretRecord {
            select: Selector::try_from(select.to_owned()).unwrap(),
            values: [("b".to_owned(), older), ("a".to_owned(), value)].into(),
            ..SecretRecord::default()
        }
    }

    #[test]
    fn secrets_are_rewrapped_for_new_members_and_without_evicted_ones() {
        let names: Vec<Name> = (0..6).map(|number| name(&format!("m-{number}"))).collect();
        let home = member(2, "home");
        let away = member(3, "away");
        let candidate = |number: usize, role, seen| RecipientCandidate {
            granted: None,
            name: &names[number],
            role,
            seen,
        };
        let recipients = Recipients {
            members: [
                (node(1), candidate(1, Role::Full, None)),
                (node(2), candidate(2, Role::Full, Some(&home))),
                (node(3), candidate(3, Role::Full, Some(&away))),
                (node(4), candidate(4, Role::Worker, Some(&home))),
            ]
            .into(),
            gone: [(node(5), &names[5])].into(),
            lost: BTreeSet::new(),
            recovery: ["age1new".to_owned()].into(),
        };
        let secrets: SecretRecords = [
            (name("all"), record("", &[1, 5]).into()),
            (name("home"), record("zone=home", &[1, 3, 4]).into()),
        ]
        .into();
        let due = due_rewraps(&secrets, &recipients);
        let all = &due[0];
        assert_eq!(all.add.iter().collect::<BTreeSet<_>>(), [&node(2), &node(3)].into());
        assert_eq!(all.remove, [(node(5), (name("m-5"), REASON_EVICTED))].into());
        assert_eq!((&all.value[..], &all.forget[..]), ("a", &["b".to_owned()][..]));
        assert_eq!(all.add_recovery, ["age1new"]);
        assert_eq!(all.remove_recovery, [""; 0], "the new key cannot read it yet");
        let home = &due[1];
        assert_eq!(home.add, [node(2)]);
        // The first member has not reported its attributes yet, so it keeps its access.
        let out = [
            (node(3), (name("m-3"), REASON_NOT_SELECTED)),
            (node(4), (name("m-4"), REASON_NOT_SELECTED)),
        ];
        assert_eq!(home.remove, out.into());

        let value = secrets[&name("all")].current().unwrap().1;
        let living = [node(1), node(2), node(5)].into();
        assert_eq!(
            choose_rewrap_writer(all, value, &recipients, &living),
            Some(node(1)),
            "the only reader"
        );
        let without = &[node(2), node(5)].into();
        assert_eq!(
            choose_rewrap_writer(all, value, &recipients, without),
            Some(node(2)),
            "the evicted member is left out"
        );
        let only_in = Rewrap { remove: BTreeMap::new(), ..all.clone() };
        let only_in = Rewrap { remove_recovery: Vec::new(), forget: Vec::new(), ..only_in };
        assert_eq!(choose_rewrap_writer(&only_in, value, &recipients, without), None);
        let only_out = Rewrap { add: Vec::new(), add_recovery: Vec::new(), ..all.clone() };
        assert_eq!(
            choose_rewrap_writer(&only_out, value, &recipients, &[node(2)].into()),
            Some(node(2))
        );
    }

    #[test]
    fn old_recovery_key_is_removed_once_the_new_one_can_read_the_secret() {
        let recovery = ["age1new".to_owned()].into();
        let recipients = Recipients { recovery, ..Recipients::default() };
        let mut unread = record("zone=nowhere", &[]);
        unread.values.remove("b");
        let due = due_rewraps(&[(name("s"), unread.clone().into())].into(), &recipients);
        assert_eq!(due[0].add_recovery, ["age1new"]);
        assert!(!due[0].has_removals(), "{due:?}");
        let value = unread.values.get_mut("a").unwrap();
        value.recovery.insert("age1new".to_owned(), String::new());
        let due = due_rewraps(&[(name("s"), unread.into())].into(), &recipients);
        assert_eq!(due[0].remove_recovery, ["age1old"]);
    }

    #[test]
    fn secrets_with_the_right_recipients_are_not_rewrapped() {
        let names = [name("m-1")];
        let recipients = Recipients {
            members: [(
                node(1),
                RecipientCandidate { name: &names[0], role: Role::Full, granted: None, seen: None },
            )]
            .into(),
            ..Recipients::default()
        };
        let mut sound = record("", &[1]);
        sound.values.remove("b");
        // An unknown reader stays, and so does a recovery key if the document names none.
        sound.values.get_mut("a").unwrap().keys.insert(node(9), String::new());
        assert_eq!(due_rewraps(&[(name("all"), sound.into())].into(), &recipients), []);
    }

    #[test]
    fn orphaned_secret_gets_no_new_readers() {
        let second = name("m-2");
        let candidate =
            RecipientCandidate { name: &second, role: Role::Full, granted: None, seen: None };
        let recipients =
            Recipients { members: [(node(2), candidate)].into(), ..Recipients::default() };
        let ownerless = SecretRecord { owner: SecretOwner::Unknown, ..record("", &[1]) };
        let new_readers =
            |secret: &str| rewrap_of(&name(secret), &ownerless, &recipients).unwrap().add;

        assert_eq!(new_readers("token"), []);
        assert_eq!(new_readers(CLUSTER_SSH_KEY_SECRET), [node(2)], "the members own this name");
    }

    #[test]
    fn machine_whose_record_is_lost_cannot_read_secrets_for_long() {
        let at = |seconds| Moment::at(Duration::from_secs(seconds));
        let names = [name("m-1")];
        let member =
            RecipientCandidate { name: &names[0], role: Role::Full, granted: None, seen: None };
        let mut recipients =
            Recipients { members: [(node(1), member)].into(), ..Recipients::default() };
        let mut shared = record("", &[1, 9]);
        shared.values.remove("b");
        shared.values.get_mut("a").unwrap().recovery.clear();
        let mut only_there = shared.clone();
        only_there.select = Selector::try_from("zone=home".to_owned()).unwrap();
        only_there.values.get_mut("a").unwrap().keys.remove(&node(1));
        let secrets =
            [(name("only-there"), only_there.into()), (name("shared"), shared.into())].into();

        let mut unknown = UnknownRecipients::default();
        let is_first = |node_id: &NodeId| *node_id == node(1);
        assert_eq!(unknown.update(at(100), &secrets, is_first), BTreeSet::new());
        assert_eq!(unknown.next_timeout(at(100)), Some(at(160)));
        assert_eq!(unknown.update(at(159), &secrets, is_first), BTreeSet::new());
        recipients.lost = unknown.update(at(160), &secrets, is_first);
        assert_eq!(recipients.lost, [node(9)].into());
        assert_eq!(unknown.next_timeout(at(160)), None);

        let due = due_rewraps(&secrets, &recipients);
        let [only] = &due[..] else { panic!("the last reader of a secret must stay: {due:?}") };
        assert_eq!(only.secret, name("shared"));
        assert_eq!(only.remove[&node(9)].1, UNKNOWN);

        // The record arrives late and is lost again later, which restarts the timeout.
        assert_eq!(unknown.update(at(170), &secrets, |_| true), BTreeSet::new());
        assert_eq!(unknown.update(at(180), &secrets, is_first), BTreeSet::new());
    }
}
