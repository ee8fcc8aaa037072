//! Makes the later command on an app win, even against a removal.
//!
//! By the merge rules, the removal of an app hides all concurrent changes inside it, so that no
//! half of an app is left. Every command therefore records its time in the app. If a received batch
//! hides a command that is later than itself, the receiver writes the whole app again.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::sections::{
    APPS_SECTION, MACHINES_SECTION, SECRETS_SECTION, VOLUME_HISTORIES_SECTION,
};
use raptor_model::volume_history::VolumeHistory;
use raptor_model::{AppName, FieldChange, FieldPath, NodeId, SecretKey, SecretOwner, Timestamp};
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use crate::document::batch::{Batch, BatchId};
use crate::document::merged_tree::TreeNode;
use crate::document::{Document, DocumentError};

/// The field of an app that has the time of its latest command.
const COMMAND_TIME_FIELD: &str = "commanded_at";

/// The fields of an app that only commands write.
const COMMAND_FIELDS: [&str; 4] = ["desired", "scale", "stopped", "restarts"];

/// Who made a write, when, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteOrigin {
    /// The id of the write's batch.
    pub id: BatchId,
    /// The member that signed the write.
    pub author: NodeId,
    /// The time of the write.
    pub at: Timestamp,
    /// The author's note about the purpose of the write.
    pub note: String,
}

impl WriteOrigin {
    pub(super) fn of(batch: &Batch) -> Option<Self> {
        Some(Self {
            id: batch.id(),
            author: NodeId::from_bytes(batch.author()).ok()?,
            at: batch.time().timestamp(),
            note: batch.note().to_owned(),
        })
    }
}

/// A command that an earlier write has hidden. [`Document::reinstate`] applies it again.
#[derive(Debug, Clone)]
pub struct HiddenCommand {
    /// The app that the command concerns.
    pub app: AppName,
    /// The command.
    pub command: WriteOrigin,
    /// The earlier write, which is usually the removal of the app.
    pub hidden_by: WriteOrigin,
    /// The last command on an app that was deployed again after `hidden_by`. It loses too.
    pub redeploy: Option<WriteOrigin>,
    /// The changes that bring back the app, and what was removed together with it.
    changes: Vec<FieldChange>,
    /// The history of each volume that had an owner, by the volume's key.
    histories: BTreeMap<String, Value>,
}

/// Returns the changes that record `time` in each app that `changes` command.
pub(super) fn command_time_changes(changes: &[FieldChange], time: Timestamp) -> Vec<FieldChange> {
    let mut apps = BTreeSet::new();
    for change in changes {
        let is_set = !matches!(change, FieldChange::Unset { .. });
        match change.path().keys() {
            [section, ..] if section != APPS_SECTION => {}
            [_] => {
                let records = change.new_value().and_then(|json| json.object_entries());
                apps.extend(records.into_iter().flatten().map(|(app, _)| app));
            }
            [_, app] if !is_set => {
                apps.remove(app);
            }
            // The coordinator deletes a finished move.
            [_, _, field, ..] if field == "moves" && !is_set => {}
            [_, _, field, ..] if field != "moves" && !COMMAND_FIELDS.contains(&field.as_str()) => {}
            [_, app, ..] => {
                apps.insert(app.clone());
            }
            [] => {}
        }
    }

    let set_time = |app: AppName| FieldChange::Set {
        path: app_path(&app).join(COMMAND_TIME_FIELD),
        value: json!(time),
    };
    apps.into_iter().map(AppName::from).map(set_time).collect()
}

fn app_path(app: &AppName) -> FieldPath {
    FieldPath::root().join(APPS_SECTION).join(app.as_str())
}

fn unnamed_volumes_path(app: &AppName) -> FieldPath {
    app_path(app).join("unnamed_volumes")
}

fn volumes_path(app: &AppName) -> FieldPath {
    FieldPath::root().join(VOLUME_HISTORIES_SECTION).join(app.as_str())
}

