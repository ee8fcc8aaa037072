//! Sorts the writes of stolen members into those that raptor removes and those that the operator
//! must check. No earlier value is restored, because the thief can flood the history. This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::certificate::private_key_secret_name;
use raptor_model::secret::{INTERNAL_SECRETS, is_managed};
use raptor_model::sections::{
    APPS_SECTION, CERTIFICATES_SECTION, CONFIG_SECTION, MACHINES_SECTION, MEMBERS_SECTION,
    RECOVERY_KEYS_SECTION, SECRETS_SECTION, SSH_KEYS_SECTION, TICKETS_SECTION, UPGRADES_SECTION,
    VOLUME_HISTORIES_SECTION,
};
use raptor_model::volume_history::Generation;
use raptor_model::{ClusterRecords, FieldPath, NodeId, SecretOwner, Timestamp};
use raptor_store::document::{AuthoredChange, Authorship};
use serde::{Deserialize as _, Serialize};

/// The fields of a machine's record that make the members destroy it.
const DESTRUCTIVE_FIELDS: [&str; 4] = ["expires_at", "removal", "evicted_for", "stopped_at"];

/// The highest plausible epoch of a volume, since no volume changes its owner this often. With a
/// forged epoch near `u64::MAX`, no later move or recovery could win.
const MAX_EPOCH: u64 = 1 << 32;

/// The writes of stolen members to one record of the document.
#[derive(Debug, Clone, Serialize)]
pub struct Finding {
    /// The path of the record in the document.
    pub path: String,
    /// A description of what raptor will do about the record, or of what the operator should check.
    pub summary: String,
    /// The time of the last write, by the thief's clock.
    pub at: Timestamp,
    /// The note that accompanied the last write.
    pub note: String,
    /// The action that raptor proposes.
    #[serde(skip)]
    pub remedy: Remedy,
    /// Whether the record could let the thief back in or destroy a machine. If the rightful owner
    /// wrote such a record, it is quick to write again after its removal.
    #[serde(skip)]
    pub is_way_in: bool,
    /// The ids of the writes.
    #[serde(skip)]
    pub writes: BTreeSet<String>,
}

/// What to do about a record that a stolen member has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Evict this member, which a stolen member has admitted.
    Evict(NodeId),
    /// Remove the whole record.
    Remove,
    /// The record stays, and is a problem until the operator acknowledges it.
    Check,
}

/// The inputs for reviewing what stolen members have written to the document.
pub(crate) struct Review<'r> {
    pub document: &'r ClusterRecords,
    pub authorship: &'r Authorship,
    pub stolen: &'r BTreeSet<NodeId>,
    /// The time of the theft. Earlier writes count as those of the rightful owner.
    pub since: Timestamp,
    /// The ids of the writes that an operator has already reviewed, as [`reviewed_write_ids`]
    /// returns them.
    pub reviewed: BTreeSet<String>,
}

/// Returns the ids of the writes of `stolen` that an operator has already reviewed.
///
/// The thief and the members that it admitted could forge this list. So the list only counts if
/// another member wrote it, or `connected`, the member that the operator has chosen to use.
pub(crate) fn reviewed_write_ids(
    document: &ClusterRecords,
    authorship: &Authorship,
    stolen: NodeId,
    connected: NodeId,
) -> BTreeSet<String> {
    let id = stolen.to_string();
    let suspects = authorship.descendants(stolen);
    let path = [MEMBERS_SECTION, &id, "reviewed"];
    let written = authorship.changes.iter().find(|change| change.path == path);
    let is_trusted = written
        .is_some_and(|change| change.author == connected || !suspects.contains(&change.author));
    if !is_trusted {
        return BTreeSet::new();
    }

    serde_json::from_value(document.raw()[MEMBERS_SECTION][&id]["reviewed"].clone())
        .unwrap_or_default()
}

