//! Secrets: the agents' own decisions about their recipients, and a check of who could read them.
//!
//! The encryption is simulated: an encrypted value is the list of its recipients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::rc::Rc;

use rand::RngExt;
use raptor_agent::secrets::{RewrappedKeys, rewrap_changes};
use raptor_model::{Member, Moment, Name, NodeId, Role, Status};
use raptor_planner::machines::{RecipientCandidate, Recipients, Rewrap};
use raptor_planner::secret_recipients::{assigned_member, due_rewraps};
use serde_json::{Value, json};

use crate::sim::Fault;
use crate::sim::machine::Records;
use crate::sim::step_runner::Work;
use crate::sim::world::{World, set};

/// The label that selects the recipients of one secret, and its values.
const ZONE: &str = "zone";
const ZONES: [&str; 2] = ["home", "away"];

/// The secrets, each with the label of its recipients.
pub const SECRETS: [(&str, &str); 2] = [("everybodys", ""), ("of-home", "zone=home")];

/// The label of a machine. It is derived from the key, so it is always correct, whatever the members know.
fn zone(node: NodeId) -> &'static str {
    ZONES[usize::from(node.as_bytes()[0] % 2)]
}

/// Whether a machine may ever read the secret `name`.
fn is_meant(name: &str, node: NodeId) -> bool {
    name != "of-home" || zone(node) == "home"
}

/// A new value of a secret with its id, encrypted for `holders`.
pub fn sealed(name: &str, id: &str, holders: &BTreeSet<NodeId>, set_at: &Value) -> Value {
    let select = SECRETS.iter().find(|(known, _)| *known == name).map(|(_, select)| *select);
    let keys: BTreeMap<String, &str> =
        holders.iter().map(|node| (node.to_string(), "sealed")).collect();
    json!({"select": select, "values": {id: {"set_at": set_at, "sealed": "", "keys": keys}}})
}

/// The `members` that may read the secret `name`.
pub fn meant(name: &str, members: impl IntoIterator<Item = NodeId>) -> BTreeSet<NodeId> {
    members.into_iter().filter(|node| is_meant(name, *node)).collect()
}

fn seen(node: NodeId, name: &Name) -> Member {
    Member {
        role: Role::Full,
        id: node,
        name: name.clone(),
        address: Ipv6Addr::LOCALHOST,
        status: Status::Alive,
        server_type: String::new(),
        build: String::new(),
        protocol: 1,
        dc: name.clone(),
        compute_type: String::new(),
        endpoints: Vec::new(),
        nat: raptor_model::NatKind::default(),
        via: None,
        rtt_ms: None,
        joined_at: raptor_model::Timestamp::from_millis(0),
        labels: [(ZONE.to_owned(), zone(node).to_owned())].into(),
        restarting_for_ms: None,
        ipv4: None,
        inside: None,
        stand_in: false,
        drained: false,
    }
}

/// The secrets that `me` has to encrypt again, as an agent decides it.
fn own_share(
    records: &Records,
    statuses: &BTreeMap<NodeId, (Status, Moment)>,
    lost: &BTreeSet<NodeId>,
    me: NodeId,
) -> Vec<Rewrap> {
    let known: BTreeMap<NodeId, Member> = records
        .members
        .iter()
        .filter(|(node, _)| **node == me || statuses.contains_key(*node))
        .map(|(node, admission)| (*node, seen(*node, &admission.name)))
        .collect();
    let candidates = records.members.iter().map(|(node, admission)| {
        let seen = known.get(node);
        (*node, RecipientCandidate { granted: None, name: &admission.name, role: Role::Full, seen })
    });
    let recipients = Recipients {
        members: candidates.collect(),
        gone: records.gone.iter().map(|(node, name)| (*node, name)).collect(),
        lost: lost.clone(),
        recovery: BTreeSet::new(),
    };
    let alive = statuses.iter().filter(|(_, (status, _))| *status == Status::Alive);
    let living: BTreeSet<NodeId> = alive.map(|(node, _)| *node).chain([me]).collect();
    let mut due = due_rewraps(&records.secrets, &recipients);
    due.retain(|rewrap| {
        let value = records.secrets[&rewrap.secret].current();
        value.and_then(|(_, value)| assigned_member(rewrap, value, &recipients, &living))
            == Some(me)
    });
    due
}