impl Document {
    /// Returns the commands that `batch` would hide although they are later. Call this before
    /// applying any batch of an exchange.
    pub(super) fn commands_hidden_by(&self, batch: &Batch) -> Vec<HiddenCommand> {
        let written_at = batch.time().timestamp();
        let mut replaced = Vec::new();
        batch.for_each_change(|path, _, change| match path {
            [APPS_SECTION] => {
                let section = self.merged.find(path).into_iter();
                let apps = section.flat_map(|node| self.merged.children(node));
                replaced.extend(apps.map(|(app, _)| (app.to_owned(), written_at)));
            }
            [APPS_SECTION, app] => replaced.push(((*app).to_owned(), written_at)),
            [APPS_SECTION, app, COMMAND_TIME_FIELD] => {
                replaced.push(((*app).to_owned(), command_time(batch, change.value)));
            }
            _ => {}
        });

        let mut hidden = Vec::new();
        for (app, replaced_at) in replaced {
            let app = AppName::from(app);
            if let Some(command) = self.latest_command(&app)
                && command.at > replaced_at
                && let Some(hidden_by) = WriteOrigin::of(batch)
            {
                let changes = self.changes_to_undo(batch, &app);
                let histories = self.owned_histories(&app);
                let redeploy = None;
                hidden.push(HiddenCommand {
                    app,
                    command,
                    hidden_by,
                    redeploy,
                    changes,
                    histories,
                });
            }
        }
        hidden
    }

    /// Returns the latest command on `app`, or `None` if the app is not deployed.
    pub fn latest_command(&self, app: &AppName) -> Option<WriteOrigin> {
        let node = self.merged.find(&[APPS_SECTION, app, COMMAND_TIME_FIELD])?;
        let (batch, change) = self.merged.change(node.change?)?;
        let at = command_time(batch, Some(change.value?));
        Some(WriteOrigin { at, ..WriteOrigin::of(batch)? })
    }

    /// Returns one command for each app among the `candidates` that is hidden now that an exchange
    /// has been applied. A later batch may have removed the app again, or may have reinstated it.
    pub(super) fn still_hidden(&self, candidates: Vec<HiddenCommand>) -> Vec<HiddenCommand> {
        let mut by_app = BTreeMap::<AppName, HiddenCommand>::new();
        for candidate in candidates {
            if !self.is_admitted(candidate.hidden_by.author) || self.has_superseded(&candidate) {
                continue;
            }

            // The other side may have removed the app several times.
            let Some(known) = by_app.get_mut(&candidate.app) else {
                let redeploy = self.latest_command(&candidate.app);
                let redeploy = redeploy.filter(|command| command.id != candidate.hidden_by.id);
                by_app.insert(candidate.app.clone(), HiddenCommand { redeploy, ..candidate });
                continue;
            };
            for change in candidate.changes {
                if !known.changes.contains(&change) {
                    known.changes.push(change);
                }
            }
        }
        by_app.into_values().collect()
    }

    /// Returns whether the document reflects a command or a removal that is at least as late as the
    /// `hidden` command.
    fn has_superseded(&self, hidden: &HiddenCommand) -> bool {
        let removal_time = |node: TreeNode| {
            let (batch, _) = self.merged.change(node.change?)?;
            Some(batch.time().timestamp())
        };
        let above = self.merged.nodes_along(&[APPS_SECTION, &hidden.app]);
        let removed_at = above.into_iter().filter_map(removal_time).max();
        let commanded_at = self.latest_command(&hidden.app).map(|command| command.at);
        removed_at.max(commanded_at) >= Some(hidden.command.at)
    }

    /// Returns the changes that write the current state of `app` again after `batch` was applied.
    fn changes_to_undo(&self, batch: &Batch, app: &AppName) -> Vec<FieldChange> {
        let path = app_path(app);
        let Some(mut record) = self.get(&path) else { return Vec::new() };

        // Each revision may fill a batch, so it gets a change of its own.
        let revisions = record.as_object_mut().and_then(|fields| fields.remove("revisions"));
        let mut changes = vec![FieldChange::Set { path: path.clone(), value: record }];
        if let Some(Value::Object(revisions)) = revisions {
            for (revision, value) in revisions {
                changes
                    .push(FieldChange::Set { path: path.join("revisions").join(revision), value });
            }
        }

        batch.for_each_change(|keys, _, _| {
            if self.belongs_to_app(keys, app)
                && let Ok(path) = FieldPath::from_keys(keys.iter().copied())
            {
                changes.push(match self.json(&path) {
                    Some(value) => FieldChange::SetExact { path, value },
                    None => FieldChange::Unset { path },
                });
            }
        });
        changes
    }