/// Returns how many leading keys of `path` name a dangerous record, or `None` if `path` is not
/// inside such a record. A record is dangerous if it makes members run a command, send data away,
/// pin a volume or destroy a machine.
fn dangerous_record_depth(path: &[&str]) -> Option<usize> {
    match path {
        [CONFIG_SECTION, "hooks" | "modules" | "artefacts", _, ..] => Some(3),
        [CONFIG_SECTION, "backup" | "notify", "targets", _, ..] => Some(4),
        [VOLUME_HISTORIES_SECTION, _, "histories", _, "generations" | "checks", _, ..] => Some(6),
        [UPGRADES_SECTION, _, ..] => Some(2),
        [MACHINES_SECTION, _, field, ..] if DESTRUCTIVE_FIELDS.contains(field) => Some(3),
        _ => None,
    }
}

/// Returns the sorted names of the secrets that `changes` touch.
fn changed_secrets<'a>(changes: &[&'a AuthoredChange]) -> Vec<&'a str> {
    let mut names = BTreeSet::new();
    for change in changes {
        if let [section, name, ..] = change.path.as_slice()
            && section == SECRETS_SECTION
        {
            names.insert(name.as_str());
        }
    }
    names.into_iter().collect()
}

impl Review<'_> {
    /// Returns the writes of the stolen members since the theft that have not been reviewed.
    pub fn unreviewed_writes(&self) -> impl Iterator<Item = &AuthoredChange> {
        self.authorship.changes.iter().filter(|change| {
            self.stolen.contains(&change.author)
                && change.time >= self.since
                && !self.reviewed.contains(&change.id)
        })
    }

    /// Returns one finding for each record that the stolen members have written. Tickets and keys
    /// are left out, because they are revoked or replaced in any case.
    pub fn findings(&self) -> Vec<Finding> {
        let mut by_record: BTreeMap<Vec<&str>, Vec<&AuthoredChange>> = BTreeMap::new();
        for change in self.unreviewed_writes() {
            if let Some(record) = self.record_of(change) {
                by_record.entry(record).or_default().push(change);
            }
        }
        by_record.iter().filter_map(|(record, changes)| self.finding(record, changes)).collect()
    }

    /// Returns the path of the record under which `change` is reported, or `None` if it needs no
    /// review.
    fn record_of<'a>(&'a self, change: &'a AuthoredChange) -> Option<Vec<&'a str>> {
        let mut path: Vec<&str> = change.path.iter().map(String::as_str).collect();
        let depth = match path[..] {
            [TICKETS_SECTION | SSH_KEYS_SECTION | RECOVERY_KEYS_SECTION, ..] => return None,
            [MEMBERS_SECTION, id, ..]
                if id.parse().is_ok_and(|node| self.stolen.contains(&node)) =>
            {
                return None;
            }
            [SECRETS_SECTION, name, ..] => {
                let owner = &self.document.raw()[SECRETS_SECTION][name]["owner"];
                let parsed = SecretOwner::deserialize(owner).unwrap_or(SecretOwner::Unknown);
                if INTERNAL_SECRETS.contains(&name)
                    || (is_managed(name, &parsed) && self.is_certificate_key(name))
                {
                    return None;
                }
                // The result borrows the app's name from the document, so it cannot come from
                // `parsed`.
                if let Some(app) = owner["app"].as_str() {
                    return Some(vec![APPS_SECTION, app]);
                }
                2
            }
            [VOLUME_HISTORIES_SECTION, app, ..] if !self.is_harmful_history(&path) => {
                return Some(vec![APPS_SECTION, app]);
            }
            [CONFIG_SECTION, ..] => 3,
            _ => 2,
        };
        path.truncate(dangerous_record_depth(&path).unwrap_or(depth));
        Some(path)
    }

    fn is_certificate_key(&self, secret: &str) -> bool {
        let mut certificates =
            self.document.raw()[CERTIFICATES_SECTION].as_object().into_iter().flatten();
        certificates.any(|(host, _)| private_key_secret_name(host) == secret)
    }

    /// Returns whether `path` lies in a harmful entry of a volume's ownership history. An ownership
    /// period (generation) is harmful if it is invalid or its epoch exceeds [`MAX_EPOCH`], which
    /// blocks the volume. A fork check is always harmful, because it could hide a fork.
    fn is_harmful_history(&self, path: &[&str]) -> bool {
        let [VOLUME_HISTORIES_SECTION, app, "histories", key, section, id, ..] = *path else {
            return false;
        };
        let Some(entry) =
            self.document.raw()[VOLUME_HISTORIES_SECTION][app]["histories"][key][section].get(id)
        else {
            return false;
        };
        match section {
            "checks" => true,
            "generations" => {
                let generation = serde_json::from_value::<Generation>(entry.clone()).ok();
                generation.is_none_or(|generation| generation.epoch > MAX_EPOCH)
            }
            _ => false,
        }
    }

    /// Builds the finding for the `changes` to one record. Returns `None` if there are no changes.
    fn finding(&self, record: &[&str], changes: &[&AuthoredChange]) -> Option<Finding> {
        let path = record.iter().fold(FieldPath::root(), |path, key| path.join(*key));
        let exists = path.value_in(self.document.raw()).is_some();
        let remedy = if exists { self.remedy(record, changes) } else { Remedy::Check };

        let subject = self.subject(record, &path);
        let mut summary = match remedy {
            Remedy::Evict(_) => {
                format!("evict {subject}, which a stolen member admitted, as stolen")
            }
            Remedy::Remove => format!("remove {subject}"),
            Remedy::Check if exists => format!("check {subject}, which a stolen member changed"),
            Remedy::Check => format!("review the removal of {subject}"),
        };

        // The thief could have assigned any secret to this app.
        let secrets = changed_secrets(changes);
        if record.starts_with(&[APPS_SECTION]) && !secrets.is_empty() {
            summary = format!("{summary}, and these secrets: {}", secrets.join(", "));
        }

        let is_way_in = match remedy {
            // A member without a machine record has joined with a ticket.
            Remedy::Evict(node) => {
                let mut machines =
                    self.document.raw()[MACHINES_SECTION].as_object().into_iter().flatten();
                !machines.any(|(_, machine)| machine["node"] == node.to_string())
            }
            // For a setting, the caller knows whether this host trusts it.
            Remedy::Remove => !record.starts_with(&[CONFIG_SECTION]),
            Remedy::Check => false,
        };

        let last = changes.last()?;
        Some(Finding {
            path: path.to_string(),
            summary,
            at: last.time,
            note: last.note.clone(),
            remedy,
            is_way_in,
            writes: changes.iter().map(|change| change.id.clone()).collect(),
        })
    }

    /// Chooses the remedy for a record that exists.
    fn remedy(&self, record: &[&str], changes: &[&AuthoredChange]) -> Remedy {
        // If the stolen member only removed the whole record, another member has written it again
        // since.
        if changes.iter().all(|change| change.is_removal && change.path == record) {
            return Remedy::Check;
        }
        if dangerous_record_depth(record).is_some() {
            return Remedy::Remove;
        }

        let [MEMBERS_SECTION, id] = record else { return Remedy::Check };
        let Ok(node) = id.parse() else { return Remedy::Check };
        let is_member = self.document.raw()[MEMBERS_SECTION][id]["evicted"] != true;
        // A former member may have admitted others before it left.
        let was_admitted =
            changes.iter().any(|change| change.path == [MEMBERS_SECTION, id, "added_at"]);
        let has_written = self.authorship.changes.iter().any(|change| change.author == node);
        if is_member || (was_admitted && has_written) { Remedy::Evict(node) } else { Remedy::Check }
    }

    /// Names a record for the operator.
    fn subject(&self, record: &[&str], path: &FieldPath) -> String {
        let name = |section: &str, id: &str| {
            self.document.raw()[section][id]["name"].as_str().unwrap_or(id).to_owned()
        };
        match *record {
            [APPS_SECTION, app] => format!("the app {app}"),
            [SECRETS_SECTION, secret] => format!("the secret {secret}"),
            [MEMBERS_SECTION, id] => format!("the member {} ({id:.8})", name(MEMBERS_SECTION, id)),
            [MACHINES_SECTION, id] => format!("the machine {}", name(MACHINES_SECTION, id)),
            [MACHINES_SECTION, id, field] => {
                format!("`{field}` of the machine {}", name(MACHINES_SECTION, id))
            }
            [VOLUME_HISTORIES_SECTION, app, "histories", key, "checks", _] => format!(
                "a stolen member's claim that an old copy of {key} of {app} has no unsaved writes (a forgotten fork may return)"
            ),
            _ => path.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;

    /// Returns the summary of the finding for a single write of the thief.
    fn summary(path: &str, is_removal: bool) -> String {
        let entry = json!({"a": {"field": 1}});
        let generation = |epoch: u64| {
            let owner = key(1).node_id();
            json!({"epoch": epoch, "owner": owner, "origin": {"kind": "unrelated"}})
        };
        let document = json!({
            APPS_SECTION: entry,
            SECRETS_SECTION: {"password": {"owner": {"app": "a"}}, "tls-key": {"owner": "members"}},
            VOLUME_HISTORIES_SECTION: {"a": {"histories": {"db": {"checks": entry, "generations": {
                "real": generation(1), "forged": generation(u64::MAX), "malformed": {"epoch": 1},
            }}}}},
            CONFIG_SECTION: {
                "hooks": entry, "modules": entry, "artefacts": entry, "user": entry,
                "backup": {"targets": entry, "every_ms": 0},
            },
        });
        let author = key(1).node_id();
        let change = AuthoredChange {
            path: path.split('.').map(str::to_owned).collect(),
            is_removal,
            author,
            id: "1".to_owned(),
            time: Timestamp::default(),
            note: String::new(),
        };
        let review = Review {
            document: &document.clone().into(),
            authorship: &Authorship { changes: vec![change] },
            stolen: &[author].into(),
            since: Timestamp::default(),
            reviewed: BTreeSet::new(),
        };
        review.findings().remove(0).summary
    }

    #[test]
    fn way_back_in_is_removed_whole_if_the_thief_has_touched_any_field() {
        for section in ["hooks", "modules", "artefacts", "backup.targets"] {
            let entry = format!("config.{section}.a");
            assert_eq!(summary(&format!("{entry}.field"), false), format!("remove {entry}"));
            assert_eq!(summary(&format!("{entry}.other"), true), format!("remove {entry}"));
        }
    }

    #[test]
    fn readable_generation_is_removed_only_if_no_recovery_could_beat_it() {
        let of = |id| summary(&format!("volumes.a.histories.db.generations.{id}.epoch"), false);
        assert_eq!(of("real"), "check the app a, which a stolen member changed");
        assert_eq!(of("forged"), "remove volumes.a.histories.db.generations.forged");
    }

    #[test]
    fn other_writes_of_a_thief_are_only_listed() {
        for (path, is_removal, expected) in [
            ("apps.a.field", false, "check the app a, which a stolen member changed"),
            ("apps.b", true, "review the removal of the app b"),
            ("config.user.a.field", false, "check config.user.a, which a stolen member changed"),
            (
                "config.backup.every_ms",
                false,
                "check config.backup.every_ms, which a stolen member changed",
            ),
            ("config.hooks.a", true, "check config.hooks.a, which a stolen member changed"),
            ("config.hooks.b", true, "review the removal of config.hooks.b"),
        ] {
            assert_eq!(summary(path, is_removal), expected);
        }
    }

    #[test]
    fn checks_and_malformed_generations_of_a_thief_are_removed() {
        let path = "volumes.a.histories.db.generations.malformed";
        assert_eq!(summary(&format!("{path}.field"), false), format!("remove {path}"));

        let check = summary("volumes.a.histories.db.checks.a.field", false);
        assert!(
            check.starts_with("remove a stolen member's claim that an old copy of db of a "),
            "{check}"
        );
    }

    #[test]
    fn forged_owner_hides_no_changed_secret() {
        assert_eq!(
            summary("secrets.tls-key", false),
            "check the secret tls-key, which a stolen member changed"
        );
        assert_eq!(
            summary("secrets.password", false),
            "check the app a, which a stolen member changed, and these secrets: password"
        );
    }
}
