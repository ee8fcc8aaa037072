//! What stolen members have written, as things that a person can undo one by one. Pure.

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::DocumentChange;
use raptor_api::deploy::records;
use raptor_model::secret::{APP_NOTE, MANAGED_NOTE, OWN_KEYS};
use raptor_model::shell::hint_argument;
use raptor_model::snapshot::Generation;
use raptor_model::{FieldChange, FieldPath, NodeId, Timestamp};
use raptor_planner::services::volumes::data_name;
use raptor_store::document::{
    APPS, AuthoredChange, Authorship, CONFIG, MACHINES, MEMBERS, RECOVERY, SECRETS, SSH_KEYS,
    THROWAWAY, TICKETS, UPGRADES,
};
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

use crate::cli::operations::secrets;
use crate::cli::operations::volumes::leave_app_data;

/// The fields of a machine's record that make the members destroy it.
const ENDINGS: [&str; 4] = ["expires_at", "removal", "evicted_for", "stopped_at"];

const GENERATIONS: &str = "generations";

#[derive(Debug, Clone, Serialize)]
pub struct Finding {
    /// The record in the document.
    pub path: String,
    /// What would be done, for people.
    pub undo: String,
    /// Of its last write, by the thief's clock.
    pub at: Timestamp,
    pub note: String,
    #[serde(skip)]
    pub action: Undo,
    /// Whether it could let a thief back in or destroy a machine, and is quick to do again.
    #[serde(skip)]
    pub is_way_in: bool,
    #[serde(skip)]
    pub writes: BTreeSet<String>,
}

#[derive(Debug, Clone)]
pub enum Undo {
    Nothing,
    Evict(NodeId),
    Write(Vec<DocumentChange>),
}

pub struct Review<'r> {
    pub document: &'r Value,
    pub authorship: &'r Authorship,
    pub stolen: &'r BTreeSet<NodeId>,
    /// Earlier writes are the owner's.
    pub since: Timestamp,
    /// From [`reviewed`].
    pub reviewed: BTreeSet<String>,
}

/// The writes of `stolen` that a person has reviewed before. The thief, and whom the thief has admitted, can
/// write such a list too; only that of `me`, the member that the person has chosen, counts in any case.
pub fn reviewed(
    document: &Value,
    authorship: &Authorship,
    stolen: NodeId,
    me: NodeId,
) -> BTreeSet<String> {
    let (id, suspects) = (stolen.to_string(), authorship.descendants(stolen));
    let path = [MEMBERS, &id, "reviewed"];
    let written = authorship.changes.iter().find(|change| change.path == path);
    let counts = written.is_some_and(|it| it.author == me || !suspects.contains(&it.author));
    let ids = serde_json::from_value(document[MEMBERS][path[1]]["reviewed"].clone());
    ids.ok().filter(|_| counts).unwrap_or_default()
}