    /// Returns the histories of the volumes of `app` that have an owner.
    fn owned_histories(&self, app: &AppName) -> BTreeMap<String, Value> {
        let Some(Value::Object(histories)) = self.get(&volumes_path(app).join("histories")) else {
            return BTreeMap::new();
        };
        let has_owner = |history: &Value| {
            VolumeHistory::deserialize(history).is_ok_and(|history| history.owner().is_some())
        };
        histories.into_iter().filter(|(_, history)| has_owner(history)).collect()
    }

    /// Returns the anonymous volumes of `app` by name, each with the mount that it belongs to.
    fn unnamed_volumes(&self, app: &AppName) -> Map<String, Value> {
        match self.get(&unnamed_volumes_path(app)) {
            Some(Value::Object(volumes)) => volumes,
            _ => Map::new(),
        }
    }

    /// Returns the changes that give the volumes which `service rm --volumes` has deleted back to
    /// their owners. They are then missing, so that no task starts on an empty volume unasked.
    ///
    /// A volume that a redeploy has created again stays in use instead. An anonymous volume then has
    /// a new name, which is among the `redeployed` volumes.
    fn changes_for_deleted_volumes(
        &self,
        hidden: &HiddenCommand,
        redeployed: &Map<String, Value>,
    ) -> Vec<FieldChange> {
        let path = volumes_path(&hidden.app);
        let owned = self.owned_histories(&hidden.app);
        let unnamed = self.unnamed_volumes(&hidden.app);

        let mut changes = Vec::new();
        let mut is_any_missing = false;
        for (key, history) in hidden.histories.iter().filter(|(key, _)| !owned.contains_key(*key)) {
            let successor = redeployed
                .iter()
                .find(|(name, mount)| owned.contains_key(*name) && unnamed.get(key) == Some(mount));
            if let Some((name, mount)) = successor {
                let path = unnamed_volumes_path(&hidden.app);
                changes.push(FieldChange::Unset { path: path.join(key) });
                changes.push(FieldChange::Set { path: path.join(name), value: mount.clone() });
            } else {
                let path = path.join("histories").join(key);
                changes.push(FieldChange::Set { path, value: history.clone() });
                is_any_missing = true;
            }
        }

        // The owner has forgotten the deleted volume, and expects it only if it predates a removal.
        if is_any_missing {
            let value = json!(hidden.hidden_by.at);
            changes.push(FieldChange::Set { path: path.join("app_removed_at"), value });
        }
        changes
    }

    /// Returns whether the removal of `app` writes the path `keys` outside the app's record.
    fn belongs_to_app(&self, keys: &[&str], app: &AppName) -> bool {
        match keys {
            [VOLUME_HISTORIES_SECTION, name, _, ..] => app == name,
            [MACHINES_SECTION, _, "left_data", _] => true,
            [SECRETS_SECTION, name] => {
                let owner = FieldPath::root().join(SECRETS_SECTION).join(*name).join("owner");
                self.get(&owner) == Some(json!(SecretOwner::App(app.to_owned())))
            }
            _ => false,
        }
    }

    /// Writes the app of a `hidden` command again, and appends the new batches to `batches`. Save
    /// them together with the received batches, so that no task is stopped in between.
    ///
    /// # Errors
    ///
    /// Fails like [`Document::write`].
    pub fn reinstate(
        &mut self,
        key: &SecretKey,
        now: Timestamp,
        hidden: &HiddenCommand,
        batches: &mut Vec<Batch>,
    ) -> Result<(), DocumentError> {
        let note = &hidden.command.note;
        let redeployed = self.unnamed_volumes(&hidden.app);
        for change in &hidden.changes {
            // The record keeps the time of its command, so that an even later command still wins.
            batches.extend(self.write_batch(key, now, note, std::slice::from_ref(change))?);
        }

        let changes = self.changes_for_deleted_volumes(hidden, &redeployed);
        batches.extend(self.write_batch(key, now, note, &changes)?);
        Ok(())
    }
}

/// Returns the time of the command that `batch` records with the JSON `value`.
fn command_time(batch: &Batch, value: Option<&str>) -> Timestamp {
    let written_at = batch.time().timestamp();
    let recorded = value.and_then(|json| serde_json::from_str::<Timestamp>(json).ok());
    // After a wrong clock was corrected, the batch has a new time, but its value is unchanged.
    recorded.map_or(written_at, |recorded| recorded.min(written_at))
}