impl World {
    /// Encrypts an agent's share of the secrets again, as its event loop does after each change.
    pub fn rewrap(&mut self, who: usize) {
        let machine = &mut self.machines[who];
        let (me, run, wall, full) =
            (machine.id(), machine.run, machine.wall(self.now), machine.disk_full);
        let Some(agent) = &mut machine.agent else { return };
        let records = agent.shared_records();
        if full || records.secrets.is_empty() || !records.members.contains_key(&me) {
            return;
        }
        let statuses = agent.gossip.statuses();
        let lost = agent.unknown_holders.update(self.now, &records.secrets, |node| {
            records.members.contains_key(node) || records.gone.contains_key(node)
        });
        if agent.sealed.as_ref().is_some_and(|(seen, known, missing)| {
            Rc::ptr_eq(seen, &records) && *known == statuses && *missing == lost
        }) {
            return;
        }
        agent.sealed = None;
        let due = own_share(&records, &statuses, &lost, me);
        if due.is_empty() {
            agent.sealed = Some((Rc::clone(&records), statuses, lost));
            return;
        }
        for mut rewrap in due {
            self.plant(&mut rewrap, &records);
            let value = records.secrets[&rewrap.secret].current();
            let opens = value.is_some_and(|(_, value)| value.keys.contains_key(&me));
            let sealed = rewrap.add.iter().filter(|_| opens);
            let members = sealed.map(|node| (*node, "sealed".to_owned())).collect();
            let seals = RewrappedKeys { members, ..RewrappedKeys::default() };
            let changes = rewrap_changes(&rewrap, seals, wall);
            if changes.is_empty() {
                continue;
            }
            for node in &rewrap.add {
                self.check_seal(rewrap.secret.as_str(), *node, &records);
            }
            self.log(|| format!("{who} seals {} anew", rewrap.secret));
            self.write(who, run, &changes, Work::Nothing);
        }
    }

    /// Applies injected faults to a decision.
    fn plant(&mut self, rewrap: &mut Rewrap, records: &Rc<Records>) {
        match self.fault {
            Some(Fault::SealsToAnybody) if rewrap.needs_opening() => {
                let value = records.secrets[&rewrap.secret].current();
                let holders = value.map(|(_, value)| &value.keys);
                let is_new = |node: &&NodeId| holders.is_none_or(|keys| !keys.contains_key(*node));
                rewrap.add = records.members.keys().filter(is_new).copied().collect();
            }
            Some(Fault::KeepsOldSeals) => rewrap.remove.clear(),
            _ => {}
        }
    }

    /// Checks that a secret is never encrypted for a member that must not read it, or that the encrypting
    /// member knows to be evicted.
    pub fn check_seal(&mut self, secret: &str, node: NodeId, records: &Records) {
        if !is_meant(secret, node) || !records.members.contains_key(&node) {
            let why = format!("{} can read {secret}, which is not for it", node.short());
            self.violation.get_or_insert(why);
        }
    }

    /// A person sets a new value for a secret.
    pub fn person_sets_a_secret(&mut self, who: usize, run: u64) {
        let (name, _) = SECRETS[self.random.random_range(0..SECRETS.len())];
        let id = format!("v{:016x}", self.random.random::<u64>());
        let wall = self.machines[who].wall(self.now);
        let Some(agent) = &mut self.machines[who].agent else { return };
        let records = agent.shared_records();
        let holders = meant(name, records.members.keys().copied());
        if holders.is_empty() {
            return;
        }
        self.log(|| format!("a person at {who} sets the secret {name} to {id}"));
        self.first_seals.insert(id.clone(), holders.clone());
        let record = sealed(name, &id, &holders, &json!(wall));
        self.write(who, run, &[set(&["secrets", name], record)], Work::Nothing);
    }

    /// Checks that exactly the allowed members can read each secret, and that evicted members that knew it
    /// are listed.
    pub fn secrets_are_kept(&mut self) -> Result<(), String> {
        let agent = self.machines.iter_mut().find_map(|machine| machine.agent.as_mut());
        let records = agent.ok_or("nobody is left")?.shared_records();
        for (name, record) in &records.secrets {
            let Some((id, value)) = record.current() else { continue };
            let listed = record.to_rotate();
            let mut holders: BTreeSet<NodeId> = value.keys.keys().copied().collect();
            let may = meant(name.as_str(), records.members.keys().copied());
            if holders.is_disjoint(&may) {
                // Only a machine whose record is lost can read it, and that may come back.
                holders.retain(|node| records.gone.contains_key(node));
            }
            if let Some(node) = holders.difference(&may).next() {
                return Err(format!("{} can open {name}, and may not", node.short()));
            }
            if !holders.is_empty() && holders != may {
                return Err(format!("{} of {} hold {name}", holders.len(), may.len()));
            }
            if record.values.len() > 1 {
                return Err(format!("{name} has {} values", record.values.len()));
            }
            let first = self.first_seals.get(id).into_iter().flatten();
            for node in first.filter(|node| records.gone.contains_key(node)) {
                if !listed.contains_key(node) {
                    let node = node.short();
                    return Err(format!("nobody says that {node}, which went, knows {name}"));
                }
            }
        }
        Ok(())
    }
}