impl Review<'_> {
    fn is_suspect(&self, author: NodeId, id: &str, time: Timestamp) -> bool {
        self.stolen.contains(&author) && time >= self.since && !self.reviewed.contains(id)
    }

    pub fn changes(&self) -> impl Iterator<Item = &AuthoredChange> {
        self.authorship.changes.iter().filter(|it| self.is_suspect(it.author, &it.id, it.time))
    }

    /// Without what is taken back in any case: tickets and keys.
    pub fn findings(&self) -> Vec<Finding> {
        let mut by_record: BTreeMap<Vec<String>, Vec<&AuthoredChange>> = BTreeMap::new();
        for change in self.changes() {
            if let Some(record) = self.record_of(&change.path) {
                by_record.entry(record).or_default().push(change);
            }
        }
        by_record.iter().filter_map(|(record, changes)| self.finding(record, changes)).collect()
    }

    fn record_of(&self, path: &[String]) -> Option<Vec<String>> {
        let depth = match path.first()?.as_str() {
            TICKETS | SSH_KEYS | RECOVERY => return None,
            SECRETS if path.len() > 1 => {
                let note = FieldPath::root().join(SECRETS).join(&path[1]).join("note");
                let removed =
                    || self.before(&note).filter(|_| note.parent().find(self.document).is_none());
                let note = note.find(self.document).cloned().or_else(removed).unwrap_or_default();
                let note = note.as_str().unwrap_or_default();
                if OWN_KEYS.contains(&path[1].as_str()) || note.ends_with(MANAGED_NOTE) {
                    return None;
                }
                match note.strip_prefix(APP_NOTE) {
                    Some(app) => return Some(vec![APPS.to_owned(), app.to_owned()]),
                    None => 2,
                }
            }
            APPS if self.is_recovery(path) => {
                return Some([APPS, &path[1], GENERATIONS, &path[3]].map(str::to_owned).into());
            }
            CONFIG | MACHINES => 3,
            THROWAWAY => 1,
            _ => 2,
        };
        Some(path.iter().take(depth).cloned().collect())
    }

    /// Whether the change at `path` gives a volume to another member as a recovery does. Its app has written
    /// there since, so an undo would start it on stale data. A recovery skips one epoch at most. With a
    /// higher one, no later one might beat it.
    fn is_recovery(&self, path: &[String]) -> bool {
        let [_, app, section, key, rest @ ..] = path else { return false };
        let record = &self.document[APPS][app];
        let Some(all) = record[GENERATIONS][key].as_object() else { return false };
        let is_added = |id: &String| {
            let path = FieldPath::root().join(APPS).join(app).join(GENERATIONS).join(key).join(id);
            let generation = all.get(id).and_then(|it| Generation::deserialize(it).ok());
            generation.is_some_and(|it| it.epoch <= 2 * all.len() as u64)
                && self.before(&path).is_none()
        };
        match rest.first() {
            Some(id) => section == GENERATIONS && is_added(id),
            None => {
                section == "volumes" && record[section][key].is_string() && all.keys().any(is_added)
            }
        }
    }

    fn finding(&self, record: &[String], changes: &[&AuthoredChange]) -> Option<Finding> {
        let path = FieldPath::from_keys(record.iter().cloned()).ok()?;
        let (undo, action, is_way_in) = match record {
            [section, node] if section == MEMBERS => self.admission(node.parse().ok()?, changes)?,
            [section, app] if section == APPS => self.app(app, changes)?,
            [section, app, _, key] if section == APPS => {
                let name = data_name(app, key);
                let text = format!(
                    "check the volume {name} yourself: it has given it to another member, and an undo would \
                     lose the writes since (`raptor volume history {}`)",
                    hint_argument(&name)
                );
                (text, Undo::Nothing, false)
            }
            // It may be the only copy. The thief knows every earlier value, too.
            [section, name] if section == SECRETS && path.find(self.document).is_some() => (
                format!("check the secret {name} yourself: it has set its value"),
                Undo::Nothing,
                false,
            ),
            _ => {
                let undo = self.undo(changes);
                let machine = path.parent().join("name");
                let machine = machine.find(self.document).filter(|_| record[0] == MACHINES);
                let of = machine.map(|name| format!(" of {name}")).unwrap_or_default();
                let shown = |document| path.find(document).map_or("nothing".to_owned(), brief);
                let after = self.after(&undo);
                if path.find(&after) == path.find(self.document) {
                    return None;
                }
                let ends_machine = record[0] == MACHINES
                    && record.last().is_some_and(|it| ENDINGS.contains(&it.as_str()));
                if record[0] == MACHINES
                    && !ends_machine
                    && !self.may_undo_in_machine(&path, &after)
                {
                    return None;
                }
                let text = if record[0] == SECRETS {
                    format!("bring {path} back, which it has removed")
                } else if changes.iter().all(|change| self.authorship.has_before(change)) {
                    format!(
                        "change {path}{of} from {} back to {}",
                        shown(self.document),
                        shown(&after)
                    )
                } else {
                    let (now, then) = (shown(self.document), shown(&after));
                    format!(
                        "change {path}{of} from {now} to {then}; the history lacks what it was before"
                    )
                };
                (text, write(undo), ends_machine || record[0] == UPGRADES)
            }
        };
        let last = changes.last()?;
        let writes = changes.iter().map(|change| change.id.clone()).collect();
        Some(Finding {
            path: path.to_string(),
            undo,
            at: last.time,
            note: last.note.clone(),
            action,
            is_way_in,
            writes,
        })
    }

    /// Without its record nobody could destroy a machine, so the fields that made one stay.
    fn may_undo_in_machine(&self, field: &FieldPath, after: &Value) -> bool {
        let created = field.parent().join("created_at");
        let is_needed = field.keys().last().is_some_and(|key| key == "access");
        field.find(after).is_some()
            || !(is_needed || self.changes().any(|it| it.path == created.keys()))
    }

    fn admission(&self, node: NodeId, changes: &[&AuthoredChange]) -> Option<(String, Undo, bool)> {
        let member = &self.document[MEMBERS][node.to_string()];
        let is_admission =
            changes.iter().any(|it| it.path.last().is_some_and(|key| key == "added_at"));
        // One that has left since may have admitted others.
        let has_written = self.authorship.changes.iter().any(|change| change.author == node);
        let counts = member["evicted"] != true || (is_admission && has_written);
        if !counts || self.stolen.contains(&node) {
            return None;
        }
        let name = format!("{} ({})", member["name"].as_str().unwrap_or("a member"), node.short());
        let verb = if member["evicted"] == true { "treat the former member" } else { "evict" };
        let mut machines =
            self.document[MACHINES].as_object().into_iter().flat_map(|all| all.values());
        let has_ticket = !machines.any(|machine| machine["node"] == node.to_string());
        Some((
            format!("{verb} {name}, which it admitted, as stolen"),
            Undo::Evict(node),
            has_ticket,
        ))
    }

    fn app(&self, app: &str, changes: &[&AuthoredChange]) -> Option<(String, Undo, bool)> {
        let (of_secrets, of_app): (Vec<_>, Vec<_>) =
            changes.iter().copied().partition(|it| it.path[0] == SECRETS);
        let mut undo = self.undo(&of_app);
        let (now, back) =
            (records(self.document).remove(app), records(&self.after(&undo)).remove(app));
        if now.is_none() {
            // Only a deploy takes up the data that a removed app has left.
            let may_be_own =
                back.is_some() || !of_app.iter().all(|it| self.authorship.has_before(it));
            let text = format!("deploy the app {app} again: the stolen member has removed it");
            return may_be_own.then_some((text, Undo::Nothing, false));
        }
        let is_planted = |name: &&str| of_secrets.iter().any(|change| change.path[1] == *name);
        let stored = secrets::records(self.document);
        let is_lost = |name: &&str| stored.keys().all(|known| known.as_str() != *name);
        let revision = back.as_ref().map(|record| record.desired.revision()).filter(|revision| {
            let spec = back.as_ref().and_then(|record| record.spec(revision));
            spec.is_some_and(|spec| {
                !spec.secrets().iter().any(|name| is_planted(name) || is_lost(name))
            })
        });
        let path = FieldPath::root().join(APPS).join(app);
        if let Some(revision) = revision {
            // The members would go back to the thief's revision if this one failed, and on a rollback.
            for key in ["last_good", "previous_good"].map(|key| path.join(key)) {
                let known = key.find(self.document).and_then(Value::as_str);
                if known.is_some_and(|it| {
                    back.as_ref().is_some_and(|app| !app.revisions.contains_key(it))
                }) {
                    undo.push(FieldChange::Set { path: key, value: revision.as_str().into() });
                }
            }
            return Some((
                format!("take the app {app} back to revision {revision}"),
                write(undo),
                false,
            ));
        }
        let mut removal = leave_app_data(self.document, app);
        let own = secrets::only_of_app(self.document, app).into_iter();
        removal.extend(own.map(|path| DocumentChange::Unset { path: path.to_string() }));
        removal.push(DocumentChange::Unset { path: path.to_string() });
        Some((
            format!(
                "remove the app {app}, of which no untouched revision is known; its volumes stay"
            ),
            Undo::Write(removal),
            false,
        ))
    }

    fn before(&self, path: &FieldPath) -> Option<Value> {
        self.authorship.before(path, |entry| self.is_suspect(entry.author, &entry.id, entry.time))
    }

    fn undo(&self, changes: &[&AuthoredChange]) -> Vec<FieldChange> {
        let paths =
            changes.iter().filter_map(|it| FieldPath::from_keys(it.path.iter().cloned()).ok());
        let undo = paths.map(|path| match self.before(&path) {
            Some(value) => FieldChange::Set { path, value },
            None => FieldChange::Unset { path },
        });
        // Below an old removal, others may have written since.
        let is_leaf = |path: &FieldPath| {
            path.find(self.document)
                .is_none_or(|now| now.as_object().is_none_or(serde_json::Map::is_empty))
        };
        undo.filter(|change| is_leaf(change.path())).collect()
    }

    fn after(&self, changes: &[FieldChange]) -> Value {
        let mut document = self.document.clone();
        for change in changes {
            // The member refuses the same change, and says why.
            let _ = change.apply(&mut document);
        }
        document
    }
}

fn write(changes: Vec<FieldChange>) -> Undo {
    let change = |change: FieldChange| {
        let path = change.path().to_string();
        match change.json() {
            Some(json) => DocumentChange::Set { path, value: json.to_value() },
            None => DocumentChange::Unset { path },
        }
    };
    Undo::Write(changes.into_iter().map(change).collect())
}

fn brief(value: &Value) -> String {
    const SHOWN_MAX: usize = 200;
    match value.to_string() {
        text if text.chars().count() <= SHOWN_MAX => text,
        text => format!("{}...", text.chars().take(SHOWN_MAX).collect::<String>()),
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_store::document::{HistoryEntry, RecordedChange, RecordedValue};
    use serde_json::json;

    use super::*;

    /// The findings after the stolen member has given `shop_db` to itself in this epoch.
    fn findings(epoch: u64) -> Vec<Finding> {
        let [old, thief] = [1, 2].map(|number| key(number).node_id());
        let generation = json!({"epoch": epoch, "owner": thief, "previous_owner": old});
        let document = json!({APPS: {"shop": {
            "desired": "a",
            "revisions": {"a": json!({"name": "shop"}).to_string()},
            "volumes": {"shop_db": thief},
            GENERATIONS: {"shop_db": {"x": generation}},
        }}});
        let (id, time, note) = ("1".to_owned(), Timestamp::default(), String::new());
        let change = |path: String| AuthoredChange {
            path: format!("apps.shop.{path}").split('.').map(str::to_owned).collect(),
            author: thief,
            id: id.clone(),
            time,
            note: note.clone(),
        };
        let paths =
            ["epoch", "owner", "previous_owner"].map(|it| format!("generations.shop_db.x.{it}"));
        let changes = paths.into_iter().chain(["volumes.shop_db".to_owned()]).map(change).collect();
        let [before, after] = [old, thief].map(|node| RecordedValue::Json(json!(node).to_string()));
        let moved = RecordedChange { path: "apps.shop.volumes.shop_db".to_owned(), before, after };
        let history = vec![HistoryEntry { id, author: thief, time, note, changes: vec![moved] }];
        let (authorship, stolen) = (&Authorship { changes, history }, &[thief].into());
        Review { document: &document, authorship, stolen, since: time, reviewed: [].into() }
            .findings()
    }

    #[test]
    fn recovery_by_a_stolen_member_stays_unless_its_epoch_is_forged() {
        let [kept] = &findings(2)[..] else { panic!() };
        assert!(matches!(kept.action, Undo::Nothing) && kept.undo.contains("shop_db"), "{kept:?}");
        let [forged] = &findings(u64::MAX)[..] else { panic!() };
        assert!(matches!(&forged.action, Undo::Write(undo) if undo.len() == 4), "{forged:?}");
    }
}
